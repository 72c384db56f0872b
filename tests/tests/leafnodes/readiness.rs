//! Raft channels work without the links that carry client traffic. A server dials those links as soon as it can, and does not
//! report healthy before it has them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use natterjack_tests::{
    Outcome, RawConnection, Server, api, cluster, eventually, free_ports, healthy, newcomer, patient,
    run_within, within,
};
use serde_json::{Value, json};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::{ACCOUNTS, KNOWN, client, page, start};

const LIMIT: Duration = Duration::from_secs(120);
const SOON: Duration = Duration::from_secs(60);

/// A TCP proxy that drops connections until it is opened. Dropping it closes all its connections.
struct Gate {
    port: u16,
    is_open: Arc<AtomicBool>,
    _task: JoinSet<()>,
}

impl Gate {
    /// Forwards to the port `to`. With `admits_raft`, it always passes the first route and all raft channels.
    async fn to(to: u16, admits_raft: bool) -> Outcome<Self> {
        let port = free_ports(1)?[0];
        let listener = TcpListener::bind(("127.0.0.1", port)).await?;
        let is_open = Arc::new(AtomicBool::new(false));
        let passes_all = Arc::clone(&is_open);
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut copies = JoinSet::new();
            while let Ok((near, _)) = listener.accept().await {
                let passes = passes_all.load(Ordering::Relaxed)
                    || (admits_raft && (copies.is_empty() || is_raft_channel(&near).await));
                copies.spawn(forward(near, passes.then_some(to)));
            }
        });
        Ok(Self {
            port,
            is_open,
            _task: task,
        })
    }

    fn open(&self) {
        self.is_open.store(true, Ordering::Relaxed);
    }
}

/// Connects `near` to the port `to`, or drops it if there is none.
async fn forward(mut near: TcpStream, to: Option<u16>) -> Option<(u64, u64)> {
    let mut far = TcpStream::connect(("127.0.0.1", to?)).await.ok()?;
    copy_bidirectional(&mut near, &mut far).await.ok()
}

/// Whether the CONNECT on a connection to a route port requests a raft channel.
async fn is_raft_channel(stream: &TcpStream) -> bool {
    let mut connect = [0; 1024];
    let len = stream.peek(&mut connect).await.unwrap_or(0);
    String::from_utf8_lossy(&connect[..len]).contains("nj_raft_name")
}

/// Starts the only server of the cluster `name`, whose gateway listens on `port`. It dials the cluster `other` at
/// `other_port`.
async fn one_server_cluster(
    name: &str,
    port: u16,
    other: &str,
    other_port: u16,
    more: &str,
) -> Outcome<Server> {
    let route = format!("127.0.0.1:{}", free_ports(1)?[0]);
    let config = format!(
        "server_name: {name}1, http_port: -1\n{ACCOUNTS}\n\
         cluster {{ name: {name}, listen: \"{route}\", routes: [\"nats://{route}\"] }}\n\
         gateway {{ name: {name}, listen: \"127.0.0.1:{port}\", {more}\n\
           gateways: [{{name: {other}, url: \"nats://127.0.0.1:{other_port}\"}}] }}"
    );
    start(None, config).await
}

/// The servers of the clusters A and B. A reaches B only through the gate, so B opens the raft channels.
async fn gated_clusters() -> Outcome<(Server, Server, Gate)> {
    let ports = free_ports(2)?;
    let gate = Gate::to(ports[1], false).await?;
    let a = one_server_cluster("A", ports[0], "B", gate.port, "").await?;
    let advertise = format!("advertise: \"127.0.0.1:{}\"", gate.port);
    let b = one_server_cluster("B", ports[1], "A", ports[0], &advertise).await?;
    Ok((a, b, gate))
}

/// Waits until `/healthz` of `server` fails because `link` is missing. It must not succeed before.
async fn lacks(server: &Server, link: &str) -> Outcome {
    eventually(link, SOON, || async {
        let health = page(server, "/healthz").await?;
        assert_ne!(health["status"], "ok", "healthy without its {link}");
        let error = health["error"].as_str().unwrap_or_default();
        Ok(error.ends_with(link).then_some(()))
    })
    .await
}

/// Creates a stream in `cluster` through `far`, opens `gate`, and publishes once through `near` as soon as that is healthy.
async fn first_publish_arrives(near: &Server, far: &Server, cluster: &str, gate: &Gate) -> Outcome {
    let config = json!({"name": "S", "placement": {"cluster": cluster}}).to_string();
    let created = patient::api(&client(far, "a").await?, "STREAM.CREATE.S", &config).await?;
    assert_eq!(created["error"], Value::Null);
    let client = client(near, "a").await?;
    gate.open();
    healthy(near).await?;
    let ack: Value = serde_json::from_slice(&client.request("S", "".into()).await?.payload)?;
    assert_eq!(ack["seq"], 1, "{ack}");
    assert_eq!(api(&client, "STREAM.INFO.S", "").await?["state"]["messages"], 1);
    Ok(())
}

#[test]
fn health_waits_for_the_first_gateway_only() -> Outcome {
    run_within(LIMIT, async {
        let (a, b, gate) = gated_clusters().await?;
        lacks(&a, "gateway to cluster \"B\"").await?;
        first_publish_arrives(&a, &b, "B", &gate).await?;
        drop(gate);
        eventually("the loss of the gateway", SOON, || async {
            let gateways = page(&a, "/gatewayz").await?;
            Ok(gateways["outbound_gateways"]["B"].is_null().then_some(()))
        })
        .await?;
        // The raft channels of A through the gate are lost too, which may cost an election.
        eventually("health without the gateway", SOON, || async {
            let health = page(&a, "/healthz").await?;
            assert!(!health.to_string().contains("gateway"), "{health}");
            Ok((health["status"] == "ok").then_some(()))
        })
        .await
    })
}

