//! OCSP stapling: fetches the status of the server's own certificates, caches it on disk, and refreshes it
//! periodically.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use data_encoding::HEXLOWER;
use natterjack_config::ocsp::{Mode, Stapling};
use natterjack_config::{HttpUrl, Options};
use natterjack_jsapi::{GoTime, Nanos};
use sha2::{Digest as _, Sha256};

use super::certificate::{self, Link};
use super::message::{self, Answer, Status};
use super::peer::is_for_servers;
use super::{ask, cache};
use crate::server::Server;
use crate::tls::{Certificates, Endpoint, Loaded};
use crate::{clock, signal};

/// Timeout for a responder.
const WITHIN: Duration = Duration::from_secs(10);
/// Delay before the next request when the last response has expired.
const PAUSE_LATE_S: i64 = 120;
/// Delay before the next request when the last response has no `nextUpdate`.
const PAUSE_S: i64 = 24 * 3600;
/// Subdirectory of the store directory that holds cached responses.
const FOLDER: &str = "ocsp";

/// Maintains the staple of one server certificate.
#[derive(Debug)]
pub(crate) struct Watch {
    kind: &'static str,
    /// The file of the certificate.
    file: String,
    link: Link,
    urls: Vec<HttpUrl>,
    /// The file that caches the response.
    kept: Option<PathBuf>,
    /// Whether the server shuts down unless the status is good.
    is_strict: bool,
    certificates: Weak<Certificates>,
    answer: Answer,
}

/// Returns `None` if the endpoint's first certificate is not stapled; otherwise whether a bad status shuts the server
/// down.
fn terms(stapling: &Stapling, endpoint: &Endpoint, file: &str) -> Option<bool> {
    let own = endpoint.material().certificates.first()?;
    let must = certificate::must_staple(&certificate::read(&own)?);
    match stapling.mode {
        Mode::Never if must => {
            tracing::warn!("Certificate at '{file}' has MustStaple but OCSP is disabled");
            None
        }
        Mode::Auto if must => Some(false),
        Mode::Must if must => Some(true),
        Mode::Always => Some(true),
        Mode::Never | Mode::Auto | Mode::Must => None,
    }
}

impl Watch {
    /// Loads or fetches the status, and staples it. Returns `None` if stapling does not apply.
    pub(crate) async fn new(
        stapling: &Stapling,
        options: &Options,
        kind: &'static str,
        endpoint: &Endpoint,
    ) -> Result<Option<Self>, String> {
        let file = endpoint.options.certificates.first();
        let file = file.map_or_else(String::new, |pair| pair.cert_file.clone());
        let Some(is_strict) = terms(stapling, endpoint, &file) else {
            return Ok(None);
        };
        let own = endpoint
            .material()
            .certificates
            .first()
            .ok_or("no certificate found")?;
        let (issuer, urls) = {
            let read = certificate::read(&own).ok_or("x509: malformed certificate")?;
            let known = endpoint.material().certificates.issuers();
            let material = endpoint.material();
            let issuer = certificate::issuer(&read, known.iter().chain(material.known()));
            (
                issuer.cloned().ok_or("no issuers found")?,
                certificate::responders(&read),
            )
        };
        let key = HEXLOWER.encode(&Sha256::digest(&own));
        let folder = options.storage().map(|store| Path::new(store).join(FOLDER));
        let mut watch = Self {
            kind,
            file,
            link: Link { own, issuer },
            urls: if stapling.urls.is_empty() {
                urls
            } else {
                stapling.urls.clone()
            },
            kept: folder.map(|folder| folder.join(key)),
            is_strict,
            certificates: Arc::downgrade(&endpoint.material().certificates),
            answer: Answer {
                status: Status::Unknown,
                since_s: 0,
                next_s: None,
                signer_expires_s: None,
            },
        };
        let file = &watch.file;
        match watch.kept() {
            Some((response, answer)) => {
                watch.show(Some(response));
                watch.answer = answer;
            }
            None => {
                let asked = watch.update().await;
                watch.answer = asked
                    .map_err(|why| format!("bad OCSP status update for certificate at '{file}': {why}"))?;
            }
        }
        if watch.answer.status != Status::Good && watch.is_strict {
            let (file, status) = (&watch.file, watch.answer.status.name());
            return Err(format!(
                "found existing OCSP status for certificate at '{file}': {status}"
            ));
        }
        Ok(Some(watch))
    }

