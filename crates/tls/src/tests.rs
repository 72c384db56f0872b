//! Tests of the trust rules, each for clients and for servers, at a fixed time.

use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DnType, ExtendedKeyUsagePurpose, GeneralSubtree,
    IsCa, Issuer, KeyPair, KeyUsagePurpose, NameConstraints, SanType, date_time_ymd,
};
use rustls::client::danger::ServerCertVerifier as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier as _;
use rustls::{CertificateError, Error};

use crate::{Purpose, Refusal, Verifier};

/// A day in 2030.
const NOW: UnixTime = UnixTime::since_unix_epoch(Duration::from_secs(1_900_000_000));
const HOST: &str = "a.example";

type Edit = fn(&mut CertificateParams);

struct Certificate {
    der: CertificateDer<'static>,
    params: CertificateParams,
    key: KeyPair,
}

impl Certificate {
    /// Signed by `issuer`, or self-signed.
    fn sign(params: CertificateParams, key: KeyPair, issuer: Option<&Self>) -> Self {
        let signed = match issuer {
            Some(issuer) => params.signed_by(&key, &Issuer::from_params(&issuer.params, &issuer.key)),
            None => params.self_signed(&key),
        };
        let der = signed.unwrap().der().clone();
        Self { der, params, key }
    }

    fn authority(name: &str, issuer: Option<&Self>, edit: Edit) -> Self {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        edit(&mut params);
        Self::sign(params, KeyPair::generate().unwrap(), issuer)
    }

    fn peer(issuer: Option<&Self>, edit: Edit) -> Self {
        let mut params = CertificateParams::new([HOST.to_owned()]).unwrap();
        edit(&mut params);
        Self::sign(params, KeyPair::generate().unwrap(), issuer)
    }

    /// Another certificate for the same name and key.
    fn reissue(&self, issuer: Option<&Self>, edit: Edit) -> Self {
        let mut params = self.params.clone();
        edit(&mut params);
        Self::sign(
            params,
            KeyPair::try_from(self.key.serialize_der()).unwrap(),
            issuer,
        )
    }
}

fn plain(_: &mut CertificateParams) {}

fn expired(params: &mut CertificateParams) {
    params.not_after = date_time_ymd(2029, 1, 1);
}

fn for_mail(params: &mut CertificateParams) {
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::EmailProtection];
}

fn constrain(params: &mut CertificateParams, permitted: &[GeneralSubtree], excluded: &[GeneralSubtree]) {
    params.name_constraints = Some(NameConstraints {
        permitted_subtrees: permitted.to_vec(),
        excluded_subtrees: excluded.to_vec(),
    });
}

fn dns(name: &str) -> [GeneralSubtree; 1] {
    [GeneralSubtree::DnsName(name.into())]
}

fn verifier(trusted: &[&Certificate]) -> Verifier {
    let mut verifier = Verifier::new(&rustls::crypto::aws_lc_rs::default_provider());
    for certificate in trusted {
        verifier.trust(certificate.der.clone()).unwrap();
    }
    verifier
}

fn text(error: impl Into<CertificateError>) -> String {
    Error::from(error.into()).to_string()
}

/// Verifies the `presented` chain as a client's and as a server's, and asserts that the results agree.
fn verdict(trusted: &[&Certificate], presented: &[&Certificate]) -> Result<(), String> {
    let verifier = verifier(trusted);
    let presented: Vec<_> = presented.iter().map(|one| one.der.clone()).collect();
    let name = ServerName::try_from(HOST).unwrap();
    let client = verifier.verify_client_cert(&presented[0], &presented[1..], NOW);
    let server = verifier.verify_server_cert(&presented[0], &presented[1..], &name, &[], NOW);
    let client = client.map(drop).map_err(|error| error.to_string());
    assert_eq!(client, server.map(drop).map_err(|error| error.to_string()));
    client
}

