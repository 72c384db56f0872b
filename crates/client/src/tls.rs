//! TLS by rustls. The provider of its cryptography is chosen here and nowhere else. Reads certificate files anew for each
//! connection, so that renewed ones count.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use natterjack_tls::Verifier;
use parking_lot::Mutex;
#[cfg(feature = "aws-lc-rs")]
use rustls::crypto::aws_lc_rs::default_provider;
#[cfg(not(feature = "aws-lc-rs"))]
use rustls::crypto::ring::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, ClientConfig};
use tokio_rustls::TlsConnector;

use crate::error::ConnectError;
use crate::transport::Io;

/// How to speak TLS.
#[derive(Debug, Clone, Default)]
pub(crate) struct TlsOptions {
    /// Refuse servers without it.
    pub(crate) required: bool,
    /// Begin with it, before the server has said anything.
    pub(crate) first: bool,
    /// Files of certificates trusted beside those of the system.
    pub(crate) roots: Vec<PathBuf>,
    /// Files of the client's own certificate and key.
    pub(crate) certificate: Option<(PathBuf, PathBuf)>,
    /// Takes the place of all that is read from files.
    pub(crate) config: Option<Arc<ClientConfig>>,
    /// Certificates of the server of the last connection.
    pub(crate) peer: Arc<Mutex<Vec<CertificateDer<'static>>>>,
}

fn wrong(path: &Path, error: impl std::fmt::Display) -> ConnectError {
    ConnectError::Tls(format!("{}: {error}", path.display()))
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, ConnectError> {
    let read = CertificateDer::pem_file_iter(path).map_err(|error| wrong(path, error))?;
    let all: Vec<_> = read
        .collect::<Result<_, _>>()
        .map_err(|error| wrong(path, error))?;
    if all.is_empty() {
        return Err(wrong(path, "no certificate"));
    }
    Ok(all)
}

/// The text of a failed handshake. rustls prints the verifier's own reasons in debug form only.
fn cause(error: &std::io::Error) -> String {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(CertificateError::Other(other))) => {
            format!("invalid peer certificate: {other}")
        }
        _ => error.to_string(),
    }
}

impl TlsOptions {
    fn config(&self) -> Result<Arc<ClientConfig>, ConnectError> {
        if let Some(config) = &self.config {
            return Ok(Arc::clone(config));
        }
        let provider = Arc::new(default_provider());
        let mut verifier = Verifier::new(&provider);
        for certificate in rustls_native_certs::load_native_certs().certs {
            // A broken certificate of the system does not keep the others from being used.
            drop(verifier.trust(certificate));
        }
        for path in &self.roots {
            for certificate in certificates(path)? {
                verifier.trust(certificate).map_err(|error| wrong(path, error))?;
            }
        }
        let tls = |error: rustls::Error| ConnectError::Tls(error.to_string());
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .map_err(tls)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let config = match &self.certificate {
            None => builder.with_no_client_auth(),
            Some((certificate, key)) => {
                let chain = certificates(certificate)?;
                let secret = PrivateKeyDer::from_pem_file(key).map_err(|error| wrong(key, error))?;
                let secret = provider.key_provider.load_private_key(secret).map_err(tls)?;
                // rustls's own comparison refuses certificates of X.509 version 1.
                if !natterjack_tls::is_key_of(&*secret, &chain[0]).map_err(|error| tls(error.into()))? {
                    return Err(tls(rustls::InconsistentKeys::KeyMismatch.into()));
                }
                let own = SingleCertAndKey::from(CertifiedKey::new(chain, secret));
                builder.with_client_cert_resolver(Arc::new(own))
            }
        };
        Ok(Arc::new(config))
    }

    /// Speaks TLS over `io` with a server whose certificate must be for `name`.
    pub(crate) async fn wrap(&self, io: Io, name: &str) -> Result<Io, ConnectError> {
        let options = self.clone();
        let config = tokio::task::spawn_blocking(move || options.config())
            .await
            .map_err(|error| ConnectError::Tls(error.to_string()))??;
        let name = natterjack_tls::server_name(name)
            .ok_or_else(|| ConnectError::Tls(format!("invalid server name {name:?}")))?;
        let stream = TlsConnector::from(config)
            .connect(name, io)
            .await
            .map_err(|error| ConnectError::Tls(cause(&error)))?;
        let certificates = stream.get_ref().1.peer_certificates().unwrap_or_default();
        *self.peer.lock() = certificates.iter().map(|one| one.clone().into_owned()).collect();
        Ok(Box::new(stream))
    }
}
