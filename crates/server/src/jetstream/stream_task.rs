//! The task that owns a stream and its consumers. No other task changes them.
//!
//! It works in rounds. A round takes all events from the inbox, applies them in order, lets the consumers deliver,
//! proposes the resulting log entries, publishes the stream's state, and flushes its output once. The entries become
//! durable while the next round's events queue up, and their commits arrive as further events. A publisher is
//! acknowledged only when its entry is committed.

mod backlog;
mod checkpoints;
mod creations;
mod current;
mod direct;
mod groups;
mod lease;
mod log;
mod overload;
mod part;
mod pulls;
mod reads;
mod served;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use natterjack_jetstream::{Effects as _, Incoming, Now, Outcome, StreamGroup, Ticket, has_api_level};
use natterjack_jsapi::ack::{AckSubject, parse_pull};
use natterjack_store::LogIndex;
use tokio::sync::oneshot;
use tokio::time::timeout;

use self::creations::Creations;
use self::current::HeldGets;
use self::groups::Groups;
pub(crate) use self::groups::ShownGroup;
use self::lease::Unleased;
pub(super) use self::log::Log;
pub(super) use self::part::Part;
use self::pulls::Pulls;
use self::reads::Read;
pub(super) use self::served::ServedBy;
use super::inbox::{BufferedMessage, Inbox, Item};
use super::leaderless::REPEATED_PULL;
use super::stream::Stream;
use super::wire::Wire;
use crate::clock;
use crate::router::message::no_responders;
use crate::spawn::{LONG_BYTES, aside};

/// Maximum number of messages that consumers deliver in one round.
const ROUND_MESSAGES: usize = 1024;
/// Interval of the checks whether an overloaded store has caught up.
const BEHIND: Duration = Duration::from_millis(1);

/// Number of tokens in a v1 flow control subject.
const FLOW_TOKENS: usize = 5;

/// Receives the outcome of a proposed command.
pub(super) type Then = Box<dyn FnOnce(&mut StreamTask, Outcome) + Send>;

/// The state of a stream's task.
pub(crate) struct StreamTask {
    pub(super) stream: Arc<Stream>,
    pub(super) group: StreamGroup,
    pub(super) wire: Wire,
    log: Log,
    flying: VecDeque<LogIndex>,
    waiting: HashMap<Ticket, Then>,
    next_ticket: u64,
    reads: VecDeque<Read>,
    held_gets: HeldGets,
    unleased: Unleased,
    creations: Creations,
    groups: Groups,
    pulls: Pulls,
    /// Open fast batches of the leader that is handing over, in case this server succeeds it.
    pub(super) fast_batches: Vec<u8>,
    /// The watched deliver subjects, by consumer.
    pub(super) watched: HashMap<u32, Vec<u8>>,
    upkeep_at: u64,
    upkept_at: u64,
    /// Earliest time at which rejected messages are logged again.
    say_at: u64,
    wants_checkpoint: bool,
    /// Whether JetStream is disabled for the account, or is shutting down.
    pub(super) is_off: bool,
    /// Whether this is a replica that does not lead the stream.
    pub(super) follows: bool,
    ended: Option<oneshot::Sender<Ended>>,
}

/// What is left of a stream when its task has ended.
pub(super) struct Ended {
    pub(super) group: StreamGroup,
    pub(super) log: Log,
}

impl StreamTask {
    pub(super) fn new(stream: &Arc<Stream>, group: StreamGroup, log: Log, mut wire: Wire) -> Self {
        let follows = matches!(log, Log::Member(_));
        stream.lags.store(follows, Ordering::Relaxed);
        wire.moved_pulls = follows.then(Vec::new);
        let mut task = Self {
            stream: Arc::clone(stream),
            group,
            wire,
            groups: Groups::new(&log),
            log,
            flying: VecDeque::new(),
            waiting: HashMap::new(),
            next_ticket: 1,
            reads: VecDeque::new(),
            held_gets: HeldGets::default(),
            unleased: Unleased::default(),
            creations: Creations::default(),
            pulls: Pulls::default(),
            fast_batches: Vec::new(),
            watched: HashMap::new(),
            upkeep_at: 0,
            upkept_at: 0,
            say_at: 0,
            wants_checkpoint: false,
            is_off: false,
            follows,
            ended: None,
        };
        task.know_consumers();
        task.listen_to_store();
        task.show();
        task
    }

