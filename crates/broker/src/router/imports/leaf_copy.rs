//! Messages of imported streams for leaf nodes. A leaf node delivers each to all its subscribers, so it gets one copy
//! however many of its subscriptions match.

use std::sync::Arc;

use crate::account::imports::Stream;
use crate::link::leaf::link::Leaf;
use crate::router::NextHop;
use crate::router::dispatcher::Dispatcher;
use crate::router::message::Routed;

/// The copy of a message that one leaf node gets through one import.
#[derive(Debug)]
pub(in crate::router) struct ImportedCopy {
    stream: Arc<Stream>,
    leaf: Arc<Leaf>,
    /// Queue groups that are still to be served, each followed by a space.
    queues: Vec<u8>,
    is_sent: bool,
}

impl ImportedCopy {
    /// Index of the copy for `leaf` through `stream`, which is added to `copies` if it is new.
    pub(in crate::router) fn find_or_insert(
        copies: &mut Vec<Self>,
        stream: &Arc<Stream>,
        leaf: &Arc<Leaf>,
    ) -> usize {
        let is_match = |copy: &Self| Arc::ptr_eq(&copy.stream, stream) && Arc::ptr_eq(&copy.leaf, leaf);
        copies.iter().position(is_match).unwrap_or_else(|| {
            copies.push(Self {
                stream: Arc::clone(stream),
                leaf: Arc::clone(leaf),
                queues: Vec::new(),
                is_sent: false,
            });
            copies.len() - 1
        })
    }

    /// Adds a subscription, which may be a member of `queue`.
    pub(in crate::router) fn add(&mut self, queue: Option<&[u8]>) {
        if let Some(queue) = queue {
            self.queues.extend_from_slice(queue);
            self.queues.push(b' ');
        }
    }

    /// Sends `message`, which is routed on `to` in the exporting account, unless it was already sent for all added
    /// subscriptions.
    pub(in crate::router) fn send(&mut self, dispatcher: &mut Dispatcher, to: &[u8], message: &Routed<'_>) {
        if std::mem::replace(&mut self.is_sent, true) && self.queues.is_empty() {
            return;
        }
        let subject = self.stream.import.local_subject(to);
        let next_hop = NextHop::Leaf(Arc::clone(&self.leaf));
        dispatcher.forward(
            &subject,
            &next_hop,
            &self.queues,
            &message.with_subject(to, &subject),
        );
        self.queues.clear();
    }
}
