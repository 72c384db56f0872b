//! `dev`: runs a temporary server or cluster, which is removed with its data when the command exits.

use std::net::TcpListener;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use natterjack_client::server::ServerBuilder;
use natterjack_client::{Client, Server};
use natterjack_jsapi::errors;
use natterjack_subject::names::nuid;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use crate::files;
use crate::session::{self, Session};
use crate::view::outln;

/// The most replicas that a server allows.
const REPLICAS_MAX: i64 = 5;
/// Maximum cluster size.
const SERVERS_MAX: u64 = 9;
/// Maximum attempts to start a cluster on free ports.
const ATTEMPTS_MAX: u32 = 3;
/// Maximum wait for the cluster to form.
const FORMATION_TIMEOUT: Duration = Duration::from_secs(30);
/// Stream that is created and deleted to find out whether the cluster has formed.
const PROBE_STREAM: &str = "DEV_PROBE";
/// The user of the system account.
const SYSTEM_USER: &str = "sys";
/// The user of the default account. Clients need not name it, but the console shows messages only after a login.
const USER: &str = "dev";

/// Runs the command.
pub(crate) async fn run(session: &Session) -> anyhow::Result<()> {
    let size = session.args.count("cluster")?.unwrap_or(1);
    if !(1..=SERVERS_MAX).contains(&size) {
        bail!("--cluster {size}: must be between 1 and {SERVERS_MAX}");
    }
    let shutdown = shutdown_signal()?;
    tokio::pin!(shutdown);
    let password = nuid(&mut rand::random);
    let servers = if size == 1 {
        vec![builder(session, None, &config(&password))?.start()?]
    } else {
        cluster(session, size, &config(&password))?
    };
    let urls: Vec<String> = servers.iter().map(Server::url).collect();
    let what = if size == 1 {
        "A server with JetStream is running. It stops"
    } else {
        tokio::select! {
            formed = await_members(&urls) => formed?,
            () = &mut shutdown => return Ok(()),
        }
        "A cluster with JetStream is running. It stops"
    };
    let monitoring = servers[0].url_of("monitoring");
    outln!(
        session,
        "{what} with this command.\n\n  export NATS_URL={}\n\nConsole:         {}/ui\n\
         System account:  natterjack --user {SYSTEM_USER} --password {password} server list\n\
         Console login:   user {USER}, password {password}\n",
        urls.join(","),
        monitoring.context("the server has no monitoring port")?
    )?;
    session.out.flush()?;
    shutdown.await;
    drop(servers);
    Ok(())
}

/// Installs handlers for the signals that end the command. A closed terminal sends SIGHUP, which the servers would take
/// for a reload and outlive.
fn shutdown_signal() -> anyhow::Result<impl Future<Output = ()>> {
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let (mut hangup, mut quit) = (signal(SignalKind::hangup())?, signal(SignalKind::quit())?);
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
            _ = quit.recv() => {}
        }
    })
}

/// The configuration that all servers share. Clients without a login use the default account.
fn config(password: &str) -> String {
    format!(
        "http: \"127.0.0.1:-1\"\nhttp_console_messages: true\nhttp_console_actions: true\n\
         accounts {{ $SYS {{ users: [{{ user: {SYSTEM_USER}, password: {password:?} }}] }} }}\n\
         authorization {{ users: [{{ user: {USER}, password: {password:?} }}] }}\nno_auth_user: {USER}\n"
    )
}

/// A server with `config` and the flags of the command. Each `member` of a cluster, counted from 0, gets the next port and
/// a folder of its own.
fn builder(session: &Session, member: Option<usize>, config: &str) -> anyhow::Result<ServerBuilder> {
    let args = &session.args;
    let mut builder = Server::builder().config(config);
    if let Some(port) = args.number("port")? {
        let offset = if port > 0 { member.unwrap_or(0) } else { 0 };
        builder = builder
            .arg("-p")
            .arg(port.saturating_add(offset.try_into()?).to_string());
    }
    if let Some(store) = args.non_empty("store").map(Path::new) {
        let folder = member.map_or_else(|| store.to_owned(), |member| store.join(member_name(member)));
        files::create_dir_all(&folder)?;
        builder = builder.arg("-sd").arg(folder);
    }
    Ok(builder)
}

