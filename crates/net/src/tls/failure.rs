//! TLS handshake errors, with the texts of nats-server's log. Certificates are identified only by fingerprint.

use std::io;
use std::net::SocketAddr;

use rustls::{AlertDescription, CertificateError, Error, InvalidMessage, PeerIncompatible, PeerMisbehaved};

/// Why a TLS handshake failed.
#[derive(Debug)]
pub enum Failure {
    /// The handshake timed out.
    Timeout,
    /// The other side closed the connection.
    Eof {
        /// Whether it closed in the middle of a handshake message.
        is_partial: bool,
    },
    /// The other side does not speak TLS.
    NotTls,
    /// The two sides have no common settings, or one does not trust the other.
    Rejected {
        error: Error,
        /// SHA-256 of the certificate that was refused.
        certificate: Option<String>,
    },
    /// The other side's certificate is not pinned.
    NotPinned {
        /// SHA-256 of its public key, if it has shown any.
        key: Option<String>,
    },
    /// The other side's certificate is revoked, or its status is unknown.
    Revoked { text: &'static str },
    /// The socket failed.
    Socket(io::Error),
}

impl Failure {
    /// Whether the failure looks like a load balancer's health probe.
    pub const fn is_probe(&self) -> bool {
        matches!(self, Self::Timeout | Self::NotTls)
    }

    /// Additional detail for the debug log, in nats-server's wording.
    pub fn detail(&self) -> Option<String> {
        match self {
            Self::NotPinned { key: Some(key) } => Some(format!("Failed pinned cert test for key id: {key}")),
            Self::NotPinned { key: None } => {
                Some("Failed pinned cert test as client did not provide a certificate".into())
            }
            _ => None,
        }
    }

    /// Whether the server's certificate does not match the host name that was dialled.
    pub const fn is_name_mismatch(&self) -> bool {
        matches!(
            self,
            Self::Rejected {
                error: Error::InvalidCertificate(
                    CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }
                ),
                ..
            }
        )
    }

    /// The log text, for a connection between `local` and `remote`.
    pub fn text(&self, local: Option<SocketAddr>, remote: SocketAddr) -> String {
        match self {
            Self::Timeout => {
                let local = local.map_or_else(String::new, |address| address.to_string());
                format!("read tcp {local}->{remote}: i/o timeout")
            }
            Self::Eof { is_partial: false } => "EOF".into(),
            Self::Eof { is_partial: true } => "unexpected EOF".into(),
            Self::NotTls => "tls: first record does not look like a TLS handshake".into(),
            Self::NotPinned { .. } => "certificate not pinned".into(),
            Self::Revoked { text } => (*text).into(),
            Self::Socket(error) => error.to_string(),
            Self::Rejected { error, certificate } => match certificate {
                Some(certificate) => format!("{} (SHA-256: {certificate})", error_text(error)),
                None => error_text(error),
            },
        }
    }
}

fn error_text(error: &Error) -> String {
    match error {
        Error::NoCertificatesPresented => "tls: client didn't provide a certificate".into(),
        Error::InvalidCertificate(error) => {
            format!("tls: failed to verify certificate: x509: {}", certificate_error_text(error))
        }
        Error::AlertReceived(alert) => format!("remote error: tls: {}", alert_text(*alert)),
        Error::InvalidMessage(InvalidMessage::InvalidServerName)
        | Error::PeerMisbehaved(PeerMisbehaved::ServerNameMustContainOneHostName) => {
            "tls: the client's server name (SNI) is not a valid host name; it must not include a port".into()
        }
        Error::DecryptError => "local error: tls: bad record MAC".into(),
        Error::PeerIncompatible(
            PeerIncompatible::NoCipherSuitesInCommon | PeerIncompatible::NoKxGroupsInCommon,
        ) => "tls: no cipher suite supported by both client and server".into(),
        Error::PeerIncompatible(
            PeerIncompatible::SupportedVersionsExtensionRequired
            // TLS 1.2 requires this extension.
            | PeerIncompatible::SignatureAlgorithmsExtensionRequired
            | PeerIncompatible::Tls12NotOffered
            | PeerIncompatible::Tls12NotOfferedOrEnabled
            | PeerIncompatible::Tls13RequiredForQuic,
        ) => "tls: client offered only unsupported versions".into(),
        Error::General(text) if text.contains("no server certificate") => {
            "tls: no certificates configured".into()
        }
        _ => format!("tls: {error}"),
    }
}

fn certificate_error_text(error: &CertificateError) -> String {
    match error {
        CertificateError::UnknownIssuer => "certificate signed by unknown authority".into(),
        CertificateError::Expired
        | CertificateError::ExpiredContext { .. }
        | CertificateError::NotValidYet
        | CertificateError::NotValidYetContext { .. } => "certificate has expired or is not yet valid".into(),
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "certificate specifies an incompatible key usage".into()
        }
        CertificateError::NotValidForNameContext { presented, .. } if presented.is_empty() => {
            "certificate is not valid for the name it was reached by: it has no subjectAltName".into()
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            "certificate is not valid for the name it was reached by".into()
        }
        CertificateError::Other(other) => other.to_string(),
        CertificateError::BadEncoding => "malformed certificate".into(),
        CertificateError::BadSignature => "the handshake is not signed with the certificate's key".into(),
        other => format!("certificate cannot be used: {other}"),
    }
}

/// An alert as Go names it.
fn alert_text(alert: AlertDescription) -> String {
    let text = match alert {
        AlertDescription::CloseNotify => "close notify",
        AlertDescription::UnexpectedMessage => "unexpected message",
        AlertDescription::BadRecordMac => "bad record MAC",
        AlertDescription::HandshakeFailure => "handshake failure",
        AlertDescription::BadCertificate => "bad certificate",
        AlertDescription::UnsupportedCertificate => "unsupported certificate",
        AlertDescription::CertificateRevoked => "revoked certificate",
        AlertDescription::CertificateExpired => "expired certificate",
        AlertDescription::CertificateUnknown => "unknown certificate",
        AlertDescription::IllegalParameter => "illegal parameter",
        AlertDescription::UnknownCA => "unknown certificate authority",
        AlertDescription::AccessDenied => "access denied",
        AlertDescription::DecodeError => "error decoding message",
        AlertDescription::DecryptError => "error decrypting message",
        AlertDescription::ProtocolVersion => "protocol version not supported",
        AlertDescription::InternalError => "internal error",
        AlertDescription::UserCanceled => "user canceled",
        AlertDescription::UnrecognisedName => "unrecognized name",
        AlertDescription::CertificateRequired => "certificate required",
        other => return format!("{other:?}"),
    };
    text.to_owned()
}
