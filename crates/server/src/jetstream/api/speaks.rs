//! Every server of a cluster receives each API call. This module determines this server's [`Role`] for a call, and acts
//! on it.

use std::sync::Arc;
use std::time::Duration;

use natterjack_cluster::api::{Role, Standing, role, stream_led};
use natterjack_jsapi::ApiCall;

use super::calls::StreamCall;
use super::clustered::Later;
use super::{ApiTask, Asked, Request};
use crate::clock;
use crate::jetstream::meta::MetaGroup;
use crate::jetstream::stream_task::StreamTask;

/// Delay of a response that is sent in place of a leader, so that a real leader's response arrives first.
const DELAY: Duration = Duration::from_millis(500);

/// Runs `respond` after [`FALLBACK_DELAY`], or immediately if no other server is online.
fn after_leaders(group: &MetaGroup, answer: impl FnOnce() + Send + 'static) {
    if group.peers.there().len() == 1 {
        return answer();
    }
    tokio::spawn(async move {
        clock::pause(DELAY).await;
        answer();
    });
}

impl ApiTask {
    /// Responds to a call if this server is responsible for it, and otherwise defers or ignores it.
    pub(super) async fn serve_in_cluster(&mut self, request: &Request, call: &ApiCall<'_>) {
        // Until the meta state is read, the responsible server is unknown.
        let Some(group) = self.account.jetstream.group().cloned() else {
            return;
        };
        let account = &self.account.account.name;
        let assigned =
            stream_led(call).and_then(|name| group.read(|registry| registry.stream(account, name).cloned()));
        let number = assigned.as_ref().map_or(0, |assigned| assigned.group);
        let replica = group
            .held
            .get(number)
            .filter(|replica| replica.leads() || replica.is_stranded());
        let stream = assigned.map(|assigned| match &replica {
            Some(replica) if replica.speaks_without_quorum() => Standing::NoQuorum,
            Some(replica) if replica.is_stranded() => Standing::AwaitsCopy,
            Some(_) => Standing::Leads,
            None if group.is_away(&assigned) => Standing::Offline,
            None => Standing::Elsewhere,
        });
        let meta = match () {
            () if group.peers.is_removed() => Standing::Elsewhere,
            () if group.lacks_leader() => Standing::NoQuorum,
            () if group.leads() => Standing::Leads,
            () => Standing::Elsewhere,
        };
        let replica = replica.map(|replica| replica.stream);
        match role(call, meta, stream, |name| group.is_doomed(number, name)) {
            // Stay silent if this server's store belongs to another cluster: its errors would race the working
            // cluster's responses.
            _ if group.lacks_leader() && group.foreign_store().is_some() => {}
            Role::Answer => self.serve_here(request, call, Some(&group)).await,
            Role::Silent => self.defer(&group, request, call),
            Role::Refuse(error) => {
                let later = Later::new(&self.account, &group, request, call.response());
                after_leaders(&group, move || later.refuse(&error));
            }
            Role::NameConsumers => {
                let later = Later::new(&self.account, &group, request, call.response());
                after_leaders(&group, move || later.offline_consumers(number));
            }
            Role::DeleteConsumer(consumer) => {
                let later = Later::new(&self.account, &group, request, call.response());
                after_leaders(&group, move || {
                    drop(tokio::spawn(later.doom(number, consumer, replica)))
                });
            }
            Role::FromReplica => {
                let Some((handed, stream)) = StreamCall::new(call).zip(replica) else {
                    return;
                };
                let asked = Asked {
                    account: Arc::clone(&self.account),
                    request: request.clone(),
                    kind: call.response(),
                };
                let answer = move |task: &mut StreamTask| asked.answer_from_replica(&handed, task);
                after_leaders(&group, move || stream.call(answer));
            }
        }
    }
}
