//! How reports travel between servers, in the system account.
//!
//! The collecting server publishes a [`Wanted`] on [`REPORT_SUBJECT`], and then a request on [`IDENTITY_SUBJECT`], which
//! nats-server answers too. A server that knows the first request accepts it at once and sends its report later, in
//! parts that fit `max_payload`. Links keep the order of messages, so a server whose identity arrives without an
//! acceptance is nats-server, and nobody needs to wait for it. A server that [discloses](crate::view::Disclosure)
//! nothing does not accept either.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::report::Report;
use crate::view::Audience;

pub const REPORT_SUBJECT: &str = "$SYS.REQ.SERVER.PING.CONSOLE";
pub const IDENTITY_SUBJECT: &str = "$SYS.REQ.SERVER.PING.IDZ";
/// Largest part of a report, bytes.
pub const PART_BYTES_MAX: usize = 32 * 1024;
/// Room in a message for the line that precedes a part.
const HEAD_BYTES: usize = 64;
/// Most bytes of reports in one collection.
const BYTES_MAX: usize = 128 * 1024 * 1024;
/// Most servers in one collection.
const SERVERS_MAX: usize = 1024;

/// The request for reports.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Wanted {
    /// The id of the collecting server, which needs no report from itself.
    pub collector: String,
    /// Who will see the report.
    pub audience: Audience,
    /// Its `max_payload`. A leaf node connection is closed by a larger message.
    pub max_payload: Option<usize>,
    /// Servers that sent no report last time. Followers report the consumers of streams that these lead.
    pub unreported: BTreeSet<String>,
    /// Whether the collecting server has no charts yet, and needs the last hour.
    pub needs_recording: bool,
}

impl Wanted {
    /// A request that is not valid JSON gets the defaults.
    pub fn decode(body: &[u8]) -> Self {
        serde_json::from_slice(body).unwrap_or_default()
    }

    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }
}

/// The message with which the server `id` accepts a request.
pub fn acceptance(id: &str) -> Vec<u8> {
    format!("{id} more\n").into_bytes()
}

/// Splits the report of the server `id` into messages of at most `max_payload` bytes.
pub fn parts(id: &str, report: &Report, max_payload: usize) -> Vec<Vec<u8>> {
    let json = serde_json::to_vec(report).unwrap_or_default();
    let size = max_payload
        .saturating_sub(HEAD_BYTES)
        .clamp(HEAD_BYTES, PART_BYTES_MAX);
    let count = json.len().div_ceil(size);
    let message = |(at, part): (usize, &[u8])| {
        let mark = if at + 1 == count { "last" } else { "more" };
        [format!("{id} {mark}\n").as_bytes(), part].concat()
    };
    json.chunks(size).enumerate().map(message).collect()
}

#[derive(Debug, Default)]
struct Responder {
    /// Known once the server has sent its identity.
    name: Option<String>,
    has_accepted: bool,
    /// Whether nothing more is expected of its report.
    is_finished: bool,
    json: Vec<u8>,
}

#[derive(Deserialize)]
struct Identity {
    id: String,
    name: String,
}

/// The responses to one request.
#[derive(Debug, Default)]
pub struct Collector {
    own_id: String,
    /// The ids of the servers whose responses count, unless all do.
    only: Option<BTreeSet<String>>,
    responders: BTreeMap<String, Responder>,
    bytes: usize,
}

/// What the servers have answered.
#[derive(Debug, Default)]
pub struct Answers {
    /// The first is that of the collecting server.
    pub reports: Vec<Report>,
    /// Servers that did not accept the request.
    pub without_report: BTreeSet<String>,
    /// Servers that accepted the request, and whose report is late or unreadable.
    pub silent: BTreeSet<String>,
    /// Online servers that a visible stream names, and that the viewer may not see.
    pub hidden: BTreeSet<String>,
    /// Whether the deployment may have more than the reports show.
    pub is_restricted: bool,
}

impl Answers {
    /// The servers that run, and whose reports never list their streams.
    pub fn without_streams(&self) -> BTreeSet<String> {
        let is_off = |report: &&Report| report.hidden.as_ref().is_some_and(|hidden| hidden.is_console_off);
        let names = self
            .reports
            .iter()
            .filter(is_off)
            .map(|report| &report.server.server_name);
        names.chain(&self.without_report).cloned().collect()
    }
}

