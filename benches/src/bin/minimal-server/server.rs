//! The event loop. In a cluster, followers forward publishes to the leader, which replicates each round to the first
//! follower while it syncs. Those two are a quorum, so the third server stores nothing.

use std::io::ErrorKind;
use std::mem::take;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use mio::net::{TcpListener, TcpStream};
use mio::{Events, Interest, Poll, Token, Waker};

use crate::bulk::{self, BulkWriter};
use crate::connection::{Connection, Op, append_op};
use crate::journal::Journal;
use crate::object::LatestObject;

/// Shared by all listeners. The token of a connection is its index.
const LISTENER: Token = Token(usize::MAX);
const BULK_SYNCED: Token = Token(usize::MAX - 1);
const INFO: &[u8] = b"INFO {\"version\":\"2.15.0\",\"proto\":1,\"headers\":true,\"max_payload\":1048576}\r\n";
const PUB_ACK: &[u8] = br#"{"stream":"S","seq":1}"#;
/// The response to every API request. Clients accept it as both stream info and consumer info.
const API_RESPONSE: &[u8] = br#"{"name":"c","stream_name":"S","config":{"name":"S"},"state":{}}"#;
const ACK_SUBJECT: &str = "$JS.ACK.S.c.1.1.1.1.0";
/// What a pull for one message receives.
const JOB: &[u8] = &[0; 512];

/// Encoded messages, each with the index of the connection to send it on.
pub(crate) type Output = Vec<(usize, Vec<u8>)>;

/// Messages that are synced together, and the output that waits for that.
#[derive(Default)]
struct Round {
    bytes: Vec<u8>,
    output: Output,
}

pub(crate) struct Server {
    poll: Poll,
    listeners: Vec<TcpListener>,
    connections: Vec<Connection>,
    journal: Journal,
    bulk: Arc<BulkWriter>,
    round: Round,
    /// The output of the round that the follower is syncing. The next round waits for it, which is faster than pipelining.
    unreplicated: Option<Output>,
    /// Index of the connection to the leader, on a follower.
    leader: Option<usize>,
    /// Index of the connection to the first follower, on the leader.
    follower: Option<usize>,
    /// Connection index and reply subject of the latest pull request for several messages. All new messages are
    /// delivered there, whatever its batch size.
    consumer: Option<(usize, String)>,
    object: LatestObject,
}

impl Server {
    pub(crate) fn new(folder: &Path) -> Result<Self> {
        let (poll, journal) = (Poll::new()?, Journal::create(folder)?);
        Ok(Self {
            bulk: BulkWriter::start(folder, Waker::new(poll.registry(), BULK_SYNCED)?)?,
            poll,
            listeners: Vec::new(),
            connections: Vec::new(),
            journal,
            round: Round::default(),
            unreplicated: None,
            leader: None,
            follower: None,
            consumer: None,
            object: LatestObject::default(),
        })
    }

    /// Adds a listener, and returns its address.
    pub(crate) fn listen(&mut self, address: SocketAddr) -> Result<SocketAddr> {
        let mut listener = TcpListener::bind(address)?;
        self.poll
            .registry()
            .register(&mut listener, LISTENER, Interest::READABLE)?;
        let address = listener.local_addr()?;
        self.listeners.push(listener);
        Ok(address)
    }

    /// Makes this server a follower of the one behind `socket`.
    pub(crate) fn follow(&mut self, socket: std::net::TcpStream) -> Result<()> {
        socket.set_nonblocking(true)?;
        self.leader = Some(self.connections.len());
        self.add(TcpStream::from_std(socket), b"JOIN\r\n")
    }

    fn add(&mut self, mut socket: TcpStream, greeting: &[u8]) -> Result<()> {
        socket.set_nodelay(true)?;
        let token = Token(self.connections.len());
        self.poll
            .registry()
            .register(&mut socket, token, Interest::READABLE)?;
        self.connections.push(Connection::new(socket, greeting));
        Ok(())
    }

    pub(crate) fn run(mut self) -> Result<()> {
        let (mut events, mut buffer) = (Events::with_capacity(1024), vec![0; 1 << 20]);
        loop {
            self.flush();
            match self.poll.poll(&mut events, None) {
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                polled => polled?,
            }
            for event in &events {
                match event.token() {
                    LISTENER => self.accept()?,
                    BULK_SYNCED => self.release(self.bulk.take_synced()?),
                    Token(index) => self.read(index, &mut buffer)?,
                }
            }
            if !self.round.bytes.is_empty() && self.unreplicated.is_none() {
                self.commit()?;
            }
        }
    }

    fn accept(&mut self) -> Result<()> {
        while let Some((socket, _)) = self.listeners.iter().find_map(|listener| listener.accept().ok()) {
            self.add(socket, INFO)?;
        }
        Ok(())
    }

