//! Connections to the monitoring port hold few resources, and not for long.

use natterjack_tests::{Options, Outcome, Server, api, free_ports, run, within};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::{SOON, read};

const REQUEST: &str = "GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n";

/// A server with 256 file descriptors, and the address of its monitoring port.
async fn server() -> Outcome<(Server, String)> {
    let address = format!("127.0.0.1:{}", free_ports(1)?[0]);
    let options = Options {
        config: Some(format!("http: \"{address}\"\n")),
        prelude: Some("ulimit -n 256".into()),
        ..Options::default()
    };
    Ok((Server::launch(options).await?, address))
}

async fn send(address: &str, text: &str) -> Outcome<TcpStream> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(text.as_bytes()).await?;
    Ok(stream)
}

async fn expect_ok(stream: &mut TcpStream) -> Outcome {
    let mut answer = Vec::new();
    while !answer.ends_with(br#"{"status":"ok"}"#) {
        assert_ne!(stream.read_buf(&mut answer).await?, 0, "closed");
    }
    Ok(())
}

#[test]
fn a_flood_keeps_out_neither_probes_nor_clients_nor_the_store() -> Outcome {
    run(async {
        let (server, address) = server().await?;
        for (name, text) in [("IDLE", REQUEST), ("UNFINISHED", "GET /")] {
            let mut flood = Vec::new();
            for _ in 0..300 {
                flood.push(send(&address, text).await?);
            }
            read(&server, "/healthz").await?;
            let config = format!(r#"{{"name":"{name}"}}"#);
            let created = api(&server.client().await?, &format!("STREAM.CREATE.{name}"), &config).await?;
            assert!(created["error"].is_null(), "{created}");
        }
        assert!(!server.log()?.contains("Accept Error"));
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn an_unfinished_request_ends_its_connection_before_an_idle_one() -> Outcome {
    run(async {
        let (_server, address) = server().await?;
        let (mut idle, mut unfinished) = (send(&address, REQUEST).await?, send(&address, REQUEST).await?);
        expect_ok(&mut idle).await?;
        expect_ok(&mut unfinished).await?;
        unfinished.write_all(b"GET /").await?;
        within("the close", SOON, async {
            Ok(unfinished.read_to_end(&mut Vec::new()).await?)
        })
        .await?;
        idle.write_all(REQUEST.as_bytes()).await?;
        expect_ok(&mut idle).await
    })
}

#[test]
fn a_long_head_is_refused() -> Outcome {
    run(async {
        let (_server, address) = server().await?;
        let start = "GET /healthz HTTP/1.1\r\nCookie: ";
        let mut stream = send(
            &address,
            &format!("{start}{}", "x".repeat(64 * 1024 - start.len())),
        )
        .await?;
        let mut status = [0; 12];
        stream.read_exact(&mut status).await?;
        assert_eq!(&status, b"HTTP/1.1 431");
        Ok(())
    })
}
