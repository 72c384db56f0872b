//! The JSON event that one server publishes for a traced message. Routes nothing but that event.

use std::sync::Arc;

use natterjack_net::clock;
use parking_lot::Mutex;
use serde_json::{Map, Value, json};

use super::Ingress;
use super::request::header_map;
use crate::account::Account;
use crate::conn::{Conn, Kind};
use crate::router::dispatcher::Dispatcher;
use crate::router::sub::Sub;
use crate::system;
use crate::system::encoding::Encoding;

/// Why a subscriber or another server did not get a message, or will not report on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Undelivered {
    /// The publisher has `echo` disabled.
    NoEcho,
    /// Permissions deny it to the subscriber.
    SubscriptionDenied,
    /// The subscription has ended.
    SubscriptionClosed,
    /// The connection has ended.
    ClientClosed,
    /// The subscription has reached its maximum.
    AutoUnsubscribed,
    /// The permissions of a leaf node connection deny the subject.
    PublishDenied,
    /// The other server cannot trace, and would deliver a trace-only message.
    DryRunUnsupported,
    /// The other server got the message, but cannot trace.
    TracingUnsupported,
}

impl Undelivered {
    /// The text on the wire, which tools match.
    const fn text(self) -> &'static str {
        match self {
            Self::NoEcho => "Not delivered because of no echo",
            Self::SubscriptionDenied => "Not delivered because subscription denies this subject",
            Self::SubscriptionClosed => "Not delivered because subscription is closed",
            Self::ClientClosed => "Not delivered because client is closed",
            Self::AutoUnsubscribed => "Not delivered because auto-unsubscribe exceeded",
            Self::PublishDenied => "Not delivered because publish denied for this subject",
            Self::DryRunUnsupported => "Not delivered because remote does not support message tracing",
            Self::TracingUnsupported => {
                "Message delivered but remote does not support message tracing so no trace event generated from there"
            }
        }
    }
}

