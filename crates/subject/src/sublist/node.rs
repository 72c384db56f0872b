//! A trie node, with the plain and queue subscribers whose filter ends there. It has no parent pointer.

use smallvec::SmallVec;

use super::Subscriber;

/// No node, or no level.
pub(super) const NONE: u32 = u32::MAX;

/// A queue group on one subject.
#[derive(Debug)]
pub(super) struct Group<S> {
    pub(super) name: Box<[u8]>,
    pub(super) members: Vec<S>,
}

/// A token of a filter, with the subscribers whose filter ends there and the tokens that may follow.
#[derive(Debug)]
pub(super) struct Node<S> {
    /// Its token, unless that is a wildcard.
    pub(super) token: Box<[u8]>,
    pub(super) plain: SmallVec<[S; 1]>,
    #[expect(
        clippy::box_collection,
        reason = "most nodes have no queue group and pay one word for it"
    )]
    pub(super) groups: Option<Box<Vec<Group<S>>>>,
    /// Level below, or `NONE`.
    pub(super) next: u32,
}

impl<S> Node<S> {
    /// Calls `visit` for each subscriber of this node.
    pub(super) fn each(&self, visit: &mut dyn FnMut(&S)) {
        self.plain.iter().for_each(&mut *visit);
        for group in self.groups.iter().flat_map(|g| g.iter()) {
            group.members.iter().for_each(&mut *visit);
        }
    }

    /// Whether the node has no subscribers and no children.
    pub(super) fn is_unused(&self) -> bool {
        self.plain.is_empty() && self.groups.is_none() && self.next == NONE
    }
}

impl<S: Subscriber> Node<S> {
    /// Removes `subscriber`. Returns `false` if it is not in this node.
    pub(super) fn remove(&mut self, subscriber: &S) -> bool {
        let id = subscriber.id();
        let Some(queue) = subscriber.queue() else {
            let found = self.plain.iter().position(|s| s.id() == id);
            if let Some(at) = found {
                self.plain.swap_remove(at);
            }
            return found.is_some();
        };
        let Some(groups) = &mut self.groups else {
            return false;
        };
        let Some(g) = groups.iter().position(|g| *g.name == *queue) else {
            return false;
        };
        let Some(at) = groups[g].members.iter().position(|s| s.id() == id) else {
            return false;
        };
        groups[g].members.swap_remove(at);
        if groups[g].members.is_empty() {
            groups.swap_remove(g);
        }
        if groups.is_empty() {
            self.groups = None;
        }
        true
    }
}
