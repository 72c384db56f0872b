//! The task that owns a stream and its consumers. No other task changes them.
//!
//! It works in rounds. A round takes all events from the inbox, applies them in order, lets the consumers deliver,
//! proposes the resulting log entries, publishes the stream's state, and flushes its output once. The entries become
//! durable while the next round's events queue up, and their commits arrive as further events. A publisher is
//! acknowledged only when its entry is committed.

mod backlog;
mod consumer_creation;
mod consumer_groups;
mod consumer_routing;
mod direct_get;
mod log;
mod overload;
mod pulls;
mod reads;
mod remote_consumers;
mod replication;
mod upkeep;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use natterjack_broker::router::deferred::leaderless::REPEATED_PULL;
use natterjack_broker::router::message::no_responders;
use natterjack_jetstream::{Effects as _, Incoming, Now, Outcome, StreamGroup, Ticket, has_api_level};
use natterjack_jsapi::ack::{AckSubject, parse_pull};
use natterjack_net::clock;
use natterjack_net::spawn::{BLOCKING_BYTES_MIN, run_blocking};
use natterjack_store::LogIndex;
use tokio::sync::oneshot;
use tokio::time::timeout;

use self::consumer_creation::CreationQueue;
pub(crate) use self::consumer_groups::ConsumerGroupInfo;
use self::consumer_groups::ConsumerGroups;
pub(crate) use self::log::Log;
use self::pulls::Pulls;
use self::reads::DeferredRead;
use self::reads::follower::DeferredGets;
use self::reads::lease::LeaseWaiters;
pub(crate) use self::remote_consumers::ServedBy;
pub(crate) use self::replication::Replication;
use super::Stream;
use crate::stream::inbox::{BufferedMessage, Inbox, Item};
use crate::stream::outbox::Outbox;
use crate::time;

/// Maximum number of messages that consumers deliver in one round.
const ROUND_MESSAGES: usize = 1024;
/// Interval of the checks whether an overloaded store has caught up.
const OVERLOAD_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Number of tokens in a v1 flow control subject.
const FLOW_TOKENS: usize = 5;

/// Receives the outcome of a proposed command.
pub(crate) type Continuation = Box<dyn FnOnce(&mut StreamTask, Outcome) + Send>;

/// The state of a stream's task.
pub(crate) struct StreamTask {
    pub(crate) stream: Arc<Stream>,
    pub(crate) group: StreamGroup,
    pub(crate) outbox: Outbox,
    log: Log,
    in_flight: VecDeque<LogIndex>,
    continuations: HashMap<Ticket, Continuation>,
    next_ticket: u64,
    reads: VecDeque<DeferredRead>,
    deferred_gets: DeferredGets,
    lease_waiters: LeaseWaiters,
    creations: CreationQueue,
    consumer_groups: ConsumerGroups,
    pulls: Pulls,
    /// Open fast batches of the leader that is handing over, in case this server succeeds it.
    pub(crate) fast_batches: Vec<u8>,
    /// The watched deliver subjects, by consumer.
    pub(crate) watched: HashMap<u32, Vec<u8>>,
    upkeep_at: u64,
    last_upkeep_at: u64,
    /// Earliest time at which rejected messages are logged again.
    next_overload_log_at: u64,
    wants_checkpoint: bool,
    /// Whether JetStream is disabled for the account, or is shutting down.
    pub(crate) is_disabled: bool,
    /// Whether this is a replica that does not lead the stream.
    pub(crate) is_follower: bool,
    ended: Option<oneshot::Sender<Ended>>,
}

/// What is left of a stream when its task has ended.
pub(crate) struct Ended {
    pub(crate) group: StreamGroup,
    pub(crate) log: Log,
}

impl StreamTask {
    pub(crate) fn new(stream: &Arc<Stream>, group: StreamGroup, log: Log, mut outbox: Outbox) -> Self {
        let is_follower = matches!(log, Log::Member(_));
        stream.is_lagging.store(is_follower, Ordering::Relaxed);
        outbox.moved_pulls = is_follower.then(Vec::new);
        let mut task = Self {
            stream: Arc::clone(stream),
            group,
            outbox,
            consumer_groups: ConsumerGroups::new(&log),
            log,
            in_flight: VecDeque::new(),
            continuations: HashMap::new(),
            next_ticket: 1,
            reads: VecDeque::new(),
            deferred_gets: DeferredGets::default(),
            lease_waiters: LeaseWaiters::default(),
            creations: CreationQueue::default(),
            pulls: Pulls::default(),
            fast_batches: Vec::new(),
            watched: HashMap::new(),
            upkeep_at: 0,
            last_upkeep_at: 0,
            next_overload_log_at: 0,
            wants_checkpoint: false,
            is_disabled: false,
            is_follower,
            ended: None,
        };
        task.init_consumers();
        task.register_store_waker();
        task.publish_state();
        task
    }

