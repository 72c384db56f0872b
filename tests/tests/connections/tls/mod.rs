//! TLS of clients through the binary: who gets in, who is refused and why, and certificates that change under way. Exact texts
//! are held against nats-server in `tests/clients/python/test_tls.py`.

mod certificates;
mod ocsp;

use async_nats::{Client, ConnectOptions};
use natterjack_tests::{Authority, Outcome, RawConnection, Server, eventually, still_served};
use rcgen::{CertificateParams, DnType, Issuer, KeyPair};
use std::path::Path;
use std::time::Duration;
use tempfile::TempDir;

const LIMIT: Duration = Duration::from_secs(10);

/// A configuration whose certificates are in `folder`.
pub(crate) fn config(folder: &Path, more: &str) -> String {
    let file = |name: &str| folder.join(name).display().to_string();
    format!(
        "tls {{ cert_file: {:?}, key_file: {:?}, ca_file: {:?}\n{more} }}\n",
        file("server.pem"),
        file("server.key"),
        file("ca.pem")
    )
}

/// A client that trusts the authority in `folder` and shows the certificate `own`, if any.
pub(crate) async fn connect(server: &Server, folder: &Path, own: Option<&str>) -> Outcome<Client> {
    let mut options = ConnectOptions::new()
        .require_tls(true)
        .add_root_certificates(folder.join("ca.pem"));
    if let Some(own) = own {
        let file = |kind: &str| folder.join(format!("{own}.{kind}"));
        options = options.add_client_certificate(file("pem"), file("key"));
    }
    Ok(options.connect(server.url()).await?)
}

pub(crate) async fn logged(server: &Server, text: &str) -> Outcome {
    eventually(text, LIMIT, || async {
        Ok(server.log()?.contains(text).then_some(()))
    })
    .await
}

#[tokio::test]
async fn clients_need_tls() -> Outcome {
    let folder = TempDir::new()?;
    Authority::new("ca")?.equip(folder.path())?;
    let server = Server::with_config(&(config(folder.path(), "timeout: 1") + "debug: true")).await?;
    assert!(server.url().starts_with("tls://"), "{}", server.url());
    let client = connect(&server, folder.path(), None).await?;
    assert!(client.server_info().tls_required);
    still_served(&client).await?;
    // Larger than all buffers on the way.
    let payload = vec![7; 900_000];
    let mut inbox = client.subscribe("large").await?;
    for _ in 0..20 {
        client.publish("large", payload.clone().into()).await?;
    }
    for _ in 0..20 {
        let message = futures_util::StreamExt::next(&mut inbox).await.ok_or("closed")?;
        assert!(message.payload == payload);
    }

    let mut plain = RawConnection::connect(server.address(), "{}").await?;
    assert_eq!(plain.until_closed().await?, "");
    logged(
        &server,
        "TLS handshake error: tls: first record does not look like a TLS handshake",
    )
    .await?;
    let mut silent = RawConnection::open(server.address()).await?;
    assert_eq!(
        silent.until_closed().await?,
        "",
        "longer than the handshake may take"
    );
    logged(&server, "i/o timeout").await?;
    still_served(&client).await
}

#[tokio::test]
async fn clients_may_choose() -> Outcome {
    let folder = TempDir::new()?;
    Authority::new("ca")?.equip(folder.path())?;
    let server = Server::with_config(&(config(folder.path(), "") + "allow_non_tls: true")).await?;
    still_served(&connect(&server, folder.path(), None).await?).await?;
    still_served(&server.client().await?).await?;
    let greeting = RawConnection::greeting(server.address()).await?;
    assert!(
        greeting.contains("\"tls_available\":true") && !greeting.contains("tls_required"),
        "{greeting}"
    );
    Ok(())
}

#[tokio::test]
async fn certificates_identify_clients() -> Outcome {
    let folder = TempDir::new()?;
    let authority = Authority::new("ca")?;
    authority.equip(folder.path())?;
    authority.issue(folder.path(), "shop", &["shop.example", "shop@example.com"])?;
    authority.issue(folder.path(), "nobody", &["nobody.example"])?;
    let users = "accounts { S { users: [ {user: \"shop@example.com\"} ] }, T { users: [ {user: \"shop.example\"} ] } }";
    let server = Server::with_config(&(config(folder.path(), "verify_and_map: true") + users)).await?;
    let greeting = RawConnection::greeting(server.address()).await?;
    assert!(greeting.contains("\"tls_verify\":true"), "{greeting}");
    let client = connect(&server, folder.path(), Some("shop")).await?;
    let who = client.request("$SYS.REQ.USER.INFO", "".into()).await?;
    let who = String::from_utf8_lossy(&who.payload).into_owned();
    assert!(
        who.contains("\"account\":\"S\"") && who.contains("shop@example.com"),
        "{who}"
    );
    assert!(connect(&server, folder.path(), Some("nobody")).await.is_err());
    assert!(connect(&server, folder.path(), None).await.is_err());
    logged(
        &server,
        "TLS handshake error: tls: client didn't provide a certificate",
    )
    .await?;
    let log = server.log()?;
    assert!(
        !log.contains("nobody.example"),
        "what is in a certificate is not logged"
    );
    Ok(())
}