#[test]
#[ignore = "slow"]
fn health_does_not_wait_for_ever() -> Outcome {
    run_within(LIMIT, async {
        let (a, _b, _gate) = gated_clusters().await?;
        lacks(&a, "gateway to cluster \"B\"").await?;
        healthy(&a).await
    })
}

#[test]
fn health_waits_for_all_routes_of_a_pool() -> Outcome {
    run_within(LIMIT, async {
        let servers = cluster(2, "").await?;
        let port = page(&servers[0], "/varz").await?["cluster"]["cluster_port"].as_u64();
        let gate = Gate::to(port.ok_or("no route port")?.try_into()?, true).await?;
        let config = format!(
            "server_name: n3, http_port: -1\n\
             cluster {{ name: C1, listen: \"127.0.0.1:-1\", routes: [\"nats://127.0.0.1:{}\"] }}",
            gate.port
        );
        let third = start(None, config).await?;
        lacks(&third, "routes to server \"n1\"").await?;
        gate.open();
        healthy(&third).await?;
        assert_eq!(page(&third, "/routez").await?["num_routes"], 8);
        Ok(())
    })
}

#[test]
fn health_waits_for_the_hub_of_each_account() -> Outcome {
    run_within(LIMIT, async {
        let port = free_ports(1)?[0];
        let accounts = format!("{ACCOUNTS}\nno_auth_user: a");
        let servers = cluster(2, &accounts).await?;
        let listening = format!("{accounts}\nleafnodes {{ listen: \"127.0.0.1:{port}\" }}");
        let hub = newcomer(&servers, 3, &listening).await?;
        healthy(&hub).await?;
        let gate = Gate::to(port, false).await?;
        let config = format!(
            "server_name: edge, http_port: -1, jetstream {{ extension_hint: will_extend }}\n{ACCOUNTS}\n\
             leafnodes {{ reconnect: \"100ms\", remotes: [\
               {{url: \"nats://a:a@127.0.0.1:{}\", account: A}}, {{url: \"nats://s:s@127.0.0.1:{port}\", account: SYS}}] }}",
            gate.port
        );
        let edge = start(None, config).await?;
        lacks(&edge, "hub connection of account \"A\"").await?;
        first_publish_arrives(&edge, &hub, "C1", &gate).await
    })
}

/// Mocks cluster B. Whenever server A dials it, B connects back with `handshake`, and then fails A's attempt. That must
/// make A redial early: with its usual backoff, the sixth attempt would miss the deadline.
async fn retries_early_after(handshake: &str) -> Outcome {
    let ports = free_ports(2)?;
    let listener = TcpListener::bind(("127.0.0.1", ports[1])).await?;
    let _a = one_server_cluster("A", ports[0], "B", ports[1], "connect_backoff: true").await?;
    let started = Instant::now();
    for _ in 0..8 {
        let attempt = within("an attempt", KNOWN, async { Ok(listener.accept().await?) }).await?;
        let mut inbound = RawConnection::open(&format!("127.0.0.1:{}", ports[0])).await?;
        inbound.send(handshake.as_bytes()).await?;
        inbound.line().await?;
        // The attempt fails only now, so the server was not yet waiting when it was reached.
        drop(attempt);
    }
    assert!(
        started.elapsed() > Duration::from_secs(1),
        "early retries must back off too"
    );
    Ok(())
}

#[test]
fn a_raft_channel_cuts_the_retry_delay_of_a_gateway_short() -> Outcome {
    let handshake = "CONNECT {\"name\":\"ID\",\"gateway\":\"B\",\"nj_raft_name\":\"B1\"}\r\n";
    run_within(LIMIT, retries_early_after(handshake))
}

#[test]
fn an_inbound_gateway_cuts_the_retry_delay_short() -> Outcome {
    let handshake = "CONNECT {\"name\":\"ID\",\"gateway\":\"B\"}\r\n\
                     INFO {\"server_id\":\"ID\",\"server_name\":\"B1\",\"gateway\":\"B\"}\r\n";
    run_within(LIMIT, retries_early_after(handshake))
}

#[test]
fn a_server_that_joins_during_a_gateway_handshake_is_announced() -> Outcome {
    run_within(LIMIT, async {
        let ports = free_ports(3)?;
        let (route, gateway) = (ports[0], ports[1]);
        let config = |name: &str, own_route: &str, gateway: u16| {
            format!(
                "server_name: {name}, http_port: -1\n{ACCOUNTS}\n\
                 cluster {{ name: A, listen: \"127.0.0.1:{own_route}\", routes: [\"nats://127.0.0.1:{route}\"] }}\n\
                 gateway {{ name: A, listen: \"127.0.0.1:{gateway}\", authorization {{ timeout: 60 }} }}"
            )
        };
        let first = start(None, config("a1", &route.to_string(), gateway)).await?;
        let mut inbound = RawConnection::open(&format!("127.0.0.1:{gateway}")).await?;
        let _second = start(None, config("a2", "-1", ports[2])).await?;
        eventually("all routes", SOON, || async {
            Ok((page(&first, "/routez").await?["num_routes"] == 4).then_some(()))
        })
        .await?;
        let handshake = "CONNECT {\"name\":\"ID\",\"gateway\":\"B\"}\r\n\
                         INFO {\"server_id\":\"ID\",\"server_name\":\"B1\",\"gateway\":\"B\"}\r\nPING\r\n";
        inbound.send(handshake.as_bytes()).await?;
        loop {
            let line = inbound.line().await?;
            assert_ne!(line, "PONG", "no INFO names the second server");
            if line.starts_with("INFO ") && line.contains("\"nj_peers\":{\"a2\"") {
                return Ok(());
            }
        }
    })
}
