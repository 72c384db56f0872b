//! OCSP verification of the other side's certificates, as configured by `ocsp_peer`. Texts and events match
//! nats-server's.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use data_encoding::BASE64;
use natterjack_config::ocsp::{Cache as Options, PeerCheck};
use natterjack_config::{Encryption, HttpUrl};
use natterjack_net::clock;
use natterjack_net::ocsp::cache::{self, Cache};
use natterjack_net::ocsp::certificate::{self, ChainLink};
use natterjack_net::ocsp::message::{self, Response, Status};
use natterjack_net::tls::{Certificates, CheckFuture, Endpoint, LoadedTls, RevocationCheck, subject_text};
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::task::AbortHandle;
use tokio::time::sleep;

use super::{FetchError, fetch};
use crate::broker::Broker;
use crate::system;

/// Maximum number of concurrent requests to responders.
const CONCURRENT_FETCHES_MAX: usize = 64;

/// Server-wide OCSP state.
#[derive(Debug)]
pub struct OcspState {
    cache: Mutex<Cache>,
    fetch_permits: Semaphore,
    /// Whether the task that saves the cache is running.
    has_save_task: AtomicBool,
    /// Tasks that refresh the staples of the server's own certificates.
    staple_tasks: Mutex<Vec<(Weak<Certificates>, AbortHandle)>>,
}

impl Default for OcspState {
    fn default() -> Self {
        Self {
            cache: Mutex::default(),
            fetch_permits: Semaphore::new(CONCURRENT_FETCHES_MAX),
            has_save_task: AtomicBool::new(false),
            staple_tasks: Mutex::default(),
        }
    }
}

impl OcspState {
    /// Cache statistics for `/varz`; `None` while the cache is off.
    pub fn varz(&self) -> Option<Value> {
        let cache = self.cache.lock();
        cache.options().is_on.then(|| cache.varz())
    }

    /// Registers the task that refreshes the staple of `certificates`, and aborts the tasks of dropped certificates.
    pub(super) fn add_staple_task(&self, certificates: Weak<Certificates>, task: AbortHandle) {
        let mut staple_tasks = self.staple_tasks.lock();
        staple_tasks.retain(|(certificates, task)| {
            let is_used = certificates.strong_count() > 0;
            if !is_used {
                task.abort();
            }
            is_used
        });
        staple_tasks.push((certificates, task));
    }

    /// Writes the cache file if the cache has changed.
    pub fn save(&self) {
        // Only responses for `ocsp_peer` are saved.
        if !self.has_save_task.load(Ordering::Relaxed) {
            return;
        }
        let Some((path, text)) = self.cache.lock().take_unsaved() else {
            return;
        };
        natterjack_net::debug!("Saving OCSP peer cache [{}]", path.display());
        match cache::write_atomically(&path, text.as_bytes()) {
            Ok(()) => natterjack_net::debug!("Saved OCSP peer cache successfully ({} bytes)", text.len()),
            Err(error) => tracing::error!("Unable to save OCSP peer cache: {}: {error}", path.display()),
        }
    }
}

/// Saves the cache periodically, until the server is dropped.
async fn save_periodically(broker: Weak<Broker>) {
    while let Some(running) = broker.upgrade() {
        let interval = Duration::from_nanos(running.ocsp.cache.lock().options().save_interval_ns);
        drop(running);
        sleep(interval).await;
        let Some(running) = broker.upgrade() else { return };
        let _panicked = tokio::task::spawn_blocking(move || running.ocsp.save()).await;
    }
}

