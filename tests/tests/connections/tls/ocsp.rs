//! The status of certificates by OCSP, through the binary: the server shows that of its own, and refuses revoked ones of others.

use async_nats::{Client, ConnectOptions};
use futures_util::StreamExt as _;
use natterjack_tests::{
    Authority, Certified, Finished, Options, Outcome, Responder, Server, eventually, finish, free_ports,
    server_binary, settled, still_served, within,
};
use serde_json::Value;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::crypto::aws_lc_rs::default_provider;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};

const LIMIT: Duration = Duration::from_secs(10);
const DAY_S: u64 = 86_400;

/// The `tls` block for the certificate `own` in `folder`.
fn tls(folder: &Path, own: &str, more: &str) -> String {
    let file = |name: String| folder.join(name).display().to_string();
    format!(
        "tls {{ cert_file: {:?}, key_file: {:?}, ca_file: {:?}\n{more} }}\n",
        file(format!("{own}.pem")),
        file(format!("{own}.key")),
        file("ca.pem".into())
    )
}

async fn connect(server: &Server, folder: &Path, own: &str, user: Option<&str>) -> Outcome<Client> {
    let file = |kind: &str| folder.join(format!("{own}.{kind}"));
    let mut options = ConnectOptions::new()
        .require_tls(true)
        .add_root_certificates(folder.join("ca.pem"))
        .add_client_certificate(file("pem"), file("key"));
    if let Some(user) = user {
        options = options.user_and_password(user.into(), user.into());
    }
    Ok(options.connect(server.url()).await?)
}

/// Logs in as the user `s`, with the certificate `own`.
async fn enter(server: &Server, folder: &Path, own: &str) -> Outcome<Client> {
    connect(server, folder, own, Some("s")).await
}

async fn logged(server: &Server, text: &str) -> Outcome {
    let limit = LIMIT;
    eventually(text, limit, || async {
        Ok(server.log()?.contains(text).then_some(()))
    })
    .await
}

/// Accepts every server, and keeps the status that it shows.
#[derive(Debug, Default)]
struct Witness(Mutex<Vec<u8>>);

impl ServerCertVerifier for Witness {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        status: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = status.to_vec();
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        default_provider()
            .signature_verification_algorithms
            .supported_schemes()
    }
}

/// The status that the server shows in a handshake.
async fn staple(server: &Server) -> Outcome<Vec<u8>> {
    let witness = Arc::new(Witness::default());
    let config = ClientConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::clone(&witness) as _)
        .with_no_client_auth();
    let stream = TcpStream::connect(server.address()).await?;
    let name = ServerName::try_from("localhost")?;
    TlsConnector::from(Arc::new(config)).connect(name, stream).await?;
    let status = witness.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
    Ok(status)
}

/// Runs a server that is to refuse its configuration.
async fn refused(config: &str) -> Outcome<Finished> {
    let folder = TempDir::new()?;
    let path = folder.path().join("server.conf");
    std::fs::write(&path, config)?;
    let path = path.display().to_string();
    finish(&server_binary()?, &["-a", "127.0.0.1", "-p", "-1", "-c", &path]).await
}

#[tokio::test]
async fn certificates_that_ask_for_it_are_shown_with_their_status() -> Outcome {
    let folder = TempDir::new()?;
    let authority = Authority::new("ca")?;
    authority.equip(folder.path())?;
    let responder = Responder::start(&authority, DAY_S).await?;
    authority.issue_revocable(folder.path(), "must", responder.url(), true)?;
    authority.issue_revocable(folder.path(), "may", responder.url(), false)?;
    let first = "handshake_first: true";
    let config = tls(folder.path(), "must", first);
    let mut server = Server::with_config(&config).await?;
    let status = staple(&server).await?;
    assert!(!status.is_empty());
    logged(&server, "OCSP Stapling enabled for Client connections").await?;

    // A reload takes another certificate, whose status nobody asked for so far.
    server.reload(&tls(folder.path(), "may", first)).await?;
    assert_eq!(staple(&server).await?, b"");
    assert_eq!(responder.questions(), 1);
    server
        .reload(&(tls(folder.path(), "may", first) + "ocsp { mode: always }"))
        .await?;
    let other = staple(&server).await?;
    assert!(!other.is_empty() && other != status);
    server.reload(&(config.clone() + "ocsp: false")).await?;
    assert_eq!(staple(&server).await?, b"");
    logged(&server, "has MustStaple but OCSP is disabled").await?;

    // The status is on disk, so nobody need be asked.
    drop(responder);
    server.reload(&config).await?;
    assert_eq!(staple(&server).await?, status);
    Ok(())
}

