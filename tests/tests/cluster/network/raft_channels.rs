//! JetStream works wherever routes and gateways connect, under their encryption and login, and for nobody else.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_nats::{HeaderMap, Request};
use natterjack_tests::patient::{api, fill};
use natterjack_tests::{
    Authority, Outcome, Server, cluster_with, eventually, free_ports, joined, run_within,
};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};

const LIMIT: Duration = Duration::from_secs(150);
const SOON: Duration = Duration::from_secs(40);
/// bcrypt of `s3cret`, at the lowest cost.
const HASH: &str = "$2a$04$abcdefghijklmnopqrstuuLZYjhNQAOdpbzt4WxWlUHjv1wsyH5DG";
const STREAM: &str = "CONFIDENTIAL";

/// Starts server `name` with a `cluster` block, followed by `more`.
async fn start(name: &str, cluster: &str, more: &str) -> Outcome<Server> {
    Server::with_config(&format!(
        "server_name: {name}, http_port: -1\ncluster {{ {cluster} }}\n{more}"
    ))
    .await
}

/// A `tls` block with the certificate `name` and the authority in `folder`.
fn tls(folder: &Path, name: &str, more: &str) -> String {
    let path = folder.display();
    format!(
        "tls {{ cert_file: \"{path}/{name}.pem\", key_file: \"{path}/{name}.key\", ca_file: \"{path}/ca.pem\", timeout: 10\n{more} }}"
    )
}

/// Creates a stream with the settings of `config`, and fills it.
async fn replicate(server: &Server, mut config: Value) -> Outcome {
    config["name"] = STREAM.into();
    let client = server.client().await?;
    let created = api(&client, &format!("STREAM.CREATE.{STREAM}"), &config.to_string()).await?;
    assert_eq!(created.get("error"), None, "{created}");
    fill(&server.jetstream().await?, STREAM, 1..=20).await
}

/// Forwards a new port to `target`, and records all bytes in `seen`.
async fn mapped_port(target: u16, seen: &Arc<Mutex<Vec<u8>>>) -> Outcome<u16> {
    async fn pipe(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, seen: Arc<Mutex<Vec<u8>>>) {
        let mut buffer = vec![0; 16 << 10];
        while let Ok(len @ 1..) = from.read(&mut buffer).await {
            if let Ok(mut seen) = seen.lock() {
                seen.extend(&buffer[..len]);
            }
            if to.write_all(&buffer[..len]).await.is_err() {
                return;
            }
        }
    }
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let (port, seen) = (listener.local_addr()?.port(), Arc::clone(seen));
    tokio::spawn(async move {
        while let Ok((outer, _)) = listener.accept().await {
            if let Ok(inner) = TcpStream::connect(("127.0.0.1", target)).await {
                let (outer, inner) = (outer.into_split(), inner.into_split());
                tokio::spawn(pipe(outer.0, inner.1, Arc::clone(&seen)));
                tokio::spawn(pipe(inner.0, outer.1, Arc::clone(&seen)));
            }
        }
    });
    Ok(port)
}

/// Sends `lines` to `port`, and returns all that comes back until the server closes.
async fn exchange(port: u16, lines: &str) -> Outcome<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
    stream.write_all(lines.as_bytes()).await?;
    let mut answer = Vec::new();
    let _reset = stream.read_to_end(&mut answer).await;
    Ok(String::from_utf8_lossy(&answer).into_owned())
}

#[test]
fn a_certificate_per_host_and_a_hashed_password_carry_jetstream() -> Outcome {
    run_within(LIMIT, async {
        let (folder, authority) = (tempfile::tempdir()?, Authority::new("ca")?);
        authority.equip(folder.path())?;
        let (ports, hosts) = (free_ports(2)?, ["localhost", "127.0.0.1"]);
        let routes = format!(
            "\"tls://u:s3cret@{}:{}\", \"tls://u:s3cret@{}:{}\"",
            hosts[0], ports[0], hosts[1], ports[1]
        );
        let mut servers = Vec::new();
        for ((name, host), port) in ["n1", "n2"].into_iter().zip(hosts).zip(&ports) {
            authority.issue(folder.path(), name, &[host])?;
            let login = format!("authorization {{ user: u, password: \"{HASH}\" }}");
            let tls = tls(folder.path(), name, "");
            let block = format!("name: C, listen: \"127.0.0.1:{port}\", routes: [{routes}], {login}\n{tls}");
            servers.push(start(name, &block, "").await?);
        }
        joined(&servers).await?;
        replicate(&servers[0], json!({"num_replicas": 2})).await
    })
}