/// Why a certificate of the other side is rejected.
#[derive(Debug, thiserror::Error)]
enum Rejection {
    #[error("Empty chainlink found")]
    EmptyLink,
    #[error("{kind} peer missing OCSP Staple")]
    MissingStaple { kind: &'static str },
    #[error("Invalid OCSP response status: {}", .0.name())]
    Status(Status),
    #[error("Failed OCSP response parse")]
    Unparsable,
    #[error("OCSP response not in effectivity window")]
    NotCurrent,
    #[error("Failed OCSP response fetch")]
    Unreachable,
}

/// Checks the revocation status of certificates for one kind of connection.
#[derive(Debug)]
pub struct PeerVerifier {
    broker: Weak<Broker>,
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
pub(crate) fn install_verifier(broker: &Arc<Broker>, kind: &'static str, endpoint: &Endpoint) {
    install_verifier_with(broker, kind, endpoint, &broker.config.load().tls.encryption);
}

fn install_verifier_with(
    broker: &Arc<Broker>,
    kind: &'static str,
    endpoint: &Endpoint,
    encryption: &Encryption,
) {
    let options = endpoint.options.ocsp_peer;
    let is_mutual = is_for_servers(kind) && endpoint.material().certificates.has_staple();
    if !options.verify && !is_mutual {
        return;
    }
    if options.verify {
        enable_cache(broker, &encryption.ocsp_cache);
    }
    let _already_set = endpoint.material().ocsp_verifier.set(Box::new(PeerVerifier {
        broker: Arc::downgrade(broker),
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
    }));
}

/// Whether `kind` is a route or a gateway.
pub(super) fn is_for_servers(kind: &str) -> bool {
    ["Router", "Gateway"].contains(&kind)
}

/// Calls [`install_verifier_with`] for every endpoint in `tls`.
pub fn install_verifiers(broker: &Arc<Broker>, tls: &LoadedTls) {
    for (kind, endpoint) in tls.endpoints() {
        install_verifier_with(broker, kind, endpoint, &tls.clients.encryption);
    }
}

/// Loads the response cache, and starts the task that saves it.
fn enable_cache(broker: &Arc<Broker>, options: &Options) {
    broker.ocsp.cache.lock().configure(options);
    if !broker.ocsp.has_save_task.swap(true, Ordering::Relaxed) {
        let kind = if options.is_on { "local" } else { "none" };
        tracing::info!("OCSP peer cache online, type [{kind}]");
        tokio::spawn(save_periodically(Arc::downgrade(broker)));
    }
}

fn seconds(ns: u64) -> i64 {
    i64::try_from(ns.div_ceil(1_000_000_000)).unwrap_or(i64::MAX)
}

/// A certificate as JSON, for events.
fn certificate_json(der: &CertificateDer<'_>) -> Value {
    let certificate = certificate::parse(der);
    let names = certificate.map(|known| (subject_text(known.subject()), subject_text(known.issuer())));
    let (subject, issuer) = names.unwrap_or_default();
    json!({
        "subject": subject,
        "issuer": issuer,
        "fingerprint": cache::fingerprint(der),
        "raw": BASE64.encode(der),
    })
}

impl RevocationCheck for PeerVerifier {
    fn check<'a>(&'a self, chain: &'a [CertificateDer<'static>], is_server: bool) -> CheckFuture<'a> {
        Box::pin(self.check_all(chain, is_server))
    }
}

impl PeerVerifier {
    async fn check_all(
        &self,
        chain: &[CertificateDer<'static>],
        is_server: bool,
    ) -> Result<(), &'static str> {
        let rejection = if is_server {
            "server not OCSP valid"
        } else {
            "client not OCSP valid"
        };
        let Some(broker) = self.broker.upgrade() else {
            return Err(rejection);
        };
        let Some(peer) = chain.first() else {
            tracing::error!("Peer certificate is nil, rejecting OCSP peer");
            return Err(rejection);
        };
        let count = if self.checks_issuers { chain.len() } else { 1 };
        for (at, link) in certificate::links(chain).iter().take(count).enumerate() {
            // A staple, and the responders configured for staples, cover only the server's own certificate.
            let is_stapled = self.is_mutual && at == 0;
            let Err(reason) = self.check_link(&broker, link, is_stapled).await else {
                continue;
            };
            natterjack_net::debug!("{reason}");
            let (link, peer) = (certificate_json(&link.certificate), certificate_json(peer));
            system::on_revoked_link(&broker, &link, &peer, &reason.to_string());
            system::on_revoked_peer(&broker, self.kind, &peer, rejection);
            return Err(rejection);
        }
        Ok(())
    }

