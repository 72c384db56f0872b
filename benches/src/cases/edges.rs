//! Messages by WebSocket, by MQTT, between a hub and its leaf node, and between clusters. The bytes to send are prepared in
//! advance, so that the servers are measured and not the generator.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use natterjack_proto::ws::{Decoder, Dial, Event, Opcode, put_masked};
use prost::encoding::encode_varint;

use super::core::{delivered_len, fan_out_from, join};
use super::{Batch, Clock, Load, batch_of, publishes};
use crate::meter::{Meter, Sample};
use crate::server::Server;

/// Messages that have not come by then are lost.
const LOST_AFTER: Duration = Duration::from_secs(20);
/// The most that is read at once, bytes.
const READ_BYTES: usize = 256 * 1024;
/// Messages with QoS 1 on their way.
const WINDOW: u16 = 256;

/// A connection of a client.
struct Link {
    stream: TcpStream,
    /// Reads the frames of a WebSocket.
    frames: Option<Decoder>,
    buffer: Vec<u8>,
}

impl Link {
    fn open(address: SocketAddr) -> Result<Self> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(LOST_AFTER))?;
        Ok(Self {
            stream,
            frames: None,
            buffer: vec![0; READ_BYTES],
        })
    }

    /// A client by WebSocket that has logged in.
    fn websocket(address: SocketAddr) -> Result<Self> {
        let mut link = Self::open(address)?;
        let dial = Dial {
            host: address.to_string(),
            path: "/".into(),
            nonce: [7; 16],
            offers_compression: false,
            refuses_masks: false,
        };
        let mut request = Vec::new();
        dial.encode(&mut request);
        link.stream.write_all(&request)?;
        let mut answer = Vec::new();
        while !answer.ends_with(b"\r\n\r\n") {
            let mut byte = [0];
            link.stream.read_exact(&mut byte)?;
            answer.push(byte[0]);
        }
        link.frames = Some(Decoder::new(false, false));
        link.stream
            .write_all(&framed(b"CONNECT {\"verbose\":false}\r\n"))?;
        link.sync()?;
        Ok(link)
    }

    /// A client by MQTT that has logged in.
    fn mqtt(address: SocketAddr, id: &str) -> Result<Self> {
        let mut link = Self::open(address)?;
        let length = u8::try_from(id.len())?;
        let head = [
            0x10,
            12 + length,
            0,
            4,
            b'M',
            b'Q',
            b'T',
            b'T',
            4,
            2,
            0,
            0,
            0,
            length,
        ];
        link.stream.write_all(&[&head[..], id.as_bytes()].concat())?;
        link.expect(&[0x20, 2, 0, 0])?;
        Ok(link)
    }

    fn expect(&mut self, wanted: &[u8]) -> Result<()> {
        let mut answer = vec![0; wanted.len()];
        self.stream.read_exact(&mut answer)?;
        ensure!(answer == wanted, "{answer:?} came, not {wanted:?}");
        Ok(())
    }

    /// Reads once, and shows `on_message` what came without frames around it.
    fn take(&mut self, mut on_message: impl FnMut(&[u8])) -> Result<()> {
        let n = self.stream.read(&mut self.buffer)?;
        if n == 0 {
            bail!("the server closed the connection");
        }
        let Some(frames) = &mut self.frames else {
            on_message(&self.buffer[..n]);
            return Ok(());
        };
        let mut at = 0;
        while at < n {
            let step = frames.step(&mut self.buffer[at..n])?;
            at += step.used;
            if let Event::Data { len, .. } = step.event {
                on_message(&self.buffer[at - len..at]);
            }
        }
        Ok(())
    }

    /// Waits until the server has dealt with everything that was sent by WebSocket.
    fn sync(&mut self) -> Result<()> {
        self.stream.write_all(&framed(b"PING\r\n"))?;
        let mut said = Vec::new();
        while !said.ends_with(b"PONG\r\n") {
            self.take(|bytes| said.extend_from_slice(bytes))?;
        }
        Ok(())
    }
}

/// A message of a client's WebSocket.
fn framed(payload: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    put_masked(
        &mut frame,
        Opcode::Binary,
        false,
        [9, 8, 7, 6],
        std::iter::once(payload),
    );
    frame
}

/// A PUBLISH on `a/b`.
fn publish(qos: u8, id: u16, size: usize) -> Vec<u8> {
    let length = 5 + 2 * usize::from(qos.min(1)) + size;
    let mut packet = vec![0x30 | qos << 1];
    encode_varint(length as u64, &mut packet);
    packet.extend_from_slice(b"\0\x03a/b");
    if qos > 0 {
        packet.extend_from_slice(&id.to_be_bytes());
    }
    packet.resize(packet.len() + size, b'x');
    packet
}

