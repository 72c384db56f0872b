//! Interest of an account, as announced to its leaf nodes and hubs: each subject once, each queue group with the number of its
//! members.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use natterjack_subject::names::nuid;
use natterjack_subject::transform::Mapping;
use parking_lot::Mutex;

use super::link::Leaf;
use super::rules::LOOP;
use crate::account::{Account, Traffic};
use crate::gateway::replies::PREFIX;
use crate::route::interest::{Counts, line};
use crate::router::across::Across;
use crate::router::sub::{Sub, SubRef, Target};

/// One connection, and the interest sent over it.
#[derive(Debug)]
struct SentInterest {
    leaf: Arc<Leaf>,
    /// Weight of each announced subscription, by id, so that one added during the initial sync is counted only once.
    counted: HashMap<u64, usize>,
    counts: Counts,
    /// Source subjects of this server's subject mappings.
    mapped: Vec<Box<[u8]>>,
}

/// Weight of `sub` for the server behind `leaf`: 0 when that server gets the same interest over another connection.
fn weight(leaf: &Leaf, sub: &Sub) -> usize {
    let is_loop = sub.subject.starts_with(LOOP);
    let is_of = |cluster: &[u8]| !cluster.is_empty() && *cluster == *leaf.remote_cluster.as_bytes();
    let of = |weight: &std::sync::atomic::AtomicUsize| weight.load(Ordering::Relaxed).max(1);
    match &sub.target {
        Target::Client(_) | Target::Mqtt(_) | Target::Service(_) => 1,
        Target::Across(Across::Stream(imported)) => weight_once(leaf, &imported.sub),
        Target::Across(_) => 1,
        Target::Route(remote) => {
            let origin = remote.origin.as_deref();
            // Each server of a leaf node's cluster has its own connection to the hub.
            let is_hidden = leaf.is_spoke || (leaf.is_isolated && origin.is_some());
            if origin.is_some_and(is_of) || (is_hidden && !is_loop) {
                return 0;
            }
            of(&remote.weight)
        }
        // A hub announces the interest of other clusters. A leaf node does not: each server of its cluster has its own
        // gateways.
        Target::Gateway(_) => usize::from(!leaf.is_spoke),
        Target::Leaf(remote) => {
            let other = &remote.leaf;
            let is_hidden = leaf.is_isolated || (leaf.is_spoke && other.is_spoke);
            // A leaf node's own interest is not echoed to it, unless it came through an import from another account.
            let is_own = Arc::ptr_eq(&other.account, &leaf.account)
                && (std::ptr::eq(&**other, leaf) || is_of(other.remote_cluster.as_bytes()));
            if is_own || (is_hidden && !is_loop) {
                return 0;
            }
            of(&remote.weight)
        }
    }
}

/// Weight of a subscription that imports from another account: that of the original subscription, but at most 1.
fn weight_once(leaf: &Leaf, sub: &Sub) -> usize {
    weight(leaf, sub).min(1)
}

impl SentInterest {
    fn change(&mut self, key: &[u8], change: impl FnOnce(usize) -> usize) {
        let (before, after) = self.counts.change(key, change);
        let is_news = if key.contains(&b' ') {
            before != after
        } else {
            (before == 0) != (after == 0)
        };
        if is_news {
            self.leaf.announce(key, after);
        }
    }

    fn join(&mut self, sub: &Sub) {
        let weight = weight(&self.leaf, sub);
        if weight == 0 || !self.leaf.rules.asks(&sub.subject, sub.queue.as_deref()) {
            return;
        }
        let before = self.counted.insert(sub.id, weight).unwrap_or(0);
        if before != weight {
            self.change(&line(sub), |count| (count + weight).saturating_sub(before));
        }
    }

    fn leave(&mut self, sub: &Sub) {
        if let Some(weight) = self.counted.remove(&sub.id) {
            self.change(&line(sub), |count| count.saturating_sub(weight));
        }
    }

