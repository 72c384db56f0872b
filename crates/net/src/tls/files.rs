//! Loads certificates and keys from files.

use std::sync::Arc;

use natterjack_config::tls::KeyPair;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SigningKey};
use rustls::{CertificateError, SignatureAlgorithm};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::error::{KeyPairError, LoadError};
use super::pem::{self, Block};
use crate::files::read_bytes;

const CERTIFICATE: &str = "CERTIFICATE";
const PRIVATE_KEY: &str = "PRIVATE KEY";

fn kinds(blocks: &[Block]) -> String {
    let kinds: Vec<_> = blocks.iter().map(|block| block.kind.as_str()).collect();
    kinds.join(" ")
}

/// The certificates in `path`, in file order.
fn certificates(path: &str) -> Result<Vec<CertificateDer<'static>>, KeyPairError> {
    let file = read_bytes(path)?;
    let blocks = pem::blocks(&file);
    let is_key = matches!(&*blocks, [only] if only.kind.ends_with(PRIVATE_KEY));
    let error = if blocks.is_empty() {
        KeyPairError::NoPem {
            input: "certificate",
            reason: pem::explain_missing_block(path, &file),
        }
    } else if is_key {
        KeyPairError::KeyAsCertificate {
            path: path.to_owned(),
        }
    } else {
        KeyPairError::NoCertificate {
            path: path.to_owned(),
            kinds: kinds(&blocks),
        }
    };
    let found: Vec<_> = blocks
        .into_iter()
        .filter(|block| block.kind == CERTIFICATE)
        .map(|block| CertificateDer::from(block.der))
        .collect();
    if found.is_empty() { Err(error) } else { Ok(found) }
}

/// The private key of `path`.
fn private_key(path: &str, provider: &CryptoProvider) -> Result<Arc<dyn SigningKey>, KeyPairError> {
    let file = read_bytes(path)?;
    let blocks = pem::blocks(&file);
    let Some(block) = blocks.iter().find(|block| block.kind.ends_with(PRIVATE_KEY)) else {
        let reason = pem::explain_missing_block(path, &file);
        let path = path.to_owned();
        return Err(match &*blocks {
            [] => KeyPairError::NoPem { input: "key", reason },
            [only] if only.kind == CERTIFICATE => KeyPairError::CertificateAsKey { path },
            _ => KeyPairError::NoKey {
                path,
                kinds: kinds(&blocks),
            },
        });
    };
    let failed = |reason| KeyPairError::UnusableKey {
        path: path.to_owned(),
        reason,
    };
    if block.is_encrypted || block.kind.starts_with("ENCRYPTED") {
        return Err(failed(
            "is encrypted, and the server cannot prompt for a password: decrypt it with `openssl pkey` and let only \
             the server read the file",
        ));
    }
    // The PEM label does not always match the key's format, so detect that from the content.
    let key = PrivateKeyDer::try_from(block.der.as_slice()).map_err(|_| failed("is corrupt"))?;
    provider
        .key_provider
        .load_private_key(key.clone_key())
        .map_err(|_| failed("is corrupt, or has an unsupported type or size: use ECDSA with P-256, P-384 or P-521, Ed25519, or RSA with 2048 to 8192 bits"))
}

/// Loads a certificate chain and its private key, and checks that they match.
pub(super) fn key_pair(pair: &KeyPair, provider: &CryptoProvider) -> Result<Arc<CertifiedKey>, KeyPairError> {
    let (cert_file, key_file) = (&pair.cert_file, &pair.key_file);
    let certificates = certificates(cert_file)?;
    let key = private_key(key_file, provider)?;
    let matches_key = |certificate: &CertificateDer<'static>| natterjack_tls::is_key_of(&*key, certificate);
    match matches_key(&certificates[0]) {
        Ok(true) => {}
        Ok(false) => {
            let other = certificates
                .iter()
                .position(|certificate| matches_key(certificate) == Ok(true));
            let reason = match other {
                Some(at) => format!(
                    "{key_file} belongs to certificate {} of {cert_file}: the server's certificate must come first, followed \
                     by its issuers",
                    at + 1
                ),
                None => format!("{key_file} is not the key of {cert_file}"),
            };
            return Err(if has_other_key_type(&certificates[0], key.algorithm()) {
                KeyPairError::KeyTypeMismatch { reason }
            } else {
                KeyPairError::KeyMismatch { reason }
            });
        }
        Err(CertificateError::Other(cause)) => {
            return Err(KeyPairError::UnusableCertificate {
                path: cert_file.clone(),
                cause,
            });
        }
        Err(_) => {
            return Err(KeyPairError::MalformedCertificate {
                path: cert_file.clone(),
            });
        }
    }
    Ok(Arc::new(CertifiedKey::new(certificates, key)))
}

