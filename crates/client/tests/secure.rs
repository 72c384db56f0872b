//! Logins and transports of the client: nkeys, credentials, TLS, WebSockets. TLS and WebSockets are tried with nats-server too.

use std::path::Path;

use natterjack_client::{AuthError, Client, ConnectError, ConnectOptions};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};

use crate::support::Server;

const SEED: &str = "SUACH75SWCM5D2JMJM6EKLR2WDARVGZT4QC6LX3AGHSWOMVAKERABBBRWM";
const OTHER: &str = "SUAPM67TC4RHQLKBX55NIQXSMATZDOZK6FNEOSS36CAYA7F7TY66LP4BOM";

async fn echoes(client: &Client) {
    let mut heard = client.subscribe("here").await.unwrap();
    client.publish("here", "hi").await.unwrap();
    assert_eq!(heard.next().await.unwrap().payload()[..], b"hi"[..]);
}

#[tokio::test]
async fn an_nkey_lets_in() {
    let public = nkeys::KeyPair::from_seed(SEED).unwrap().public_key();
    let server = Server::configured(&format!("authorization {{ users = [{{ nkey: {public} }}] }}"));
    let client = ConnectOptions::with_nkey(SEED)
        .connect(server.url())
        .await
        .unwrap();
    echoes(&client).await;
    let refused = ConnectOptions::with_nkey(OTHER).connect(server.url()).await;
    assert!(matches!(refused, Err(ConnectError::Refused(_))), "{refused:?}");
    let unusable = ConnectOptions::with_nkey("SU").connect(server.url()).await;
    assert!(matches!(unusable, Err(ConnectError::Auth(_))), "{unusable:?}");
}

#[tokio::test]
async fn a_callback_gives_credentials() {
    let server = Server::configured("authorization { user: joe, password: secret }");
    let options = ConnectOptions::with_auth_callback(|_nonce| async {
        Ok(natterjack_client::Auth {
            username: Some("joe".into()),
            password: Some("secret".into()),
            ..Default::default()
        })
    });
    echoes(&options.connect(server.url()).await.unwrap()).await;
    let options = ConnectOptions::with_auth_callback(|_| async { Err(AuthError::new("the vault is shut")) });
    let error = options.connect(server.url()).await.unwrap_err();
    assert_eq!(error.to_string(), "the vault is shut");
}

/// An authority, and a server and a client that it vouches for, as PEM files in `dir`.
fn certificates(dir: &Path) {
    let mut authority = CertificateParams::new(Vec::new()).unwrap();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate().unwrap()).unwrap();
    std::fs::write(dir.join("ca.pem"), authority.pem()).unwrap();
    for (name, subjects) in [
        ("server", vec!["localhost".to_owned(), "127.0.0.1".to_owned()]),
        ("client", vec![]),
    ] {
        let key = KeyPair::generate().unwrap();
        let certificate = CertificateParams::new(subjects)
            .unwrap()
            .signed_by(&key, &authority)
            .unwrap();
        std::fs::write(dir.join(format!("{name}.pem")), certificate.pem()).unwrap();
        std::fs::write(dir.join(format!("{name}.key")), key.serialize_pem()).unwrap();
    }
}

fn tls_block(dir: &Path, more: &str) -> String {
    let file = |name: &str| dir.join(name).display().to_string();
    format!(
        "tls {{ cert_file: {:?}, key_file: {:?}, ca_file: {:?}, {more} }}",
        file("server.pem"),
        file("server.key"),
        file("ca.pem")
    )
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn tls_with_certificates_of_both_sides() {
    let dir = tempfile::tempdir().unwrap();
    certificates(dir.path());
    let server = Server::nats_server(&tls_block(dir.path(), "verify: true"));
    let file = |name: &str| dir.path().join(name);
    let url = server.url().replace("tls://", "nats://");
    let trusting = ConnectOptions::new().add_root_certificates(file("ca.pem"));
    let options = trusting
        .clone()
        .add_client_certificate(file("client.pem"), file("client.key"));
    let client = options.clone().connect(&url).await.unwrap();
    echoes(&client).await;
    assert_eq!(client.server_certificates().len(), 1);
    let named = url.replace("nats://127.0.0.1", "tls://localhost");
    echoes(&options.connect(&named).await.unwrap()).await;
    assert!(trusting.connect(&url).await.is_err(), "no client certificate");
    let stranger = Client::connect(&url).await;
    assert!(matches!(stranger, Err(ConnectError::Tls(_))), "{stranger:?}");
    let absent = ConnectOptions::new().add_root_certificates(file("absent.pem"));
    let error = absent.connect(&url).await.unwrap_err().to_string();
    assert!(error.contains("absent.pem"), "{error}");
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn tls_before_the_first_word() {
    let dir = tempfile::tempdir().unwrap();
    certificates(dir.path());
    let server = Server::nats_server(&tls_block(dir.path(), "handshake_first: true"));
    let options = ConnectOptions::new().add_root_certificates(dir.path().join("ca.pem"));
    echoes(&options.tls_first().connect(server.url()).await.unwrap()).await;
}

#[tokio::test]
async fn websockets_plain_and_secure() {
    websockets(Server::configured).await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn websockets_of_nats_server() {
    websockets(Server::nats_server).await;
}

async fn websockets(start: fn(&str) -> Server) {
    let dir = tempfile::tempdir().unwrap();
    certificates(dir.path());
    let tls = tls_block(dir.path(), "");
    for (security, scheme) in [("no_tls: true", "ws"), (tls.as_str(), "wss")] {
        let config = format!("websocket {{ listen: \"127.0.0.1:-1\", {security} }}");
        let server = start(&config);
        let url = server.url_of("websocket");
        assert!(url.starts_with(&format!("{scheme}://")), "{url}");
        let options = ConnectOptions::new().add_root_certificates(dir.path().join("ca.pem"));
        let client = options.connect(&url).await.unwrap();
        echoes(&client).await;
        let large: Vec<u8> = (0..900_000u32).map(|n| n.to_le_bytes()[0]).collect();
        let mut heard = client.subscribe("large").await.unwrap();
        client.publish("large", &large).await.unwrap();
        assert!(heard.next().await.unwrap().payload()[..] == large[..]);
    }
}