    fn flush(&mut self) {
        self.connections.iter_mut().for_each(Connection::flush);
    }

    fn read(&mut self, from: usize, buffer: &mut [u8]) -> Result<()> {
        self.connections[from].read(buffer);
        let mut input = take(&mut self.connections[from].input);
        let mut rest = input.as_slice();
        while let Some((op, after)) = Op::parse(rest)? {
            self.handle(from, &op)?;
            rest = after;
        }
        input.drain(..input.len() - rest.len());
        self.connections[from].input = input;
        Ok(())
    }

    fn handle(&mut self, from: usize, op: &Op<'_>) -> Result<()> {
        match *op {
            Op::Ping => self.connections[from].output.extend_from_slice(b"PONG\r\n"),
            Op::Subscribe { subject, sid } => self.connections[from].subscribe(subject, sid),
            Op::Unsubscribe { sid } => self.connections[from].unsubscribe(sid),
            Op::Publish {
                subject,
                reply,
                payload,
            } => match self.leader {
                Some(leader) => {
                    let head = format_args!("PUB {subject} {from}/{reply}");
                    append_op(&mut self.connections[leader].output, head, payload)?;
                }
                None => self.on_publish(from, subject, reply, payload)?,
            },
            Op::Reply { subject, payload } => {
                let (client, reply) = subject.split_once('/').context("a reply names no client")?;
                self.connections[client.parse::<usize>()?].send(reply, "", payload)?;
            }
            Op::Join => self.follower = self.follower.or(Some(from)),
            Op::Append(bytes) => self.round.bytes.extend_from_slice(bytes),
            Op::Synced => {
                let output = self.unreplicated.take().context("no round is being replicated")?;
                self.release(output);
            }
            Op::Ignored => {}
        }
        Ok(())
    }

    /// Answers a request to the JetStream API.
    fn on_request(&mut self, from: usize, operation: &str, reply: &str, payload: &[u8]) -> Result<()> {
        let client = &mut self.connections[from];
        if operation.starts_with("CONSUMER.MSG.NEXT.") {
            if serde_json::from_slice::<serde_json::Value>(payload)?["batch"] == 1 {
                return client.send(reply, ACK_SUBJECT, JOB);
            }
            self.consumer = Some((from, reply.to_owned()));
        } else if operation.starts_with("STREAM.MSG.GET.") {
            client.send(reply, "", self.object.get_meta(payload)?.as_bytes())?;
        } else {
            client.send(reply, "", API_RESPONSE)?;
            if operation.starts_with("CONSUMER.CREATE.OBJ_") {
                self.object.deliver(payload, client)?;
            }
        }
        Ok(())
    }

    fn on_publish(&mut self, from: usize, subject: &str, reply: &str, payload: &[u8]) -> Result<()> {
        if let Some(operation) = subject.strip_prefix("$JS.API.") {
            return self.on_request(from, operation, reply, payload);
        }
        let (client, is_object) = (&self.connections[from], subject.starts_with("$O."));
        if is_object {
            self.object.store(subject, payload);
        }
        // An object's metadata shares the sync of its last chunks.
        if (is_object || payload.len() >= bulk::PAYLOAD_BYTES_MIN)
            && !reply.is_empty()
            && self.follower.is_none()
            && self.consumer.is_none()
        {
            self.bulk
                .push(payload, from, client.message(reply, "", PUB_ACK)?)?;
        } else if !reply.is_empty() {
            // A publish or a confirmed ack.
            self.round.bytes.extend_from_slice(subject.as_bytes());
            self.round.bytes.extend_from_slice(payload);
            self.round
                .output
                .push((from, client.message(reply, "", PUB_ACK)?));
            if let Some((consumer, inbox)) = &self.consumer {
                let delivery = self.connections[*consumer].message(inbox, ACK_SUBJECT, payload)?;
                self.round.output.push((*consumer, delivery));
            }
        }
        Ok(())
    }

    /// Replicates and syncs the round.
    fn commit(&mut self) -> Result<()> {
        if let Some(follower) = self.follower {
            let follower = &mut self.connections[follower];
            append_op(&mut follower.output, format_args!("APPEND"), &self.round.bytes)?;
            follower.flush();
        }
        self.flush();
        self.journal.commit(&self.round.bytes)?;
        self.round.bytes.clear();
        let output = take(&mut self.round.output);
        match (self.leader, self.follower) {
            (Some(leader), _) => self.connections[leader].output.extend_from_slice(b"SYNCED\r\n"),
            (_, Some(_)) => self.unreplicated = Some(output),
            _ => self.release(output),
        }
        Ok(())
    }

    fn release(&mut self, output: Output) {
        for (to, op) in output {
            self.connections[to].output.extend_from_slice(&op);
        }
    }
}
