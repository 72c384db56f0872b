//! Fetches missing account JWTs from an account server by HTTP, from the resolver's folder, or from other servers. `natterjack-auth`
//! decides which are trusted.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use natterjack_auth::jwt::{AccountClaims, Claims, decode, in_text};
use natterjack_auth::nkey::is_account;
use natterjack_config::operator::{FETCH_TIMEOUT_NS, Resolver};
use natterjack_subject::names::nuid;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::timeout;

use super::{catch_up, change, folder};
use crate::http;
use crate::router::lane::Lane;
use crate::router::message::Routed;
use crate::router::sub::{Service, Sub};
use crate::server::Server;

/// Maximum number of accounts in one fetch, which follows imports.
const TOGETHER_MAX: usize = 100;
/// Maximum number of concurrent fetches, since unauthenticated clients can name any account.
const AT_A_TIME: usize = 32;
/// Longer responses from an account server are rejected.
const JWT_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Maximum number of queued responses from other servers.
const ANSWERS_MAX: usize = 64;
/// How long to wait for one more response when the number of servers is unknown.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(250);

/// Receives the result of a fetch.
pub(crate) type Fetched = watch::Receiver<Option<Result<(), String>>>;

/// Running fetches.
#[derive(Debug)]
pub(crate) struct Fetches {
    running: Mutex<HashMap<String, Fetched>>,
    room: Semaphore,
}

impl Default for Fetches {
    fn default() -> Self {
        Self {
            running: Mutex::default(),
            room: Semaphore::new(AT_A_TIME),
        }
    }
}

/// Fetches and applies the account `key` for a login. Other JetStream servers then fetch it too, since they handle its
/// requests. Returns `None` if there is no source to query.
pub(crate) fn account(server: &Arc<Server>, key: &str) -> Option<Fetched> {
    begin(server, key, true)
}

/// Fetches the account `key` for this server only, unless it is already loaded.
pub(crate) async fn ensure(server: &Arc<Server>, key: &str) {
    let trust = server.live.load().trust.clone();
    if trust.is_some_and(|trust| trust.tenant(key).is_none())
        && let Some(fetched) = begin(server, key, false)
    {
        ended(fetched).await;
    }
}

/// Waits until a fetch has finished. The fetch logs its own failure.
pub(crate) async fn ended(mut fetched: Fetched) {
    let _has_ended = fetched.wait_for(Option::is_some).await.is_ok();
}

fn begin(server: &Arc<Server>, key: &str, is_shared: bool) -> Option<Fetched> {
    let can_ask = match server.resolver.get()? {
        Resolver::Url(_) => true,
        Resolver::Full(_) | Resolver::Cache(_) => others(server).count > 0 || stored(server, key).is_some(),
        _ => false,
    };
    if !can_ask || !is_account(key) {
        return None;
    }
    let mut running = server.fetches.running.lock();
    if let Some(fetched) = running.get(key) {
        return Some(fetched.clone());
    }
    let (done, fetched) = watch::channel(None);
    running.insert(key.to_owned(), fetched.clone());
    drop(running);
    let (server, key) = (Arc::clone(server), key.to_owned());
    tokio::spawn(async move {
        let began = Instant::now();
        let outcome = fetch(&server, &key).await;
        let took = began.elapsed();
        if took > Duration::from_secs(1) {
            tracing::warn!("Account [{key}] fetch took {took:?}");
        } else {
            tracing::debug!("Account [{key}] fetch took {took:?}");
        }
        if let Err(why) = &outcome {
            tracing::warn!("Account fetch failed: {why}");
        }
        if let Some(jetstream) = server.jetstream().filter(|_| is_shared && outcome.is_ok()) {
            jetstream.share_account(&key).await;
        }
        server.fetches.running.lock().remove(&key);
        let _nobody_waits = done.send(Some(outcome));
    });
    Some(fetched)
}

/// The servers that can answer a lookup.
struct Others {
    /// Members of the cluster, plus one for each hub of the system account and each gateway.
    count: usize,
    /// Whether there may be more, behind these hubs and gateways.
    may_be_more: bool,
}

fn others(server: &Server) -> Others {
    let system = server.accounts.get(server.system_account());
    let links = system.map(|system| system.leafs.all()).unwrap_or_default();
    let hubs = links.iter().filter(|link| link.is_spoke).count();
    let clusters = hubs
        + server
            .gateways
            .get()
            .map_or(0, |gateways| gateways.outbound().len());
    Others {
        count: clusters + server.cluster.get().map_or(0, |cluster| cluster.remotes()),
        may_be_more: clusters > 0,
    }
}

/// A valid JWT for the account `key` that was placed in the resolver's directory and is not applied yet.
fn stored(server: &Server, key: &str) -> Option<String> {
    let folder = server.resolver.get()?.folder().filter(|_| is_account(key))?;
    let token = folder::token(folder.dir.as_ref(), key)?;
    let trust = server.live.load().trust.clone()?;
    let is_new = trust.tenant(key).is_none_or(|tenant| tenant.token != token);
    (is_new && trust.read(&token).is_ok()).then_some(token)
}

