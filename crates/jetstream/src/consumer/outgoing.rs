//! Holds a delivery that needs an ack until the log has it. The next leader, or the restarted server, then knows that the
//! message may be out: it counts the delivery, waits for its ack wait, and accepts its ack.
//!
//! A *barrier* travels with the consumer's changes like the reply to an ack, and its confirmation releases the deliveries
//! before it. The consumer's statuses wait behind its deliveries, since they end or describe the same requests.

use std::collections::{BTreeMap, VecDeque};

use natterjack_jsapi::ApiError;
use natterjack_jsapi::extensions::redrive::Location;
use natterjack_jsapi::stream::Storage;
use natterjack_store::Message;

use super::pull::{WaitingPull, send_status};
use super::{LEADERSHIP_CHANGE, WaitingPulls};
use crate::effect::{Delivery, Effects, Level, SendResult, Stored};

/// Memory of the waiting output of a stream's consumers at which they pause, bytes.
const BYTES_MAX: usize = 8 << 20;
/// Estimated memory of a waiting item besides its message, bytes.
const ITEM_BYTES: usize = 256;
/// Time after which a barrier may be lost, nanoseconds.
const TIMEOUT_NS: u64 = 1_000_000_000;
/// First byte of a barrier's reply subject. No client can send a subject with a tab.
const MARK: u8 = b'\t';

#[derive(Debug)]
enum Content {
    Delivery {
        message: Message,
        group: Option<Box<[u8]>>,
        headers_only: bool,
    },
    /// The answer to a pull request.
    Reply,
    /// A status of a push consumer.
    Published,
}

#[derive(Debug)]
struct Item {
    /// The barrier that releases it.
    barrier: u64,
    to: Box<[u8]>,
    reply: Option<Box<[u8]>>,
    headers: Box<[u8]>,
    content: Content,
}

impl Item {
    fn bytes(&self) -> usize {
        match &self.content {
            Content::Delivery { message, .. } => ITEM_BYTES.saturating_add(message.body().len()),
            Content::Reply | Content::Published => ITEM_BYTES,
        }
    }

    fn send(&self, fx: &mut dyn Effects) {
        let (to, reply) = (&*self.to, self.reply.as_deref());
        // A message whose receiver has left meanwhile is delivered again after its ack wait.
        let _result = match &self.content {
            Content::Delivery {
                message,
                group,
                headers_only,
            } => fx.deliver(&Delivery {
                to,
                group: group.as_deref(),
                message,
                reply: reply.unwrap_or_default(),
                extra_headers: &self.headers,
                headers_only: *headers_only,
            }),
            Content::Reply => fx.send(to, reply, &self.headers, &[]),
            Content::Published => fx.publish(to, reply, &self.headers, &[]),
        };
    }
}

/// The waiting output of a stream's consumers.
#[derive(Debug, Default)]
pub(crate) struct Outgoing {
    /// By consumer; no queue is empty.
    queues: BTreeMap<u32, VecDeque<Item>>,
    bytes: usize,
    /// Number of the last barrier.
    barrier: u64,
    /// Consumers that need the next barrier.
    unfenced: Vec<u32>,
    /// When to check for lost barriers, monotonic.
    pub(super) check_at: Option<u64>,
}

impl Outgoing {
    /// Returns the effects for consumer `id`. With `holds`, its deliveries wait.
    pub(super) fn gate<'a>(&'a mut self, id: u32, holds: bool, fx: &'a mut dyn Effects) -> Gate<'a> {
        Gate {
            outgoing: self,
            id,
            holds,
            fx,
        }
    }

    pub(crate) const fn is_full(&self) -> bool {
        self.bytes >= BYTES_MAX
    }

    /// Starts the barriers that are due. Returns their consumers, and the reply subjects to confirm after the commit.
    pub(crate) fn take_barriers(&mut self, now_ns: u64) -> Vec<(u32, Vec<u8>)> {
        if self.unfenced.is_empty() {
            return Vec::new();
        }
        self.barrier = self.barrier.saturating_add(1);
        self.check_at
            .get_or_insert_with(|| now_ns.saturating_add(TIMEOUT_NS));
        let reply = |id: u32| [&[MARK][..], &id.to_le_bytes(), &self.barrier.to_le_bytes()].concat();
        self.unfenced.drain(..).map(|id| (id, reply(id))).collect()
    }

    /// Returns the consumer and the number of a barrier; `None` for any other reply subject.
    pub(crate) fn parse_barrier(reply: &[u8]) -> Option<(u32, u64)> {
        let (id, number) = reply.strip_prefix(&[MARK])?.split_first_chunk()?;
        Some((
            u32::from_le_bytes(*id),
            u64::from_le_bytes(number.try_into().ok()?),
        ))
    }