    /// Runs rounds until [`Self::end`] is called.
    pub(super) async fn run(mut self) {
        let mut spare = Inbox::default();
        let mut backlog = VecDeque::new();
        loop {
            // While the store is overloaded, messages stay in the inbox, which throttles their publishers.
            if self.flying.is_empty() && self.group.store().is_behind() {
                self.catch_up().await;
                continue;
            }
            let mut inbox = backlog.pop_front().unwrap_or_else(|| {
                let mut inbox = std::mem::take(&mut spare);
                self.stream.inbox.take(&mut inbox);
                inbox
            });
            let more = self.round(&mut inbox) || !backlog.is_empty();
            spare = inbox;
            if self.ended.is_some() {
                break;
            }
            if self.wants_checkpoint && backlog.is_empty() {
                self.checkpoint(&mut backlog).await;
                continue;
            }
            if self.group.store().is_behind() {
                let _either = timeout(BEHIND, self.stream.inbox.arrived()).await;
                continue;
            }
            if more {
                tokio::task::yield_now().await;
                continue;
            }
            let now = clock::mono();
            let due = [
                self.deadline_ns(clock::now()),
                self.held_gets.deadline_ns(),
                self.groups_deadline_ns(),
            ];
            let due = due.into_iter().flatten().min().unwrap_or(u64::MAX);
            let wait = Duration::from_nanos(due.min(self.upkeep_at).saturating_sub(now));
            // May wake slightly late: stream timers have nanosecond resolution, Tokio's have milliseconds.
            let _either = timeout(wait, self.stream.inbox.arrived()).await;
        }
        self.stream.inbox.close();
        self.stream.backlog.open();
        // A role change may have subscribed again since `end` was called.
        super::services::silence(&self.stream, &self.wire.lane.account);
        let Self {
            group, log, ended, ..
        } = self;
        if let Some(ended) = ended {
            let _gone = ended.send(Ended { group, log });
        }
    }

    /// Ends the task after this round, and sends its state and log to `ended`.
    pub(super) fn end(&mut self, ended: oneshot::Sender<Ended>) {
        self.stop_offering_pulls();
        self.release_gets(u64::MAX);
        self.read_all();
        self.ended = Some(ended);
        self.unwatch_all();
        self.leave_groups();
    }

    pub(super) fn key(&self, consumer: u32) -> u64 {
        u64::from(self.stream.group.0) << 32 | u64::from(consumer)
    }

