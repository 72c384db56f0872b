//! TLS with rustls. This is the only place that selects the crypto provider. Certificate files are reread on every
//! connect, so that rotated certificates take effect.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use natterjack_tls::Verifier;
use parking_lot::Mutex;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, ClientConfig};
use tokio_rustls::TlsConnector;

use crate::error::ConnectError;
use crate::net::transport::Io;

/// TLS settings.
#[derive(Debug, Clone, Default)]
pub(crate) struct TlsOptions {
    /// Refuse servers without TLS.
    pub(crate) required: bool,
    /// Perform the TLS handshake before the server's `INFO`.
    pub(crate) first: bool,
    /// Files with root certificates, trusted in addition to the system's.
    pub(crate) roots: Vec<PathBuf>,
    /// Files with the client certificate and key.
    pub(crate) certificate: Option<(PathBuf, PathBuf)>,
    /// A custom configuration, used instead of the files.
    pub(crate) config: Option<Arc<ClientConfig>>,
    /// The server's certificate chain from the latest connection.
    pub(crate) peer: Arc<Mutex<Vec<CertificateDer<'static>>>>,
}

fn file_error(path: &Path, error: impl std::fmt::Display) -> ConnectError {
    ConnectError::Tls(format!("{}: {error}", path.display()))
}

/// Reads a PEM file. The text between its blocks may have any encoding, and a chain that was joined from several files
/// has the byte-order mark of each.
fn read_pem(path: &Path) -> Result<String, ConnectError> {
    let bytes = std::fs::read(path).map_err(|error| file_error(path, error))?;
    Ok(natterjack_text::decode_lossy(&bytes).replace('\u{feff}', ""))
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, ConnectError> {
    let all: Vec<_> = CertificateDer::pem_slice_iter(read_pem(path)?.as_bytes())
        .collect::<Result<_, _>>()
        .map_err(|error| file_error(path, error))?;
    if all.is_empty() {
        return Err(file_error(path, "no certificate"));
    }
    Ok(all)
}

/// Describes a handshake failure. rustls prints custom verifier errors only in debug form.
fn handshake_error(error: &std::io::Error) -> String {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(CertificateError::Other(other))) => {
            format!("invalid peer certificate: {other}")
        }
        _ => error.to_string(),
    }
}

const NO_PROVIDER: &str =
    "no crypto provider: enable the feature `ring` or `aws-lc-rs`, or install one in rustls";

/// The provider that the features select, or else the one that the program has installed.
fn provider() -> Option<Arc<CryptoProvider>> {
    #[cfg(feature = "aws-lc-rs")]
    return Some(Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
    #[cfg(all(feature = "ring", not(feature = "aws-lc-rs")))]
    return Some(Arc::new(rustls::crypto::ring::default_provider()));
    #[cfg(not(any(feature = "ring", feature = "aws-lc-rs")))]
    CryptoProvider::get_default().cloned()
}

impl TlsOptions {
    fn config(&self) -> Result<Arc<ClientConfig>, ConnectError> {
        if let Some(config) = &self.config {
            return Ok(Arc::clone(config));
        }
        let provider = provider().ok_or_else(|| ConnectError::Tls(NO_PROVIDER.into()))?;
        let mut verifier = Verifier::new(&provider);
        for certificate in rustls_native_certs::load_native_certs().certs {
            // Skip invalid system certificates, so that the others can still be used.
            drop(verifier.trust(certificate));
        }
        for path in &self.roots {
            for certificate in certificates(path)? {
                verifier
                    .trust(certificate)
                    .map_err(|error| file_error(path, error))?;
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
                let secret = PrivateKeyDer::from_pem_slice(read_pem(key)?.as_bytes())
                    .map_err(|error| file_error(key, error))?;
                let secret = provider.key_provider.load_private_key(secret).map_err(tls)?;
                // rustls's own key check rejects X.509 version 1 certificates.
                if !natterjack_tls::is_key_of(&*secret, &chain[0]).map_err(|error| tls(error.into()))? {
                    return Err(tls(rustls::InconsistentKeys::KeyMismatch.into()));
                }
                let own = SingleCertAndKey::from(CertifiedKey::new(chain, secret));
                builder.with_client_cert_resolver(Arc::new(own))
            }
        };
        Ok(Arc::new(config))
    }

    /// Performs the TLS handshake over `io`, verifying the server's certificate for `name`.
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
            .map_err(|error| ConnectError::Tls(handshake_error(&error)))?;
        let certificates = stream.get_ref().1.peer_certificates().unwrap_or_default();
        *self.peer.lock() = certificates
            .iter()
            .map(|item| item.clone().into_owned())
            .collect();
        Ok(Box::new(stream))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_order_marks_hide_no_certificate() {
        let chain = "\u{feff}-----BEGIN CERTIFICATE-----\r\nAAEC\r\n-----END CERTIFICATE-----\r\n".repeat(2);
        let utf16: Vec<u8> = chain.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let file = tempfile::NamedTempFile::new().unwrap();
        for bytes in [chain.as_bytes(), &utf16] {
            std::fs::write(&file, bytes).unwrap();
            assert_eq!(certificates(file.path()).unwrap().len(), 2);
        }
    }
}
