//! Routing between accounts: requests through service imports, their responses, and messages through stream imports. A
//! message continues on a dispatcher for the other account, which the first dispatcher owns.

pub(super) mod leaf_copy;

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use natterjack_auth::account::Responses;
use natterjack_jsapi::advisory::ClientInfo;
use natterjack_proto::headers::{self, Headers};

use self::leaf_copy::ImportedCopy;
use super::Encoded;
use super::dispatcher::{Dispatcher, Mapped};
use super::latency::{self, LatencySample};
use super::message::{Role, Routed, Via};
use super::request_info::{request_info, requester_info, with_request_info};
use super::sub::{Sub, SubRef, Target};
use super::trace::Crossing;
use crate::account::Account;
use crate::account::imports::{Service, Stream};
use crate::account::responses::PendingRequest;
use crate::mqtt::from_nats::store_forwarded;

/// Header that describes the requester to a service.
pub(crate) const REQUEST_INFO_HEADER: &str = "Nats-Request-Info";
/// Prefix of ack subjects, which have their own import.
const ACK: &[u8] = b"$JS.ACK.";
/// Maximum number of imports that a message may pass through.
const IMPORT_DEPTH_MAX: usize = 64;

/// A subscription target in another account.
#[derive(Debug)]
pub enum ImportTarget {
    /// A service of another account.
    Request(Arc<Service>),
    /// The requester that waits for a response.
    Response,
    /// A subscription in another account.
    Stream(ImportedSub),
}

/// A subscription that receives another account's messages through a stream import.
#[derive(Debug)]
pub struct ImportedSub {
    pub(crate) import: Arc<Stream>,
    /// Account of the subscription.
    pub(crate) importer: Arc<str>,
    pub sub: Arc<Sub>,
}

/// The chain of imports through which a message came from another account.
#[derive(Debug, Clone, Copy)]
pub struct ImportPath<'a> {
    /// The requested service; `None` for a response.
    service: Option<&'a Service>,
    /// The requester, as the first service saw it.
    requester: Option<&'a ClientInfo>,
    /// Previous import.
    previous: Option<&'a Self>,
    /// The message as originally published: the header length, and headers plus payload.
    headers_len: usize,
    body: &'a [u8],
    shared: Option<&'a Bytes>,
}

impl<'a> ImportPath<'a> {
    /// The path of `message` after it has passed through `service`.
    fn through(service: &'a Arc<Service>, requester: &'a ClientInfo, message: &Routed<'a>) -> Self {
        let previous = message.import_path;
        Self {
            service: Some(service),
            requester: Some(requester),
            previous,
            headers_len: previous.map_or(message.headers_len, |import_path| import_path.headers_len),
            body: previous.map_or(message.body, |import_path| import_path.body),
            shared: previous.map_or(message.shared, |import_path| import_path.shared),
        }
    }
}

impl ImportPath<'_> {
    /// Whether importing `service` would create a cycle, or exceed the depth limit.
    fn would_cycle(&self, service: &Service) -> bool {
        let mut at = Some(self);
        let mut depth = 0;
        while let Some(import_path) = at {
            let is_same = |other: &Service| {
                Arc::ptr_eq(&other.exporter, &service.exporter)
                    && other.import.export == service.import.export
            };
            depth += 1;
            if import_path.service.is_some_and(is_same) || depth > IMPORT_DEPTH_MAX {
                return true;
            }
            at = import_path.previous;
        }
        false
    }
}

/// The [`ImportPath`] of a deferred message, without the chain of imports. A cycle is detected on its next iteration.
#[derive(Debug)]
pub(super) struct OwnedImportPath {
    requester: Option<ClientInfo>,
    headers_len: usize,
    body: Box<[u8]>,
}

impl OwnedImportPath {
    pub(super) fn new(path: &ImportPath<'_>) -> Self {
        Self {
            requester: path.requester.cloned(),
            headers_len: path.headers_len,
            body: path.body.into(),
        }
    }

    /// Memory use, bytes.
    pub(super) fn size(&self) -> usize {
        size_of::<Self>() + self.body.len()
    }

    pub(super) fn path(&self) -> ImportPath<'_> {
        ImportPath {
            service: None,
            requester: self.requester.as_ref(),
            previous: None,
            headers_len: self.headers_len,
            body: &self.body,
            shared: None,
        }
    }
}