    fn map(&mut self, mappings: &[Mapping]) {
        let asked = |source: &&[u8]| self.leaf.rules.asks(source, None);
        let mapped: Vec<Box<[u8]>> = mappings
            .iter()
            .map(Mapping::source)
            .filter(asked)
            .map(Into::into)
            .collect();
        let before = std::mem::replace(&mut self.mapped, mapped.clone());
        for key in mapped {
            self.change(&key, |count| count + 1);
        }
        for key in before {
            self.change(&key, |count| count.saturating_sub(1));
        }
    }
}

/// Connections of one account to leaf nodes and hubs.
#[derive(Debug, Default)]
pub(crate) struct Leafs {
    /// Whether the account ever had any: every new subscription reads this flag.
    any: AtomicBool,
    own_loop: OnceLock<Box<[u8]>>,
    told: Mutex<Vec<SentInterest>>,
    /// Messages and bytes sent over these connections.
    pub(crate) sent: Traffic,
    /// Messages and bytes received over these connections.
    pub(crate) received: Traffic,
}

impl Leafs {
    /// Whether the account ever had a connection.
    pub(crate) fn any(&self) -> bool {
        self.any.load(Ordering::Acquire)
    }

    /// The connections.
    pub(crate) fn all(&self) -> Vec<Arc<Leaf>> {
        if !self.any() {
            return Vec::new();
        }
        self.told
            .lock()
            .iter()
            .map(|told| Arc::clone(&told.leaf))
            .collect()
    }

    /// The account's unique loop detection subject. Receiving interest in it means that there is a loop.
    pub(super) fn own_loop(&self) -> &[u8] {
        self.own_loop.get_or_init(|| {
            let name = nuid(&mut rand::random);
            [LOOP, name.as_bytes()].concat().into()
        })
    }

    /// Announces a new subscription.
    pub(crate) fn joined(&self, sub: &Sub) {
        // A connection that attaches later reads the subscription from the account.
        if !self.any() {
            return;
        }
        // Sent under the lock: other servers get the changes in order, and before messages that depend on them.
        let mut told = self.told.lock();
        if !sub.closed.load(Ordering::Relaxed) {
            told.iter_mut().for_each(|told| told.join(sub));
        }
    }

    /// Withdraws a removed subscription from the connections that `applies_to` selects.
    pub(crate) fn left(&self, sub: &Sub, is_concerned: impl Fn(&Leaf) -> bool) {
        if self.any() {
            let mut all = self.told.lock();
            let concerned = all.iter_mut().filter(|told| is_concerned(&told.leaf));
            concerned.for_each(|told| told.leave(sub));
        }
    }

    /// Updates the announced interest after the account's mappings changed.
    pub(crate) fn map(&self, mappings: &[Mapping]) {
        if self.any() {
            self.told.lock().iter_mut().for_each(|told| told.map(mappings));
        }
    }

    /// Sends the account's complete interest over `leaf`, and every later change.
    pub(super) fn attach(&self, account: &Account, leaf: &Arc<Leaf>) {
        let mut all = self.told.lock();
        self.any.store(true, Ordering::Release);
        let mut told = SentInterest {
            leaf: Arc::clone(leaf),
            counted: HashMap::new(),
            counts: Counts::default(),
            mapped: Vec::new(),
        };
        leaf.announce(self.own_loop(), 1);
        if account.gateways.get().is_some() {
            leaf.announce(&[PREFIX, b">"].concat(), 1);
        }
        if let Some(mappings) = account.mappings() {
            told.map(&mappings);
        }
        account.sublist.read().all(&mut |SubRef(sub)| told.join(sub));
        all.push(told);
    }

    /// Stops sending interest to the server behind `leaf`.
    pub(super) fn detach(&self, leaf: &Arc<Leaf>) {
        self.told.lock().retain(|told| !Arc::ptr_eq(&told.leaf, leaf));
    }
}
