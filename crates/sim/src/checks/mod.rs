//! Rules that hold in every run, whatever fails: one file each. The first that is broken ends the run.

pub(crate) mod copies;
pub(crate) mod deliveries;
pub(crate) mod digests;
pub(crate) mod leaders;
pub(crate) mod logs;
pub(crate) mod messages;
pub(crate) mod votes;

use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::time::now;

/// A rule's answer: what breaks it, if anything does.
pub(crate) type Held = Result<(), String>;

/// Steps of the run, as a number and, if somebody reads them, as lines.
#[derive(Debug, Default)]
struct Trace {
    hasher: DefaultHasher,
    lines: Option<Vec<String>>,
}

/// All rules, and the trace that shows how one was broken.
#[derive(Debug, Default)]
pub(crate) struct Checks {
    pub(crate) leaders: Mutex<leaders::Leaders>,
    pub(crate) logs: Mutex<logs::Logs>,
    pub(crate) digests: Mutex<digests::Digests>,
    pub(crate) votes: Mutex<votes::Votes>,
    pub(crate) messages: Mutex<messages::Messages>,
    pub(crate) deliveries: Mutex<deliveries::Deliveries>,
    pub(crate) copies: Mutex<copies::Copies>,
    broken: Mutex<Option<String>>,
    is_broken: AtomicBool,
    trace: Mutex<Trace>,
}

impl Checks {
    /// Rules for a run; with `keeps_lines` its trace can be read.
    pub(crate) fn new(keeps_lines: bool) -> Self {
        let checks = Self::default();
        checks.trace.lock().lines = keeps_lines.then(Vec::new);
        checks
    }

    /// Takes note of a rule's answer.
    pub(crate) fn hold(&self, held: Held) {
        if let Err(why) = held {
            self.note(format_args!("BROKEN: {why}"));
            self.broken.lock().get_or_insert(why);
            self.is_broken.store(true, Ordering::Relaxed);
        }
    }

    /// The same for a rule on the content of a stream, unless that is forfeited.
    pub(crate) fn hold_for(&self, stream: u64, held: Held) {
        if held.is_err() && !self.is_forfeited(stream) {
            self.hold(held);
        }
    }

    /// Whether the operator has destroyed or given up every complete copy of a stream.
    pub(crate) fn is_forfeited(&self, stream: u64) -> bool {
        self.copies.lock().forfeited.contains(&stream)
    }

    /// Whether the run can end: a rule is broken.
    pub(crate) fn is_broken(&self) -> bool {
        self.is_broken.load(Ordering::Relaxed)
    }

    pub(crate) fn broken(&self) -> Option<String> {
        self.broken.lock().clone()
    }

    /// Writes a line of the trace.
    pub(crate) fn note(&self, line: fmt::Arguments<'_>) {
        let at = now();
        let text = format!("{:>10.4} {line}", at.as_secs_f64());
        let mut trace = self.trace.lock();
        text.hash(&mut trace.hasher);
        if let Some(lines) = &mut trace.lines {
            lines.push(text);
        }
    }

    /// A number that equal runs share.
    pub(crate) fn fingerprint(&self) -> u64 {
        self.trace.lock().hasher.finish()
    }

    pub(crate) fn take_lines(&self) -> Vec<String> {
        self.trace.lock().lines.take().unwrap_or_default()
    }
}
