//! Starts and stops embedded servers, and checks that they leave nothing behind.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use natterjack_client::JetStream;
use natterjack_client::jetstream::stream::StreamConfig;

use super::*;

async fn jetstream(server: &EmbeddedServer) -> JetStream {
    JetStream::new(natterjack_client::connect(&server.client_url()).await.unwrap())
}

#[tokio::test]
async fn a_restart_finds_the_messages_and_a_shutdown_frees_the_server() {
    let store = tempfile::tempdir().unwrap();
    for seq in 1..=2 {
        let server = EmbeddedServer::builder().jetstream(store.path()).start().unwrap();
        let js = jetstream(&server).await;
        if seq == 1 {
            let config = StreamConfig {
                name: "S".into(),
                subjects: vec!["s".into()],
                ..Default::default()
            };
            js.create_stream(&config).await.unwrap();
        }
        assert_eq!(js.publish("s", "text").await.unwrap().seq, seq);
        let broker = server.handle.broker.clone();
        server.shutdown();
        assert_eq!(
            broker.strong_count(),
            0,
            "a reference cycle keeps the server alive"
        );
    }
}

#[test]
fn dropping_closes_connections_and_listeners() {
    let server = EmbeddedServer::builder()
        .config("http: 127.0.0.1:-1")
        .start()
        .unwrap();
    let addresses = [server.address(), server.monitoring_address().unwrap()];
    assert!(addresses[0].ip().is_loopback());
    let mut client = TcpStream::connect(addresses[0]).unwrap();
    client.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    client.write_all(b"CONNECT {}\r\n").unwrap();
    client.read_exact(&mut [0; 4]).unwrap();
    drop(server);
    let closed = client.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
    assert!(
        matches!(closed, Ok(_) | Err(io::ErrorKind::ConnectionReset)),
        "{closed:?}"
    );
    for address in addresses {
        assert!(TcpStream::connect(address).is_err(), "{address} is still open");
    }
}

#[test]
fn a_failed_start_names_its_cause_and_releases_the_store() {
    let store = tempfile::tempdir().unwrap();
    let builder = EmbeddedServer::builder().jetstream(store.path());

    let error = builder.clone().config("max_payload: lots").start().unwrap_err();
    assert!(matches!(error, StartError::Config(_)), "{error}");

    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let error = builder
        .clone()
        .port(taken.local_addr().unwrap().port())
        .start()
        .unwrap_err();
    assert!(matches!(error, StartError::Listen(_)), "{error}");

    let _running = builder.clone().start().unwrap();
    let error = builder.start().unwrap_err();
    assert!(matches!(error, StartError::JetStream(_)), "{error}");
    assert!(
        error.to_string().contains("is in use by another server"),
        "{error}"
    );
}

#[tokio::test]
async fn the_streams_of_nats_server_are_imported_and_damaged_ones_prevent_the_start() {
    let (first, store) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let server = EmbeddedServer::builder().jetstream(first.path()).start().unwrap();
    let js = jetstream(&server).await;
    let config = StreamConfig {
        name: "S".into(),
        ..Default::default()
    };
    js.create_stream(&config).await.unwrap();
    js.publish("S", "text").await.unwrap();
    server.shutdown();
    let [from, to] = [&first, &store].map(|dir| dir.path().display().to_string());
    let export = move || crate::tools::migrate::command(&["export".into(), from, "--to".into(), to]);
    std::thread::spawn(export).join().unwrap();

    let builder = EmbeddedServer::builder().jetstream(store.path());
    let damaged = store.path().join("jetstream/$G/streams/DAMAGED");
    std::fs::create_dir(&damaged).unwrap();
    let error = builder.clone().start().unwrap_err().to_string();
    assert!(error.contains(": natterjack-server import /"), "{error}");
    std::fs::remove_dir(damaged).unwrap();
    let server = builder.start().unwrap();
    assert_eq!(
        jetstream(&server).await.publish("S", "text").await.unwrap().seq,
        2
    );
}
