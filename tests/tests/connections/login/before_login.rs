//! Resources that connections may use before login, on every port.

use std::time::Duration;

use natterjack_tests::{
    Options, Outcome, RawConnection, Server, eventually, free_ports, still_served, within,
};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::mqtt::address;

const LIMIT: Duration = Duration::from_secs(20);

async fn client(server: &Server, user: &str) -> Outcome<async_nats::Client> {
    let options = async_nats::ConnectOptions::with_user_and_password(user.into(), "p".into());
    Ok(options.connect(server.url()).await?)
}

/// Connections of each kind that have not logged in.
const SILENT: usize = 400;
/// Memory that one of them may take in a build without optimisation, KiB.
const KIB_MAX: usize = 20;

#[tokio::test]
#[ignore = "slow"]
async fn clients_without_login_cost_little() -> Outcome {
    let ports = free_ports(2)?;
    let config = format!(
        "http_port: -1, authorization {{ user: u, password: p, timeout: 3 }}
         mqtt {{ listen: \"127.0.0.1:-1\" }}, leafnodes {{ listen: \"127.0.0.1:{}\" }}
         websocket {{ listen: \"127.0.0.1:{}\", no_tls: true, handshake_timeout: 3 }}\n",
        ports[0], ports[1]
    );
    let server = Server::with_config(&config).await?;
    let witness = client(&server, "u").await?;
    for (kind, address, said) in [
        (
            "client",
            server.address().to_owned(),
            &b"CONNECT {\"user\":\"u"[..],
        ),
        ("mqtt", address(&server).await?, &b"\x10\x7f\0\x04MQTT"[..]),
        (
            "leaf node",
            format!("127.0.0.1:{}", ports[0]),
            &b"CONNECT {\"user\":\"u"[..],
        ),
        (
            "websocket",
            format!("127.0.0.1:{}", ports[1]),
            &b"GET / HTTP/1.1\r\nHost: a"[..],
        ),
    ] {
        cost_little(&server, &witness, kind, &address, said).await?;
    }
    still_served(&witness).await
}

/// Opens many connections to `address` that stop after `said`, and checks the memory of each.
async fn cost_little(
    server: &Server,
    witness: &async_nats::Client,
    kind: &str,
    address: &str,
    said: &[u8],
) -> Outcome {
    let kib = async || -> Outcome<usize> {
        let page = server.page("/varz").await?;
        let (_, body) = page.split_once("\r\n\r\n").ok_or("no head")?;
        let varz: Value = serde_json::from_str(body)?;
        Ok(usize::try_from(varz["mem"].as_u64().ok_or("no mem")?)? / 1024)
    };
    let mut before = kib().await?;
    // The first ones fill what all share.
    for share in [SILENT / 4, SILENT] {
        before = before.max(kib().await?);
        let mut silent = Vec::new();
        for _ in 0..share {
            let mut stream = TcpStream::connect(address).await?;
            stream.write_all(said).await?;
            silent.push(stream);
        }
        still_served(witness).await?;
        let each = kib().await?.saturating_sub(before) / share;
        assert!(share < SILENT || each <= KIB_MAX, "{each} KiB for each {kind}");
        for stream in silent {
            ends(stream).await?;
        }
    }
    Ok(())
}

/// A port for other servers, and the CONNECT that it accepts.
struct ServerPort {
    kind: &'static str,
    address: String,
    connect: &'static str,
}

/// A server with `limits` whose ports for routes and gateways wait `timeout_s` for a login.
async fn clustered(limits: &str, timeout_s: u32) -> Outcome<(Server, [ServerPort; 2])> {
    let ports = free_ports(2)?;
    let [route, gateway] = [ports[0], ports[1]].map(|port| format!("127.0.0.1:{port}"));
    let login = format!("authorization {{ user: u, password: p, timeout: {timeout_s} }}");
    let config = format!(
        "http_port: -1\n{limits}\n{login}
         cluster {{ name: A, listen: \"{route}\", {login} }}
         gateway {{ name: A, listen: \"{gateway}\", {login} }}\n"
    );
    let server = Server::launch(Options {
        config: Some(config),
        bare: true,
        ..Options::default()
    })
    .await?;
    let ports = [
        ServerPort {
            kind: "route",
            address: route,
            connect: r#"{"user":"u","pass":"p","cluster":"A"}"#,
        },
        ServerPort {
            kind: "gateway",
            address: gateway,
            connect: r#"{"user":"u","pass":"p","gateway":"B"}"#,
        },
    ];
    Ok((server, ports))
}

/// Connects to `address` as soon as the server greets there.
async fn greeted(address: &str) -> Outcome<RawConnection> {
    eventually("a greeting", LIMIT, || async {
        Ok(RawConnection::open(address).await.ok())
    })
    .await
}

#[tokio::test]
#[ignore = "slow"]
async fn servers_without_login_cost_little() -> Outcome {
    let (server, ports) = clustered("", 3).await?;
    let witness = client(&server, "u").await?;
    for ServerPort { kind, address, .. } in ports {
        greeted(&address).await?;
        cost_little(&server, &witness, kind, &address, b"CONNECT {\"user\":\"u").await?;
    }
    Ok(())
}

#[tokio::test]
async fn routes_and_gateways_are_counted_apart_from_clients() -> Outcome {
    for limit in [
        "pre_auth_max_connections: 1",
        "pre_auth_max_connections_per_ip: 1",
    ] {
        let (server, ports) = clustered(limit, 120).await?;
        let mut silent = vec![greeted(server.address()).await?];
        for ServerPort { kind, address, .. } in &ports {
            silent.push(greeted(address).await?);
            assert!(
                RawConnection::open(address).await.is_err(),
                "{limit}: a second {kind}"
            );
        }
        drop(silent);
        for port in &ports {
            greeted(&port.address).await?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn servers_send_long_lines_only_after_their_login() -> Outcome {
    let (_server, ports) = clustered("pre_auth_max_bytes: 1000\npre_auth_max_connections: 1", 120).await?;
    for ServerPort {
        kind,
        address,
        connect,
    } in ports
    {
        let mut stranger = greeted(&address).await?;
        stranger
            .send(format!("CONNECT {{\"name\":\"{}", "x".repeat(1000)).as_bytes())
            .await?;
        let said = stranger.until_closed().await?;
        assert!(said.contains("maximum control line exceeded"), "{kind}: {said}");

        let mut member = greeted(&address).await?;
        let urls = vec!["\"127.0.0.1:1\""; 3000].join(",");
        let of = if kind == "route" {
            r#""cluster":"A""#
        } else {
            r#""gateway":"B""#
        };
        let info = format!(r#"{{"server_id":"{kind}","server_name":"{kind}",{of},"connect_urls":[{urls}]}}"#);
        member
            .send(format!("CONNECT {connect}\r\nINFO {info}\r\nPING\r\n").as_bytes())
            .await?;
        while member.line().await? != "PONG" {}
        // The member no longer counts.
        greeted(&address).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_leaf_node_sends_no_large_compressed_chunk_before_its_login() -> Outcome {
    let address = format!("127.0.0.1:{}", free_ports(1)?[0]);
    let config = format!(
        "leafnodes {{ listen: \"{address}\", compression: s2_fast, authorization {{ timeout: 120 }} }}"
    );
    let _server = Server::with_config(&config).await?;
    let mut stranger = greeted(&address).await?;
    // The header of a chunk of 1 MiB.
    stranger
        .send(b"INFO {\"compression\":\"s2_fast\"}\r\n\x01\0\0\x10")
        .await?;
    stranger.until_closed().await.map(drop)
}

#[tokio::test]
async fn a_server_older_than_0_1_3_is_told_what_to_upgrade_to() -> Outcome {
    let (server, ports) = clustered("", 120).await?;
    // What 6d73180 and 57f54724 announce.
    let features = [r#""nj_first":true,"nj_raft":"127.0.0.1:1""#, r#""nj_trace":true"#];
    for (port, place) in ports.iter().zip([r#""cluster":"A""#, r#""gateway":"B""#]) {
        for features in features {
            let mut old = greeted(&port.address).await?;
            let info = format!(r#"{{"server_id":"old","server_name":"o\r\nld",{place},{features}}}"#);
            old.send(format!("CONNECT {}\r\nINFO {info}\r\n", port.connect).as_bytes())
                .await?;
            let answer = old.line().await?;
            assert!(answer.starts_with("-ERR") && answer.contains("0.1.3"), "{answer}");
        }
    }
    let line =
        r#"server "o\r\nld" is too old for this cluster: first upgrade all servers to Natterjack 0.1.3"#;
    eventually("the log names the version", LIMIT, || async {
        Ok(server.log()?.contains(line).then_some(()))
    })
    .await
}

/// The server's keepalive sends its first PING a second after the connection was made.
#[tokio::test]
async fn only_a_natterjack_server_is_pinged_as_soon_as_its_route_is_accepted() -> Outcome {
    let (_server, [route, _]) = clustered("", 120).await?;
    for is_natterjack in [true, false] {
        let started = std::time::Instant::now();
        let mut member = greeted(&route.address).await?;
        let name = format!("n{is_natterjack}");
        let info = serde_json::json!({"server_id": name, "server_name": name, "cluster": "A", "nj_first": is_natterjack, "nj_grants": is_natterjack});
        member
            .send(format!("CONNECT {}\r\nINFO {info}\r\nPING\r\n", route.connect).as_bytes())
            .await?;
        let mut is_pinged = false;
        loop {
            match &*member.line().await? {
                "PONG" => break,
                line => is_pinged |= line == "PING",
            }
        }
        let may_be_keepalive = is_pinged && started.elapsed() >= Duration::from_secs(1);
        assert!(is_pinged == is_natterjack || may_be_keepalive, "{name}");
    }
    Ok(())
}

#[tokio::test]
async fn gateway_gossip_before_a_route_login_is_refused() -> Outcome {
    let (_server, [route, _]) = clustered("", 120).await?;
    let mut stranger = greeted(&route.address).await?;
    stranger
        .send(b"INFO {\"server_id\":\"X\",\"gateway\":\"B\"}\r\nPING\r\n")
        .await?;
    assert_eq!(
        stranger.until_closed().await?,
        "-ERR 'Authorization Violation'\r\n"
    );
    Ok(())
}

/// Waits until the server ends a connection that says nothing more.
async fn ends(mut stream: TcpStream) -> Outcome {
    let mut rest = Vec::new();
    within("the end of a silent connection", LIMIT, async {
        let _reset = stream.read_to_end(&mut rest).await;
        Ok(())
    })
    .await
}
