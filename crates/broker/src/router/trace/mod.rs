//! Message tracing (ADR-41): starts and finishes the trace of a message on this server. An untraced message costs at
//! most one scan of its headers.
//!
//! Each server that a traced message reaches publishes one event on the message's destination subject. While the
//! message is routed, its [`Trace`] is in [`Dispatcher::trace`], and every delivery path checks it:
//!
//! - clients and streams do not receive a trace-only message;
//! - other servers receive it with a hop number, unless they are too old to treat it as a dry run (`links.rs`);
//! - the destination is not valid in another account, so an import replaces or disables it (`imports.rs`).

mod imports;
mod links;
mod report;
mod request;

use std::sync::Arc;

use natterjack_auth::access::{self, Party, decide};
use natterjack_text::go::quote;

use super::dispatcher::Dispatcher;
use super::message::Routed;
use super::sub::{Service, Sub};
use crate::conn::{Conn, Kind};
use crate::link::api_interest::is_stream_request;
use crate::system;
pub(super) use imports::Crossing;
pub(crate) use links::{Link, supports_tracing};
use report::Report;
pub use report::StreamEntry;
pub(crate) use report::Undelivered;
pub(super) use request::DEST;
use request::{ORIGIN_ACCOUNT, Request, destinations, is_valid_dest, mentions_tracing};
pub use request::{Rewritten, disabled_in_place};

/// The trace of the message that is being routed.
#[derive(Debug)]
pub struct Trace {
    /// Whether this is a dry run.
    pub is_dry_run: bool,
    pub report: Report,
    /// The subject that leads to the destination from the account in which the message is now.
    dest: Vec<u8>,
    /// This server's hop number; empty on the publisher's server.
    hop: String,
    /// Connections whose permissions have stopped the message, so that each is reported once.
    denied: Vec<u64>,
}

/// A message as it arrives on a connection.
#[derive(Debug)]
pub struct Ingress<'a> {
    pub conn: &'a Conn,
    /// Name of the other server; empty for a client.
    pub server_name: &'a str,
    /// The subject before mappings.
    pub subject: &'a [u8],
    pub headers: &'a [u8],
    /// Length of headers and payload.
    pub size: usize,
}

/// What to do with a message after [`Dispatcher::begin_trace`].
#[derive(Debug, PartialEq, Eq)]
pub enum Action {
    /// Route it, traced or not.
    Route,
    /// Route it with tracing disabled, so that further servers do not trace it either.
    Disable,
    /// Drop it: it is a dry run that cannot be traced.
    Drop,
    /// Drop it, and report that the sender may not publish to this destination.
    Deny(Vec<u8>),
}

impl Trace {
    /// Records the delivery to a client's subscription, or why there was none.
    pub(crate) fn delivered(&self, conn: &Conn, sub: &Sub, outcome: Result<(), Undelivered>) {
        self.report.client_egress(conn, sub, outcome.err());
    }

    /// Publishes the event, or leaves that to a stream that has yet to decide on the message.
    pub fn send(self, dispatcher: &mut Dispatcher) {
        self.report.finish(dispatcher);
    }
}

impl Dispatcher {
    /// Whether a message with `headers` needs [`Self::begin_trace`].
    #[inline]
    pub fn may_be_traced(&self, headers: &[u8]) -> bool {
        !headers.is_empty() && (mentions_tracing(headers) || self.account.trace.load().is_some())
    }

    /// Starts the trace that a message asks for, if any. The event is a message that the sender causes, so `may_publish`
    /// must allow its destination.
    pub fn begin_trace(&mut self, ingress: &Ingress<'_>, may_publish: &dyn Fn(&[u8]) -> bool) -> Action {
        let request = Request::parse(ingress.headers);
        let requested = request.as_ref().and_then(|request| request.dest);
        let mut others = destinations(ingress.headers).filter(|dest| Some(*dest) != requested);
        if let Some(dest) = others.find(|dest| !self.allows_dest(dest, may_publish)) {
            return Action::Deny(dest.to_vec());
        }
        let Some(request) = request else {
            return Action::Route;
        };
        if let Some(account) = request.origin_account {
            let (label, account) = (ingress.conn.label(), quote(account));
            tracing::error!("{label} - Not tracing a message with the header {ORIGIN_ACCOUNT}: {account}");
            return if request.is_dry_run {
                Action::Drop
            } else {
                Action::Disable
            };
        }
        let is_client = ingress.conn.kind() == Kind::Client;
        let configured = self.account.trace.load_full();
        let dest = match (request.dest, &configured) {
            (Some(dest), _) => dest,
            (None, None) => return Action::Route,
            // Only the publisher's server samples, so that a trace is never partial.
            (None, Some(trace)) if is_client && self.random() % 100 >= u64::from(trace.sampling) => {
                return Action::Disable;
            }
            (None, Some(trace)) => trace.dest.as_bytes(),
        };
        if !is_valid_dest(dest) {
            let (label, dest) = (ingress.conn.label(), quote(dest));
            tracing::error!("{label} - Not tracing a message: destination {dest} is not valid");
            return if request.is_dry_run {
                Action::Drop
            } else {
                Action::Route
            };
        }
        if !self.allows_dest(dest, may_publish) {
            return Action::Deny(dest.to_vec());
        }
        let hop = request.hop.filter(|_| !is_client).unwrap_or_default();
        self.trace = Some(Box::new(Trace {
            is_dry_run: request.is_dry_run,
            report: Report::new(ingress, &self.account, dest),
            dest: dest.to_vec(),
            hop: String::from_utf8_lossy(hop).into_owned(),
            denied: Vec::new(),
        }));
        Action::Route
    }

    fn allows_dest(&self, dest: &[u8], may_publish: &dyn Fn(&[u8]) -> bool) -> bool {
        // No connection can have an event sent to a subject that is reserved for servers.
        let party = Party::client(*self.account.name == *self.broker.system_account());
        decide(party, None, access::Action::Publish, dest, None).is_allowed() && may_publish(dest)
    }

    /// Runs `route` with the current trace suspended.
    fn untraced<T>(&mut self, route: impl FnOnce(&mut Self) -> T) -> T {
        let trace = self.trace.take();
        let result = route(self);
        self.trace = trace;
        result
    }

    /// Delivers a traced message to an internal service. Only streams add to the trace; other services never see a dry
    /// run.
    pub(super) fn deliver_traced(&mut self, service: &Arc<dyn Service>, message: &Routed<'_>) -> bool {
        if let Some(delivered) = service.on_traced(message, self) {
            return delivered;
        }
        let Some(trace) = &self.trace else {
            return false;
        };
        // nats-server imports its APIs from the system account, on the publisher's server. Pulls and direct gets go to
        // streams without that import.
        let (system, subject) = (self.broker.system_account(), message.subject);
        let is_for_stream = is_stream_request(subject);
        let is_imported =
            *self.account.name != *system && !message.is_from_route_or_gateway() && !is_for_stream;
        let imported = system::system_subject(&self.account.name, subject).filter(|_| is_imported);
        if let Some(to) = &imported {
            trace.report.service_import(system, subject, to.as_bytes());
        }
        if trace.is_dry_run {
            // A dry run that ends at an import has no responders.
            return imported.is_none();
        }
        let untraced = Rewritten::untraced(message);
        self.untraced(|dispatcher| service.on_message(&untraced.apply(message), dispatcher))
    }
}
