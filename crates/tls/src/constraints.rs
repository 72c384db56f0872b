//! Checks the fields that rustls-webpki ignores: those of trusted certificates, and the key usage of issuers. Verifies no
//! signature.

use rustls::CertificateError;
use rustls::pki_types::{CertificateDer, UnixTime};
use webpki::{
    ExtendedKeyUsageValidator, KeyPurposeId, KeyPurposeIdIter, KeyUsage, RequiredEkuNotFoundContext,
};
use x509_parser::prelude::{FromDer as _, X509Certificate, X509Error, X509Version};

use crate::{Refusal, names};

/// Extensions that may be critical, by the last arc of their identifier below 2.5.29: key usage, alternative names,
/// basic and name constraints, CRL distribution points, the four about policies, and extended key usage.
const KNOWN_EXTENSIONS: [u8; 10] = [15, 17, 19, 30, 31, 32, 33, 36, 54, 37];
const ANY_PURPOSE: KeyPurposeId<'_> = KeyPurposeId::new(&[0x55, 0x1d, 0x25, 0]);
const SERVER_AUTH: KeyPurposeId<'_> = KeyPurposeId::new(&[0x2b, 6, 1, 5, 5, 7, 3, 1]);
const CLIENT_AUTH: KeyPurposeId<'_> = KeyPurposeId::new(&[0x2b, 6, 1, 5, 5, 7, 3, 2]);

/// The role of the peer in the handshake, which the extended key usage of its whole chain must allow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// The peer connected to us.
    Client,
    /// We connected to the peer.
    Server,
}

/// Like webpki's validator, but also accepts `anyExtendedKeyUsage`.
pub(crate) struct PurposeValidator(pub(crate) Purpose);

impl ExtendedKeyUsageValidator for PurposeValidator {
    fn validate(&self, purposes: KeyPurposeIdIter<'_, '_>) -> Result<(), webpki::Error> {
        let (wanted, required) = match self.0 {
            Purpose::Client => (CLIENT_AUTH, KeyUsage::client_auth()),
            Purpose::Server => (SERVER_AUTH, KeyUsage::server_auth()),
        };
        let purposes = purposes.collect::<Result<Vec<_>, _>>()?;
        if purposes.is_empty() || purposes.iter().any(|id| *id == wanted || *id == ANY_PURPOSE) {
            return Ok(());
        }
        let present = Vec::new();
        let context = RequiredEkuNotFoundContext { required, present };
        Err(webpki::Error::RequiredEkuNotFoundContext(context))
    }
}

/// Checks a trusted certificate that the peer shows as its own.
pub(crate) fn check_listed(der: &[u8], purpose: Purpose, now: UnixTime) -> Result<(), CertificateError> {
    let certificate = parse(der)?;
    check_extensions(&certificate)?;
    check_validity(&certificate, now)?;
    require(allows(&certificate, purpose)?, CertificateError::InvalidPurpose)
}

/// Checks a trusted certificate as the issuer of `below`: the peer's certificate and the intermediates.
pub(crate) fn check_root(
    der: &[u8],
    below: &[CertificateDer<'_>],
    purpose: Purpose,
    now: UnixTime,
) -> Result<(), CertificateError> {
    let root = parse(der)?;
    let basic = root.basic_constraints().map_err(malformed)?;
    // Certificates before version 3 have no extensions, so they cannot say that they are authorities.
    let is_authority = match &basic {
        Some(basic) => basic.value.ca,
        None => root.version().0 < X509Version::V3.0,
    };
    require(is_authority, Refusal::IssuerNotAuthority)?;
    check_key_usage(&root)?;
    check_extensions(&root)?;
    require(check_validity(&root, now).is_ok(), Refusal::RootExpired)?;
    let intermediates = below.len().saturating_sub(1);
    let length_max = basic.and_then(|basic| basic.value.path_len_constraint);
    let fits = length_max.is_none_or(|max| u32::try_from(intermediates).is_ok_and(|length| length <= max));
    require(fits, Refusal::PathTooLong)?;
    require(allows(&root, purpose)?, Refusal::RootPurpose)?;
    check_names(&root, below)
}

fn check_names(root: &X509Certificate<'_>, below: &[CertificateDer<'_>]) -> Result<(), CertificateError> {
    let Some(constraints) = root.name_constraints().map_err(malformed)? else {
        return Ok(());
    };
    for der in below {
        let certificate = parse(der)?;
        let alternatives = certificate.subject_alternative_name().map_err(malformed)?;
        let mut all = alternatives
            .iter()
            .flat_map(|extension| &extension.value.general_names);
        require(
            all.all(|name| names::allows(constraints.value, name)),
            Refusal::NameNotPermitted,
        )?;
    }
    Ok(())
}

/// Checks an intermediate authority; webpki has checked its other fields.
pub(crate) fn check_intermediate(der: &[u8]) -> Result<(), CertificateError> {
    check_key_usage(&parse(der)?)
}

fn check_key_usage(issuer: &X509Certificate<'_>) -> Result<(), CertificateError> {
    let usage = issuer.key_usage().map_err(malformed)?;
    let may_sign = usage.is_none_or(|usage| usage.value.flags == 0 || usage.value.key_cert_sign());
    require(may_sign, Refusal::IssuerMayNotSign)
}

fn check_extensions(certificate: &X509Certificate<'_>) -> Result<(), CertificateError> {
    let is_known = |oid: &[u8]| matches!(oid, [0x55, 0x1d, arc] if KNOWN_EXTENSIONS.contains(arc));
    let mut critical = certificate.extensions().iter().filter(|one| one.critical);
    require(
        critical.all(|one| is_known(one.oid.as_bytes())),
        Refusal::CriticalExtension,
    )
}

fn check_validity(certificate: &X509Certificate<'_>, now: UnixTime) -> Result<(), CertificateError> {
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    let validity = certificate.validity();
    require(
        now >= validity.not_before.timestamp(),
        CertificateError::NotValidYet,
    )?;
    require(now <= validity.not_after.timestamp(), CertificateError::Expired)
}

/// Whether the extended key usage of `certificate`, if it has one, includes `purpose`.
fn allows(certificate: &X509Certificate<'_>, purpose: Purpose) -> Result<bool, CertificateError> {
    let usage = certificate.extended_key_usage().map_err(malformed)?;
    Ok(usage.is_none_or(|usage| match purpose {
        Purpose::Client => usage.value.any || usage.value.client_auth,
        Purpose::Server => usage.value.any || usage.value.server_auth,
    }))
}

fn require(holds: bool, otherwise: impl Into<CertificateError>) -> Result<(), CertificateError> {
    if holds { Ok(()) } else { Err(otherwise.into()) }
}

fn parse(der: &[u8]) -> Result<X509Certificate<'_>, CertificateError> {
    let (_, certificate) = X509Certificate::from_der(der).map_err(|_| CertificateError::BadEncoding)?;
    Ok(certificate)
}

fn malformed(_: X509Error) -> CertificateError {
    CertificateError::BadEncoding
}