#[tokio::test]
async fn a_listed_client_is_no_authority() -> Outcome {
    let folder = TempDir::new()?;
    let file = |name: &str| folder.path().join(name);
    Authority::new("ca")?.equip(folder.path())?;
    let mut params = CertificateParams::new(["device".to_owned()])?;
    params.distinguished_name.push(DnType::CommonName, "device");
    let key = KeyPair::generate()?;
    std::fs::write(file("device.pem"), params.self_signed(&key)?.pem())?;
    std::fs::write(file("device.key"), key.serialize_pem())?;
    let (device, key) = (Issuer::new(params, key), KeyPair::generate()?);
    let admin = CertificateParams::new(["admin".to_owned()])?.signed_by(&key, &device)?;
    std::fs::write(file("admin.pem"), admin.pem())?;
    std::fs::write(file("admin.key"), key.serialize_pem())?;
    let tls = config(folder.path(), "verify: true").replace("ca.pem", "device.pem");
    let server = Server::with_config(&tls).await?;
    connect(&server, folder.path(), Some("device")).await?;
    assert!(connect(&server, folder.path(), Some("admin")).await.is_err());
    logged(&server, "its issuer is not an authority").await
}

#[tokio::test]
async fn new_certificates_disconnect_no_client() -> Outcome {
    let folder = TempDir::new()?;
    Authority::new("old")?.equip(folder.path())?;
    let config = config(folder.path(), "");
    let mut server = Server::with_config(&config).await?;
    let client = connect(&server, folder.path(), None).await?;
    let before = TempDir::new()?;
    std::fs::copy(folder.path().join("ca.pem"), before.path().join("ca.pem"))?;
    Authority::new("new")?.equip(folder.path())?;
    server.reload(&config).await?;
    still_served(&client).await?;
    still_served(&connect(&server, folder.path(), None).await?).await?;
    assert!(connect(&server, before.path(), None).await.is_err());

    // Half of a change is refused as a whole.
    Authority::new("third")?.issue(before.path(), "server", &["localhost"])?;
    std::fs::copy(before.path().join("server.key"), folder.path().join("server.key"))?;
    server.signal(rustix::process::Signal::HUP)?;
    logged(&server, "tls: private key does not match public key (").await?;
    still_served(&connect(&server, folder.path(), None).await?).await?;
    still_served(&client).await
}

#[tokio::test]
async fn wrong_files_are_named() -> Outcome {
    let folder = TempDir::new()?;
    let authority = Authority::new("ca")?;
    authority.equip(folder.path())?;
    authority.issue(folder.path(), "other", &["localhost"])?;
    let path = |name: &str| folder.path().join(name);
    let chain = [
        std::fs::read(path("other.pem"))?,
        std::fs::read(path("server.pem"))?,
    ]
    .concat();
    std::fs::write(path("chain.pem"), chain)?;
    std::fs::write(path("server.der"), [0x30, 0x82, 1, 2])?;
    let locked = "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAEC\n-----END ENCRYPTED PRIVATE KEY-----\n";
    std::fs::write(path("locked.key"), locked)?;
    for (cert, key, wanted) in [
        ("none.pem", "server.key", "none.pem: no such file or directory"),
        ("server.pem", "other.key", "other.key is not the key of "),
        (
            "chain.pem",
            "server.key",
            "server.key belongs to certificate 2 of ",
        ),
        ("server.der", "server.key", "server.der is in DER form"),
        ("server.pem", "locked.key", "locked.key is encrypted"),
        ("server.key", "server.pem", "PEM inputs may have been switched"),
    ] {
        let config = config(folder.path(), "")
            .replace("server.pem", "C")
            .replace("server.key", "K");
        let config = config
            .replace("/C\"", &format!("/{cert}\""))
            .replace("/K\"", &format!("/{key}\""));
        let error = Server::with_config(&config)
            .await
            .err()
            .ok_or("it started")?
            .to_string();
        let place = "server.conf:1:0: error parsing X509 certificate/key pair: ";
        assert!(
            error.contains(place) && error.contains(wanted),
            "{wanted}: {error}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn an_optional_certificate_must_be_valid() -> Outcome {
    let folder = TempDir::new()?;
    let authority = Authority::new("ca")?;
    authority.equip(folder.path())?;
    authority.issue(folder.path(), "known", &["known.example"])?;
    Authority::new("ca")?.issue(folder.path(), "forged", &["known.example"])?;
    let server = Server::with_config(&config(folder.path(), "verify: optional")).await?;
    for own in [None, Some("known")] {
        still_served(&connect(&server, folder.path(), own).await?).await?;
    }
    assert!(connect(&server, folder.path(), Some("forged")).await.is_err());
    Ok(())
}