    /// Runs rounds until [`Self::end`] is called.
    pub(crate) async fn run(mut self) {
        let mut spare = Inbox::default();
        let mut backlog = VecDeque::new();
        loop {
            // While the store is overloaded, messages stay in the inbox, which throttles their publishers.
            if self.in_flight.is_empty() && self.group.store().is_behind() {
                self.wait_for_store().await;
                continue;
            }
            let mut inbox = backlog.pop_front().unwrap_or_else(|| {
                let mut inbox = std::mem::take(&mut spare);
                self.stream.inbox.take(&mut inbox);
                inbox
            });
            let has_more = self.run_round(&mut inbox) || !backlog.is_empty();
            spare = inbox;
            if self.ended.is_some() {
                break;
            }
            if self.wants_checkpoint && backlog.is_empty() {
                self.checkpoint(&mut backlog).await;
                continue;
            }
            if self.group.store().is_behind() {
                let _timed_out = timeout(OVERLOAD_POLL_INTERVAL, self.stream.inbox.wait_for_items()).await;
                continue;
            }
            if has_more {
                tokio::task::yield_now().await;
                continue;
            }
            let now = clock::mono();
            let due = [
                self.deadline_ns(time::now()),
                self.deferred_gets.deadline_ns(),
                self.groups_deadline_ns(),
            ];
            let due = due.into_iter().flatten().min().unwrap_or(u64::MAX);
            let wait = Duration::from_nanos(due.min(self.upkeep_at).saturating_sub(now));
            // May wake slightly late: stream timers have nanosecond resolution, Tokio's have milliseconds.
            let _timed_out = timeout(wait, self.stream.inbox.wait_for_items()).await;
        }
        self.stream.inbox.close();
        self.stream.backlog.release();
        // A role change may have subscribed again since `end` was called.
        crate::stream::subscriptions::unsubscribe_all(&self.stream, &self.outbox.dispatcher.account);
        let Self {
            group, log, ended, ..
        } = self;
        if let Some(ended) = ended {
            let _receiver_dropped = ended.send(Ended { group, log });
        }
    }

    /// Ends the task after this round, and sends its state and log to `ended`.
    pub(crate) fn end(&mut self, ended: oneshot::Sender<Ended>) {
        self.stop_offering_pulls();
        self.release_gets(u64::MAX);
        self.run_all_reads();
        self.ended = Some(ended);
        self.unwatch_all();
        self.leave_groups();
    }

    pub(crate) fn watch_key(&self, consumer: u32) -> u64 {
        u64::from(self.stream.group.0) << 32 | u64::from(consumer)
    }

