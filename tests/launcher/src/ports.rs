//! Ports that must be known before a server starts, because the configurations of other servers name them.
//!
//! A port is unbound between the probe here and the server's start, and again while a server restarts. So that no other
//! process takes it meanwhile, the range lies below the ephemeral ports and is divided into blocks. A process reserves a
//! block by binding its first port for UDP, which the system releases when the process ends.

use std::io;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::{Mutex, PoisonError};

const FIRST: u16 = 10_000;
const BLOCKS: u16 = 400;
const BLOCK_SIZE: u16 = 50;

/// Hands out each port of its blocks once.
struct Allocator {
    reservations: Vec<UdpSocket>,
    unused: Range<u16>,
}

impl Allocator {
    const fn new() -> Self {
        Self {
            reservations: Vec::new(),
            unused: 0..0,
        }
    }

    fn next(&mut self) -> io::Result<u16> {
        loop {
            let is_free = |port: &u16| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok();
            if let Some(port) = self.unused.find(is_free) {
                return Ok(port);
            }
            self.reserve_block()?;
        }
    }

    fn reserve_block(&mut self) -> io::Result<()> {
        // Start at a block that depends on the process, so that a block is rarely reused right after its release.
        let offset = u16::try_from(std::process::id() % u32::from(BLOCKS)).unwrap_or(0);
        for block in 0..BLOCKS {
            let first = FIRST + (offset + block) % BLOCKS * BLOCK_SIZE;
            if let Ok(socket) = UdpSocket::bind((Ipv4Addr::LOCALHOST, first)) {
                self.reservations.push(socket);
                self.unused = first..first + BLOCK_SIZE;
                return Ok(());
            }
        }
        Err(io::Error::other("all blocks of test ports are reserved"))
    }
}

/// Returns `count` free TCP ports that no other call returns while this process runs, in this process or another.
///
/// # Errors
/// The range is used up.
pub fn free_ports(count: usize) -> io::Result<Vec<u16>> {
    static ALLOCATOR: Mutex<Allocator> = Mutex::new(Allocator::new());
    let mut allocator = ALLOCATOR.lock().unwrap_or_else(PoisonError::into_inner);
    (0..count).map(|_| allocator.next()).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn allocators_never_share_a_port() {
        let (mut one, mut other) = (Allocator::new(), Allocator::new());
        let mut seen = BTreeSet::new();
        for _ in 0..2 * BLOCK_SIZE {
            assert!(seen.insert(one.next().unwrap()));
            assert!(seen.insert(other.next().unwrap()));
        }
    }
}
