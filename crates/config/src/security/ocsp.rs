//! OCSP configuration: stapling for the server's own certificates, and verification of other certificates.

use crate::http_url::HttpUrl;

const SECOND_NS: u64 = 1_000_000_000;

/// When the server staples an OCSP response, and what it does if its certificate is revoked.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Mode {
    /// Staple if the certificate is marked must-staple. Clients decide what to do about a revocation.
    #[default]
    Auto,
    /// Staple if the certificate is marked must-staple. Shut down if it is revoked.
    Must,
    /// Always staple. Shut down if the certificate is revoked.
    Always,
    /// Never staple.
    Never,
}

/// OCSP stapling for the server's own certificates.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stapling {
    /// When to staple.
    pub mode: Mode,
    /// Responders to query instead of those named in the certificate.
    pub urls: Vec<HttpUrl>,
}

/// OCSP verification of the other side's certificate (`ocsp_peer`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each is a switch of its own in the configuration"
)]
pub struct PeerCheck {
    /// Whether verification is enabled.
    pub verify: bool,
    /// Timeout for responders, in nanoseconds.
    pub timeout_ns: u64,
    /// Allowed clock skew between server and responder, in nanoseconds.
    pub skew_ns: u64,
    /// How long a response without a next-update time is valid, in nanoseconds.
    pub ttl_ns: u64,
    /// Whether a bad status is only logged.
    pub warn_only: bool,
    /// Whether a certificate with the status "unknown" is accepted.
    pub unknown_is_good: bool,
    /// Whether a certificate is accepted while no responder answers, unless it is known to be revoked.
    pub allow_when_unreachable: bool,
}

impl Default for PeerCheck {
    fn default() -> Self {
        Self {
            verify: false,
            timeout_ns: 2 * SECOND_NS,
            skew_ns: 30 * SECOND_NS,
            ttl_ns: 3600 * SECOND_NS,
            warn_only: false,
            unknown_is_good: false,
            allow_when_unreachable: false,
        }
    }
}

impl PeerCheck {
    /// The check between servers that staple their status to each other. They may reconnect while no responder is
    /// reachable.
    #[must_use]
    pub fn of_servers() -> Self {
        Self {
            verify: true,
            allow_when_unreachable: true,
            ..Self::default()
        }
    }
}

/// The cache of OCSP responses about other certificates.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Cache {
    /// Whether the cache is enabled.
    pub is_on: bool,
    /// The directory of the cache file.
    pub folder: String,
    /// Whether revocations stay cached after their responses expire.
    pub preserve_revoked: bool,
    /// Interval between writes of the cache file, in nanoseconds.
    pub save_interval_ns: u64,
}

impl Default for Cache {
    fn default() -> Self {
        Self {
            is_on: true,
            folder: "_rc_".to_owned(),
            preserve_revoked: false,
            save_interval_ns: 300 * SECOND_NS,
        }
    }
}