/// Fields of one entry of `events`, in order. Null and empty values are left out.
type Fields<'a> = &'a [(&'a str, Value)];

fn text(bytes: &[u8]) -> Value {
    String::from_utf8_lossy(bytes).into()
}

fn extend(event: &mut Map<String, Value>, fields: Fields<'_>) {
    let present = fields
        .iter()
        .filter(|(_, value)| !value.is_null() && *value != "");
    event.extend(present.map(|(name, value)| ((*name).to_owned(), value.clone())));
}

fn kind(conn: &Conn) -> Value {
    match conn.kind() {
        Kind::Client | Kind::Mqtt => 0.into(),
        Kind::Route => 1.into(),
        Kind::Gateway => 2.into(),
        Kind::Leaf => 4.into(),
    }
}

/// The name of the server behind `conn`, or else the name in its `CONNECT`.
fn name(conn: &Conn, server_name: &str) -> Value {
    if server_name.is_empty() {
        conn.state.lock().connect.name.clone().into()
    } else {
        server_name.into()
    }
}

#[derive(Debug)]
struct Shared {
    /// The account in which the message arrived, and in which the event is published.
    account: Arc<Account>,
    dest: Vec<u8>,
    encoding: Option<Encoding>,
    request: Value,
    progress: Mutex<Progress>,
}

#[derive(Debug, Default)]
struct Progress {
    hops: usize,
    events: Vec<Map<String, Value>>,
}

/// A trace event under construction. The routing task holds one handle, and each stream that takes the message another;
/// the last one to finish publishes the event.
#[derive(Debug)]
pub struct Report(Arc<Shared>);

/// An entry of a [`Report`] that a stream's task completes.
#[derive(Debug)]
pub struct StreamEntry {
    report: Report,
    index: usize,
}

impl Report {
    pub(super) fn new(ingress: &Ingress<'_>, account: &Arc<Account>, dest: &[u8]) -> Self {
        let report = Self(Arc::new(Shared {
            account: Arc::clone(account),
            dest: dest.to_vec(),
            encoding: Encoding::accepted(ingress.headers),
            request: json!({ "header": header_map(ingress.headers), "msgsize": ingress.size }),
            progress: Mutex::default(),
        }));
        let conn = ingress.conn;
        let fields = [
            ("kind", kind(conn)),
            ("cid", conn.id.into()),
            ("name", name(conn, ingress.server_name)),
            ("acc", (*account.name).into()),
            ("subj", text(ingress.subject)),
        ];
        report.add("in", &fields);
        report
    }

    /// Appends an entry and returns its index.
    fn add(&self, kind: &str, fields: Fields<'_>) -> usize {
        let mut event = Map::new();
        extend(
            &mut event,
            &[("type", kind.into()), ("ts", clock::wall().to_string().into())],
        );
        extend(&mut event, fields);
        let events = &mut self.0.progress.lock().events;
        events.push(event);
        events.len() - 1
    }

    fn amend(&self, index: usize, fields: Fields<'_>) {
        if let Some(event) = self.0.progress.lock().events.get_mut(index) {
            extend(event, fields);
        }
    }

    /// The name of `account`, unless the message arrived in it.
    fn account_if_different(&self, account: &str) -> Value {
        (*account != *self.0.account.name).then_some(account).into()
    }

    pub fn ingress_error(&self, error: &str) {
        self.amend(0, &[("error", error.into())]);
    }

    pub fn mapping(&self, to: &[u8]) {
        self.add("sm", &[("to", text(to))]);
    }

    pub(super) fn service_import(&self, account: &str, from: &[u8], to: &[u8]) {
        self.add(
            "si",
            &[("acc", account.into()), ("from", text(from)), ("to", text(to))],
        );
    }

    pub(super) fn stream_export(&self, account: &str, to: &[u8]) {
        self.add("se", &[("acc", account.into()), ("to", text(to))]);
    }

    pub(super) fn client_egress(&self, conn: &Conn, sub: &Sub, error: Option<Undelivered>) {
        let account = Arc::clone(&conn.state.lock().account.name);
        let fields = [
            ("kind", kind(conn)),
            ("cid", conn.id.into()),
            ("name", name(conn, "")),
            ("acc", self.account_if_different(&account)),
            ("sub", text(&sub.subject)),
            ("queue", sub.queue.as_deref().map(text).into()),
            ("error", error.map(Undelivered::text).into()),
        ];
        self.add("eg", &fields);
    }

    /// Records the egress to another server; `account` is that of a leaf node connection.
    pub(super) fn server_egress(
        &self,
        conn: &Conn,
        server_name: &str,
        hop: &str,
        account: Option<&str>,
        error: Option<Undelivered>,
    ) {
        let fields = [
            ("kind", kind(conn)),
            ("cid", conn.id.into()),
            ("name", name(conn, server_name)),
            ("hop", hop.into()),
            (
                "acc",
                account.map(|account| self.account_if_different(account)).into(),
            ),
            ("error", error.map(Undelivered::text).into()),
        ];
        self.add("eg", &fields);
        self.0.progress.lock().hops += 1;
    }

    /// Number of egresses to other servers so far.
    pub(super) fn hops(&self) -> usize {
        self.0.progress.lock().hops
    }

    /// Records that `stream` receives the message, and delays the event until the entry is finished.
    pub fn stream(&self, stream: &str) -> StreamEntry {
        StreamEntry {
            index: self.add("js", &[("stream", stream.into())]),
            report: Self(Arc::clone(&self.0)),
        }
    }

    /// Publishes the event, unless another task still adds to it.
    pub(super) fn finish(self, dispatcher: &mut Dispatcher) {
        let Some(shared) = Arc::into_inner(self.0) else {
            return;
        };
        let Progress { hops, events } = shared.progress.into_inner();
        let mut body = Map::new();
        body.insert("server".into(), json!(system::server_info(&dispatcher.broker)));
        body.insert("request".into(), shared.request);
        if hops > 0 {
            body.insert("hops".into(), hops.into());
        }
        body.insert("events".into(), events.into());
        let body = body.into();
        let publish = |dispatcher: &mut Dispatcher| {
            system::publish_json(dispatcher, &shared.dest, Some(b""), &body, shared.encoding)
        };
        if Arc::ptr_eq(&dispatcher.account, &shared.account) {
            publish(dispatcher);
        } else {
            // The stream is behind an import, and its account must not see the event.
            dispatcher.in_account(&shared.account, publish);
        }
    }
}

impl StreamEntry {
    /// Records that the stream accepts the message under `subject`.
    pub fn accepted(self, subject: &[u8], has_interest: bool, dispatcher: &mut Dispatcher) {
        let no_interest = (!has_interest).then_some(true);
        self.report.amend(
            self.index,
            &[("subject", text(subject)), ("nointerest", no_interest.into())],
        );
        self.report.finish(dispatcher);
    }

    pub fn rejected(self, error: &str, dispatcher: &mut Dispatcher) {
        self.report.amend(self.index, &[("error", error.into())]);
        self.report.finish(dispatcher);
    }
}
