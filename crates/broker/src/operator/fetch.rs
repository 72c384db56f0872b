//! Fetches missing account JWTs from an account server by HTTP, from the resolver's folder, or from other servers. `natterjack-auth`
//! decides which are trusted.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use natterjack_auth::jwt::{AccountClaims, Claims, decode, extract_token};
use natterjack_auth::nkey::is_account;
use natterjack_config::operator::{FETCH_TIMEOUT_NS, Resolver};
use natterjack_net::descriptors::first_reserved;
use natterjack_net::http::{self, HttpError};
use natterjack_subject::names::nuid;
use parking_lot::Mutex;
use tokio::sync::{AcquireError, Notify, Semaphore, SemaphorePermit, mpsc, watch};
use tokio::time::{sleep, timeout};

use super::change::{self, UpdateError};
use super::{jwt_store, sync};
use crate::broker::Broker;
use crate::router::dispatcher::Dispatcher;
use crate::router::message::Routed;
use crate::router::sub::{Service, Target};
use crate::system::request::Request;

/// Maximum number of accounts in one fetch, which follows imports.
const ACCOUNTS_PER_FETCH_MAX: usize = 100;
/// Maximum number of concurrent fetches that the server needs itself.
const CONCURRENT_FETCHES_MAX: usize = 32;
/// Maximum number of concurrent fetches for logins, given enough file descriptors.
const LOGIN_FETCHES_MAX: usize = 256;
/// Fetches for logins take at most one in this many file descriptors, which is less than the store's reserve.
const LOGIN_DESCRIPTORS_DIVISOR: usize = 16;
/// A fetch for a login that has run this long gives its permit up if another is queued.
const SLOW_FETCH: Duration = Duration::from_millis(500);
/// Interval at which a queued fetch asks a slow one for its permit.
const PREEMPT_INTERVAL: Duration = Duration::from_millis(50);
/// Longer responses from an account server are rejected.
const JWT_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Maximum number of queued responses from other servers.
const RESPONSES_MAX: usize = 64;
/// How long to wait for one more response when the number of servers is unknown.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(250);

/// Why an account was not fetched.
#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error("no account resolver defined")]
    NoResolver,
    #[error(transparent)]
    Permit(#[from] AcquireError),
    #[error("could not fetch <{url}>: {error}")]
    Http { url: String, error: HttpError },
    #[error("could not fetch <{url}>: timeout")]
    HttpTimeout { url: String },
    #[error("fetching jwt timed out")]
    LookupTimeout,
    #[error("too many logins wait for their accounts")]
    Overloaded,
    #[error("account jwt not found")]
    NotFound,
    #[error(transparent)]
    Update(#[from] UpdateError),
}

/// Becomes `true` when a fetch has finished.
pub(crate) type FetchHandle = watch::Receiver<bool>;

/// Who has named an account.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Requester {
    /// A connection that has not logged in. Anybody can sign a user JWT for a made-up account, which only the fetch
    /// reveals, so these fetches must keep out neither each other nor the server's.
    Login,
    /// The configuration, the store, another server, or a verified JWT.
    Server,
}

/// Running fetches.
#[derive(Debug)]
pub(crate) struct Fetches {
    running: Mutex<HashMap<(String, Requester), watch::Sender<bool>>>,
    permits: Semaphore,
    login_permits: Semaphore,
    /// Wakes the fetch for a login that has been slow for the longest time.
    preempt: Notify,
}

impl Default for Fetches {
    fn default() -> Self {
        let affordable = usize::try_from(first_reserved()).unwrap_or(0) / LOGIN_DESCRIPTORS_DIVISOR;
        Self::new(affordable.clamp(CONCURRENT_FETCHES_MAX, LOGIN_FETCHES_MAX))
    }
}

impl Fetches {
    fn new(login_permits: usize) -> Self {
        Self {
            running: Mutex::default(),
            permits: Semaphore::new(CONCURRENT_FETCHES_MAX),
            login_permits: Semaphore::new(login_permits),
            preempt: Notify::new(),
        }
    }

