//! Latency tracking for exported services: measures sampled requests from other accounts, and publishes the results.
//! The requester's server measures; the responder's server identifies the responder.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use natterjack_auth::account::Latency;
use natterjack_jsapi::advisory::ClientInfo;
use natterjack_jsapi::json::write::ObjectWriter;
use natterjack_jsapi::json::{from_slice, to_vec};
use natterjack_jsapi::{GoTime, Nanos};
use natterjack_net::clock;
use natterjack_proto::headers::Headers;
use natterjack_subject::names::nuid;

use super::dispatcher::Dispatcher;
use super::message::Routed;
use crate::account::Account;
use crate::broker::Broker;
use crate::conn::Conn;
use crate::system;

/// Interval of checks for timed-out requests.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Added to a reply subject for the message that describes the responder.
const RESPONDER_SUFFIX: &[u8] = b".responder";
const KIND: &str = "io.nats.server.metric.v1.service_latency";

/// Header fields by their canonical names in Go.
type Fields = BTreeMap<String, Vec<String>>;

/// The latency measurement of one request.
#[derive(Debug, Clone)]
pub(crate) struct LatencySample {
    /// Subject of the result, in the service's account.
    subject: Box<str>,
    requester: ClientInfo,
    /// The trace headers that requested sampling.
    trace_headers: Fields,
    /// Time of the request, wall clock.
    since_ns: i64,
    /// Whether the reply subject had interest at the time of the request.
    pub(crate) had_interest: bool,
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
pub(crate) const REQUEST_TIMEOUT: Status = Status {
    code: 408,
    description: "Request Timeout",
};
/// The response did not arrive within the threshold.
pub(crate) const SERVICE_TIMEOUT: Status = Status {
    code: 504,
    description: "Service Timeout",
};

/// Converts a name like `x-b3-traceid` to `X-B3-Traceid`.
fn canonical(name: &str) -> String {
    let mut is_first = true;
    let letter = |c: char| {
        let converted = if is_first {
            c.to_ascii_uppercase()
        } else {
            c.to_ascii_lowercase()
        };
        is_first = c == '-';
        converted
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
fn sampling_headers(block: &[u8]) -> Option<Fields> {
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

impl LatencySample {
    /// Starts a measurement if `latency` samples `message`, using the random number `random`, or if its headers request
    /// it.
    pub(super) fn new(
        latency: &Latency,
        message: &Routed<'_>,
        requester: &ClientInfo,
        random: u64,
    ) -> Option<Box<Self>> {
        let is_selected = random % 100 < u64::from(latency.sampling);
        let trace_headers = if is_selected {
            Fields::new()
        } else {
            sampling_headers(message.headers())?
        };
        Some(Box::new(Self {
            subject: latency.subject.as_str().into(),
            requester: requester.clone(),
            trace_headers,
            since_ns: clock::wall().0,
            had_interest: false,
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
        if !self.trace_headers.is_empty() {
            object.raw(
                "header",
                serde_json::json!(self.trace_headers).to_string().as_bytes(),
            );
        }
        let requester_rtt = self.requester.rtt;
        object.field("start", &GoTime(self.since_ns - requester_rtt));
        let (mut service, mut total) = (0, 0);
        if status.code == 200 {
            let elapsed = (now.0 - self.since_ns).max(0);
            service = (elapsed - responder.map_or(0, |responder| responder.rtt)).max(0);
            total = elapsed + requester_rtt;
        }
        object.field("service", &Nanos(service));
        object.field("system", &Nanos(0));
        object.field("total", &Nanos(total));
        object.end();
        json
    }

    /// Publishes the result in the service's account.
    pub(super) fn publish(&self, dispatcher: &mut Dispatcher, status: Status) {
        if dispatcher.account.has_interest(self.subject.as_bytes(), None) {
            dispatcher.route_untraced(self.subject.as_bytes(), &self.json(status));
        }
    }
}

/// Describes the client `conn` as the responder of a result.
pub(super) fn responder(broker: &Broker, conn: &Conn) -> ClientInfo {
    ClientInfo {
        server: broker.name.clone(),
        rtt: conn.round_trip_ns.load(Ordering::Relaxed),
        ..system::client_info(conn)
    }
}

impl Dispatcher {
    /// Routes an internal message, outside the trace of the current response.
    fn route_untraced(&mut self, subject: &[u8], body: &[u8]) {
        let trace = self.trace.take();
        let message = Routed {
            subject,
            reply: Some(b""),
            body,
            ..Routed::default()
        };
        self.route_output(subject, &message);
        self.trace = trace;
    }

    /// Identifies `conn` as the responder to the server that tracks the request on `reply`. The response follows the
    /// same path, so it arrives afterwards.
    pub fn send_responder_info(&mut self, reply: &[u8], conn: &Conn) {
        let responder = to_vec(&responder(&self.broker, conn));
        self.route_untraced(&[reply, RESPONDER_SUFFIX].concat(), &responder);
    }

    /// Handles a message from [`Self::send_responder_info`]. Returns `false` for any other message.
    pub(super) fn handle_responder_info(&self, message: &Routed<'_>, to: &[u8]) -> bool {
        let Some(reply) = to.strip_suffix(RESPONDER_SUFFIX) else {
            return false;
        };
        if let Ok(responder) = from_slice(message.payload()) {
            self.account.responses.set_responder(reply, responder);
        }
        true
    }
}

/// Reports the tracked requests to `account`'s services that get no response. One task per account runs while any are
/// pending.
pub(super) fn spawn_timeout_monitor(broker: &Arc<Broker>, account: &Arc<Account>) {
    if !account.responses.start_monitor() {
        return;
    }
    let (broker, account) = (Arc::clone(broker), Arc::clone(account));
    tokio::spawn(async move {
        let mut ticks = tokio::time::interval(POLL_INTERVAL);
        while account.responses.keep_monitoring() {
            ticks.tick().await;
            let mut dispatcher = Dispatcher::new(&broker, &account);
            for (sample, status) in account.responses.take_overdue() {
                sample.publish(&mut dispatcher, status);
            }
            dispatcher.flush();
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trace_headers_request_sampling() {
        let names = |lines: &str| {
            let fields = sampling_headers(format!("NATS/1.0\r\n{lines}\r\n").as_bytes());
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
