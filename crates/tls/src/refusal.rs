//! Reasons to refuse a certificate, as errors of rustls. Never quotes a certificate's content.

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
}

impl From<Refusal> for CertificateError {
    fn from(refusal: Refusal) -> Self {
        Self::Other(OtherError(Arc::new(refusal)))
    }
}

/// Converts an error of chain building; rustls keeps its own conversion private.
pub(crate) fn from_webpki(error: webpki::Error) -> CertificateError {
    use webpki::Error;
    match error {
        // A bad signature means that another authority has the same name as a trusted one.
        Error::UnknownIssuer | Error::InvalidSignatureForPublicKey => CertificateError::UnknownIssuer,
        Error::BadDer | Error::BadDerTime | Error::TrailingData(_) => CertificateError::BadEncoding,
        Error::CertExpired { time, not_after } => CertificateError::ExpiredContext { time, not_after },
        Error::CertNotValidYet { time, not_before } => {
            CertificateError::NotValidYetContext { time, not_before }
        }
        Error::InvalidCertValidity => CertificateError::Expired,
        Error::RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose,
        Error::EndEntityUsedAsCa => Refusal::IssuerNotAuthority.into(),
        Error::PathLenConstraintViolated => Refusal::PathTooLong.into(),
        Error::NameConstraintViolation => Refusal::NameNotPermitted.into(),
        Error::UnsupportedCriticalExtension => Refusal::CriticalExtension.into(),
        other => CertificateError::Other(OtherError(Arc::new(other))),
    }
}
