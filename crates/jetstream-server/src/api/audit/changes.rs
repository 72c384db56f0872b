//! Logs who has deleted, purged or changed a stream or consumer. The server that answers the request writes the line.

use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use natterjack_broker::broker::Broker;
use natterjack_broker::router::dispatcher::Dispatcher;
use natterjack_broker::router::message::Routed;
use natterjack_broker::router::requester::Requester;
use natterjack_jsapi::advisory::ClientInfo;
use natterjack_jsapi::errors;
use natterjack_jsapi::extensions::tier::STREAM_TIER;
use serde::Deserialize;
use serde_json::Value;

/// The calls that are not logged, since they only read, add something, or choose a leader. Any other call is.
/// `create_consumer` logs the requests that turn out to be updates.
const UNLOGGED: &[&str] = &[
    "INFO",
    "STREAM.INFO",
    "STREAM.EXPLAIN",
    "STREAM.NAMES",
    "STREAM.LIST",
    "STREAM.MSG.GET",
    "STREAM.SNAPSHOT",
    "STREAM.CREATE",
    "STREAM.RESTORE",
    "STREAM.FILL",
    "STREAM.REDRIVE",
    "STREAM.LEADER.STEPDOWN",
    "STREAM.TEMPLATE.CREATE",
    "STREAM.TEMPLATE.INFO",
    "STREAM.TEMPLATE.NAMES",
    "CONSUMER.INFO",
    "CONSUMER.EXPLAIN",
    "CONSUMER.NAMES",
    "CONSUMER.LIST",
    "CONSUMER.CREATE",
    "CONSUMER.DURABLE.CREATE",
    "CONSUMER.UNPIN",
    "CONSUMER.LEADER.STEPDOWN",
    "META.LEADER.STEPDOWN",
    "TIER.LIST",
    "TIER.SAVE",
];

/// The wording of the usual calls: the call, what its names refer to, and what it does.
const WORDING: &[(&str, &str, &str)] = &[
    ("STREAM.DELETE", "Stream", "deleted"),
    ("STREAM.PURGE", "Stream", "purged"),
    ("STREAM.UPDATE", "Stream", "updated"),
    ("STREAM.MSG.DELETE", "A message of stream", "deleted"),
    ("STREAM.TEMPLATE.DELETE", "Template", "deleted with its streams"),
    ("CONSUMER.DELETE", "Consumer", "deleted"),
    ("CONSUMER.PAUSE", "Consumer", "paused or resumed"),
    ("CONSUMER.RESET", "Consumer", "reset"),
];

/// How much of a request's body a line shows.
const BODY_BYTES_MAX: usize = 256;

/// What follows `call` in `suffix`, if that is a subject of this call.
fn names_after<'a>(suffix: &'a str, call: &str) -> Option<&'a str> {
    match suffix.strip_prefix(call)? {
        "" => Some(""),
        rest => rest.strip_prefix('.'),
    }
}

/// What a request does, as the parts of a sentence.
#[derive(Debug, PartialEq, Eq)]
struct Action {
    object: String,
    verb: &'static str,
    body: String,
}

impl Action {
    /// Returns `None` for a call that is not logged.
    fn of(account: &str, suffix: &str, body: &[u8]) -> Option<Self> {
        let is_call = |call: &&str| names_after(suffix, call).is_some();
        // The only field of STREAM.TIER is `drop_lost`.
        let is_status = is_call(&STREAM_TIER) && !body.windows(4).any(|word| word == b"true");
        if is_status || UNLOGGED.iter().any(is_call) {
            return None;
        }
        let worded = WORDING.iter().find_map(|(call, noun, verb)| {
            let names = names_after(suffix, call)?.replace('.', " > ");
            Some((format!("{noun} '{account} > {names}'"), *verb))
        });
        let (object, verb) =
            worded.unwrap_or_else(|| (format!("The call {suffix} in account '{account}'"), "carried out"));
        // An update has the whole configuration, whose beginning says nothing about the change.
        let body = if is_call(&"STREAM.UPDATE") {
            &[]
        } else {
            body.trim_ascii()
        };
        let body = match body.split_at_checked(BODY_BYTES_MAX) {
            Some((shown, [_, ..])) => format!("{}…", String::from_utf8_lossy(shown)),
            _ => String::from_utf8_lossy(body).into_owned(),
        };
        Some(Self { object, verb, body })
    }

    fn line(&self, tense: &str, client: Option<&ClientInfo>) -> String {
        let mut line = format!("{} {tense} {} by ", self.object, self.verb);
        match client {
            Some(client) => describe(&mut line, client),
            None => line.push_str("a client of a server that does not name it"),
        }
        if !matches!(&*self.body, "" | "{}") {
            let _infallible = write!(line, ": {}", self.body);
        }
        line
    }
}

/// Quotes what the client chose, so that it cannot pose as another part of the line.
fn describe(line: &mut String, client: &ClientInfo) {
    let ClientInfo {
        user,
        acc,
        host,
        id,
        server,
        name,
        ..
    } = client;
    let connection = if client.kind == "Leafnode" {
        "leaf node connection"
    } else {
        "connection"
    };
    let _infallible = match user.as_str() {
        "" => write!(line, "an unnamed user"),
        _ => write!(line, "user {user:?}"),
    };
    let _infallible = write!(
        line,
        " of account {acc:?} at {host} ({connection} {id} to {server}"
    );
    if !name.is_empty() {
        let _infallible = write!(line, ", named {name:?}");
    }
    line.push(')');
}