fn has_other_key_type(certificate: &CertificateDer<'_>, algorithm: SignatureAlgorithm) -> bool {
    let Ok((_, certificate)) = X509Certificate::from_der(certificate) else {
        return false;
    };
    let oid = certificate.public_key().algorithm.algorithm.to_id_string();
    let wanted = match algorithm {
        SignatureAlgorithm::RSA => "1.2.840.113549.1.1.1",
        SignatureAlgorithm::ECDSA => "1.2.840.10045.2.1",
        SignatureAlgorithm::ED25519 => "1.3.101.112",
        _ => return false,
    };
    oid != wanted
}

/// The CA certificates in `path`.
pub(super) fn authorities(path: &str) -> Result<Vec<CertificateDer<'static>>, LoadError> {
    let file = read_bytes(path)?;
    let blocks = pem::blocks(&file);
    let reason = match &*blocks {
        [] => pem::explain_missing_block(path, &file),
        blocks => format!("{path} has no certificate, only {}", kinds(blocks)),
    };
    let found: Vec<_> = blocks
        .into_iter()
        .filter(|block| block.kind == CERTIFICATE && X509Certificate::from_der(&block.der).is_ok())
        .map(|block| CertificateDer::from(block.der))
        .collect();
    if found.is_empty() {
        return Err(LoadError::NoCaCertificate { reason });
    }
    Ok(found)
}

/// Returns warnings for a chain that loads but that clients may reject: wrong order, a missing intermediate, or outside
/// its validity period.
pub(super) fn chain_warnings(
    path: &str,
    chain: &[CertificateDer<'static>],
    authorities: &[CertificateDer<'static>],
    now: i64,
) -> Vec<String> {
    let read = |all: &[CertificateDer<'static>], at: usize| {
        let certificate = X509Certificate::from_der(all.get(at)?).ok()?.1;
        let subject = certificate.subject().as_raw().to_vec();
        Some((certificate.issuer().as_raw().to_vec(), subject))
    };
    let mut warnings = Vec::new();
    for at in 1..chain.len() {
        let before = read(chain, at - 1).map(|(issuer, _)| issuer);
        if before.is_some() && before != read(chain, at).map(|(_, subject)| subject) {
            let (at, other) = (at + 1, at);
            warnings.push(format!(
                "{path}: certificate {at} is not the issuer of certificate {other}, and clients may refuse the chain"
            ));
        }
    }
    let Ok((_, leaf)) = X509Certificate::from_der(&chain[0]) else {
        return warnings;
    };
    let issuer = leaf.issuer().as_raw();
    let is_known =
        (0..authorities.len()).any(|at| read(authorities, at).is_some_and(|(_, subject)| subject == issuer));
    // Public CAs set Authority Information Access, and never issue directly from their root.
    let has_aia_extension = leaf
        .extensions()
        .iter()
        .any(|extension| extension.oid.to_id_string() == "1.3.6.1.5.5.7.1.1");
    if chain.len() == 1 && has_aia_extension && !is_known && issuer != leaf.subject().as_raw() {
        warnings.push(format!(
            "{path}: the certificate of the issuer is missing, and clients that know only its root will refuse the server: use \
             the file with the full chain"
        ));
    }
    let validity = leaf.validity();
    if now > validity.not_after.timestamp() {
        warnings.push(format!("{path}: the certificate has expired"));
    } else if now < validity.not_before.timestamp() {
        warnings.push(format!("{path}: the certificate is not valid yet"));
    }
    warnings
}