    /// Runs one round. Returns whether another round should follow immediately.
    fn round(&mut self, inbox: &mut Inbox) -> bool {
        let bytes = inbox.bytes;
        let now = clock::now();
        let mut published = 0;
        let replicas = self.group.stream().config().num_replicas;
        self.wire
            .stopwatch
            .begin(replicas, now.wall_ns, inbox.received_ns);
        if !inbox.items.is_empty() {
            self.stir();
        }
        let mut items = std::mem::take(&mut inbox.items);
        for item in items.drain(..) {
            match item {
                // The leader receives the message too.
                Item::Publish(_) | Item::Refused(_) if self.follows => {}
                Item::Publish(kept) => {
                    published += 1;
                    self.publish(inbox, &kept, now);
                }
                Item::Refused(refused) => self.turn_away(inbox, &refused, now),
                Item::Pull(kept) => self.pull(inbox, &kept),
                Item::Ack(kept) => self.ack(inbox, &kept, now),
                Item::Flow(kept) => self.flow(inbox, &kept, now),
                Item::Committed(result) => self.committed(&result, now),
                Item::Interest(id) => self.look(id, now),
                Item::Call(call) => call(self),
            }
        }
        inbox.items = items;
        inbox.clear();
        self.note_backlog();
        self.stream.inbox.settle(bytes);
        if self.deadline_ns(now).is_some_and(|at| at <= now.mono_ns) {
            self.group.on_tick(now, &mut self.wire);
        }
        self.release_gets(now.mono_ns);
        self.tend_groups(now);
        self.settle_consumers();
        let more = !self.is_off && self.group.run(now, &mut self.wire, ROUND_MESSAGES);
        self.run_groups(now);
        // Check this before the upkeep below. If that ends an overload, no other event would trigger writing the
        // proposals.
        let is_held_back = self.group.store().is_behind();
        self.pump(now);
        self.offer_pulls();
        self.share_pulls();
        // The log may have rejected proposals.
        self.note_backlog();
        if published > 0 {
            self.stream.published.fetch_add(published, Ordering::Relaxed);
        }
        // Publish the state before flushing the acks, since a client may query the account's usage immediately.
        self.show();
        self.wire.lane.flush();
        self.wire.stopwatch.end(self.wire.host.timings());
        if now.mono_ns >= self.upkeep_at {
            self.upkeep(now);
            // The upkeep may have found damage.
            self.show();
            let is_verified = self.group.store().is_verified();
            self.stream.is_verified.store(is_verified, Ordering::Relaxed);
        }
        more || is_held_back
    }

    pub(super) fn show(&self) {
        let state = self.group.state();
        let last = state.last_seq;
        let before = std::mem::replace(&mut *self.stream.state.lock(), state);
        self.stream.has_told.store(false, Ordering::Release);
        if before.last_seq != last {
            self.stream.waiting_mirrors.notify_waiters();
        }
    }

    fn publish(&mut self, inbox: &Inbox, kept: &BufferedMessage, now: Now) {
        let message = inbox.message(kept);
        if self.is_off {
            // The message was queued before the stream unsubscribed, and the store may be closed.
            let reply = message.reply.unwrap_or_default();
            self.wire.send(reply, None, &no_responders(message.subject), &[]);
            return;
        }
        if self.group.batch_is_full() {
            self.pump(now);
        }
        let incoming = Incoming {
            subject: message.subject,
            reply: message.reply,
            headers: message.headers(),
            payload: message.payload(),
        };
        let is_long = self.group.gathered_bytes() >= LONG_BYTES && !incoming.headers.is_empty();
        aside(is_long, || self.group.publish(now, &incoming, &mut self.wire));
    }

    /// Stores a page of messages from an origin.
    pub(super) fn take_page(&mut self, key: &str, page: &natterjack_jetstream::source::Page) {
        self.group.take_page(key, clock::now(), page);
        let is_caught_up = self.group.is_caught_up();
        let before = self.stream.is_caught_up.swap(is_caught_up, Ordering::Relaxed);
        if before != is_caught_up && !self.is_off && self.stream.config().mirror_direct {
            super::services::listen(&self.stream, &self.wire.lane.account);
        }
    }

    /// Looks up the consumer that token `token_index` of `subject` names.
    fn consumer_in(&mut self, subject: &[u8], at: usize) -> Option<u32> {
        let name = natterjack_subject::tokens(subject).nth(at)?;
        self.group.consumers().lookup(std::str::from_utf8(name).ok()?)
    }

    fn pull(&mut self, inbox: &Inbox, kept: &BufferedMessage) {
        let message = inbox.message(kept);
        let (Some(reply), Some(id)) = (message.reply, self.consumer_in(message.subject, 6)) else {
            return;
        };
        if self.misses(id, &message, false) {
            return;
        }
        if message.headers() == REPEATED_PULL && !self.group.consumers().may_repeat_pull(id, reply) {
            return;
        }
        if !has_api_level(message.headers()) {
            self.refuse_level(reply);
            return;
        }
        let body = message.payload();
        if self.follows && parse_pull(body).is_ok_and(|pull| pull.no_wait) {
            // The client may have the leader's ack for a message that this follower has not applied yet.
            let (reply, body) = (reply.to_vec(), body.to_vec());
            return self.read_current(move |task| task.take_pull(id, &reply, &body));
        }
        self.take_pull(id, reply, body);
    }

