//! `dev`: servers for trying things out, gone with their data when the command ends.

use std::net::TcpListener;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use natterjack_client::{Client, Server};
use natterjack_jetstream::limits::REPLICAS_MAX;
use natterjack_jsapi::errors;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use crate::session::{self, Session};
use crate::view::say;

/// Servers of a cluster at most.
const SERVERS_MAX: u64 = 9;
/// Most attempts to find free ports.
const TRIES: u32 = 3;
/// Longest wait for the cluster to form.
const FORMING: Duration = Duration::from_secs(30);
/// Stream that is created and deleted to find out whether the cluster has formed.
const PROBE: &str = "DEV_PROBE";

/// Runs the command.
pub(crate) async fn run(session: &Session) -> anyhow::Result<()> {
    let wanted = session.args.count("cluster")?.unwrap_or(1);
    if !(1..=SERVERS_MAX).contains(&wanted) {
        bail!("--cluster {wanted}: must be between 1 and {SERVERS_MAX}");
    }
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let ended = async {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    };
    tokio::pin!(ended);
    let servers = if wanted == 1 {
        vec![single(session)?]
    } else {
        cluster(wanted)?
    };
    let urls: Vec<String> = servers.iter().map(Server::url).collect();
    let what = if wanted == 1 {
        "A server with JetStream is running. It stops"
    } else {
        tokio::select! {
            formed = await_members(&urls) => formed?,
            () = &mut ended => return Ok(()),
        }
        "A cluster with JetStream is running. It stops"
    };
    say!(
        session,
        "{what} with this command.\n\n  export NATS_URL={}\n",
        urls.join(",")
    )?;
    session.out.flush()?;
    ended.await;
    drop(servers);
    Ok(())
}

fn single(session: &Session) -> anyhow::Result<Server> {
    let args = &session.args;
    let mut builder = Server::builder();
    if let Some(port) = args.number("port")? {
        builder = builder.arg("-p").arg(port.to_string());
    }
    if let Some(store) = args.filled("store") {
        builder = builder.arg("-sd").arg(store);
    }
    Ok(builder.start()?)
}

/// Servers that know each other. Another program may take a port before its server does; then others are tried.
fn cluster(count: u64) -> anyhow::Result<Vec<Server>> {
    let mut tries = 1;
    loop {
        match start(&free_ports(count)?) {
            Err(_) if tries < TRIES => tries += 1,
            servers => return servers,
        }
    }
}

/// Ports nobody listens on, all different.
fn free_ports(count: u64) -> anyhow::Result<Vec<u16>> {
    let listeners: Result<Vec<_>, _> = (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect();
    let ports: Result<_, _> = listeners?
        .iter()
        .map(|listener| listener.local_addr().map(|address| address.port()))
        .collect();
    Ok(ports?)
}

fn start(ports: &[u16]) -> anyhow::Result<Vec<Server>> {
    let routes: Vec<String> = ports
        .iter()
        .map(|port| format!("\"nats://127.0.0.1:{port}\""))
        .collect();
    let routes = routes.join(", ");
    let server = |(number, port): (usize, &u16)| {
        let config = format!(
            "server_name: dev-{}\ncluster {{\n  name: dev\n  listen: \"127.0.0.1:{port}\"\n  routes: [{routes}]\n}}\n",
            number + 1
        );
        Ok(Server::builder().config(config).start()?)
    };
    ports.iter().enumerate().map(server).collect()
}

/// Waits until each server answers for JetStream, and the cluster has placed a stream with the most replicas it can
/// have. A leader may be elected before all servers are members, and only the system account may ask for those.
async fn await_members(urls: &[String]) -> anyhow::Result<()> {
    let deadline = Instant::now() + FORMING;
    for url in urls {
        let client = Client::connect(url.as_str()).await?;
        insist(&client, "INFO", "", deadline).await?;
        client.close().await;
    }
    let client = Client::connect(urls[0].as_str()).await?;
    let replicas = i64::try_from(urls.len())?.min(REPLICAS_MAX);
    let config = json!({"name": PROBE, "storage": "memory", "num_replicas": replicas});
    insist(
        &client,
        &format!("STREAM.CREATE.{PROBE}"),
        &config.to_string(),
        deadline,
    )
    .await?;
    insist(&client, &format!("STREAM.DELETE.{PROBE}"), "", deadline).await?;
    client.close().await;
    Ok(())
}

/// Repeats a request to the API until it succeeds. A missing stream is a success: a deletion may have lost its answer.
async fn insist(client: &Client, request: &str, body: &str, deadline: Instant) -> anyhow::Result<()> {
    let subject = format!("$JS.API.{request}");
    loop {
        let answer = client.request(subject.as_str(), body.to_owned()).await;
        let answer = answer.map_err(anyhow::Error::from);
        match answer.and_then(|answer| session::answer(answer.payload())) {
            Ok(_) => return Ok(()),
            Err(error) if session::is_refusal(&error, errors::STREAM_NOT_FOUND.err_code) => return Ok(()),
            Err(error) if Instant::now() >= deadline => {
                return Err(error).context(format!("the cluster has not formed after {FORMING:?}"));
            }
            Err(_) => session::pause(Duration::from_millis(100)).await,
        }
    }
}
