//! Latency that one client sees while other clients load the server. This bystander sends a PING every millisecond.

pub(super) mod hostile;

use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;
use rustix::process::{Resource, getrlimit, setrlimit};
use serde_json::json;

use super::core::join;
use super::jetstream::api;
use super::{Clock, Load, publishes};
use crate::meter::{Meter, Sample};
use crate::server::Server;
use crate::wire::Wire;

/// Every listener requires a login, with a timeout longer than a case. The hash is of `password`, at cost 11.
pub(super) const CONFIG: &str = r#"
server_name: bench
authorization {
  timeout: 120
  users: [
    { user: plain, password: password }
    { user: hashed, password: "$2a$11$o4jiCKviV3xvbBORiVad3.AhLdy1NvwVe7vUDbaxizPqjUM971cAy" }
  ]
}
websocket { listen: "127.0.0.1:-1", no_tls: true, handshake_timeout: 120 }
mqtt { listen: "127.0.0.1:-1", authorization { timeout: 120 } }
leafnodes { listen: "127.0.0.1:-1", authorization { timeout: 120 } }
"#;

/// Pause between two pings.
const PAUSE: Duration = Duration::from_millis(1);
/// Bytes that a client reads at a time.
const ROOM: usize = 8 * 1024;
/// Connections that never finish their login, if the open-file limit allows that many.
const HALF_OPEN: u64 = 20_000;
/// Open files that are left to the server for other uses.
const FILES_SPARED: u64 = 1_100;

fn log_in(address: SocketAddr, user: &str) -> Result<Wire> {
    let login = json!({"verbose": false, "user": user, "pass": "password"});
    Wire::log_in(address, ROOM, |_| Ok(login.to_string()))
}

/// Pings until `others` has ended.
fn watch(server: &Server, others: impl FnOnce() -> Result<()> + Send + 'static) -> Result<Sample> {
    let mut wire = log_in(server.address, "plain")?;
    let meter = Meter::start(server);
    let others = std::thread::spawn(move || others().map(|()| 0));
    let mut waits = Vec::new();
    while !others.is_finished() {
        let since = Instant::now();
        wire.sync()?;
        waits.push(since.elapsed());
        sleep(PAUSE);
    }
    join(others)?;
    Ok(meter.stop(waits.len() as u64).with_waits(waits))
}

/// The baseline: no other load.
pub(super) fn quiet(server: &Server, load: &Load) -> Result<Sample> {
    let span = load.span;
    watch(server, move || {
        sleep(span);
        Ok(())
    })
}

/// Logs in `count` clients at once with a hashed password.
pub(super) fn hashed_logins(server: &Server, count: usize) -> Result<Sample> {
    let address = server.address;
    watch(server, move || {
        let one = |_| std::thread::spawn(move || log_in(address, "hashed").map(|_| 1));
        let logins: Vec<_> = (0..count).map(one).collect();
        logins.into_iter().try_for_each(|login| join(login).map(drop))
    })
}

/// Creates a stream with `count` subjects.
pub(super) fn wide_stream(server: &Server, count: usize) -> Result<Sample> {
    let mut wire = log_in(server.address, "plain")?;
    wire.send(b"SUB inbox.> 1\r\n")?;
    let subjects: Vec<String> = (0..count).map(|n| format!("wide.{n}")).collect();
    let config = json!({"name": "WIDE", "subjects": subjects}).to_string();
    wire.use_long_timeout()?;
    watch(server, move || api(&mut wire, "STREAM.CREATE.WIDE", &config))
}

/// Publishes 4 MiB to `count` subscribers that never read.
pub(super) fn stalled_subscribers(server: &Server, load: &Load, count: usize) -> Result<Sample> {
    let mut deaf = Vec::new();
    for _ in 0..count {
        let mut wire = log_in(server.address, "plain")?;
        wire.send(b"SUB deaf 1\r\n")?;
        wire.sync()?;
        deaf.push(wire);
    }
    let mut publisher = log_in(server.address, "plain")?;
    let (batch, clock) = (publishes(64, 1024, |_| "deaf".to_owned()), Clock::new(load));
    watch(server, move || {
        for _ in (0..64).take_while(|_| !clock.is_over()) {
            publisher.send(&batch)?;
            publisher.sync()?;
        }
        Ok(())
    })
}

/// A port of the server.
#[derive(Debug, Clone, Copy)]
pub(super) enum Port {
    Clients,
    WebSocket,
    Mqtt,
    LeafNodes,
}

/// Holds connections to `port` that have sent only the beginning of a login.
pub(super) fn half_open(server: &Server, load: &Load, port: Port) -> Result<Sample> {
    const CONNECT: &[u8] = b"CONNECT {\"user\":\"p";
    let (address, beginning): (_, &[u8]) = match port {
        Port::Clients => (server.address, CONNECT),
        Port::WebSocket => (
            server.listening("websocket clients on ws://")?,
            b"GET / HTTP/1.1\r\nHost: a",
        ),
        Port::Mqtt => (
            server.listening("MQTT clients on mqtt://")?,
            b"\x10\x7f\0\x04MQTT",
        ),
        Port::LeafNodes => (server.listening("leafnode connections on ")?, CONNECT),
    };
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit)?;
    let allowed = limit.maximum.unwrap_or(u64::MAX).saturating_sub(FILES_SPARED);
    let mut held = Vec::new();
    for _ in 0..HALF_OPEN.min(allowed) {
        let mut stream = TcpStream::connect(address)?;
        stream.write_all(beginning)?;
        held.push(stream);
    }
    quiet(server, load)
}
