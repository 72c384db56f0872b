//! Runs the steps of a schedule, and drains all consumers at its end.

use natterjack_jsapi::GoTime;
use natterjack_jsapi::ack::AckSubject;
use natterjack_jsapi::consumer::{AckPolicy, DeliverPolicy};
use natterjack_jsapi::stream::Retention;
use natterjack_store::{GroupId, StreamOptions};

use super::check::{Reported, after_crash, at_rest};
use super::recorder::{Output, Recorder};
use super::reference::{Model, ObservedDelivery};
use super::rig::{MS, Rig, names, open};
use super::schedule::{FILTERS, SUBJECTS, Step, set_filter};
use crate::{Command, StreamGroup};

impl Rig {
    pub(super) fn step(&mut self, step: &Step) -> Result<(), String> {
        match *step {
            Step::Publish { subject, count } => {
                for _ in 0..count {
                    self.publish(SUBJECTS[subject], "");
                }
            }
            Step::Rollup { subject, all } => self.publish(SUBJECTS[subject], if all { "all" } else { "sub" }),
            Step::Pull { consumer, ref body } => self.pull(consumer, body),
            Step::Ack { consumer, pick, body } => self.ack_recent(consumer, pick, body),
            Step::Advance { ms } => self.advance(ms),
            Step::Delete { pick } => {
                if let Some(seq) = self.live.keys().nth(pick).copied() {
                    self.command(Command::Delete { seq, erase: false });
                }
            }
            Step::Purge { filter, up_to, keep } => {
                let filter = FILTERS[filter].first().map_or(String::new(), |f| (*f).to_owned());
                let keep = if up_to > 0 { 0 } else { keep };
                self.command(Command::Purge { filter, up_to, keep });
            }
            Step::DeferCommits { on: true } => drop(self.deferred.get_or_insert_default()),
            Step::DeferCommits { on: false } => self.release(),
            Step::Crash => self.crash()?,
            ref other => {
                self.quiesce();
                self.check()?;
                self.administer(other);
            }
        }
        if self.deferred.is_none() {
            self.quiesce();
            self.check()?;
        }
        self.failure.take().map_or(Ok(()), Err)
    }

    fn command(&mut self, command: Command) {
        self.group.propose(command, None);
        self.settle();
    }

    fn administer(&mut self, step: &Step) {
        match *step {
            Step::Filter { consumer, filter } => self.refilter(consumer, filter),
            Step::Pause { consumer, ms } => {
                let until = GoTime(self.now.plus(ms * MS).wall_ns);
                let Some(model) = self.models.get_mut(consumer).and_then(Option::as_mut) else {
                    return;
                };
                model.config.pause_until = Some(until);
                let id = model.id;
                self.command(Command::ConsumerPause {
                    id,
                    until: Some(until),
                });
            }
            Step::Interest { consumer, has } => self.interest(consumer, has),
            Step::Reset { consumer, seq } => {
                let Some(model) = self.models.get_mut(consumer).and_then(Option::as_mut) else {
                    return;
                };
                let Ok(next) = self.group.check_reset(model.id, seq) else {
                    return;
                };
                model.reset(next);
                self.group.reset_consumer(model.id, next, self.now);
                self.settle();
            }
            Step::Remove { consumer } => {
                let Some(model) = self.models.get_mut(consumer).and_then(Option::take) else {
                    return;
                };
                self.command(Command::ConsumerDelete { id: model.id });
            }
            Step::Checkpoint => {
                let (state, applied) = (self.group.checkpoint(), self.group.applied());
                self.group.store().checkpoint(applied, state.into());
                self.store.flush();
            }
            Step::Restart => self.restart(),
            _ => {}
        }
    }

    fn refilter(&mut self, consumer: usize, filter: usize) {
        let Some(model) = self.models.get_mut(consumer).and_then(Option::as_mut) else {
            return;
        };
        let mut config = model.config.clone();
        let per_subject = config.deliver_policy == DeliverPolicy::LastPerSubject;
        set_filter(&mut config, if per_subject { filter.max(1) } else { filter });
        model.refilter(config.clone(), &self.live);
        let id = model.id;
        let config = Box::new(config);
        self.command(Command::ConsumerUpdate { id, config });
    }

    fn interest(&mut self, consumer: usize, has: bool) {
        if has {
            self.fx.without_interest.remove(&consumer);
        } else {
            self.fx.without_interest.insert(consumer);
        }
        if let Some(Some(model)) = self.models.get(consumer)
            && !model.config.deliver_subject.is_empty()
        {
            self.group.consumers().on_interest(model.id, self.now, has);
            self.settle();
        }
    }

    fn pull(&mut self, consumer: usize, body: &str) {
        let Some(Some(model)) = self.models.get(consumer) else {
            return;
        };
        let reply = format!("in.{consumer}");
        self.group.on_pull(
            model.id,
            self.now,
            reply.as_bytes(),
            body.as_bytes(),
            &mut self.fx,
        );
        self.settle();
    }

    /// Acknowledges one of the most recent deliveries.
    fn ack_recent(&mut self, consumer: usize, pick: usize, body: &str) {
        let Some(Some(model)) = self.models.get_mut(consumer) else {
            return;
        };
        let Some(seen) = model.deliveries.iter().rev().nth(pick).cloned() else {
            return;
        };
        self.ack(consumer, &seen, body);
    }