/// Fetches the account `key`, and those that it imports from.
async fn fetch(server: &Arc<Server>, key: &str) -> Result<(), String> {
    let resolver = server.resolver.get().ok_or("no account resolver defined")?;
    let _place = server
        .fetches
        .room
        .acquire()
        .await
        .map_err(|error| error.to_string())?;
    let (mut tokens, mut wanted, mut seen) = (Vec::new(), vec![key.to_owned()], BTreeSet::new());
    while let Some(next) = wanted.pop() {
        if tokens.len() == TOGETHER_MAX || !seen.insert(next.clone()) {
            continue;
        }
        let token = match one(server, resolver, &next).await {
            Ok(token) => token,
            Err(why) if next == key => return Err(why),
            // The import stays inactive until its exporter is loaded.
            Err(why) => {
                tracing::debug!("Failed to fetch exporting account [{next}]: {why}");
                continue;
            }
        };
        wanted.extend(missing(server, &token));
        tokens.push((next, token));
    }
    change::update(server, &tokens, resolver.folder()).await
}

/// Returns the accounts that the account of `token` imports from and that are not loaded.
pub(super) fn missing(server: &Server, token: &str) -> Vec<String> {
    let claims: Option<Claims<AccountClaims>> = decode(token).ok();
    let trust = server.live.load().trust.clone();
    let is_here = |key: &str| trust.as_ref().is_some_and(|trust| trust.tenant(key).is_some());
    let imports = claims.into_iter().flat_map(|claims| claims.body.imports);
    let exporters = imports.map(|import| import.account);
    exporters.filter(|key| is_account(key) && !is_here(key)).collect()
}

async fn one(server: &Arc<Server>, resolver: &Resolver, key: &str) -> Result<String, String> {
    let within_ns = resolver
        .folder()
        .map_or(FETCH_TIMEOUT_NS, |folder| folder.timeout_ns);
    let within = Duration::from_nanos(within_ns);
    if let Resolver::Url(url) = resolver {
        let failed = |why: &str| format!("could not fetch <{}>: {why}", url.shown(key));
        let tls = server.resolver_tls.load_full();
        let answer = timeout(within, http::get(url, tls.as_deref(), key, JWT_BYTES_MAX)).await;
        let body = answer
            .map_err(|_| failed("timeout"))?
            .map_err(|why| failed(&why))?;
        return Ok(in_text(&String::from_utf8_lossy(&body)).to_owned());
    }
    if let Some(token) = stored(server, key) {
        return Ok(token);
    }
    timeout(within, look_up(server, key))
        .await
        .map_err(|_| "fetching jwt timed out".to_owned())?
}

/// Receives the responses of other servers.
#[derive(Debug)]
struct Answers(mpsc::Sender<Vec<u8>>);

impl Service for Answers {
    fn on_message(&self, message: &Routed<'_>, _: &mut Lane) -> bool {
        let _too_many = self.0.try_send(message.payload().to_vec());
        true
    }
}

/// Asks all other servers for the account `key`. Servers without it send an empty response.
async fn look_up(server: &Arc<Server>, key: &str) -> Result<String, String> {
    let absent = || "account jwt not found".to_owned();
    let system = server.accounts.get(server.system_account()).ok_or_else(absent)?;
    let inbox = format!("{}.{}", catch_up::inbox(server), nuid(&mut rand::random));
    let (sender, mut answers) = mpsc::channel(ANSWERS_MAX);
    let sub = Sub::service(inbox.as_bytes(), Arc::new(Answers(sender)));
    system.subscribe(&sub);
    let _heard = Heard(&system, &sub);
    let subject = format!("$SYS.REQ.ACCOUNT.{key}.CLAIMS.LOOKUP");
    // The dispatcher must not live across an await.
    {
        let mut lane = Lane::new(server, &system);
        lane.route(&Routed {
            subject: subject.as_bytes(),
            reply: Some(inbox.as_bytes()),
            ..Routed::default()
        });
        lane.flush();
    }
    let others = others(server);
    let mut left = others.count;
    loop {
        let answer = match left {
            0 if others.may_be_more => timeout(STRAGGLER_TIMEOUT, answers.recv()).await.ok().flatten(),
            0 => None,
            _ => answers.recv().await,
        };
        let answer = answer.ok_or_else(absent)?;
        if !answer.is_empty() {
            return String::from_utf8(answer).map_err(|_| absent());
        }
        left = left.saturating_sub(1);
    }
}

/// Removes an internal subscription on drop.
struct Heard<'a>(&'a crate::account::Account, &'a Arc<Sub>);

impl Drop for Heard<'_> {
    fn drop(&mut self) {
        self.0.unsubscribe(self.1);
    }
}