    /// Runs `download` under a permit of `requester`. For a login, gives up if `abandoned` completes before that is granted,
    /// or if the download is slow and another needs the permit.
    async fn run<T>(
        &self,
        requester: Requester,
        abandoned: impl Future<Output = ()>,
        download: impl Future<Output = Result<T, FetchError>>,
    ) -> Result<T, FetchError> {
        if requester == Requester::Server {
            let _permit = self.permits.acquire().await?;
            return download.await;
        }
        let _permit = tokio::select! {
            biased;
            permit = self.login_permit() => permit?,
            () = abandoned => return Err(FetchError::Overloaded),
        };
        tokio::select! {
            biased;
            result = download => result,
            () = self.preempted() => Err(FetchError::Overloaded),
        }
    }

    async fn login_permit(&self) -> Result<SemaphorePermit<'_>, AcquireError> {
        let mut queued = std::pin::pin!(self.login_permits.acquire());
        loop {
            match timeout(PREEMPT_INTERVAL, &mut queued).await {
                Ok(permit) => return permit,
                Err(_) => self.preempt.notify_one(),
            }
        }
    }

    async fn preempted(&self) {
        sleep(SLOW_FETCH).await;
        loop {
            self.preempt.notified().await;
            // The notification may be left over from an earlier shortage.
            if self.login_permits.available_permits() == 0 {
                return;
            }
        }
    }
}

/// Fetches and applies the account `key`. Other JetStream servers then fetch it too, since they handle its requests.
/// Returns `None` if there is no source to query.
pub(crate) fn account(broker: &Arc<Broker>, key: &str) -> Option<FetchHandle> {
    start(broker, key, Requester::Server, true)
}

/// Like [`account`], for a connection that has not logged in. Dropping all handles cancels a fetch that is still queued.
pub(crate) fn for_login(broker: &Arc<Broker>, key: &str) -> Option<FetchHandle> {
    start(broker, key, Requester::Login, true)
}

/// Fetches the account `key` for this server only, unless it is already loaded.
pub async fn ensure_account(broker: &Arc<Broker>, key: &str) {
    let trust = broker.config.load().trust.clone();
    if trust.is_some_and(|trust| trust.tenant(key).is_none())
        && let Some(handle) = start(broker, key, Requester::Server, false)
    {
        wait_for_fetch(handle).await;
    }
}

/// Waits until a fetch has finished. The fetch logs its own failure.
pub(crate) async fn wait_for_fetch(mut handle: FetchHandle) {
    let _finished = handle.wait_for(|is_done| *is_done).await.is_ok();
}

fn start(broker: &Arc<Broker>, key: &str, requester: Requester, is_shared: bool) -> Option<FetchHandle> {
    let has_source = match broker.operator.resolver.get()? {
        Resolver::Url(_) => true,
        Resolver::Full(_) | Resolver::Cache(_) => {
            lookup_targets(broker, key).count > 0 || stored(broker, key).is_some()
        }
        _ => false,
    };
    if !has_source || !is_account(key) {
        return None;
    }
    let mut running = broker.operator.fetches.running.lock();
    if let Some(done) = running.get(&(key.to_owned(), requester)) {
        return Some(done.subscribe());
    }
    let (done, handle) = watch::channel(false);
    running.insert((key.to_owned(), requester), done.clone());
    drop(running);
    let (broker, key) = (Arc::clone(broker), key.to_owned());
    tokio::spawn(async move {
        let started = Instant::now();
        let outcome = fetch(&broker, &key, requester, done.closed()).await;
        let took = started.elapsed();
        if took > Duration::from_secs(1) {
            tracing::warn!("Account [{key}] fetch took {took:?}");
        } else {
            natterjack_net::debug!("Account [{key}] fetch took {took:?}");
        }
        if let Err(reason) = &outcome {
            tracing::warn!("Account fetch failed: {reason}");
        }
        if let Some(jetstream) = broker.jetstream().filter(|_| is_shared && outcome.is_ok()) {
            jetstream.on_account_fetched(&key).await;
        }
        broker.operator.fetches.running.lock().remove(&(key, requester));
        let _ignored = done.send(true);
    });
    Some(handle)
}