#[test]
fn issuer_constraints_are_enforced() {
    let cases: [(Edit, Option<Refusal>); 14] = [
        (plain, None),
        (|p| p.key_usages = vec![KeyUsagePurpose::KeyCertSign], None),
        (
            |p| p.extended_key_usages = vec![ExtendedKeyUsagePurpose::Any],
            None,
        ),
        (|p| p.is_ca = IsCa::Ca(BasicConstraints::Constrained(0)), None),
        (|p| constrain(p, &dns("example"), &[]), None),
        (
            |p| p.is_ca = IsCa::ExplicitNoCa,
            Some(Refusal::IssuerNotAuthority),
        ),
        (|p| p.is_ca = IsCa::NoCa, Some(Refusal::IssuerNotAuthority)),
        (
            |p| p.key_usages = vec![KeyUsagePurpose::CrlSign],
            Some(Refusal::IssuerMayNotSign),
        ),
        (
            |p| constrain(p, &dns("other"), &[]),
            Some(Refusal::NameNotPermitted),
        ),
        (
            |p| constrain(p, &[], &dns("example")),
            Some(Refusal::NameNotPermitted),
        ),
        (
            |p| {
                let mut extension = CustomExtension::from_oid_content(&[1, 2, 3, 4], vec![5, 0]);
                extension.set_criticality(true);
                p.custom_extensions.push(extension);
            },
            Some(Refusal::CriticalExtension),
        ),
        (expired, Some(Refusal::RootExpired)),
        (
            |p| p.not_before = date_time_ymd(2031, 1, 1),
            Some(Refusal::RootExpired),
        ),
        (for_mail, Some(Refusal::RootPurpose)),
    ];
    let root = Certificate::authority("root", None, plain);
    for (at, (edit, refusal)) in cases.into_iter().enumerate() {
        let issuer = Certificate::authority("issuer", Some(&root), edit);
        let peer = Certificate::peer(Some(&issuer), plain);
        let expected = refusal.map_or(Ok(()), |refusal| Err(text(refusal)));
        assert_eq!(verdict(&[&issuer], &[&peer]), expected, "{at}");
        assert_eq!(
            verdict(&[&issuer], &[&peer, &issuer]).is_ok(),
            expected.is_ok(),
            "{at}"
        );
        let as_intermediate = verdict(&[&root], &[&peer, &issuer]);
        match refusal {
            Some(Refusal::RootExpired | Refusal::RootPurpose) => assert!(as_intermediate.is_err(), "{at}"),
            _ => assert_eq!(as_intermediate, expected, "{at}"),
        }
    }
}

#[test]
fn a_root_may_constrain_mail_addresses_beside_hosts() {
    let root = Certificate::authority("root", None, |p| {
        let permitted = [
            GeneralSubtree::Rfc822Name("example".into()),
            GeneralSubtree::DnsName("example".into()),
        ];
        constrain(
            p,
            &permitted,
            &[GeneralSubtree::Rfc822Name("admin@example".into())],
        );
    });
    let with = |name: SanType| {
        let mut params = CertificateParams::new([HOST.to_owned()]).unwrap();
        params.subject_alt_names.push(name);
        verdict(
            &[&root],
            &[&Certificate::sign(
                params,
                KeyPair::generate().unwrap(),
                Some(&root),
            )],
        )
    };
    let email = |address: &str| SanType::Rfc822Name(address.try_into().unwrap());
    assert_eq!(with(email("shop@example")), Ok(()));
    for name in [
        email("admin@example"),
        email("shop@other"),
        SanType::DnsName("other".try_into().unwrap()),
    ] {
        assert_eq!(with(name), Err(text(Refusal::NameNotPermitted)));
    }
}

#[test]
fn the_path_length_of_a_root_is_enforced() {
    let root = Certificate::authority("root", None, |p| {
        p.is_ca = IsCa::Ca(BasicConstraints::Constrained(1))
    });
    let first = Certificate::authority("first", Some(&root), plain);
    let second = Certificate::authority("second", Some(&first), plain);
    let shallow = Certificate::peer(Some(&first), plain);
    let deep = Certificate::peer(Some(&second), plain);
    assert_eq!(verdict(&[&root], &[&shallow, &first]), Ok(()));
    assert_eq!(
        verdict(&[&root], &[&deep, &second, &first]),
        Err(text(Refusal::PathTooLong))
    );
}

#[test]
fn a_listed_peer_is_accepted_while_it_is_valid() {
    let unknown = Certificate::authority("unknown", None, plain);
    for issuer in [None, Some(&unknown)] {
        let alone = |edit| {
            let peer = Certificate::peer(issuer, edit);
            verdict(&[&peer], &[&peer])
        };
        assert_eq!(alone(plain), Ok(()));
        assert_eq!(
            alone(|p| p.is_ca = IsCa::Ca(BasicConstraints::Unconstrained)),
            Ok(())
        );
        assert_eq!(alone(expired), Err(text(CertificateError::Expired)));
        assert_eq!(alone(for_mail), Err(text(CertificateError::InvalidPurpose)));
    }
}

