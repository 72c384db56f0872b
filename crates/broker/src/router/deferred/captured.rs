//! Routes a message whose reply subject is an [`AckReply`]. Like any publish that expects an ack, it is deferred during
//! a leader change. Only streams, and the servers on the way to them, see that reply subject.

use super::{Deferral, defer};
use crate::mqtt::capture::AckReply;
use crate::router::dispatcher::Dispatcher;
use crate::router::message::Routed;
use crate::router::sub::Target;
use crate::router::{Encoded, NextHop};

impl Dispatcher {
    /// Like [`Self::route_to`], for a message from another server.
    #[inline]
    pub(in crate::router) fn route_received(&mut self, to: &[u8], message: &Routed<'_>) {
        match message.reply.and_then(AckReply::parse) {
            Some(ack) if message.is_from_route_or_gateway() && *message.subject == *to => {
                self.route_captured(message, ack)
            }
            _ => {
                self.route_to(to, None, message);
            }
        }
    }

    /// Like [`Self::route`], with `ack` as the reply subject if there is one.
    #[inline]
    pub fn route_with_ack(&mut self, message: &Routed<'_>, ack: Option<AckReply<'_>>) {
        let Some(ack) = ack else {
            self.route(message);
            return;
        };
        let subject = ack.subject();
        let reply = Some(subject.as_bytes());
        self.route_captured(&Routed { reply, ..*message }, ack);
    }

    /// Routes or defers `message`, whose reply subject is `ack`.
    fn route_captured(&mut self, message: &Routed<'_>, ack: AckReply<'_>) {
        let matched = self.matches(message.subject);
        let deferrals = &self.account.deferrals;
        let may_defer = deferrals.is_active() && message.is_for_routes() && self.trace.is_none();
        if !may_defer || defer(&mut deferrals.state.lock(), message, &matched) != Deferral::Queued {
            self.deliver_captured(message, ack);
        }
    }

    pub(super) fn deliver_captured(&mut self, message: &Routed<'_>, ack: AckReply<'_>) {
        let (to, reply) = (message.subject, ack.visible());
        let visible = &Routed {
            reply: reply.as_deref().map(str::as_bytes),
            gateway_reply: None,
            ..*message
        };
        let (matched, mut encoded) = (self.matches(to), Encoded::default());
        for sub in &matched.plain {
            if matches!(
                sub.0.target,
                Target::Service(_) | Target::Route(_) | Target::Gateway(_)
            ) {
                self.deliver_to_sub(&sub.0, message, to, &mut encoded);
            } else if !ack.is_repeat {
                self.deliver_to_sub(&sub.0, visible, to, &mut encoded);
            }
        }
        for queue in matched.queues.iter().filter(|_| !ack.is_repeat) {
            if message.groups.is_none_or(|groups| groups.contains(&queue.name)) {
                self.deliver_to_queue(queue, visible, to, &mut encoded);
            }
        }
        for receiver in &encoded.remote_receivers {
            let is_leaf = matches!(receiver.next_hop, NextHop::Leaf(_));
            let copy = if is_leaf { visible } else { message };
            self.forward(to, &receiver.next_hop, &receiver.queues, copy);
        }
        for copy in &mut encoded.imported {
            copy.send(self, to, visible);
        }
    }
}
