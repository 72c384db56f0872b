//! Tests of the peer transport: servers in one process, connected by pipes, with raft logs in memory.

use std::collections::BTreeMap;
use std::ops::Range;

use natterjack_broker::link::raft_channel::{HANDSHAKE_TIMEOUT, Identity};
use natterjack_raft::member::{
    Done, Event, Extent, LogStorage, Members, Payload, Position, ProposalId, Record, Start, Transport as _,
    Vote,
};
use natterjack_store::{EntryBody, LogIndex};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::time::{interval, timeout};

use super::channel::RaftChannel;
use super::frames::Item;
use super::session::{Role, Session};
use super::*;
use crate::connect::accept;
use crate::connect::client;

/// An in-memory log whose writes complete immediately.
#[derive(Debug, Default)]
struct MemoryLog(Mutex<(Extent, BTreeMap<LogIndex, Record>)>);

impl LogStorage for MemoryLog {
    fn extent(&self) -> Extent {
        let (extent, entries) = &*self.0.lock();
        let last = entries.values().next_back().map(|record| record.at);
        Extent {
            last: last.or(extent.purged),
            ..*extent
        }
    }

    fn append(&self, entries: Vec<Record>, done: Done) {
        for record in entries {
            self.cut(record.at.index);
            self.0.lock().1.insert(record.at.index, record);
        }
        done(Ok(()));
    }

    fn vote(&self, vote: Vote, done: Done) {
        self.0.lock().0.vote = Some(vote);
        done(Ok(()));
    }

    fn cut(&self, from: LogIndex) {
        drop(self.0.lock().1.split_off(&from));
    }

    fn purge(&self, upto: Position) {
        let mut log = self.0.lock();
        log.0.purged = Some(upto);
        log.1 = log.1.split_off(&upto.index.next());
    }

    fn restart(&self, at: Position) {
        *self.0.lock() = (
            Extent {
                purged: Some(at),
                ..self.extent()
            },
            BTreeMap::new(),
        );
    }

    fn read(&self, range: Range<LogIndex>, _max_bytes: usize) -> io::Result<Vec<Record>> {
        Ok(self
            .0
            .lock()
            .1
            .range(range)
            .map(|(_, record)| record.clone())
            .collect())
    }
}

/// The state derived from a member's events.
#[derive(Debug, Default)]
struct Observed {
    leader_term: Option<u64>,
    applied: Vec<Bytes>,
}

struct Node {
    peers: Arc<Peers>,
    member: Arc<Member>,
    observed: Arc<Mutex<Observed>>,
    _registration: RegistrationGuard,
}

fn local_info(name: &str) -> LocalInfo {
    LocalInfo {
        name: name.into(),
        server_id: format!("N{name}"),
        cluster: "C".into(),
        ..LocalInfo::default()
    }
}

fn peers(local: LocalInfo) -> Arc<Peers> {
    Peers::start(local, None, None)
}

fn identity(name: &str) -> Identity {
    let local = local_info(name);
    Identity {
        id: local.server_id,
        name: local.name,
        cluster: local.cluster,
    }
}

/// A connection to `to`, on which the server `login` has logged in.
fn logged_in(to: &Arc<Peers>, login: &str) -> DuplexStream {
    let (ours, theirs) = duplex(1 << 20);
    let caller = identity(login);
    tokio::spawn(accept::serve(Arc::clone(to), theirs, login.to_owned(), caller));
    ours
}

async fn open(from: &Arc<Peers>, stream: DuplexStream, to: &str, kind: Channel) -> io::Result<RaftChannel> {
    client::open(from, stream, &identity(to), kind).await
}

/// Connects each pair of servers. Only one side dials.
async fn connect_all(all: &[&Arc<Peers>]) {
    for (at, from) in all.iter().enumerate() {
        for to in &all[..at] {
            for kind in [Channel::Quick, Channel::Bulk] {
                let channel = open(from, logged_in(to, &from.local.name), &to.local.name, kind).await;
                tokio::spawn(channel.unwrap().run());
            }
        }
    }
}

async fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let mut rounds = interval(Duration::from_millis(5));
    let waited = timeout(Duration::from_secs(20), async {
        while !holds() {
            rounds.tick().await;
        }
    });
    assert!(waited.await.is_ok(), "not within 20 s: {what}");
}

