//! An HTTP/1.1 proxy on loopback that delays, counts and breaks requests. A request's body needs a `Content-Length`.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, Read, Write as _};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

const BUFFER_BYTES: usize = 256 << 10;
const HEAD_BYTES_MAX: u64 = 64 << 10;

/// What an [`HttpProxy`] does with traffic, also in the middle of a request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ProxyMode {
    /// Forwards it.
    #[default]
    Forward,
    /// Closes the connection.
    Refuse,
    /// Forwards nothing until the mode changes, and then closes the connection.
    Hang,
}

/// What an [`HttpProxy`] has forwarded.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Requests by method. A `GET` with S3's `list-type` counts as `LIST`.
    pub requests: BTreeMap<String, u64>,
    /// Bytes of requests, with their heads.
    pub bytes_up: u64,
    /// Bytes of responses, with their heads.
    pub bytes_down: u64,
}

impl Traffic {
    /// The number of requests with `method`.
    #[must_use]
    pub fn count(&self, method: &str) -> u64 {
        self.requests.get(method).copied().unwrap_or(0)
    }

    /// The number of all requests.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.requests.values().sum()
    }
}

#[derive(Debug, Default)]
struct State {
    mode: ProxyMode,
    delay: Duration,
    traffic: Traffic,
    is_stopped: bool,
}

#[derive(Debug, Clone, Default)]
struct Shared(Arc<Mutex<State>>);

/// A proxy in front of a loopback port. Dropping it closes its port, and each connection at its next byte.
#[derive(Debug)]
pub struct HttpProxy {
    port: u16,
    shared: Shared,
}

impl HttpProxy {
    /// Starts to forward to `target`, adding `delay` to each request.
    ///
    /// # Errors
    /// No port can be bound.
    pub fn start(target: u16, delay: Duration) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let (port, shared) = (listener.local_addr()?.port(), Shared::default());
        shared.lock().delay = delay;
        let own = shared.clone();
        thread::spawn(move || {
            for client in listener
                .incoming()
                .take_while(|_| !own.lock().is_stopped)
                .flatten()
            {
                let own = own.clone();
                thread::spawn(move || own.serve(&client, target));
            }
        });
        Ok(Self { port, shared })
    }

    /// The port that it listens on.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// Begins or ends an outage.
    pub fn set_mode(&self, mode: ProxyMode) {
        self.shared.lock().mode = mode;
    }

    /// Changes the delay of each request.
    pub fn set_delay(&self, delay: Duration) {
        self.shared.lock().delay = delay;
    }

    /// Returns the traffic since the last call.
    pub fn take_traffic(&self) -> Traffic {
        std::mem::take(&mut self.shared.lock().traffic)
    }
}

impl Drop for HttpProxy {
    fn drop(&mut self) {
        self.set_mode(ProxyMode::Refuse);
        self.shared.lock().is_stopped = true;
        // Wakes the thread that accepts.
        drop(TcpStream::connect((Ipv4Addr::LOCALHOST, self.port)));
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Fails unless the mode is to forward.
    fn admit(&self) -> io::Result<()> {
        if self.lock().mode == ProxyMode::Forward {
            return Ok(());
        }
        while self.lock().mode == ProxyMode::Hang {
            // The interval of polling.
            thread::sleep(Duration::from_millis(10));
        }
        Err(io::ErrorKind::ConnectionRefused.into())
    }

    fn serve(&self, client: &TcpStream, target: u16) -> io::Result<()> {
        let server = TcpStream::connect((Ipv4Addr::LOCALHOST, target))?;
        let sockets = [client, &server];
        sockets.iter().try_for_each(|socket| socket.set_nodelay(true))?;
        let close = |_ended: io::Result<()>| {
            sockets
                .iter()
                .for_each(|socket| drop(socket.shutdown(Shutdown::Both)))
        };
        thread::scope(|scope| {
            scope.spawn(|| close(self.copy(&server, client, |traffic| &mut traffic.bytes_down)));
            close(self.forward_requests(client, &server));
        });
        Ok(())
    }

    fn copy(
        &self,
        mut from: impl Read,
        mut to: &TcpStream,
        counter: fn(&mut Traffic) -> &mut u64,
    ) -> io::Result<()> {
        let mut buffer = vec![0; BUFFER_BYTES];
        while let bytes @ 1.. = from.read(&mut buffer)? {
            self.admit()?;
            *counter(&mut self.lock().traffic) += bytes as u64;
            to.write_all(&buffer[..bytes])?;
        }
        Ok(())
    }

    fn forward_requests(&self, client: &TcpStream, server: &TcpStream) -> io::Result<()> {
        let mut client = BufReader::new(client);
        loop {
            let (mut head, mut limited) = (String::new(), client.by_ref().take(HEAD_BYTES_MAX));
            while !head.ends_with("\r\n\r\n") {
                if limited.read_line(&mut head)? == 0 {
                    return Ok(());
                }
            }
            let mut headers = head.lines().filter_map(|line| line.split_once(':'));
            let length = headers.find(|(name, _)| name.eq_ignore_ascii_case("content-length"));
            let length = length
                .and_then(|(_, value)| value.trim().parse().ok())
                .unwrap_or(0);
            let method = match head.split(' ').take(2).collect::<Vec<_>>()[..] {
                ["GET", target] if target.contains("list-type=") => "LIST",
                [method, ..] => method,
                [] => "",
            };
            let delay = self.lock().delay;
            // The latency of a remote service.
            thread::sleep(delay);
            self.admit()?;
            *self.lock().traffic.requests.entry(method.to_owned()).or_default() += 1;
            let request = head.as_bytes().chain(client.by_ref().take(length));
            self.copy(request, server, |traffic| &mut traffic.bytes_up)?;
        }
    }
}
