//! Latency tracking for exported services: measures sampled requests from other accounts, and publishes the results.
//! The requester's server measures; the responder's server identifies the responder.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use natterjack_auth::account::Latency;
use natterjack_jsapi::advisory::ClientInfo;
use natterjack_jsapi::json::{from_slice, to_vec, write::ObjectWriter};
use natterjack_jsapi::{GoTime, Nanos};
use natterjack_proto::headers::Headers;
use natterjack_subject::names::nuid;

use super::lane::Lane;
use super::message::Routed;
use crate::account::Account;
use crate::clock;
use crate::conn::Conn;
use crate::server::Server;
use crate::system;

/// Interval of checks for timed-out requests.
const LATE_EVERY: Duration = Duration::from_millis(250);
/// Added to a reply subject for the message that describes the responder.
const RESPONDER: &[u8] = b".responder";
const KIND: &str = "io.nats.server.metric.v1.service_latency";

/// Header fields by their canonical names in Go.
type Fields = BTreeMap<String, Vec<String>>;

/// The latency measurement of one request.
#[derive(Debug, Clone)]
pub(crate) struct Timed {
    /// Subject of the result, in the service's account.
    subject: Box<str>,
    requester: ClientInfo,
    /// The trace headers that requested sampling.
    asked_by: Fields,
    /// Time of the request, wall clock.
    since_ns: i64,
    /// Whether the reply subject had interest at the time of the request.
    pub(crate) is_heard: bool,
    /// The responder, once it is known.
    pub(crate) responder: Option<ClientInfo>,
}

/// Outcome in a latency result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Status {
    code: u16,
    description: &'static str,
}

/// The service responded.
pub(super) const OK: Status = Status {
    code: 200,
    description: "",
};
/// The request has no reply subject.
pub(super) const BAD_REQUEST: Status = Status {
    code: 400,
    description: "Bad Request",
};
/// The service has no responders.
pub(super) const UNAVAILABLE: Status = Status {
    code: 503,
    description: "Service Unavailable",
};
/// The requester unsubscribed before the response.
pub(crate) const GIVEN_UP: Status = Status {
    code: 408,
    description: "Request Timeout",
};
/// The response did not arrive within the threshold.
pub(crate) const LATE: Status = Status {
    code: 504,
    description: "Service Timeout",
};

/// Converts a name like `x-b3-traceid` to `X-B3-Traceid`.
fn canonical(name: &str) -> String {
    let mut is_first = true;
    let letter = |c: char| {
        let shown = if is_first {
            c.to_ascii_uppercase()
        } else {
            c.to_ascii_lowercase()
        };
        is_first = c == '-';
        shown
    };
    name.chars().map(letter).collect()
}

/// Whether a trace context of four parts has the lowest bit of the last one, its flags, set.
fn is_sampled(context: &str, separator: char) -> bool {
    let flags = context.splitn(4, separator).nth(3);
    let flags = flags.and_then(|flags| u8::from_str_radix(flags, 16).ok());
    flags.is_some_and(|flags| flags & 1 == 1)
}

/// The trace headers in `block` that request sampling, as in nats-server's `shouldSample`; `None` if there are none.
fn traced(block: &[u8]) -> Option<Fields> {
    let mut fields = Fields::new();
    for (name, value) in Headers::new(block).iter() {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        fields
            .entry(canonical(&text(name)))
            .or_default()
            .push(text(value));
    }
    let first = |name: &str| fields.get(name).and_then(|values| values.first()).cloned();
    let prefixes: &[&str] = if let Some(id) = first("Uber-Trace-Id") {
        is_sampled(&id, ':').then_some(&["Uber-Trace-Id", "Uberctx-"])?
    } else if let Some(sampled) = first("X-B3-Sampled") {
        (sampled != "0").then_some(&["X-B3-"])?
    } else if fields.contains_key("X-B3-Traceid") {
        &["X-B3-"]
    } else if let Some(all) = first("B3") {
        let tokens: Vec<&str> = all.split('-').collect();
        let is_denied = tokens.get(2) == Some(&"0") || tokens == ["0"];
        (!is_denied).then_some(&["B3"])?
    } else {
        is_sampled(&first("Traceparent")?, '-').then_some(&["Traceparent", "Tracestate"])?
    };
    fields.retain(|name, _| prefixes.iter().any(|prefix| name.starts_with(prefix)));
    Some(fields)
}

impl Timed {
    /// Starts a measurement if `latency` samples `message`, using the random number `random`, or if its headers request
    /// it.
    pub(super) fn new(
        latency: &Latency,
        message: &Routed<'_>,
        requester: &ClientInfo,
        draw: u64,
    ) -> Option<Box<Self>> {
        let is_drawn = draw % 100 < u64::from(latency.sampling);
        let asked_by = if is_drawn {
            Fields::new()
        } else {
            traced(message.headers())?
        };
        Some(Box::new(Self {
            subject: latency.subject.as_str().into(),
            requester: requester.clone(),
            asked_by,
            since_ns: clock::wall().0,
            is_heard: false,
            responder: None,
        }))
    }