    /// Runs one round. Returns whether another round should follow immediately.
    fn run_round(&mut self, inbox: &mut Inbox) -> bool {
        let bytes = inbox.bytes;
        let now = time::now();
        let mut published = 0;
        let replicas = self.group.stream().config().num_replicas;
        self.outbox
            .stopwatch
            .begin(replicas, now.wall_ns, inbox.received_ns);
        if !inbox.items.is_empty() {
            self.schedule_upkeep();
        }
        let mut items = std::mem::take(&mut inbox.items);
        for item in items.drain(..) {
            match item {
                // The leader receives the message too.
                Item::Publish(_) | Item::Refused(_) if self.is_follower => {}
                Item::Publish(buffered) => {
                    published += 1;
                    self.on_publish(inbox, &buffered, now);
                }
                Item::Refused(refused) => self.reject_overflow(inbox, &refused, now),
                Item::Pull(buffered) => self.on_pull(inbox, &buffered),
                Item::Ack(buffered) => self.on_ack(inbox, &buffered, now),
                Item::Flow(buffered) => self.on_flow_reply(inbox, &buffered, now),
                Item::Committed(result) => self.on_committed(&result, now),
                Item::Interest(id) => self.check_interest(id, now),
                Item::Call(call) => call(self),
            }
        }
        inbox.items = items;
        inbox.clear();
        self.update_backpressure();
        self.stream.inbox.release(bytes);
        if self.deadline_ns(now).is_some_and(|at| at <= now.mono_ns) {
            self.group.on_tick(now, &mut self.outbox);
        }
        self.release_gets(now.mono_ns);
        self.maintain_groups(now);
        self.sync_consumers();
        let has_more = !self.is_disabled && self.group.run(now, &mut self.outbox, ROUND_MESSAGES);
        self.run_groups(now);
        // Check this before the upkeep below. If that ends an overload, no other event would trigger writing the
        // proposals.
        let is_overloaded = self.group.store().is_behind();
        self.write_proposals(now);
        self.offer_pulls();
        self.share_pulls();
        // The log may have rejected proposals.
        self.update_backpressure();
        if published > 0 {
            self.stream.published.fetch_add(published, Ordering::Relaxed);
        }
        // Publish the state before flushing the acks, since a client may query the account's usage immediately.
        self.publish_state();
        self.outbox.dispatcher.flush();
        self.outbox.stopwatch.end(&self.outbox.host.timings);
        if now.mono_ns >= self.upkeep_at {
            self.upkeep(now);
            // The upkeep may have found damage.
            self.publish_state();
            let is_verified = self.group.store().is_verified();
            self.stream.is_verified.store(is_verified, Ordering::Relaxed);
        }
        has_more || is_overloaded
    }

    pub(crate) fn publish_state(&self) {
        let state = self.group.state();
        let last = state.last_seq;
        let previous = std::mem::replace(&mut *self.stream.state.lock(), state);
        self.stream.is_state_stale.store(false, Ordering::Release);
        if previous.last_seq != last {
            self.stream.new_messages.notify_waiters();
        }
    }

    fn on_publish(&mut self, inbox: &Inbox, buffered: &BufferedMessage, now: Now) {
        let message = inbox.message(buffered);
        if self.is_disabled {
            // The message was queued before the stream unsubscribed, and the store may be closed.
            let reply = message.reply.unwrap_or_default();
            self.outbox
                .send(reply, None, &no_responders(message.subject), &[]);
            return;
        }
        if self.group.batch_is_full() {
            self.write_proposals(now);
        }
        let incoming = Incoming {
            subject: message.subject,
            reply: message.reply,
            headers: message.headers(),
            payload: message.payload(),
        };
        let is_slow = self.group.open_batch_bytes() >= BLOCKING_BYTES_MIN && !incoming.headers.is_empty();
        run_blocking(is_slow, || self.group.publish(now, &incoming, &mut self.outbox));
    }

    /// Stores a page of messages from an origin.
    pub(crate) fn store_page(&mut self, key: &str, page: &natterjack_jetstream::source::Page) {
        self.group.take_page(key, time::now(), page);
        let is_caught_up = self.group.is_caught_up();
        let previous = self.stream.is_caught_up.swap(is_caught_up, Ordering::Relaxed);
        if previous != is_caught_up && !self.is_disabled && self.stream.config().mirror_direct {
            crate::stream::subscriptions::update(&self.stream, &self.outbox.dispatcher.account);
        }
    }

    /// Looks up the consumer that token `token_index` of `subject` names.
    fn consumer_in(&mut self, subject: &[u8], token_index: usize) -> Option<u32> {
        let name = natterjack_subject::tokens(subject).nth(token_index)?;
        self.group.consumers().lookup(std::str::from_utf8(name).ok()?)
    }

    fn on_pull(&mut self, inbox: &Inbox, buffered: &BufferedMessage) {
        let message = inbox.message(buffered);
        let (Some(reply), Some(id)) = (message.reply, self.consumer_in(message.subject, 6)) else {
            return;
        };
        if self.divert_if_remote(id, &message, false) {
            return;
        }
        if message.headers() == REPEATED_PULL && !self.group.consumers().may_repeat_pull(id, reply) {
            return;
        }
        if !has_api_level(message.headers()) {
            self.refuse_api_level(reply);
            return;
        }
        let body = message.payload();
        if self.is_follower && parse_pull(body).is_ok_and(|pull| pull.no_wait) {
            // The client may have the leader's ack for a message that this follower has not applied yet.
            let (reply, body) = (reply.to_vec(), body.to_vec());
            return self.read_when_current(move |task| task.dispatch_pull(id, &reply, &body));
        }
        self.dispatch_pull(id, reply, body);
    }

