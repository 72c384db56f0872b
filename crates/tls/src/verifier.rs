//! The rustls verifier for client and server certificates. Does not check revocation.

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use crate::constraints::{Purpose, check_certificate, is_authority};
use crate::der::{parse, require};
use crate::path::Search;
use crate::{Refusal, verify_host, verify_tls12_signature, verify_tls13_signature};

/// Verifies client and server certificates. The constraints of a trusted certificate limit what it may issue.
#[derive(Debug)]
pub struct Verifier {
    trusted: Vec<CertificateDer<'static>>,
    /// The subjects of `trusted`, in the same order.
    subjects: Vec<DistinguishedName>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    /// Creates a verifier without trusted certificates.
    #[must_use]
    pub const fn new(provider: &CryptoProvider) -> Self {
        Self {
            trusted: Vec::new(),
            subjects: Vec::new(),
            algorithms: provider.signature_verification_algorithms,
        }
    }

    /// Trusts `certificate`, which may belong to a CA or to a single peer.
    ///
    /// # Errors
    /// If it cannot be parsed.
    pub fn trust(&mut self, certificate: CertificateDer<'static>) -> Result<(), Error> {
        let subject = parse(&certificate)?.subject().as_raw().to_vec();
        self.subjects.push(subject.into());
        self.trusted.push(certificate);
        Ok(())
    }

    /// The trusted certificates.
    #[must_use]
    pub fn trusted(&self) -> &[CertificateDer<'static>] {
        &self.trusted
    }

    /// Returns a valid chain from `end_entity` to a trusted certificate. Does not check the host name.
    ///
    /// # Errors
    /// The reason why there is no valid chain.
    pub fn chain(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<Vec<CertificateDer<'static>>, Error> {
        let peer = (end_entity.as_ref(), parse(end_entity)?);
        check_certificate(&peer.1, purpose, now)?;
        if self.trusted.iter().any(|one| one.as_ref() == peer.0) {
            return Ok(vec![end_entity.clone().into_owned()]);
        }
        let parsed = intermediates
            .iter()
            .filter_map(|der| Some((der.as_ref(), parse(der).ok()?)));
        let intermediates: Vec<_> = parsed.collect();
        let search = Search {
            trusted: &self.trusted,
            subjects: &self.subjects,
            intermediates: &intermediates,
            algorithms: &self.algorithms,
            purpose,
            now,
        };
        let chain = search.run(&peer)?;
        require(!is_authority(&peer.1)?, Refusal::PeerIsAuthority)?;
        Ok(chain)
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
        verify_host(end_entity, name)?;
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