/// A message's subject in the importing account, with its encoded forms there.
#[derive(Debug)]
pub(super) struct ImportedMessage {
    stream: Arc<Stream>,
    subject: Vec<u8>,
    encoded: Encoded,
}

fn non_empty_reply(reply: Option<&[u8]>) -> Option<&[u8]> {
    reply.filter(|reply| !reply.is_empty())
}

impl Dispatcher {
    /// Runs `route` with the dispatcher for `account`. Backpressure and stalls propagate to this dispatcher.
    pub(super) fn in_account<T>(&mut self, account: &Arc<Account>, route: impl FnOnce(&mut Self) -> T) -> T {
        let cached = self
            .other_accounts
            .iter()
            .position(|dispatcher| Arc::ptr_eq(&dispatcher.account, account));
        let mut dispatcher = match cached {
            Some(at) => self.other_accounts.swap_remove(at),
            None => Self::new(&self.broker, account),
        };
        dispatcher.trace = self.trace.take();
        let result = route(&mut dispatcher);
        self.trace = dispatcher.trace.take();
        if let Some(backpressure) = dispatcher.backpressure.take() {
            self.set_backpressure(&backpressure);
        }
        if let Some(conn) = dispatcher.take_stalled() {
            self.set_stalled(&conn);
        }
        self.other_accounts.push(dispatcher);
        result
    }

    /// Delivers `message`, which was routed on `to`, to another account.
    pub(super) fn deliver_to_import(
        &mut self,
        sub: &Sub,
        target: &ImportTarget,
        message: &Routed<'_>,
        to: &[u8],
        encoded: &mut Encoded,
    ) -> bool {
        match target {
            ImportTarget::Request(service) => self.forward_request(service, message, to),
            ImportTarget::Response if self.trace.is_some() => self.forward_response_traced(message, to),
            ImportTarget::Stream(imported) if self.trace.is_some() => {
                self.deliver_imported_traced(imported, sub, message, to, encoded)
            }
            ImportTarget::Response => self.forward_response(message, to),
            ImportTarget::Stream(imported) => self.deliver_imported(imported, sub, message, to, encoded),
        }
    }

    /// Whether JetStream requests on `to` are answered by this server, or by another cluster through the account's own
    /// subjects.
    fn has_jetstream(&mut self, to: &[u8]) -> bool {
        let is_gateway = |sub: &SubRef| matches!(sub.0.target, Target::Gateway(_));
        self.broker.has_jetstream() || self.matches(to).plain.iter().any(is_gateway)
    }

    /// The subject in the exporting account of a request on `to`; `None` if the request is discarded.
    fn target_subject<'a>(&mut self, service: &'a Service, to: &'a [u8]) -> Option<Cow<'a, [u8]>> {
        let target = service.import.target(to);
        let mappings = service.exporter.mappings();
        let mapped = mappings.map_or(Mapped::Unchanged, |mappings| self.map(&mappings, &target));
        // The import's transform may yield an empty subject.
        mapped.subject(target).filter(|target| !target.is_empty())
    }

