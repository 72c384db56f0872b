//! Snapshots of the meta state: saves them, serves them to other servers, and installs theirs.

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use natterjack_cluster::identity;
use natterjack_jetstream::meta::Registry;
use natterjack_raft::copy::{Head, Pinned};
use natterjack_raft::member::{Lack, Mark};

use super::{META, MetaGroup, Part, State, start_member};
use crate::clock;
use crate::jetstream::JetStream;
use crate::jetstream::meta::catching_up::{RemoteCopy, Wanted, lenders, saved};

/// Changes after which the whole list is saved.
const CHANGES_MAX: u64 = 1_000;
/// Age of the oldest unsaved change at which the list is saved.
const AGE_MAX: Duration = Duration::from_secs(60);

impl MetaGroup {
    /// The present list, for a server that needs a copy.
    pub(in crate::jetstream::meta) fn pin_list(&self) -> Option<Pinned> {
        let state = self.state.lock();
        let mark = self.member().mark();
        let at = mark.at?.index;
        let mut bytes = state.registry.encode();
        mark.encode(&mut bytes);
        let head = Head {
            state: bytes.into(),
            ..Head::default()
        };
        Some(Pinned {
            at,
            head,
            messages: None,
        })
    }

    /// Takes the list over from another server, since the log does not bring all of it any more, and starts a member anew from
    /// there.
    ///
    /// # Errors
    /// A text for the log. The member goes on as it was.
    pub(in crate::jetstream::meta) async fn catch_up(
        &self,
        jetstream: &JetStream,
        lack: Lack,
    ) -> Result<(), String> {
        let servers = lenders(lack, self.peers.all().into_iter().map(|peer| peer.id));
        tracing::info!("The list of streams is too far behind for the log: it is copied from another server");
        let wanted = Wanted {
            at_least: lack.at,
            ..Wanted::default()
        };
        let begun = RemoteCopy::begin(self, META, &servers, wanted).await;
        let (_, head) = begun.map_err(|e| e.to_string())?;
        let (state, mark, at) = head.read()?;
        let registry = Registry::decode(&state).ok_or("the list came damaged")?;
        let (old, life) = {
            let mut part = self.part.lock();
            part._hosted = None;
            part.life += 1;
            (Arc::clone(&part.member), part.life)
        };
        old.stop().await;
        self.log.log().save(at, &head.state);
        saved(|| ready(Some(self.log.log().saved() >= at))).await?;
        self.replace(registry, jetstream);
        let member = start_member(&self.peers, &self.log, mark, life, self.told.clone()).await;
        let member = member.map_err(|e| e.to_string())?;
        *self.part.lock() = Part {
            _hosted: Some(self.peers.host(META, Arc::clone(&member))),
            member,
            life,
            unreadable: None,
        };
        self.applied.send_replace(at.0);
        Ok(())
    }

    /// Replaces the present list by `registry`.
    fn replace(&self, registry: Registry, jetstream: &JetStream) {
        let mut state = self.state.lock();
        for old in state.registry.streams() {
            if registry.group(old.group).is_none() {
                jetstream.strike(old);
            }
        }
        for assigned in registry.streams() {
            jetstream.note(assigned);
        }
        self.peers.set_cluster_id(identity::of(&registry));
        state.registry = registry;
        (state.changes, state.change_bytes, state.since, state.leads) = (0, 0, None, None);
        state.waiting.clear();
    }

    /// Saves the list if that is due.
    pub(crate) fn save_if_due(&self) {
        let mut state = self.state.lock();
        let old = state.since.is_some_and(|since| since.elapsed() >= AGE_MAX);
        let is_pinning = self.log.log().is_pinning();
        if is_pinning && state.changes == 0 {
            // Only a server that is away lacks entries: it takes the list over when it is back.
            let member = self.member();
            member.let_go(member.mark());
        }
        let pinning = is_pinning && state.changes > 0;
        if old || pinning || state.changes >= CHANGES_MAX {
            self.write_down(&mut state);
        }
    }

    /// Saves the list if it has changed since the last time, and ends this server's part in the group.
    pub(crate) async fn stop(&self) {
        {
            let mut state = self.state.lock();
            if state.changes > 0 {
                self.write_down(&mut state);
            }
        }
        self.member().stop().await;
        self.has_stopped.store(true, Ordering::Release);
        self.held.clear();
    }

    /// Writes a snapshot of `registry`, and returns its position.
    pub(super) fn save(&self, registry: &Registry) -> Option<Mark> {
        // An entry may have been applied that the mark does not have yet: applied again, it is void.
        let mark = self.member().mark();
        let mut bytes = registry.encode();
        mark.encode(&mut bytes);
        self.log.log().save(mark.at?.index, &bytes);
        Some(mark)
    }

    fn write_down(&self, state: &mut State) {
        let begun = Instant::now();
        let Some(mark) = self.save(&state.registry) else {
            return;
        };
        (state.saved_at, state.saving_took) = (Some(clock::wall()), begun.elapsed());
        self.member().checkpointed(mark);
        (state.changes, state.change_bytes, state.since) = (0, 0, None);
    }
}
