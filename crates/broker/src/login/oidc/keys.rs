//! The cached keys of each provider, and the task that refreshes them.
//!
//! A cache belongs to an issuer and a key source, and outlives the reloads that keep both. Its task is the only one to
//! fetch: at the start, after each reload, every `keys_refresh`, and when a login names an unknown key. A failed fetch
//! changes nothing. A fetch that withdraws a key revalidates all connections.

use std::sync::{Arc, Weak};
use std::time::Duration;

use natterjack_auth::oidc::{Discovery, KeySet};
use natterjack_config::oidc::{KeySource, OidcProvider};
use natterjack_net::clock;
use natterjack_net::spawn::spawn_critical;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

use super::fetch::{self, FetchError};
use crate::broker::Broker;
use crate::login::revalidate;

/// Delay after a failed fetch.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Least time between two fetches for unknown keys, which anybody can name.
const REQUEST_INTERVAL_NS: u64 = 5_000_000_000;

/// The caches of all providers.
#[derive(Debug, Default)]
pub(crate) struct KeyCaches(Mutex<Vec<Arc<KeyCache>>>);

impl KeyCaches {
    /// The cache for `provider`. A new one starts its first fetch.
    pub(super) fn get(&self, broker: &Arc<Broker>, provider: &OidcProvider) -> Arc<KeyCache> {
        let mut caches = self.0.lock();
        if let Some(cache) = caches.iter().find(|cache| cache.belongs_to(provider)) {
            return Arc::clone(cache);
        }
        let cache = Arc::new(KeyCache {
            issuer: provider.tokens.issuer.clone(),
            source: provider.keys.clone(),
            state: watch::Sender::new(State {
                is_fetching: true,
                ..State::default()
            }),
        });
        caches.push(Arc::clone(&cache));
        // Without the task, a withdrawn key would stay valid.
        let task = refresh_loop(Arc::downgrade(broker), Arc::clone(&cache));
        spawn_critical("The refresh of OIDC keys", task);
        cache
    }

    /// Makes every cache fetch again, or end if its provider is gone, and creates the missing ones.
    pub(super) fn refresh_all(&self, broker: &Arc<Broker>) {
        for cache in self.0.lock().iter() {
            cache.state.send_modify(State::on_reload);
        }
        for provider in &broker.config.load().logins.oidc {
            self.get(broker, provider);
        }
    }

    /// The current settings for `cache`. Removes the cache if it has none.
    fn settings(&self, broker: &Broker, cache: &Arc<KeyCache>) -> Option<OidcProvider> {
        // Locked first, so that no login with a newer configuration gets a cache that is about to end.
        let mut caches = self.0.lock();
        let config = broker.config.load();
        let provider = config
            .logins
            .oidc
            .iter()
            .find(|provider| cache.belongs_to(provider));
        if provider.is_none() {
            caches.retain(|known| !Arc::ptr_eq(known, cache));
        }
        provider.cloned()
    }
}

#[derive(Debug, Default)]
struct State {
    keys: Arc<KeySet>,
    endpoints: Option<Arc<Discovery>>,
    /// Whether a fetch is running or about to.
    is_fetching: bool,
    /// Whether the running fetch began before the last reload, and must be repeated.
    is_outdated: bool,
    /// The number of fetches that have ended, successfully or not.
    finished: u64,
    /// When the last of them ended, monotonic nanoseconds.
    finished_ns: u64,
    /// Whether the last of them has failed, so that the provider may have newer keys.
    has_failed: bool,
    /// When a login may next cause a fetch, monotonic nanoseconds.
    next_request_ns: u64,
}

impl State {
    /// Starts a fetch for a login that had a cache miss at `missed_ns`, and returns whether it did. It starts none if a
    /// fetch is running, if one has finished since that miss, or if the rate limit forbids it.
    const fn request(&mut self, missed_ns: u64, now_ns: u64) -> bool {
        let is_due = !self.is_fetching && self.finished_ns < missed_ns && now_ns >= self.next_request_ns;
        if is_due {
            self.is_fetching = true;
            self.next_request_ns = now_ns.saturating_add(REQUEST_INTERVAL_NS);
        }
        is_due
    }

    const fn on_reload(&mut self) {
        self.is_outdated = self.is_fetching;
        self.is_fetching = true;
    }

    fn on_finished(&mut self, now_ns: u64) {
        self.finished_ns = now_ns;
        self.is_fetching = std::mem::take(&mut self.is_outdated);
        self.finished += 1;
    }
}

/// The keys of one provider.
#[derive(Debug)]
pub(in crate::login) struct KeyCache {
    issuer: String,
    source: KeySource,
    state: watch::Sender<State>,
}

impl KeyCache {
    fn belongs_to(&self, provider: &OidcProvider) -> bool {
        self.issuer == provider.tokens.issuer && self.source == provider.keys
    }

    pub(in crate::login) fn keys(&self) -> Arc<KeySet> {
        Arc::clone(&self.state.borrow().keys)
    }

    pub(in crate::login) fn has_failed(&self) -> bool {
        self.state.borrow().has_failed
    }

    pub(super) fn endpoints(&self) -> Option<Arc<Discovery>> {
        self.state.borrow().endpoints.clone()
    }

