//! Lets groups go on without servers that are lost for good: those that were removed from the cluster, and during a rescue all
//! offline ones. Answers in their place, as [`quorum`] decides.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use natterjack_cluster::quorum;
use natterjack_raft::member::{Heard, Members, ServerId, agree_for_lost, report_lost};

use super::Peers;

/// A rescue ends after this long at the latest.
const RESCUE_MAX: Duration = Duration::from_secs(5 * 60);

/// Silence after which a removed server counts as lost. One that still runs hands its replicas over.
const LOST_AFTER: Duration = Duration::from_secs(3);

impl Peers {
    /// Has groups go on without servers that are away.
    pub(crate) fn rescue(&self) {
        let until = self.now() + RESCUE_MAX;
        self.rescue_until.store(
            u64::try_from(until.as_millis()).unwrap_or(u64::MAX),
            Ordering::Release,
        );
    }

    /// Whether servers that are away count as agreeing.
    pub(crate) fn is_rescuing(&self) -> bool {
        let until = self.rescue_until.load(Ordering::Acquire);
        until > 0 && self.now() < Duration::from_millis(until)
    }

    /// Servers that are there, this one among them.
    pub(crate) fn there(&self) -> BTreeSet<ServerId> {
        let now = self.now();
        let directory = self.directory.lock();
        let online = directory
            .peers(now)
            .filter(|peer| peer.is_online)
            .map(|peer| peer.id);
        online.chain([self.me]).collect()
    }

    /// Voters of a group that are there.
    pub(crate) fn count_there(&self, members: &Members) -> usize {
        members.all().intersection(&self.there()).count()
    }

    /// Whether any group that is hosted here has no quorum.
    pub(crate) fn has_stranded(&self) -> bool {
        let there = self.there();
        let seats = self.seats();
        seats
            .iter()
            .any(|seat| quorum::needs_rescue(&seat.member.status(), &there))
    }

    /// Servers that groups here may wait for, and that have been silent for a while.
    pub(crate) fn silent(&self) -> BTreeSet<ServerId> {
        let mut silent = self.unreachable.lock().clone();
        silent.retain(|_| self.now() >= LOST_AFTER);
        for peer in self.all() {
            if peer.is_online || peer.last_heard < LOST_AFTER {
                silent.remove(&peer.id);
            } else {
                silent.insert(peer.id);
            }
        }
        silent
    }

    /// Silent servers that were removed from the cluster.
    pub(crate) fn lost(&self) -> Arc<BTreeSet<ServerId>> {
        self.lost.load_full()
    }

    pub(crate) fn set_lost(&self, lost: BTreeSet<ServerId>) {
        self.lost.store(Arc::new(lost));
    }

    /// Voters of a group that count as agreeing.
    fn stand_ins(&self, members: &Members) -> BTreeSet<ServerId> {
        if self.is_rescuing() {
            return quorum::in_rescue(members, &self.there());
        }
        let lost = self.lost.load();
        let offline = lost
            .iter()
            .copied()
            .filter(|id| members.is_voter(*id) && !self.is_online(*id));
        quorum::after_removal(members, &offline.collect())
    }

    /// Answers `request` of `group` in place of server `to`, if that is lost.
    pub(super) fn answer_for_lost(
        &self,
        to: ServerId,
        group: u64,
        request: &Bytes,
    ) -> Option<io::Result<Bytes>> {
        if !(self.is_rescuing() || self.lost.load().contains(&to)) || self.is_online(to) {
            return None;
        }
        let seat = self.seats.lock().get(&group).cloned()?;
        if self.stand_ins(&seat.member.status().members).contains(&to) {
            return Some(agree_for_lost(request.clone()));
        }
        report_lost(request.clone()).map(Ok)
    }

    /// Has elections take servers that count as agreeing for ones that are there.
    pub(super) fn stand_in(&self, members: &Members, heard: &mut BTreeMap<ServerId, Heard>) {
        for id in self.stand_ins(members) {
            let heard = heard.entry(id).or_default();
            heard.at = self.now();
            (heard.refuses, heard.leads) = (false, false);
        }
    }

    /// Ends a rescue once every group has a quorum of its own, or after its time.
    pub(super) fn end_rescue(&self) {
        if self.rescue_until.load(Ordering::Acquire) > 0 && (!self.is_rescuing() || !self.has_stranded()) {
            self.rescue_until.store(0, Ordering::Release);
            tracing::warn!("The JetStream rescue is over: servers that are away do not count any more");
        }
    }
}
