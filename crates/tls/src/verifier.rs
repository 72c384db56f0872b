//! Builds a chain from a peer's certificate to a trusted one. Does not check revocation.

use std::cell::RefCell;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use rustls::pki_types::{CertificateDer, ServerName, TrustAnchor, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use webpki::{EndEntityCert, VerifiedPath};

use crate::constraints::{Purpose, PurposeValidator, check_intermediate, check_listed, check_root};
use crate::names::without_emails_and_uris;
use crate::refusal::from_webpki;

/// Verifies clients and servers. A trusted certificate vouches for others only as far as its own fields allow.
#[derive(Debug)]
pub struct Verifier {
    trusted: Vec<CertificateDer<'static>>,
    /// One for each of `trusted`, in the same order.
    anchors: Vec<TrustAnchor<'static>>,
    subjects: Vec<DistinguishedName>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    /// Makes a verifier that trusts nobody yet.
    #[must_use]
    pub const fn new(provider: &CryptoProvider) -> Self {
        Self {
            trusted: Vec::new(),
            anchors: Vec::new(),
            subjects: Vec::new(),
            algorithms: provider.signature_verification_algorithms,
        }
    }

    /// Trusts `certificate`, which may be an authority's or a single peer's.
    ///
    /// # Errors
    /// It cannot be parsed.
    pub fn trust(&mut self, certificate: CertificateDer<'static>) -> Result<(), Error> {
        let anchor = webpki::anchor_from_trusted_cert(&certificate).map_err(from_webpki)?;
        self.subjects
            .push(DistinguishedName::in_sequence(&anchor.subject));
        let mut anchor = anchor.to_owned();
        // Malformed constraints stay as they are, and webpki refuses every chain.
        if let Some(rest) = anchor
            .name_constraints
            .as_deref()
            .and_then(without_emails_and_uris)
        {
            anchor.name_constraints = (!rest.is_empty()).then(|| rest.into());
        }
        self.anchors.push(anchor);
        self.trusted.push(certificate);
        Ok(())
    }

    /// The trusted certificates.
    #[must_use]
    pub fn trusted(&self) -> &[CertificateDer<'static>] {
        &self.trusted
    }

    /// Returns a valid chain that begins with `end_entity` and ends with a trusted certificate. Checks no host name.
    ///
    /// # Errors
    /// Why there is none.
    pub fn chain(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<Vec<CertificateDer<'static>>, Error> {
        let mut chain = vec![end_entity.clone().into_owned()];
        if self.trusted.contains(&chain[0]) {
            check_listed(end_entity, purpose, now)?;
            return Ok(chain);
        }
        // webpki tries other chains after a refusal here. The refusal is kept because it is about a chain with good
        // signatures, so it says more than the errors of the other attempts.
        let refused = RefCell::new(None);
        let check = |path: &VerifiedPath<'_>| {
            self.check_path(path, purpose, now).map_err(|error| {
                refused.borrow_mut().get_or_insert(error);
                webpki::Error::UnknownIssuer
            })
        };
        let certificate = EndEntityCert::try_from(end_entity).map_err(from_webpki)?;
        let found = certificate.verify_for_usage(
            self.algorithms.all,
            &self.anchors,
            intermediates,
            now,
            PurposeValidator(purpose),
            None,
            Some(&check),
        );
        let path = found.map_err(|error| refused.take().unwrap_or_else(|| from_webpki(error)))?;
        chain.extend(path.intermediate_certificates().map(|one| one.der().into_owned()));
        chain.push(self.root(&path)?.clone());
        Ok(chain)
    }

    fn check_path(
        &self,
        path: &VerifiedPath<'_>,
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        let mut below = vec![path.end_entity().der()];
        for intermediate in path.intermediate_certificates() {
            check_intermediate(&intermediate.der())?;
            below.push(intermediate.der());
        }
        check_root(self.root(path)?, &below, purpose, now)
    }

    /// The certificate behind the anchor of `path`. Found by address: a renewed root has an equal anchor.
    fn root(&self, path: &VerifiedPath<'_>) -> Result<&CertificateDer<'static>, CertificateError> {
        let mut all = self.anchors.iter().zip(&self.trusted);
        let found = all.find(|(anchor, _)| std::ptr::addr_eq(*anchor, path.anchor()));
        found.map(|(_, root)| root).ok_or(CertificateError::UnknownIssuer)
    }
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.chain(end_entity, intermediates, Purpose::Client, now)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.chain(end_entity, intermediates, Purpose::Server, now)?;
        verify_server_name(&ParsedCertificate::try_from(end_entity)?, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