#[tokio::test]
async fn servers_end_when_their_certificate_is_revoked() -> Outcome {
    let folder = TempDir::new()?;
    let authority = Authority::new("ca")?;
    authority.equip(folder.path())?;
    let responder = Responder::start(&authority, 2).await?;
    authority.issue_revocable(folder.path(), "own", responder.url(), true)?;
    let config = |mode: &str| tls(folder.path(), "own", "") + &format!("ocsp {{ mode: {mode} }}");
    let mut strict = Server::with_config(&config("must")).await?;
    let lenient = Server::with_config(&config("auto")).await?;
    responder.set("own", Certified::Revoked);
    strict.ended(LIMIT).await?;
    let text = "Received OCSP status for Client certificate";
    let log = strict.log()?;
    assert!(
        log.contains(text) && log.contains("revoked") && log.contains("Server Exiting"),
        "{log}"
    );
    logged(&lenient, "': revoked").await?;

    let text = refused(&config("always")).await?.stderr;
    assert!(
        text.starts_with("nats-server: found existing OCSP status for certificate at"),
        "{text}"
    );
    let nobody = responder.url().to_owned();
    drop(responder);
    let text = refused(&config("auto")).await?.stderr;
    let wanted = "nats-server: bad OCSP status update for certificate at";
    assert!(text.starts_with(wanted) && text.contains(&nobody), "{text}");
    Ok(())
}

#[tokio::test]
async fn clients_with_revoked_certificates_stay_out() -> Outcome {
    let folder = TempDir::new()?;
    let authority = Authority::new("ca")?;
    authority.equip(folder.path())?;
    let responder = Responder::start(&authority, DAY_S).await?;
    for name in ["good", "revoked", "strange"] {
        authority.issue_revocable(folder.path(), name, responder.url(), false)?;
    }
    responder.set("revoked", Certified::Revoked);
    responder.set("strange", Certified::Unknown);
    let cache = folder.path().join("cache");
    let rest = format!(
        "http_port: -1, system_account: S, accounts {{ S {{ users: [ {{user: s, password: s}} ] }} }}\nocsp_cache {{ local_store: {cache:?} }}"
    );
    let config = |peer: &str| {
        tls(
            folder.path(),
            "server",
            &format!("verify: true, ocsp_peer: {peer}"),
        ) + &rest
    };
    let mut server = Server::with_config(&config("true")).await?;
    let good = enter(&server, folder.path(), "good").await?;
    let mut events = good.subscribe("$SYS.SERVER.*.OCSP.PEER.>").await?;
    still_served(&good).await?;
    let refusal = format!("{:?}", enter(&server, folder.path(), "revoked").await.err());
    assert!(refusal.contains("BadCertificate"), "{refusal}");
    let link = events.next().await.ok_or("closed")?;
    let peer = events.next().await.ok_or("closed")?;
    assert!(link.subject.ends_with("LINK.INVALID") && peer.subject.ends_with("CONN.REJECT"));
    let (link, peer): (Value, Value) = (
        serde_json::from_slice(&link.payload)?,
        serde_json::from_slice(&peer.payload)?,
    );
    assert_eq!(link["reason"], "Invalid OCSP response status: revoked");
    assert_eq!(link["link"], link["peer"]);
    assert_eq!(
        (&peer["kind"], &peer["reason"]),
        (&"Client".into(), &"client not OCSP valid".into())
    );
    assert_eq!(peer["peer"]["subject"], "CN=revoked");
    logged(&server, "TLS handshake error: client not OCSP valid").await?;
    assert!(enter(&server, folder.path(), "strange").await.is_err());
    // A certificate that names no responder.
    still_served(&enter(&server, folder.path(), "server").await?).await?;

    let questions = responder.questions();
    still_served(&enter(&server, folder.path(), "good").await?).await?;
    assert_eq!(responder.questions(), questions, "the answer was known");
    let page = server.page("/varz").await?;
    for wanted in [
        "\"tls_ocsp_peer_verify\": true",
        "\"cached_responses\": 3",
        "\"cached_revoked_responses\": 1",
    ] {
        assert!(page.contains(wanted), "{page}");
    }
    server
        .reload(&config("{ verify: true, unknown_is_good: true }"))
        .await?;
    still_served(&enter(&server, folder.path(), "strange").await?).await?;
    assert!(enter(&server, folder.path(), "revoked").await.is_err());
    server
        .reload(&config("{ verify: true, warn_only: true }"))
        .await?;
    still_served(&enter(&server, folder.path(), "revoked").await?).await?;
    server.terminate().await?;
    let text = std::fs::read_to_string(cache.join("cache.json"))?;
    assert!(text.contains("\"subject\": \"CN=revoked\""), "{text}");
    Ok(())
}

