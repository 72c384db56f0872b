//! A disk that hangs, and a client that sends until the server stops reading. Needs Linux and a C compiler.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::{Options, Outcome, Server};

const SOURCE: &str = include_str!("stall.c");
/// A client counts as blocked when the server has read nothing for this long.
const HELD: Duration = Duration::from_secs(1);
/// More bytes than the server's limits and both socket buffers hold together.
const SENT_BYTES_MAX: usize = 128 * 1024 * 1024;

/// The disk of one server, whose syncs a preloaded library can hold.
#[derive(Debug)]
pub struct StallingDisk(TempDir);

impl StallingDisk {
    /// Builds the library.
    ///
    /// # Errors
    /// The C compiler is missing or fails.
    pub fn new() -> Outcome<Self> {
        let folder = TempDir::with_prefix("natterjack-stall-")?;
        std::fs::write(folder.path().join("stall.c"), SOURCE)?;
        let made = Command::new("cc")
            .args(["-shared", "-fPIC", "-o", "stall.so", "stall.c"])
            .current_dir(folder.path())
            .output()?;
        if !made.status.success() {
            return Err(String::from_utf8_lossy(&made.stderr).into_owned().into());
        }
        Ok(Self(folder))
    }

    fn flag(&self) -> PathBuf {
        self.0.path().join("stalled")
    }

    fn record(&self) -> PathBuf {
        self.0.path().join("syncs")
    }

    /// Number of syncs that have begun.
    #[must_use]
    pub fn syncs(&self) -> u64 {
        self.record().metadata().map_or(0, |file| file.len())
    }

    /// Options of a server with this disk.
    #[must_use]
    pub fn options(&self) -> Options {
        let (library, flag) = (self.0.path().join("stall.so"), self.flag());
        let (library, flag) = (library.display(), flag.display());
        Options {
            prelude: Some(format!(
                "export LD_PRELOAD='{library}' NATTERJACK_STALL='{flag}' NATTERJACK_SYNCS='{}'",
                self.record().display()
            )),
            ..Options::default()
        }
    }

    /// Makes all further syncs hang.
    ///
    /// # Errors
    /// The flag cannot be written.
    pub fn stall(&self) -> Outcome {
        Ok(std::fs::write(self.flag(), "")?)
    }

    /// Lets syncs complete again.
    ///
    /// # Errors
    /// The disk was not stalled.
    pub fn resume(&self) -> Outcome {
        Ok(std::fs::remove_file(self.flag())?)
    }
}

/// A client named `flood` that repeats one operation and reads nothing. Dropping it resets its connection.
#[derive(Debug)]
pub struct Flood {
    socket: TcpStream,
    operation: Vec<u8>,
    sent: usize,
}

impl Flood {
    /// Sends `operation` again and again, until the server stops reading.
    ///
    /// # Errors
    /// The server takes more than its bounds allow, or closes the connection.
    pub async fn until_held(server: &Server, operation: String) -> Outcome<Self> {
        let mut socket = TcpStream::connect(server.address()).await?;
        let connect = b"CONNECT {\"verbose\":false,\"headers\":true,\"name\":\"flood\"}\r\n";
        socket.write_all(connect).await?;
        let (operation, mut sent) = (operation.into_bytes(), 0);
        while let Ok(written) = timeout(HELD, socket.write(&operation[sent % operation.len()..])).await {
            sent += written?;
            if sent > SENT_BYTES_MAX {
                return Err(format!("the server took {sent} bytes without holding the client back").into());
            }
        }
        Ok(Self {
            socket,
            operation,
            sent,
        })
    }

    /// Completes the last operation, and waits until the server has read all. Returns the number of operations.
    ///
    /// # Errors
    /// The connection ends first.
    pub async fn finish(mut self) -> Outcome<u64> {
        let rest = &self.operation[self.sent % self.operation.len()..];
        self.socket.write_all(&[rest, b"PING\r\n"].concat()).await?;
        let mut lines = BufReader::new(self.socket).lines();
        while lines.next_line().await?.ok_or("the flood was closed")? != "PONG" {}
        Ok((self.sent / self.operation.len()) as u64 + 1)
    }
}

/// A `PUB` of 4 KiB of blanks; `to` is its subject, and may have a reply subject behind it.
#[must_use]
pub fn padded_publish(to: &str) -> String {
    format!("PUB {to} 4096\r\n{:4096}\r\n", "")
}
