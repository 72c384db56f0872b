//! The machine around the server: its addresses, file descriptors, memory and folders.

use async_nats::jetstream::stream::Config;
use natterjack_tests::{
    Options, Outcome, RawConnection, Server, eventually, finish, run, run_within, server_binary, within,
};
use serde_json::Value;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

const LONG: Duration = Duration::from_secs(60);
const SOON: Duration = Duration::from_secs(20);

/// INFO as a client gets it that comes to `host`.
async fn info(host: &str, port: &str) -> Outcome<Value> {
    let connect = r#"{"verbose":false,"protocol":1}"#;
    let mut raw = RawConnection::connect(&format!("{host}:{port}"), connect).await?;
    raw.send(b"PING\r\n").await?;
    assert_eq!(raw.line().await?, "PONG");
    let line = raw.line().await?;
    Ok(serde_json::from_str(
        line.strip_prefix("INFO ").ok_or("no INFO")?,
    )?)
}

#[test]
#[ignore = "needs IPv6"]
fn an_unspecified_host_is_both_families() -> Outcome {
    run(async {
        TcpListener::bind("[::1]:0").await?;
        for host in ["0.0.0.0", "::"] {
            let server = Server::launch(Options {
                args: ["-a", host, "-m", "-1"].map(ToOwned::to_owned).to_vec(),
                ..Options::default()
            })
            .await?;
            let (_, port) = server.address().rsplit_once(':').ok_or("no port")?;
            for (to, ip) in [("127.0.0.1", "127.0.0.1"), ("[::1]", "::1")] {
                let info = info(to, port).await?;
                assert_eq!((&info["host"], &info["client_ip"]), (&host.into(), &ip.into()));
            }
            let page = server.page("/varz").await?;
            let (_, body) = page.split_once("\r\n\r\n").ok_or("no head")?;
            let varz: Value = serde_json::from_str(body)?;
            assert_eq!(varz["http_host"], host);
            let mut monitor = TcpStream::connect(format!("[::1]:{}", varz["http_port"])).await?;
            monitor.write_all(b"GET /healthz HTTP/1.0\r\n\r\n").await?;
            let mut answer = String::new();
            monitor.read_to_string(&mut answer).await?;
            assert!(answer.contains("200 OK"), "{answer}");
        }
        Ok(())
    })
}

#[test]
fn the_configured_name_is_shown() -> Outcome {
    run(async {
        let server = Server::launch(Options {
            args: ["-a", "localhost"].map(ToOwned::to_owned).to_vec(),
            ..Options::default()
        })
        .await?;
        let (_, port) = server.address().rsplit_once(':').ok_or("no port")?;
        assert_eq!(info("127.0.0.1", port).await?["host"], "localhost");
        let line = format!("Listening for client connections on localhost:{port}");
        assert!(server.log()?.contains(&line));
        Ok(())
    })
}

#[test]
fn idle_clients_leave_descriptors_for_the_store() -> Outcome {
    run_within(LONG, async {
        let server = Server::launch(Options {
            prelude: Some("ulimit -Sn 100 && ulimit -Hn 160".into()),
            ..Options::default()
        })
        .await?;
        let js = server.jetstream().await?;
        let mut idle = Vec::new();
        let refusal = loop {
            let mut raw = RawConnection::open(server.address()).await?;
            raw.send(b"CONNECT {\"verbose\":false}\r\nPING\r\n").await?;
            let line = raw.line().await?;
            if line != "PONG" {
                break line;
            }
            idle.push(raw);
            assert!(idle.len() < 160, "nobody was refused");
        };
        assert_eq!(refusal, "-ERR 'maximum connections exceeded'");
        assert!(idle.len() > 80, "the soft limit was not raised: {}", idle.len());
        for n in 0..5 {
            let config = Config {
                name: format!("S{n}"),
                subjects: vec![format!("s{n}")],
                ..Config::default()
            };
            js.create_stream(config).await?;
            js.publish(format!("s{n}"), "x".into()).await?.await?;
        }
        // The line about it comes once for each wait, and the waits grow.
        let told = server.log()?.matches("Temporary Client Accept Error").count();
        assert!((1..10).contains(&told), "{told} lines");
        drop(idle);
        eventually("a place for a new client", SOON, || async {
            Ok(server.client().await.ok().map(drop))
        })
        .await
    })
}

#[test]
fn silent_leaf_nodes_leave_descriptors_for_the_store() -> Outcome {
    run_within(LONG, async {
        let address = format!("127.0.0.1:{}", natterjack_tests::free_ports(1)?[0]);
        let server = Server::launch(Options {
            prelude: Some("ulimit -n 160".into()),
            config: Some(format!(
                "leafnodes {{ listen: {address:?}, authorization {{ timeout: 60 }} }}"
            )),
            ..Options::default()
        })
        .await?;
        let js = server.jetstream().await?;
        let mut silent = Vec::new();
        for _ in 0..160 {
            silent.push(TcpStream::connect(&address).await?);
        }
        eventually("a refusal", SOON, || async {
            Ok(server.log()?.contains("reserved for the store").then_some(()))
        })
        .await?;
        js.create_stream(Config::from("S")).await?;
        js.publish("S", "x".into()).await?.await?;
        Ok(())
    })
}

#[test]
fn a_memory_limit_for_go_counts() -> Outcome {
    run(async {
        let server = Server::launch(Options {
            prelude: Some("export GOMEMLIMIT=64MiB".into()),
            config: Some("http_port: -1\n".into()),
            ..Options::default()
        })
        .await?;
        let page = server.page("/varz").await?;
        assert!(page.contains("\"max_memory\": 50331648"), "{page}");
        Ok(())
    })
}

#[test]
fn unusable_folders_are_reported_as_by_nats_server() -> Outcome {
    run(async {
        let dir = tempfile::tempdir()?;
        let file = dir.path().join("file");
        std::fs::write(&file, "")?;
        for (folder, text) in [
            (
                file.to_string_lossy().as_ref(),
                "storage directory is not a directory",
            ),
            (
                "/proc/nope",
                "could not create storage directory - mkdir /proc/nope: no such file or directory",
            ),
        ] {
            let args = ["-a", "127.0.0.1", "-p", "-1", "-js", "-sd", folder];
            let done = within("the refusal", SOON, finish(&server_binary()?, &args)).await?;
            assert_eq!(done.status.code(), Some(1));
            let line = format!("[FTL] Can't start JetStream: {text}\n");
            assert!(done.stderr.ends_with(&line), "{}", done.stderr);
        }
        Ok(())
    })
}

#[test]
fn a_store_in_use_is_refused() -> Outcome {
    run(async {
        let server = Server::start().await?;
        let folder = server.dir().join("store");
        let folder = folder.to_string_lossy();
        let args = ["-a", "127.0.0.1", "-p", "-1", "-js", "-sd", &folder];
        let done = finish(&server_binary()?, &args).await?;
        assert!(
            done.stderr.contains("is in use by another server"),
            "{}",
            done.stderr
        );
        Ok(())
    })
}