fn is_online(peers: &Peers, name: &str) -> bool {
    let all = peers.all();
    all.iter().any(|peer| peer.name == *name && peer.is_online)
}

impl Node {
    async fn start(name: &str) -> Self {
        let peers = peers(local_info(name));
        let observed = Arc::new(Mutex::new(Observed::default()));
        let inbox = Arc::clone(&observed);
        let on_event = move |event| {
            let mut observed = inbox.lock();
            match event {
                Event::Committed { what, .. } => match what {
                    Payload::Own(_, EntryBody::Command(body)) | Payload::Body(EntryBody::Command(body)) => {
                        observed.applied.push(body);
                    }
                    Payload::Blank { term, mine } => observed.leader_term = mine.then_some(term),
                    _ => {}
                },
                Event::Deposed { .. } => observed.leader_term = None,
                Event::Refused { .. } => {}
            }
        };
        let start = Start {
            me: peers.me(),
            ..Start::default()
        };
        let log = Arc::new(MemoryLog::default());
        let member = colocate(Member::start(start, log, peers.transport(7), Box::new(on_event)));
        let member = Arc::new(member.await.unwrap());
        Self {
            _registration: peers.register(7, Arc::clone(&member), Duration::ZERO),
            peers,
            member,
            observed,
        }
    }

    fn has_applied(&self, body: &'static [u8]) -> bool {
        self.observed.lock().applied.contains(&Bytes::from_static(body))
    }
}

