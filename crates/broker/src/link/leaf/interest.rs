//! Interest of an account, as announced to its leaf nodes and hubs: each subject once, each queue group with the number of its
//! members.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use natterjack_subject::names::nuid;
use natterjack_subject::transform::Mapping;
use parking_lot::Mutex;

use super::link::Leaf;
use super::rules::LOOP_PREFIX;
use crate::account::{Account, Traffic};
use crate::link::gateway::replies::PREFIX;
use crate::link::interest::{Counts, InterestKey};
use crate::router::imports::ImportTarget;
use crate::router::sub::{Sub, SubRef, Target};

/// One connection, and the interest sent over it.
#[derive(Debug)]
struct SentInterest {
    leaf: Arc<Leaf>,
    /// Weight of each announced subscription, by id, so that one added during the initial sync is counted only once.
    weights: HashMap<u64, usize>,
    counts: Counts,
    /// Source subjects of this server's subject mappings.
    mapped: Vec<InterestKey>,
}

/// Weight of `sub` for the server behind `leaf`: 0 when that server gets the same interest over another connection.
fn weight(leaf: &Leaf, sub: &Sub) -> usize {
    let is_loop = sub.subject.starts_with(LOOP_PREFIX);
    let is_remote_cluster =
        |cluster: &[u8]| !cluster.is_empty() && *cluster == *leaf.remote_cluster.as_bytes();
    let load = |weight: &std::sync::atomic::AtomicUsize| weight.load(Ordering::Relaxed).max(1);
    match &sub.target {
        Target::Client(_) | Target::Mqtt(_) | Target::Service(_) => 1,
        Target::Import(ImportTarget::Stream(imported)) => import_weight(leaf, &imported.sub),
        Target::Import(_) => 1,
        Target::Route(remote) => {
            let origin = remote.origin.as_deref();
            // Each server of a leaf node's cluster has its own connection to the hub.
            let is_hidden = leaf.is_spoke || (leaf.is_isolated && origin.is_some());
            if origin.is_some_and(is_remote_cluster) || (is_hidden && !is_loop) {
                return 0;
            }
            load(&remote.weight)
        }
        // A hub announces the interest of other clusters. A leaf node does not: each server of its cluster has its own
        // gateways.
        Target::Gateway(_) => usize::from(!leaf.is_spoke),
        Target::Leaf(remote) => {
            let other = &remote.leaf;
            let is_hidden = leaf.is_isolated || (leaf.is_spoke && other.is_spoke);
            // A leaf node's own interest is not echoed to it, unless it came through an import from another account.
            let is_own = Arc::ptr_eq(&other.account, &leaf.account)
                && (std::ptr::eq(&**other, leaf) || is_remote_cluster(other.remote_cluster.as_bytes()));
            if is_own || (is_hidden && !is_loop) {
                return 0;
            }
            load(&remote.weight)
        }
    }
}

/// Weight of a subscription that imports from another account: that of the original subscription, but at most 1.
fn import_weight(leaf: &Leaf, sub: &Sub) -> usize {
    weight(leaf, sub).min(1)
}

impl SentInterest {
    fn change(&mut self, key: &InterestKey, change: impl FnOnce(usize) -> usize) {
        let change = self.counts.change(key, change);
        if change.must_announce(key) {
            self.leaf.announce(key, change.after);
        }
    }

    fn add(&mut self, sub: &Sub) {
        let weight = weight(&self.leaf, sub);
        if weight == 0 || !self.leaf.rules.may_announce(&sub.subject, sub.queue.as_deref()) {
            return;
        }
        let before = self.weights.insert(sub.id, weight).unwrap_or(0);
        if before != weight {
            self.change(&InterestKey::of(sub), |count| {
                (count + weight).saturating_sub(before)
            });
        }
    }

    fn remove(&mut self, sub: &Sub) {
        if let Some(weight) = self.weights.remove(&sub.id) {
            self.change(&InterestKey::of(sub), |count| count.saturating_sub(weight));
        }
    }

    fn update_mappings(&mut self, mappings: &[Mapping]) {
        let may_announce = |source: &&[u8]| self.leaf.rules.may_announce(source, None);
        let mapped: Vec<InterestKey> = mappings
            .iter()
            .map(Mapping::source)
            .filter(may_announce)
            .map(InterestKey::plain)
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
pub struct Leafs {
    /// Whether the account ever had any: every new subscription reads this flag.
    has_links: AtomicBool,
    loop_subject: OnceLock<Box<[u8]>>,
    links: Mutex<Vec<SentInterest>>,
    /// Messages and bytes sent over these connections.
    pub sent: Traffic,
    /// Messages and bytes received over these connections.
    pub received: Traffic,
}

impl Leafs {
    /// Whether the account ever had a connection.
    pub fn has_links(&self) -> bool {
        self.has_links.load(Ordering::Acquire)
    }

    /// The connections.
    pub fn all(&self) -> Vec<Arc<Leaf>> {
        if !self.has_links() {
            return Vec::new();
        }
        self.links
            .lock()
            .iter()
            .map(|sent| Arc::clone(&sent.leaf))
            .collect()
    }

    /// The account's unique loop detection subject. Receiving interest in it means that there is a loop.
    pub(super) fn loop_subject(&self) -> &[u8] {
        self.loop_subject.get_or_init(|| {
            let name = nuid(&mut rand::random);
            [LOOP_PREFIX, name.as_bytes()].concat().into()
        })
    }

    /// Announces a new subscription.
    pub(crate) fn on_subscribe(&self, sub: &Sub) {
        // A connection that attaches later reads the subscription from the account.
        if !self.has_links() {
            return;
        }
        // Sent under the lock: other servers get the changes in order, and before messages that depend on them.
        let mut sent = self.links.lock();
        if !sub.closed.load(Ordering::Relaxed) {
            sent.iter_mut().for_each(|sent| sent.add(sub));
        }
    }

    /// Withdraws a removed subscription from the connections that `applies_to` selects.
    pub(crate) fn on_unsubscribe(&self, sub: &Sub, applies_to: impl Fn(&Leaf) -> bool) {
        if self.has_links() {
            let mut all = self.links.lock();
            let selected = all.iter_mut().filter(|sent| applies_to(&sent.leaf));
            selected.for_each(|sent| sent.remove(sub));
        }
    }

    /// Updates the announced interest after the account's mappings changed.
    pub(crate) fn update_mappings(&self, mappings: &[Mapping]) {
        if self.has_links() {
            self.links
                .lock()
                .iter_mut()
                .for_each(|sent| sent.update_mappings(mappings));
        }
    }

    /// Sends the account's complete interest over `leaf`, and every later change.
    pub(super) fn attach(&self, account: &Account, leaf: &Arc<Leaf>) {
        let mut all = self.links.lock();
        self.has_links.store(true, Ordering::Release);
        let mut sent = SentInterest {
            leaf: Arc::clone(leaf),
            weights: HashMap::new(),
            counts: Counts::default(),
            mapped: Vec::new(),
        };
        leaf.announce(&InterestKey::plain(self.loop_subject()), 1);
        if account.gateways.get().is_some() {
            leaf.announce(&InterestKey::plain([PREFIX, b">"].concat()), 1);
        }
        if let Some(mappings) = account.mappings() {
            sent.update_mappings(&mappings);
        }
        account.sublist.read().all(&mut |SubRef(sub)| sent.add(sub));
        all.push(sent);
    }

    /// Stops sending interest to the server behind `leaf`.
    pub(super) fn detach(&self, leaf: &Arc<Leaf>) {
        self.links.lock().retain(|sent| !Arc::ptr_eq(&sent.leaf, leaf));
    }
}
