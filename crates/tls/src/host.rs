//! Host name verification against a certificate's subject alternative names. The common name is ignored.

use std::net::IpAddr;

use rustls::CertificateError;
use rustls::pki_types::{CertificateDer, ServerName};
use x509_parser::extensions::GeneralName;

use crate::der::{malformed, parse};

/// rustls refuses host names that end in a number, so they pass through it with this reserved top-level domain added.
const PADDING: &str = ".invalid";

fn ends_in_number(host: &str) -> bool {
    let last = host.rsplit('.').next().unwrap_or_default();
    !last.is_empty() && last.bytes().all(|byte| byte.is_ascii_digit())
}

/// The TLS server name for `host`, if it is a host name or an address. Unlike [`ServerName::try_from`], this accepts
/// names that end in a number, which only [`verify_host`] can then match.
#[must_use]
pub fn server_name(host: &str) -> Option<ServerName<'static>> {
    ServerName::try_from(host.to_owned()).ok().or_else(|| {
        let host = Some(host.trim_end_matches('.')).filter(|host| ends_in_number(host))?;
        ServerName::try_from(format!("{host}{PADDING}")).ok()
    })
}

/// Whether `host` matches `pattern`, whose first label may be a `*` that matches one label.
fn matches(pattern: &str, host: &str) -> bool {
    let host = host.trim_end_matches('.');
    let unpadded = host.strip_suffix(PADDING).filter(|host| ends_in_number(host));
    let host = unpadded.unwrap_or(host);
    match pattern.strip_prefix("*.") {
        Some(domain) => host
            .split_once('.')
            .is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(domain)),
        None => host.eq_ignore_ascii_case(pattern),
    }
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

/// Checks that a subject alternative name of `certificate` matches `name`.
///
/// # Errors
/// If none matches, or the certificate is malformed.
pub fn verify_host(certificate: &CertificateDer<'_>, name: &ServerName<'_>) -> Result<(), CertificateError> {
    let certificate = parse(certificate)?;
    let extension = certificate.subject_alternative_name().map_err(malformed)?;
    let mut presented = Vec::new();
    for alternative in extension.iter().flat_map(|one| &one.value.general_names) {
        match (alternative, name) {
            (GeneralName::DNSName(pattern), ServerName::DnsName(host)) if matches(pattern, host.as_ref()) => {
                return Ok(());
            }
            (GeneralName::IPAddress(bytes), ServerName::IpAddress(ip))
                if address(bytes) == Some((*ip).into()) =>
            {
                return Ok(());
            }
            (GeneralName::IPAddress(bytes), _) => presented.extend(address(bytes).map(|ip| ip.to_string())),
            (other, _) => presented.push(other.to_string()),
        }
    }
    let expected = name.to_owned();
    Err(CertificateError::NotValidForNameContext { expected, presented })
}