    /// The response cached on disk, if it is still valid.
    fn kept(&self) -> Option<(Vec<u8>, Answer)> {
        let response = std::fs::read(self.kept.as_ref()?).ok()?;
        let (own, issuer) = (
            certificate::read(&self.link.own)?,
            certificate::read(&self.link.issuer)?,
        );
        let answer = message::answer(&response, &own, &issuer).ok()?;
        answer
            .is_current(clock::unix_s(), 0, i64::MAX)
            .then_some((response, answer))
    }

    /// Fetches the status, caches it and staples it.
    async fn update(&self) -> Result<Answer, String> {
        let asked = ask(&self.urls, &self.link, WITHIN).await;
        let (response, answer) = asked.map_err(|why| why.text().to_owned())?;
        let now_s = clock::unix_s();
        let time = |s: i64| GoTime(s.saturating_mul(1_000_000_000));
        if let Some(next_s) = answer.next_s.filter(|next_s| *next_s < now_s) {
            return Err(format!("invalid ocsp NextUpdate, is past time: {}", time(next_s)));
        }
        if answer.since_s > now_s {
            let since = time(answer.since_s);
            return Err(format!("invalid ocsp ThisUpdate, is future time: {since}"));
        }
        if let Some(path) = &self.kept {
            let written = cache::write(path, &response);
            written.map_err(|error| format!("failed to write ocsp status: {error}"))?;
        }
        self.show(Some(response));
        Ok(answer)
    }

    fn show(&self, response: Option<Vec<u8>>) {
        if let Some(certificates) = self.certificates.upgrade() {
            certificates.staple(response);
        }
    }

    /// Time until the next refresh, seconds.
    fn pause_s(&self) -> i64 {
        match self
            .answer
            .next_s
            .map(|next_s| next_s.saturating_sub(clock::unix_s()))
        {
            None => PAUSE_S,
            Some(left_s) if left_s <= 0 => PAUSE_LATE_S,
            Some(left_s) => (left_s / 2).max(1),
        }
    }

    /// Logs the status after `prefix`, which says where it came from.
    fn report(&self, found: &str) {
        let (file, status) = (&self.file, self.answer.status.name());
        if self.answer.status != Status::Good {
            tracing::error!("{found} '{file}': {status}");
            return;
        }
        let next = self.answer.next_s.unwrap_or(0).saturating_mul(1_000_000_000);
        let (next, pause) = (GoTime(next), Nanos(self.pause_s().saturating_mul(1_000_000_000)));
        tracing::info!("{found} '{file}': good, next update {next}, checking again in {pause}");
    }

    /// Refreshes the staple until the certificate is replaced, or a bad status shuts the server down.
    async fn run(mut self) {
        let kind = self.kind;
        self.report(&format!("Found OCSP status for {kind} certificate at"));
        loop {
            let pause = u64::try_from(self.pause_s()).unwrap_or(0);
            clock::pause(Duration::from_secs(pause)).await;
            if self.certificates.upgrade().is_none_or(|own| own.is_replaced()) {
                return;
            }
            match self.update().await {
                Ok(answer) => {
                    self.answer = answer;
                    self.report(&format!("Received OCSP status for {kind} certificate"));
                    if answer.status != Status::Good && self.is_strict {
                        signal::end();
                        return;
                    }
                }
                Err(why) => {
                    let (file, pause) = (&self.file, Nanos(self.pause_s().saturating_mul(1_000_000_000)));
                    tracing::error!(
                        "Bad OCSP status update for certificate '{file}': {why}, trying again in {pause}"
                    );
                    if !self.answer.is_current(clock::unix_s(), 0, i64::MAX) {
                        self.show(None);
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
pub(crate) async fn enable(options: &Options, tls: &Loaded) -> Result<Vec<Watch>, String> {
    let mut watches = Vec::new();
    for (kind, endpoint) in tls.endpoints() {
        let tls_options = &endpoint.options;
        if tls_options.ocsp_peer.verify && !tls_options.verify && !is_for_servers(kind) {
            return Err(
                "OCSP peer verification for client connections requires TLS verify (mTLS) to be enabled"
                    .into(),
            );
        }
        watches.extend(Watch::new(&tls.clients.encryption.ocsp, options, kind, endpoint).await?);
    }
    Ok(watches)
}

/// Spawns a refresh task for each stapler.
pub(crate) fn watch(server: &Server, watches: Vec<Watch>) {
    for watch in watches {
        tracing::info!("OCSP Stapling enabled for {} connections", watch.kind);
        let certificates = Weak::clone(&watch.certificates);
        let task = tokio::spawn(watch.run()).abort_handle();
        server.ocsp.add_watch(certificates, task);
    }
}
