//! Drives a group with a store one step at a time, as the server's stream task does.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use natterjack_jsapi::GoTime;
use natterjack_jsapi::consumer::{AckPolicy, ConsumerConfig, DeliverPolicy};
use natterjack_jsapi::stream::{Retention, StreamConfig};
use natterjack_store::{
    EntryBody, GroupId, Log, LogIndex, OsDisk, Seq, Store, StoreOptions, StreamOptions, SyncMode,
};
use natterjack_subject::FilterSet;
use tempfile::TempDir;

use super::recorder::{Output, Recorder, text};
use super::reference::{Model, ObservedDelivery, StoredMessages};
use super::schedule::{SUBJECTS, Schedule};
use crate::clock::Now;
use crate::consumer::{CheckContext, Limits, Names, config};
use crate::group::tests::cold;
use crate::stream::Incoming;
use crate::{Command, StreamGroup};

pub(super) const MS: u64 = 1_000_000;

pub(super) struct Rig {
    pub(super) group: StreamGroup,
    pub(super) fx: Recorder,
    pub(super) now: Now,
    pub(super) config: StreamConfig,
    pub(super) log: Log,
    pub(super) store: Store,
    pub(super) folder: TempDir,
    pub(super) deferred: Option<VecDeque<(LogIndex, EntryBody)>>,
    pub(super) models: Vec<Option<Model>>,
    pub(super) live: StoredMessages,
    /// The first violated invariant.
    pub(super) failure: Option<String>,
}

pub(super) fn open(folder: &TempDir) -> Store {
    let options = StoreOptions {
        sync: SyncMode::Interval(Duration::from_secs(60)),
        journal_file_bytes: 256 * 1024,
        reserve_bytes: 4096,
        ..StoreOptions::default()
    };
    Store::open(Arc::new(OsDisk), folder.path(), &options).unwrap()
}

/// Creates a temporary directory, in memory if possible: these tests do not depend on real durability.
fn folder() -> TempDir {
    tempfile::tempdir_in("/dev/shm")
        .or_else(|_| tempfile::tempdir())
        .unwrap()
}

pub(super) fn names() -> Names {
    Names {
        stream: "S".into(),
        ..Names::default()
    }
}

fn choose(model: &mut Model, seen: ObservedDelivery, live: &StoredMessages, now: Now) -> Result<(), String> {
    if model
        .config
        .pause_until
        .is_some_and(|until| until.0 > now.wall_ns)
    {
        return Err(format!("delivered while paused: {seen:?}"));
    }
    model.chosen(seen, live)
}

impl Rig {
    pub(super) fn new(plan: &Schedule) -> Self {
        let folder = folder();
        let store = open(&folder);
        let (log, messages) = store
            .create_stream(GroupId(5), &StreamOptions::default())
            .unwrap();
        let now = Now::at(1_000_000 * MS);
        let wanted = plan.stream.clone();
        let config = super::super::stream(|c| {
            c.retention = wanted.retention;
            c.max_msgs = wanted.max_msgs;
            c.max_msgs_per_subject = wanted.max_msgs_per_subject;
            c.allow_rollup_hdrs = true;
        });
        let mut rig = Self {
            group: StreamGroup::new(config.clone(), GoTime(now.wall_ns), cold::wrap(messages), names()),
            fx: Recorder::default(),
            now,
            config,
            log,
            store,
            folder,
            deferred: None,
            models: Vec::new(),
            live: StoredMessages::new(),
            failure: None,
        };
        for n in 0..plan.before {
            rig.publish(SUBJECTS[n % SUBJECTS.len()], "");
        }
        rig.refresh_live();
        let work = rig.config.retention == Retention::WorkQueue;
        for mut config in plan.consumers.clone().into_iter().take(if work { 1 } else { 3 }) {
            if work {
                config.ack_policy = AckPolicy::Explicit;
                config.deliver_policy = DeliverPolicy::All;
                config.opt_start_seq = 0;
            }
            rig.consumer(config);
        }
        rig
    }

    pub(super) fn consumer(&mut self, mut config: ConsumerConfig) {
        let at = self.models.len();
        config.durable_name = format!("c{at}");
        config.name.clone_from(&config.durable_name);
        if !config.deliver_subject.is_empty() {
            config.deliver_subject = format!("push.{at}");
        }
        let limits = Limits::default();
        let context = CheckContext {
            stream: self.group.stream().config(),
            limits: &limits,
            pedantic: false,
            durable: true,
        };
        config::check(&mut config, &context).unwrap();
        let command = self
            .group
            .prepare_consumer(config.name.clone(), config.clone(), self.now);
        self.group.propose(command, None);
        self.settle();
        let id = self.group.consumers().lookup(&config.name).unwrap();
        let push = !config.deliver_subject.is_empty();
        let model = self.initial_model(id, config);
        self.models.push(Some(model));
        if push {
            self.group.consumers().on_interest(id, self.now, true);
        }
        self.settle();
    }

