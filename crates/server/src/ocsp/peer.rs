//! OCSP verification of the other side's certificates, as configured by `ocsp_peer`. Texts and events match
//! nats-server's.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use data_encoding::BASE64;
use natterjack_config::ocsp::{Cache as Options, PeerCheck};
use natterjack_config::{Encryption, HttpUrl};
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::task::AbortHandle;

use super::cache::{self, Cache};
use super::certificate::{self, Link};
use super::message::{self, Answer, Status};
use super::{NoAnswer, ask};
use crate::server::Server;
use crate::tls::{Certificates, Endpoint, Loaded, subject_text};
use crate::{clock, system};

/// Maximum number of concurrent requests to responders.
const AT_A_TIME: usize = 64;

/// Server-wide OCSP state.
#[derive(Debug)]
pub(crate) struct Answers {
    cache: Mutex<Cache>,
    room: Semaphore,
    /// Whether the task that saves the cache is running.
    is_saved: AtomicBool,
    /// Tasks that refresh the staples of the server's own certificates.
    watches: Mutex<Vec<(Weak<Certificates>, AbortHandle)>>,
}

impl Default for Answers {
    fn default() -> Self {
        Self {
            cache: Mutex::default(),
            room: Semaphore::new(AT_A_TIME),
            is_saved: AtomicBool::new(false),
            watches: Mutex::default(),
        }
    }
}

impl Answers {
    /// Cache statistics for `/varz`; `None` while the cache is off.
    pub(crate) fn page(&self) -> Option<Value> {
        let cache = self.cache.lock();
        cache.options().is_on.then(|| cache.page())
    }

    /// Registers the task that refreshes the staple of `certificates`, and aborts the tasks of dropped certificates.
    pub(super) fn add_watch(&self, certificates: Weak<Certificates>, task: AbortHandle) {
        let mut watches = self.watches.lock();
        watches.retain(|(certificates, task)| {
            let is_used = certificates.strong_count() > 0;
            if !is_used {
                task.abort();
            }
            is_used
        });
        watches.push((certificates, task));
    }

    /// Writes the cache file if the cache has changed.
    pub(crate) fn save(&self) {
        // Only responses for `ocsp_peer` are saved.
        if !self.is_saved.load(Ordering::Relaxed) {
            return;
        }
        let Some((path, text)) = self.cache.lock().unsaved() else {
            return;
        };
        tracing::debug!("Saving OCSP peer cache [{}]", path.display());
        match cache::write(&path, text.as_bytes()) {
            Ok(()) => tracing::debug!("Saved OCSP peer cache successfully ({} bytes)", text.len()),
            Err(error) => tracing::error!("Unable to save OCSP peer cache: {}: {error}", path.display()),
        }
    }
}

/// Saves the cache periodically, until the server is dropped.
async fn keep_saved(server: Weak<Server>) {
    while let Some(here) = server.upgrade() {
        let pause = Duration::from_nanos(here.ocsp.cache.lock().options().save_interval_ns);
        drop(here);
        clock::pause(pause).await;
        let Some(here) = server.upgrade() else { return };
        let _panicked = tokio::task::spawn_blocking(move || here.ocsp.save()).await;
    }
}

/// The future of a check. Boxed because it is recursive: querying a responder may need another TLS connection.
pub(crate) type Checked<'a> = Pin<Box<dyn Future<Output = Result<(), &'static str>> + Send + 'a>>;

/// Checks the revocation status of certificates for one kind of connection.
#[derive(Debug)]
pub(crate) struct Guard {
    server: Weak<Server>,
    kind: &'static str,
    options: PeerCheck,
    /// Responder URLs that replace those in a certificate.
    urls: Vec<HttpUrl>,
    /// Whether this is for routes or gateways with stapling, where every server must have a status.
    is_mutual: bool,
    /// Whether intermediates are checked too, as `ocsp_peer` asks for.
    checks_issuers: bool,
}

/// Enables OCSP peer verification on `endpoint`, if its configuration requires that.
pub(crate) fn protect(server: &Arc<Server>, kind: &'static str, endpoint: &Endpoint) {
    guard(server, kind, endpoint, &server.live.load().tls.encryption);
}

