//! Reasons to reject a certificate, as rustls errors. The messages never quote certificate contents.

use std::sync::Arc;

use rustls::{CertificateError, OtherError};

/// A reason that rustls has no variant for. It is the source of a [`CertificateError::Other`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// An issuer lacks `CA:TRUE`.
    #[error("certificate signed by unknown authority: its issuer is not an authority (no CA:TRUE)")]
    IssuerNotAuthority,
    /// An issuer's key usage lacks `keyCertSign`.
    #[error("certificate signed by unknown authority: its issuer may not sign certificates (no keyCertSign)")]
    IssuerMayNotSign,
    /// The trusted certificate is outside its validity period.
    #[error("certificate has expired or is not yet valid: that of the trusted authority")]
    RootExpired,
    /// The trusted certificate's extended key usage excludes the purpose.
    #[error("certificate specifies an incompatible key usage: that of the trusted authority")]
    RootPurpose,
    /// The chain is longer than an issuer allows.
    #[error("too many intermediates for path length constraint")]
    PathTooLong,
    /// A name is outside an issuer's name constraints.
    #[error("a root or intermediate certificate is not authorized to sign for this name")]
    NameNotPermitted,
    /// A certificate has a critical extension that is not understood.
    #[error("unhandled critical extension")]
    CriticalExtension,
    /// The peer's own certificate has `CA:TRUE` and is not trusted itself.
    #[error("certificate is an authority's: issue it again without CA:TRUE")]
    PeerIsAuthority,
    /// An RSA key is too short or too long.
    #[error("an RSA key has fewer than 2048 or more than 8192 bits")]
    RsaKeySize,
    /// A signature's algorithm is insecure or unknown, or does not fit the issuer's key.
    #[error(
        "cannot verify signature: insecure or unsupported algorithm (such as SHA-1), or an issuer with another type of key"
    )]
    Algorithm,
    /// An intermediate requires an explicit policy, and the chain has none in common.
    #[error("invalid policies: an issuer requires a policy that the whole chain names, without mappings")]
    Policy,
    /// Path building exceeded its limit of signature checks.
    #[error("signature check attempts limit reached while verifying certificate chain")]
    TooComplex,
}

impl From<Refusal> for CertificateError {
    fn from(refusal: Refusal) -> Self {
        Self::Other(OtherError(Arc::new(refusal)))
    }
}
