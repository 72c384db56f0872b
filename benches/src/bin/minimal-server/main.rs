//! The least that a server can do to acknowledge synced messages, as a yardstick for the application shapes. One thread
//! reads what has arrived, writes it to a preallocated file, syncs, and replies; only large messages are synced by a
//! second one. It has no streams, checksums, deduplication, elections or recovery, and it trusts its clients.

mod bulk;
mod connection;
mod journal;
mod object;
mod server;

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use self::server::Server;

const HOST: &str = "127.0.0.1:";
/// How long a follower waits for the leader to start.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
const JOIN_INTERVAL: Duration = Duration::from_millis(10);
/// The response to every monitoring request.
const HEALTHY: &[u8] = b"HTTP/1.0 200 OK\r\n\r\n{\"status\":\"ok\",\"meta_cluster\":{\"leader\":\"n0\"}}";

/// Returns the value of one of nats-server's flags. Other arguments are ignored.
fn flag(name: &str) -> Option<String> {
    std::env::args().skip_while(|argument| argument != name).nth(1)
}

/// Returns this server's cluster address and its first route, which is the leader's address, from the flags or the
/// config file.
fn cluster_addresses() -> Result<Option<(SocketAddr, SocketAddr)>> {
    let text = match flag("-c") {
        Some(path) => std::fs::read_to_string(path)?,
        None => ["-cluster", "-routes"].into_iter().filter_map(flag).collect(),
    };
    let mut addresses = text.split(HOST).skip(1).filter_map(|rest| {
        let port = rest.split(|c: char| !c.is_ascii_digit()).next()?;
        format!("{HOST}{port}").parse().ok()
    });
    Ok(addresses.next().zip(addresses.next()))
}

fn connect_to_leader(leader: SocketAddr) -> Result<TcpStream> {
    let deadline = Instant::now() + JOIN_TIMEOUT;
    loop {
        match TcpStream::connect(leader) {
            Err(_) if Instant::now() < deadline => std::thread::sleep(JOIN_INTERVAL),
            connected => return connected.context("the leader does not listen"),
        }
    }
}

fn serve_health(listener: &TcpListener) {
    for mut socket in listener.incoming().flatten() {
        let _request = socket.read(&mut [0; 4096]);
        let _closed = socket.write_all(HEALTHY);
    }
}

/// Writes the files that the load generator waits for.
fn announce(address: SocketAddr) -> Result<()> {
    if let Some(path) = flag("-l") {
        std::fs::write(path, "new metadata leader\n")?;
    }
    if let Some(folder) = flag("--ports_file_dir") {
        let path = Path::new(&folder).join(format!("minimal-server_{}.ports", std::process::id()));
        std::fs::write(path, format!(r#"{{"nats":["nats://{address}"]}}"#))?;
    }
    Ok(())
}

fn main() -> Result<()> {
    let mut server = Server::new(flag("-sd").context("-sd is missing")?.as_ref())?;
    // -1 asks for any free port.
    let port = flag("-p").and_then(|port| port.parse().ok()).unwrap_or(0);
    let address = server.listen(([127, 0, 0, 1], port).into())?;
    match cluster_addresses()? {
        Some((own, leader)) if own == leader => drop(server.listen(own)?),
        Some((_, leader)) => server.follow(connect_to_leader(leader)?)?,
        None => {}
    }
    if let Some(port) = flag("-m") {
        let monitor = TcpListener::bind(format!("{HOST}{port}"))?;
        std::thread::spawn(move || serve_health(&monitor));
    }
    announce(address)?;
    server.run()
}
