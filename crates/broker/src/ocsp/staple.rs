//! OCSP stapling: fetches the status of the server's own certificates, caches it on disk, and refreshes it
//! periodically.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use data_encoding::HEXLOWER;
use natterjack_config::ocsp::{Mode, Stapling};
use natterjack_config::{HttpUrl, Options};
use natterjack_jsapi::{GoTime, Nanos};
use natterjack_net::clock;
use natterjack_net::ocsp::cache;
use natterjack_net::ocsp::certificate::{self, ChainLink};
use natterjack_net::ocsp::message::{self, Response, Status};
use natterjack_net::tls::{Certificates, Endpoint, LoadedTls};
use sha2::{Digest as _, Sha256};
use tokio::sync::Notify;
use tokio::time::sleep;

use super::peer::is_for_servers;
use super::{FetchError, fetch};
use crate::broker::Broker;

/// Timeout for a responder.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before the next request when the last response has expired.
const RETRY_DELAY_S: i64 = 120;
/// Delay before the next request when the last response has no `nextUpdate`.
const DEFAULT_REFRESH_INTERVAL_S: i64 = 24 * 3600;
/// Subdirectory of the store directory that holds cached responses.
const FOLDER: &str = "ocsp";

/// Why a certificate cannot be used with the configured OCSP settings.
#[derive(Debug, thiserror::Error)]
pub enum StapleError {
    #[error("OCSP peer verification for client connections requires TLS verify (mTLS) to be enabled")]
    PeerCheckWithoutVerify,
    #[error("no certificate found")]
    NoCertificate,
    #[error("x509: malformed certificate")]
    Malformed,
    #[error("no issuers found")]
    NoIssuer,
    #[error("bad OCSP status update for certificate at '{file}': {error}")]
    Update { file: String, error: UpdateError },
    #[error("found existing OCSP status for certificate at '{file}': {}", .status.name())]
    BadStatus { file: String, status: Status },
}

/// Why a staple was not updated.
#[derive(Debug, thiserror::Error)]
pub enum UpdateError {
    #[error(transparent)]
    Fetch(#[from] FetchError),
    #[error("invalid ocsp NextUpdate, is past time: {0}")]
    Expired(GoTime),
    #[error("invalid ocsp ThisUpdate, is future time: {0}")]
    NotYetValid(GoTime),
    #[error("failed to write ocsp status: {0}")]
    Write(std::io::Error),
}

/// Maintains the staple of one server certificate.
#[derive(Debug)]
pub struct Stapler {
    kind: &'static str,
    /// The file of the certificate.
    file: String,
    link: ChainLink,
    urls: Vec<HttpUrl>,
    /// The file that caches the response.
    cache_path: Option<PathBuf>,
    /// Whether the server shuts down unless the status is good.
    is_strict: bool,
    certificates: Weak<Certificates>,
    response: Response,
}

/// Returns `None` if the endpoint's first certificate is not stapled; otherwise whether a bad status shuts the server
/// down.
fn stapling_mode(stapling: &Stapling, endpoint: &Endpoint, file: &str) -> Option<bool> {
    let cert = endpoint.material().certificates.first()?;
    let must_staple = certificate::must_staple(&certificate::parse(&cert)?);
    match stapling.mode {
        Mode::Never if must_staple => {
            tracing::warn!("Certificate at '{file}' has MustStaple but OCSP is disabled");
            None
        }
        Mode::Auto if must_staple => Some(false),
        Mode::Must if must_staple => Some(true),
        Mode::Always => Some(true),
        Mode::Never | Mode::Auto | Mode::Must => None,
    }
}

impl Stapler {
    /// Loads or fetches the status, and staples it. Returns `None` if stapling does not apply.
    pub async fn new(
        stapling: &Stapling,
        options: &Options,
        kind: &'static str,
        endpoint: &Endpoint,
    ) -> Result<Option<Self>, StapleError> {
        let file = endpoint.options.certificates.first();
        let file = file.map_or_else(String::new, |pair| pair.cert_file.clone());
        let Some(is_strict) = stapling_mode(stapling, endpoint, &file) else {
            return Ok(None);
        };
        let cert = endpoint
            .material()
            .certificates
            .first()
            .ok_or(StapleError::NoCertificate)?;
        let (issuer, urls) = {
            let read = certificate::parse(&cert).ok_or(StapleError::Malformed)?;
            let known = endpoint.material().certificates.issuers();
            let material = endpoint.material();
            let issuer = certificate::issuer(&read, known.iter().chain(material.trusted()));
            (
                issuer.cloned().ok_or(StapleError::NoIssuer)?,
                certificate::responders(&read),
            )
        };
        let key = HEXLOWER.encode(&Sha256::digest(&cert));
        let folder = options.storage().map(|store| Path::new(store).join(FOLDER));
        let mut stapler = Self {
            kind,
            file,
            link: ChainLink {
                certificate: cert,
                issuer,
            },
            urls: if stapling.urls.is_empty() {
                urls
            } else {
                stapling.urls.clone()
            },
            cache_path: folder.map(|folder| folder.join(key)),
            is_strict,
            certificates: Arc::downgrade(&endpoint.material().certificates),
            response: Response {
                status: Status::Unknown,
                this_update_s: 0,
                next_update_s: None,
                signer_expires_s: None,
            },
        };
        let file = &stapler.file;
        match stapler.load_cached() {
            Some((response, parsed)) => {
                stapler.staple(Some(response));
                stapler.response = parsed;
            }
            None => {
                let fetched = stapler.update().await;
                stapler.response = fetched.map_err(|error| StapleError::Update {
                    file: file.clone(),
                    error,
                })?;
            }
        }
        if stapler.response.status != Status::Good && stapler.is_strict {
            return Err(StapleError::BadStatus {
                file: stapler.file,
                status: stapler.response.status,
            });
        }
        Ok(Some(stapler))
    }

