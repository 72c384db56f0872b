//! Tests of an R3 stream in one process: three servers with a store each, whose raft members are connected in memory.

mod cold;

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use natterjack_broker::active_config::ActiveConfig;
use natterjack_broker::router::dispatcher::Dispatcher;
use natterjack_broker::router::message::Routed;
use natterjack_broker::router::sub::{Service, Sub};
use natterjack_cluster::Disposal;
use natterjack_cluster::driver::{Network, Registration};
use natterjack_cluster::registry::Assigned;
use natterjack_config::options::Options;
use natterjack_jsapi::GoTime;
use natterjack_jsapi::stream::StreamConfig;
use natterjack_peers::Member;
use natterjack_raft::member::{
    AppliedState, Channel, Elections, Inbox, JournalLog, Liveness, ServerId, Start, Transport,
};
use natterjack_stream_task::Role;
use parking_lot::Mutex;

use super::*;
use crate::Host;

const ALL: [ServerId; 3] = [1, 2, 3];

/// The reachable members.
#[derive(Clone, Default)]
struct MemoryNetwork(Arc<Mutex<BTreeMap<ServerId, Arc<Member>>>>);

impl MemoryNetwork {
    fn member(&self, id: ServerId) -> Option<Arc<Member>> {
        self.0.lock().get(&id).cloned()
    }

    /// Runs a member's heartbeats and elections until it is removed from the network.
    async fn run_elections(self, me: ServerId, member: Arc<Member>) {
        let (begin, mut elections) = (Instant::now(), Elections::new(me, 0));
        while self
            .member(me)
            .is_some_and(|current| Arc::ptr_eq(&current, &member))
        {
            // The tick of the election timer.
            tokio::time::sleep(Duration::from_millis(20)).await;
            let liveness = ALL.into_iter().map(|id| {
                let other = self.member(id);
                let liveness = Liveness {
                    at: begin.elapsed(),
                    incarnation: 0,
                    refuses: other.is_none(),
                    leads: other.is_some_and(|other| other.status().leads),
                };
                (id, liveness)
            });
            let liveness = liveness.collect();
            let act = elections.decide(begin.elapsed(), &member.status(), &liveness, rand::random());
            if let Some(act) = act {
                member.act(act);
            }
        }
    }
}

impl Transport for MemoryNetwork {
    async fn call(&self, to: ServerId, request: Bytes, _kind: Channel) -> io::Result<Bytes> {
        let member = self.member(to).ok_or(io::ErrorKind::ConnectionRefused)?;
        member.answer(request).await
    }
}

/// Removes a member from the network when it is dropped.
struct NetworkGuard(MemoryNetwork, ServerId);

impl Drop for NetworkGuard {
    fn drop(&mut self) {
        self.0.0.lock().remove(&self.1);
    }
}

struct MemoryEndpoint(MemoryNetwork, ServerId);

impl GroupNetwork<ServerRuntime> for MemoryEndpoint {
    fn me(&self) -> ServerId {
        self.1
    }
}

impl Network for MemoryEndpoint {
    fn start(
        &self,
        applied_state: AppliedState,
        log: Arc<JournalLog>,
        inbox: Inbox,
    ) -> BoxFuture<'_, io::Result<Member>> {
        let start = Start {
            me: self.1,
            applied_state,
            servers: ALL.into(),
        };
        Box::pin(Member::start(start, log, self.0.clone(), inbox))
    }

    fn register(&self, member: &Arc<Member>) -> Registration {
        self.0.0.lock().insert(self.1, Arc::clone(member));
        tokio::spawn(self.0.clone().run_elections(self.1, Arc::clone(member)));
        Box::new(NetworkGuard(self.0.clone(), self.1))
    }
}

