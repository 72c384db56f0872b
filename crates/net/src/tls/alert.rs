//! Sends a fatal alert after the handshake. rustls sends alerts only for its own checks, which cannot wait for an OCSP
//! responder, so the record is encrypted here with the keys of the session.

use rustls::crypto::cipher::OutboundPlainMessage;
use rustls::{
    AlertDescription, Connection, ConnectionTrafficSecrets as Secrets, ContentType, ProtocolVersion,
    SupportedCipherSuite,
};

/// Alert level that ends the connection.
const FATAL: u8 = 2;

/// Ends `session`, which must have nothing left to write, and returns its last record: the alert `bad_certificate`.
pub(super) fn bad_certificate(session: Connection) -> Option<Vec<u8>> {
    let suite = session.negotiated_cipher_suite()?;
    let (sequence, secrets) = session.dangerous_extract_secrets().ok()?.tx;
    let (Secrets::Aes128Gcm { key, iv }
    | Secrets::Aes256Gcm { key, iv }
    | Secrets::Chacha20Poly1305 { key, iv }) = secrets
    else {
        return None;
    };
    let mut encrypter = match suite {
        SupportedCipherSuite::Tls13(suite) => suite.aead_alg.encrypter(key, iv),
        SupportedCipherSuite::Tls12(suite) => {
            let fixed_len = suite.aead_alg.key_block_shape().fixed_iv_len;
            let (fixed, explicit) = iv.as_ref().split_at_checked(fixed_len)?;
            suite.aead_alg.encrypter(key, fixed, explicit)
        }
    };
    let alert = [FATAL, AlertDescription::BadCertificate.into()];
    let message = OutboundPlainMessage {
        typ: ContentType::Alert,
        version: ProtocolVersion::TLSv1_2,
        payload: alert.as_slice().into(),
    };
    Some(encrypter.encrypt(message, sequence).ok()?.encode())
}
