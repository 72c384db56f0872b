//! Traced messages at the boundary between accounts. Never lets a server publish an event on a subject that a user of
//! another account chose.
//!
//! With `allow_trace`, the message goes on with a generated reply subject as its destination, which leads the events of
//! further servers back through the import. Without it, a dry run ends at the boundary, and any other message goes on
//! with tracing disabled.

use std::sync::Arc;

use natterjack_auth::account::Responses;

use super::request::{DEST, DISABLED, destinations, mentions_tracing};
use super::{Rewritten, Trace};
use crate::account::Account;
use crate::account::imports::Service;
use crate::account::responses::PendingRequest;
use crate::router::Encoded;
use crate::router::dispatcher::Dispatcher;
use crate::router::imports::ImportedSub;
use crate::router::message::Routed;
use crate::router::sub::{Sub, Target};

/// The state of a message's trace while the message is in another account.
#[derive(Debug)]
pub(crate) enum Crossing {
    /// The message has no trace and names no destination.
    Untraced,
    /// A dry run stops at this boundary.
    Stopped,
    /// The message continues with tracing disabled. Holds the suspended trace, if any.
    Disabled(Option<Box<Trace>>),
    /// The trace continues.
    Continued {
        /// The destination in the other account.
        inner: Vec<u8>,
        /// The destination in this account.
        outer: Vec<u8>,
        /// Egresses to other servers before the boundary.
        hops: usize,
    },
}

impl Crossing {
    /// The destination header for the other account, if it changes.
    pub(crate) fn dest(&self) -> Option<&[u8]> {
        match self {
            Self::Untraced | Self::Stopped => None,
            Self::Disabled(_) => Some(DISABLED),
            Self::Continued { inner, .. } => Some(inner),
        }
    }

    /// The published message as a stream of the other account must store it, if the trace does not reach that stream.
    pub(crate) fn stored(&self, headers_len: usize, body: &[u8]) -> Option<Rewritten> {
        let (headers, payload) = body.split_at_checked(headers_len)?;
        matches!(self, Self::Disabled(_)).then(|| Rewritten::new(headers, payload, DEST, DISABLED))
    }
}

impl Dispatcher {
    /// Carries the trace of a request on `from` across the import of `service`, which receives it on `to`.
    #[inline]
    pub(crate) fn enter_service(
        &mut self,
        service: &Service,
        message: &Routed<'_>,
        from: &[u8],
        to: &[u8],
    ) -> Crossing {
        if let Some(trace) = &self.trace {
            trace.report.service_import(&service.exporter.name, from, to);
            return self.enter_account(&service.exporter, service.import.allow_trace);
        }
        let headers = message.headers();
        if !headers.is_empty() && mentions_tracing(headers) && destinations(headers).next().is_some() {
            Crossing::Disabled(None)
        } else {
            Crossing::Untraced
        }
    }

    fn enter_account(&mut self, account: &Account, allow_trace: bool) -> Crossing {
        match &mut self.trace {
            None => Crossing::Untraced,
            Some(trace) if allow_trace => {
                let inner = account.add_pending_request(PendingRequest::new(
                    &self.account,
                    &trace.dest,
                    Responses::Stream,
                    0,
                ));
                Crossing::Continued {
                    outer: std::mem::replace(&mut trace.dest, inner.clone()),
                    inner,
                    hops: trace.report.hops(),
                }
            }
            Some(trace) if trace.is_dry_run => Crossing::Stopped,
            Some(_) => Crossing::Disabled(self.trace.take()),
        }
    }

    /// Resumes the trace after the message was routed in `account`, with `reply` as its reply subject there.
    #[inline]
    pub(crate) fn leave_account(&mut self, crossing: Crossing, account: &Account, reply: Option<&[u8]>) {
        match (crossing, &mut self.trace) {
            (Crossing::Disabled(suspended), trace) => *trace = suspended,
            (Crossing::Continued { inner, outer, hops }, Some(trace)) => {
                trace.dest = outer;
                // The other account could publish through these subjects, so they stay open only if they are needed.
                if trace.report.hops() == hops {
                    account.responses.remove(&inner);
                }
                if let Some(reply) = reply.filter(|_| trace.is_dry_run) {
                    account.responses.remove(reply);
                }
            }
            _ => {}
        }
    }

    /// Delivers a service's traced response. Its trace ends at the requester's account.
    #[cold]
    pub(crate) fn forward_response_traced(&mut self, message: &Routed<'_>, to: &[u8]) -> bool {
        let (Some(trace), Some(request)) = (&self.trace, self.account.responses.get(to)) else {
            return message.from.is_some();
        };
        trace
            .report
            .service_import(&request.account.name, to, &request.reply);
        if trace.is_dry_run {
            return true;
        }
        let untraced = Rewritten::untraced(message);
        self.untraced(|dispatcher| dispatcher.forward_response(&untraced.apply(message), to))
    }

    /// Delivers a traced message through a stream import.
    #[cold]
    pub(crate) fn deliver_imported_traced(
        &mut self,
        imported: &ImportedSub,
        shadow: &Sub,
        message: &Routed<'_>,
        to: &[u8],
        encoded: &mut Encoded,
    ) -> bool {
        // A message that came through a service import is not exported again.
        let (Some(trace), None) = (&self.trace, message.import_path) else {
            return false;
        };
        let import = &imported.import.import;
        trace
            .report
            .stream_export(&imported.importer, &import.local_subject(to));
        let mut deliver = |dispatcher: &mut Self, message: &Routed<'_>| {
            dispatcher.deliver_imported(imported, shadow, message, to, encoded)
        };
        match &imported.sub.target {
            _ if trace.is_dry_run && !import.allow_trace => true,
            Target::Leaf(remote) => {
                let account = Arc::clone(&remote.leaf.account);
                let crossing = self.enter_account(&account, import.allow_trace);
                let dest = crossing.dest().unwrap_or(DISABLED);
                let changed = Rewritten::new(message.headers(), message.payload(), DEST, dest);
                let delivered = deliver(self, &changed.apply(message));
                self.leave_account(crossing, &account, None);
                delivered
            }
            _ if import.allow_trace => deliver(self, message),
            // A stream would store the destination, and later send it to other servers in its own account.
            Target::Service(_) => {
                self.untraced(|dispatcher| deliver(dispatcher, &Rewritten::untraced(message).apply(message)))
            }
            _ => self.untraced(|dispatcher| deliver(dispatcher, message)),
        }
    }
}
