//! Why a `tls` block cannot be loaded. Errors start with nats-server's text, and add the file and the cause in
//! parentheses, since these files are easily mixed up. Errors never include file content.

use crate::files::FileError;

/// Why a `tls` block cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error("error parsing X509 certificate/key pair: {0}")]
    KeyPair(KeyPairError),
    #[error("error parsing X509 certificate/key pair {number}/{count}: {error}")]
    ListedKeyPair {
        number: usize,
        count: usize,
        error: KeyPairError,
    },
    #[error(transparent)]
    CaFile(#[from] FileError),
    #[error("failed to parse root ca certificate ({reason})")]
    NoCaCertificate { reason: String },
    #[error("no root certificates found on this system: set `ca_file`")]
    NoSystemRoots,
    #[error(transparent)]
    Rustls(#[from] rustls::Error),
    #[error("{place}: {error}")]
    At { place: String, error: Box<Self> },
}

/// Why a certificate and its key cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum KeyPairError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error("tls: failed to find any PEM data in {input} input ({reason})")]
    NoPem { input: &'static str, reason: String },
    #[error(
        "tls: failed to find certificate PEM data in certificate input, but did find a private key; PEM inputs may have \
         been switched ({path} is a key)"
    )]
    KeyAsCertificate { path: String },
    #[error(
        "tls: failed to find \"CERTIFICATE\" PEM block in certificate input after skipping PEM blocks of the following \
         types: [{kinds}] ({path})"
    )]
    NoCertificate { path: String, kinds: String },
    #[error(
        "tls: found a certificate rather than a key in the PEM for the private key ({path} is a certificate)"
    )]
    CertificateAsKey { path: String },
    #[error(
        "tls: failed to find PEM block with type ending in \"PRIVATE KEY\" in key input after skipping PEM blocks of \
         the following types: [{kinds}] ({path})"
    )]
    NoKey { path: String, kinds: String },
    #[error("tls: failed to parse private key ({path} {reason})")]
    UnusableKey { path: String, reason: &'static str },
    #[error("tls: private key type does not match public key type ({reason})")]
    KeyTypeMismatch { reason: String },
    #[error("tls: private key does not match public key ({reason})")]
    KeyMismatch { reason: String },
    #[error("x509: {cause} ({path})")]
    UnusableCertificate { path: String, cause: rustls::OtherError },
    #[error("x509: malformed certificate ({path})")]
    MalformedCertificate { path: String },
}