/// Has `sender` send `batch` over and over and `receiver` count bytes until all have come.
fn through(
    server: &Server,
    load: &Load,
    mut sender: Link,
    mut receiver: Link,
    batch: &Batch,
    sync: fn(&mut Link) -> Result<()>,
) -> Result<Sample> {
    let expected = Arc::new(AtomicU64::new(u64::MAX));
    let wanted = Arc::clone(&expected);
    let meter = Meter::start(server);
    let receiving: JoinHandle<Result<()>> = std::thread::spawn(move || {
        receiver
            .stream
            .set_read_timeout(Some(Duration::from_millis(20)))?;
        let (mut came, mut last) = (0, Instant::now());
        while came < wanted.load(Ordering::Relaxed) {
            let before = came;
            match receiver.take(|bytes| came += bytes.len() as u64) {
                Ok(()) => last = Instant::now(),
                Err(error) if came == before && last.elapsed() > LOST_AFTER => return Err(error),
                Err(_) => {}
            }
        }
        Ok(())
    });
    let (clock, mut sent) = (Clock::new(load), 0);
    while !clock.is_over() {
        sender.stream.write_all(&batch.bytes)?;
        sent += batch.count as u64;
    }
    sync(&mut sender)?;
    expected.store(sent * batch.delivered_len, Ordering::Relaxed);
    join(receiving)?;
    Ok(meter.stop(sent))
}

/// One publishes by WebSocket, another receives so.
pub(super) fn websocket(server: &Server, load: &Load, size: usize) -> Result<Sample> {
    let address = server.listening("websocket clients on ws://")?;
    let (sender, mut receiver) = (Link::websocket(address)?, Link::websocket(address)?);
    receiver.stream.write_all(&framed(b"SUB a.b 1\r\n"))?;
    receiver.sync()?;
    let count = batch_of(size);
    let batch = Batch {
        bytes: framed(&publishes(count, size, |_| "a.b".into())),
        count,
        delivered_len: delivered_len("a.b", size),
    };
    through(server, load, sender, receiver, &batch, Link::sync)
}

/// The same by MQTT with QoS 0.
pub(super) fn mqtt(server: &Server, load: &Load, size: usize) -> Result<Sample> {
    let address = server.listening("MQTT clients on mqtt://")?;
    let (sender, mut receiver) = (Link::mqtt(address, "sender")?, Link::mqtt(address, "receiver")?);
    receiver.stream.write_all(b"\x82\x08\0\x01\0\x03a/b\0")?;
    receiver.expect(&[0x90, 3, 0, 1, 0])?;
    let (count, one) = (batch_of(size), publish(0, 0, size));
    let batch = Batch {
        bytes: one.repeat(count),
        count,
        delivered_len: one.len() as u64,
    };
    through(server, load, sender, receiver, &batch, |link| {
        link.stream.write_all(&[0xc0, 0])?;
        link.expect(&[0xd0, 0])
    })
}

/// One publishes with QoS 1 and waits for the answers to so many at a time.
pub(super) fn mqtt_stored(server: &Server, load: &Load, size: usize) -> Result<Sample> {
    let mut sender = Link::mqtt(server.listening("MQTT clients on mqtt://")?, "sender")?;
    let batch: Vec<u8> = (1..=WINDOW).flat_map(|id| publish(1, id, size)).collect();
    let mut answers = vec![0; 4 * usize::from(WINDOW)];
    let (meter, clock, mut sent) = (Meter::start(server), Clock::new(load), 0);
    while !clock.is_over() {
        sender.stream.write_all(&batch)?;
        sender.stream.read_exact(&mut answers)?;
        ensure!(
            answers.chunks(4).all(|answer| answer[0] == 0x40),
            "another answer came"
        );
        sent += u64::from(WINDOW);
    }
    Ok(meter.stop(sent))
}

/// A client of the hub publishes, one of a leaf node receives.
pub(super) fn leaf(server: &Server, load: &Load, size: usize) -> Result<Sample> {
    let hub = server.listening("leafnode connections on ")?;
    let config = format!("leafnodes {{ remotes: [ {{ url: \"nats://{hub}\" }} ] }}\n");
    let leaf = server.beside(&config)?;
    fan_out_from(server, &leaf, load, size)
}

/// A client of one cluster publishes, one of another cluster receives.
pub(super) fn gateway(server: &Server, load: &Load, size: usize) -> Result<Sample> {
    let east = server.listening("gateways connections on ")?;
    let config = format!(
        "server_name: west\ngateway {{ name: WEST, listen: \"127.0.0.1:-1\", gateways: [ {{ name: EAST, url: \"nats://{east}\" }} ] }}\n"
    );
    let west = server.beside(&config)?;
    fan_out_from(server, &west, load, size)
}
