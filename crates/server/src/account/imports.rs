//! Active imports. A service import has a subscription in the importing account; each subscription to an imported
//! stream has a shadow subscription in the exporting account. `natterjack-auth` decides which imports are allowed.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use natterjack_auth::account::{Export, Linked, Links, ServiceImport, StreamImport};
use natterjack_subject::is_subset;
use parking_lot::Mutex;

use super::{Account, Accounts};
use crate::router::across::{Across, ImportedSub};
use crate::router::sub::{Sub, SubRef, Target};

/// Subject of JetStream's account info.
const API_INFO: &[u8] = b"$JS.API.INFO";
/// Subject prefixes that the server handles in every account, and that cannot be imported.
const OF_SERVER: [&[u8]; 2] = [b"$SYS.", b"$JS.API."];

/// An imported service.
#[derive(Debug)]
pub(crate) struct Service {
    pub(crate) import: ServiceImport,
    pub(crate) exporter: Arc<Account>,
    /// Whether the import is used only while this server has no JetStream.
    pub(crate) replaces_jetstream: bool,
}

/// An imported stream.
#[derive(Debug)]
pub(crate) struct Stream {
    pub(crate) import: StreamImport,
    pub(crate) exporter: Arc<Account>,
}

/// Shadow subscriptions in other accounts for one subscription.
type Shadows = Vec<(Arc<Stream>, Arc<Sub>)>;

#[derive(Debug, Default)]
struct State {
    exports: Vec<Export>,
    services: Vec<(Arc<Service>, Arc<Sub>)>,
    streams: Vec<Arc<Stream>>,
    /// Shadows by the id of their subscription.
    shadows: HashMap<u64, Shadows>,
}

/// Imports of one account.
#[derive(Debug, Default)]
pub(crate) struct Imports {
    /// Whether the account has ever imported a stream: a fast check for each new subscription.
    has_streams: AtomicBool,
    /// Whether the JetStream API is imported from another account.
    has_api: AtomicBool,
    state: Mutex<State>,
}

/// Whether `sub` receives messages from stream imports. Subscriptions of routes, gateways and imports do not: other
/// servers apply their own imports.
fn hears_streams(sub: &Sub) -> bool {
    match &sub.target {
        Target::Client(_) | Target::Mqtt(_) | Target::Leaf(_) => true,
        Target::Service(_) => !OF_SERVER.iter().any(|prefix| sub.subject.starts_with(prefix)),
        Target::Route(_) | Target::Gateway(_) | Target::Across(_) => false,
    }
}

/// Creates shadows of `sub` in the exporting accounts. Reuses those in `previous` that are still valid, and removes the
/// rest.
fn follow(importer: &Account, streams: &[Arc<Stream>], sub: &Arc<Sub>, mut before: Shadows) -> Shadows {
    let mut shadows = Shadows::new();
    for stream in streams {
        let Some(subject) = stream.import.wanted(&sub.subject) else {
            continue;
        };
        let is_same = |(known, shadow): &(Arc<Stream>, Arc<Sub>)| {
            known.import == stream.import && *shadow.subject == *subject
        };
        if let Some(at) = before.iter().position(is_same) {
            shadows.push(before.swap_remove(at));
            continue;
        }
        let target = Across::Stream(ImportedSub {
            import: Arc::clone(stream),
            importer: Arc::clone(&importer.name),
            sub: Arc::clone(sub),
        });
        let shadow = Sub::across(&subject, sub.queue.as_deref(), &sub.sid, target);
        if stream.exporter.subscribe(&shadow) {
            shadows.push((Arc::clone(stream), shadow));
        }
    }
    end(before);
    shadows
}

fn end(shadows: Shadows) {
    for (stream, shadow) in shadows {
        stream.exporter.unsubscribe(&shadow);
    }
}

impl Imports {
    /// Creates the shadows of the new subscription `sub`.
    pub(super) fn joined(&self, importer: &Account, sub: &Arc<Sub>) {
        if !self.has_streams.load(Ordering::Acquire) || !hears_streams(sub) {
            return;
        }
        let mut state = self.state.lock();
        let State { streams, shadows, .. } = &mut *state;
        // The subscription may have been closed in the meantime, or a reload may have created its shadows.
        if sub.closed.load(Ordering::Relaxed) || shadows.contains_key(&sub.id) {
            return;
        }
        let made = follow(importer, streams, sub, Shadows::new());
        if !made.is_empty() {
            shadows.insert(sub.id, made);
        }
    }

