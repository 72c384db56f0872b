//! Routing between accounts: requests through service imports, their responses, and messages through stream imports. A
//! message continues on a dispatcher for the other account, which the first dispatcher owns.

use std::sync::Arc;

use bytes::Bytes;
use natterjack_auth::account::Responses;
use natterjack_jsapi::advisory::ClientInfo;
use natterjack_proto::headers::{self, Headers};

use super::Encoded;
use super::imported_copy::ImportedCopy;
use super::lane::{Lane, Mapped};
use super::latency::{self, Timed};
use super::message::{Routed, Via};
use super::request_info::{asker, request_info, with_asker};
use super::sub::{Sub, SubRef, Target};
use super::trace::Crossing;
use crate::account::Account;
use crate::account::answers::Expected;
use crate::account::imports::{Service, Stream};
use crate::mqtt;

/// Header that describes the requester to a service.
pub(crate) const ASKER: &str = "Nats-Request-Info";
/// Prefix of ack subjects, which have their own import.
const ACK: &[u8] = b"$JS.ACK.";
/// Maximum number of imports that a message may pass through.
const PASSED_MAX: usize = 64;

/// A subscription target in another account.
#[derive(Debug)]
pub(crate) enum Across {
    /// A service of another account.
    Request(Arc<Service>),
    /// The requester that waits for a response.
    Answer,
    /// A subscription in another account.
    Stream(ImportedSub),
}

/// A subscription that receives another account's messages through a stream import.
#[derive(Debug)]
pub(crate) struct ImportedSub {
    pub(crate) import: Arc<Stream>,
    /// Account of the subscription.
    pub(crate) importer: Arc<str>,
    pub(crate) sub: Arc<Sub>,
}

/// The chain of imports through which a message came from another account.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ImportPath<'a> {
    /// The requested service; `None` for a response.
    service: Option<&'a Service>,
    /// The requester, as the first service saw it.
    asker: Option<&'a ClientInfo>,
    /// Previous import.
    before: Option<&'a Self>,
    /// The message as originally published: the header length, and headers plus payload.
    headers_len: usize,
    body: &'a [u8],
    shared: Option<&'a Bytes>,
}

impl ImportPath<'_> {
    /// Whether importing `service` would create a cycle, or exceed the depth limit.
    fn repeats(&self, service: &Service) -> bool {
        let mut at = Some(self);
        let mut passed = 0;
        while let Some(crossed) = at {
            let is_same = |other: &Service| {
                Arc::ptr_eq(&other.exporter, &service.exporter)
                    && other.import.export == service.import.export
            };
            passed += 1;
            if crossed.service.is_some_and(is_same) || passed > PASSED_MAX {
                return true;
            }
            at = crossed.before;
        }
        false
    }
}

/// The [`ImportPath`] of a deferred message, without the chain of imports. A cycle is detected on its next iteration.
#[derive(Debug)]
pub(super) struct OwnedImportPath {
    asker: Option<ClientInfo>,
    headers_len: usize,
    body: Box<[u8]>,
}

impl OwnedImportPath {
    pub(super) fn new(path: &ImportPath<'_>) -> Self {
        Self {
            asker: path.asker.cloned(),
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
            asker: self.asker.as_ref(),
            before: None,
            headers_len: self.headers_len,
            body: &self.body,
            shared: None,
        }
    }
}

/// A message's subject in the importing account, with its encoded forms there.
#[derive(Debug)]
pub(super) struct Renamed {
    stream: Arc<Stream>,
    subject: Vec<u8>,
    encoded: Encoded,
}

fn wants_answer(reply: Option<&[u8]>) -> Option<&[u8]> {
    reply.filter(|reply| !reply.is_empty())
}

impl Lane {
    /// Runs `route` with the dispatcher for `account`. Backpressure and stalls propagate to this dispatcher.
    pub(super) fn in_account<T>(&mut self, account: &Arc<Account>, route: impl FnOnce(&mut Self) -> T) -> T {
        let known = self
            .others
            .iter()
            .position(|lane| Arc::ptr_eq(&lane.account, account));
        let mut lane = match known {
            Some(at) => self.others.swap_remove(at),
            None => Self::new(&self.server, account),
        };
        lane.trace = self.trace.take();
        let done = route(&mut lane);
        self.trace = lane.trace.take();
        if let Some(gate) = lane.gate.take() {
            self.wait_at(&gate);
        }
        if let Some(conn) = lane.take_stalled() {
            self.stall(&conn);
        }
        self.others.push(lane);
        done
    }

    /// Delivers `message`, which was routed on `to`, to another account.
    pub(super) fn hand_across(
        &mut self,
        sub: &Sub,
        across: &Across,
        message: &Routed<'_>,
        to: &[u8],
        encoded: &mut Encoded,
    ) -> bool {
        match across {
            Across::Request(service) => self.ask(service, message, to),
            Across::Answer if self.trace.is_some() => self.answer_traced(message, to),
            Across::Stream(imported) if self.trace.is_some() => {
                self.hear_traced(imported, sub, message, to, encoded)
            }
            Across::Answer => self.answer(message, to),
            Across::Stream(imported) => self.hear(imported, sub, message, to, encoded),
        }
    }

