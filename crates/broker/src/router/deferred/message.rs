//! A copy of a message with all that the router needs to route it later.

use std::sync::Arc;

use natterjack_proto::route::Queues;

use crate::conn::Conn;
use crate::link::leaf::link::Leaf;
use crate::mqtt::capture::AckReply;
use crate::router::dispatcher::Dispatcher;
use crate::router::imports::OwnedImportPath;
use crate::router::message::{Role, Routed, Via, no_responders};
use crate::router::no_responders::send_no_responders;
use crate::router::requester::Requester;

#[derive(Debug)]
enum Source {
    Local,
    Leaf(Arc<Leaf>),
    Gateway,
}

/// A deferred message. Its fields are those of [`Routed`].
#[derive(Debug)]
pub(super) struct OwnedMessage {
    subject: Box<[u8]>,
    reply: Option<Box<[u8]>>,
    gateway_reply: Option<Box<[u8]>>,
    headers_len: usize,
    body: Box<[u8]>,
    from: Option<Arc<Conn>>,
    groups: Option<Box<[u8]>>,
    source: Source,
    role: Role,
    import_path: Option<Box<OwnedImportPath>>,
    /// Who has sent an API request that came by a gateway.
    requester: Requester,
    /// When the wait ends, monotonic nanoseconds.
    pub(super) deadline_ns: u64,
}

impl OwnedMessage {
    /// Copies `message`, which did not come by a route.
    pub(super) fn new(message: &Routed<'_>, requester: Requester, deadline_ns: u64) -> Self {
        let join = |groups: Queues<'_>| groups.iter().collect::<Vec<_>>().join(&b' ').into();
        Self {
            subject: message.subject.into(),
            reply: message.reply.map(Into::into),
            gateway_reply: message.gateway_reply.map(Into::into),
            headers_len: message.headers_len,
            body: message.body.into(),
            from: message.from.cloned(),
            groups: message.groups.map(join),
            source: match message.via {
                Via::Local | Via::Route { .. } => Source::Local,
                Via::Leaf(leaf) => Source::Leaf(Arc::clone(leaf)),
                Via::Gateway => Source::Gateway,
            },
            role: message.role,
            import_path: message
                .import_path
                .map(|path| Box::new(OwnedImportPath::new(path))),
            requester,
            deadline_ns,
        }
    }

    /// Memory use, bytes.
    pub(super) fn size(&self) -> usize {
        let optional = [&self.reply, &self.gateway_reply, &self.groups]
            .into_iter()
            .flatten();
        let parts = optional.chain([&self.subject, &self.body]);
        let import_path = self.import_path.as_deref().map_or(0, OwnedImportPath::size);
        size_of::<Self>() + import_path + self.requester.size() + parts.map(|part| part.len()).sum::<usize>()
    }

    /// Routes the message, and responds with 503 if there is no subscriber.
    pub(super) fn route(&self, dispatcher: &mut Dispatcher, has_leader: bool) {
        let import_path = self.import_path.as_deref().map(OwnedImportPath::path);
        let message = Routed {
            subject: &self.subject,
            reply: self.reply.as_deref(),
            gateway_reply: self.gateway_reply.as_deref(),
            headers_len: self.headers_len,
            body: &self.body,
            from: self.from.as_ref(),
            groups: self.groups.as_deref().map(Queues::new),
            via: match &self.source {
                Source::Local => Via::Local,
                Source::Leaf(leaf) => Via::Leaf(leaf),
                Source::Gateway => Via::Gateway,
            },
            import_path: import_path.as_ref(),
            role: self.role,
            ..Routed::default()
        };
        if let Some(ack) = message.reply.and_then(AckReply::parse) {
            return dispatcher.deliver_captured(&message, ack);
        }
        if has_leader {
            dispatcher.account.deferrals.record_pull(&message);
        }
        dispatcher.remote_requester = self.requester.clone();
        let delivered = dispatcher.route_once(&message);
        let Some(reply) = message.reply.filter(|_| !delivered) else {
            return;
        };
        match &self.from {
            Some(conn) if !conn.wants_no_responders() => {}
            Some(conn) if import_path.is_none() => send_no_responders(dispatcher, conn, reply, &self.subject),
            // The stream has moved to another cluster, which may have received the message too.
            None if has_leader => {}
            _ => dispatcher.send_status(reply, &no_responders(&self.subject)),
        }
    }
}

impl Dispatcher {
    /// Sends the status header `block` to the reply subject `to`.
    pub(super) fn send_status(&mut self, to: &[u8], block: &[u8]) {
        self.route_response(&Routed {
            subject: to,
            headers_len: block.len(),
            body: block,
            ..Routed::default()
        });
    }
}
