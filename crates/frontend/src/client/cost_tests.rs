//! Tests of the cost of passing a message between connections, in deterministic units: allocations, system calls and
//! copied bytes. They run the real connection tasks on the test thread.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use natterjack_broker::broker::Broker;
use natterjack_broker::conn::Conn;
use natterjack_config::Options;
use natterjack_net::socket::io::{COPIED, Io, SYSCALLS};
use tokio::io::Interest;
use tokio::net::TcpListener;

use super::read::{DELIVERIES_MAX, Read};
use super::task::Task;

/// Messages per batch: about as many as fit into one read.
const MESSAGES: u64 = 400;

const TIMEOUT: Duration = Duration::from_secs(10);

/// A client and the server's side of it.
struct Pair {
    client: TcpStream,
    task: Task,
}

impl Pair {
    async fn open(broker: &Arc<Broker>, listener: &TcpListener) -> Self {
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (stream, address) = listener.accept().await.unwrap();
        let id = broker.next_conn_id();
        let max = broker.options.limits.max_pending_bytes;
        let conn = Arc::new(Conn::new(
            id,
            Io::tcp(stream),
            address,
            broker.global_account(),
            max,
            false,
        ));
        assert!(broker.on_opened(&conn));
        let task = Task::new(broker, &conn);
        Self { client, task }
    }

    /// Handles received bytes as `serve` does.
    fn process_input(&mut self) {
        while !matches!(self.task.read(), Read::Blocked) {
            self.task.session.flush();
        }
    }

    /// Returns the number of messages that the client received since the last call.
    fn count_messages(&mut self, buffer: &mut [u8]) -> u64 {
        let mut received = 0;
        while let Ok(n) = self.client.read(buffer) {
            assert!(n > 0, "the server closed the connection");
            received += buffer[..n].iter().filter(|b| **b == b'M').count() as u64;
        }
        received
    }

    async fn send(&mut self, bytes: &[u8]) {
        self.client.write_all(bytes).unwrap();
        self.task.session.conn.io.ready(Interest::READABLE).await.unwrap();
    }
}

/// Cost of one batch, once warm.
#[derive(Debug, Clone, Copy)]
struct Cost {
    allocations: u64,
    syscalls: u64,
    /// Bytes of payload that were copied within the server.
    copied: u64,
}

impl Cost {
    const MAX: Self = Self {
        allocations: u64::MAX,
        syscalls: u64::MAX,
        copied: u64::MAX,
    };

    fn min(self, other: Self) -> Self {
        Self {
            allocations: self.allocations.min(other.allocations),
            syscalls: self.syscalls.min(other.syscalls),
            copied: self.copied.min(other.copied),
        }
    }
}

/// A workload.
#[derive(Debug, Clone, Copy)]
struct Load {
    receivers: usize,
    sub: &'static str,
    /// Deliveries per published message.
    copies: u64,
    messages: u64,
    size: usize,
    /// Whether each message has a subject of its own.
    distinct: bool,
}

impl Load {
    /// Bytes to send in a round.
    fn batch(&self, round: u64) -> String {
        let body = "x".repeat(self.size);
        let first = round * self.messages;
        (first..first + self.messages)
            .map(|n| match self.distinct {
                true => format!("PUB a.{n} {}\r\n{body}\r\n", self.size),
                false => format!("PUB a.b {}\r\n{body}\r\n", self.size),
            })
            .collect()
    }
}

const SMALL: Load = Load {
    receivers: 1,
    sub: "SUB a.b 1",
    copies: 1,
    messages: MESSAGES,
    size: 128,
    distinct: false,
};

/// The cost of one batch of `load`.
fn cost(load: Load) -> Cost {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(measure(load))
}

async fn measure(load: Load) -> Cost {
    let broker = Broker::new(Options::default(), "test").unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut publisher = Pair::open(&broker, &listener).await;
    publisher.send(b"CONNECT {\"verbose\":false}\r\n").await;
    publisher.process_input();
    let mut subscribers = Vec::new();
    for _ in 0..load.receivers {
        let mut pair = Pair::open(&broker, &listener).await;
        let handshake = format!("CONNECT {{\"verbose\":false}}\r\n{}\r\n", load.sub);
        pair.send(handshake.as_bytes()).await;
        pair.process_input();
        pair.client.set_nonblocking(true).unwrap();
        subscribers.push(pair);
    }
    let mut delivered = vec![0; 1024 * 1024];
    // Take the minimum over several rounds: buffers grow in the first ones, and queue members get different shares each
    // time.
    let mut lowest = Cost::MAX;
    for round in 0..16 {
        publisher.send(load.batch(round).as_bytes()).await;
        let before = (SYSCALLS.get(), COPIED.get());
        let counted = allocation_counter::measure(|| publisher.process_input());
        lowest = lowest.min(Cost {
            allocations: counted.count_total,
            syscalls: SYSCALLS.get() - before.0,
            copied: COPIED.get() - before.1,
        });
        // Messages may still be in the kernel's socket buffers.
        let started = Instant::now();
        let expected = load.messages * load.copies;
        let mut received = 0;
        while received < expected && started.elapsed() < TIMEOUT {
            received += subscribers
                .iter_mut()
                .map(|pair| pair.count_messages(&mut delivered))
                .sum::<u64>();
        }
        assert_eq!(received, expected, "messages received");
    }
    lowest
}

