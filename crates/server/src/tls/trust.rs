//! Accepts certificates of known authorities, as rustls does, and certificates that `ca_file` itself contains, as
//! nats-server does. Setups with one certificate for everything depend on the latter.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::peer::note_refused;

/// Known authorities, and their certificates as they are shown.
#[derive(Debug)]
pub(super) struct Authorities {
    roots: Arc<RootCertStore>,
    known: Vec<CertificateDer<'static>>,
    /// Whether they are the system's authorities.
    is_system: bool,
}

impl Authorities {
    /// Authorities of `ca_file`, or the system's without one.
    pub(super) fn new(ca_file: Option<&str>) -> Result<Self, String> {
        let known = match ca_file {
            Some(path) => super::files::authorities(path)?,
            None => rustls_native_certs::load_native_certs().certs,
        };
        let mut roots = RootCertStore::empty();
        let (usable, _) = roots.add_parsable_certificates(known.iter().cloned());
        if usable == 0 {
            return Err(match ca_file {
                Some(path) => {
                    format!("failed to parse root ca certificate ({path} has none that can be used)")
                }
                None => "no certificates of authorities: name a `ca_file`, since this system has none".into(),
            });
        }
        Ok(Self {
            roots: Arc::new(roots),
            known,
            is_system: ca_file.is_none(),
        })
    }

    /// Certificates in `ca_file`.
    pub(super) fn own(&self) -> &[CertificateDer<'static>] {
        if self.is_system { &[] } else { &self.known }
    }

    /// Certificates of all that are accepted.
    pub(super) fn known(&self) -> &[CertificateDer<'static>] {
        &self.known
    }

    /// Verifier of clients.
    pub(super) fn of_clients(
        &self,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Arc<dyn ClientCertVerifier>, String> {
        let inner =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&self.roots), Arc::clone(provider))
                .build()
                .map_err(|e| e.to_string())?;
        let own = self.own().to_vec();
        Ok(Arc::new(Trusting { inner, own }))
    }

    /// Verifier of servers that are connected to.
    pub(super) fn of_servers(
        &self,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Arc<dyn ServerCertVerifier>, String> {
        let inner =
            WebPkiServerVerifier::builder_with_provider(Arc::clone(&self.roots), Arc::clone(provider))
                .build()
                .map_err(|e| e.to_string())?;
        let own = self.own().to_vec();
        Ok(Arc::new(Trusting { inner, own }))
    }
}

#[derive(Debug)]
struct Trusting<V: ?Sized> {
    own: Vec<CertificateDer<'static>>,
    inner: Arc<V>,
}

impl<V: ?Sized> Trusting<V> {
    /// Whether a certificate that was refused for being an authority's is one of `ca_file`, and valid at `now`.
    fn knows(&self, certificate: &CertificateDer<'_>, refused: &Error, now: UnixTime) -> bool {
        let is_authority = matches!(refused, Error::InvalidCertificate(CertificateError::Other(_)));
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        is_authority
            && self.own.iter().any(|own| own == certificate)
            && X509Certificate::from_der(certificate).is_ok_and(|(_, certificate)| {
                let validity = certificate.validity();
                (validity.not_before.timestamp()..=validity.not_after.timestamp()).contains(&now)
            })
    }
}

/// Why a certificate is refused. One that an authority's namesake signed is from an unknown authority, which clients tell
/// from an encryption that failed.
fn refusal(error: Error) -> Error {
    match error {
        Error::InvalidCertificate(CertificateError::BadSignature) => {
            Error::InvalidCertificate(CertificateError::UnknownIssuer)
        }
        error => error,
    }
}

impl ClientCertVerifier for Trusting<dyn ClientCertVerifier> {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        match self.inner.verify_client_cert(end_entity, intermediates, now) {
            Err(error) if self.knows(end_entity, &error, now) => Ok(ClientCertVerified::assertion()),
            verdict => verdict.map_err(refusal).inspect_err(|_| note_refused(end_entity)),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

impl ServerCertVerifier for Trusting<WebPkiServerVerifier> {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verdict = self
            .inner
            .verify_server_cert(end_entity, intermediates, name, ocsp, now);
        match verdict {
            Err(error) if self.knows(end_entity, &error, now) => {
                verify_server_name(&ParsedCertificate::try_from(end_entity)?, name)?;
                Ok(ServerCertVerified::assertion())
            }
            verdict => verdict.map_err(refusal).inspect_err(|_| note_refused(end_entity)),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

/// Accepts every server, as `insecure` asks for.
#[derive(Debug)]
pub(super) struct AcceptAll(pub(super) Arc<CryptoProvider>);

impl ServerCertVerifier for AcceptAll {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

    use super::*;

    fn authority() -> (Issuer<'static, KeyPair>, String) {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, "authority");
        let key = KeyPair::generate().unwrap();
        let pem = params.self_signed(&key).unwrap().pem();
        (Issuer::new(params, key), pem)
    }

    #[test]
    fn a_namesake_of_an_authority_is_unknown() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("ca.pem");
        let ((known, pem), (namesake, _)) = (authority(), authority());
        std::fs::write(&file, pem).unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let authorities = Authorities::new(file.to_str()).unwrap();
        let verifier = authorities.of_clients(&provider).unwrap();
        let verdict = |issuer| {
            let (params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
            let certificate = params.signed_by(&key, issuer).unwrap();
            verifier.verify_client_cert(certificate.der(), &[], UnixTime::now())
        };
        assert!(verdict(&known).is_ok());
        let refused = Error::InvalidCertificate(CertificateError::UnknownIssuer);
        assert_eq!(verdict(&namesake).unwrap_err(), refused);
    }
}