fn guard(server: &Arc<Server>, kind: &'static str, endpoint: &Endpoint, encryption: &Encryption) {
    let options = endpoint.options.ocsp_peer;
    let is_mutual = is_for_servers(kind) && endpoint.material().certificates.has_status();
    if !options.verify && !is_mutual {
        return;
    }
    if options.verify {
        turn_cache_on(server, &encryption.ocsp_cache);
    }
    let _only_once = endpoint.material().guard.set(Guard {
        server: Arc::downgrade(server),
        kind,
        options: if options.verify {
            options
        } else {
            PeerCheck::of_servers()
        },
        urls: if is_mutual {
            encryption.ocsp.urls.clone()
        } else {
            Vec::new()
        },
        is_mutual,
        checks_issuers: options.verify,
    });
}

/// Whether `kind` is a route or a gateway.
pub(super) fn is_for_servers(kind: &str) -> bool {
    ["Router", "Gateway"].contains(&kind)
}

/// Calls [`install_verifier_with`] for every endpoint in `tls`.
pub(crate) fn protect_all(server: &Arc<Server>, tls: &Loaded) {
    for (kind, endpoint) in tls.endpoints() {
        guard(server, kind, endpoint, &tls.clients.encryption);
    }
}

/// Loads the response cache, and starts the task that saves it.
fn turn_cache_on(server: &Arc<Server>, options: &Options) {
    server.ocsp.cache.lock().configure(options);
    if !server.ocsp.is_saved.swap(true, Ordering::Relaxed) {
        let kind = if options.is_on { "local" } else { "none" };
        tracing::info!("OCSP peer cache online, type [{kind}]");
        tokio::spawn(keep_saved(Arc::downgrade(server)));
    }
}

fn seconds(ns: u64) -> i64 {
    i64::try_from(ns.div_ceil(1_000_000_000)).unwrap_or(i64::MAX)
}

/// A certificate as JSON, for events.
fn shown(der: &CertificateDer<'_>) -> Value {
    let certificate = certificate::read(der);
    let names = certificate.map(|known| (subject_text(known.subject()), subject_text(known.issuer())));
    let (subject, issuer) = names.unwrap_or_default();
    json!({
        "subject": subject,
        "issuer": issuer,
        "fingerprint": cache::fingerprint(der),
        "raw": BASE64.encode(der),
    })
}

