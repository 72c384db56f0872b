//! Verifies the certificates of TLS peers with the trust rules of nats-server. Reads no file and no clock.

mod constraints;
mod der;
mod host;
mod names;
mod path;
mod refusal;
mod signature;
#[cfg(test)]
mod tests;
mod verifier;

pub use constraints::Purpose;
pub use der::attribute_text;
pub use host::{server_name, verify_host};
pub use refusal::Refusal;
pub use signature::{is_key_of, verify_signed, verify_tls12_signature, verify_tls13_signature};
pub use verifier::Verifier;