    fn on_ack(&mut self, inbox: &Inbox, buffered: &BufferedMessage, now: Now) {
        let message = inbox.message(buffered);
        let Some(ack) = AckSubject::parse(message.subject) else {
            return;
        };
        let name = std::str::from_utf8(ack.consumer).unwrap_or_default();
        let Some(id) = self.group.consumers().lookup(name) else {
            return;
        };
        if self.divert_if_remote(id, &message, true) {
            return;
        }
        let body = (message.payload(), message.reply);
        self.group.on_ack(id, now, &ack, body, &mut self.outbox);
    }

    fn on_flow_reply(&mut self, inbox: &Inbox, buffered: &BufferedMessage, now: Now) {
        let message = inbox.message(buffered);
        // A v2 subject has the domain and the account hash before the stream.
        let is_v2 = natterjack_subject::tokens(message.subject).count() > FLOW_TOKENS;
        if let Some(id) = self.consumer_in(message.subject, if is_v2 { 5 } else { 3 }) {
            self.group
                .on_flow_reply(id, now, message.subject, message.headers(), &mut self.outbox);
        }
    }

    /// Writes proposals to the log, unless the store is overloaded.
    fn write_proposals(&mut self, now: Now) {
        if !self.group.store().is_behind() {
            self.force_write_proposals(now);
        }
    }

    fn force_write_proposals(&mut self, now: Now) {
        // Refresh the time, which is stale after a long round.
        let now = Now {
            mono_ns: clock::mono(),
            ..now
        };
        if let Log::Member(replication) = &mut self.log {
            let refused = replication.propose(&mut self.group, now, &mut self.outbox);
            self.resolve(refused);
            return self.send_report(now);
        }
        while let Log::Solo(log) = &self.log
            && let Some(proposal) = self.group.take_proposal(now)
        {
            let stream = Arc::clone(&self.stream);
            let done = Box::new(move |result| {
                stream
                    .inbox
                    .push(0, |inbox| inbox.items.push(Item::Committed(result)));
            });
            match log.propose(proposal.body.clone(), proposal.relaxed, done) {
                Ok(index) => {
                    self.in_flight.push_back(index);
                    self.group.proposed(index, proposal);
                }
                Err(error) => {
                    let outcome = self.group.refused(proposal, &error.to_string(), &mut self.outbox);
                    self.resolve(outcome);
                }
            }
        }
    }

    fn on_committed(&mut self, result: &Result<(), natterjack_store::AppendError>, now: Now) {
        let Some(index) = self.in_flight.pop_front() else {
            return;
        };
        let outcome = match result {
            Ok(()) => {
                self.stream.is_state_stale.store(true, Ordering::Release);
                let is_slow = self.group.is_next_long();
                run_blocking(is_slow, || self.group.committed(index, now, &mut self.outbox))
            }
            Err(error) => self.group.failed(index, &error.to_string(), &mut self.outbox),
        };
        if let Log::Solo(log) = &self.log
            && self.in_flight.is_empty()
        {
            log.resume();
        }
        self.resolve(outcome);
        self.run_ready_reads();
    }

    fn resolve(&mut self, outcomes: impl IntoIterator<Item = (Ticket, Outcome)>) {
        for (ticket, outcome) in self.group.take_completed().into_iter().chain(outcomes) {
            if let Some(continuation) = self.continuations.remove(&ticket) {
                continuation(self, outcome);
            }
        }
    }

    /// Proposes a command, and passes its outcome to `continuation`.
    pub(crate) fn propose(
        &mut self,
        command: natterjack_jetstream::Command,
        continuation: impl FnOnce(&mut Self, Outcome) + Send + 'static,
    ) {
        // A follower does not respond; the client retries.
        if self.is_follower {
            return;
        }
        let ticket = self.ticket(continuation);
        self.group.propose(command, Some(ticket));
    }

    /// Creates a ticket whose outcome is passed to `continuation`.
    pub(crate) fn ticket(
        &mut self,
        continuation: impl FnOnce(&mut Self, Outcome) + Send + 'static,
    ) -> Ticket {
        let ticket = Ticket(self.next_ticket);
        self.next_ticket += 1;
        self.continuations.insert(ticket, Box::new(continuation));
        ticket
    }
}