/// Polls `check` until it returns a value.
pub(crate) async fn wait_until<T, F: Future<Output = Option<T>>>(
    what: &str,
    mut check: impl FnMut() -> F,
) -> T {
    let since = Instant::now();
    loop {
        if let Some(found) = check().await {
            return found;
        }
        assert!(
            since.elapsed() < Duration::from_secs(20),
            "not within 20 s: {what}"
        );
        // The poll interval.
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Collects the reply subjects and payloads of received messages.
#[derive(Debug, Default)]
struct Collector(Mutex<Vec<(String, String)>>);

impl Service for Collector {
    fn accepts_consumer_deliveries(&self) -> bool {
        true
    }

    fn on_message(&self, message: &Routed<'_>, _: &mut Dispatcher) -> bool {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let reply = text(message.reply.unwrap_or_default());
        self.0.lock().push((reply, text(message.payload())));
        true
    }
}

/// Sends a request inside `server`, and waits for `count` replies.
pub(crate) async fn request(
    host: &Arc<Host>,
    subject: &str,
    payload: &str,
    count: usize,
) -> Vec<(String, String)> {
    request_all(host, &[(subject, payload)], count).await
}

/// Like [`request`], for several subjects and payloads in order.
async fn request_all(host: &Arc<Host>, requests: &[(&str, &str)], count: usize) -> Vec<(String, String)> {
    let collector = Arc::new(Collector::default());
    let account = host.jetstream().unwrap().account("$G").unwrap();
    let reply = format!("_INBOX.{}", rand::random::<u64>());
    let sub = Sub::service(reply.as_bytes(), Arc::clone(&collector) as Arc<dyn Service>);
    account.account.subscribe(&sub);
    let mut outbox = Outbox::new(host, &account.account);
    for (subject, payload) in requests {
        outbox.request(
            subject.as_bytes(),
            Some(reply.as_bytes()),
            b"",
            payload.as_bytes(),
        );
    }
    drop(outbox);
    let enough = || async { (collector.0.lock().len() >= count).then_some(()) };
    wait_until(requests[0].0, enough).await;
    account.account.unsubscribe(&sub);
    std::mem::take(&mut *collector.0.lock())
}

/// A server with its store.
struct Node {
    id: ServerId,
    host: Arc<Host>,
    net: MemoryNetwork,
    _folder: tempfile::TempDir,
}

impl Node {
    fn start(id: ServerId, net: &MemoryNetwork) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let mut options = Options {
            server_name: format!("n{id}"),
            ..Options::default()
        };
        options.jetstream.enabled = true;
        options.jetstream.store_dir = Some(folder.path().to_string_lossy().into_owned());
        let host = Host::new(natterjack_broker::broker::Broker::new(options, "test").unwrap());
        host.start().unwrap();
        Self {
            id,
            host,
            net: net.clone(),
            _folder: folder,
        }
    }

    fn account(&self) -> Arc<JsAccount> {
        self.host.jetstream().unwrap().account("$G").unwrap()
    }

    fn stream(&self) -> Option<Arc<Stream>> {
        self.host.jetstream()?.account("$G")?.stream("S")
    }

    async fn start_replica(&self) {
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
            may_have_lost_replica: false,
            is_reassigned: false,
            is_recreated: false,
            longest: None,
        };
        let network = Arc::new(MemoryEndpoint(self.net.clone(), self.id));
        self.account().start_replica_on(&opening, network).await.unwrap();
    }

    async fn set_jetstream_enabled(&self, enabled: bool) {
        let mut options = self.host.broker.config.load().options.clone();
        options.jetstream.enabled = enabled;
        self.host
            .broker
            .config
            .store(Arc::new(ActiveConfig::new(options)));
        self.host.restart().await;
    }

    async fn request(&self, subject: &str, payload: &str, count: usize) -> Vec<(String, String)> {
        request(&self.host, subject, payload, count).await
    }

    async fn publish(&self, numbers: std::ops::Range<u32>) {
        for n in numbers {
            let reply = self.request("s.a", &n.to_string(), 1).await;
            let seq = format!(r#"{{"stream":"S","seq":{}}}"#, n + 1);
            assert_eq!(reply[0].1, seq);
        }
    }

    /// Pulls and acknowledges `count` messages, and returns their payloads.
    async fn consume(&self, count: usize) -> Vec<String> {
        let pull = format!(r#"{{"batch":{count}}}"#);
        let delivered = self.request("$JS.API.CONSUMER.MSG.NEXT.S.c", &pull, count).await;
        for (ack, _) in &delivered {
            self.request(ack, "+ACK", 1).await;
        }
        delivered.into_iter().map(|(_, payload)| payload).collect()
    }

    async fn digest(&self) -> Option<(u64, u64)> {
        let stream = self.stream()?;
        stream
            .drive(|_, group, _| (group.state().last_seq, group.digest()))
            .await
    }
}

async fn leader(nodes: &[Node]) -> usize {
    // A new leader subscribes to the stream's subjects just after its role changes.
    let leads = |node: &Node| {
        node.stream()
            .is_some_and(|s| matches!(s.role(), Role::Leader { .. }))
            && node.account().account.has_interest(b"s.a", None)
    };
    wait_until("a leader", || async { nodes.iter().position(leads) }).await
}

async fn digests_match(nodes: &[Node]) -> Option<()> {
    let mut all = Vec::new();
    for node in nodes {
        all.push(node.digest().await?);
    }
    all.windows(2).all(|pair| pair[0] == pair[1]).then_some(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_survives_the_loss_of_its_leader() {
    let net = MemoryNetwork::default();
    let nodes = ALL.map(|id| Node::start(id, &net));
    for node in nodes.iter().rev() {
        node.start_replica().await;
    }
    let first = leader(&nodes).await;
    nodes[first].publish(0..30).await;
    let config = r#"{"stream_name":"S","config":{"durable_name":"c","ack_policy":"explicit"}}"#;
    let created = nodes[first]
        .request("$JS.API.CONSUMER.DURABLE.CREATE.S.c", config, 1)
        .await;
    assert!(created[0].1.contains(r#""name":"c""#), "{created:?}");
    assert_eq!(nodes[first].consume(3).await, ["0", "1", "2"]);
    wait_until("replicas agree", || digests_match(&nodes)).await;

    nodes[first].set_jetstream_enabled(false).await;
    assert!(nodes[first].stream().is_none());
    let second = leader(&nodes).await;
    assert_ne!(first, second);
    nodes[second].publish(30..60).await;
    assert_eq!(nodes[second].consume(2).await, ["3", "4"]);

    nodes[first].set_jetstream_enabled(true).await;
    nodes[first].start_replica().await;
    wait_until("replicas agree again", || digests_match(&nodes)).await;
    let other = ALL.len() - first - second;
    for node in [first, other] {
        let direct = nodes[node]
            .request("$JS.API.DIRECT.GET.S", r#"{"seq":60}"#, 1)
            .await;
        assert_eq!(direct[0].1, "59", "any replica answers direct gets");
    }

    nodes[other].set_jetstream_enabled(false).await;
    nodes[other].set_jetstream_enabled(true).await;
    let jetstream = nodes[other].host.jetstream().unwrap();
    assert_eq!(jetstream.stored_replicas(), [77]);
    let decide = |created| {
        assert_eq!(created, Some(GoTime(1)));
        Disposal::Delete
    };
    jetstream.dispose_stored(77, decide).await.unwrap();
    assert!(jetstream.stored_replicas().is_empty());
    // The store removes files in the background.
    let streams = jetstream.folder.join("streams");
    wait_until("nothing is left", || async {
        let left = std::fs::read_dir(&streams).unwrap().count();
        (left == 0).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_whose_log_fails_is_replaced() {
    let net = MemoryNetwork::default();
    let nodes = ALL.map(|id| Node::start(id, &net));
    for node in &nodes {
        node.start_replica().await;
    }
    let first = leader(&nodes).await;
    nodes[first].publish(0..5).await;
    let stream = nodes[first].stream().unwrap();
    stream.member().unwrap().stop().await;
    // As the reconciler does when it finds a failed member.
    let suspended = stream.ask(|reply| ReplicaRequest::Suspend(None, reply)).await;
    assert!(suspended.unwrap().is_some());
    stream.send(ReplicaRequest::Resume);
    let is_back = || async {
        let status = nodes[first].stream()?.raft_status();
        (status.failure.is_none() && status.leader.is_some()).then_some(())
    };
    wait_until("the member is replaced", is_back).await;
    let next = leader(&nodes).await;
    nodes[next].publish(5..10).await;
    wait_until("replicas agree", || digests_match(&nodes)).await;
}

/// A cluster's API task passes such requests on while the stream's task is being deposed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_serves_consumer_requests_only_once_it_leads() {
    let net = MemoryNetwork::default();
    let nodes = ALL.map(|id| Node::start(id, &net));
    for node in nodes.iter().rev() {
        node.start_replica().await;
    }
    let first = leader(&nodes).await;
    let create = (
        "$JS.API.CONSUMER.CREATE.S.c",
        r#"{"stream_name":"S","config":{"durable_name":"c"}}"#,
    );
    nodes[first].request(create.0, create.1, 1).await;
    let requests = [
        create,
        ("$JS.API.CONSUMER.INFO.S.c", ""),
        ("$JS.API.CONSUMER.NAMES.S", ""),
        ("$JS.API.CONSUMER.DELETE.S.c", ""),
        ("$JS.API.STREAM.INFO.S", ""),
    ];
    for follower in [1, 2].map(|n| &nodes[(first + n) % ALL.len()]) {
        let replies = request_all(&follower.host, &requests, 2).await;
        assert!(replies[0].1.contains(r#""err_code":10008"#), "{replies:?}");
        assert!(replies[1].1.contains("stream_info_response"), "{replies:?}");
    }

    nodes[first].set_jetstream_enabled(false).await;
    let created = nodes[leader(&nodes).await].request(create.0, create.1, 1).await;
    assert!(created[0].1.contains(r#""name":"c""#), "{created:?}");
    for node in &nodes {
        node.set_jetstream_enabled(false).await;
    }
}