    /// Sends a request to the service of another account.
    fn forward_request(&mut self, service: &Arc<Service>, message: &Routed<'_>, to: &[u8]) -> bool {
        if message.role == Role::Reply || (service.replaces_jetstream && self.has_jetstream(to)) {
            return false;
        }
        // Only the requester's server applies service imports.
        let would_cycle = |path: &ImportPath<'_>| path.would_cycle(service);
        if message.is_from_route_or_gateway() || message.import_path.is_some_and(would_cycle) {
            return false;
        }
        let Some(target_subject) = self.target_subject(service, to) else {
            return true;
        };
        if !message.may_be_renamed(to, &target_subject) {
            return false;
        }
        let original = message.import_path.and_then(|path| path.requester);
        let requester = match original {
            None => requester_info(&self.broker, &self.account, message, service),
            Some(original) => ClientInfo {
                svc: self.account.name.to_string(),
                ..original.clone()
            },
        };
        let crossing = self.enter_service(service, message, to, &target_subject);
        if matches!(crossing, Crossing::Stopped) {
            return false;
        }
        let info = request_info(&self.broker, &requester, message.from.map(Arc::as_ref));
        let (headers_len, body) = with_request_info(message, &info, crossing.dest());
        let reply = self.create_service_reply(service, message, &requester);
        let mut import_path = ImportPath::through(service, &requester, message);
        let stored = crossing.stored(import_path.headers_len, import_path.body);
        if let Some(stored) = &stored {
            (import_path.headers_len, import_path.body, import_path.shared) =
                (stored.headers_len, &stored.body, None);
        }
        let request = Routed {
            subject: if *message.subject == *to {
                &target_subject
            } else {
                message.subject
            },
            reply: reply.as_deref(),
            gateway_reply: None,
            headers_len,
            body: &body,
            shared: None,
            from: message.from,
            groups: None,
            via: message.via,
            import_path: Some(&import_path),
            has_request_info: false,
            role: message.role_on(to),
        };
        let delivered = self.in_account(&service.exporter, |dispatcher| {
            store_forwarded(dispatcher, &target_subject, &request);
            dispatcher.route_to(&target_subject, None, &request)
        });
        if let (false, Some(reply)) = (delivered, &reply)
            && let Some(sample) = service.exporter.responses.remove(reply)
        {
            self.in_account(&service.exporter, |dispatcher| {
                sample.publish(dispatcher, latency::UNAVAILABLE)
            });
        }
        self.leave_account(crossing, &service.exporter, reply.as_deref());
        delivered
    }

    /// Registers the request in the exporting account, and returns the reply subject for the service.
    fn create_service_reply(
        &mut self,
        service: &Service,
        message: &Routed<'_>,
        requester: &ClientInfo,
    ) -> Option<Vec<u8>> {
        let import = &service.import;
        let latency = import.latency.as_ref();
        let sample =
            latency.and_then(|latency| LatencySample::new(latency, message, requester, self.random()));
        let Some(reply) = non_empty_reply(message.reply) else {
            if let Some(sample) = sample {
                self.in_account(&service.exporter, |dispatcher| {
                    sample.publish(dispatcher, latency::BAD_REQUEST);
                });
            }
            return None;
        };
        if reply.starts_with(ACK) {
            return Some(reply.to_vec());
        }
        let mut pending = PendingRequest::new(&self.account, reply, import.responses, import.threshold_ns);
        pending.latency = sample.filter(|_| import.responses == Responses::Single);
        if let Some(sample) = &mut pending.latency {
            sample.had_interest = self.account.has_interest(reply, None);
        }
        let is_tracked = pending.latency.is_some();
        let reply = service.exporter.add_pending_request(pending);
        if is_tracked {
            latency::spawn_timeout_monitor(&self.broker, &service.exporter);
        }
        Some(reply)
    }

    /// Delivers a response to its requester.
    pub(super) fn forward_response(&mut self, message: &Routed<'_>, to: &[u8]) -> bool {
        if message.from.is_none() && self.handle_responder_info(message, to) {
            return true;
        }
        let Some(pending) = self.account.responses.on_response(to, message.body.is_empty()) else {
            // A late response is dropped without an error for the service.
            return message.from.is_some();
        };
        // A response may itself have a reply subject.
        let reply = match non_empty_reply(message.reply) {
            Some(reply) if !reply.starts_with(ACK) => {
                let follow_up = PendingRequest::new(
                    &self.account,
                    reply,
                    pending.response_type,
                    pending.threshold_ns(),
                );
                Some(pending.account.add_pending_request(follow_up))
            }
            reply => reply.map(<[u8]>::to_vec),
        };
        let import_path = ImportPath {
            service: None,
            requester: None,
            previous: None,
            headers_len: message.headers_len,
            body: message.body,
            shared: message.shared,
        };
        let response = Routed {
            subject: if *message.subject == *to {
                &pending.reply
            } else {
                message.subject
            },
            reply: reply.as_deref(),
            gateway_reply: None,
            groups: None,
            // In the requester's account the response is a new message, which may be forwarded to any server.
            via: Via::Local,
            import_path: Some(&import_path),
            ..*message
        };
        let delivered = self.in_account(&pending.account, |dispatcher| {
            dispatcher.route_relayed(&pending.reply, &response)
        });
        if !delivered {
            self.account.responses.remove(to);
            if let Some(reply) = &reply {
                pending.account.responses.remove(reply);
            }
        }
        if let Some(mut sample) = pending.latency {
            // The requester has stopped waiting.
            let is_abandoned = sample.had_interest && !delivered;
            if let Some(conn) = message.from.filter(|_| !is_abandoned) {
                sample.responder = Some(latency::responder(&self.broker, conn));
            }
            sample.publish(
                self,
                if is_abandoned {
                    latency::REQUEST_TIMEOUT
                } else {
                    latency::OK
                },
            );
        }
        delivered || message.from.is_some()
    }

