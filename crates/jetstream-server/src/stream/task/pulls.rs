//! Preserves waiting pull requests when their consumer moves to another server.
//!
//! A server that stops serving a consumer offers the waiting pulls to its peers, and the successor adopts them. To
//! cover a crash, it also sends its peers copies of the pulls while it serves. Those copies lag behind the deliveries,
//! so a successor ends most of them with a status rather than send a client more messages than it asked for.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use natterjack_broker::router::message::Routed;
use natterjack_jetstream::consumer::WaitingPulls;
use natterjack_jsapi::ack::AckSubject;
use natterjack_net::clock;
use natterjack_raft::member::ServerId;

use super::{Log, StreamTask};
use crate::meta::{Base64Bytes, MissedRequest};
use crate::reconcile::node::ClusterNode;
use crate::time;

/// Minimum interval between two updates of the copies.
const SHARE_INTERVAL: Duration = Duration::from_millis(10);
/// Interval at which copies are resent, for peers that missed them or have restarted.
const REFRESH_INTERVAL: Duration = Duration::from_secs(3);
/// Delay before new copies are sent a second time. A peer may have been starting, or may have dropped them because of a
/// late offer.
const REPEAT_DELAY: Duration = Duration::from_millis(100);
/// How long a successor waits for its predecessor's offer before it falls back to the copies.
const OFFER_DELAY: Duration = Duration::from_millis(150);
/// Number of consumers with copies above which expired pulls are pruned.
const PRUNE_THRESHOLD: usize = 64;
/// Maximum number of pulls and acks that are collected while a consumer moves.
const MISSED_MAX: usize = 4096;
/// Maximum body size of a collected pull or ack.
const MISSED_BYTES_MAX: usize = 512;

/// State for the transfer of pull requests between servers.
#[derive(Default)]
pub(super) struct Pulls {
    /// Copies of the pulls that wait on other servers, by consumer, each with its server.
    copies: HashMap<u32, (ServerId, WaitingPulls)>,
    prune_at: usize,
    /// Consumers with pulls that have not been copied to the peers yet.
    unshared: BTreeSet<u32>,
    is_sharing: bool,
    /// Consumers whose copies are resent after [`REFRESH_INTERVAL`]. A timer runs while this is not empty.
    to_refresh: BTreeSet<u32>,
    /// The same for [`REPEAT_DELAY`].
    to_repeat: BTreeSet<u32>,
    /// Consumers for which one of those timers has fired.
    due: BTreeSet<u32>,
    /// Pulls and acks for moving consumers, which the stream's leader collects for their next server.
    missed: HashMap<u32, Vec<MissedRequest>>,
}

impl StreamTask {
    /// The meta group, and the stream's raft group id.
    fn cluster_node(&self) -> Option<(Arc<ClusterNode>, u64)> {
        let Log::Member(replication) = &self.log else {
            return None;
        };
        let node = Arc::clone(replication.account.upgrade()?.jetstream.cluster_node()?);
        Some((node, replication.network.group()?))
    }

    fn serves_consumer(&mut self, id: u32) -> bool {
        let consumers = self.group.consumers();
        !self.is_disabled && consumers.get(id).is_some() && consumers.served_by(id).is_none()
    }

    /// Passes a pull request to its consumer.
    pub(super) fn dispatch_pull(&mut self, id: u32, reply: &[u8], body: &[u8]) {
        self.group.on_pull(id, time::now(), reply, body, &mut self.outbox);
        if self.outbox.moved_pulls.is_some() {
            self.pulls.unshared.insert(id);
        }
    }

    /// Sends copies of new and due pulls to the peers, unless an earlier update is still in flight.
    pub(super) fn share_pulls(&mut self) {
        if self.pulls.is_sharing || (self.pulls.unshared.is_empty() && self.pulls.due.is_empty()) {
            return;
        }
        let new = std::mem::take(&mut self.pulls.unshared);
        let ids = &new | &std::mem::take(&mut self.pulls.due);
        let Some((node, group)) = self.cluster_node() else {
            return;
        };
        let mut copies = Vec::new();
        for id in ids {
            let Some(pulls) = self.group.consumers().waiting_pulls(id) else {
                continue;
            };
            let pulls = pulls.encode(time::now());
            match (pulls.is_empty(), new.contains(&id)) {
                (true, _) => {}
                (false, true) => self.share_later(id, REPEAT_DELAY, |pulls| &mut pulls.to_repeat),
                (false, false) => self.share_later(id, REFRESH_INTERVAL, |pulls| &mut pulls.to_refresh),
            }
            copies.push((id, Base64Bytes::new(&pulls)));
        }
        self.pulls.is_sharing = true;
        let stream = Arc::clone(&self.stream);
        tokio::spawn(async move {
            node.handovers().share_pulls(group, copies).await;
            clock::pause(SHARE_INTERVAL).await;
            stream.submit(|task| task.pulls.is_sharing = false);
        });
    }

    fn share_later(&mut self, id: u32, delay: Duration, waiting: fn(&mut Pulls) -> &mut BTreeSet<u32>) {
        if waiting(&mut self.pulls).is_empty() {
            let stream = Arc::clone(&self.stream);
            tokio::spawn(async move {
                clock::pause(delay).await;
                stream.submit(move |task| {
                    let ids = std::mem::take(waiting(&mut task.pulls));
                    task.pulls.due.extend(ids);
                });
            });
        }
        waiting(&mut self.pulls).insert(id);
    }