/// Who can answer a lookup.
struct LookupTargets {
    /// Members of the cluster, plus one for each hub of the system account, each gateway, and a local client that listens.
    count: usize,
    /// Whether there may be more, behind these hubs and gateways.
    may_be_more: bool,
}

fn lookup_subject(key: &str) -> String {
    format!("$SYS.REQ.ACCOUNT.{key}.CLAIMS.LOOKUP")
}

fn lookup_targets(broker: &Broker, key: &str) -> LookupTargets {
    let system = broker.accounts.get(broker.system_account());
    let is_served = system.as_ref().is_some_and(|system| {
        let found = system.sublist.read().matches(lookup_subject(key).as_bytes());
        let mut subs = found
            .plain
            .iter()
            .chain(found.queues.iter().flat_map(|queue| &queue.members));
        subs.any(|sub| matches!(sub.0.target, Target::Client(..)))
    });
    let links = system.map(|system| system.leafs.all()).unwrap_or_default();
    let hubs = links.iter().filter(|link| link.is_spoke).count();
    let clusters = hubs
        + broker
            .gateways
            .get()
            .map_or(0, |gateways| gateways.outbound().len());
    LookupTargets {
        count: clusters
            + usize::from(is_served)
            + broker.cluster.get().map_or(0, |cluster| cluster.remotes()),
        may_be_more: clusters > 0,
    }
}

/// A valid JWT for the account `key` that was placed in the resolver's directory and is not applied yet.
fn stored(broker: &Broker, key: &str) -> Option<String> {
    let folder = broker
        .operator
        .resolver
        .get()?
        .folder()
        .filter(|_| is_account(key))?;
    let token = jwt_store::token(folder.dir.as_ref(), key)?;
    let trust = broker.config.load().trust.clone()?;
    let is_new = trust.tenant(key).is_none_or(|tenant| tenant.token != token);
    (is_new && trust.read(&token).is_ok()).then_some(token)
}

/// Fetches and applies the account `key`, and those that it imports from.
async fn fetch(
    broker: &Arc<Broker>,
    key: &str,
    requester: Requester,
    abandoned: impl Future<Output = ()>,
) -> Result<(), FetchError> {
    let resolver = broker.operator.resolver.get().ok_or(FetchError::NoResolver)?;
    let tokens = download(broker, resolver, key);
    let tokens = broker.operator.fetches.run(requester, abandoned, tokens).await?;
    Ok(change::update(broker, &tokens, resolver.folder()).await?)
}

/// Returns the keys and JWTs of the account `key` and of its missing exporters.
async fn download(
    broker: &Arc<Broker>,
    resolver: &Resolver,
    key: &str,
) -> Result<Vec<(String, String)>, FetchError> {
    let (mut tokens, mut pending, mut seen) = (Vec::new(), vec![key.to_owned()], BTreeSet::new());
    while let Some(next) = pending.pop() {
        if tokens.len() == ACCOUNTS_PER_FETCH_MAX || !seen.insert(next.clone()) {
            continue;
        }
        let token = match fetch_one(broker, resolver, &next).await {
            Ok(token) => token,
            Err(reason) if next == key => return Err(reason),
            // The import stays inactive until its exporter is loaded.
            Err(reason) => {
                natterjack_net::debug!("Failed to fetch exporting account [{next}]: {reason}");
                continue;
            }
        };
        pending.extend(missing_exporters(broker, &token));
        tokens.push((next, token));
    }
    Ok(tokens)
}