fn member_name(member: usize) -> String {
    format!("dev-{}", member + 1)
}

/// Starts a cluster. Retries with new ports, because another process may take a port before its server binds it.
fn cluster(session: &Session, count: u64, config: &str) -> anyhow::Result<Vec<Server>> {
    let mut attempts = 1;
    loop {
        match start(session, &free_ports(count)?, config) {
            Err(_) if attempts < ATTEMPTS_MAX => attempts += 1,
            servers => return servers,
        }
    }
}

/// Returns `count` distinct unused ports.
fn free_ports(count: u64) -> anyhow::Result<Vec<u16>> {
    let listeners: Result<Vec<_>, _> = (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect();
    let ports: Result<_, _> = listeners?
        .iter()
        .map(|listener| listener.local_addr().map(|address| address.port()))
        .collect();
    Ok(ports?)
}

fn start(session: &Session, ports: &[u16], shared: &str) -> anyhow::Result<Vec<Server>> {
    let routes: Vec<String> = ports
        .iter()
        .map(|port| format!("\"nats://127.0.0.1:{port}\""))
        .collect();
    let routes = routes.join(", ");
    let server = |(number, port): (usize, &u16)| {
        let config = format!(
            "{shared}server_name: {}\ncluster {{\n  name: dev\n  listen: \"127.0.0.1:{port}\"\n  routes: [{routes}]\n}}\n",
            member_name(number)
        );
        Ok(builder(session, Some(number), &config)?.start()?)
    };
    ports.iter().enumerate().map(server).collect()
}

/// Waits until every server answers JetStream requests and a stream with the highest possible replica count can be
/// placed. A leader may be elected before all servers have joined.
async fn await_members(urls: &[String]) -> anyhow::Result<()> {
    let deadline = Instant::now() + FORMATION_TIMEOUT;
    for url in urls {
        let client = Client::connect(url.as_str()).await?;
        request_until_ok(&client, "INFO", "", deadline).await?;
        client.close().await;
    }
    let client = Client::connect(urls[0].as_str()).await?;
    let replicas = i64::try_from(urls.len())?.min(REPLICAS_MAX);
    let config = json!({"name": PROBE_STREAM, "storage": "memory", "num_replicas": replicas});
    request_until_ok(
        &client,
        &format!("STREAM.CREATE.{PROBE_STREAM}"),
        &config.to_string(),
        deadline,
    )
    .await?;
    request_until_ok(&client, &format!("STREAM.DELETE.{PROBE_STREAM}"), "", deadline).await?;
    client.close().await;
    Ok(())
}

/// Retries an API request until it succeeds. "Stream not found" counts as success, because the reply to an earlier
/// delete may have been lost.
async fn request_until_ok(
    client: &Client,
    request: &str,
    body: &str,
    deadline: Instant,
) -> anyhow::Result<()> {
    let subject = format!("$JS.API.{request}");
    loop {
        let response = client.request(subject.as_str(), body.to_owned()).await;
        let response = response.map_err(anyhow::Error::from);
        match response.and_then(|response| session::parse_response(response.payload())) {
            Ok(_) => return Ok(()),
            Err(error) if session::is_api_error(&error, errors::STREAM_NOT_FOUND.err_code) => return Ok(()),
            Err(error) if Instant::now() >= deadline => {
                return Err(error).context(format!("the cluster has not formed after {FORMATION_TIMEOUT:?}"));
            }
            Err(_) => session::sleep(Duration::from_millis(100)).await,
        }
    }
}
