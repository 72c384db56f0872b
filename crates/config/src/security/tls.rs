//! TLS configuration: certificate files, client verification and handshake order. Does no I/O.

use std::collections::BTreeSet;

use crate::reload::{NotReloadable, go_duration, require_unchanged};
use crate::security::ocsp::{Cache, PeerCheck, Stapling};

const SECOND_NS: u64 = 1_000_000_000;
/// How long a handshake may take unless configured otherwise, nanoseconds.
const TIMEOUT_NS: u64 = 2 * SECOND_NS;

/// A certificate and its private key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyPair {
    /// File with the certificate, followed by those of its issuers.
    pub cert_file: String,
    /// File with the key.
    pub key_file: String,
}

/// Which comes first, the handshake or the server's INFO.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Handshake {
    /// INFO comes first and tells clients that TLS is needed.
    #[default]
    AfterInfo,
    /// The handshake comes first.
    First,
    /// The handshake comes first if the client begins it within so many nanoseconds.
    FirstWithin(u64),
}

/// A `tls` block.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each is a switch of its own in the configuration"
)]
pub struct Tls {
    /// The block's position, `file:line:column`; empty if flags replaced it.
    pub place: String,
    /// The server's certificates. The first that matches the client's request is presented.
    pub certificates: Vec<KeyPair>,
    /// Whether they were configured as a `certs` list.
    pub is_list: bool,
    /// The CA certificate file; if unset, the system's roots are used.
    pub ca_file: Option<String>,
    /// Whether clients must present a certificate.
    pub verify: bool,
    /// Whether clients may present a certificate, which must then be valid (`verify: optional`).
    pub verify_if_given: bool,
    /// Whether the certificate is mapped to a user (`verify_and_map`).
    pub map: bool,
    /// Whether the certificate of another server must name the host of a configured route.
    pub check_known_urls: bool,
    /// Whether outbound connections skip certificate verification.
    pub insecure: bool,
    /// How long a handshake may take, nanoseconds; 0 is the default.
    pub timeout_ns: u64,
    /// Which comes first, the handshake or INFO.
    pub handshake: Handshake,
    /// Maximum handshakes per second; 0 is unlimited.
    pub rate_limit: u64,
    /// SHA-256 of the public keys that are accepted, in lower case; empty accepts all.
    pub pinned: BTreeSet<String>,
    /// Whether TLS 1.2 is refused.
    pub only_tls13: bool,
    /// Cipher suites of TLS 1.2 by name; empty allows all.
    pub cipher_suites: Vec<String>,
    /// Groups for the key exchange by nats-server's names, in order; empty allows all.
    pub curves: Vec<String>,
    /// OCSP verification of the other side's certificate.
    pub ocsp_peer: PeerCheck,
    /// Whether it is for connections between servers.
    pub(crate) is_for_servers: bool,
}

impl Tls {
    /// How long a handshake may take, nanoseconds.
    #[must_use]
    pub const fn timeout_ns(&self) -> u64 {
        if self.timeout_ns == 0 {
            TIMEOUT_NS
        } else {
            self.timeout_ns
        }
    }

    /// Whether a certificate that a client has presented was verified.
    #[must_use]
    pub const fn verifies_presented(&self) -> bool {
        self.verify || self.verify_if_given
    }

    /// The default authentication timeout with TLS: one second more than the handshake timeout.
    #[must_use]
    pub const fn auth_timeout_ns(&self) -> u64 {
        self.timeout_ns() + SECOND_NS
    }
}

/// TLS settings of the client and monitoring listeners.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Encryption {
    /// TLS of clients, and of monitoring over HTTPS.
    pub tls: Option<Tls>,
    /// Whether clients may connect without TLS.
    pub allow_non_tls: bool,
    /// Port for monitoring over HTTPS; 0 is off, -1 picks a free one.
    pub https_port: i32,
    /// The HTTPS listen address; empty uses that of HTTP.
    pub https_host: String,
    /// OCSP stapling.
    pub ocsp: Stapling,
    /// The OCSP response cache.
    pub ocsp_cache: Cache,
}

impl Encryption {
    /// Whether clients must use TLS.
    #[must_use]
    pub fn is_required(&self) -> bool {
        self.tls.is_some() && !self.allow_non_tls
    }

    /// Whether TLS is offered but optional.
    #[must_use]
    pub fn is_available(&self) -> bool {
        self.tls.is_some() && self.allow_non_tls
    }

    /// Lists the changes of a reload to `new`, as lines for the log.
    ///
    /// # Errors
    /// [`NotReloadable`] for the first option that would need a restart.
    pub fn changes(&self, new: &Self) -> Result<Vec<String>, NotReloadable> {
        let none = Tls::default();
        let (a, b) = (
            self.tls.as_ref().unwrap_or(&none),
            new.tls.as_ref().unwrap_or(&none),
        );
        require_unchanged("AllowNonTLS", self.allow_non_tls, new.allow_non_tls)?;
        require_unchanged("HTTPSPort", self.https_port, new.https_port)?;
        require_unchanged("TLSMap", a.map, b.map)?;
        require_unchanged("TLSRateLimit", a.rate_limit, b.rate_limit)?;
        let mut lines = Vec::new();
        // nats-server reloads the files and logs this on every reload.
        if new.tls.is_some() {
            lines.push("Reloaded: tls = enabled".to_owned());
        } else if self.tls.is_some() {
            lines.push("Reloaded: tls = disabled".to_owned());
        }
        if self.ocsp != new.ocsp {
            lines.push("Reloaded: OCSP".to_owned());
        }
        if self.ocsp_cache != new.ocsp_cache {
            lines.push("Reloaded OCSP peer cache".to_owned());
        }
        if a.timeout_ns() != b.timeout_ns() {
            let seconds = std::time::Duration::from_nanos(b.timeout_ns()).as_secs_f64();
            lines.push(format!("Reloaded: tls timeout = {seconds}"));
        }
        if a.pinned != b.pinned {
            lines.push(format!("Reloaded: {} pinned_certs", b.pinned.len()));
        }
        let (first, fallback) = (parts(a.handshake), parts(b.handshake));
        if first.0 != fallback.0 {
            lines.push(format!("Reloaded: Client TLS handshake first: {}", fallback.0));
        }
        if first.1 != fallback.1 {
            let delay = go_duration(fallback.1);
            lines.push(format!(
                "Reloaded: Client TLS handshake first fallback delay: {delay}"
            ));
        }
        Ok(lines)
    }
}

/// Whether the handshake comes first, and the fallback delay.
const fn parts(handshake: Handshake) -> (bool, u64) {
    match handshake {
        Handshake::AfterInfo => (false, 0),
        Handshake::First => (true, 0),
        Handshake::FirstWithin(ns) => (true, ns),
    }
}
