//! Kinds of certificates and keys, and files that change while the server runs. A leaf node and its hub show each other
//! their certificates, so each is loaded as a server's own and verified as a client's and as a dialled server's.

use std::path::Path;

use natterjack_tests::{Authority, Outcome, Server, still_served};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, GeneralSubtree, IsCa, Issuer, KeyPair,
    NameConstraints, date_time_ymd,
};
use tempfile::TempDir;

use crate::login::leafnodes::{connected, start_hub, start_leaf};
use crate::tls::{config, connect, logged};

const RELOADED: &str = "Reloaded changed TLS files";

/// A `tls` block with a certificate that `make.sh` has written.
fn sample(name: &str, more: &str) -> String {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/connections/tls/certificates");
    let own = format!("{folder}/{name}.pem");
    format!("tls {{ cert_file: {own:?}, key_file: {own:?}, ca_file: \"{folder}/ca.pem\"\n{more} }}")
}

async fn hub_and_leaf(of_hub: &str, of_leaf: &str) -> Outcome<(Server, Server)> {
    let (hub, port) = start_hub("", of_hub).await?;
    Ok((hub, start_leaf(port, of_leaf).await?))
}

#[tokio::test]
async fn usual_kinds_work_on_both_ends() -> Outcome {
    for (of_hub, of_leaf) in [
        ("p521", "version-1"),
        ("rsa-2560-e3", "p521"),
        ("no-public-part", "policies"),
        ("policies", "rsa-2560-e3"),
    ] {
        let (hub, _leaf) = hub_and_leaf(&sample(of_hub, "verify: true"), &sample(of_leaf, "")).await?;
        connected(&hub, 1)
            .await
            .map_err(|error| format!("{of_hub}, {of_leaf}: {error}"))?;
    }
    Ok(())
}

#[tokio::test]
async fn refusals_name_their_cause() -> Outcome {
    for (of_hub, cause) in [
        ("sha1", "insecure or unsupported algorithm"),
        ("version-1", "it has no subjectAltName"),
    ] {
        let (_hub, leaf) = hub_and_leaf(&sample(of_hub, ""), &sample("p521", "")).await?;
        logged(&leaf, cause).await?;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_certificate_waits_for_its_key() -> Outcome {
    let (used, old, new) = (TempDir::new()?, TempDir::new()?, TempDir::new()?);
    let copy = |from: &TempDir, name: &str| std::fs::copy(from.path().join(name), used.path().join(name));
    Authority::new("old")?.equip(old.path())?;
    Authority::new("new")?.equip(new.path())?;
    for name in ["ca.pem", "server.pem", "server.key"] {
        copy(&old, name)?;
    }
    let server = Server::with_config(&config(used.path(), "")).await?;
    let client = connect(&server, old.path(), None).await?;
    std::fs::write(
        server.dir().join("server.conf"),
        config(used.path(), "verify: true"),
    )?;

    copy(&new, "server.pem")?;
    logged(&server, "keeping the previous ones").await?;
    still_served(&connect(&server, old.path(), None).await?).await?;

    copy(&new, "server.key")?;
    logged(&server, RELOADED).await?;
    // Without a client certificate: the edit of the configuration was not applied.
    still_served(&connect(&server, new.path(), None).await?).await?;
    assert!(connect(&server, old.path(), None).await.is_err());
    assert_eq!(server.log()?.matches("keeping the previous ones").count(), 1);
    still_served(&client).await
}

#[tokio::test]
async fn an_expired_certificate_replaces_no_valid_one() -> Outcome {
    let folder = TempDir::new()?;
    Authority::new("ca")?.equip(folder.path())?;
    let server = Server::with_config(&config(folder.path(), "")).await?;
    let key = KeyPair::from_pem(&std::fs::read_to_string(folder.path().join("server.key"))?)?;
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()])?;
    params.not_after = date_time_ymd(2000, 1, 1);
    std::fs::write(folder.path().join("server.pem"), params.self_signed(&key)?.pem())?;
    logged(&server, "server.pem: certificate 1 has expired").await?;
    still_served(&connect(&server, folder.path(), None).await?).await
}

#[tokio::test]
async fn a_constrained_authority_names_no_user_outside_its_domain_component() -> Outcome {
    let folder = TempDir::new()?;
    let path = |name: &str| folder.path().join(name);
    let root = Authority::new("ca")?;
    root.equip(folder.path())?;
    let in_team = |common_name: Option<&str>| {
        let mut name = DistinguishedName::new();
        name.push(
            DnType::CustomDnType(vec![0, 9, 2342, 19_200_300, 100, 1, 25]),
            "team",
        );
        common_name
            .into_iter()
            .for_each(|text| name.push(DnType::CommonName, text));
        name
    };
    let (mut team, team_key) = (CertificateParams::default(), KeyPair::generate()?);
    team.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    team.name_constraints = Some(NameConstraints {
        permitted_subtrees: vec![GeneralSubtree::DirectoryName(in_team(None))],
        excluded_subtrees: Vec::new(),
    });
    std::fs::write(
        path("ca.pem"),
        root.pem().to_owned() + &team.self_signed(&team_key)?.pem(),
    )?;
    let users = r#"authorization { users: [{user: "CN=admin"}, {user: "CN=app,DC=team"}] }"#;
    let server = Server::with_config(&(config(folder.path(), "verify_and_map: true") + users)).await?;
    for (name, is_admitted) in [("app", true), ("admin", false)] {
        let (mut params, key) = (CertificateParams::default(), KeyPair::generate()?);
        params.distinguished_name = in_team(Some(name));
        let certificate = params.signed_by(&key, &Issuer::from_params(&team, &team_key))?;
        std::fs::write(path("client.pem"), certificate.pem())?;
        std::fs::write(path("client.key"), key.serialize_pem())?;
        let client = connect(&server, folder.path(), Some("client")).await;
        assert_eq!(client.is_ok(), is_admitted, "{name}: {client:?}");
    }
    Ok(())
}

/// Points `link` to `target` in one step, as Kubernetes does with a secret.
fn swap(link: &Path, target: &Path) -> Outcome {
    let next = link.with_extension("next");
    std::os::unix::fs::symlink(target, &next)?;
    Ok(std::fs::rename(next, link)?)
}

#[tokio::test]
async fn a_swapped_symlink_renews_a_listener_and_a_remote() -> Outcome {
    let folder = TempDir::new()?;
    let path = |name: &str| folder.path().join(name);
    for name in ["first", "second", "common"] {
        std::fs::create_dir(path(name))?;
        Authority::new(name)?.equip(&path(name))?;
    }
    swap(&path("hub"), &path("first"))?;
    swap(&path("leaf"), &path("second"))?;
    let (hub, leaf) = hub_and_leaf(&config(&path("hub"), "verify: true"), &config(&path("leaf"), "")).await?;
    logged(&leaf, "certificate signed by unknown authority").await?;
    swap(&path("hub"), &path("common"))?;
    swap(&path("leaf"), &path("common"))?;
    connected(&hub, 1).await.map(drop)
}
