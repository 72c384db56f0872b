//! Test harness that drives a `StreamGroup` over a real store on a simulated disk.
#![allow(clippy::disallowed_methods, reason = "tests read their stores directly")]

mod backlog;
mod cold;
mod consumers;
mod damaged;
mod incoming;
mod migration;
mod model;
mod ordering;
mod publish;
mod refused;
mod replication;
mod restart;
mod retention;
mod saved;
mod schedules;
mod sequences;
mod sourced;
mod special;
mod stalls;
mod updates;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, mpsc};

use natterjack_jsapi::ack::AckSubject;
use natterjack_jsapi::consumer::{AckPolicy, ConsumerConfig};
use natterjack_jsapi::extensions::redrive::Location;
use natterjack_jsapi::stream::{Storage, StreamConfig};
use natterjack_jsapi::{ApiError, GoTime};
use natterjack_store::disk::sim::{Crash, SimDisk};
use natterjack_store::{Disk as _, GroupId, Log, Store, StoreOptions, StreamOptions};

use super::{Outcome, Proposal, StreamGroup, Ticket};
use crate::clock::Now;
use crate::consumer::{CheckContext, Limits, Names, WaitingPulls, config};
use crate::effect::{Delivery, Effects, Level, SendResult, Stored};
use crate::stream::{Context, Create, Incoming, NoStreams, check_create};
use crate::{Command, Environment};

pub(super) const SECOND: u64 = 1_000_000_000;
const FOLDER: &str = "/store";

/// Records the group's effects.
#[derive(Debug, Default)]
pub(crate) struct Recorder {
    /// `subject stored-subject reply payload` of each delivery.
    pub(super) deliveries: Vec<(String, String, String, String)>,
    pub(super) sent: Vec<(String, String)>,
    /// Number of `flush` calls.
    pub(super) flushes: usize,
    pub(super) advisories: Vec<String>,
    /// Content of each advisory.
    pub(super) advisory_bodies: Vec<String>,
    pub(super) without_interest: BTreeSet<String>,
    /// Subjects whose receivers have no room.
    pub(super) full: BTreeSet<String>,
    /// Consumer, sequence and header block of each dead letter.
    pub(super) dead_letters: Vec<(u32, u64, String)>,
    seed: u64,
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

impl Effects for Recorder {
    fn deliver(&mut self, delivery: &Delivery<'_>) -> SendResult {
        let to = text(delivery.to);
        if self.without_interest.contains(&to) {
            return SendResult::NoInterest;
        }
        self.deliveries.push((
            to,
            text(delivery.message.subject()),
            text(delivery.reply),
            text(delivery.message.payload()),
        ));
        SendResult::Taken {
            bytes: delivery.message.body().len(),
        }
    }

    fn send(&mut self, to: &[u8], _reply: Option<&[u8]>, headers: &[u8], payload: &[u8]) -> SendResult {
        self.sent.push((text(to), text(headers) + &text(payload)));
        SendResult::Taken { bytes: 0 }
    }

    fn send_dead_letter(
        &mut self,
        to: &[u8],
        consumer: u32,
        seq: u64,
        headers: &[u8],
        _payload: &[u8],
    ) -> SendResult {
        if self.without_interest.contains(&text(to)) {
            return SendResult::NoInterest;
        }
        self.dead_letters.push((consumer, seq, text(headers)));
        SendResult::Taken { bytes: 0 }
    }

    fn has_room(&self, to: &[u8]) -> bool {
        !self.full.contains(&text(to))
    }

    fn flush(&mut self) {
        self.flushes += 1;
    }

    fn has_interest(&self, subject: &[u8], _group: Option<&[u8]>) -> bool {
        !self.without_interest.contains(&text(subject))
    }

    fn wants_advisory(&self, _subject: &[u8]) -> bool {
        true
    }

    fn advisory(&mut self, subject: &[u8], json: &[u8]) {
        self.advisories.push(text(subject));
        self.advisory_bodies.push(text(json));
    }

    fn publish(&mut self, to: &[u8], reply: Option<&[u8]>, headers: &[u8], payload: &[u8]) -> SendResult {
        self.send(to, reply, headers, payload)
    }

    fn wants_system_advisory(&self, _subject: &[u8]) -> bool {
        false
    }

    fn system_advisory(&mut self, _subject: &[u8], _json: &[u8]) {}

    fn out_of_room(&mut self, _error: &ApiError, _storage: Storage) {}

    fn refused(&mut self, _error: &ApiError) {}

    fn hand_over_pulls(&mut self, _consumer: u32, pulls: WaitingPulls) -> Option<WaitingPulls> {
        Some(pulls)
    }

    fn dead_letter_obstacle(&self, _to: &[u8]) -> Option<&'static str> {
        None
    }

    fn delete_dead_letter(&mut self, _location: Location) {}

    fn log(&mut self, _level: Level, _text: &str) {}

    fn received_ns(&self) -> u64 {
        0
    }

    fn stored(&mut self, _stored: &Stored) {}