    /// Whether JetStream requests on `to` are answered by this server, or by another cluster through the account's own
    /// subjects.
    fn has_jetstream(&mut self, to: &[u8]) -> bool {
        let is_far = |sub: &SubRef| matches!(sub.0.target, Target::Gateway(_));
        self.server.jetstream().is_some() || self.matches(to).plain.iter().any(is_far)
    }

    /// Sends a request to the service of another account.
    fn ask(&mut self, service: &Arc<Service>, message: &Routed<'_>, to: &[u8]) -> bool {
        if service.replaces_jetstream && self.has_jetstream(to) {
            return false;
        }
        // Only the requester's server applies service imports.
        if message.is_from_peer() || message.crossed.is_some_and(|crossed| crossed.repeats(service)) {
            return false;
        }
        let import = &service.import;
        let there = import.target(to);
        let mappings = service.exporter.mappings();
        let mapped = mappings.map_or(Mapped::Unchanged, |mappings| self.map(&mappings, &there));
        // The import's transform may yield an empty subject.
        let Some(there) = mapped.subject(there).filter(|there| !there.is_empty()) else {
            return true;
        };
        let before = message.crossed;
        let first = before.and_then(|crossed| crossed.asker);
        let asker = match first {
            None => asker(&self.server, &self.account, message, service),
            Some(first) => ClientInfo {
                svc: self.account.name.to_string(),
                ..first.clone()
            },
        };
        let crossing = self.enter_service(service, message, to, &there);
        if matches!(crossing, Crossing::Stopped) {
            return false;
        }
        let info = request_info(&self.server, &asker, message.from.map(Arc::as_ref));
        let (headers_len, body) = with_asker(message, &info, crossing.dest());
        let reply = self.expect(service, message, &asker);
        let mut crossed = ImportPath {
            service: Some(service),
            asker: Some(&asker),
            before,
            headers_len: before.map_or(message.headers_len, |crossed| crossed.headers_len),
            body: before.map_or(message.body, |crossed| crossed.body),
            shared: before.map_or(message.shared, |crossed| crossed.shared),
        };
        let stored = crossing.stored(crossed.headers_len, crossed.body);
        if let Some(stored) = &stored {
            (crossed.headers_len, crossed.body, crossed.shared) = (stored.headers_len, &stored.body, None);
        }
        let request = Routed {
            subject: if *message.subject == *to {
                &there
            } else {
                message.subject
            },
            reply: reply.as_deref(),
            far_reply: None,
            headers_len,
            body: &body,
            shared: None,
            from: message.from,
            groups: None,
            via: message.via,
            crossed: Some(&crossed),
            is_on_behalf: false,
        };
        let taken = self.in_account(&service.exporter, |lane| {
            mqtt::store_imported(lane, &there, &request);
            lane.route_to(&there, None, &request)
        });
        if let (false, Some(reply)) = (taken, &reply)
            && let Some(timed) = service.exporter.answers.forget(reply)
        {
            self.in_account(&service.exporter, |lane| timed.tell(lane, latency::UNAVAILABLE));
        }
        self.leave_account(crossing, &service.exporter, reply.as_deref());
        taken
    }

    /// Registers the request in the exporting account, and returns the reply subject for the service.
    fn expect(&mut self, service: &Service, message: &Routed<'_>, asker: &ClientInfo) -> Option<Vec<u8>> {
        let import = &service.import;
        let latency = import.latency.as_ref();
        let timed = latency.and_then(|latency| Timed::new(latency, message, asker, self.random()));
        let Some(reply) = wants_answer(message.reply) else {
            if let Some(timed) = timed {
                self.in_account(&service.exporter, |lane| {
                    timed.tell(lane, latency::BAD_REQUEST);
                });
            }
            return None;
        };
        if reply.starts_with(ACK) {
            return Some(reply.to_vec());
        }
        let mut expected = Expected::new(&self.account, reply, import.responses, import.threshold_ns);
        expected.timed = timed.filter(|_| import.responses == Responses::Single);
        if let Some(timed) = &mut expected.timed {
            timed.is_heard = self.account.has_interest(reply, None);
        }
        let is_timed = expected.timed.is_some();
        let reply = service.exporter.expect(expected);
        if is_timed {
            latency::watch(&self.server, &service.exporter);
        }
        Some(reply)
    }

