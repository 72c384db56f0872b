//! Traced messages on routes, gateways and leaf node connections, in both directions. Never sends a dry run to a server
//! that is known to deliver it.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use natterjack_auth::access;
use natterjack_text::go::quote;

use super::request::{HOP, destinations};
use super::{Action, Ingress, Rewritten, Trace, Undelivered};
use crate::conn::Conn;
use crate::link::leaf::link::Leaf;
use crate::link::route::link::Route;
use crate::link::send_protocol;
use crate::router::dispatcher::Dispatcher;
use crate::router::message::{Routed, Via};
use crate::router::sub::{Sub, Target};
use crate::router::{ACK_PREFIX, NextHop};

/// First version of the protocol between servers that has tracing (nats-server 2.11).
const PROTOCOL_MIN: u8 = 3;

/// Whether a server that speaks `protocol` traces messages.
pub(crate) fn supports_tracing(protocol: impl Into<i128>) -> bool {
    protocol.into() >= PROTOCOL_MIN.into()
}

/// The connection on which another server's message arrives.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Link<'a> {
    Route(&'a Route),
    Gateway { conn: &'a Conn, server_name: &'a str },
    Leaf(&'a Leaf),
}

impl<'a> Link<'a> {
    fn ingress(self, subject: &'a [u8], message: &Routed<'a>) -> Ingress<'a> {
        let (conn, server_name) = match self {
            Self::Route(route) => (&*route.conn, &*route.remote_name),
            Self::Gateway { conn, server_name } => (conn, server_name),
            Self::Leaf(leaf) => (&*leaf.conn, &*leaf.remote_name),
        };
        Ingress {
            conn,
            server_name,
            subject,
            headers: message.headers(),
            size: message.body.len(),
        }
    }
}

impl Trace {
    /// Records an egress to `next_hop`, and returns the hop number of that server.
    fn add_hop(&self, next_hop: &NextHop, error: Option<Undelivered>) -> String {
        let number = self.report.hops() + 1;
        let hop = if self.hop.is_empty() {
            number.to_string()
        } else {
            format!("{}.{number}", self.hop)
        };
        let (name, account) = match next_hop {
            NextHop::Route(route) => (&route.remote_name, None),
            NextHop::Gateway(gateway) => (&gateway.remote_name, None),
            NextHop::Leaf(leaf) => (&leaf.remote_name, Some(&*leaf.account.name)),
        };
        self.report
            .server_egress(next_hop.conn(), name, &hop, account, error);
        hop
    }
}

impl Dispatcher {
    /// Routes a message that another server sent on `subject` to the subscribers of `to`, which a mapping may have
    /// changed.
    #[inline]
    pub(crate) fn route_inbound(&mut self, link: Link<'_>, subject: &[u8], to: &[u8], message: &Routed<'_>) {
        if matches!(link, Link::Leaf(_)) && !message.may_be_renamed(subject, to) {
            return;
        }
        if message.headers_len > 0 && self.may_be_traced(message.headers()) {
            self.route_inbound_traced(link, subject, to, message);
        } else {
            self.route_received(to, message);
        }
    }

    #[cold]
    fn route_inbound_traced(&mut self, link: Link<'_>, subject: &[u8], to: &[u8], message: &Routed<'_>) {
        let may_publish = |dest: &[u8]| match link {
            Link::Route(route) => route.allows(access::Action::Publish, dest, None),
            Link::Gateway { .. } => true,
            Link::Leaf(leaf) => leaf.rules.may_receive(dest),
        };
        let ingress = link.ingress(subject, message);
        let action = if !message.reply.is_some_and(|reply| reply.starts_with(ACK_PREFIX)) {
            self.begin_trace(&ingress, &may_publish)
        } else if destinations(ingress.headers).all(|dest| self.allows_dest(dest, &may_publish)) {
            // A consumer delivers the headers that were stored. Acting on them could drop the message at every attempt.
            Action::Route
        } else {
            Action::Disable
        };
        match action {
            Action::Route => {
                if let Some(trace) = self.trace.as_ref().filter(|_| subject != to) {
                    trace.report.mapping(to);
                }
                self.route_received(to, message);
                if let Some(trace) = self.trace.take() {
                    trace.send(self);
                }
            }
            Action::Disable => {
                self.route_received(to, &Rewritten::untraced(message).apply(message));
            }
            Action::Drop => {}
            // The connection stays open: the other server has only passed on a header that one of its clients set.
            Action::Deny(dest) => {
                let dest = quote(&dest);
                tracing::error!("{} - Publish Violation - Subject {dest}", ingress.conn.label());
                if let Link::Leaf(leaf) = link {
                    send_protocol(
                        &leaf.conn,
                        format!("-ERR 'Permissions Violation for Publish to {dest}'\r\n").as_bytes(),
                    );
                }
            }
        }
    }

    /// Sends the traced `message` to another server, with that server's hop number.
    #[cold]
    pub(crate) fn forward_traced(
        &mut self,
        to: &[u8],
        next_hop: &NextHop,
        queues: &[u8],
        message: &Routed<'_>,
    ) {
        let Some(trace) = &self.trace else {
            return;
        };
        let error = match next_hop.conn() {
            conn if conn.is_closed() => Some(Undelivered::ClientClosed),
            conn if conn.supports_tracing.load(Ordering::Relaxed) => None,
            _ if trace.is_dry_run => Some(Undelivered::DryRunUnsupported),
            _ => Some(Undelivered::TracingUnsupported),
        };
        let hop = trace.add_hop(next_hop, error);
        if matches!(error, None | Some(Undelivered::TracingUnsupported)) {
            let numbered = Rewritten::new(message.headers(), message.payload(), HOP, hop.as_bytes());
            self.untraced(|dispatcher| dispatcher.forward(to, next_hop, queues, &numbered.apply(message)));
        }
    }

    /// Adds an egress error to the trace if permissions keep `message` from `sub`, the interest of another server.
    #[cold]
    pub(crate) fn trace_denied(&mut self, sub: &Sub, to: &[u8], message: &Routed<'_>) {
        let (next_hop, error) = match &sub.target {
            // Another member of the group gets the message instead.
            _ if sub.queue.is_some() => return,
            Target::Route(remote)
                if message.is_for_routes() && !remote.route.allows(access::Action::Deliver, to, None) =>
            {
                (
                    NextHop::Route(Arc::clone(&remote.route)),
                    Undelivered::SubscriptionDenied,
                )
            }
            Target::Leaf(remote) if !remote.leaf.rules.may_send(to, None) => match message.via {
                Via::Leaf(from) if Arc::ptr_eq(from, &remote.leaf) => return,
                Via::Route { .. } if remote.leaf.is_spoke => return,
                _ if !remote.leaf.is_spoke && !remote.leaf.conn.may_receive(to, to, None) => (
                    NextHop::Leaf(Arc::clone(&remote.leaf)),
                    Undelivered::SubscriptionDenied,
                ),
                _ => (
                    NextHop::Leaf(Arc::clone(&remote.leaf)),
                    Undelivered::PublishDenied,
                ),
            },
            _ => return,
        };
        if let Some(trace) = &mut self.trace
            && !trace.denied.contains(&next_hop.conn().id)
        {
            trace.denied.push(next_hop.conn().id);
            trace.add_hop(&next_hop, Some(error));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tracing_begins_with_protocol_3() {
        assert_eq!([0, 2, 3, 4].map(supports_tracing), [false, false, true, true]);
    }
}
