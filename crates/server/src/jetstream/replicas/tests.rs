//! Tests of an R3 stream in one process: three servers with a store each, whose raft members are connected in memory.

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use natterjack_cluster::Disposal;
use natterjack_cluster::driver::{Network, Registration};
use natterjack_config::options::Options;
use natterjack_jetstream::Effects as _;
use natterjack_jetstream::meta::Assigned;
use natterjack_jsapi::GoTime;
use natterjack_jsapi::stream::StreamConfig;
use natterjack_raft::member::{Elections, Heard, Inbox, JournalLog, Mark, Start, Transport, Way};
use parking_lot::Mutex;

use super::*;
use crate::clock;
use crate::host::{restart_jetstream, start_jetstream};
use crate::jetstream::Host;
use crate::live::Live;
use crate::router::lane::Lane;
use crate::router::message::Routed;
use crate::router::sub::{Service, Sub};
use crate::server::Server;

const ALL: [ServerId; 3] = [1, 2, 3];

/// The reachable members.
#[derive(Clone, Default)]
struct Net(Arc<Mutex<BTreeMap<ServerId, Arc<Member>>>>);

impl Net {
    fn member(&self, id: ServerId) -> Option<Arc<Member>> {
        self.0.lock().get(&id).cloned()
    }

    /// Runs a member's heartbeats and elections until it is removed from the network.
    async fn schedule(self, me: ServerId, member: Arc<Member>) {
        let (begin, mut elections) = (Instant::now(), Elections::new(me, 0));
        while self.member(me).is_some_and(|there| Arc::ptr_eq(&there, &member)) {
            wait(Duration::from_millis(20)).await;
            let heard = ALL.into_iter().map(|id| {
                let other = self.member(id);
                let heard = Heard {
                    at: begin.elapsed(),
                    incarnation: 0,
                    refuses: other.is_none(),
                    leads: other.is_some_and(|other| other.status().leads),
                };
                (id, heard)
            });
            let heard = heard.collect();
            let act = elections.decide(begin.elapsed(), &member.status(), &heard, rand::random());
            if let Some(act) = act {
                member.act(act);
            }
        }
    }
}

impl Transport for Net {
    async fn call(&self, to: ServerId, request: Bytes, _way: Way) -> io::Result<Bytes> {
        let member = self.member(to).ok_or(io::ErrorKind::ConnectionRefused)?;
        member.answer(request).await
    }
}

/// Removes a member from the network when it is dropped.
struct Reachable(Net, ServerId);

impl Drop for Reachable {
    fn drop(&mut self) {
        self.0.0.lock().remove(&self.1);
    }
}

struct InMemory(Net, ServerId);

impl GroupNetwork for InMemory {
    fn me(&self) -> ServerId {
        self.1
    }
}

impl Network for InMemory {
    fn start(&self, mark: Mark, log: Arc<JournalLog>, inbox: Inbox) -> BoxFuture<'_, io::Result<Member>> {
        let start = Start {
            me: self.1,
            mark,
            servers: ALL.into(),
        };
        Box::pin(Member::start(start, log, self.0.clone(), inbox))
    }

    fn register(&self, member: &Arc<Member>) -> Registration {
        self.0.0.lock().insert(self.1, Arc::clone(member));
        tokio::spawn(self.0.clone().schedule(self.1, Arc::clone(member)));
        Box::new(Reachable(self.0.clone(), self.1))
    }
}

async fn wait(time: Duration) {
    clock::pause(time).await;
}

/// Polls `check` until it returns a value.
pub(in crate::jetstream) async fn until<T, F: Future<Output = Option<T>>>(
    what: &str,
    mut look: impl FnMut() -> F,
) -> T {
    let since = Instant::now();
    loop {
        if let Some(found) = look().await {
            return found;
        }
        assert!(
            since.elapsed() < Duration::from_secs(20),
            "not within 20 s: {what}"
        );
        wait(Duration::from_millis(5)).await;
    }
}

