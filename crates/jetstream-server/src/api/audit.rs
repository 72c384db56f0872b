//! API advisories: stream actions, snapshots and restores, and the audit event of each request. They are built only if
//! their subject has interest.

mod changes;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use natterjack_jetstream::Effects as _;
use natterjack_jsapi::advisory::{self, ADVISORY_PREFIX, ClientInfo};
use natterjack_jsapi::json::write::ObjectWriter;
use natterjack_jsapi::stream::StreamState;
use natterjack_jsapi::{ApiCall, GoTime};
use natterjack_net::clock;
use natterjack_subject::names::nuid;

pub(super) use self::changes::Change;
use super::{Request, StreamApiRequest};
use crate::account::JsAccount;
use crate::directory::Action;
use crate::stream::outbox::Outbox;

const AUDIT_SUBJECT: &str = "$JS.EVENT.ADVISORY.API";

/// Describes the client of a request for advisories. Of one that came through an import, only its account is named.
fn client_info(request: &Request, account: &JsAccount) -> ClientInfo {
    let (host, name) = (&account.jetstream.host, &*account.account.name);
    let only = |acc: &str| ClientInfo {
        acc: acc.to_owned(),
        server: host.name().to_owned(),
        ..ClientInfo::default()
    };
    match request.requester.client(&host.broker) {
        Some(client) if client.acc == name => client,
        Some(client) => ClientInfo {
            svc: name.to_owned(),
            ..only(&client.acc)
        },
        None => only(name),
    }
}

/// The `client` field for an unidentified client.
pub(super) const EMPTY_CLIENT: &[u8] = b"{}";
/// The `client` field for requests that are answered before their client is looked up.
pub(super) const NULL_CLIENT: &[u8] = b"null";

/// A request and its response.
pub(super) struct Exchange<'a> {
    /// Subject without the API prefix.
    pub(super) suffix: &'a str,
    pub(super) body: &'a [u8],
    pub(super) response: &'a [u8],
}

/// Counts a handled request if JetStream is enabled, logs its change and publishes its audit event. As in nats-server,
/// callers skip this for message gets and consumer resets.
pub(super) fn record_response(outbox: &mut Outbox, account: &JsAccount, request: &Request, response: &[u8]) {
    if account.is_enabled() {
        account.api_total.fetch_add(1, Ordering::Relaxed);
    }
    request.change.iter().for_each(|change| change.finish(response));
    let is_fill = matches!(request.call(), Some(ApiCall::StreamFill { .. }));
    let exchange = Exchange {
        suffix: &request.suffix,
        // A fill holds stored messages, which subscribers to advisories may have no right to read.
        body: if is_fill { &[] } else { &request.body },
        response,
    };
    publish(outbox, &exchange, |o| {
        o.field("client", &client_info(request, account));
    });
}

impl StreamApiRequest {
    /// Marks a request to create `consumer` as an update, which is logged with its response.
    pub(super) fn log_update(&mut self, stream: &str, consumer: &str) {
        let name = format!("{} > {stream} > {consumer}", self.account.account.name);
        let broker = &self.account.jetstream.host.broker;
        self.request.change = Some(Change::of_consumer(broker, &self.request.requester, &name));
    }
}

/// Counts a failed request if JetStream is enabled.
pub(super) fn count_error(account: &JsAccount) {
    if account.is_enabled() {
        account.api_errors.fetch_add(1, Ordering::Relaxed);
    }
}

/// Publishes the audit event of a request. `client` writes the `client` field.
pub(super) fn publish(
    outbox: &mut Outbox,
    exchange: &Exchange<'_>,
    client: impl FnOnce(&mut ObjectWriter<'_>),
) {
    if !outbox.wants_advisory(AUDIT_SUBJECT.as_bytes()) {
        return;
    }
    let host = Arc::clone(&outbox.host);
    let id = nuid(&mut rand::random);
    let json = advisory::event("api_audit", &id, clock::wall(), |o| {
        o.text("server", host.name());
        client(o);
        o.text("subject", &format!("$JS.API.{}", exchange.suffix));
        if !exchange.body.is_empty() {
            o.text("request", &String::from_utf8_lossy(exchange.body));
        }
        o.text("response", &String::from_utf8_lossy(exchange.response));
        o.omit("domain", &host.options().jetstream.domain);
    });
    // nats-server sends this advisory with an empty reply subject.
    outbox.publish(AUDIT_SUBJECT.as_bytes(), Some(b""), &[], &json);
}

/// Publishes a stream action advisory.
pub(super) fn stream_action(outbox: &mut Outbox, account: &JsAccount, stream: &str, action: Action) {
    let (verb, action) = match action {
        Action::Create => ("CREATED", "create"),
        Action::Update => ("UPDATED", "modify"),
        Action::Delete => ("DELETED", "delete"),
    };
    let subject = format!("{ADVISORY_PREFIX}STREAM.{verb}.{stream}");
    if !outbox.wants_advisory(subject.as_bytes()) {
        return;
    }
    let id = nuid(&mut rand::random);
    let domain = &account.jetstream.host.options().jetstream.domain;
    let json = advisory::event("stream_action", &id, clock::wall(), |o| {
        o.text("stream", stream);
        o.text("action", action);
        o.omit("domain", domain);
    });
    outbox.advisory(subject.as_bytes(), &json);
}

/// Publishes the advisories of one snapshot or restore.
pub(super) struct BackupAdvisories {
    account: Arc<JsAccount>,
    stream: String,
    start: GoTime,
    /// The requesting client.
    client: ClientInfo,
}

impl BackupAdvisories {
    pub(super) fn new(account: &Arc<JsAccount>, stream: &str, request: &Request) -> Self {
        Self {
            account: Arc::clone(account),
            stream: stream.to_owned(),
            start: clock::wall(),
            client: client_info(request, account),
        }
    }

    /// Publishes the start of a snapshot, with the stream's state.
    pub(super) fn snapshot_created(&self, outbox: &mut Outbox, state: &StreamState) {
        self.publish(outbox, "snapshot_create", |o| {
            o.field("state", state);
            o.field("client", &self.client);
        });
    }

    pub(super) fn snapshot_complete(&self, outbox: &mut Outbox) {
        self.publish(outbox, "snapshot_complete", |o| {
            o.field("start", &self.start);
            o.field("end", &clock::wall());
            o.field("client", &self.client);
        });
    }

    pub(super) fn restore_created(&self, outbox: &mut Outbox) {
        self.publish(outbox, "restore_create", |o| o.field("client", &self.client));
    }

    /// Publishes the end of a restore, whether or not it succeeded.
    pub(super) fn restore_complete(&self, outbox: &mut Outbox, bytes: u64) {
        self.publish(outbox, "restore_complete", |o| {
            o.field("start", &self.start);
            o.field("end", &clock::wall());
            o.field("bytes", &bytes);
            o.field("client", &self.client);
        });
    }

    fn publish(&self, outbox: &mut Outbox, kind: &str, fields: impl FnOnce(&mut ObjectWriter<'_>)) {
        let subject = format!("{ADVISORY_PREFIX}STREAM.{}.{}", kind.to_uppercase(), self.stream);
        if !outbox.wants_advisory(subject.as_bytes()) {
            return;
        }
        let id = nuid(&mut rand::random);
        let domain = &self.account.jetstream.host.options().jetstream.domain;
        let json = advisory::event(kind, &id, clock::wall(), |o| {
            o.text("stream", &self.stream);
            fields(o);
            o.omit("domain", domain);
        });
        outbox.advisory(subject.as_bytes(), &json);
    }
}