#[test]
fn a_listed_peer_cannot_rename_itself() {
    let listed = Certificate::peer(None, plain);
    let renamed = listed.reissue(None, |p| {
        p.subject_alt_names
            .push(SanType::DnsName("admin".try_into().unwrap()));
    });
    assert_eq!(
        verdict(&[&listed], &[&renamed]),
        Err(text(Refusal::IssuerNotAuthority))
    );
    let other = ServerName::try_from("b.example").unwrap();
    let verdict = verifier(&[&listed]).verify_server_cert(&listed.der, &[], &other, &[], NOW);
    assert!(matches!(
        verdict,
        Err(Error::InvalidCertificate(
            CertificateError::NotValidForNameContext { .. }
        ))
    ));
}

#[test]
fn a_root_for_servers_admits_no_clients() {
    let root = Certificate::authority("root", None, |p| {
        p.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    });
    let (peer, verifier) = (Certificate::peer(Some(&root), plain), verifier(&[&root]));
    assert!(verifier.chain(&peer.der, &[], Purpose::Server, NOW).is_ok());
    let refused = verifier.chain(&peer.der, &[], Purpose::Client, NOW).unwrap_err();
    assert_eq!(refused.to_string(), text(Refusal::RootPurpose));
}

#[test]
fn one_good_chain_is_enough() {
    let renewed = Certificate::authority("root", None, plain);
    let old = renewed.reissue(None, expired);
    let peer = Certificate::peer(Some(&renewed), plain);
    assert_eq!(verdict(&[&old, &renewed], &[&peer]), Ok(()));
    assert_eq!(verdict(&[&renewed, &old], &[&peer]), Ok(()));

    let other = Certificate::authority("other", None, plain);
    let cross_signed = renewed.reissue(Some(&other), plain);
    let useless = renewed.reissue(Some(&other), |p| p.key_usages = vec![KeyUsagePurpose::CrlSign]);
    let presented = [useless.der, cross_signed.der.clone()];
    let chain = verifier(&[&old, &other]).chain(&peer.der, &presented, Purpose::Client, NOW);
    assert_eq!(chain.unwrap(), [peer.der, cross_signed.der, other.der]);
}

#[test]
fn a_ca_with_the_same_name_is_unknown_and_does_not_mask_errors() {
    let root = Certificate::authority("root", None, expired);
    let same_name = Certificate::authority("root", None, plain);
    let peer = Certificate::peer(Some(&root), plain);
    assert_eq!(
        verdict(&[&same_name], &[&peer]),
        Err(text(CertificateError::UnknownIssuer))
    );
    assert_eq!(
        verdict(&[&same_name, &root], &[&peer]),
        Err(text(Refusal::RootExpired))
    );
}

#[test]
fn a_root_of_version_1_is_an_authority() {
    // Made by OpenSSL: rcgen writes version 3 only.
    let root = CertificateDer::from_slice(include_bytes!("samples/v1-root.der"));
    let peer = CertificateDer::from_slice(include_bytes!("samples/v1-issued.der"));
    let mut verifier = verifier(&[]);
    verifier.trust(root.clone()).unwrap();
    assert_eq!(
        verifier.chain(&peer, &[], Purpose::Client, NOW).unwrap(),
        [peer, root]
    );
}

#[test]
fn hosts_match_by_whole_labels() {
    for (pattern, host, is_match) in [
        ("*.nats-headless", "nats-0.NATS-headless", true),
        ("*.nats-headless", "nats-0.nats-headless.", true),
        ("*.nats-headless", "nats-headless", false),
        ("*.nats-headless", "a.b.nats-headless", false),
        ("*", "nats", false),
        ("n*.example", "n1.example", false),
        ("n.1", "n.1", true),
        ("n.1", "n.2", false),
        ("n", "n.invalid", false),
        ("127.0.0.1", "127.0.0.1", true),
        ("127.0.0.1", "127.0.0.2", false),
        ("*.0.0.1", "127.0.0.1", false),
    ] {
        let params = CertificateParams::new([pattern.to_owned()]).unwrap();
        let peer = Certificate::sign(params, KeyPair::generate().unwrap(), None);
        let verdict = crate::verify_host(&peer.der, &crate::server_name(host).unwrap());
        assert_eq!(verdict.is_ok(), is_match, "{pattern} {host}");
    }
}