    fn ack(&mut self, at: usize, seen: &ObservedDelivery, body: &str) {
        let Some(Some(model)) = self.models.get_mut(at) else {
            return;
        };
        let floor = self.group.consumer_info(model.id, self.now).unwrap().ack_floor;
        let late = model.config.ack_policy == AckPolicy::All
            && (seen.cseq <= floor.consumer_seq || seen.sseq <= floor.stream_seq);
        match body {
            "+ACK" | "+NXT 2" | "+TERM" if !late => drop(model.acked(seen.sseq)),
            _ => {}
        }
        let reply = match body {
            "+ACK" | "+TERM" => format!("ok.{at}.{}", seen.sseq),
            "+NXT 2" => format!("in.{at}"),
            _ => format!("other.{at}"),
        };
        let ack = AckSubject::parse(seen.reply.as_bytes()).unwrap();
        let (now, body, reply) = (self.now, body.as_bytes(), Some(reply.as_bytes()));
        self.group.on_ack(model.id, now, &ack, body, reply, &mut self.fx);
        self.settle();
    }

    fn reported(&mut self, id: u32) -> Option<Reported<'_>> {
        let info = self.group.consumer_info(id, self.now)?;
        let consumer = self.group.consumers().get(id)?;
        Some(Reported { consumer, info })
    }

    fn check(&mut self) -> Result<(), String> {
        self.failure.take().map_or(Ok(()), Err)?;
        self.each(at_rest)
    }

    fn each(
        &mut self,
        check: fn(&mut Model, &Reported<'_>, &super::reference::StoredMessages) -> Result<(), String>,
    ) -> Result<(), String> {
        let live = self.live.clone();
        let mut models = std::mem::take(&mut self.models);
        let mut checked = Ok(());
        for (at, model) in models
            .iter_mut()
            .enumerate()
            .filter_map(|(at, m)| Some((at, m.as_mut()?)))
        {
            let one = match self.reported(model.id) {
                Some(reported) => check(model, &reported, &live),
                None => Err("does not exist".into()),
            };
            checked = checked.and_then(|()| one.map_err(|why| format!("consumer {at}: {why}")));
        }
        self.models = models;
        checked
    }

    /// Shuts the store down and recovers from its files.
    fn restart(&mut self) {
        self.store.shutdown();
        self.store = open(&self.folder);
        let options = StreamOptions::default();
        let (log, messages) = self.store.open_stream(GroupId(5), &options).unwrap();
        self.log = log;
        self.deferred = None;
        let stored = self.log.checkpoint().cloned();
        let checkpoint = stored.as_ref().map(|(at, state)| (*at, state.as_ref()));
        let mut discarded = Recorder::default();
        let (config, now) = (self.config.clone(), self.now);
        let mut group = StreamGroup::restore(
            config,
            GoTime(0),
            crate::group::tests::cold::wrap(messages),
            names(),
            checkpoint,
            now,
        );
        for entry in self.log.replay() {
            group.replay(&entry, now, &mut discarded);
        }
        group.restored(now);
        self.group = group;
        self.refresh_live();
        for at in 0..self.models.len() {
            let has = !self.fx.without_interest.contains(&at);
            self.interest(at, has);
        }
    }

    fn crash(&mut self) -> Result<(), String> {
        // Choose deliveries that are never logged. Only those without acks may be sent.
        while self.group.run(self.now, &mut self.fx, 1000) {}
        for out in &self.fx.out {
            if let Output::Delivered(at, seen) = out
                && let Some(Some(model)) = self.models.get(*at)
                && model.config.ack_policy != AckPolicy::None
            {
                return Err(format!("sent before its commit: {seen:?}"));
            }
        }
        let without_interest = self.fx.without_interest.clone();
        let all = 0..self.models.len();
        self.fx.without_interest.extend(all);
        self.restart();
        self.fx.without_interest = without_interest;
        self.fx.out.clear();
        self.each(after_crash)?;
        for at in 0..self.models.len() {
            let has = !self.fx.without_interest.contains(&at);
            self.interest(at, has);
        }
        Ok(())
    }

    /// Pulls and acknowledges everything, then checks that nothing is left.
    pub(super) fn drain(&mut self) -> Result<(), String> {
        self.quiesce();
        self.check()?;
        for at in 0..self.models.len() {
            self.interest(at, true);
            if let Some(Some(model)) = self.models.get_mut(at) {
                model.config.pause_until = None;
                let id = model.id;
                self.command(Command::ConsumerPause { id, until: None });
            }
        }
        for _ in 0..60 {
            for at in 0..self.models.len() {
                self.pull(at, r#"{"batch":20,"expires":500000000}"#);
                let Some(Some(model)) = self.models.get_mut(at) else {
                    continue;
                };
                for seen in std::mem::take(&mut model.deliveries) {
                    self.ack(at, &seen, "+ACK");
                }
            }
            self.quiesce();
            self.check()?;
            let busy = |m: &Model| m.undelivered(&self.live) > 0 || !m.pending.is_empty();
            if !self.models.iter().flatten().any(busy) {
                return self.check_all_removed();
            }
            self.advance(600);
        }
        Err("the consumers stall".into())
    }

    fn check_all_removed(&self) -> Result<(), String> {
        if self.config.retention == Retention::Limits {
            return Ok(());
        }
        for (sseq, subject) in &self.live {
            let mut wanting = self
                .models
                .iter()
                .flatten()
                .filter(|m| m.wants(subject))
                .peekable();
            if wanting.peek().is_some() && wanting.all(|m| m.confirmed.contains(sseq)) {
                return Err(format!("{sseq} stays, though all have acknowledged it"));
            }
        }
        Ok(())
    }
}