/// Collects the reply subjects and payloads of received messages.
#[derive(Debug, Default)]
struct Inbound(Mutex<Vec<(String, String)>>);

impl Service for Inbound {
    fn takes_deliveries(&self) -> bool {
        true
    }

    fn on_message(&self, message: &Routed<'_>, _: &mut Lane) -> bool {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let reply = text(message.reply.unwrap_or_default());
        self.0.lock().push((reply, text(message.payload())));
        true
    }
}

/// Sends a request inside `server`, and waits for `count` replies.
pub(in crate::jetstream) async fn ask(
    server: &Arc<Server>,
    subject: &str,
    payload: &str,
    count: usize,
) -> Vec<(String, String)> {
    let heard = Arc::new(Inbound::default());
    let account = server.jetstream().unwrap().account("$G").unwrap();
    let reply = format!("_INBOX.{}", rand::random::<u64>());
    let sub = Sub::service(reply.as_bytes(), Arc::clone(&heard) as Arc<dyn Service>);
    account.account.subscribe(&sub);
    let host: Arc<dyn Host> = Arc::clone(server) as _;
    let mut wire = Wire::new(&host, &account.account);
    wire.send(
        subject.as_bytes(),
        Some(reply.as_bytes()),
        b"",
        payload.as_bytes(),
    );
    drop(wire);
    let enough = || async { (heard.0.lock().len() >= count).then_some(()) };
    until(subject, enough).await;
    account.account.unsubscribe(&sub);
    std::mem::take(&mut *heard.0.lock())
}

/// A server with its store.
struct Node {
    id: ServerId,
    server: Arc<Server>,
    net: Net,
    _folder: tempfile::TempDir,
}

