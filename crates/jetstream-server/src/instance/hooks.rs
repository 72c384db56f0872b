//! Answers the broker's calls into JetStream.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use natterjack_broker::account::Account;
use natterjack_broker::hooks::{JetStreamHooks, LedStream, ReplicatedStream};
use natterjack_cluster::registry::{Assigned, Registry};
use natterjack_jsapi::extensions::incoming::is_incoming;
use natterjack_subject::is_subset;

use crate::JetStream;

fn can_fail_over(registry: &Registry, stream: &Assigned) -> bool {
    stream.members.len() > 1 || registry.origin(stream.group).is_some()
}

fn replicated(stream: &Assigned) -> Arc<ReplicatedStream> {
    let config = &stream.config;
    natterjack_subject::effort::spend(config.subjects.len());
    Arc::new(ReplicatedStream {
        group: stream.group,
        name: config.name.clone(),
        subjects: if config.no_ack {
            Vec::new()
        } else {
            config.subjects.clone()
        },
    })
}

impl JetStreamHooks for JetStream {
    fn shares_meta_group(&self, cluster: &str) -> bool {
        self.meta_group()
            .is_some_and(|meta| meta.includes_cluster(cluster))
    }

    fn is_meta_voter(&self) -> Option<bool> {
        let meta = self.meta_group()?;
        let status = meta.status();
        let is_loaded = status.is_recovering || !status.members.all().is_empty();
        is_loaded.then(|| status.members.is_voter(meta.peers.me()))
    }

    fn on_account_fetched<'a>(&'a self, name: &'a str) -> BoxFuture<'a, ()> {
        Box::pin(self.prefetch_account_on_peers(name))
    }

    fn on_config_changed(self: Arc<Self>, added: Vec<Arc<Account>>) {
        for account in added {
            self.adopt_account(account);
        }
        self.reconfigure();
    }

    fn replicated_stream(&self, account: &str, name: &str) -> Option<Arc<ReplicatedStream>> {
        let stream = self.meta_group()?.read(|registry| {
            let stream = registry.stream(account, name)?;
            can_fail_over(registry, stream).then(|| Arc::clone(stream))
        });
        stream.map(|stream| replicated(&stream))
    }

    fn replicated_stream_for(&self, account: &str, subject: &[u8]) -> Option<Arc<ReplicatedStream>> {
        // The subjects are searched outside the meta state's lock, which all accounts share.
        let meta = self.meta_group()?;
        let streams: Vec<_> = meta.read(|registry| registry.of_account(account).cloned().collect());
        let matches = |filter: &String| is_subset(subject, filter.as_bytes());
        let stream = streams.iter().find(|s| s.config.subjects.iter().any(matches))?;
        let is_replicated = meta.read(|registry| can_fail_over(registry, stream));
        is_replicated.then(|| replicated(stream))
    }

    fn acknowledging_stream(&self, account: &str, subject: &[u8]) -> Option<Arc<str>> {
        self.account(account)?.acknowledging_stream(subject)
    }

    fn knows_earlier_streams(&self) -> bool {
        !self.is_clustered() || self.meta_group().is_some_and(|meta| meta.knows_earlier_streams())
    }

    fn led_stream(&self, account: &str, name: &str) -> Option<LedStream> {
        let stream = self
            .account(account)?
            .stream(name)
            .filter(|stream| stream.is_leader())?;
        let config = stream.config();
        (!is_incoming(&config)).then(|| LedStream {
            created: stream.created,
            last_sequence: stream.state.lock().last_seq,
            allows_direct: config.allow_direct,
        })
    }

    fn expects_leader(&self, group: u64) -> bool {
        let Some(meta) = self.meta_group() else {
            return false;
        };
        let stream = meta.read(|registry| {
            let stream = registry.group(group)?;
            can_fail_over(registry, stream).then(|| Arc::clone(stream))
        });
        stream.is_some_and(|stream| {
            let online = stream.members.iter().filter(|id| meta.peers.is_online(**id));
            self.account(&stream.account)
                .is_some_and(|account| account.is_enabled())
                && online.count() * 2 > stream.members.len()
        })
    }
}
