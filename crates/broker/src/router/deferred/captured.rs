//! Routes a message whose reply subject is an [`AckReply`]. Like any publish that expects an ack, it is deferred during
//! a leader change. Only streams, and the servers on the way to them, see that reply subject.

use super::{Deferral, defer};
use crate::mqtt::capture::AckReply;
use crate::router::dispatcher::Dispatcher;
use crate::router::message::Routed;
use crate::router::relay::is_relay;
use crate::router::sub::{Sub, Target};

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
        if !may_defer
            || defer(
                &mut deferrals.state.lock(),
                message,
                &matched,
                &self.remote_requester,
            ) != Deferral::Queued
        {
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
        let matched = self.matches(to);
        // Only a stream gets a repeated message.
        let plain = matched
            .plain
            .iter()
            .filter(|sub| !ack.is_repeat || sub.0.may_lead_to_stream());
        let queues = matched.queues.iter().filter(|queue| {
            let is_stream = || is_relay(queue) && queue.members.iter().all(|sub| sub.0.may_lead_to_stream());
            (!ack.is_repeat || is_stream()) && message.is_for_queue(&queue.name)
        });
        self.deliver_copies(
            to,
            plain,
            queues,
            |is_for_stream| if is_for_stream { message } else { visible },
        );
    }
}

impl Sub {
    /// Whether this is a service, such as a stream, or another server of the cluster or supercluster.
    #[inline]
    pub(in crate::router) const fn may_lead_to_stream(&self) -> bool {
        matches!(
            self.target,
            Target::Service(_) | Target::Route(_) | Target::Gateway(_)
        )
    }
}