impl Node {
    fn start(id: ServerId, net: &Net) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let mut options = Options {
            server_name: format!("n{id}"),
            ..Options::default()
        };
        options.jetstream.enabled = true;
        options.jetstream.store_dir = Some(folder.path().to_string_lossy().into_owned());
        let server = Server::new(options).unwrap();
        start_jetstream(&server).unwrap();
        Self {
            id,
            server,
            net: net.clone(),
            _folder: folder,
        }
    }

    fn account(&self) -> Arc<JsAccount> {
        self.server.jetstream().unwrap().account("$G").unwrap()
    }

    fn stream(&self) -> Option<Arc<Stream>> {
        self.server.jetstream()?.account("$G")?.stream("S")
    }

    async fn host(&self) {
        let config = StreamConfig {
            name: "S".into(),
            subjects: vec!["s.>".into()],
            num_replicas: 3,
            allow_direct: true,
            max_msgs: -1,
            max_bytes: -1,
            max_msgs_per_subject: -1,
            max_consumers: -1,
            max_msg_size: -1,
            ..StreamConfig::default()
        };
        let mut assigned = Assigned::new("$G", GoTime(1), config, &ALL);
        (assigned.group, assigned.placed) = (77, 77);
        let opening = Opening {
            me: self.id,
            assigned: Arc::new(assigned),
            servers: ALL.into(),
            is_suspect: false,
            is_reassigned: false,
            longest: None,
        };
        let network = Arc::new(InMemory(self.net.clone(), self.id));
        self.account().host_at(&opening, network).await.unwrap();
    }

    async fn turn(&self, on: bool) {
        let mut options = self.server.live.load().options.clone();
        options.jetstream.enabled = on;
        self.server.live.store(Arc::new(Live::new(options)));
        restart_jetstream(&self.server).await;
    }

    async fn ask(&self, subject: &str, payload: &str, count: usize) -> Vec<(String, String)> {
        ask(&self.server, subject, payload, count).await
    }

    async fn publish(&self, numbers: std::ops::Range<u32>) {
        for n in numbers {
            let answer = self.ask("s.a", &n.to_string(), 1).await;
            let seq = format!(r#"{{"stream":"S","seq":{}}}"#, n + 1);
            assert_eq!(answer[0].1, seq);
        }
    }

    /// Pulls and acknowledges `count` messages, and returns their payloads.
    async fn consume(&self, count: usize) -> Vec<String> {
        let pull = format!(r#"{{"batch":{count}}}"#);
        let taken = self.ask("$JS.API.CONSUMER.MSG.NEXT.S.c", &pull, count).await;
        for (ack, _) in &taken {
            self.ask(ack, "+ACK", 1).await;
        }
        taken.into_iter().map(|(_, payload)| payload).collect()
    }

    async fn digest(&self) -> Option<(u64, u64)> {
        let look = |task: &mut StreamTask| (task.group.state().last_seq, task.group.digest());
        self.stream()?.ask(look).await
    }
}

async fn leader(nodes: &[Node]) -> usize {
    let leads = |node: &Node| {
        node.stream()
            .is_some_and(|s| matches!(s.role(), Role::Leading { .. }))
    };
    until("a leader", || async { nodes.iter().position(leads) }).await
}

async fn agree(nodes: &[Node]) -> Option<()> {
    let mut all = Vec::new();
    for node in nodes {
        all.push(node.digest().await?);
    }
    all.windows(2).all(|pair| pair[0] == pair[1]).then_some(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_is_served_on_after_its_leader_goes() {
    let net = Net::default();
    let nodes = ALL.map(|id| Node::start(id, &net));
    for node in nodes.iter().rev() {
        node.host().await;
    }
    let first = leader(&nodes).await;
    nodes[first].publish(0..30).await;
    let config = r#"{"stream_name":"S","config":{"durable_name":"c","ack_policy":"explicit"}}"#;
    let made = nodes[first]
        .ask("$JS.API.CONSUMER.DURABLE.CREATE.S.c", config, 1)
        .await;
    assert!(made[0].1.contains(r#""name":"c""#), "{made:?}");
    assert_eq!(nodes[first].consume(3).await, ["0", "1", "2"]);
    until("replicas agree", || agree(&nodes)).await;

    nodes[first].turn(false).await;
    assert!(nodes[first].stream().is_none());
    let second = leader(&nodes).await;
    assert_ne!(first, second);
    nodes[second].publish(30..60).await;
    assert_eq!(nodes[second].consume(2).await, ["3", "4"]);

    nodes[first].turn(true).await;
    nodes[first].host().await;
    until("replicas agree again", || agree(&nodes)).await;
    let other = ALL.len() - first - second;
    for node in [first, other] {
        let direct = nodes[node].ask("$JS.API.DIRECT.GET.S", r#"{"seq":60}"#, 1).await;
        assert_eq!(direct[0].1, "59", "any replica answers direct gets");
    }

    nodes[other].turn(false).await;
    nodes[other].turn(true).await;
    let jetstream = nodes[other].server.jetstream().unwrap();
    assert_eq!(jetstream.stored_replicas(), [77]);
    let decide = |created| {
        assert_eq!(created, Some(GoTime(1)));
        Disposal::Delete
    };
    jetstream.dispose_stored(77, decide).await.unwrap();
    assert!(jetstream.stored_replicas().is_empty());
    // The store removes files in the background.
    let streams = jetstream.folder.join("streams");
    until("nothing is left", || async {
        let left = std::fs::read_dir(&streams).unwrap().count();
        (left == 0).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_whose_log_fails_is_replaced() {
    let net = Net::default();
    let nodes = ALL.map(|id| Node::start(id, &net));
    for node in &nodes {
        node.host().await;
    }
    let first = leader(&nodes).await;
    nodes[first].publish(0..5).await;
    let stream = nodes[first].stream().unwrap();
    stream.member().unwrap().stop().await;
    // As the reconciler does when it finds a failed member.
    assert!(stream.ask(|task| task.suspend(None)).await.unwrap().is_some());
    stream.call(StreamTask::resume);
    let is_back = || async {
        let status = nodes[first].stream()?.replicas();
        (status.failure.is_none() && status.leader.is_some()).then_some(())
    };
    until("the member is replaced", is_back).await;
    let next = leader(&nodes).await;
    nodes[next].publish(5..10).await;
    until("replicas agree", || agree(&nodes)).await;
}
