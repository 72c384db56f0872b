//! Lets raft groups make progress without servers that are permanently lost: those that were removed from the cluster
//! and, during a rescue, all offline servers.
//!
//! This server replies to raft calls in place of a lost server, as [`quorum`] decides, so that the remaining members
//! form a quorum. Entries that only the lost servers had are gone. A rescue is started by an operator, and ends when no
//! local group needs it or after [`RESCUE_TIMEOUT`]. It is not persisted, so a restart ends it too.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use natterjack_cluster::membership::quorum::{self, LOST_AFTER, Losses, RESCUE_TIMEOUT};
use natterjack_raft::member::{Liveness, Members, ServerId};

use super::Peers;

impl Peers {
    /// Starts a rescue, during which offline servers count as lost.
    pub fn start_rescue(&self) {
        let deadline = self.now() + RESCUE_TIMEOUT;
        self.rescue_until_ms.store(
            u64::try_from(deadline.as_millis()).unwrap_or(u64::MAX),
            Ordering::Release,
        );
    }

    /// Whether a rescue is in progress.
    pub fn is_rescuing(&self) -> bool {
        let deadline = self.rescue_until_ms.load(Ordering::Acquire);
        deadline > 0 && self.now() < Duration::from_millis(deadline)
    }

    /// The online servers, including this one.
    pub fn online_servers(&self) -> BTreeSet<ServerId> {
        let now = self.now();
        let directory = self.directory.lock();
        let online = directory
            .peers(now)
            .filter(|peer| peer.is_online)
            .map(|peer| peer.id);
        online.chain([self.me]).collect()
    }

    /// Number of a group's members that are online.
    pub fn count_online(&self, members: &Members) -> usize {
        members.all().intersection(&self.online_servers()).count()
    }

    /// Whether any local raft group lacks a quorum.
    pub fn has_quorum_loss(&self) -> bool {
        let online = self.online_servers();
        let registrations = self.registrations();
        registrations.iter().any(|registration| {
            let leads = |id| self.claims_lead(id, registration.group);
            quorum::needs_rescue(&registration.member.status(), &online, leads)
        })
    }

    /// The servers that local groups may be waiting for, and that have not been seen for [`LOST_AFTER`].
    pub fn silent_servers(&self) -> BTreeSet<ServerId> {
        let mut silent = self.unreachable.lock().clone();
        silent.retain(|_| self.now() >= LOST_AFTER);
        for peer in self.all() {
            if peer.is_online || peer.last_seen < LOST_AFTER {
                silent.remove(&peer.id);
            } else {
                silent.insert(peer.id);
            }
        }
        silent
    }

    /// Sets the silent servers that were removed from the cluster.
    pub fn set_lost(&self, lost: BTreeSet<ServerId>) {
        self.lost.store(Arc::new(lost));
    }

    /// Calls `read` if any server may count as lost.
    fn with_losses<T>(&self, read: impl FnOnce(Losses<'_>) -> T) -> Option<T> {
        let (is_rescuing, removed) = (self.is_rescuing(), self.lost.load());
        (is_rescuing || !removed.is_empty()).then(|| {
            read(Losses {
                peers: &self.all(),
                removed: &removed,
                is_rescuing,
            })
        })
    }

    /// Replies to `request` of `group` in place of server `to`, if that server counts as lost.
    pub(super) fn reply_for_lost(
        &self,
        to: ServerId,
        group: u64,
        request: &Bytes,
    ) -> Option<io::Result<Bytes>> {
        if !(self.is_rescuing() || self.lost.load().contains(&to)) || self.is_online(to) {
            return None;
        }
        let registration = self.groups.lock().wake(group)?;
        self.with_losses(|losses| losses.answer(to, group, &registration.member.status().members, request))?
    }

    /// Adds the lost members of `group` to `liveness`, so that elections treat them as online.
    pub(super) fn add_stand_ins(
        &self,
        group: u64,
        members: &Members,
        liveness: &mut BTreeMap<ServerId, Liveness>,
    ) {
        if self.is_rescuing() || self.lost.load().iter().any(|id| members.is_voter(*id)) {
            self.with_losses(|losses| losses.add_stand_ins(group, members, liveness, self.now()));
        }
    }

    /// Ends a rescue once every local group has a real quorum, or after its timeout.
    pub(super) fn end_rescue_if_done(&self) {
        if self.rescue_until_ms.load(Ordering::Acquire) > 0
            && (!self.is_rescuing() || !self.has_quorum_loss())
        {
            self.rescue_until_ms.store(0, Ordering::Release);
            tracing::warn!("The JetStream rescue is over: offline servers no longer count towards quorums");
        }
    }
}
