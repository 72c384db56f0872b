//! Checks the constraints of the certificates in a chain, including the trust anchor. Signatures are verified
//! elsewhere.

use rustls::CertificateError;
use rustls::pki_types::UnixTime;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::{X509Certificate, X509Version};

use crate::der::{elements, malformed, require};
use crate::{Refusal, names};

/// Extensions that may be critical, by the last arc of their identifier below 2.5.29: key usage, alternative names,
/// basic and name constraints, CRL distribution points, the four about policies, and extended key usage.
const KNOWN_EXTENSIONS: [u8; 10] = [15, 17, 19, 30, 31, 32, 33, 36, 54, 37];
const NAME_CONSTRAINTS: &[u8] = &[0x55, 0x1d, 30];
const ANY_POLICY: &[u8] = &[0x55, 0x1d, 32, 0];

/// The role of the peer in the handshake, which the extended key usage of its whole chain must allow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Purpose {
    /// The peer connected to us.
    Client,
    /// We connected to the peer.
    Server,
}

/// The checks common to the peer's certificate and every intermediate.
pub(crate) fn check_certificate(
    certificate: &X509Certificate<'_>,
    purpose: Purpose,
    now: UnixTime,
) -> Result<(), CertificateError> {
    let is_consistent =
        certificate.signature_algorithm.algorithm == certificate.tbs_certificate.signature.algorithm;
    require(is_consistent, CertificateError::BadEncoding)?;
    check_extensions(certificate)?;
    check_validity(certificate, now)?;
    require(allows(certificate, purpose)?, CertificateError::InvalidPurpose)
}

/// Whether `certificate` has `CA:TRUE`.
pub(crate) fn is_authority(certificate: &X509Certificate<'_>) -> Result<bool, CertificateError> {
    let basic = certificate.basic_constraints().map_err(malformed)?;
    Ok(basic.is_some_and(|basic| basic.value.ca))
}

/// Checks the issuers of a chain. `path` is the peer's certificate followed by the intermediates.
pub(crate) fn check_issuers(
    path: &[&X509Certificate<'_>],
    root: &X509Certificate<'_>,
    purpose: Purpose,
    now: UnixTime,
) -> Result<(), CertificateError> {
    for (at, intermediate) in path.iter().enumerate().skip(1) {
        require(is_authority(intermediate)?, Refusal::IssuerNotAuthority)?;
        check_certificate(intermediate, purpose, now)?;
        check_issuer(intermediate, &path[..at])?;
    }
    // Certificates before version 3 have no extensions, so they cannot be marked as CAs.
    let is_before_v3 = root.version().0 < X509Version::V3.0 && root.extensions().is_empty();
    require(is_before_v3 || is_authority(root)?, Refusal::IssuerNotAuthority)?;
    check_extensions(root)?;
    require(check_validity(root, now).is_ok(), Refusal::RootExpired)?;
    require(allows(root, purpose)?, Refusal::RootPurpose)?;
    check_issuer(root, path)?;
    check_policies(path)
}

/// Checks the limits that `issuer` puts on the certificates `below` it.
fn check_issuer(
    issuer: &X509Certificate<'_>,
    below: &[&X509Certificate<'_>],
) -> Result<(), CertificateError> {
    check_key_usage(issuer)?;
    let intermediates = below.len().saturating_sub(1);
    let basic = issuer.basic_constraints().map_err(malformed)?;
    let length_max = basic.and_then(|basic| basic.value.path_len_constraint);
    let fits = length_max.is_none_or(|max| u32::try_from(intermediates).is_ok_and(|length| length <= max));
    require(fits, Refusal::PathTooLong)?;
    check_names(issuer, below)
}

fn check_names(issuer: &X509Certificate<'_>, below: &[&X509Certificate<'_>]) -> Result<(), CertificateError> {
    let Some(extension) = issuer
        .extensions()
        .iter()
        .find(|one| one.oid.as_bytes() == NAME_CONSTRAINTS)
    else {
        return Ok(());
    };
    let constraints = issuer.name_constraints().map_err(malformed)?;
    let constraints = constraints.ok_or(CertificateError::BadEncoding)?.value;
    // x509-parser drops a list that it cannot parse, which would silently remove the constraint.
    let lists = [&constraints.permitted_subtrees, &constraints.excluded_subtrees];
    let is_complete = lists.into_iter().flatten().count() == elements(extension.value)?.len();
    require(is_complete, CertificateError::BadEncoding)?;
    for certificate in below {
        let alternatives = certificate.subject_alternative_name().map_err(malformed)?;
        let subject = certificate.subject();
        let subject = subject
            .iter()
            .next()
            .map(|_| GeneralName::DirectoryName(subject.clone()));
        let alternatives = alternatives.iter().flat_map(|one| &one.value.general_names);
        let mut all = alternatives.chain(&subject);
        require(
            all.all(|name| names::allows(constraints, name)),
            Refusal::NameNotPermitted,
        )?;
    }
    Ok(())
}

/// Any policy is acceptable, so policies matter only under a critical `requireExplicitPolicy`. Then the whole path must
/// share one. This is stricter than RFC 5280: mappings are refused, and `inhibitAnyPolicy` applies at once.
fn check_policies(path: &[&X509Certificate<'_>]) -> Result<(), CertificateError> {
    let (mut is_required, mut is_mapped, mut allows_any_policy) = (false, false, true);
    let mut policies: Vec<Vec<&[u8]>> = vec![Vec::new(); path.len()];
    for (below, (certificate, own)) in path.iter().zip(&mut policies).enumerate() {
        for extension in certificate.extensions() {
            match extension.parsed_extension() {
                ParsedExtension::PolicyConstraints(constraints) if extension.critical => {
                    let skipped = constraints.require_explicit_policy;
                    is_required |= skipped.is_some_and(|skipped| skipped as usize <= below);
                }
                ParsedExtension::PolicyMappings(_) => is_mapped = true,
                ParsedExtension::InhibitAnyPolicy(_) => allows_any_policy = false,
                ParsedExtension::CertificatePolicies(all) => {
                    own.extend(all.iter().map(|one| one.policy_id.as_bytes()))
                }
                _ => {}
            }
        }
    }
    let is_shared = |policy: &&[u8]| {
        let covers = |own: &&[u8]| {
            if *own == ANY_POLICY {
                allows_any_policy
            } else {
                own == policy
            }
        };
        policies.iter().all(|own| own.iter().any(covers))
    };
    require(
        !is_required || (!is_mapped && policies.iter().flatten().any(is_shared)),
        Refusal::Policy,
    )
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
        critical.all(|one| is_known(one.oid.as_bytes()) && one.parsed_extension().error().is_none()),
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