#[test]
fn a_server_that_only_dials_out_through_a_mapped_port_holds_replicas() -> Outcome {
    run_within(LIMIT, async {
        // Nobody listens on the last port, which both servers advertise.
        let ports = free_ports(2)?;
        let (listening, closed) = (ports[0], ports[1]);
        let mapped = mapped_port(listening, &Arc::default()).await?;
        let block = |listen: &str, route| {
            format!(
                "name: C, listen: \"127.0.0.1:{listen}\", advertise: \"127.0.0.1:{closed}\", routes: [\"nats://127.0.0.1:{route}\"]"
            )
        };
        let servers = [
            start("n1", &block(&listening.to_string(), closed), "").await?,
            start("n2", &block("-1", mapped), "").await?,
        ];
        joined(&servers).await?;
        replicate(&servers[0], json!({"num_replicas": 2})).await?;
        fill(&servers[1].jetstream().await?, STREAM, 21..=40).await
    })
}

#[test]
fn clusters_share_streams_under_the_tls_and_login_of_their_gateways() -> Outcome {
    run_within(LIMIT, async {
        let folder = tempfile::tempdir()?;
        Authority::new("ca")?.equip(folder.path())?;
        let (ports, seen) = (free_ports(6)?, Arc::default());
        let mut mapped = Vec::new();
        for port in &ports[3..] {
            mapped.push(mapped_port(*port, &seen).await?);
        }
        let url = |at: usize| format!("\"tls://g:s3cret@localhost:{}\"", mapped[at]);
        let remotes = format!("{{ name: A, url: {} }}, {{ name: B, url: {} }}", url(0), url(1));
        let mut servers = Vec::new();
        // No URL names the second server of B, and each cluster has its own route password.
        for (at, (name, cluster, seed)) in [("a1", "A", 0), ("b1", "B", 1), ("b2", "B", 1)]
            .into_iter()
            .enumerate()
        {
            let routes = format!(
                "name: {cluster}, listen: \"127.0.0.1:{}\", routes: [\"nats://127.0.0.1:{}\"], authorization {{ user: r, password: of{cluster} }}",
                ports[at], ports[seed]
            );
            let gateway = format!(
                "gateway {{ name: {cluster}, listen: \"127.0.0.1:{}\", advertise: \"127.0.0.1:{}\", gateways: [{remotes}]\n\
                 authorization {{ user: g, password: s3cret }}\n{} }}",
                ports[3 + at],
                mapped[at],
                tls(folder.path(), "server", "")
            );
            servers.push(start(name, &routes, &gateway).await?);
        }
        joined(&servers).await?;
        replicate(
            &servers[0],
            json!({"num_replicas": 2, "placement": {"cluster": "B"}}),
        )
        .await?;
        let seen = seen.lock().map_err(|_| "a forwarding task panicked")?;
        assert!(!seen.is_empty());
        for secret in [STREAM, "natterjack", "PRI * HTTP"] {
            assert!(
                memchr::memmem::find(&seen, secret.as_bytes()).is_none(),
                "{secret} is readable"
            );
        }
        Ok(())
    })
}

#[test]
fn only_a_server_with_a_route_gets_a_channel() -> Outcome {
    run_within(LIMIT, async {
        let ports = free_ports(3)?;
        let block = |at: usize, more: &str| {
            let (own, seed) = (ports[at], ports[0]);
            format!(
                "name: C, listen: \"127.0.0.1:{own}\", routes: [\"nats://127.0.0.1:{seed}\"], authorization {{ user: u, password: p }}\n{more}"
            )
        };
        let servers = [
            start("n1", &block(0, &format!("raft: \"127.0.0.1:{}\"", ports[2])), "").await?,
            start("n2", &block(1, ""), "").await?,
        ];
        joined(&servers).await?;
        let connect = |pass: &str, cluster: &str, name: &str| {
            let fields = json!({"user": "u", "pass": pass, "name": "NSTRANGER", "cluster": cluster, "nj_raft_name": name});
            format!("CONNECT {fields}\r\n")
        };
        for port in [ports[0], ports[2]] {
            for (lines, refusal) in [
                (connect("wrong", "C", "n3"), "Authorization Violation"),
                (connect("p", "D", "n3"), "does not match"),
                (connect("p", "C", "n2"), "without a route"),
            ] {
                let answer = exchange(port, &lines).await?;
                assert!(answer.contains(refusal), "{answer}");
            }
        }
        let answer = exchange(ports[2], &connect("p", "C", "")).await?;
        assert!(answer.contains("route to the raft port"), "{answer}");
        Ok(())
    })
}