    /// Sends what consumer `id` had sent before `barrier`.
    pub(super) fn confirm(&mut self, id: u32, barrier: u64, fx: &mut dyn Effects) {
        // A higher number is from before this server's role changed.
        if barrier <= self.barrier {
            self.take(id, barrier).for_each(|item| item.send(fx));
        }
    }

    /// Sends all output of consumer `id`, which no successor will continue.
    pub(super) fn flush(&mut self, id: u32, fx: &mut dyn Effects) {
        self.take(id, u64::MAX).for_each(|item| item.send(fx));
    }

    fn take(&mut self, id: u32, barrier: u64) -> impl Iterator<Item = Item> + use<> {
        let mut items = self.queues.remove(&id).unwrap_or_default();
        let rest = items.split_off(items.partition_point(|item| item.barrier <= barrier));
        if !rest.is_empty() {
            self.queues.insert(id, rest);
        } else if self.queues.is_empty() {
            self.check_at = None;
        }
        self.bytes = self.bytes.saturating_sub(items.iter().map(Item::bytes).sum());
        items.into_iter()
    }

    /// Drops the deliveries of consumer `id`, whose changes may never be committed. Pull requests get their places back if
    /// they are still `waiting`; the clients of the others are told to pull again.
    pub(super) fn abandon(
        &mut self,
        id: u32,
        is_push: bool,
        waiting: &mut VecDeque<WaitingPull>,
        fx: &mut dyn Effects,
    ) {
        let mut dropped: BTreeMap<Box<[u8]>, u64> = BTreeMap::new();
        for item in self.take(id, u64::MAX) {
            if !matches!(item.content, Content::Delivery { .. }) {
                item.send(fx);
            } else if !is_push {
                let count = dropped.entry(item.to).or_default();
                *count = count.saturating_add(1);
            }
        }
        for (to, count) in dropped {
            if let Some(pull) = waiting.iter_mut().find(|pull| *pull.reply == *to) {
                pull.remaining = pull.remaining.saturating_add(count);
            } else {
                let pending = format!("Nats-Pending-Messages: {count}\r\nNats-Pending-Bytes: 0\r\n");
                send_status(fx, &to, LEADERSHIP_CHANGE, &pending);
            }
        }
    }

    /// The consumers with waiting output.
    pub(super) fn consumers(&self) -> Vec<u32> {
        self.queues.keys().copied().collect()
    }

    /// The waiting deliveries of consumer `id`, oldest first: each message with its ack subject.
    #[cfg(test)]
    pub(crate) fn deliveries(&self, id: u32) -> impl Iterator<Item = (&Message, &[u8])> {
        let items = self.queues.get(&id).into_iter().flatten();
        items.filter_map(|item| match &item.content {
            Content::Delivery { message, .. } => Some((message, item.reply.as_deref()?)),
            Content::Reply | Content::Published => None,
        })
    }

    /// Asks for another barrier for consumer `id`.
    pub(super) fn fence(&mut self, id: u32) {
        if self.unfenced.last() != Some(&id) {
            self.unfenced.push(id);
        }
    }

    fn push(&mut self, id: u32, item: Item) {
        self.bytes = self.bytes.saturating_add(item.bytes());
        self.queues.entry(id).or_default().push_back(item);
    }
}

impl super::Consumers {
    /// Drops all waiting deliveries, because this server's role changes.
    pub(crate) fn abandon_deliveries(&mut self, fx: &mut dyn Effects) {
        self.outgoing
            .consumers()
            .into_iter()
            .for_each(|id| self.abandon_deliveries_of(id, fx));
    }

    pub(super) fn abandon_deliveries_of(&mut self, id: u32, fx: &mut dyn Effects) {
        match self.slots.get_mut(&id) {
            Some(consumer) => self
                .outgoing
                .abandon(id, consumer.is_push(), &mut consumer.waiting, fx),
            None => self.outgoing.abandon(id, false, &mut VecDeque::new(), fx),
        }
    }

    /// Repeats the barriers that take long, and gives up those of consumers that have left this server.
    pub(super) fn check_barriers(&mut self, now_ns: u64, fx: &mut dyn Effects) {
        if self.outgoing.check_at.take_if(|at| *at <= now_ns).is_none() {
            return;
        }
        for id in self.outgoing.consumers() {
            match self.local_mut(id) {
                Some(_) => self.outgoing.fence(id),
                None => self.abandon_deliveries_of(id, fx),
            }
        }
    }
}

/// The effects of one consumer.
pub(super) struct Gate<'a> {
    outgoing: &'a mut Outgoing,
    id: u32,
    holds: bool,
    fx: &'a mut dyn Effects,
}

