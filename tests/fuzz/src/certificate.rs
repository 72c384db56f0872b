//! The target for certificate chains. Every signature counts as valid, so that mutated certificates reach the checks
//! of names, constraints and policies.

use std::sync::LazyLock;
use std::time::Duration;

use natterjack_tls::{Purpose, Verifier, server_name, verify_host};
use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DnType, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, NameConstraints, SanType,
};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm, UnixTime,
};

use crate::seeds::{self, Seeds};

/// A day in 2030.
const NOW: UnixTime = UnixTime::since_unix_epoch(Duration::from_secs(1_900_000_000));
const HOST: &str = "a.example";

#[derive(Debug)]
struct AlwaysValid(&'static dyn SignatureVerificationAlgorithm);

impl SignatureVerificationAlgorithm for AlwaysValid {
    fn verify_signature(&self, _: &[u8], _: &[u8], _: &[u8]) -> Result<(), InvalidSignature> {
        Ok(())
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.0.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.0.signature_alg_id()
    }
}

static PROVIDER: LazyLock<CryptoProvider> = LazyLock::new(|| {
    let mut provider = rustls::crypto::aws_lc_rs::default_provider();
    let all = &mut provider.signature_verification_algorithms.all;
    let lenient = all
        .iter()
        .map(|real| &*Box::leak(Box::new(AlwaysValid(*real))) as _);
    *all = lenient.collect::<Vec<_>>().leak();
    provider
});

/// Splits `input` into the peer's certificate, intermediates and a root, by the two-byte lengths of DER.
fn split(mut input: &[u8]) -> Vec<CertificateDer<'static>> {
    let mut certificates = Vec::new();
    while let [0x30, 0x82, high, low, ..] = *input
        && let Some(der) = input.split_off(..4 + usize::from(u16::from_be_bytes([high, low])))
    {
        certificates.push(der.to_vec().into());
    }
    certificates.extend((!input.is_empty()).then(|| input.to_vec().into()));
    certificates
}

/// Returns whether the chain in `input` is accepted for a server.
pub(crate) fn verify(input: &[u8]) -> bool {
    let certificates = split(input);
    let (Some((peer, others)), Some(root)) = (certificates.split_first(), certificates.last()) else {
        return false;
    };
    let mut verifier = Verifier::new(&PROVIDER);
    let _unused = verifier.trust(root.clone());
    for host in [HOST, "10.0.0.1"].into_iter().filter_map(server_name) {
        let _unused = verify_host(peer, &host);
    }
    let _unused = verifier.chain(peer, others, Purpose::Client, NOW);
    verifier.chain(peer, others, Purpose::Server, NOW).is_ok()
}

pub(crate) fn chain(input: &[u8]) {
    verify(input);
}

pub(crate) fn seeds(seeds: &mut Seeds) {
    const FOLDER: &str = "tests/tests/connections/tls/certificates";
    let ders = |pem: &[u8]| -> Vec<u8> {
        CertificateDer::pem_slice_iter(pem)
            .flatten()
            .flat_map(|der| der.to_vec())
            .collect()
    };
    let root = ders(&seeds::files(FOLDER, "/ca.pem").concat());
    for pem in seeds::files(FOLDER, ".pem") {
        seeds.add([ders(&pem), root.clone()].concat());
    }
    seeds.add(
        ["v1-issued.der", "v1-root.der"]
            .map(|name| seeds::files("crates/tls/src", name).concat())
            .concat(),
    );
    seeds.add_files("crates/net/src/ocsp/samples", ".der");
    seeds.add(constrained_chain().expect("the parameters are valid"));
}

/// A valid chain of three, with name constraints.
pub(crate) fn constrained_chain() -> Result<Vec<u8>, rcgen::Error> {
    let key = KeyPair::generate()?;
    let mut peer = CertificateParams::new([HOST, "*.a.example", "10.0.0.1"].map(String::from))?;
    peer.subject_alt_names
        .push(SanType::Rfc822Name("x@a.example".try_into()?));
    peer.subject_alt_names
        .push(SanType::URI("spiffe://a.example/x".try_into()?));
    peer.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    let [middle, root] = ["middle", "root"].map(|name| {
        let mut authority = CertificateParams::default();
        authority.distinguished_name.push(DnType::CommonName, name);
        authority.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
        authority.key_usages.push(KeyUsagePurpose::KeyCertSign);
        authority.name_constraints = Some(NameConstraints {
            permitted_subtrees: vec![
                GeneralSubtree::DnsName(HOST.to_owned()),
                GeneralSubtree::Rfc822Name(HOST.to_owned()),
                GeneralSubtree::IpAddress(CidrSubnet::from_v4_prefix([10, 0, 0, 0], 8)),
            ],
            excluded_subtrees: vec![GeneralSubtree::DnsName("b.example".to_owned())],
        });
        authority
    });
    let chain = [
        peer.signed_by(&key, &Issuer::from_params(&middle, &key))?,
        middle.signed_by(&key, &Issuer::from_params(&root, &key))?,
        root.self_signed(&key)?,
    ];
    Ok(chain
        .iter()
        .flat_map(|certificate| certificate.der().to_vec())
        .collect())
}