#[test]
fn a_server_whose_certificate_is_no_route_user_does_not_join() -> Outcome {
    run_within(LIMIT, async {
        let (folder, authority) = (tempfile::tempdir()?, Authority::new("ca")?);
        authority.equip(folder.path())?;
        for user in ["member", "other"] {
            authority.issue(folder.path(), user, &[&format!("{user}.test"), "127.0.0.1"])?;
        }
        let ports = free_ports(3)?;
        let block = |at: usize, user| {
            let (own, seed, tls) = (
                ports[at],
                ports[0],
                tls(folder.path(), user, "verify_and_map: true"),
            );
            format!(
                "name: C, listen: \"127.0.0.1:{own}\", routes: [\"tls://127.0.0.1:{seed}\"], authorization {{ user: \"member.test\" }}\n{tls}"
            )
        };
        let members = [
            start("n1", &block(0, "member"), "").await?,
            start("n2", &block(1, "member"), "").await?,
        ];
        joined(&members).await?;
        let refused = start("stranger", &block(2, "other"), "").await?;
        eventually("the refusal of its channel", SOON, || async {
            let log = refused.log()?;
            Ok(log.contains("Cannot reach JetStream").then_some(()))
        })
        .await?;
        for member in &members {
            assert!(!member.page("/jsz").await?.contains("stranger"));
        }
        joined(&members).await
    })
}

#[test]
fn an_atomic_batch_larger_than_a_frame_is_replicated() -> Outcome {
    const COUNT: u64 = 70;
    run_within(LIMIT, async {
        // Copying the batch may stall a server on a busy machine, which is not the subject here.
        let servers = cluster_with(2, "", "election_timeout: \"30s\"").await?;
        replicate(&servers[0], json!({"num_replicas": 2, "allow_atomic": true})).await?;
        let client = servers[0].client().await?;
        let mut answer = Vec::new();
        for n in 1..=COUNT {
            let mut headers = HeaderMap::new();
            headers.insert("Nats-Batch-Id", "large");
            headers.insert("Nats-Batch-Sequence", n.to_string().as_str());
            if n == COUNT {
                headers.insert("Nats-Batch-Commit", "1");
            }
            let request = Request::new().headers(headers).payload(vec![7; 1_000_000].into());
            answer = client
                .send_request(STREAM, request.timeout(Some(SOON)))
                .await?
                .payload
                .into();
        }
        let answer: Value = serde_json::from_slice(&answer)?;
        assert_eq!(answer["count"], COUNT, "{answer}");
        Ok(())
    })
}

#[test]
fn renewed_certificates_of_routes_and_gateways_need_no_signal() -> Outcome {
    run_within(LIMIT, async {
        let (ports, mut servers, mut folders) = (free_ports(6)?, Vec::new(), Vec::new());
        for (at, (name, cluster, seed)) in [("a1", "A", 1), ("a2", "A", 0), ("b1", "B", 2)]
            .into_iter()
            .enumerate()
        {
            // Each server begins with an authority that the others do not trust.
            let folder = tempfile::tempdir()?;
            Authority::new(name)?.equip(folder.path())?;
            let tls = tls(folder.path(), "server", "");
            let routes = format!(
                "name: {cluster}, listen: \"127.0.0.1:{}\", routes: [\"tls://127.0.0.1:{}\"]\n{tls}",
                ports[at], ports[seed]
            );
            let gateway = format!(
                "gateway {{ name: {cluster}, listen: \"127.0.0.1:{}\"\n{tls}\n\
                 gateways: [{{name: A, url: \"tls://127.0.0.1:{}\"}}, {{name: B, url: \"tls://127.0.0.1:{}\"}}] }}",
                ports[3 + at],
                ports[3],
                ports[5]
            );
            servers.push(start(name, &routes, &gateway).await?);
            folders.push(folder);
        }
        let common = Authority::new("common")?;
        for folder in &folders {
            common.equip(folder.path())?;
        }
        joined(&servers).await?;
        replicate(
            &servers[2],
            json!({"num_replicas": 2, "placement": {"cluster": "A"}}),
        )
        .await
    })
}
