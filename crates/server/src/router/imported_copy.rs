//! Messages of imported streams for leaf nodes. A leaf node delivers each to all its subscribers, so it gets one copy
//! however many of its subscriptions match.

use std::sync::Arc;

use super::Peer;
use super::lane::Lane;
use super::message::Routed;
use crate::account::imports::Stream;
use crate::leaf::link::Leaf;

/// The copy of a message that one leaf node gets through one import.
#[derive(Debug)]
pub(super) struct ImportedCopy {
    stream: Arc<Stream>,
    leaf: Arc<Leaf>,
    /// Queue groups that are still to be served, each followed by a space.
    queues: Vec<u8>,
    is_sent: bool,
}

impl ImportedCopy {
    /// Index of the copy for `leaf` through `stream`, which is added to `copies` if it is new.
    pub(super) fn place(copies: &mut Vec<Self>, stream: &Arc<Stream>, leaf: &Arc<Leaf>) -> usize {
        let is_it = |copy: &Self| Arc::ptr_eq(&copy.stream, stream) && Arc::ptr_eq(&copy.leaf, leaf);
        copies.iter().position(is_it).unwrap_or_else(|| {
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
    pub(super) fn add(&mut self, queue: Option<&[u8]>) {
        if let Some(queue) = queue {
            self.queues.extend_from_slice(queue);
            self.queues.push(b' ');
        }
    }

    /// Sends `message`, which is routed on `to` in the exporting account, unless it was already sent for all added
    /// subscriptions.
    pub(super) fn send(&mut self, lane: &mut Lane, to: &[u8], message: &Routed<'_>) {
        if std::mem::replace(&mut self.is_sent, true) && self.queues.is_empty() {
            return;
        }
        let subject = self.stream.import.local_subject(to);
        let peer = Peer::Leaf(Arc::clone(&self.leaf));
        lane.pass_on(&subject, &peer, &self.queues, &message.renamed(to, &subject));
        self.queues.clear();
    }
}
