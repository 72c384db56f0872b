//! The rustls configurations made from the files of a `tls` block. They are replaced together when the files change.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use natterjack_config::Tls;
use rustls::client::Resumption;
use rustls::pki_types::CertificateDer;
use rustls::server::NoServerSessionStorage;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, ServerConfig, SupportedProtocolVersion};

use super::changes::{Fingerprint, fingerprint};
use super::trust::{Authorities, ServerVerifier};
use super::validity::{self, Files, Outdated};
use super::{Certificates, LoadError, RevocationCheck, files, peer, provider};
use crate::clock;

/// The certificates, keys and CAs of a `tls` block, as rustls configurations.
#[derive(Debug)]
pub struct Material {
    pub(super) server: Arc<ServerConfig>,
    /// For the monitoring listener, which requests no client certificate.
    pub monitoring: Arc<ServerConfig>,
    /// For outbound connections.
    pub client: Option<Arc<ClientConfig>>,
    /// For the HTTP client; its verifier also checks the pins.
    pub(crate) http: Option<ClientConfig>,
    /// When the server's certificate expires, seconds since 1970.
    pub expires: Option<i64>,
    /// Problems that do not prevent loading, but may make clients reject the certificate.
    pub(super) warnings: Vec<String>,
    /// Trusted CAs, if verification is on or `ca_file` is set.
    pub(super) authorities: Option<Arc<Authorities>>,
    /// Certificates of this server.
    pub certificates: Arc<Certificates>,
    /// Checks the other side's certificates for revocation, if configured.
    pub ocsp_verifier: OnceLock<Box<dyn RevocationCheck>>,
    /// Hash of the files, taken before they were loaded so that no change is missed.
    pub fingerprint: Fingerprint,
}

impl Material {
    /// Loads the files of `tls`. Connections between servers always require a certificate.
    pub(super) fn load(tls: &Tls, is_for_servers: bool) -> Result<Self, LoadError> {
        let fingerprint = fingerprint(tls);
        let provider = Arc::new(provider(tls));
        let count = tls.certificates.len();
        let mut keys = Vec::new();
        for (at, pair) in tls.certificates.iter().enumerate() {
            let key = files::key_pair(pair, &provider);
            keys.push(key.map_err(|error| match tls.is_list {
                true => LoadError::ListedKeyPair {
                    number: at + 1,
                    count,
                    error,
                },
                false => LoadError::KeyPair(error),
            })?);
        }
        let is_mandatory = tls.verify || is_for_servers;
        let verifies = is_mandatory || tls.verify_if_given;
        // A configured `ca_file` must be valid even if it is not needed.
        let authorities = if verifies || tls.ca_file.is_some() {
            let authorities = Authorities::new(tls.ca_file.as_deref(), &provider)?;
            Some(Arc::new(authorities.mandatory(is_mandatory)))
        } else {
            None
        };
        let ca_certificates = authorities.as_deref().map_or(&[][..], Authorities::configured);
        let now = clock::wall().0 / 1_000_000_000;
        let pairs = tls.certificates.iter().zip(&keys);
        let warnings = pairs
            .flat_map(|(pair, key)| files::chain_warnings(&pair.cert_file, &key.cert, ca_certificates, now));
        let warnings = warnings.collect();
        let first = keys.first().and_then(|key| key.cert.first());
        let expires = first.and_then(peer::expiry);
        let certificates = Arc::new(Certificates {
            keys: ArcSwap::from_pointee(keys),
            is_replaced: AtomicBool::new(false),
        });
        let server = |authorities| server_config(tls, &certificates, authorities);
        let client = |pinned| {
            let authorities = authorities.clone().filter(|_| !tls.insecure);
            let provider = Arc::clone(&provider);
            let verifier = ServerVerifier {
                authorities,
                pinned,
                provider,
            };
            is_for_servers
                .then(|| client_config(tls, &certificates, verifier))
                .transpose()
        };
        Ok(Self {
            server: server(authorities.clone().filter(|_| verifies))?,
            monitoring: server(None)?,
            client: client(BTreeSet::new())?.map(Arc::new),
            http: client(tls.pinned.clone())?,
            expires,
            warnings,
            authorities,
            certificates,
            ocsp_verifier: OnceLock::new(),
            fingerprint,
        })
    }

    /// Checks that these files of `tls` may take the place of `current` at `now_s`, seconds since 1970.
    ///
    /// # Errors
    /// A certificate has expired or is not valid yet, so that handshakes would fail that succeed with `current`.
    pub fn check_replaces(&self, current: &Self, tls: &Tls, now_s: i64) -> Result<(), Outdated> {
        validity::check(&self.files(tls), &current.files(tls), now_s)
    }

    fn files<'a>(&'a self, tls: &'a Tls) -> Files<'a> {
        let keys = self.certificates.keys.load();
        let chains = tls.certificates.iter().zip(keys.iter());
        Files {
            chains: chains
                .map(|(pair, key)| (&*pair.cert_file, key.cert.clone()))
                .collect(),
            ca_file: tls.ca_file.as_deref().unwrap_or_default(),
            authorities: self
                .authorities
                .as_deref()
                .map_or(&[][..], Authorities::configured),
        }
    }

    /// All trusted CA certificates.
    pub fn trusted(&self) -> &[CertificateDer<'static>] {
        self.authorities.as_deref().map_or(&[][..], Authorities::trusted)
    }
}

impl Drop for Material {
    fn drop(&mut self) {
        // Open connections may keep the certificates alive.
        self.certificates.is_replaced.store(true, Ordering::Relaxed);
    }
}

fn versions(tls: &Tls) -> Vec<&'static SupportedProtocolVersion> {
    if tls.only_tls13 {
        vec![&TLS13]
    } else {
        vec![&TLS13, &TLS12]
    }
}

fn server_config(
    tls: &Tls,
    certificates: &Arc<Certificates>,
    authorities: Option<Arc<Authorities>>,
) -> Result<Arc<ServerConfig>, LoadError> {
    let builder = ServerConfig::builder_with_provider(Arc::new(provider(tls)))
        .with_protocol_versions(&versions(tls))?;
    let builder = match authorities {
        Some(authorities) => builder.with_client_cert_verifier(authorities),
        None => builder.with_no_client_auth(),
    };
    let mut config = builder.with_cert_resolver(Arc::clone(certificates) as _);
    // A resumed session skips verification, and would outlive the certificates.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config.ignore_client_order = true;
    // For `alert::bad_certificate`.
    config.enable_secret_extraction = true;
    Ok(Arc::new(config))
}

fn client_config(
    tls: &Tls,
    certificates: &Arc<Certificates>,
    verifier: ServerVerifier,
) -> Result<ClientConfig, LoadError> {
    let mut config = ClientConfig::builder_with_provider(Arc::clone(&verifier.provider))
        .with_protocol_versions(&versions(tls))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_client_cert_resolver(Arc::clone(certificates) as _);
    config.resumption = Resumption::disabled();
    // For `alert::bad_certificate`.
    config.enable_secret_extraction = true;
    Ok(config)
}