/// Returns the accounts that the account of `token` imports from and that are not loaded.
pub(super) fn missing_exporters(broker: &Broker, token: &str) -> Vec<String> {
    let claims: Option<Claims<AccountClaims>> = decode(token).ok();
    let trust = broker.config.load().trust.clone();
    let is_loaded = |key: &str| trust.as_ref().is_some_and(|trust| trust.tenant(key).is_some());
    let imports = claims.into_iter().flat_map(|claims| claims.body.imports);
    let exporters = imports.map(|import| import.account);
    exporters
        .filter(|key| is_account(key) && !is_loaded(key))
        .collect()
}

async fn fetch_one(broker: &Arc<Broker>, resolver: &Resolver, key: &str) -> Result<String, FetchError> {
    let timeout_ns = resolver
        .folder()
        .map_or(FETCH_TIMEOUT_NS, |folder| folder.timeout_ns);
    let time_limit = Duration::from_nanos(timeout_ns);
    if let Resolver::Url(url) = resolver {
        let tls = broker.operator.resolver_tls.load_full();
        let response = timeout(time_limit, http::get(url, tls.as_deref(), key, JWT_BYTES_MAX)).await;
        let body = response
            .map_err(|_| FetchError::HttpTimeout {
                url: url.redacted(key),
            })?
            .map_err(|error| FetchError::Http {
                url: url.redacted(key),
                error,
            })?;
        return Ok(extract_token(&String::from_utf8_lossy(&body)).to_owned());
    }
    if let Some(token) = stored(broker, key) {
        return Ok(token);
    }
    timeout(time_limit, look_up(broker, key))
        .await
        .map_err(|_| FetchError::LookupTimeout)?
}

/// Receives the responses of other servers.
#[derive(Debug)]
struct ResponseHandler(mpsc::Sender<Vec<u8>>);

impl Service for ResponseHandler {
    fn on_message(&self, message: &Routed<'_>, _: &mut Dispatcher) -> bool {
        let _ignored = self.0.try_send(message.payload().to_vec());
        true
    }
}

/// Asks all other servers for the account `key`. Servers without it send an empty response.
async fn look_up(broker: &Arc<Broker>, key: &str) -> Result<String, FetchError> {
    let system = broker
        .accounts
        .get(broker.system_account())
        .ok_or(FetchError::NotFound)?;
    let inbox = format!("{}.{}", sync::inbox(broker), nuid(&mut rand::random));
    let (sender, mut responses) = mpsc::channel(RESPONSES_MAX);
    let subject = lookup_subject(key);
    let handler = Arc::new(ResponseHandler(sender));
    let _request = Request::send(broker, &system, subject.as_bytes(), b"", &inbox, handler);
    let targets = lookup_targets(broker, key);
    let mut remaining = targets.count;
    loop {
        let response = match remaining {
            0 if targets.may_be_more => timeout(STRAGGLER_TIMEOUT, responses.recv()).await.ok().flatten(),
            0 => None,
            _ => responses.recv().await,
        };
        let response = response.ok_or(FetchError::NotFound)?;
        if !response.is_empty() {
            return String::from_utf8(response).map_err(|_| FetchError::NotFound);
        }
        remaining = remaining.saturating_sub(1);
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    #[tokio::test]
    async fn a_stuck_fetch_for_a_login_keeps_no_other_out() {
        let fetches = Fetches::new(1);
        let stuck = fetches.run::<()>(Requester::Login, pending(), pending());
        let others = async {
            let run = |requester| fetches.run(requester, ready(()), ready(Ok(())));
            assert!(run(Requester::Server).await.is_ok());
            assert!(matches!(run(Requester::Login).await, Err(FetchError::Overloaded)));
            fetches.run(Requester::Login, pending(), ready(Ok(()))).await
        };
        let both = futures_util::future::join(stuck, others);
        let results = timeout(Duration::from_secs(30), both).await.unwrap();
        assert!(
            matches!(results, (Err(FetchError::Overloaded), Ok(()))),
            "{results:?}"
        );
    }
}
