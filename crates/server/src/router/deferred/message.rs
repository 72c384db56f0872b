//! A copy of a message with all that the router needs to route it later.

use std::sync::Arc;

use natterjack_proto::route::Queues;

use crate::conn::{Conn, say_no_responders};
use crate::leaf::link::Leaf;
use crate::router::across::OwnedImportPath;
use crate::router::lane::Lane;
use crate::router::message::{Routed, Via, no_responders};

#[derive(Debug)]
enum Source {
    Here,
    Leaf(Arc<Leaf>),
    Gateway,
}

/// A deferred message. Its fields are those of [`Routed`].
#[derive(Debug)]
pub(super) struct OwnedMessage {
    subject: Box<[u8]>,
    reply: Option<Box<[u8]>>,
    far_reply: Option<Box<[u8]>>,
    headers_len: usize,
    body: Box<[u8]>,
    from: Option<Arc<Conn>>,
    groups: Option<Box<[u8]>>,
    source: Source,
    crossed: Option<Box<OwnedImportPath>>,
    /// When the wait ends, monotonic nanoseconds.
    pub(super) until_ns: u64,
}

impl OwnedMessage {
    /// Copies `message`, which did not come by a route.
    pub(super) fn new(message: &Routed<'_>, until_ns: u64) -> Self {
        let join = |groups: Queues<'_>| groups.iter().collect::<Vec<_>>().join(&b' ').into();
        Self {
            subject: message.subject.into(),
            reply: message.reply.map(Into::into),
            far_reply: message.far_reply.map(Into::into),
            headers_len: message.headers_len,
            body: message.body.into(),
            from: message.from.cloned(),
            groups: message.groups.map(join),
            source: match message.via {
                Via::Here | Via::Route { .. } => Source::Here,
                Via::Leaf(leaf) => Source::Leaf(Arc::clone(leaf)),
                Via::Gateway => Source::Gateway,
            },
            crossed: message.crossed.map(|path| Box::new(OwnedImportPath::new(path))),
            until_ns,
        }
    }

    /// Memory use, bytes.
    pub(super) fn size(&self) -> usize {
        let optional = [&self.reply, &self.far_reply, &self.groups].into_iter().flatten();
        let parts = optional.chain([&self.subject, &self.body]);
        let crossed = self.crossed.as_deref().map_or(0, OwnedImportPath::size);
        size_of::<Self>() + crossed + parts.map(|part| part.len()).sum::<usize>()
    }

    /// Routes the message, and responds with 503 if there is no subscriber.
    pub(super) fn route(&self, lane: &mut Lane, has_leader: bool) {
        let crossed = self.crossed.as_deref().map(OwnedImportPath::path);
        let message = Routed {
            subject: &self.subject,
            reply: self.reply.as_deref(),
            far_reply: self.far_reply.as_deref(),
            headers_len: self.headers_len,
            body: &self.body,
            from: self.from.as_ref(),
            groups: self.groups.as_deref().map(Queues::new),
            via: match &self.source {
                Source::Here => Via::Here,
                Source::Leaf(leaf) => Via::Leaf(leaf),
                Source::Gateway => Via::Gateway,
            },
            crossed: crossed.as_ref(),
            ..Routed::default()
        };
        let is_taken = lane.route_once(&message);
        let Some(reply) = message.reply.filter(|_| !is_taken) else {
            return;
        };
        match &self.from {
            Some(conn) if !conn.wants_no_responders() => {}
            Some(conn) if crossed.is_none() => say_no_responders(lane, conn, reply, &self.subject),
            // The stream has moved to another cluster, which may have received the message too.
            None if has_leader => {}
            _ => lane.send_status(reply, &no_responders(&self.subject)),
        }
    }
}

impl Lane {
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