    fn sent_first(&mut self, _ts_ns: i64) {}

    fn random(&mut self) -> u64 {
        self.seed += 1;
        self.seed
    }
}

/// One stream with a disk, a clock and a recorder.
pub(super) struct World {
    pub(super) group: StreamGroup,
    pub(super) fx: Recorder,
    pub(super) now: Now,
    log: Log,
    store: Store,
    disk: SimDisk,
    next_ticket: u64,
}

/// Creates a simulated disk, so that tests with thousands of worlds do not wait for real syncs.
fn disk() -> SimDisk {
    let disk = SimDisk::default();
    disk.create_dir_all(Path::new(FOLDER)).unwrap();
    disk.sync_dir(Path::new("/")).unwrap();
    disk
}

fn open(disk: &SimDisk) -> Store {
    // The simulated disk copies its files, so they are kept small.
    let mut options = StoreOptions::default();
    (options.journal_file_bytes, options.reserve_bytes) = (256 * 1024, 4096);
    Store::open(Arc::new(disk.clone()), Path::new(FOLDER), &options).unwrap()
}

fn names() -> Names {
    Names {
        stream: "S".into(),
        ..Names::default()
    }
}

pub(super) fn stream(change: impl FnOnce(&mut StreamConfig)) -> StreamConfig {
    let mut config = StreamConfig {
        name: "S".into(),
        subjects: vec!["s.>".into()],
        ..StreamConfig::default()
    };
    change(&mut config);
    let environment = Environment::new("$G");
    let context = Context {
        environment: &environment,
        streams: &NoStreams,
        pedantic: false,
    };
    let request = natterjack_jsapi::stream::StreamRequest {
        config,
        pedantic: false,
    };
    match check_create("S", &request, &context).unwrap() {
        Create::New(config) => config,
        Create::Existing => unreachable!("there is no other"),
    }
}

impl World {
    pub(super) fn new(change: impl FnOnce(&mut StreamConfig)) -> Self {
        Self::with_names(change, names())
    }

    pub(super) fn with_names(change: impl FnOnce(&mut StreamConfig), names: Names) -> Self {
        let disk = disk();
        let store = open(&disk);
        let (log, messages) = store
            .create_stream(GroupId(5), &StreamOptions::default())
            .unwrap();
        let now = Now::at(1_000 * SECOND);
        Self {
            group: StreamGroup::new(stream(change), GoTime(now.wall_ns), cold::wrap(messages), names),
            fx: Recorder::default(),
            now,
            log,
            store,
            disk,
            next_ticket: 0,
        }
    }

    /// Creates a stream of the same name, with a creation time `ns` later.
    pub(super) fn later(ns: u64) -> Self {
        Self::later_with(ns, |_| {})
    }

    pub(super) fn later_with(ns: u64, change: impl FnOnce(&mut StreamConfig)) -> Self {
        let mut world = Self::new(|_| {});
        let created = GoTime(world.now.plus(ns).wall_ns);
        let (log, messages) = world
            .store
            .create_stream(GroupId(6), &StreamOptions::default())
            .unwrap();
        world.group = StreamGroup::new(stream(change), created, messages, names());
        world.log = log;
        world
    }

    /// Simulates a process restart: only the disk's content survives.
    pub(super) fn restart(self, change: impl FnOnce(&mut StreamConfig)) -> Self {
        let Self { disk, now, store, .. } = self;
        store.shutdown();
        Self::recover(disk, now, change)
    }

    /// Simulates a power loss: unsynced writes are lost.
    pub(super) fn crash(self, change: impl FnOnce(&mut StreamConfig)) -> Self {
        let disk = self.disk.crash(self.disk.operations(), Crash::Lose);
        self.store.shutdown();
        Self::recover(disk, self.now, change)
    }

    fn recover(disk: SimDisk, now: Now, change: impl FnOnce(&mut StreamConfig)) -> Self {
        let store = open(&disk);
        let (mut log, messages) = store.open_stream(GroupId(5), &StreamOptions::default()).unwrap();
        let stored = log.checkpoint().cloned();
        let checkpoint = stored.as_ref().map(|(at, state)| (*at, state.as_ref()));
        let mut fx = Recorder::default();
        let config = stream(change);
        let mut group =
            StreamGroup::restore(config, GoTime(0), cold::wrap(messages), names(), checkpoint, now);
        for entry in log.replay() {
            group.replay(&entry, now, &mut fx);
        }
        group.restored(now);
        assert!(fx.deliveries.is_empty() && fx.sent.is_empty());
        Self {
            group,
            fx,
            now,
            log,
            store,
            disk,
            next_ticket: 0,
        }
    }

    /// Writes a checkpoint of the applied state.
    pub(super) fn checkpoint(&mut self) {
        let (state, applied) = (self.group.checkpoint(), self.group.applied());
        self.group.store().checkpoint(applied, state.into());
        self.store.flush();
    }

    /// Writes one proposal, and applies it when it is durable.
    pub(super) fn settle_one(&mut self) -> Option<(Ticket, Outcome)> {
        let proposal = self.group.take_proposal(self.now)?;
        self.write(proposal)
    }

