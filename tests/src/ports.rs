//! Ports that a test must know before it starts a server, because other servers' configurations name them.

use std::net::TcpListener;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::Outcome;

/// First port of a range that the system does not assign for port 0. Otherwise another server could get a port between its
/// probe and its use.
const FIRST: u32 = 10_000;
const COUNT: u32 = 20_000;

/// Gives `count` free ports.
///
/// # Errors
/// There are not so many.
pub fn free_ports(count: usize) -> Outcome<Vec<u16>> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    // Programs that run at the same time begin in different places.
    let begin = std::process::id().wrapping_mul(499);
    let ports = (0..COUNT).filter_map(|_| {
        let next = begin.wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed)) % COUNT;
        let port = u16::try_from(FIRST + next).ok()?;
        TcpListener::bind(("127.0.0.1", port)).ok()?;
        Some(port)
    });
    let ports: Vec<u16> = ports.take(count).collect();
    if ports.len() < count {
        return Err("no port is free".into());
    }
    Ok(ports)
}
