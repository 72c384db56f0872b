//! Consumers of a stream with interest retention come and go. A deletion removes exactly the messages that no other consumer
//! wants, and its work does not grow with the backlog of another one.

use std::collections::BTreeSet;

use natterjack_jetstream::Command;
use natterjack_jsapi::consumer::{ConsumerConfig, DeliverPolicy};
use natterjack_store::Seq;
use natterjack_subject::effort::measure;

use super::Fallible;
use super::rig::{Rig, START, standalone};
use crate::healing::require;
use crate::streams::{Kind, Spec, consumer};
use crate::time::{chance, pick, random};

/// The subject and the number of the messages that an absent consumer holds.
const QUEUED: &str = "s1.queued";
const BACKLOG: u64 = 4_000;
/// The subjects of later messages.
const SUBJECTS: [&str; 3] = ["s1.a", "s1.b", "s1.c"];
/// Steps of effort that a deletion may take, and for each message since the consumer's creation. Together they stay below
/// those of a pass over the backlog, which takes two for each message.
const DELETION_STEPS: u64 = 2_000;
const MESSAGE_STEPS: u64 = 50;

struct Consumer {
    id: u32,
    /// Its only subject, or empty for all.
    filter: &'static str,
    /// The stream's last sequence at its creation.
    start: u64,
    /// The messages that it has not acknowledged.
    wanted: BTreeSet<u64>,
}

struct Model {
    rig: Rig,
    spec: Spec,
    consumers: Vec<Consumer>,
}

pub(super) fn run() -> Fallible {
    let spec = Spec {
        kind: Kind::Interest,
        ..standalone(1)
    };
    let mut model = Model {
        rig: Rig::create(spec.config(), START)?,
        spec,
        consumers: Vec::new(),
    };
    let absent = model.create("absent", QUEUED)?;
    model.rig.store_many(BACKLOG, QUEUED, "")?;
    // The first deletion after a start checks the whole stream.
    let first = model.create("first", "")?;
    model.delete(first.id)?;
    model.check_messages(BACKLOG)?;

    for step in 0..80 {
        model.take_step(step)?;
        model.check_messages(BACKLOG)?;
    }
    model.delete(absent.id)?;
    model.check_messages(0)?;
    while !model.consumers.is_empty() {
        model.delete_any()?;
        model.check_messages(0)?;
    }
    Ok(())
}

impl Model {
    fn take_step(&mut self, step: u64) -> Fallible {
        let subject = pick(SUBJECTS).unwrap_or_default();
        match random(10) {
            0 | 1 => {
                let created = self.create(&format!("c{step}"), if chance(30) { "" } else { subject })?;
                self.consumers.push(created);
            }
            2 => self.delete_any()?,
            3..=5 => self.consume()?,
            _ => {
                let seq = self.rig.publish(subject, "")?;
                self.rig.settle()?;
                let matches = |consumer: &&mut Consumer| ["", subject].contains(&consumer.filter);
                for consumer in self.consumers.iter_mut().filter(matches) {
                    consumer.wanted.insert(seq);
                }
            }
        }
        Ok(())
    }

    fn create(&mut self, name: &str, filter: &'static str) -> Fallible<Consumer> {
        let config = ConsumerConfig {
            filter_subject: filter.into(),
            deliver_policy: DeliverPolicy::New,
            ..consumer(&self.spec, name)
        };
        Ok(Consumer {
            id: self.rig.create_consumer(config)?,
            filter,
            start: self.rig.group.state().last_seq,
            wanted: BTreeSet::new(),
        })
    }

    /// Lets a consumer fetch messages, and acknowledge some. The others stay pending.
    fn consume(&mut self) -> Fallible {
        let (rig, Some(consumer)) = (&mut self.rig, pick(&mut self.consumers)) else {
            return Ok(());
        };
        rig.consume(consumer.id, 3, |seq| {
            let is_done = chance(50);
            if is_done {
                consumer.wanted.remove(&seq);
            }
            is_done
        })
    }

    /// Returns the steps of effort that the deletion takes.
    fn delete(&mut self, id: u32) -> Fallible<u64> {
        self.rig.group.propose(Command::ConsumerDelete { id }, None);
        let mut settled = Ok(());
        let steps = measure(|| settled = self.rig.settle());
        settled.map(|()| steps as u64)
    }

    fn delete_any(&mut self) -> Fallible {
        let Some(at) = pick(0..self.consumers.len()) else {
            return Ok(());
        };
        let Consumer { id, start, .. } = self.consumers.swap_remove(at);
        let (steps, since) = (self.delete(id)?, self.rig.group.state().last_seq - start);
        let why = format!("deleting a consumer of at most {since} messages takes {steps} steps");
        require(steps <= DELETION_STEPS + MESSAGE_STEPS * since, &why)?;
        Ok(())
    }

    /// Checks that the stream has what its consumers want, and besides that only `backlog` messages.
    fn check_messages(&mut self, backlog: u64) -> Fallible {
        let wanted = self
            .consumers
            .iter()
            .flat_map(|consumer| consumer.wanted.iter().copied());
        let (wanted, store) = (BTreeSet::from_iter(wanted), self.rig.group.store());
        if let Some(seq) = wanted.iter().find(|seq| store.meta(Seq(**seq)).is_err()) {
            return Err(format!("message {seq} is removed while a consumer wants it").into());
        }
        let (stored, expected) = (store.state().msgs, backlog + wanted.len() as u64);
        let why = format!("the stream has {stored} messages, and its consumers want {expected}");
        require(stored == expected, &why)?;
        Ok(())
    }
}