    /// Delivers a response to its requester.
    pub(super) fn answer(&mut self, message: &Routed<'_>, to: &[u8]) -> bool {
        if message.from.is_none() && self.take_responder(message, to) {
            return true;
        }
        let Some(expected) = self.account.answers.take(to, message.body.is_empty()) else {
            // A late response is dropped without an error for the service.
            return message.from.is_some();
        };
        // A response may itself have a reply subject.
        let reply = match wants_answer(message.reply) {
            Some(reply) if !reply.starts_with(ACK) => {
                let back = Expected::new(&self.account, reply, expected.responses, expected.threshold_ns());
                Some(expected.account.expect(back))
            }
            reply => reply.map(<[u8]>::to_vec),
        };
        let crossed = ImportPath {
            service: None,
            asker: None,
            before: None,
            headers_len: message.headers_len,
            body: message.body,
            shared: message.shared,
        };
        let answer = Routed {
            subject: if *message.subject == *to {
                &expected.reply
            } else {
                message.subject
            },
            reply: reply.as_deref(),
            far_reply: None,
            groups: None,
            // In the requester's account the response is a new message, which may be forwarded to any server.
            via: Via::Here,
            crossed: Some(&crossed),
            ..*message
        };
        let taken = self.in_account(&expected.account, |lane| {
            lane.route_once_to(&expected.reply, &answer)
        });
        if !taken {
            self.account.answers.forget(to);
            if let Some(reply) = &reply {
                expected.account.answers.forget(reply);
            }
        }
        if let Some(mut timed) = expected.timed {
            // The requester has stopped waiting.
            let is_given_up = timed.is_heard && !taken;
            if let Some(conn) = message.from.filter(|_| !is_given_up) {
                timed.responder = Some(latency::responder(&self.server, conn));
            }
            timed.tell(
                self,
                if is_given_up {
                    latency::GIVEN_UP
                } else {
                    latency::OK
                },
            );
        }
        taken || message.from.is_some()
    }

    /// Delivers a message through a stream import to a subscription in another account.
    pub(super) fn hear(
        &mut self,
        imported: &ImportedSub,
        shadow: &Sub,
        message: &Routed<'_>,
        to: &[u8],
        encoded: &mut Encoded,
    ) -> bool {
        let ImportedSub {
            import: stream,
            sub: of,
            ..
        } = imported;
        // A message that came through a service import is not exported again.
        if message.crossed.is_some() {
            return false;
        }
        let known = encoded.renamed.take();
        let mut renamed = known
            .filter(|renamed| Arc::ptr_eq(&renamed.stream, stream))
            .unwrap_or_else(|| {
                Box::new(Renamed {
                    stream: Arc::clone(stream),
                    subject: stream.import.local_subject(to).into_owned(),
                    encoded: Encoded::default(),
                })
            });
        let Renamed {
            subject,
            encoded: inner,
            ..
        } = &mut *renamed;
        let subject: &[u8] = subject;
        let heard = message.renamed(to, subject);
        let taken = match &of.target {
            Target::Client(conn) => {
                let outcome = self.hand_to_client(of, conn, &heard, subject, inner);
                if let Some(trace) = &self.trace {
                    trace.delivered(conn, shadow, outcome);
                }
                outcome.is_ok()
            }
            Target::Service(service) if self.trace.is_some() => self.hand_traced(service, &heard),
            Target::Service(service) => service.on_message(&heard, self),
            Target::Mqtt(client) => self.hand_to_mqtt(of, client, &heard, subject),
            Target::Leaf(remote) => {
                // In another account, the message may go back to the leaf node that sent it.
                let via = match heard.via {
                    Via::Route { .. } => Via::Route { origin: None },
                    _ => Via::Here,
                };
                let heard = Routed { via, ..heard };
                remote.leaf.takes(subject, of.queue.as_deref(), &heard) && {
                    let at = ImportedCopy::place(&mut encoded.imported, stream, &remote.leaf);
                    encoded.imported[at].add(of.queue.as_deref());
                    if self.trace.is_some() {
                        // Send now, since only here does the message have the trace headers for the importing account.
                        encoded.imported[at].send(self, to, message);
                    }
                    true
                }
            }
            Target::Route(_) | Target::Gateway(_) | Target::Across(_) => false,
        };
        encoded.renamed = Some(renamed);
        taken
    }
}

impl Routed<'_> {
    /// Calls `handle` with the message without `Nats-Request-Info`, as streams store it and internal services read it.
    pub(super) fn without_asker<T>(&self, take: impl FnOnce(&Routed<'_>) -> T) -> T {
        if let Some(crossed) = self.crossed {
            return take(&Routed {
                headers_len: crossed.headers_len,
                body: crossed.body,
                shared: crossed.shared,
                ..*self
            });
        }
        if Headers::new(self.headers()).get(ASKER).is_none() {
            return take(self);
        }
        let mut body = Vec::with_capacity(self.body.len());
        Headers::new(self.headers()).copy_without(&mut body, |name| name == ASKER.as_bytes());
        let is_empty = body.len() == headers::VERSION_LINE.len();
        if is_empty {
            body.clear();
        } else {
            headers::finish(&mut body);
        }
        let headers_len = body.len();
        body.extend_from_slice(self.payload());
        take(&Routed {
            headers_len,
            body: &body,
            shared: None,
            is_on_behalf: true,
            ..*self
        })
    }
}

#[cfg(test)]
mod tests;
