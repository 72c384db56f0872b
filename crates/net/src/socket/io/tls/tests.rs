//! Two ends of an encrypted connection in one process.

use natterjack_config::Options;
use rcgen::generate_simple_self_signed;
use tokio::io::Interest;
use tokio::net::{TcpListener, TcpStream};

use super::super::Io;
use super::*;
use crate::tls::LoadedTls;

/// Both ends after the handshake. One self-signed certificate serves all roles, as in a typical first setup.
async fn pair() -> (Io, Io) {
    let folder = tempfile::tempdir().unwrap();
    let generated = generate_simple_self_signed(vec!["localhost".into()]).unwrap();
    let file = |name: &str, text: String| {
        let path = folder.path().join(name);
        std::fs::write(&path, text).unwrap();
        path.display().to_string()
    };
    let (cert, key) = (
        file("cert.pem", generated.cert.pem()),
        file("key.pem", generated.signing_key.serialize_pem()),
    );
    let text = format!("cluster {{ tls {{ cert_file: {cert:?}, key_file: {key:?}, ca_file: {cert:?} }} }}");
    let loaded = natterjack_config::load(
        &text,
        "a.conf",
        &mut natterjack_conf::NoSource,
        Options::default(),
    );
    let endpoint = LoadedTls::new(&loaded.unwrap().options).unwrap().routes.unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (client, server) = tokio::join!(TcpStream::connect(address), listener.accept());
    let (client, server) = (Io::tcp(client.unwrap()), Io::tcp(server.unwrap().0));
    let (a, b) = (client.socket().unwrap(), server.socket().unwrap());
    let (one, other) = tokio::join!(endpoint.connect(&a, "localhost"), endpoint.accept(&b, &[]));
    client.enable_tls(one.unwrap(), false);
    server.enable_tls(other.unwrap(), false);
    (client, server)
}

async fn write_all(io: &Io, bytes: &[u8]) {
    let mut at = 0;
    while at < bytes.len() {
        let (one, more) = bytes[at..(at + 100_000).min(bytes.len())].split_at(1);
        match io.try_write_vectored(&[IoSlice::new(one), IoSlice::new(more)]) {
            Ok(n) => at += n,
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                io.ready(Interest::WRITABLE).await.unwrap();
            }
            Err(error) => panic!("{error}"),
        }
    }
}

#[tokio::test]
async fn all_bytes_arrive_in_buffers_of_any_size() {
    let (one, other) = pair().await;
    let sent: Vec<u8> = (0..3_000_000_u32).map(|n| (n % 251) as u8).collect();
    let write = async {
        write_all(&one, &sent).await;
        one.shutdown();
    };
    let read = async {
        let (mut received, mut size) = (bytes::BytesMut::new(), 1);
        loop {
            other.ready(Interest::READABLE).await.unwrap();
            let before = received.len();
            let read = if size % 2 == 0 {
                received.reserve(size);
                other.try_read_buf(&mut received)
            } else {
                let mut buffer = vec![0; size];
                let read = other.try_read(&mut buffer);
                received.extend_from_slice(&buffer[..read.as_ref().map_or(0, |n| *n)]);
                read
            };
            match read {
                Ok(0) => return received,
                Ok(n) => assert_eq!(received.len(), before + n),
                Err(error) => assert_eq!(error.kind(), ErrorKind::WouldBlock),
            }
            size = size * 7 % 70_001 + 1;
        }
    };
    let ((), received) = tokio::join!(write, read);
    assert!(received == sent, "{} of {}", received.len(), sent.len());
}

#[tokio::test]
async fn bytes_read_ahead_wake_the_reader() {
    let (one, other) = pair().await;
    write_all(&one, b"two words").await;
    let mut word = [0; 4];
    let mut received = Vec::new();
    while received.len() < 9 {
        // After the first read the socket is empty, so only buffered input can wake the reader.
        other.ready(Interest::READABLE).await.unwrap();
        if let Ok(n) = other.try_read(&mut word) {
            received.extend_from_slice(&word[..n]);
        }
    }
    assert_eq!(received, b"two words");
    assert!(other.tls().unwrap().peer.is_some());
}