    fn ack(&mut self, inbox: &Inbox, kept: &BufferedMessage, now: Now) {
        let message = inbox.message(kept);
        let Some(ack) = AckSubject::parse(message.subject) else {
            return;
        };
        let name = std::str::from_utf8(ack.consumer).unwrap_or_default();
        let Some(id) = self.group.consumers().lookup(name) else {
            return;
        };
        if self.misses(id, &message, true) {
            return;
        }
        let body = (message.payload(), message.reply);
        self.group.on_ack(id, now, &ack, body, &mut self.wire);
    }

    fn flow(&mut self, inbox: &Inbox, kept: &BufferedMessage, now: Now) {
        let message = inbox.message(kept);
        // A v2 subject has the domain and the account hash before the stream.
        let long = natterjack_subject::tokens(message.subject).count() > FLOW_TOKENS;
        if let Some(id) = self.consumer_in(message.subject, if long { 5 } else { 3 }) {
            self.group
                .on_flow_reply(id, now, message.subject, message.headers(), &mut self.wire);
        }
    }

    /// Writes proposals to the log, unless the store is overloaded.
    fn pump(&mut self, now: Now) {
        if !self.group.store().is_behind() {
            self.pump_all(now);
        }
    }

    fn pump_all(&mut self, now: Now) {
        // Refresh the time, which is stale after a long round.
        let now = Now {
            mono_ns: clock::mono(),
            ..now
        };
        if let Log::Member(part) = &mut self.log {
            let refused = part.propose(&mut self.group, now, &mut self.wire);
            self.resolve(refused);
            return self.report(now);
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
                    self.flying.push_back(index);
                    self.group.proposed(index, proposal);
                }
                Err(error) => {
                    let outcome = self.group.refused(proposal, &error.to_string(), &mut self.wire);
                    self.resolve(outcome);
                }
            }
        }
    }

    fn committed(&mut self, result: &Result<(), natterjack_store::AppendError>, now: Now) {
        let Some(index) = self.flying.pop_front() else {
            return;
        };
        let outcome = match result {
            Ok(()) => {
                self.stream.has_told.store(true, Ordering::Release);
                let is_long = self.group.is_next_long();
                aside(is_long, || self.group.committed(index, now, &mut self.wire))
            }
            Err(error) => self.group.failed(index, &error.to_string(), &mut self.wire),
        };
        if let Log::Solo(log) = &self.log
            && self.flying.is_empty()
        {
            log.resume();
        }
        self.resolve(outcome);
        self.read_on();
    }

    fn resolve(&mut self, outcomes: impl IntoIterator<Item = (Ticket, Outcome)>) {
        for (ticket, outcome) in self.group.take_completed().into_iter().chain(outcomes) {
            if let Some(then) = self.waiting.remove(&ticket) {
                then(self, outcome);
            }
        }
    }

    /// Proposes a command, and passes its outcome to `continuation`.
    pub(super) fn propose(
        &mut self,
        command: natterjack_jetstream::Command,
        then: impl FnOnce(&mut Self, Outcome) + Send + 'static,
    ) {
        // A follower does not respond; the client retries.
        if self.follows {
            return;
        }
        let ticket = self.ticket(then);
        self.group.propose(command, Some(ticket));
    }

    /// Creates a ticket whose outcome is passed to `continuation`.
    pub(super) fn ticket(&mut self, then: impl FnOnce(&mut Self, Outcome) + Send + 'static) -> Ticket {
        let ticket = Ticket(self.next_ticket);
        self.next_ticket += 1;
        self.waiting.insert(ticket, Box::new(then));
        ticket
    }
}
