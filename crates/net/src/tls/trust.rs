//! Loads the trusted CAs of a `tls` block, and records rejected certificates for the log. Verification is in
//! `natterjack-tls`.

use std::collections::BTreeSet;
use std::sync::Arc;

use natterjack_tls::{Purpose, Verifier, verify_tls12_signature, verify_tls13_signature};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use super::peer::{PeerCertificates, record_rejected};
use super::{LoadError, passes_pins};

/// Trusted certificates; verifies clients and servers against them.
#[derive(Debug)]
pub(super) struct Authorities {
    verifier: Verifier,
    /// Whether these are the system's root certificates.
    is_system: bool,
    /// Whether a client without a certificate is refused.
    is_mandatory: bool,
}

impl Authorities {
    pub(super) const fn mandatory(mut self, is_mandatory: bool) -> Self {
        self.is_mandatory = is_mandatory;
        self
    }

    /// Loads `ca_file`, or the system's root certificates without one.
    pub(super) fn new(ca_file: Option<&str>, provider: &CryptoProvider) -> Result<Self, LoadError> {
        let certificates = match ca_file {
            Some(path) => super::files::authorities(path)?,
            None => rustls_native_certs::load_native_certs().certs,
        };
        let mut verifier = Verifier::new(provider);
        for certificate in certificates {
            // As in nats-server, an unusable certificate is skipped.
            drop(verifier.trust(certificate));
        }
        if verifier.trusted().is_empty() {
            return Err(match ca_file {
                Some(path) => LoadError::NoCaCertificate {
                    reason: format!("{path} has no usable certificate"),
                },
                None => LoadError::NoSystemRoots,
            });
        }
        Ok(Self {
            verifier,
            is_system: ca_file.is_none(),
            is_mandatory: true,
        })
    }

    /// Certificates in `ca_file`.
    pub(super) fn configured(&self) -> &[CertificateDer<'static>] {
        if self.is_system { &[] } else { self.trusted() }
    }

    /// All trusted certificates.
    pub(super) fn trusted(&self) -> &[CertificateDer<'static>] {
        self.verifier.trusted()
    }

    /// The valid chain from the first of `presented` to a trusted certificate, if there is one.
    pub(super) fn chain(
        &self,
        presented: &[CertificateDer<'_>],
        is_server: bool,
    ) -> Option<Vec<CertificateDer<'static>>> {
        let (first, rest) = presented.split_first()?;
        let purpose = if is_server {
            Purpose::Server
        } else {
            Purpose::Client
        };
        self.verifier.chain(first, rest, purpose, UnixTime::now()).ok()
    }
}

impl ClientCertVerifier for Authorities {
    fn client_auth_mandatory(&self) -> bool {
        self.is_mandatory
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        ClientCertVerifier::root_hint_subjects(&self.verifier)
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verdict = self.verifier.verify_client_cert(end_entity, intermediates, now);
        verdict.inspect_err(|_| record_rejected(end_entity))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ClientCertVerifier::verify_tls12_signature(&self.verifier, message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ClientCertVerifier::verify_tls13_signature(&self.verifier, message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ClientCertVerifier::supported_verify_schemes(&self.verifier)
    }
}

/// Verifies servers that this one connects to.
#[derive(Debug)]
pub(super) struct ServerVerifier {
    /// `None` accepts every certificate, as `insecure` asks for.
    pub(super) authorities: Option<Arc<Authorities>>,
    /// Pins for connections whose handshake this server does not drive itself.
    pub(super) pinned: BTreeSet<String>,
    pub(super) provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(authorities) = &self.authorities {
            let verdict = authorities
                .verifier
                .verify_server_cert(end_entity, intermediates, name, ocsp, now);
            verdict.inspect_err(|_| record_rejected(end_entity))?;
        }
        if !passes_pins(
            &self.pinned,
            PeerCertificates::new(std::slice::from_ref(end_entity)).as_ref(),
        ) {
            return Err(Error::General("certificate not pinned".into()));
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}