impl Guard {
    /// Checks the other side's verified `chain`, which ends with a trusted certificate. An empty chain is rejected.
    ///
    /// # Errors
    /// A certificate is revoked, or has no acceptable status.
    pub(crate) fn check<'a>(&'a self, chain: &'a [CertificateDer<'static>], is_server: bool) -> Checked<'a> {
        Box::pin(self.check_all(chain, is_server))
    }

    async fn check_all(
        &self,
        chain: &[CertificateDer<'static>],
        is_server: bool,
    ) -> Result<(), &'static str> {
        let refused = if is_server {
            "server not OCSP valid"
        } else {
            "client not OCSP valid"
        };
        let Some(server) = self.server.upgrade() else {
            return Err(refused);
        };
        let Some(peer) = chain.first() else {
            tracing::error!("Peer certificate is nil, rejecting OCSP peer");
            return Err(refused);
        };
        let count = if self.checks_issuers { chain.len() } else { 1 };
        for (at, link) in certificate::links(chain).iter().take(count).enumerate() {
            // A staple, and the responders configured for staples, cover only the server's own certificate.
            let is_stapled = self.is_mutual && at == 0;
            let Err(why) = self.check_link(&server, link, is_stapled).await else {
                continue;
            };
            tracing::debug!("{why}");
            let (link, peer) = (shown(&link.own), shown(peer));
            system::on_revoked_link(&server, &link, &peer, &why);
            system::on_revoked_peer(&server, self.kind, &peer, refused);
            return Err(refused);
        }
        Ok(())
    }

    async fn check_link(&self, server: &Server, link: &Link, is_stapled: bool) -> Result<(), String> {
        let (urls, subject) = {
            let own = certificate::read(&link.own).ok_or("Empty chainlink found")?;
            (certificate::responders(&own), subject_text(own.subject()))
        };
        let urls = if self.urls.is_empty() || !is_stapled {
            urls
        } else {
            self.urls.clone()
        };
        if urls.is_empty() {
            return match is_stapled {
                true => Err(format!("{} peer missing OCSP Staple", self.kind)),
                false => Ok(()),
            };
        }
        let judged = match self.answer(server, link, &urls, &subject).await {
            Ok(Some(answer)) => self.judge(answer, &subject),
            Ok(None) => Ok(()),
            Err(why) => Err(why),
        };
        if judged.is_err() && self.options.warn_only {
            tracing::warn!("OCSP verify fail for [{subject}] but WarnOnly is true so allowing");
            return Ok(());
        }
        judged
    }

    fn judge(&self, answer: Answer, subject: &str) -> Result<(), String> {
        let status = answer.status.name();
        if answer.status == Status::Good || (answer.status == Status::Unknown && self.options.unknown_is_good)
        {
            tracing::debug!("OCSP verify pass for [{subject}]");
            return Ok(());
        }
        tracing::warn!("OCSP verify fail for [{subject}] with CA status [{status}]");
        Err(format!("Invalid OCSP response status: {status}"))
    }

    fn is_current(&self, answer: Answer) -> bool {
        let (skew_s, ttl_s) = (seconds(self.options.skew_ns), seconds(self.options.ttl_ns));
        answer.is_current(clock::unix_s(), skew_s, ttl_s)
    }

    /// Returns the response for `link`, from the cache or a responder. `None` if the check may pass without one.
    async fn answer(
        &self,
        server: &Server,
        link: &Link,
        urls: &[HttpUrl],
        subject: &str,
    ) -> Result<Option<Answer>, String> {
        let (answers, key) = (&server.ocsp, cache::fingerprint(&link.own));
        let cached = answers.cache.lock().get(&key);
        let cached = cached.map(|response| read(&response, link));
        if let Some(Some(answer)) =
            cached.filter(|answer| answer.is_some_and(|answer| self.is_current(answer)))
        {
            return Ok(Some(answer));
        }
        if cached.is_some() {
            answers.cache.lock().drop_stale(&key);
        }
        let was_revoked = cached
            .flatten()
            .is_some_and(|answer| answer.status == Status::Revoked);
        let room = answers.room.acquire().await;
        let asked = ask(urls, link, Duration::from_nanos(self.options.timeout_ns)).await;
        drop(room);
        let (response, answer) = match asked {
            Ok(answered) => answered,
            Err(NoAnswer::Useless(why)) => {
                tracing::error!("Could not parse OCSP CA response for [{subject}]: {why}");
                return Err("Failed OCSP response parse".into());
            }
            Err(NoAnswer::Unreachable(why)) => {
                tracing::warn!(
                    "Attempt to obtain OCSP response from CA responder for [{subject}] failed: {why}"
                );
                return self.go_on_without(was_revoked, subject);
            }
        };
        if !self.is_current(answer) {
            tracing::warn!("New OCSP CA response obtained for [{subject}] but not current");
            return Err("OCSP response not in effectivity window".into());
        }
        answers
            .cache
            .lock()
            .put(key, subject.to_owned(), response, answer);
        Ok(Some(answer))
    }

    /// Decides whether to accept a certificate when no responder is reachable.
    fn go_on_without(&self, was_revoked: bool, subject: &str) -> Result<Option<Answer>, String> {
        const SET: &str = "but AllowWhenCAUnreachable set;";
        if self.options.allow_when_unreachable {
            let text = format!("Failed to obtain OCSP CA response for [{subject}] {SET}");
            if !was_revoked {
                tracing::warn!("{text} no cached revocation so allowing");
                return Ok(None);
            }
            tracing::warn!("{text} cached revocation exists so rejecting");
        }
        Err("Failed OCSP response fetch".into())
    }
}

fn read(response: &[u8], link: &Link) -> Option<Answer> {
    let (own, issuer) = (certificate::read(&link.own)?, certificate::read(&link.issuer)?);
    message::answer(response, &own, &issuer).ok()
}