#[test]
fn long_chains_are_accepted_up_to_a_bound() {
    let mut chain = vec![Certificate::authority("root", None, plain)];
    for length in 1..=100 {
        chain.push(Certificate::authority(&length.to_string(), chain.last(), plain));
    }
    for (length, expected) in [(12, Ok(())), (100, Err(text(Refusal::TooComplex)))] {
        let peer = Certificate::peer(Some(&chain[length]), plain);
        let presented: Vec<_> = [&peer].into_iter().chain(&chain[1..]).collect();
        assert_eq!(verdict(&[&chain[0]], &presented), expected);
    }
}

#[test]
fn a_peer_must_be_valid_unmodified_and_not_a_ca() {
    let root = Certificate::authority("root", None, plain);
    let refusal = |edit| verdict(&[&root], &[&Certificate::peer(Some(&root), edit)]).unwrap_err();
    assert_eq!(refusal(expired), text(CertificateError::Expired));
    assert_eq!(refusal(for_mail), text(CertificateError::InvalidPurpose));
    assert_eq!(
        refusal(|p| p.is_ca = IsCa::Ca(BasicConstraints::Unconstrained)),
        text(Refusal::PeerIsAuthority)
    );
    let (peer, verifier) = (Certificate::peer(Some(&root), plain), verifier(&[&root]));
    let signed = crate::der::elements(&peer.der).unwrap()[0].encoded.len();
    for at in (4..4 + signed).chain([peer.der.len() - 1]) {
        let mut changed = peer.der.to_vec();
        changed[at] ^= 1;
        assert!(
            verifier
                .chain(&changed.into(), &[], Purpose::Client, NOW)
                .is_err(),
            "{at}"
        );
    }
}

#[test]
fn an_intermediate_may_constrain_subjects() {
    let root = Certificate::authority("root", None, plain);
    let issuer = Certificate::authority("issuer", Some(&root), |p| {
        let mut name = rcgen::DistinguishedName::new();
        name.push(DnType::CommonName, "Shop");
        constrain(p, &[GeneralSubtree::DirectoryName(name)], &[]);
    });
    let with = |edit| verdict(&[&root], &[&Certificate::peer(Some(&issuer), edit), &issuer]);
    assert_eq!(
        with(|p| p.distinguished_name.push(DnType::CommonName, "shop")),
        Ok(())
    );
    assert!(with(plain).is_err());
}

fn critical(params: &mut CertificateParams, arc: u64, content: &[u8]) {
    let mut extension = CustomExtension::from_oid_content(&[2, 5, 29, arc], content.to_vec());
    extension.set_criticality(true);
    params.custom_extensions.push(extension);
}

#[test]
fn policies_matter_only_where_one_is_required() {
    fn policy(params: &mut CertificateParams, number: u8) {
        critical(params, 32, &[0x30, 6, 0x30, 4, 6, 2, 0x2a, number]);
    }
    let root = Certificate::authority("root", None, plain);
    let lax = Certificate::authority("lax", Some(&root), |p| critical(p, 54, &[2, 1, 0]));
    let strict = Certificate::authority("strict", Some(&root), |p| {
        policy(p, 1);
        critical(p, 36, &[0x30, 3, 0x80, 1, 0]);
    });
    let with = |issuer, edit| verdict(&[&root], &[&Certificate::peer(Some(issuer), edit), issuer]);
    assert_eq!(with(&lax, |p| policy(p, 2)), Ok(()));
    assert_eq!(with(&strict, |p| policy(p, 1)), Ok(()));
    assert_eq!(with(&strict, |p| policy(p, 2)), Err(text(Refusal::Policy)));
    assert_eq!(with(&strict, plain), Err(text(Refusal::Policy)));
}

#[test]
fn malformed_name_constraints_reject_everything() {
    let root = Certificate::authority("root", None, |p| critical(p, 30, &[0x30, 4, 0xa0, 2, 5, 0]));
    assert!(verdict(&[&root], &[&Certificate::peer(Some(&root), plain)]).is_err());
}

#[test]
fn old_string_types_are_decoded() {
    assert_eq!(crate::attribute_text(20, b"M\xfcller").unwrap(), "Müller");
    assert_eq!(crate::attribute_text(30, b"\0M\0\xfc").unwrap(), "Mü");
    assert_eq!(crate::attribute_text(30, b"\0M\0"), None);
}