/// The log line that a request is due. If the request was started and is dropped without a response, as when its
/// leader is deposed, the line says that the outcome is unknown.
#[derive(Debug)]
pub(in crate::api) struct Change {
    broker: Arc<Broker>,
    requester: Requester,
    action: Action,
    is_started: AtomicBool,
    is_ended: AtomicBool,
}

impl Change {
    /// Returns `None` if the call is not logged.
    pub(in crate::api) fn of_call(
        dispatcher: &Dispatcher,
        request: &Routed<'_>,
        account: &str,
        suffix: &str,
    ) -> Option<Arc<Self>> {
        let action = Action::of(account, suffix, request.payload())?;
        Some(Self::new(
            &dispatcher.broker,
            &dispatcher.requester_of(request),
            action,
        ))
    }

    /// The update of `consumer`, which is named as `account > stream > name`. It is started already.
    pub(in crate::api) fn of_consumer(
        broker: &Arc<Broker>,
        requester: &Requester,
        consumer: &str,
    ) -> Arc<Self> {
        let action = Action {
            object: format!("Consumer '{consumer}'"),
            verb: "updated",
            body: String::new(),
        };
        let change = Self::new(broker, requester, action);
        change.start();
        change
    }

    fn new(broker: &Arc<Broker>, requester: &Requester, action: Action) -> Arc<Self> {
        Arc::new(Self {
            broker: Arc::clone(broker),
            requester: requester.clone(),
            action,
            is_started: AtomicBool::new(false),
            is_ended: AtomicBool::new(false),
        })
    }

    /// Records that this server carries the request out.
    pub(in crate::api) fn start(&self) {
        self.is_started.store(true, Ordering::Relaxed);
    }

    /// Suppresses the log line, for a request that was refused or has changed nothing worth logging.
    pub(in crate::api) fn dismiss(&self) {
        self.is_ended.store(true, Ordering::Relaxed);
    }

    /// Logs the change, unless `response` refuses it. "Temporarily unavailable" leaves the outcome open.
    pub(in crate::api) fn finish(&self, response: &[u8]) {
        #[derive(Deserialize)]
        struct Response {
            #[serde(default)]
            error: Value,
        }
        let response = serde_json::from_slice::<Response>(response).ok();
        match response.and_then(|response| response.error["err_code"].as_u64()) {
            None => self.log("was"),
            Some(code) if code == u64::from(errors::CLUSTER_NOT_AVAIL.err_code) => {}
            Some(_) => self.dismiss(),
        }
    }

    fn log(&self, tense: &str) {
        if self.is_ended.swap(true, Ordering::Relaxed) || matches!(self.requester, Requester::Server) {
            return;
        }
        let client = self.requester.client(&self.broker);
        // The requests on an MQTT connection are the server's, for the client's session.
        if client.as_ref().is_none_or(|client| client.client_type != "mqtt") {
            tracing::info!("{}", self.action.line(tense, client.as_ref()));
        }
    }
}

impl Drop for Change {
    fn drop(&mut self) {
        if *self.is_started.get_mut() {
            self.log("may have been");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(suffix: &str, body: &str) -> Option<String> {
        let client = ClientInfo {
            user: "anna".into(),
            acc: "A".into(),
            host: "192.0.2.1".into(),
            id: 7,
            server: "n1".into(),
            name: "a\") by".into(),
            ..ClientInfo::default()
        };
        Some(Action::of("A", suffix, body.as_bytes())?.line("was", Some(&client)))
    }

    #[test]
    fn a_line_names_the_change_and_its_client() {
        assert_eq!(
            line("STREAM.PURGE.S", r#"{"keep":1}"#).unwrap(),
            r#"Stream 'A > S' was purged by user "anna" of account "A" at 192.0.2.1 (connection 7 to n1, named "a\") by"): {"keep":1}"#
        );
        let long = format!(r#"{{"filter":"{}"}}"#, "a".repeat(300));
        assert!(line("STREAM.PURGE.S", &long).unwrap().ends_with("aaa…"));
        let line = line("CONSUMER.DELETE.S.c", "").unwrap();
        assert!(line.starts_with("Consumer 'A > S > c' was deleted by"), "{line}");
    }

    #[test]
    fn every_call_is_logged_unless_it_is_known_to_change_nothing() {
        for suffix in [
            "STREAM.LATER.S",
            "INFORM",
            "ACCOUNT.PURGE.B",
            "STREAM.PEER.REMOVE.S",
        ] {
            assert!(line(suffix, "").unwrap().contains(suffix));
        }
        assert!(line("STREAM.TIER.S", r#"{"drop_lost":true}"#).is_some());
        for suffix in ["INFO", "STREAM.INFO.S", "STREAM.TIER.S"] {
            assert_eq!(line(suffix, r#"{"drop_lost":false}"#), None);
        }
    }
}
