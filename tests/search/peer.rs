//! Sends each step to nats-server too, and compares what is accepted and refused.

use std::collections::BTreeSet;
use std::path::Path;

use crate::finding::{Checked, Finding};
use crate::servers::Servers;
use crate::step::{Action, Step};
use crate::tenant::{Tenant, Verdict};

/// Intended differences: a part of the call or of the refusal, and the reason.
const KNOWN: &[(&str, &str)] = &[
    ("TEMPLATE", "nats-server 2.15 has dropped templates"),
    ("template", "nats-server 2.15 has dropped templates"),
    ("CONSUMER.EXPLAIN", "our extension"),
    ("CONSUMER.UNBLOCK", "our extension"),
    ("STREAM.EXPLAIN", "our extension"),
    ("STREAM.FILL", "our extension"),
    ("STREAM.REDRIVE", "our extension"),
    ("natterjack.", "nats-server does not read our metadata"),
    (
        "subject is longer than",
        "a longer subject would close a route; see `limits.md`",
    ),
    (
        "deliver subject not valid",
        "a snapshot's subject has the same limit",
    ),
    (
        "header size exceeds",
        "nats-server answers the start of a fast batch before it checks the message",
    ),
    (
        "no sequence numbers left",
        "nats-server lets sequences wrap around",
    ),
    (
        "year outside of range",
        "nats-server fails to store such a time; we use the nearest that fits 64 bits",
    ),
];

/// Parts of the calls that change no stream or consumer.
const READS: [&str; 8] = [
    "INFO", "GET", "NAMES", "LIST", "EXPLAIN", "TEMPLATE", "SNAPSHOT", "MSG.NEXT",
];

#[derive(Debug)]
pub(crate) struct Peer {
    servers: Servers,
    tenant: Tenant,
    /// Streams whose state may differ between the two, so that later answers cannot be compared.
    diverged: BTreeSet<usize>,
    /// Steps in a row that only we have answered.
    silences: usize,
}

impl Peer {
    pub(crate) fn start(program: &Path, count: usize) -> Checked<Self> {
        let (servers, mut tenant) = (Servers::start(program, count, false)?, Tenant::default());
        tenant.connect(&servers)?;
        Ok(Self {
            servers,
            tenant,
            diverged: BTreeSet::new(),
            silences: 0,
        })
    }

    /// Performs `step`, to which we have answered `ours`, and returns the difference.
    ///
    /// # Errors
    /// nats-server has crashed or hangs, which is not our finding.
    pub(crate) fn compare(&mut self, step: &Step, ours: &Verdict) -> Checked<Option<Finding>> {
        // nats-server has no tiers, and would not answer.
        if step.call.contains("TIER") {
            if step.call.contains("RESTORE") {
                self.diverged.insert(step.stream);
            }
            return Ok(None);
        }
        let theirs = self.tenant.perform(&self.servers, step)?;
        self.servers.check_processes()?;
        let is_silent = theirs == Verdict::Unanswered && *ours != theirs;
        self.silences = if is_silent { self.silences + 1 } else { 0 };
        if self.silences > 3 {
            return Err(Finding::new("nats-server hangs", step.call));
        }
        let difference = match (ours, &theirs) {
            (Verdict::Accepted, Verdict::Refused(why)) => Some(("only nats-server refuses", why)),
            (Verdict::Refused(why), Verdict::Accepted) => Some(("only we refuse", why)),
            _ => None,
        };
        let is_restore = matches!(step.action, Action::Restore { .. });
        // The two archives differ, so one seed alters them differently. An ack depends on what was delivered.
        let is_comparable = !self.diverged.contains(&step.stream)
            && !is_restore
            && !matches!(step.action, Action::Ack { .. });
        let is_answered = *ours != Verdict::Unanswered && theirs != Verdict::Unanswered;
        let is_read = READS.iter().any(|word| step.call.contains(word));
        if is_restore || !is_read && (difference.is_some() || !is_answered) {
            self.diverged.insert(step.stream);
        } else if step.deletes_stream() && *ours == Verdict::Accepted {
            self.diverged.remove(&step.stream);
        }
        let is_known = |why: &str| {
            KNOWN
                .iter()
                .any(|(part, _)| step.call.contains(part) || why.contains(part))
        };
        let difference = difference.filter(|(_, why)| is_comparable && !is_known(why));
        Ok(difference.map(|(who, why)| {
            let (code, text) = why.split_once(' ').unwrap_or((why, ""));
            let call = step.call.split(".{").next().unwrap_or_default();
            Finding::about(&format!("{who} {call} with {code}"), text)
        }))
    }
}