    /// Waits for the running fetch, or for a new one. Returns at once if a new one is not allowed yet, or if one has ended
    /// since the login looked for its key at `missed_ns`.
    pub(in crate::login) async fn fetch_for_login(&self, missed_ns: u64) {
        let mut seen = 0;
        self.state.send_if_modified(|state| {
            seen = state.finished;
            state.request(missed_ns, clock::mono())
        });
        self.wait_until(|state| !state.is_fetching || state.finished > seen)
            .await;
    }

    /// Waits until the first fetch has ended.
    pub(in crate::login) async fn first_fetch(&self) {
        self.wait_until(|state| state.finished > 0).await;
    }

    async fn wait_until(&self, condition: impl FnMut(&State) -> bool) {
        // This cannot fail, since `self` has the sender.
        drop(self.state.subscribe().wait_for(condition).await);
    }

    /// Fetches once. Returns why it must be repeated soon, if so.
    async fn refresh(&self, broker: &Weak<Broker>, provider: &OidcProvider) -> Result<(), FetchError> {
        let fetched = fetch::keys(provider).await;
        let outcome = fetched.map(|(keys, endpoints)| self.store(broker, provider, keys, endpoints));
        self.state.send_modify(|state| {
            state.has_failed = outcome.is_err();
            state.on_finished(clock::mono());
        });
        outcome?;
        if self.keys().is_empty() {
            return Err(FetchError::NoKeys("the key set".to_owned()));
        }
        if provider.console_client_id.is_some() && self.source != KeySource::Discovery {
            // Only the console needs these, so a login's fetch comes first.
            tokio::select! {
                endpoints = fetch::endpoints(provider) => {
                    let endpoints = Some(Arc::new(endpoints?));
                    self.state.send_modify(|state| state.endpoints = endpoints);
                }
                () = self.wait_until(|state| state.is_fetching) => {}
            }
        }
        Ok(())
    }

    fn store(
        &self,
        broker: &Weak<Broker>,
        provider: &OidcProvider,
        keys: KeySet,
        endpoints: Option<Discovery>,
    ) {
        let (previous, keys) = (self.keys(), Arc::new(keys));
        self.state.send_modify(|state| {
            state.keys = Arc::clone(&keys);
            state.endpoints = endpoints.map(Arc::new).or_else(|| state.endpoints.take());
        });
        if keys != previous {
            tracing::info!(
                "OIDC provider {:?}: loaded {} signing key(s)",
                provider.tokens.name,
                keys.len()
            );
        }
        if keys.withdraws_from(&previous)
            && let Some(broker) = broker.upgrade()
        {
            // Clients revalidate only when the active configuration is another than theirs.
            broker
                .config
                .rcu(|config| config.with_options(config.options.clone()));
            revalidate::all(&broker);
        }
    }
}

async fn refresh_loop(broker: Weak<Broker>, cache: Arc<KeyCache>) {
    let settings = || {
        let broker = broker.upgrade()?;
        broker.logins.oidc.settings(&broker, &cache)
    };
    let mut last_error = None;
    loop {
        // Before the settings are read: a later reload must cause another fetch.
        cache
            .state
            .send_modify(|state| (state.is_fetching, state.is_outdated) = (true, false));
        let Some(provider) = settings() else { break };
        let name = &provider.tokens.name;
        let error = Box::pin(cache.refresh(&broker, &provider))
            .await
            .err()
            .map(|error| error.to_string());
        match &error {
            _ if error == last_error => {}
            Some(error) => tracing::warn!(
                "OIDC provider {name:?}: fetch failed, retrying every {RETRY_DELAY:?}: {error}"
            ),
            None => tracing::info!("OIDC provider {name:?}: fetch succeeded again"),
        }
        let interval = Duration::from_nanos(provider.keys_refresh_ns);
        let delay = if error.is_some() { RETRY_DELAY } else { interval };
        last_error = error;
        let _elapsed = timeout(delay, cache.wait_until(|state| state.is_fetching)).await;
    }
    // Releases the logins that wait, and those that still will.
    cache.state.send_modify(|state| {
        *state = State {
            finished: u64::MAX,
            next_request_ns: u64::MAX,
            ..State::default()
        };
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logins_share_a_fetch_and_cause_one_in_five_seconds() {
        let mut state = State::default();
        assert!(state.request(3, 1) && !state.request(3, 2));
        state.on_finished(2);
        assert!(!state.request(3, REQUEST_INTERVAL_NS) && !state.is_fetching);
        assert!(state.request(3, REQUEST_INTERVAL_NS + 1));
        assert!(!state.request(3, u64::MAX), "a fetch is running");
    }

    #[test]
    fn a_login_that_has_just_missed_a_fetch_starts_no_other() {
        let mut state = State::default();
        state.on_finished(2);
        assert!(!state.request(1, 3) && state.request(3, 3));
    }

    #[test]
    fn a_reload_during_a_fetch_causes_another() {
        let mut state = State::default();
        state.on_reload();
        state.on_reload();
        state.on_finished(2);
        assert!(state.is_fetching);
        state.on_finished(2);
        assert!(!state.is_fetching);
    }
}
