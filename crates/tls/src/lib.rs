//! Verifies the certificates of TLS peers with the trust rules of nats-server. Reads no file and no clock.

mod constraints;
mod names;
mod refusal;
#[cfg(test)]
mod tests;
mod verifier;

pub use constraints::Purpose;
pub use refusal::Refusal;
pub use verifier::Verifier;
