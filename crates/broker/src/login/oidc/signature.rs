//! Verifies the signature of a token with `jsonwebtoken`.
//!
//! `natterjack_auth::oidc` parses and selects the keys. `jsonwebtoken`'s own JWK reader checks neither a key's curve, size
//! nor purpose, accepts HMAC secrets, and refuses the padding that some providers send.

use jsonwebtoken::crypto::aws_lc::DEFAULT_PROVIDER;
use jsonwebtoken::{Algorithm as Jwa, DecodingKey};
use natterjack_auth::oidc::{Algorithm, PublicKey, Signature};

pub(super) fn is_valid(signature: &Signature<'_>) -> bool {
    let key = match signature.key {
        PublicKey::Rsa { modulus, exponent } => DecodingKey::from_rsa_raw_components(modulus, exponent),
        // Despite their names, these take the bare point.
        PublicKey::P256(point) | PublicKey::P384(point) => DecodingKey::from_ec_der(point),
        PublicKey::Ed25519(point) => DecodingKey::from_ed_der(point),
    };
    let algorithm = match signature.algorithm {
        Algorithm::Rs256 => Jwa::RS256,
        Algorithm::Rs384 => Jwa::RS384,
        Algorithm::Rs512 => Jwa::RS512,
        Algorithm::Ps256 => Jwa::PS256,
        Algorithm::Ps384 => Jwa::PS384,
        Algorithm::Ps512 => Jwa::PS512,
        Algorithm::Es256 => Jwa::ES256,
        Algorithm::Es384 => Jwa::ES384,
        Algorithm::EdDsa => Jwa::EdDSA,
    };
    // `crypto::verify` uses the process's default provider, and panics if an embedding program enables a second one.
    let verifier = (DEFAULT_PROVIDER.verifier_factory)(&algorithm, &key);
    verifier.is_ok_and(|verifier| {
        verifier
            .verify(signature.message, &signature.bytes.to_vec())
            .is_ok()
    })
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::rand::SystemRandom;
    use aws_lc_rs::rsa::KeySize;
    use aws_lc_rs::signature::{
        self as aws, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _, RsaKeyPair, RsaPublicKeyComponents,
    };

    use super::*;

    const MESSAGE: &[u8] = b"header.claims";

    /// A key and its signature of [`MESSAGE`] for each algorithm.
    fn signatures() -> Vec<(Algorithm, PublicKey, Vec<u8>)> {
        let (random, mut all) = (SystemRandom::new(), Vec::new());
        let rsa = RsaKeyPair::generate(KeySize::Rsa2048).unwrap();
        for (algorithm, padding) in [
            (Algorithm::Rs256, &aws::RSA_PKCS1_SHA256),
            (Algorithm::Rs384, &aws::RSA_PKCS1_SHA384),
            (Algorithm::Rs512, &aws::RSA_PKCS1_SHA512),
            (Algorithm::Ps256, &aws::RSA_PSS_SHA256),
            (Algorithm::Ps384, &aws::RSA_PSS_SHA384),
            (Algorithm::Ps512, &aws::RSA_PSS_SHA512),
        ] {
            let mut bytes = vec![0; rsa.public_modulus_len()];
            rsa.sign(padding, &random, MESSAGE, &mut bytes).unwrap();
            let RsaPublicKeyComponents::<Vec<u8>> {
                n: modulus,
                e: exponent,
            } = rsa.public_key().into();
            all.push((algorithm, PublicKey::Rsa { modulus, exponent }, bytes));
        }
        let mut add_curve = |algorithm, curve, key: fn(Vec<u8>) -> PublicKey| {
            let pair = EcdsaKeyPair::generate(curve).unwrap();
            let bytes = pair.sign(&random, MESSAGE).unwrap().as_ref().to_vec();
            all.push((algorithm, key(pair.public_key().as_ref().to_vec()), bytes));
        };
        add_curve(
            Algorithm::Es256,
            &aws::ECDSA_P256_SHA256_FIXED_SIGNING,
            PublicKey::P256,
        );
        add_curve(
            Algorithm::Es384,
            &aws::ECDSA_P384_SHA384_FIXED_SIGNING,
            PublicKey::P384,
        );
        let pair = Ed25519KeyPair::generate().unwrap();
        let key = PublicKey::Ed25519(pair.public_key().as_ref().to_vec());
        all.push((Algorithm::EdDsa, key, pair.sign(MESSAGE).as_ref().to_vec()));
        all
    }

    #[test]
    fn a_signature_is_valid_only_with_its_algorithm_key_and_message() {
        let check = |algorithm, key, message, bytes| {
            is_valid(&Signature {
                algorithm,
                key,
                message,
                bytes,
            })
        };
        let all = signatures();
        assert_eq!(all.len(), Algorithm::ALL.len());
        let broken = [
            PublicKey::Rsa {
                modulus: Vec::new(),
                exponent: Vec::new(),
            },
            PublicKey::Rsa {
                modulus: vec![0xff; 128],
                exponent: vec![3],
            },
            PublicKey::P256(vec![4; 65]),
            PublicKey::P384(Vec::new()),
            PublicKey::Ed25519(vec![1; 31]),
        ];
        for (signed_with, signer, bytes) in &all {
            for (algorithm, name) in Algorithm::ALL {
                for key in all.iter().map(|(_, key, _)| key).chain(&broken) {
                    let expected = algorithm == *signed_with && key == signer;
                    assert_eq!(
                        check(algorithm, key, MESSAGE, bytes),
                        expected,
                        "{signed_with:?} as {name}"
                    );
                }
            }
            assert!(!check(*signed_with, signer, b"other", bytes));
            for cut in [0, bytes.len() - 1] {
                assert!(!check(*signed_with, signer, MESSAGE, &bytes[..cut]));
            }
        }
    }
}