impl Collector {
    pub fn new(own_id: &str) -> Self {
        Self {
            own_id: own_id.to_owned(),
            ..Self::default()
        }
    }

    /// Ignores all servers but those with `ids`.
    #[must_use]
    pub fn limited_to(self, ids: BTreeSet<String>) -> Self {
        Self {
            only: Some(ids),
            ..self
        }
    }

    fn responder(&mut self, id: &str) -> Option<&mut Responder> {
        let has_room = self.responders.len() < SERVERS_MAX || self.responders.contains_key(id);
        let is_asked = id != self.own_id && self.only.as_ref().is_none_or(|ids| ids.contains(id));
        (has_room && is_asked).then(|| self.responders.entry(id.to_owned()).or_default())
    }

    /// Takes a response to either request, and ignores anything else.
    pub fn receive(&mut self, message: &[u8]) {
        if message.starts_with(b"{") {
            if let Ok(Identity { id, name }) = serde_json::from_slice(message)
                && let Some(responder) = self.responder(&id)
            {
                responder.name = Some(name);
            }
            return;
        }
        let Some(end) = message.iter().take(HEAD_BYTES).position(|byte| *byte == b'\n') else {
            return;
        };
        let (head, part) = (String::from_utf8_lossy(&message[..end]), &message[end + 1..]);
        let Some((id, mark)) = head.split_once(' ') else {
            return;
        };
        self.bytes = self.bytes.saturating_add(part.len());
        let fits = self.bytes <= BYTES_MAX;
        if let Some(responder) = self.responder(id).filter(|responder| !responder.is_finished) {
            responder.has_accepted = true;
            responder.is_finished = mark == "last" || !fits;
            if fits {
                responder.json.extend_from_slice(part);
            }
        }
    }

    /// Whether all of `names`, and at least `count` servers, have sent their identity.
    pub fn has_heard(&self, names: &BTreeSet<String>, count: usize) -> bool {
        let heard = self
            .responders
            .values()
            .filter_map(|responder| responder.name.as_ref());
        let heard: BTreeSet<&String> = heard.collect();
        heard.len() >= count && names.iter().all(|name| heard.contains(name))
    }

    /// Whether every server that accepted the request has sent its report.
    pub fn has_all_reports(&self) -> bool {
        let mut responders = self.responders.values();
        responders.all(|responder| responder.is_finished || !responder.has_accepted)
    }

    /// Decodes the reports, and puts `own` before them.
    pub fn finish(self, own: Report) -> Answers {
        let mut answers = Answers {
            reports: vec![own],
            ..Answers::default()
        };
        for responder in self.responders.into_values() {
            match serde_json::from_slice(&responder.json) {
                Ok(report) => answers.reports.push(report),
                Err(_) if responder.has_accepted => answers.silent.extend(responder.name),
                Err(_) => answers.without_report.extend(responder.name),
            }
        }
        answers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(id: &str) -> Vec<u8> {
        format!(r#"{{"name":"name-{id}","host":"h","id":"{id}"}}"#).into_bytes()
    }

    #[test]
    fn a_report_arrives_in_parts_that_fit_the_payload_limit() {
        let id = "N".repeat(56);
        let mut report = Report::default();
        report.server.health_error = "é\n".repeat(500);
        let mut collector = Collector::new("own");
        collector.receive(&acceptance(&id));
        for part in parts(&id, &report, 200) {
            assert!(part.len() <= 200 && !collector.has_all_reports());
            collector.receive(&part);
        }
        assert!(collector.has_all_reports());
        assert_eq!(collector.finish(Report::default()).reports[1], report);
    }

    #[test]
    fn nats_server_is_not_waited_for_and_a_late_one_is_silent() {
        let mut collector = Collector::new("own");
        let names = BTreeSet::from(["name-old".to_owned()]);
        collector.receive(&identity("own"));
        assert!(!collector.has_heard(&BTreeSet::new(), 1));
        collector.receive(&identity("old"));
        assert!(collector.has_heard(&names, 1) && collector.has_all_reports());
        collector.receive(&acceptance("late"));
        collector.receive(&identity("late"));
        for noise in [&b""[..], b"{", b"\n", b"\xff\xfe\n", b"{}"] {
            collector.receive(noise);
        }
        assert!(!collector.has_all_reports());
        let answers = collector.finish(Report::default());
        assert_eq!(answers.without_report, names);
        assert_eq!(answers.silent, BTreeSet::from(["name-late".to_owned()]));
    }
}