    /// Removes the shadows of the closed subscription `sub`.
    pub(super) fn left(&self, sub: &Sub) {
        // Shadows have no shadows, so no account's lock is taken while another account's is held.
        if self.has_streams.load(Ordering::Acquire) && hears_streams(sub) {
            let shadows = self.state.lock().shadows.remove(&sub.id);
            end(shadows.unwrap_or_default());
        }
    }

    /// Whether the JetStream API is imported from another account.
    pub(crate) fn has_api(&self) -> bool {
        self.has_api.load(Ordering::Relaxed)
    }

    /// Calls `visit` with exports and imports.
    pub(crate) fn look<T>(&self, visit: impl FnOnce(&[Export], &[Arc<Stream>], &[Arc<Service>]) -> T) -> T {
        let state = self.state.lock();
        let services: Vec<_> = state
            .services
            .iter()
            .map(|(service, _)| Arc::clone(service))
            .collect();
        visit(&state.exports, &state.streams, &services)
    }

    fn use_services(&self, importer: &Arc<Account>, accounts: &Accounts, wanted: &[ServiceImport]) {
        let covers = |import: &ServiceImport| is_subset(API_INFO, import.local.as_bytes());
        self.has_api.store(wanted.iter().any(covers), Ordering::Relaxed);
        let mut state = self.state.lock();
        let mut before = std::mem::take(&mut state.services);
        for import in wanted {
            let is_same = |(service, _): &(Arc<Service>, Arc<Sub>)| service.import == *import;
            if let Some(at) = before.iter().position(is_same) {
                state.services.push(before.swap_remove(at));
                continue;
            }
            let Some(exporter) = accounts.get(&import.account) else {
                continue;
            };
            let service = Arc::new(Service {
                import: import.clone(),
                exporter,
                replaces_jetstream: false,
            });
            let target = Across::Request(Arc::clone(&service));
            let sub = Sub::across(import.local.as_bytes(), None, b"", target);
            if importer.subscribe(&sub) {
                state.services.push((service, sub));
            }
        }
        drop(state);
        let gone: Vec<_> = before.into_iter().map(|(_, sub)| sub).collect();
        importer.unsubscribe_all(&gone);
    }

    fn hear_streams(&self, importer: &Account, accounts: &Accounts, wanted: &[StreamImport]) {
        let mut state = self.state.lock();
        if state.streams.iter().map(|stream| &stream.import).eq(wanted) {
            return;
        }
        // Later subscriptions wait for the lock; earlier ones are found below.
        self.has_streams.store(true, Ordering::Release);
        let streams = wanted.iter().filter_map(|import| {
            Some(Arc::new(Stream {
                import: import.clone(),
                exporter: accounts.get(&import.account)?,
            }))
        });
        state.streams = streams.collect();
        let mut subs = Vec::new();
        importer.sublist.read().all(&mut |SubRef(sub)| {
            if hears_streams(sub) {
                subs.push(Arc::clone(sub));
            }
        });
        let mut before = std::mem::take(&mut state.shadows);
        for sub in subs {
            let known = before.remove(&sub.id).unwrap_or_default();
            let shadows = follow(importer, &state.streams, &sub, known);
            if !shadows.is_empty() {
                state.shadows.insert(sub.id, shadows);
            }
        }
        before.into_values().for_each(end);
    }
}

impl Accounts {
    /// Applies the exports and imports in `links`. Unchanged imports lose no messages.
    pub(crate) fn link(&self, links: &Links) {
        let nothing = Linked::default();
        for account in self.all() {
            let linked = links.of(&account.name).unwrap_or(&nothing);
            let imports = &account.imports;
            imports.state.lock().exports.clone_from(&linked.exports);
            imports.use_services(&account, self, &linked.services);
            imports.hear_streams(&account, self, &linked.streams);
        }
    }
}