#[test]
fn one_to_one_allocates_nothing() {
    let cost = cost(SMALL);
    assert_eq!(cost.allocations, 0, "for {MESSAGES} messages");
    // One read, one write, and one read that finds nothing; the kernel may split the batch once.
    assert!(
        cost.syscalls <= 5,
        "{} calls for {MESSAGES} messages",
        cost.syscalls
    );
    // Each payload is copied once into the subscriber's buffer; the remainder of a split batch is copied too.
    let once = MESSAGES * 128;
    assert!(cost.copied <= once + 256, "{} bytes copied", cost.copied);
}

#[test]
fn single_use_subjects_allocate_nothing() {
    let cost = cost(Load {
        sub: "SUB a.* 1",
        distinct: true,
        ..SMALL
    });
    assert_eq!(cost.allocations, 0, "for {MESSAGES} messages");
}

#[test]
fn fan_out_allocates_nothing_and_writes_once_for_each_receiver() {
    let cost = cost(Load {
        receivers: 10,
        sub: "SUB a.* 1",
        copies: 10,
        ..SMALL
    });
    assert_eq!(cost.allocations, 0, "for {MESSAGES} messages to ten receivers");
    assert!(
        cost.syscalls <= 2 * 10 + 3,
        "{} calls for {MESSAGES} messages",
        cost.syscalls
    );
}

#[test]
fn queue_groups_allocate_nothing() {
    let cost = cost(Load {
        receivers: 4,
        sub: "SUB a.b workers 1",
        ..SMALL
    });
    assert_eq!(cost.allocations, 0, "for {MESSAGES} messages to a queue group");
    assert!(
        cost.syscalls <= 2 * 4 + 3,
        "{} calls for {MESSAGES} messages",
        cost.syscalls
    );
}

#[test]
fn large_payloads_are_shared_and_not_copied() {
    const LARGE: u64 = 32;
    let cost = cost(Load {
        messages: LARGE,
        size: 4096,
        ..SMALL
    });
    // Only the first message may be copied: it switches the connection to reading into a shareable buffer.
    assert!(
        cost.copied <= 4096,
        "{} of {} bytes copied",
        cost.copied,
        LARGE * 4096
    );
    assert!(cost.syscalls <= 5, "{} calls for {LARGE} messages", cost.syscalls);
}

#[tokio::test]
async fn large_fan_out_yields_to_other_tasks() {
    const RECEIVERS: u64 = 100;
    const PUBLISHED: u64 = 1000;
    let broker = Broker::new(Options::default(), "test").unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut subscriber = Pair::open(&broker, &listener).await;
    let subs: String = (0..RECEIVERS).map(|n| format!("SUB a {n}\r\n")).collect();
    let handshake = format!("CONNECT {{\"verbose\":false}}\r\n{subs}");
    subscriber.send(handshake.as_bytes()).await;
    subscriber.process_input();
    let mut publisher = Pair::open(&broker, &listener).await;
    let messages = "PUB a 0\r\n\r\n".repeat(1000);
    publisher
        .send(format!("CONNECT {{\"verbose\":false}}\r\n{messages}").as_bytes())
        .await;
    let (mut turns, mut delivered) = (0, 0);
    while delivered < RECEIVERS * PUBLISHED {
        if publisher.task.interrupted {
            publisher.task.parse_buffered();
        } else {
            let _ignored = publisher.task.read();
        }
        let now = publisher.task.session.dispatcher.sent.messages;
        assert!(now < DELIVERIES_MAX + RECEIVERS, "{now} deliveries in a turn");
        (turns, delivered) = (turns + 1, delivered + now);
        publisher.task.session.flush();
    }
    assert!(turns >= delivered.div_ceil(DELIVERIES_MAX), "{turns} turns");
}
