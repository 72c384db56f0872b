//! The disk without a server: the lower bound for the cost of an acknowledged message.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt as _;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::core::join;
use super::{Clock, Load};
use crate::appends::{AppendBuffer, AppendFile};
use crate::meter::{Meter, Sample};
use crate::server::Server;

/// Size of the file. It is filled beforehand, so that no sync has to record a new length.
const FILE_BYTES: usize = 16 << 20;
/// A sync that takes this long is a stall.
const STALL: Duration = Duration::from_millis(20);
/// Longest wait for the end of stalls, as a multiple of a case's duration.
const WAIT_SPANS_MAX: u32 = 15;

fn filled_file() -> Result<File> {
    let mut file = tempfile::tempfile()?;
    for _ in 0..FILE_BYTES / 4096 {
        file.write_all(&[0; 4096])?;
    }
    file.sync_all()?;
    Ok(file)
}

/// Writes and syncs `bytes` behind `count` earlier ones.
fn store(file: &File, bytes: &[u8], count: usize) -> io::Result<()> {
    file.write_all_at(bytes, (count * bytes.len() % FILE_BYTES) as u64)?;
    file.sync_data()
}

/// Waits until syncs have been fast for `load.span`, since a virtual disk can stall for seconds after an earlier case's
/// bulk writes. A timeout is not an error: the case then runs anyway.
pub(super) fn wait_until_idle(load: &Load) -> Result<()> {
    let (file, start) = (tempfile::tempfile()?, Instant::now());
    let mut last_stall = start;
    while last_stall.elapsed() < load.span && start.elapsed() < load.span * WAIT_SPANS_MAX {
        let since = Instant::now();
        store(&file, &[1; 4096], 0)?;
        if since.elapsed() >= STALL {
            last_stall = Instant::now();
        }
        std::thread::sleep(STALL / 2);
    }
    Ok(())
}

/// Repeatedly writes and syncs `size` bytes, on the file system that holds the servers' stores.
pub(super) fn synced_writes(server: &Server, load: &Load, size: usize) -> Result<Sample> {
    let file = filled_file()?;
    let (bytes, mut waits) = (vec![b'x'; size], Vec::new());
    let (meter, clock) = (Meter::start(server), Clock::new(load));
    while !clock.is_over() {
        let since = Instant::now();
        store(&file, &bytes, waits.len())?;
        waits.push(since.elapsed());
    }
    Ok(meter.stop(waits.len() as u64).with_waits(waits))
}

/// The same behind a socket: a thread that only reads, writes, syncs and answers. No server can acknowledge sooner.
pub(super) fn synced_echoes(server: &Server, load: &Load, size: usize) -> Result<Sample> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let mut client = TcpStream::connect(listener.local_addr()?)?;
    let (mut socket, file) = (listener.accept()?.0, filled_file()?);
    client.set_nodelay(true)?;
    socket.set_nodelay(true)?;
    let echo = std::thread::spawn(move || {
        let (mut bytes, mut count) = (vec![0; size], 0);
        while socket.read_exact(&mut bytes).is_ok() {
            store(&file, &bytes, count)?;
            socket.write_all(b"+")?;
            count += 1;
        }
        Ok(count as u64)
    });
    let (bytes, mut waits) = (vec![b'x'; size], Vec::new());
    let (meter, clock) = (Meter::start(server), Clock::new(load));
    while !clock.is_over() {
        let since = Instant::now();
        client.write_all(&bytes)?;
        client.read_exact(&mut [0])?;
        waits.push(since.elapsed());
    }
    drop(client);
    Ok(meter.stop(join(echo)?).with_waits(waits))
}

/// Repeatedly appends and syncs `count` messages of `size` bytes. Unlike [`synced_writes`] it never overwrites.
pub(super) fn synced_appends(server: &Server, load: &Load, count: usize, size: usize) -> Result<Sample> {
    let folder = tempfile::tempdir()?;
    let (mut file, mut buffer) = (AppendFile::create(folder.path())?, AppendBuffer::new()?);
    buffer.push(&vec![b'x'; count * size])?;
    let mut waits = Vec::new();
    let (meter, clock) = (Meter::start(server), Clock::new(load));
    while !clock.is_over() {
        let since = Instant::now();
        file.commit(&buffer)?;
        waits.push(since.elapsed());
    }
    Ok(meter.stop((waits.len() * count) as u64).with_waits(waits))
}
