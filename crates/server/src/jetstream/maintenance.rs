//! Periodic maintenance of the store: checkpoints the catalog and the meta state, reports the disk's state to peers,
//! and logs damage, failures, and when writes stop and resume. It repairs nothing itself.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use natterjack_jsapi::advisory;
use natterjack_store::{Calls, Health};
use natterjack_subject::names::nuid;
use tokio::time::{MissedTickBehavior, interval};

use super::JetStream;
use super::host::advise;
use super::stream_task::StreamTask;
use crate::clock;

const LOOK: Duration = Duration::from_secs(1);
/// Duration of a journal write after which the disk counts as hung.
const HANGS_AFTER: Duration = Duration::from_secs(10);
/// Interval at which a persistent failure is logged again.
const REPEAT: Duration = Duration::from_secs(60);
/// Maximum number of distinct failures that are logged in that interval.
const TROUBLES_MAX: usize = 100;

const OUT_OF_STORAGE: &str = "$JS.EVENT.ADVISORY.SERVER.OUT_OF_STORAGE";

/// nats-server's advisory that the disk is full (events.go `JSServerOutOfSpaceAdvisory`).
fn out_of_space(name: &str, id: &str, domain: &String) -> Vec<u8> {
    let event_id = nuid(&mut rand::random);
    advisory::event("server_out_of_space", &event_id, clock::wall(), |o| {
        o.text("server", name);
        o.text("server_id", id);
        o.text("cluster", "");
        o.omit("domain", domain);
    })
}

/// Remembers what has been logged, so that only changes are logged.
#[derive(Debug, Default)]
struct Said {
    damage: usize,
    stopped: Option<Health>,
    hangs: bool,
    /// Failed operations that are being retried, and when each was logged.
    troubles: HashMap<String, Instant>,
}

/// Runs the maintenance until JetStream shuts down.
pub(super) async fn keep(jetstream: Weak<JetStream>) {
    let mut ticks = interval(LOOK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut said = Said::default();
    loop {
        ticks.tick().await;
        let Some(jetstream) = jetstream.upgrade() else {
            return;
        };
        jetstream.meta.save_if_due();
        if let Some(group) = jetstream.group() {
            group.save_if_due(clock::wall());
        }
        jetstream.pass_on_calls();
        let hangs = jetstream.store.writing_for() > HANGS_AFTER;
        if let Some(peers) = jetstream.host.peers() {
            peers.set_disk(jetstream.health() == Health::Full, hangs);
        }
        said.say_hang(hangs);
        said.say(&jetstream);
        if let Some(group) = jetstream.group() {
            group.forget_damage(&jetstream, said.damage);
        }
    }
}

impl JetStream {
    /// Schedules upkeep for the streams that the store names, since even an idle stream's upkeep can free space for
    /// others.
    fn pass_on_calls(&self) {
        let calls = self.store.calls();
        if matches!(&calls, Calls::Of(groups) if groups.is_empty()) {
            return;
        }
        for stream in self.accounts().iter().flat_map(|account| account.held()) {
            let is_called = match &calls {
                Calls::All => true,
                Calls::Of(groups) => groups.contains(&stream.group),
            };
            if is_called {
                stream.call(StreamTask::upkeep_soon);
            }
        }
    }
}

impl Said {
    fn say_hang(&mut self, hangs: bool) {
        match (std::mem::replace(&mut self.hangs, hangs), hangs) {
            (false, true) => {
                tracing::error!("JetStream storage hangs: a write has taken more than {HANGS_AFTER:?}")
            }
            (true, false) => tracing::info!("JetStream storage responds again"),
            _ => {}
        }
    }

    fn say(&mut self, jetstream: &Arc<JetStream>) {
        let store = &jetstream.store;
        for text in store.damage(self.damage) {
            self.damage += 1;
            tracing::error!("JetStream found damage: {text}");
        }
        self.troubles.retain(|_, said| said.elapsed() < REPEAT);
        for text in store.take_troubles() {
            if self.troubles.len() < TROUBLES_MAX && !self.troubles.contains_key(&text) {
                tracing::warn!("JetStream is retrying: {text}");
                self.troubles.insert(text, Instant::now());
            }
        }
        for text in store.take_remarks() {
            tracing::info!("JetStream: {text}");
        }
        let stopped = Some(store.health()).filter(|h| matches!(h, Health::Full | Health::Poisoned(_)));
        if stopped == self.stopped {
            return;
        }
        match &stopped {
            Some(Health::Poisoned(why)) => tracing::error!("JetStream accepts no more writes: {why}"),
            Some(_) => {
                let then = if jetstream.is_clustered() {
                    "local replicas wait until there is space, while other servers continue"
                } else {
                    "messages are refused until there is space"
                };
                tracing::error!("JetStream storage is full: {then}");
                let host = &jetstream.host;
                advise(host, OUT_OF_STORAGE, || {
                    out_of_space(host.name(), host.id(), &host.options().jetstream.domain)
                });
            }
            None => tracing::info!("JetStream accepts messages again"),
        }
        self.stopped = stopped;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advisory_has_nats_servers_fields() {
        let json = String::from_utf8(out_of_space("n", "ID", &String::new())).unwrap();
        assert!(
            json.starts_with(r#"{"type":"io.nats.jetstream.advisory.v1.server_out_of_space","id":""#),
            "{json}"
        );
        assert!(
            json.ends_with(r#","server":"n","server_id":"ID","cluster":""}"#),
            "{json}"
        );
        let json = String::from_utf8(out_of_space("n", "ID", &"hub".to_owned())).unwrap();
        assert!(json.ends_with(r#","cluster":"","domain":"hub"}"#), "{json}");
    }
}
