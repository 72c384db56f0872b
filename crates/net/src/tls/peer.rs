//! The certificates that the other side presented: their names, and their summary for monitoring.

use std::cell::Cell;

use data_encoding::HEXLOWER;
use natterjack_auth::{Attribute, CertificateNames};
use natterjack_tls::attribute_text;
use rustls::pki_types::CertificateDer;
use sha2::{Digest as _, Sha256};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer as _, X509Certificate, X509Name};

thread_local! {
    /// SHA-256 of the certificate that was last rejected on this thread.
    static REJECTED: Cell<Option<[u8; 32]>> = const { Cell::new(None) };
}

/// Records a rejected certificate for the handshake on this thread, since rustls does not report which one it was.
pub(super) fn record_rejected(certificate: &CertificateDer<'_>) {
    REJECTED.set(Some(Sha256::digest(certificate).into()));
}

/// Returns the fingerprint of the certificate rejected on this thread since the last call.
pub(super) fn take_rejected() -> Option<String> {
    REJECTED.take().map(|digest| HEXLOWER.encode(&digest))
}

/// A certificate as `/connz` shows it.
#[derive(Debug)]
pub struct CertificateSummary {
    pub subject: String,
    /// SHA-256 of the public key.
    pub key: String,
    /// SHA-256 of the certificate.
    pub certificate: String,
}

/// Certificates of the other side.
#[derive(Debug)]
pub struct PeerCertificates {
    /// The names in the leaf certificate.
    pub names: CertificateNames,
    /// The certificate chain that the other side sent.
    pub chain: Vec<CertificateSummary>,
}

impl PeerCertificates {
    /// Parses the certificates. Returns `None` if there are none, or the first is malformed.
    pub(super) fn new(certificates: &[CertificateDer<'_>]) -> Option<Self> {
        // Only the first is verified, so no later one may take its place.
        let summary = certificates.iter().map_while(|der| {
            let (_, certificate) = X509Certificate::from_der(der).ok()?;
            let names = names(&certificate);
            let summary = CertificateSummary {
                subject: names.subject_text(),
                key: HEXLOWER.encode(&Sha256::digest(certificate.public_key().raw)),
                certificate: HEXLOWER.encode(&Sha256::digest(der)),
            };
            Some((names, summary))
        });
        let (mut names, summary): (Vec<_>, Vec<_>) = summary.unzip();
        (!names.is_empty()).then(|| Self {
            names: names.swap_remove(0),
            chain: summary,
        })
    }
}

fn names(certificate: &X509Certificate<'_>) -> CertificateNames {
    let mut names = CertificateNames {
        subject: subject(certificate.subject()),
        ..CertificateNames::default()
    };
    let alternatives = certificate.subject_alternative_name().ok().flatten();
    for name in alternatives
        .iter()
        .flat_map(|extension| &extension.value.general_names)
    {
        match name {
            GeneralName::RFC822Name(email) => names.emails.push((*email).to_owned()),
            GeneralName::DNSName(dns) => names.dns.push((*dns).to_owned()),
            GeneralName::URI(uri) => names.uris.push((*uri).to_owned()),
            _ => {}
        }
    }
    names
}

fn subject(name: &X509Name<'_>) -> Vec<Vec<Attribute>> {
    let parts = name.iter().map(|part| {
        let attributes = part.iter().map(|attribute| Attribute {
            oid: attribute.attr_type().to_id_string(),
            value: attribute_text(attribute.attr_value().tag().0, attribute.attr_value().data)
                .unwrap_or_default(),
        });
        attributes.collect()
    });
    parts.collect()
}

/// The subject or issuer of a certificate as Go writes it.
pub fn subject_text(name: &X509Name<'_>) -> String {
    let names = CertificateNames {
        subject: subject(name),
        ..CertificateNames::default()
    };
    names.subject_text()
}

/// Whether the name constraints of `authority` confine subjects by an attribute that their short form leaves out.
pub(super) fn requires_long_subject(authority: &CertificateDer<'_>) -> bool {
    let Ok((_, authority)) = X509Certificate::from_der(authority) else {
        return false;
    };
    let constraints = authority.name_constraints().ok().flatten();
    let mut permitted = constraints
        .iter()
        .flat_map(|one| one.value.permitted_subtrees.iter().flatten());
    permitted.any(|subtree| {
        let GeneralName::DirectoryName(base) = &subtree.base else {
            return false;
        };
        let names = CertificateNames {
            subject: subject(base),
            ..CertificateNames::default()
        };
        names.has_long_subject()
    })
}

/// The certificates among `known` whose subject is the issuer of `certificate`.
pub(super) fn issuers<'a>(
    certificate: &CertificateDer<'_>,
    known: &'a [CertificateDer<'static>],
) -> Vec<&'a CertificateDer<'static>> {
    let Ok((_, certificate)) = X509Certificate::from_der(certificate) else {
        return Vec::new();
    };
    let wanted = certificate.issuer().as_raw();
    known
        .iter()
        .filter(|der| {
            X509Certificate::from_der(der).is_ok_and(|(_, known)| known.subject().as_raw() == wanted)
        })
        .collect()
}

/// When a certificate expires, seconds since 1970.
pub(super) fn expiry(certificate: &CertificateDer<'_>) -> Option<i64> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    Some(certificate.validity().not_after.timestamp())
}

/// The issuer of `certificate` among `known`; `None` if it is self-signed.
pub(super) fn issuer<'a>(
    certificate: &CertificateDer<'_>,
    known: &'a [CertificateDer<'static>],
) -> Option<&'a CertificateDer<'static>> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    if parsed.subject().as_raw() == parsed.issuer().as_raw() {
        return None;
    }
    issuers(certificate, known).first().copied()
}