    fn json(&self, status: Status) -> Vec<u8> {
        let responder = self.responder.as_ref();
        let now = clock::wall();
        let mut json = Vec::with_capacity(512);
        let mut object = ObjectWriter::new(&mut json);
        object.text("type", KIND);
        object.text("id", &nuid(&mut rand::random));
        object.field("timestamp", &now);
        object.field("status", &u64::from(status.code));
        if !status.description.is_empty() {
            object.text("description", status.description);
        }
        object.raw("requestor", &to_vec(&self.requester));
        if let Some(responder) = responder {
            object.raw("responder", &to_vec(responder));
        }
        if !self.asked_by.is_empty() {
            object.raw("header", serde_json::json!(self.asked_by).to_string().as_bytes());
        }
        let to_requester = self.requester.rtt;
        object.field("start", &GoTime(self.since_ns - to_requester));
        let (mut service, mut total) = (0, 0);
        if status.code == 200 {
            let taken = (now.0 - self.since_ns).max(0);
            service = (taken - responder.map_or(0, |responder| responder.rtt)).max(0);
            total = taken + to_requester;
        }
        object.field("service", &Nanos(service));
        object.field("system", &Nanos(0));
        object.field("total", &Nanos(total));
        object.end();
        json
    }

    /// Publishes the result in the service's account.
    pub(super) fn tell(&self, lane: &mut Lane, status: Status) {
        if lane.account.has_interest(self.subject.as_bytes(), None) {
            lane.route_untraced(self.subject.as_bytes(), &self.json(status));
        }
    }
}

/// Describes the client `conn` as the responder of a result.
pub(super) fn responder(server: &Server, conn: &Conn) -> ClientInfo {
    ClientInfo {
        server: server.name.clone(),
        rtt: conn.round_trip_ns.load(Ordering::Relaxed),
        ..system::client_info(conn)
    }
}

impl Lane {
    /// Routes an internal message, outside the trace of the current response.
    fn route_untraced(&mut self, subject: &[u8], body: &[u8]) {
        let held = self.trace.take();
        self.route(&Routed {
            subject,
            reply: Some(b""),
            body,
            ..Routed::default()
        });
        self.trace = held;
    }

    /// Identifies `conn` as the responder to the server that tracks the request on `reply`. The response follows the
    /// same path, so it arrives afterwards.
    pub(crate) fn name_responder(&mut self, reply: &[u8], conn: &Conn) {
        let responder = to_vec(&responder(&self.server, conn));
        self.route_untraced(&[reply, RESPONDER].concat(), &responder);
    }

    /// Handles a message from [`Self::send_responder_info`]. Returns `false` for any other message.
    pub(super) fn take_responder(&self, message: &Routed<'_>, to: &[u8]) -> bool {
        let Some(reply) = to.strip_suffix(RESPONDER) else {
            return false;
        };
        if let Ok(responder) = from_slice(message.payload()) {
            self.account.answers.note_responder(reply, responder);
        }
        true
    }
}

/// Reports the tracked requests to `account`'s services that get no response. One task per account runs while any are
/// pending.
pub(super) fn watch(server: &Arc<Server>, account: &Arc<Account>) {
    if !account.answers.begin_watch() {
        return;
    }
    let (server, account) = (Arc::clone(server), Arc::clone(account));
    tokio::spawn(async move {
        let mut ticks = tokio::time::interval(LATE_EVERY);
        while account.answers.is_watched() {
            ticks.tick().await;
            let mut lane = Lane::new(&server, &account);
            for (timed, status) in account.answers.overdue() {
                timed.tell(&mut lane, status);
            }
            lane.flush();
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traced_requests_ask_to_be_timed() {
        let names = |lines: &str| {
            let fields = traced(format!("NATS/1.0\r\n{lines}\r\n").as_bytes());
            fields.map(|fields| fields.into_keys().collect::<Vec<_>>().join(" "))
        };
        for (lines, wanted) in [
            ("", None),
            (
                "X-B3-Sampled: 1\r\nX-B3-TraceId: a\r\nOther: b\r\n",
                Some("X-B3-Sampled X-B3-Traceid"),
            ),
            ("X-B3-Sampled: 0\r\nX-B3-TraceId: a\r\n", None),
            ("X-B3-TraceId: a\r\n", Some("X-B3-Traceid")),
            ("b3: 0\r\n", None),
            ("b3: a-b-1\r\n", Some("B3")),
            ("b3: a-b-0-c\r\n", None),
            (
                "traceparent: 00-a-b-01\r\ntracestate: x\r\n",
                Some("Traceparent Tracestate"),
            ),
            ("traceparent: 00-a-b-00\r\n", None),
            ("Uber-Trace-Id: a:b:c:1\r\n", Some("Uber-Trace-Id")),
            ("Uber-Trace-Id: a:b:c:2\r\n", None),
        ] {
            assert_eq!(names(lines).as_deref(), wanted, "{lines}");
        }
    }
}
