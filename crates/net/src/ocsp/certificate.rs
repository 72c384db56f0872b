//! The parts of a certificate that OCSP needs: its issuer, its responder URLs, and the Must-Staple extension.

use natterjack_config::HttpUrl;
use rustls::pki_types::CertificateDer;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::{FromDer as _, X509Certificate};

/// Maximum number of responders tried per certificate.
const RESPONDERS_MAX: usize = 4;
/// The access method of OCSP responders in the Authority Information Access extension.
const OID_OCSP: &str = "1.3.6.1.5.5.7.48.1";
/// The TLS Feature extension, which lists the features that a server must offer.
const OID_TLS_FEATURE: &str = "1.3.6.1.5.5.7.1.24";
/// The `status_request` feature as a DER integer.
const STATUS_REQUEST: [u8; 3] = [2, 1, 5];

/// A certificate and that of its issuer.
#[derive(Debug, Clone)]
pub struct ChainLink {
    pub certificate: CertificateDer<'static>,
    pub issuer: CertificateDer<'static>,
}

pub fn parse<'a>(der: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    Some(X509Certificate::from_der(der).ok()?.1)
}

/// Responders that `certificate` names.
pub fn responders(certificate: &X509Certificate<'_>) -> Vec<HttpUrl> {
    let access = certificate.extensions().iter().filter_map(|extension| {
        let ParsedExtension::AuthorityInfoAccess(access) = extension.parsed_extension() else {
            return None;
        };
        Some(&access.accessdescs)
    });
    let urls = access
        .flatten()
        .filter_map(|description| match &description.access_location {
            GeneralName::URI(url) if description.access_method.to_id_string() == OID_OCSP => {
                HttpUrl::parse(url)
            }
            _ => None,
        });
    urls.take(RESPONDERS_MAX).collect()
}

/// Whether `certificate` has the Must-Staple extension.
pub fn must_staple(certificate: &X509Certificate<'_>) -> bool {
    let mut extensions = certificate.extensions().iter();
    let features = extensions.find(|extension| extension.oid.to_id_string() == OID_TLS_FEATURE);
    features.is_some_and(|features| {
        // A DER sequence of integers.
        let numbers = features.value.get(2..).unwrap_or_default();
        numbers
            .chunks(STATUS_REQUEST.len())
            .any(|number| number == STATUS_REQUEST)
    })
}

/// Whether `signer` has signed `signed`, a certificate or basic response, with an algorithm that rustls supports.
pub(super) fn has_signed(signer: &X509Certificate<'_>, signed: &[u8]) -> bool {
    let algorithms = rustls::crypto::aws_lc_rs::default_provider().signature_verification_algorithms;
    natterjack_tls::verify_signed(signed, signer.as_raw(), &algorithms).is_ok()
}

/// Whether the key of `issuer` has signed `certificate`. x509-parser adds RSA with SHA-1, which responders still use.
pub(super) fn has_issued(issuer: &X509Certificate<'_>, certificate: &X509Certificate<'_>) -> bool {
    has_signed(issuer, certificate.as_raw())
        || certificate.verify_signature(Some(issuer.public_key())).is_ok()
}

/// The certificate among `known` whose key has signed `certificate`.
pub fn issuer<'a>(
    certificate: &X509Certificate<'_>,
    known: impl IntoIterator<Item = &'a CertificateDer<'static>>,
) -> Option<&'a CertificateDer<'static>> {
    let wanted = certificate.issuer().as_raw();
    known.into_iter().find(|der| {
        parse(der).is_some_and(|known| known.subject().as_raw() == wanted && has_issued(&known, certificate))
    })
}

/// Each certificate of a verified `chain` with its issuer.
pub fn links(chain: &[CertificateDer<'static>]) -> Vec<ChainLink> {
    let pairs = chain.iter().zip(chain.iter().skip(1));
    let link = |(certificate, issuer): (&CertificateDer<'static>, &CertificateDer<'static>)| ChainLink {
        certificate: certificate.clone(),
        issuer: issuer.clone(),
    };
    pairs.map(link).collect()
}