    /// The response cached on disk, if it is still valid.
    fn load_cached(&self) -> Option<(Vec<u8>, Response)> {
        let response = std::fs::read(self.cache_path.as_ref()?).ok()?;
        let (cert, issuer) = (
            certificate::parse(&self.link.certificate)?,
            certificate::parse(&self.link.issuer)?,
        );
        let parsed = message::parse_response(&response, &cert, &issuer).ok()?;
        parsed
            .is_current(clock::unix_s(), 0, i64::MAX)
            .then_some((response, parsed))
    }

    /// Fetches the status, caches it and staples it.
    async fn update(&self) -> Result<Response, UpdateError> {
        let (response, parsed) = fetch(&self.urls, &self.link, FETCH_TIMEOUT).await?;
        let now_s = clock::unix_s();
        let time = |s: i64| GoTime(s.saturating_mul(1_000_000_000));
        if let Some(next_s) = parsed.next_update_s.filter(|next_s| *next_s < now_s) {
            return Err(UpdateError::Expired(time(next_s)));
        }
        if parsed.this_update_s > now_s {
            return Err(UpdateError::NotYetValid(time(parsed.this_update_s)));
        }
        if let Some(path) = &self.cache_path {
            cache::write_atomically(path, &response).map_err(UpdateError::Write)?;
        }
        self.staple(Some(response));
        Ok(parsed)
    }

    fn staple(&self, response: Option<Vec<u8>>) {
        if let Some(certificates) = self.certificates.upgrade() {
            certificates.staple(response);
        }
    }

    /// Time until the next refresh, seconds.
    fn refresh_delay_s(&self) -> i64 {
        match self
            .response
            .next_update_s
            .map(|next_s| next_s.saturating_sub(clock::unix_s()))
        {
            None => DEFAULT_REFRESH_INTERVAL_S,
            Some(left_s) if left_s <= 0 => RETRY_DELAY_S,
            Some(left_s) => (left_s / 2).max(1),
        }
    }

    /// Logs the status after `prefix`, which says where it came from.
    fn log_status(&self, prefix: &str) {
        let (file, status) = (&self.file, self.response.status.name());
        if self.response.status != Status::Good {
            tracing::error!("{prefix} '{file}': {status}");
            return;
        }
        let next = self
            .response
            .next_update_s
            .unwrap_or(0)
            .saturating_mul(1_000_000_000);
        let (next, delay) = (
            GoTime(next),
            Nanos(self.refresh_delay_s().saturating_mul(1_000_000_000)),
        );
        tracing::info!("{prefix} '{file}': good, next update {next}, checking again in {delay}");
    }

    /// Refreshes the staple until the certificate is replaced, or a bad status shuts the server down.
    async fn run(mut self, shutdown: Arc<Notify>) {
        let kind = self.kind;
        self.log_status(&format!("Found OCSP status for {kind} certificate at"));
        loop {
            let delay = u64::try_from(self.refresh_delay_s()).unwrap_or(0);
            sleep(Duration::from_secs(delay)).await;
            if self.certificates.upgrade().is_none_or(|cert| cert.is_replaced()) {
                return;
            }
            match self.update().await {
                Ok(parsed) => {
                    self.response = parsed;
                    self.log_status(&format!("Received OCSP status for {kind} certificate"));
                    if parsed.status != Status::Good && self.is_strict {
                        shutdown.notify_one();
                        return;
                    }
                }
                Err(reason) => {
                    let (file, delay) = (
                        &self.file,
                        Nanos(self.refresh_delay_s().saturating_mul(1_000_000_000)),
                    );
                    tracing::error!(
                        "Bad OCSP status update for certificate '{file}': {reason}, trying again in {delay}"
                    );
                    if !self.response.is_current(clock::unix_s(), 0, i64::MAX) {
                        self.staple(None);
                    }
                }
            }
        }
    }
}

/// Fetches and staples the status of all certificates that need it. [`spawn_refresh_tasks`] keeps the staples current.
///
/// # Errors
/// A certificate is revoked or has no status, so the server must not use it.
pub async fn enable(options: &Options, tls: &LoadedTls) -> Result<Vec<Stapler>, StapleError> {
    let mut staplers = Vec::new();
    for (kind, endpoint) in tls.endpoints() {
        let tls_options = &endpoint.options;
        if tls_options.ocsp_peer.verify && !tls_options.verify && !is_for_servers(kind) {
            return Err(StapleError::PeerCheckWithoutVerify);
        }
        staplers.extend(Stapler::new(&tls.clients.encryption.ocsp, options, kind, endpoint).await?);
    }
    Ok(staplers)
}

/// Spawns a refresh task for each stapler.
pub fn spawn_refresh_tasks(broker: &Broker, staplers: Vec<Stapler>) {
    for stapler in staplers {
        tracing::info!("OCSP Stapling enabled for {} connections", stapler.kind);
        let certificates = Weak::clone(&stapler.certificates);
        let task = tokio::spawn(stapler.run(Arc::clone(&broker.shutdown_requested))).abort_handle();
        broker.ocsp.add_staple_task(certificates, task);
    }
}
