//! SeaweedFS, as the S3 service of tests and benchmarks.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::process::Command;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::{Process, free_ports};

const START_TIMEOUT: Duration = Duration::from_secs(90);
const SERVICES: [&str; 4] = ["s3", "filer", "master", "volume"];

/// A `weed server` on loopback, with an empty bucket. Dropping it kills the process and removes the data.
#[derive(Debug)]
pub struct Seaweed {
    process: Process,
    s3_port: u16,
    filer_port: u16,
    grpc_ports: Vec<u16>,
    dir: TempDir,
}

/// Sends a request without credentials, and returns the status.
fn request(port: u16, method: &str, path: &str, body: &str) -> io::Result<u16> {
    let mut socket = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
    socket.set_read_timeout(Some(Duration::from_secs(20)))?;
    let head = format!("{method} {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close");
    socket.write_all(format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).as_bytes())?;
    let mut response = String::new();
    // Only the status line, since weed may leave the connection open.
    BufReader::new(socket).read_line(&mut response)?;
    let status = response.split(' ').nth(1).and_then(|status| status.parse().ok());
    status.ok_or_else(|| io::Error::other(format!("not HTTP: {response:?}")))
}

impl Seaweed {
    /// The bucket that exists from the start.
    pub const BUCKET: &str = "archive";
    /// The id of the only access key.
    pub const ACCESS_KEY_ID: &str = "test-key-id";
    /// The secret of that key.
    pub const SECRET_ACCESS_KEY: &str = "test-secret";

    /// Starts `weed` from the `PATH`, and waits until it stores objects.
    ///
    /// # Errors
    /// `weed` is missing, exits, or does not become ready.
    pub fn start() -> io::Result<Self> {
        let (dir, ports) = (tempfile::tempdir()?, free_ports(8)?);
        let (id, secret) = (Self::ACCESS_KEY_ID, Self::SECRET_ACCESS_KEY);
        let keys = format!(r#""credentials":[{{"accessKey":"{id}","secretKey":"{secret}"}}]"#);
        let identity = format!(r#"{{"name":"test",{keys},"actions":["Admin","Read","Write","List"]}}"#);
        std::fs::write(
            dir.path().join("s3.json"),
            format!(r#"{{"identities":[{identity}]}}"#),
        )?;
        let mut command = Command::new("weed");
        command
            .args(["server", "-dir=.", "-ip=127.0.0.1", "-master.telemetry=false"])
            .args([
                "-master.volumeSizeLimitMB=256",
                "-volume.max=100",
                "-volume.minFreeSpace=100MiB",
            ])
            .args(["-s3", "-s3.config=s3.json", "-s3.port.iceberg=0"])
            .args(["-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"]);
        for (service, ports) in SERVICES.iter().zip(ports.chunks(2)) {
            command.arg(format!("-{service}.port={}", ports[0]));
            command.arg(format!("-{service}.port.grpc={}", ports[1]));
        }
        let log = File::create(dir.path().join("weed.log"))?;
        command.current_dir(&dir).stdout(log.try_clone()?).stderr(log);
        let advice = |error| {
            io::Error::other(format!(
                "{error}; install SeaweedFS 4.18 (conda-forge: seaweedfs)"
            ))
        };
        let mut weed = Self {
            process: Process::spawn(&mut command).map_err(advice)?,
            s3_port: ports[0],
            filer_port: ports[2],
            grpc_ports: ports.chunks(2).map(|ports| ports[1]).collect(),
            dir,
        };
        weed.wait_until_ready()?;
        weed.create_bucket(Self::BUCKET)?;
        // The first write creates the bucket's volumes, which on a busy machine outlasts a request's deadline.
        for (method, body) in [("PUT", "yes"), ("DELETE", "")] {
            request(
                weed.filer_port,
                method,
                &format!("/buckets/{}/ready", Self::BUCKET),
                body,
            )?;
        }
        Ok(weed)
    }

    fn wait_until_ready(&mut self) -> io::Result<()> {
        let deadline = Instant::now() + START_TIMEOUT;
        while self.process.try_wait()?.is_none() && Instant::now() < deadline {
            // The write succeeds once the volume server has joined.
            let is_ready = request(self.s3_port, "GET", "/", "").is_ok()
                && matches!(request(self.filer_port, "PUT", "/ready", "yes"), Ok(200..300));
            if is_ready {
                return Ok(());
            }
            // The interval of polling.
            std::thread::sleep(Duration::from_millis(100));
        }
        let log = std::fs::read_to_string(self.dir.path().join("weed.log"))?;
        Err(io::Error::other(format!("weed has not become ready:\n{log}")))
    }

    /// Creates a bucket. Each takes seven of the hundred volumes once it is written to.
    ///
    /// # Errors
    /// The request fails.
    pub fn create_bucket(&self, name: &str) -> io::Result<()> {
        // A bucket is a folder of the filer, whose API needs no signature.
        match request(self.filer_port, "POST", &format!("/buckets/{name}/"), "")? {
            200..300 => Ok(()),
            status => Err(io::Error::other(format!(
                "cannot create the bucket {name}: {status}"
            ))),
        }
    }

    /// The port of the S3 API.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.s3_port
    }

    /// The port of the filer, which lists the folder `/buckets` without credentials.
    #[must_use]
    pub const fn filer_port(&self) -> u16 {
        self.filer_port
    }

    /// The keys of a tier's block for `prefix` in [`Self::BUCKET`]. `port` is [`Self::port`], or that of a proxy.
    #[must_use]
    pub fn tier_keys(port: u16, prefix: &str) -> String {
        let (bucket, id, secret) = (Self::BUCKET, Self::ACCESS_KEY_ID, Self::SECRET_ACCESS_KEY);
        format!(
            "url: \"s3://{bucket}/{prefix}\", endpoint: \"http://127.0.0.1:{port}\", \
             access_key_id: \"{id}\", secret_access_key: \"{secret}\""
        )
    }
}

impl Drop for Seaweed {
    fn drop(&mut self) {
        self.process.kill();
        // No flag moves these sockets.
        for (service, port) in SERVICES.iter().zip(&self.grpc_ports) {
            drop(std::fs::remove_file(format!(
                "/tmp/seaweedfs-{service}-grpc-{port}.sock"
            )));
        }
    }
}
