//! Verifies signatures with the algorithms of a rustls provider. rustls's own functions parse the signer's certificate
//! with webpki, which refuses X.509 version 1 and critical policies.

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm};
use rustls::sign::SigningKey;
use rustls::{CertificateError, DigitallySignedStruct, Error, PeerMisbehaved};
use x509_parser::prelude::SubjectPublicKeyInfo;
use x509_parser::public_key::PublicKey;

use crate::Refusal;
use crate::der::{elements, parse, require};

/// Lengths of the moduli of RSA keys from 2048 to 8192 bits, without leading zeros.
const RSA_BYTES: std::ops::RangeInclusive<usize> = 256..=1024;

fn check_key_size(key: &SubjectPublicKeyInfo<'_>) -> Result<(), CertificateError> {
    let Ok(PublicKey::RSA(rsa)) = key.parsed() else {
        return Ok(());
    };
    let bytes = rsa.modulus.iter().skip_while(|byte| **byte == 0).count();
    require(RSA_BYTES.contains(&bytes), Refusal::RsaKeySize)
}

/// Verifies `signature` with the one of `candidates` that is for the type of `key`.
fn verify<'a>(
    candidates: impl Iterator<Item = &'a &'static dyn SignatureVerificationAlgorithm>,
    key: &SubjectPublicKeyInfo<'_>,
    message: &[u8],
    signature: &[u8],
) -> Result<(), CertificateError> {
    check_key_size(key)?;
    let fields = elements(key.raw)?;
    let key_type = fields.first().ok_or(CertificateError::BadEncoding)?.data;
    let mut fitting = candidates.filter(|one| one.public_key_alg_id().as_ref() == key_type);
    let algorithm = fitting.next().ok_or(Refusal::Algorithm)?;
    let verdict = algorithm.verify_signature(&key.subject_public_key.data, message, signature);
    verdict.map_err(|_| CertificateError::BadSignature)
}

/// Verifies that the key of the certificate `signer` has signed `signed`: a certificate or a basic OCSP response, both
/// of which are a DER sequence of data, algorithm and signature.
///
/// # Errors
/// The signature is wrong, or its algorithm or key is not supported.
pub fn verify_signed(
    signed: &[u8],
    signer: &[u8],
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<(), CertificateError> {
    let fields = elements(signed)?;
    let [data, algorithm, bits, ..] = &*fields else {
        return Err(CertificateError::BadEncoding);
    };
    // The first byte of a bit string counts its unused bits.
    let [0, signature @ ..] = bits.data else {
        return Err(CertificateError::BadEncoding);
    };
    let candidates = algorithms.all.iter();
    let candidates = candidates.filter(|one| one.signature_alg_id().as_ref() == algorithm.data);
    verify(candidates, parse(signer)?.public_key(), data.encoded, signature)
}

/// Verifies the peer's signature in a TLS 1.2 handshake.
///
/// # Errors
/// As [`verify_signed`].
pub fn verify_tls12_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signature: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    let mut schemes = algorithms.mapping.iter();
    let found = schemes.find(|(scheme, _)| *scheme == signature.scheme);
    let (_, candidates) = found.ok_or(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme)?;
    let certificate = parse(certificate)?;
    verify(
        candidates.iter(),
        certificate.public_key(),
        message,
        signature.signature(),
    )?;
    Ok(HandshakeSignatureValid::assertion())
}

/// Verifies the peer's signature in a TLS 1.3 handshake.
///
/// # Errors
/// As [`verify_signed`].
pub fn verify_tls13_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signature: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    let certificate = parse(certificate)?;
    let key = certificate.public_key();
    check_key_size(key)?;
    verify_tls13_signature_with_raw_key(message, &key.raw.into(), signature, algorithms)
}

/// Whether `key` is the private key of `certificate`. True if the provider does not reveal the public key.
///
/// # Errors
/// The certificate is malformed, or its RSA key has an unsupported size.
pub fn is_key_of(key: &dyn SigningKey, certificate: &CertificateDer<'_>) -> Result<bool, CertificateError> {
    let certificate = parse(certificate)?;
    let certified = certificate.public_key();
    check_key_size(certified)?;
    Ok(key.public_key().is_none_or(|own| own.as_ref() == certified.raw))
}
