//! The least that a server can do to acknowledge a synced publish, as a yardstick for the publish shapes. One thread
//! reads what has arrived, writes it to a preallocated file, syncs, and acknowledges. It has no streams, checksums,
//! deduplication or recovery, and it trusts its clients.

use std::fs::File;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpListener;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token};

/// Size of the file, which is overwritten in a circle.
const FILE_BYTES: usize = 16 << 20;
const PAGE_BYTES: usize = 4096;
const LISTENER: Token = Token(usize::MAX);
const INFO: &[u8] = b"INFO {\"version\":\"2.15.0\",\"proto\":1,\"headers\":true,\"max_payload\":1048576}\r\n";
const PUB_ACK: &str = r#"{"stream":"S","seq":1}"#;
const STREAM_INFO: &str = r#"{"config":{"name":"S"},"state":{}}"#;

struct Client {
    socket: TcpStream,
    unparsed: Vec<u8>,
    replies: Vec<u8>,
}

impl Client {
    /// Reads all input, appends the payloads to `round`, and queues the replies.
    fn read(&mut self, buffer: &mut [u8], round: &mut Vec<u8>) -> Result<()> {
        while let Ok(n) = self.socket.read(buffer) {
            self.unparsed.extend_from_slice(&buffer[..n]);
            if n < buffer.len() {
                break;
            }
        }
        let mut rest = self.unparsed.as_slice();
        while let Some(end) = memchr::memchr(b'\n', rest) {
            let (line, after) = rest.split_at(end + 1);
            let mut words = std::str::from_utf8(line)?.split_ascii_whitespace();
            match (words.next(), words.next(), words.next(), words.next_back()) {
                (Some("PUB" | "HPUB"), Some(subject), Some(reply), Some(len)) => {
                    let Some((payload, after)) = after.split_at_checked(len.parse::<usize>()? + 2) else {
                        break;
                    };
                    let body = if subject.starts_with('$') {
                        STREAM_INFO
                    } else {
                        PUB_ACK
                    };
                    round.extend_from_slice(payload);
                    write!(self.replies, "MSG {reply} 1 {}\r\n{body}\r\n", body.len())?;
                    rest = after;
                    continue;
                }
                (Some("PING"), ..) => self.replies.extend_from_slice(b"PONG\r\n"),
                _ => {}
            }
            rest = after;
        }
        self.unparsed.drain(..self.unparsed.len() - rest.len());
        Ok(())
    }
}

/// Returns the value of one of nats-server's flags. Other arguments are ignored.
fn flag(name: &str) -> Option<String> {
    std::env::args().skip_while(|argument| argument != name).nth(1)
}

fn filled_file(folder: &Path) -> Result<File> {
    std::fs::create_dir_all(folder)?;
    let mut file = File::create(folder.join("log"))?;
    for _ in 0..FILE_BYTES / PAGE_BYTES {
        file.write_all(&[0; PAGE_BYTES])?;
    }
    file.sync_all()?;
    Ok(file)
}

/// Answers every HTTP request as a healthy server does.
fn serve_health(listener: &TcpListener) {
    for mut socket in listener.incoming().flatten() {
        let _request = socket.read(&mut [0; PAGE_BYTES]);
        let _closed = socket.write_all(b"HTTP/1.0 200 OK\r\n\r\n{\"status\":\"ok\"}");
    }
}

fn accept(listener: &mio::net::TcpListener, poll: &Poll, clients: &mut Vec<Client>) -> Result<()> {
    while let Ok((mut socket, _)) = listener.accept() {
        socket.set_nodelay(true)?;
        socket.write_all(INFO)?;
        poll.registry()
            .register(&mut socket, Token(clients.len()), Interest::READABLE)?;
        clients.push(Client {
            socket,
            unparsed: Vec::new(),
            replies: Vec::new(),
        });
    }
    Ok(())
}

fn serve(mut listener: mio::net::TcpListener, file: &File) -> Result<()> {
    let (mut poll, mut events) = (Poll::new()?, Events::with_capacity(1024));
    poll.registry()
        .register(&mut listener, LISTENER, Interest::READABLE)?;
    let (mut clients, mut buffer, mut round, mut at) = (Vec::new(), vec![0; 1 << 20], Vec::new(), 0);
    loop {
        match poll.poll(&mut events, None) {
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            polled => polled?,
        }
        for event in &events {
            match event.token() {
                LISTENER => accept(&listener, &poll, &mut clients)?,
                Token(n) => clients[n].read(&mut buffer, &mut round)?,
            }
        }
        if !round.is_empty() {
            at = if at + round.len() > FILE_BYTES { 0 } else { at };
            file.write_all_at(&round, at as u64)?;
            file.sync_data()?;
            at += round.len();
            round.clear();
        }
        for client in clients.iter_mut().filter(|client| !client.replies.is_empty()) {
            let _closed = client.socket.write_all(&client.replies);
            client.replies.clear();
        }
    }
}

fn main() -> Result<()> {
    let file = filled_file(flag("-sd").context("-sd is missing")?.as_ref())?;
    // -1 asks for any free port.
    let port = flag("-p").and_then(|port| port.parse().ok()).unwrap_or(0);
    let listener = mio::net::TcpListener::bind(([127, 0, 0, 1], port).into())?;
    if let Some(port) = flag("-m") {
        let monitor = TcpListener::bind(format!("127.0.0.1:{port}"))?;
        std::thread::spawn(move || serve_health(&monitor));
    }
    if let Some(folder) = flag("--ports_file_dir") {
        let path = Path::new(&folder).join(format!("minimal-server_{}.ports", std::process::id()));
        std::fs::write(
            path,
            format!(r#"{{"nats":["nats://{}"]}}"#, listener.local_addr()?),
        )?;
    }
    serve(listener, &file)
}