/// Proposes `body` to the leader until all members have applied it.
async fn commit(nodes: &[Node], body: &'static [u8]) {
    wait_until("an entry is committed", || {
        for node in nodes {
            let leads = node.observed.lock().leader_term;
            if let Some(term) = leads.filter(|_| !node.has_applied(body)) {
                let entry = EntryBody::Command(Bytes::from_static(body));
                node.member.propose(term, entry, ProposalId(1));
            }
        }
        nodes.iter().all(|node| node.has_applied(body))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_survives_the_loss_of_its_leader() {
    let mut nodes = vec![
        Node::start("a").await,
        Node::start("b").await,
        Node::start("c").await,
    ];
    connect_all(&nodes.iter().map(|node| &node.peers).collect::<Vec<_>>()).await;
    let voters = Members::voting(nodes.iter().map(|node| node.peers.me()));
    nodes[0].member.bootstrap(&voters).await.unwrap();
    commit(&nodes, b"one").await;
    let leads = |node: &Node| node.observed.lock().leader_term.is_some();
    let leader = nodes.remove(nodes.iter().position(leads).unwrap());
    leader.peers.shut_down();
    leader.member.stop().await;
    commit(&nodes, b"two").await;
    assert!(nodes.iter().all(|node| node.has_applied(b"one")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_exchange_requests() {
    let (a, b) = (peers(local_info("a")), peers(local_info("b")));
    let request = |body: Vec<u8>| PeerRequest {
        topic: Topic::Restore,
        body: body.into(),
    };
    assert!(
        a.request(b.me(), request(vec![1])).await.is_err(),
        "nobody is connected"
    );
    // Only `b` dials, so `a` sends its requests on accepted channels.
    connect_all(&[&a, &b]).await;
    let error = a.request(b.me(), request(vec![1])).await.unwrap_err();
    assert!(error.to_string().contains("no handler"), "{error}");
    let requester = a.me();
    for peers in [&a, &b] {
        let echo = move |from, body: Bytes| -> BoxFuture<'static, io::Result<Bytes>> {
            assert_eq!(from, requester);
            Box::pin(async move { Ok(body) })
        };
        peers.register_handler(Topic::Restore, Box::new(echo));
    }
    for size in [0, 1, 5 << 20, 70 << 20] {
        let reply = a.request(b.me(), request(vec![7; size])).await.unwrap();
        assert_eq!(reply.len(), size);
    }
    assert!(
        a.request(b.me(), request(vec![0; frames::BODY_BYTES_MAX + 1]))
            .await
            .is_err()
    );
    assert_eq!(
        a.request(a.me(), request(vec![1])).await.unwrap(),
        [1][..],
        "itself"
    );
    b.shut_down();
    wait_until("the other is gone", || !is_online(&a, "b")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_channel_belongs_to_the_server_that_logged_in() {
    let (a, b) = (peers(local_info("a")), peers(local_info("b")));
    let refused = open(&b, logged_in(&a, "c"), "a", Channel::Quick)
        .await
        .err()
        .unwrap();
    assert!(
        refused.to_string().contains("is not the server \"c\""),
        "{refused}"
    );
    assert!(!is_online(&a, "b") && !is_online(&a, "c"));
    let refused = open(&b, logged_in(&a, "b"), "c", Channel::Quick)
        .await
        .err()
        .unwrap();
    assert!(
        refused.to_string().contains("is not the server \"c\""),
        "{refused}"
    );
    assert!(!is_online(&b, "a"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_asks_for_votes_only_in_its_own_name() {
    let (node, caller) = (Node::start("a").await, peers(local_info("b")));
    connect_all(&[&node.peers, &caller]).await;
    let (transport, to) = (caller.transport(7), node.peers.me());
    // A vote request for term 1 whose ballot names server 9.
    let forged = Bytes::from_static(&[0x12, 6, 0x1a, 4, 0x08, 1, 0x10, 9]);
    let refused = transport.call(to, forged, Channel::Quick).await.unwrap_err();
    assert!(
        refused.to_string().contains("name of another server"),
        "{refused}"
    );
}

#[tokio::test]
async fn a_server_below_the_oldest_level_is_refused_with_the_version_to_upgrade_to() {
    let (a, old) = (peers(local_info("a")), peers(local_info("old")));
    let hello = |level| Hello { level, ..old.hello() };
    for level in 0..natterjack_cluster::LEVEL_MIN {
        let refused = a.on_hello(&hello(level)).unwrap_err().to_string();
        assert!(
            refused.contains("\"old\"") && refused.contains("0.1.3"),
            "{refused}"
        );
    }
    assert_eq!(a.all().len(), 1, "it is no peer");
    assert_eq!(a.on_hello(&hello(natterjack_cluster::LEVEL_MIN)), Ok(old.me()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn garbage_and_silence_close_the_connection() {
    let a = peers(local_info("a"));
    let garbage = b"INFO {}\r\nPING\r\n".repeat(10);
    for sent in [
        &garbage[..],
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\xff\xff\xff\xff",
        b"",
    ] {
        let mut stream = logged_in(&a, "b");
        stream.write_all(sent).await.unwrap();
        let ended = timeout(HANDSHAKE_TIMEOUT * 2, stream.read_to_end(&mut Vec::new())).await;
        assert!(ended.is_ok(), "{sent:?} did not close the connection");
    }
}

#[tokio::test(start_paused = true)]
async fn every_call_of_a_burst_gets_a_reply() {
    /// More than a channel handles at once and queues replies for.
    const CALLS: usize = 15_000;
    let (a, b) = (peers(local_info("a")), peers(local_info("b")));
    let channel = open(&a, logged_in(&b, "a"), "b", Channel::Quick).await.unwrap();
    let mut calls = tokio::task::JoinSet::new();
    for _ in 0..CALLS {
        let (transport, to) = (b.transport(7), a.me());
        calls.spawn(async move { transport.call(to, Bytes::new(), Channel::Quick).await });
    }
    // The calls pile up while `a` is not reading.
    assert!(timeout(Duration::from_secs(1), calls.join_next()).await.is_err());
    tokio::spawn(colocate(channel.run()));
    let replies = calls.join_all().await;
    let errors: BTreeSet<_> = replies.into_iter().map(|r| r.unwrap_err().to_string()).collect();
    let expected = [
        "the raft group has no member on this server",
        "the server is busy",
    ];
    assert_eq!(Vec::from_iter(errors), expected);
}

#[tokio::test]
async fn calls_to_a_server_that_never_reads_are_bounded() {
    let (session, _unread) = Session::new(Role::Dialled);
    let call = |bytes| session.call(Item::Reply(vec![0; bytes].into()));
    let short = Duration::from_millis(50);
    assert!(timeout(short, call(16 << 20)).await.is_err());
    assert!(timeout(short, call(1)).await.is_err());
    assert!((0..10_000).any(|_| !session.try_send(Item::Reply(Bytes::new()))));
    session.close();
    assert!(call(1).await.is_err());
}
