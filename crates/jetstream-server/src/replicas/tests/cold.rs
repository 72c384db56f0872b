//! Gets, pulls and backups of offloaded messages, with a source that the test controls.

use std::sync::atomic::{AtomicU64, Ordering};

use natterjack_formats::archive::Packer;
use natterjack_jetstream::pack_messages;
use natterjack_store::{Cold, ColdSource, Message, Seq};

use super::*;
use crate::stream::requests::ArchiveRequest;

const DIRECT_GET: &str = "$JS.API.DIRECT.GET.S";
const MSG_GET: &str = "$JS.API.STREAM.MSG.GET.S";
/// Number of messages. The first is offloaded, the last is not.
const MESSAGES: u64 = 8;

/// Has the messages up to `fetched` at hand.
#[derive(Debug)]
struct Source {
    messages: Vec<Message>,
    fetched: AtomicU64,
}

impl ColdSource for Source {
    fn get(&self, seq: Seq) -> Option<Message> {
        let found = self.messages.iter().find(|message| message.seq() == seq);
        found
            .filter(|_| seq.0 <= self.fetched.load(Ordering::Relaxed))
            .cloned()
    }
}

/// Collects the headers and payloads of replies.
#[derive(Debug, Default)]
struct Replies(Mutex<Vec<String>>);

impl Service for Replies {
    fn accepts_consumer_deliveries(&self) -> bool {
        true
    }

    fn on_message(&self, message: &Routed<'_>, _: &mut Dispatcher) -> bool {
        self.0
            .lock()
            .push(String::from_utf8_lossy(message.body).into_owned());
        true
    }
}

impl Replies {
    async fn wait_for(&self, count: usize) -> Vec<String> {
        let enough = || async { Some(self.0.lock().clone()).filter(|replies| replies.len() >= count) };
        wait_until("replies", enough).await
    }
}

/// The leader of a stream with offloaded messages.
struct Rig {
    nodes: [Node; 3],
    leader: usize,
    source: Arc<Source>,
}

impl Rig {
    async fn start() -> Self {
        let net = MemoryNetwork::default();
        let nodes = ALL.map(|id| Node::start(id, &net));
        for node in &nodes {
            node.start_replica().await;
        }
        let leader = leader(&nodes).await;
        nodes[leader].publish(0..7).await;
        let stream = nodes[leader].stream().unwrap();
        let source = stream.drive(|_, group, _| {
            let store = group.store();
            let source = Arc::new(Source {
                messages: (1..MESSAGES)
                    .map(|seq| store.try_load(Seq(seq)).unwrap().unwrap())
                    .collect(),
                fetched: AtomicU64::new(0),
            });
            store.set_cold_source(Some(Arc::clone(&source) as Arc<dyn ColdSource>));
            store.offload(Seq(MESSAGES));
            source
        });
        let source = source.await.unwrap();
        wait_until("stubs", || async {
            let stub = stream.drive(|_, group, _| group.store().next_stub(Seq(MESSAGES - 1)));
            stub.await?
        })
        .await;
        nodes[leader].publish(7..8).await;
        Self {
            nodes,
            leader,
            source,
        }
    }

    fn stream(&self) -> Arc<Stream> {
        self.nodes[self.leader].stream().unwrap()
    }

    fn subscribe(&self, subject: &str) -> Arc<Replies> {
        let replies = Arc::new(Replies::default());
        let sub = Sub::service(subject.as_bytes(), Arc::clone(&replies) as Arc<dyn Service>);
        self.nodes[self.leader].account().account.subscribe(&sub);
        replies
    }

    fn send(&self, subject: &str, body: &str) -> Arc<Replies> {
        let (node, inbox) = (
            &self.nodes[self.leader],
            format!("_INBOX.{}", rand::random::<u64>()),
        );
        let replies = self.subscribe(&inbox);
        let mut outbox = Outbox::new(&node.host, &node.account().account);
        outbox.request(subject.as_bytes(), Some(inbox.as_bytes()), b"", body.as_bytes());
        replies
    }