impl Gate<'_> {
    /// Queues a status behind the waiting deliveries. Returns `None` if there are none.
    fn queue(
        &mut self,
        to: &[u8],
        reply: Option<&[u8]>,
        headers: &[u8],
        content: Content,
    ) -> Option<SendResult> {
        let barrier = self.outgoing.queues.get(&self.id)?.back()?.barrier;
        let item = Item {
            barrier,
            to: to.into(),
            reply: reply.map(Into::into),
            headers: headers.into(),
            content,
        };
        // Clients can cause any number of statuses.
        (self.outgoing.bytes < 2 * BYTES_MAX).then(|| {
            self.outgoing.push(self.id, item);
            SendResult::Taken { bytes: headers.len() }
        })
    }
}

impl Effects for Gate<'_> {
    fn deliver(&mut self, delivery: &Delivery<'_>) -> SendResult {
        if !self.holds {
            return self.fx.deliver(delivery);
        }
        if !self.fx.has_interest(delivery.to, delivery.group) {
            return SendResult::NoInterest;
        }
        let item = Item {
            barrier: self.outgoing.barrier.saturating_add(1),
            to: delivery.to.into(),
            reply: Some(delivery.reply.into()),
            headers: delivery.extra_headers.into(),
            content: Content::Delivery {
                message: delivery.message.clone(),
                group: delivery.group.map(Into::into),
                headers_only: delivery.headers_only,
            },
        };
        self.outgoing.push(self.id, item);
        self.outgoing.fence(self.id);
        SendResult::Taken {
            bytes: delivery.message.body().len(),
        }
    }

    fn send(&mut self, to: &[u8], reply: Option<&[u8]>, headers: &[u8], payload: &[u8]) -> SendResult {
        let queued = payload
            .is_empty()
            .then(|| self.queue(to, reply, headers, Content::Reply));
        queued
            .flatten()
            .unwrap_or_else(|| self.fx.send(to, reply, headers, payload))
    }

    fn publish(&mut self, to: &[u8], reply: Option<&[u8]>, headers: &[u8], payload: &[u8]) -> SendResult {
        let queued = payload
            .is_empty()
            .then(|| self.queue(to, reply, headers, Content::Published));
        queued
            .flatten()
            .unwrap_or_else(|| self.fx.publish(to, reply, headers, payload))
    }

    fn has_room(&self, to: &[u8]) -> bool {
        self.fx.has_room(to)
    }

    fn has_interest(&self, subject: &[u8], group: Option<&[u8]>) -> bool {
        self.fx.has_interest(subject, group)
    }

    fn wants_advisory(&self, subject: &[u8]) -> bool {
        self.fx.wants_advisory(subject)
    }

    fn advisory(&mut self, subject: &[u8], json: &[u8]) {
        self.fx.advisory(subject, json);
    }

    fn wants_system_advisory(&self, subject: &[u8]) -> bool {
        self.fx.wants_system_advisory(subject)
    }

    fn system_advisory(&mut self, subject: &[u8], json: &[u8]) {
        self.fx.system_advisory(subject, json);
    }

    fn hand_over_pulls(&mut self, consumer: u32, pulls: WaitingPulls) -> Option<WaitingPulls> {
        self.fx.hand_over_pulls(consumer, pulls)
    }

    fn sent_first(&mut self, ts_ns: i64) {
        self.fx.sent_first(ts_ns);
    }

    fn out_of_room(&mut self, error: &ApiError, storage: Storage) {
        self.fx.out_of_room(error, storage);
    }

    fn refused(&mut self, error: &ApiError) {
        self.fx.refused(error);
    }

    fn send_dead_letter(
        &mut self,
        to: &[u8],
        consumer: u32,
        seq: u64,
        headers: &[u8],
        payload: &[u8],
    ) -> SendResult {
        self.fx.send_dead_letter(to, consumer, seq, headers, payload)
    }

    fn dead_letter_obstacle(&self, to: &[u8]) -> Option<&'static str> {
        self.fx.dead_letter_obstacle(to)
    }

    fn delete_dead_letter(&mut self, location: Location) {
        self.fx.delete_dead_letter(location);
    }

    fn log(&mut self, level: Level, text: &str) {
        self.fx.log(level, text);
    }

    fn flush(&mut self) {
        self.fx.flush();
    }

    fn received_ns(&self) -> u64 {
        self.fx.received_ns()
    }

    fn stored(&mut self, stored: &Stored) {
        self.fx.stored(stored);
    }

    fn random(&mut self) -> u64 {
        self.fx.random()
    }
}