    /// Delivers a message through a stream import to a subscription in another account.
    pub(super) fn deliver_imported(
        &mut self,
        imported: &ImportedSub,
        shadow: &Sub,
        message: &Routed<'_>,
        to: &[u8],
        encoded: &mut Encoded,
    ) -> bool {
        let ImportedSub {
            import: stream,
            sub: local_sub,
            ..
        } = imported;
        // A message that came through a service import is not exported again.
        if message.import_path.is_some() {
            return false;
        }
        let cached = encoded.imported_message.take();
        let mut imported_message = cached
            .filter(|imported_message| Arc::ptr_eq(&imported_message.stream, stream))
            .unwrap_or_else(|| {
                Box::new(ImportedMessage {
                    stream: Arc::clone(stream),
                    subject: stream.import.local_subject(to).into_owned(),
                    encoded: Encoded::default(),
                })
            });
        // The import's transform has exceeded the length of a subject.
        if imported_message.subject.is_empty() {
            return false;
        }
        let ImportedMessage {
            subject,
            encoded: inner,
            ..
        } = &mut *imported_message;
        let subject: &[u8] = subject;
        let local_message = message.with_subject(to, subject);
        let delivered = match &local_sub.target {
            Target::Service(_) | Target::Leaf(_) if !message.may_be_renamed(to, subject) => false,
            Target::Client(conn) => {
                let outcome = self.deliver_to_client(local_sub, conn, &local_message, subject, inner);
                if let Some(trace) = &self.trace {
                    trace.delivered(conn, shadow, outcome);
                }
                outcome.is_ok()
            }
            Target::Service(service) if self.trace.is_some() => self.deliver_traced(service, &local_message),
            Target::Service(service) => service.on_message(&local_message, self),
            Target::Mqtt(client) => self.deliver_to_mqtt(local_sub, client, &local_message, subject),
            Target::Leaf(remote) => {
                // In another account, the message may go back to the leaf node that sent it.
                let via = match local_message.via {
                    Via::Route { .. } => Via::Route { origin: None },
                    _ => Via::Local,
                };
                let local_message = Routed { via, ..local_message };
                remote
                    .leaf
                    .should_forward(subject, local_sub.queue.as_deref(), &local_message)
                    && {
                        let at = ImportedCopy::find_or_insert(&mut encoded.imported, stream, &remote.leaf);
                        encoded.imported[at].add(local_sub.queue.as_deref());
                        if self.trace.is_some() {
                            // Send now, since only here does the message have the trace headers for the importing account.
                            encoded.imported[at].send(self, to, message);
                        }
                        true
                    }
            }
            Target::Route(_) | Target::Gateway(_) | Target::Import(_) => false,
        };
        encoded.imported_message = Some(imported_message);
        delivered
    }
}

impl Routed<'_> {
    /// Calls `handle` with the message without `Nats-Request-Info`, as streams store it and internal services read it.
    pub(super) fn without_request_info<T>(&self, handle: impl FnOnce(&Routed<'_>) -> T) -> T {
        if let Some(import_path) = self.import_path {
            return handle(&Routed {
                headers_len: import_path.headers_len,
                body: import_path.body,
                shared: import_path.shared,
                ..*self
            });
        }
        if Headers::new(self.headers()).get(REQUEST_INFO_HEADER).is_none() {
            return handle(self);
        }
        let mut body = Vec::with_capacity(self.body.len());
        Headers::new(self.headers()).copy_without(&mut body, |name| name == REQUEST_INFO_HEADER.as_bytes());
        let is_empty = body.len() == headers::VERSION_LINE.len();
        if is_empty {
            body.clear();
        } else {
            headers::finish(&mut body);
        }
        let headers_len = body.len();
        body.extend_from_slice(self.payload());
        handle(&Routed {
            headers_len,
            body: &body,
            shared: None,
            has_request_info: true,
            ..*self
        })
    }
}

#[cfg(test)]
mod tests;