    /// Stores copies of the pulls that wait on server `from`.
    pub(crate) fn store_pull_copies(&mut self, from: ServerId, copies: &[(u32, Base64Bytes)]) {
        let now = time::now();
        let decode = |(id, pulls): &(u32, Base64Bytes)| {
            Some((*id, (from, WaitingPulls::decode(&pulls.bytes(), now)?)))
        };
        let pulls = &mut self.pulls;
        pulls.copies.extend(copies.iter().filter_map(decode));
        if pulls.copies.len() > pulls.prune_at.max(PRUNE_THRESHOLD) {
            pulls
                .copies
                .retain(|_, (_, copies)| copies.retain_live(now, &self.outbox));
            pulls.prune_at = 2 * pulls.copies.len();
        }
    }

    /// Recovers the pulls of consumer `id` from their copies, unless its previous server offers them within
    /// [`OFFER_DELAY`].
    pub(crate) fn end_orphaned_pulls(&self, id: u32) {
        if !self.pulls.copies.contains_key(&id) {
            return;
        }
        let stream = Arc::clone(&self.stream);
        tokio::spawn(async move {
            clock::pause(OFFER_DELAY).await;
            stream.submit(move |task| {
                if task.serves_consumer(id)
                    && let Some((_, mut pulls)) = task.pulls.copies.remove(&id)
                    && pulls.retain_live(time::now(), &task.outbox)
                {
                    task.group
                        .consumers()
                        .recover_pulls(id, pulls, time::now(), &mut task.outbox);
                    task.pulls.unshared.insert(id);
                }
            });
        });
    }

    /// Offers the pulls of consumers that have left this server to their successors. Ends those that no peer adopts.
    pub(crate) fn offer_pulls(&mut self) {
        let moved = self.outbox.moved_pulls.as_mut().map(std::mem::take);
        for (id, pulls) in moved.into_iter().flatten() {
            let Some((node, group)) = self.cluster_node() else {
                pulls.end(&mut self.outbox);
                continue;
            };
            let (stream, mut outbox) = (Arc::clone(&self.stream), self.outbox.sibling());
            stream.pull_offers.fetch_add(1, Ordering::AcqRel);
            tokio::spawn(async move {
                if !node.handovers().offer_pulls(group, id, &pulls).await {
                    pulls.end(&mut outbox);
                    outbox.dispatcher.flush();
                }
                stream.pull_offers.fetch_sub(1, Ordering::AcqRel);
            });
        }
    }

    /// From now on ends pulls with a status instead of offering them, because this replica is stopping.
    pub(super) fn stop_offering_pulls(&mut self) {
        self.offer_pulls();
        self.outbox.moved_pulls = None;
    }

    /// Adopts the pulls that server `from` offers. Returns `None` unless this server serves their consumer.
    pub(crate) fn adopt_pulls(&mut self, from: ServerId, id: u32, pulls: &Base64Bytes) -> Option<bool> {
        // Drop only the sender's copies: those of the successor may have overtaken the offer.
        if self
            .pulls
            .copies
            .get(&id)
            .is_some_and(|(server, _)| *server == from)
        {
            self.pulls.copies.remove(&id);
        }
        let now = time::now();
        let pulls = WaitingPulls::decode(&pulls.bytes(), now).filter(|_| self.serves_consumer(id))?;
        self.group.consumers().adopt_pulls(id, pulls, now);
        self.pulls.unshared.insert(id);
        Some(true)
    }

    /// Starts to collect the pulls and acks for consumer `id` that this server cannot handle. Drops the pulls collected
    /// so far, since the consumer's current server has received them too.
    pub(crate) fn collect_missed(&mut self, id: u32) {
        let missed = self.pulls.missed.entry(id).or_default();
        missed.retain(|request| request.ack_subject.is_some());
        self.stream.has_moving_consumers.store(true, Ordering::Release);
    }

    /// Stops [`Self::collect_missed`], and returns the collected requests.
    pub(crate) fn take_missed(&mut self, id: u32) -> Vec<MissedRequest> {
        let missed = self.pulls.missed.remove(&id).unwrap_or_default();
        let is_any_left = !self.pulls.missed.is_empty();
        self.stream
            .has_moving_consumers
            .store(is_any_left, Ordering::Release);
        missed
    }

    /// Returns whether another server serves consumer `id`. If so, and the consumer is moving, collects the pull or
    /// ack.
    pub(super) fn divert_if_remote(&mut self, id: u32, message: &Routed<'_>, is_ack: bool) -> bool {
        if self.group.consumers().served_by(id).is_none() {
            return false;
        }
        if let Some(missed) = self.pulls.missed.get_mut(&id)
            && missed.len() < MISSED_MAX
            && message.payload().len() <= MISSED_BYTES_MAX
        {
            missed.push(MissedRequest {
                ack_subject: is_ack.then(|| Base64Bytes::new(message.subject)),
                reply: message.reply.map(Base64Bytes::new),
                body: Base64Bytes::new(message.payload()),
            });
        }
        true
    }

    /// Handles the pulls and acks that arrived while consumer `id` was moving here. Returns `None` if this server does
    /// not serve it yet.
    pub(crate) fn replay_missed(&mut self, id: u32, missed: &[MissedRequest]) -> Option<bool> {
        self.serves_consumer(id).then_some(())?;
        for request in missed {
            let (reply, body) = (
                request.reply.as_ref().map(Base64Bytes::bytes),
                request.body.bytes(),
            );
            let subject = request.ack_subject.as_ref().map(Base64Bytes::bytes);
            if let Some(ack) = subject.as_deref().and_then(AckSubject::parse) {
                let body = (body.as_slice(), reply.as_deref());
                self.group.on_ack(id, time::now(), &ack, body, &mut self.outbox);
            } else if let Some(reply) = reply.filter(|reply| !self.group.consumers().has_pull(id, reply)) {
                self.dispatch_pull(id, &reply, &body);
            }
        }
        Some(true)
    }
}