    /// Gets the local message in both ways, so that all earlier gets have been tried.
    async fn get_local(&self) {
        for subject in [DIRECT_GET, MSG_GET] {
            let reply = self.send(subject, r#"{"seq":8}"#).wait_for(1).await;
            assert!(reply[0].contains("s.a"), "{reply:?}");
        }
    }

    fn fetch(&self, up_to: u64) {
        self.source.fetched.store(up_to, Ordering::Relaxed);
        self.stream().on_cold_fetched();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_continue_after_each_fetch() {
    let rig = Rig::start().await;
    let config = r#"{"stream_name":"S","config":{"durable_name":"c","ack_policy":"explicit"}}"#;
    rig.send("$JS.API.CONSUMER.CREATE.S.c", config).wait_for(1).await;
    let pull = rig.send("$JS.API.CONSUMER.MSG.NEXT.S.c", r#"{"batch":8}"#);
    let request = r#"{"seq":1,"batch":100}"#;
    let (batch, one) = (rig.send(DIRECT_GET, request), rig.send(MSG_GET, r#"{"seq":5}"#));
    let backup = rig.subscribe("backup");
    rig.send("$JS.API.STREAM.SNAPSHOT.S", r#"{"deliver_subject":"backup"}"#)
        .wait_for(1)
        .await;
    rig.get_local().await;
    assert!(
        [&pull, &batch, &one, &backup]
            .iter()
            .all(|replies| replies.0.lock().is_empty())
    );

    rig.fetch(3);
    assert_eq!(pull.wait_for(3).await, ["0", "1", "2"]);
    assert_eq!(batch.wait_for(3).await.len(), 3);
    rig.fetch(MESSAGES);
    assert_eq!(pull.wait_for(8).await, ["0", "1", "2", "3", "4", "5", "6", "7"]);
    assert!(one.wait_for(1).await[0].contains(r#""seq":5"#));
    assert_eq!(
        backup.wait_for(2).await[1],
        "",
        "the archive ends without an error"
    );
    let uninterrupted = rig.send(DIRECT_GET, request).wait_for(9).await;
    assert_eq!(batch.wait_for(9).await, uninterrupted);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn gets_end_with_a_temporary_error() {
    let rig = Rig::start().await;
    for is_stopped in [false, true] {
        let since = Instant::now();
        let (direct, api) = (
            rig.send(DIRECT_GET, r#"{"seq":1}"#),
            rig.send(MSG_GET, r#"{"seq":1}"#),
        );
        rig.get_local().await;
        if is_stopped {
            rig.nodes[rig.leader].set_jetstream_enabled(false).await;
        }
        assert_eq!(
            direct.wait_for(1).await,
            ["NATS/1.0 500 Tier Unavailable\r\n\r\n"]
        );
        assert!(api.wait_for(1).await[0].contains("10008"));
        assert!(is_stopped || since.elapsed() >= Duration::from_secs(3));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_queue_refuses_only_cold_gets() {
    let rig = Rig::start().await;
    let large = format!(r#"{{"seq":1{}}}"#, " ".repeat(900_000));
    let mut gets = Vec::new();
    for _ in 0..5 {
        gets.push(rig.send(DIRECT_GET, &large));
        rig.get_local().await;
    }
    rig.fetch(1);
    assert!(gets[4].wait_for(1).await[0].contains("Tier Unavailable"));
    assert!(gets[3].wait_for(1).await[0].contains("Nats-Sequence: 1"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_continues_at_the_message_that_it_waited_for() {
    let rig = Rig::start().await;
    let start = |reply| ArchiveRequest::StartSnapshot {
        with_consumers: false,
        reply,
    };
    let snapshot = rig.stream().ask(start).await.unwrap().0.snapshot;
    let (mut resumed, mut at_once) = (Packer::default(), Packer::default());
    rig.fetch(3);
    assert_eq!(
        pack_messages(&snapshot, &mut resumed, Seq(1)),
        Err(Cold { seq: Seq(4) })
    );
    rig.fetch(MESSAGES);
    assert_eq!(pack_messages(&snapshot, &mut resumed, Seq(4)), Ok(None));
    assert_eq!(pack_messages(&snapshot, &mut at_once, Seq(1)), Ok(None));
    assert_eq!(resumed.finish(), at_once.finish());
}