#[tokio::test]
async fn silent_responders_keep_clients_out_unless_configured_otherwise() -> Outcome {
    let folder = TempDir::new()?;
    let authority = Authority::new("ca")?;
    authority.equip(folder.path())?;
    // It accepts connections and never answers.
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}", silent.local_addr()?);
    authority.issue_revocable(folder.path(), "own", &url, false)?;
    let config = |more: &str| {
        let peer = format!("verify: true, ocsp_peer {{ verify: true, ca_timeout: 0.2, {more} }}");
        tls(folder.path(), "server", &peer) + "ocsp_cache: false, http_port: -1"
    };
    let mut server = Server::with_config(&config("")).await?;
    let varz = server.page("/varz").await?;
    assert!(
        varz.contains("tls_ocsp_peer_verify") && !varz.contains("ocsp_peer_cache"),
        "{varz}"
    );
    assert!(connect(&server, folder.path(), "own", None).await.is_err());
    logged(
        &server,
        "Attempt to obtain OCSP response from CA responder for [CN=own] failed",
    )
    .await?;
    server.reload(&config("allow_when_ca_unreachable: true")).await?;
    still_served(&connect(&server, folder.path(), "own", None).await?).await?;
    let text = refused(&tls(folder.path(), "server", "ocsp_peer: true"))
        .await?
        .stderr;
    assert!(
        text.contains("requires TLS verify (mTLS) to be enabled"),
        "{text}"
    );
    Ok(())
}

#[tokio::test]
async fn revoked_servers_stay_out_of_the_cluster() -> Outcome {
    let folder = TempDir::new()?;
    let authority = Authority::new("ca")?;
    authority.equip(folder.path())?;
    let responder = Responder::start(&authority, DAY_S).await?;
    for name in ["a", "b", "lost"] {
        authority.issue_revocable(folder.path(), name, responder.url(), true)?;
    }
    let ports = free_ports(3)?;
    let config = |at: usize, own: &str| {
        let (own, port, first) = (tls(folder.path(), own, ""), ports[at], ports[0]);
        format!(
            "cluster {{ name: C, listen: \"127.0.0.1:{port}\", routes: [ \"nats://127.0.0.1:{first}\" ]\n{own} }}"
        )
    };
    let start = |at, own| {
        let options = Options {
            config: Some(config(at, own)),
            // Without JetStream, which would want to lead.
            bare: true,
            ..Options::default()
        };
        Server::launch(options)
    };
    let first = start(0, "a").await?;
    let second = start(1, "b").await?;
    let (here, there) = (first.client().await?, second.client().await?);
    let mut heard = here.subscribe("x").await?;
    settled(&here).await?;
    within("a message crosses", LIMIT, async {
        loop {
            there.publish("x", "".into()).await?;
            there.flush().await?;
            let soon = tokio::time::timeout(Duration::from_millis(50), heard.next()).await;
            if soon.is_ok() {
                return Ok(());
            }
        }
    })
    .await?;
    responder.set("lost", Certified::Revoked);
    let _lost = start(2, "lost").await?;
    logged(&first, "TLS route handshake error: client not OCSP valid").await?;
    Ok(())
}

#[tokio::test]
async fn responders_are_reached_through_a_proxy_and_redirects() -> Outcome {
    let (folder, authority) = (TempDir::new()?, Authority::new("ca")?);
    let folder = folder.path();
    authority.equip(folder)?;
    let responder = Responder::start(&authority, DAY_S).await?;
    authority.issue_revocable(folder, "proxied", "http://responder.test", false)?;
    authority.issue_revocable(folder, "moved", &format!("{}/moved", responder.url()), false)?;
    let server = Server::launch(Options {
        config: Some(tls(folder, "server", "verify: true, ocsp_peer: true") + "ocsp_cache: false"),
        prelude: Some(format!(
            "unset NO_PROXY no_proxy && export HTTP_PROXY={}",
            responder.url()
        )),
        ..Options::default()
    })
    .await?;
    for own in ["proxied", "moved"] {
        still_served(&connect(&server, folder, own, None).await?).await?;
    }
    assert_eq!(responder.questions(), 2);
    Ok(())
}

#[tokio::test]
async fn routes_with_staples_of_an_intermediate_authority_connect() -> Outcome {
    let (folder, root) = (TempDir::new()?, Authority::new("root")?);
    root.equip(folder.path())?;
    let issuing = Authority::below(Some(&root), "issuing")?;
    let responder = Responder::start(&issuing, DAY_S).await?;
    let (ports, mut servers) = (free_ports(2)?, Vec::new());
    for (name, port) in ["n1", "n2"].into_iter().zip(&ports) {
        issuing.issue_revocable(folder.path(), name, responder.url(), true)?;
        let chain = folder.path().join(format!("{name}.pem"));
        std::fs::write(&chain, std::fs::read_to_string(&chain)? + issuing.pem())?;
        let config = format!(
            "server_name: {name}, http_port: -1, ocsp {{ mode: always, url: {:?} }}\n\
             cluster {{ name: C, listen: \"127.0.0.1:{port}\", routes: [\"tls://127.0.0.1:{}\"]\n{} }}",
            responder.url(),
            ports[0],
            tls(folder.path(), name, "timeout: 10")
        );
        servers.push(Server::with_config(&config).await?);
    }
    natterjack_tests::joined(&servers).await
}