    /// Commits the proposals that are due, without running the consumers.
    pub(super) fn commit_due(&mut self) {
        while let Some(proposal) = self.group.take_proposal(self.now) {
            self.write(proposal);
        }
    }

    /// Number of deliveries of consumer `id` that wait for their commit.
    pub(super) fn unsent(&mut self, id: u32) -> usize {
        self.group.consumers().outgoing.deliveries(id).count()
    }

    fn write(&mut self, proposal: Proposal) -> Option<(Ticket, Outcome)> {
        let index = self.append(proposal);
        self.group.committed(index, self.now, &mut self.fx)
    }

    /// Writes `proposal` to the log, and leaves it in flight.
    fn append(&mut self, proposal: Proposal) -> natterjack_store::LogIndex {
        let (sender, receiver) = mpsc::channel();
        let done = Box::new(move |outcome| sender.send(outcome).unwrap());
        let index = self
            .log
            .append(proposal.body.clone(), proposal.relaxed, done)
            .unwrap();
        self.group.proposed(index, proposal);
        receiver.recv().unwrap().unwrap();
        index
    }

    /// Runs consumers and commits proposals until nothing is left to do.
    pub(super) fn settle(&mut self) -> Vec<(Ticket, Outcome)> {
        let mut outcomes = Vec::new();
        loop {
            cold::run(&mut self.group, self.now, &mut self.fx);
            let Some(proposal) = self.group.take_proposal(self.now) else {
                break;
            };
            outcomes.extend(self.write(proposal));
            outcomes.extend(self.group.take_completed());
        }
        outcomes
    }

    pub(super) fn advance(&mut self, ns: u64) {
        self.now = self.now.plus(ns);
        self.group.on_tick(self.now, &mut self.fx);
        self.settle();
    }

    pub(super) fn publish_with(&mut self, subject: &str, payload: &str, fields: &[(&str, &str)]) -> String {
        let mut headers = Vec::new();
        if !fields.is_empty() {
            headers.extend_from_slice(b"NATS/1.0\r\n");
            for (key, value) in fields {
                headers.extend_from_slice(format!("{key}: {value}\r\n").as_bytes());
            }
            headers.extend_from_slice(b"\r\n");
        }
        let message = Incoming {
            subject: subject.as_bytes(),
            reply: Some(b"pub"),
            headers: &headers,
            payload: payload.as_bytes(),
        };
        self.group.publish(self.now, &message, &mut self.fx);
        self.settle();
        let at = self.fx.sent.iter().position(|(to, _)| to == "pub").unwrap();
        self.fx.sent.remove(at).1
    }

    pub(super) fn publish(&mut self, subject: &str, payload: &str) -> String {
        self.publish_with(subject, payload, &[])
    }

    pub(super) fn command(&mut self, command: Command) -> Outcome {
        self.next_ticket += 1;
        let ticket = Ticket(self.next_ticket);
        self.group.propose(command, Some(ticket));
        let outcomes = self.settle();
        let (_, outcome) = outcomes.into_iter().find(|(t, _)| *t == ticket).unwrap();
        outcome
    }

    pub(super) fn consumer(&mut self, name: &str, change: impl FnOnce(&mut ConsumerConfig)) -> u32 {
        let mut config = ConsumerConfig {
            name: name.into(),
            durable_name: name.into(),
            ack_policy: AckPolicy::Explicit,
            ..ConsumerConfig::default()
        };
        change(&mut config);
        let context = CheckContext {
            stream: self.group.stream().config(),
            limits: &Limits::default(),
            pedantic: false,
            durable: !config.durable_name.is_empty(),
        };
        config::check(&mut config, &context).unwrap();
        let command = self.group.prepare_consumer(name.into(), config, self.now);
        match self.command(command) {
            Outcome::Consumer(id) => id,
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn pull(&mut self, id: u32, body: &str) -> Vec<String> {
        self.group
            .on_pull(id, self.now, b"in", body.as_bytes(), &mut self.fx);
        self.settle();
        self.take_deliveries()
    }

    /// Payloads delivered since the last call.
    pub(super) fn take_deliveries(&mut self) -> Vec<String> {
        self.fx.deliveries.drain(..).map(|d| d.3).collect()
    }

    /// Acknowledges the delivery with ack subject `reply`.
    pub(super) fn ack(&mut self, id: u32, reply: &str, body: &str) {
        let ack = AckSubject::parse(reply.as_bytes()).unwrap();
        let (now, body) = (self.now, body.as_bytes());
        self.group
            .on_ack(id, now, &ack, body, Some(b"acked"), &mut self.fx);
        self.settle();
    }

    /// Removes the first message sent to `to`, and returns its status line.
    pub(super) fn status(&mut self, to: &str) -> Option<String> {
        let at = self.fx.sent.iter().position(|(t, _)| t == to)?;
        let block = self.fx.sent.remove(at).1;
        Some(block.lines().next().unwrap_or_default().to_owned())
    }
}
