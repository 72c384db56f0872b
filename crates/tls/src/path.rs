//! Path building: searches for a chain of signatures from a peer's certificate to a trusted one. `constraints.rs`
//! validates each chain found.

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, DistinguishedName};
use x509_parser::prelude::X509Certificate;

use crate::constraints::{Purpose, check_issuers};
use crate::der::parse;
use crate::{Refusal, verify_signed};

/// Bounds the work and the recursion that a peer can cause with its intermediates.
const SIGNATURE_CHECKS_MAX: usize = 100;

/// A parsed certificate with its encoding.
pub(crate) type Parsed<'a> = (&'a [u8], X509Certificate<'a>);

/// A depth-first search.
pub(crate) struct Search<'a> {
    pub(crate) trusted: &'a [CertificateDer<'static>],
    /// The subjects of `trusted`, in the same order.
    pub(crate) subjects: &'a [DistinguishedName],
    pub(crate) intermediates: &'a [Parsed<'a>],
    pub(crate) algorithms: &'a WebPkiSupportedAlgorithms,
    pub(crate) purpose: Purpose,
    pub(crate) now: UnixTime,
}

#[derive(Default)]
struct Progress {
    signature_checks: usize,
    /// Why the first chain with valid signatures was rejected. Reported in preference to `unverifiable`.
    refused: Option<CertificateError>,
    /// Why a signature could not be checked.
    unverifiable: Option<CertificateError>,
}

impl<'a> Search<'a> {
    /// Returns the first valid chain that begins with `peer`.
    pub(crate) fn run(&self, peer: &'a Parsed<'a>) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
        let (mut path, mut progress) = (vec![peer], Progress::default());
        let Some(root) = self.extend(&mut path, &mut progress) else {
            let cause = progress.refused.or(progress.unverifiable);
            return Err(cause.unwrap_or(CertificateError::UnknownIssuer));
        };
        let chain = path.iter().map(|(der, _)| der.to_vec().into());
        Ok(chain.chain([root.clone()]).collect())
    }

    /// Adds intermediates to `path` until a trusted certificate completes it, and returns that one.
    fn extend(
        &self,
        path: &mut Vec<&'a Parsed<'a>>,
        progress: &mut Progress,
    ) -> Option<&'a CertificateDer<'static>> {
        let (der, last) = *path.last()?;
        let issuer = last.issuer().as_raw();
        for (root, subject) in self.trusted.iter().zip(self.subjects) {
            if subject.as_ref() != issuer || !self.has_signed(root, der, progress) {
                continue;
            }
            let below: Vec<_> = path.iter().map(|(_, certificate)| certificate).collect();
            match parse(root).and_then(|root| check_issuers(&below, &root, self.purpose, self.now)) {
                Ok(()) => return Some(root),
                Err(error) => drop(progress.refused.get_or_insert(error)),
            }
        }
        for candidate in self.intermediates {
            let (subject, key) = (candidate.1.subject().as_raw(), candidate.1.public_key().raw);
            let is_same =
                |(_, one): &&Parsed<'_>| one.subject().as_raw() == subject && one.public_key().raw == key;
            if subject != issuer || path.iter().any(is_same) || !self.has_signed(candidate.0, der, progress) {
                continue;
            }
            path.push(candidate);
            if let Some(root) = self.extend(path, progress) {
                return Some(root);
            }
            path.pop();
        }
        None
    }

    fn has_signed(&self, issuer: &[u8], certificate: &[u8], progress: &mut Progress) -> bool {
        progress.signature_checks += 1;
        let verdict = if progress.signature_checks > SIGNATURE_CHECKS_MAX {
            Err(Refusal::TooComplex.into())
        } else {
            verify_signed(certificate, issuer, self.algorithms)
        };
        match verdict {
            Ok(()) => return true,
            // A different CA with the same name issued the certificate.
            Err(CertificateError::BadSignature) => {}
            Err(error) => drop(progress.unverifiable.get_or_insert(error)),
        }
        false
    }
}