    async fn check_link(&self, broker: &Broker, link: &ChainLink, is_stapled: bool) -> Result<(), Rejection> {
        let (urls, subject) = {
            let cert = certificate::parse(&link.certificate).ok_or(Rejection::EmptyLink)?;
            (certificate::responders(&cert), subject_text(cert.subject()))
        };
        let urls = if self.urls.is_empty() || !is_stapled {
            urls
        } else {
            self.urls.clone()
        };
        if urls.is_empty() {
            return match is_stapled {
                true => Err(Rejection::MissingStaple { kind: self.kind }),
                false => Ok(()),
            };
        }
        let result = match self.get_response(broker, link, &urls, &subject).await {
            Ok(Some(parsed)) => self.check_status(parsed, &subject),
            Ok(None) => Ok(()),
            Err(reason) => Err(reason),
        };
        if result.is_err() && self.options.warn_only {
            tracing::warn!("OCSP verify fail for [{subject}] but WarnOnly is true so allowing");
            return Ok(());
        }
        result
    }

    fn check_status(&self, parsed: Response, subject: &str) -> Result<(), Rejection> {
        let status = parsed.status.name();
        if parsed.status == Status::Good || (parsed.status == Status::Unknown && self.options.unknown_is_good)
        {
            natterjack_net::debug!("OCSP verify pass for [{subject}]");
            return Ok(());
        }
        tracing::warn!("OCSP verify fail for [{subject}] with CA status [{status}]");
        Err(Rejection::Status(parsed.status))
    }

    fn is_current(&self, parsed: Response) -> bool {
        let (skew_s, ttl_s) = (seconds(self.options.skew_ns), seconds(self.options.ttl_ns));
        parsed.is_current(clock::unix_s(), skew_s, ttl_s)
    }

    /// Returns the response for `link`, from the cache or a responder. `None` if the check may pass without one.
    async fn get_response(
        &self,
        broker: &Broker,
        link: &ChainLink,
        urls: &[HttpUrl],
        subject: &str,
    ) -> Result<Option<Response>, Rejection> {
        let (ocsp, key) = (&broker.ocsp, cache::fingerprint(&link.certificate));
        let cached = ocsp.cache.lock().get(&key);
        let cached = cached.map(|response| parse_response(&response, link));
        if let Some(Some(parsed)) =
            cached.filter(|parsed| parsed.is_some_and(|parsed| self.is_current(parsed)))
        {
            return Ok(Some(parsed));
        }
        if cached.is_some() {
            ocsp.cache.lock().drop_stale(&key);
        }
        let was_revoked = cached
            .flatten()
            .is_some_and(|parsed| parsed.status == Status::Revoked);
        let permit = ocsp.fetch_permits.acquire().await;
        let fetched = fetch(urls, link, Duration::from_nanos(self.options.timeout_ns)).await;
        drop(permit);
        let (response, parsed) = match fetched {
            Ok(result) => result,
            Err(FetchError::Invalid(reason)) => {
                tracing::error!("Could not parse OCSP CA response for [{subject}]: {reason}");
                return Err(Rejection::Unparsable);
            }
            Err(reason) => {
                tracing::warn!(
                    "Attempt to obtain OCSP response from CA responder for [{subject}] failed: {reason}"
                );
                return self.on_unreachable(was_revoked, subject);
            }
        };
        if !self.is_current(parsed) {
            tracing::warn!("New OCSP CA response obtained for [{subject}] but not current");
            return Err(Rejection::NotCurrent);
        }
        ocsp.cache.lock().put(key, subject.to_owned(), response, parsed);
        Ok(Some(parsed))
    }

    /// Decides whether to accept a certificate when no responder is reachable.
    fn on_unreachable(&self, was_revoked: bool, subject: &str) -> Result<Option<Response>, Rejection> {
        const SET: &str = "but AllowWhenCAUnreachable set;";
        if self.options.allow_when_unreachable {
            let text = format!("Failed to obtain OCSP CA response for [{subject}] {SET}");
            if !was_revoked {
                tracing::warn!("{text} no cached revocation so allowing");
                return Ok(None);
            }
            tracing::warn!("{text} cached revocation exists so rejecting");
        }
        Err(Rejection::Unreachable)
    }
}

fn parse_response(response: &[u8], link: &ChainLink) -> Option<Response> {
    let (cert, issuer) = (
        certificate::parse(&link.certificate)?,
        certificate::parse(&link.issuer)?,
    );
    message::parse_response(response, &cert, &issuer).ok()
}