    /// Builds the model of a new consumer, computing its start from the stream's content.
    fn initial_model(&self, id: u32, config: ConsumerConfig) -> Model {
        let filters = crate::consumer::filter_set(&config);
        let matching = |(s, subject): (&u64, &String)| filters.matches(subject.as_bytes()).then_some(*s);
        let after_last = self.group.stream().store.state().last_seq.0 + 1;
        let mut listed = BTreeSet::new();
        let next = match config.deliver_policy {
            DeliverPolicy::All => 1,
            DeliverPolicy::New => after_last,
            DeliverPolicy::Last => self.live.iter().filter_map(matching).next_back().unwrap_or(1),
            DeliverPolicy::LastPerSubject if self.config.max_msgs_per_subject == 1 => 1,
            DeliverPolicy::LastPerSubject => {
                let mut last: BTreeMap<&str, u64> = BTreeMap::new();
                for (s, subject) in self.live.iter().filter(|(s, t)| matching((*s, *t)).is_some()) {
                    last.insert(subject, *s);
                }
                listed = last.into_values().collect();
                after_last
            }
            _ => config.opt_start_seq,
        };
        Model::new(id, config, next, listed)
    }

    /// Writes all proposals, and commits them unless commits are deferred.
    pub(super) fn settle(&mut self) {
        loop {
            cold::run(&mut self.group, self.now, &mut self.fx);
            self.feed_models();
            let Some(proposal) = self.group.take_proposal(self.now) else {
                break;
            };
            let (sender, receiver) = mpsc::channel();
            let done = Box::new(move |outcome| sender.send(outcome).unwrap());
            let body = proposal.body.clone();
            let index = self.log.append(body.clone(), proposal.relaxed, done).unwrap();
            self.group.proposed(index, proposal);
            receiver.recv().unwrap().unwrap();
            match &mut self.deferred {
                Some(deferred) => deferred.push_back((index, body)),
                None => self.commit(index, &body),
            }
        }
    }

    fn commit(&mut self, index: LogIndex, body: &EntryBody) {
        self.group.committed(index, self.now, &mut self.fx);
        let before = self.live.clone();
        self.refresh_live();
        self.feed_models();
        let EntryBody::Command(bytes) = body else { return };
        let Some(Command::Consumers { .. }) = Command::decode(bytes) else {
            return;
        };
        for (sseq, subject) in before.iter().filter(|(s, _)| !self.live.contains_key(s)) {
            let needed = |(_, m): &(usize, &Model)| m.needs(*sseq, subject);
            let models = self
                .models
                .iter()
                .enumerate()
                .filter_map(|(at, m)| Some((at, m.as_ref()?)));
            if let Some((at, _)) = models.into_iter().find(needed) {
                self.failure
                    .get_or_insert_with(|| format!("{sseq} was removed although consumer {at} needs it"));
            }
        }
    }

    pub(super) fn release(&mut self) {
        for (index, body) in self.deferred.take().into_iter().flatten() {
            self.commit(index, &body);
        }
        self.settle();
    }

    /// Reloads `live` from the store.
    pub(super) fn refresh_live(&mut self) {
        self.live.clear();
        let (all, mut from) = (FilterSet::all(), Seq(1));
        while let Some(message) = self.group.stream().store.next_meta(&all, from) {
            self.live.insert(message.seq().0, text(message.subject()));
            from = message.seq().next();
        }
    }

    /// Feeds the models the recorded output, and the deliveries that have started to wait for their commit.
    fn feed_models(&mut self) {
        while let Some(out) = self.fx.out.pop_front() {
            let result = match out {
                Output::Delivered(at, seen) => {
                    let Some(model) = self.models.get_mut(at).and_then(Option::as_mut) else {
                        continue;
                    };
                    // Without acks, a delivery does not wait for its commit.
                    let chosen = match model.config.ack_policy {
                        AckPolicy::None => choose(model, seen.clone(), &self.live, self.now),
                        _ => Ok(()),
                    };
                    chosen.and_then(|()| model.received(seen))
                }
                Output::Exceeded(name, sseq) => {
                    let named = |m: &&mut Model| m.config.name == name;
                    let Some(model) = self.models.iter_mut().flatten().find(named) else {
                        continue;
                    };
                    model.max_deliver_reached(sseq)
                }
                Output::AckConfirmed(at, sseq) => {
                    if let Some(model) = self.models.get_mut(at).and_then(Option::as_mut) {
                        model.confirm(sseq);
                    }
                    Ok(())
                }
            };
            if let Err(why) = result {
                self.failure.get_or_insert(why);
            }
        }
        for model in self.models.iter_mut().flatten() {
            let waiting = self.group.consumers().outgoing.deliveries(model.id);
            for (message, reply) in waiting.skip(model.unsent.len()) {
                if let Err(why) = choose(model, ObservedDelivery::new(message, reply), &self.live, self.now) {
                    self.failure.get_or_insert(why);
                }
            }
        }
    }

    /// Advances time until all changes are logged.
    pub(super) fn quiesce(&mut self) {
        self.release();
        for _ in 0..9 {
            self.advance(10);
            if !self.group.consumers().has_changes() {
                return;
            }
        }
        self.failure
            .get_or_insert_with(|| "the group never becomes idle".into());
    }

    pub(super) fn advance(&mut self, ms: u64) {
        self.now = self.now.plus(ms * MS);
        self.group.on_tick(self.now, &mut self.fx);
        self.settle();
    }

    pub(super) fn publish(&mut self, subject: &str, rollup: &str) {
        let headers = if rollup.is_empty() {
            String::new()
        } else {
            format!("NATS/1.0\r\nNats-Rollup: {rollup}\r\n\r\n")
        };
        let message = Incoming {
            subject: subject.as_bytes(),
            reply: Some(b"pub"),
            headers: headers.as_bytes(),
            payload: b"x",
        };
        self.group.publish(self.now, &message, &mut self.fx);
        self.settle();
    }
}
