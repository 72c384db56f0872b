//! Servers in one process on loopback, with members whose logs are in memory.

use std::collections::BTreeMap;
use std::ops::Range;

use natterjack_raft::member::{
    Done, Event, Extent, Flight, LogStorage, Members, Position, Record, Start, Vote, What,
};
use natterjack_store::{EntryBody, LogIndex};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::interval;

use super::*;

/// A log that is durable at once and gone with its process.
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

/// Events that a member received.
#[derive(Debug, Default)]
struct Told {
    leads: Option<u64>,
    applied: Vec<Bytes>,
}

struct Node {
    peers: Arc<Peers>,
    member: Arc<Member>,
    told: Arc<Mutex<Told>>,
    _hosted: Hosted,
}

fn own(name: &str) -> Own {
    Own {
        name: name.into(),
        server_id: format!("N{name}"),
        cluster: "C".into(),
        ..Own::default()
    }
}

fn peers(own: Own) -> Arc<Peers> {
    Peers::start(own, Some(listen::bind("Test", "127.0.0.1", -1).unwrap()), None)
}

fn introduce(all: &[&Arc<Peers>]) {
    for peers in all {
        for other in all {
            peers.met(&other.own.name, &other.advertised("127.0.0.1", 0));
        }
    }
}

async fn until(what: &str, mut holds: impl FnMut() -> bool) {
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
        let peers = peers(own(name));
        let told = Arc::new(Mutex::new(Told::default()));
        let inbox = Arc::clone(&told);
        let tell = move |event| {
            let mut told = inbox.lock();
            match event {
                Event::Committed { what, .. } => match what {
                    What::Own(_, EntryBody::Command(body)) | What::Body(EntryBody::Command(body)) => {
                        told.applied.push(body);
                    }
                    What::Blank { term, mine } => told.leads = mine.then_some(term),
                    _ => {}
                },
                Event::Deposed { .. } => told.leads = None,
                Event::Refused { .. } => {}
            }
        };
        let start = Start {
            me: peers.me(),
            ..Start::default()
        };
        let log = Arc::new(MemoryLog::default());
        let member = Member::start(start, log, peers.transport(7), Box::new(tell));
        let member = Arc::new(member.await.unwrap());
        Self {
            _hosted: peers.host(7, Arc::clone(&member)),
            peers,
            member,
            told,
        }
    }

    fn has(&self, body: &'static [u8]) -> bool {
        self.told.lock().applied.contains(&Bytes::from_static(body))
    }
}

/// Proposes `body` to the leader until all members have it.
async fn commit(nodes: &[Node], body: &'static [u8]) {
    until("an entry is committed", || {
        for node in nodes {
            let leads = node.told.lock().leads;
            if let Some(term) = leads.filter(|_| !node.has(body)) {
                let entry = EntryBody::Command(Bytes::from_static(body));
                node.member.propose(term, entry, Flight(1));
            }
        }
        nodes.iter().all(|node| node.has(body))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_goes_on_without_its_leader() {
    let mut nodes = vec![
        Node::start("a").await,
        Node::start("b").await,
        Node::start("c").await,
    ];
    introduce(&nodes.iter().map(|node| &node.peers).collect::<Vec<_>>());
    let voters = Members::voting(nodes.iter().map(|node| node.peers.me()));
    nodes[0].member.form(&voters).await.unwrap();
    commit(&nodes, b"one").await;
    let leads = |node: &Node| node.told.lock().leads.is_some();
    let leader = nodes.remove(nodes.iter().position(leads).unwrap());
    leader.peers.leave();
    leader.member.stop().await;
    let from = Instant::now();
    commit(&nodes, b"two").await;
    assert!(
        from.elapsed() < Duration::from_secs(2),
        "took {:?}",
        from.elapsed()
    );
    assert!(nodes.iter().all(|node| node.has(b"one")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_ask_each_other() {
    let (a, b) = (peers(own("a")), peers(own("b")));
    let ask = |body: Vec<u8>| Ask {
        topic: Topic::Stream,
        body: body.into(),
    };
    assert!(a.ask(b.me(), ask(vec![1])).await.is_err(), "nobody is connected");
    introduce(&[&a, &b]);
    let is_connected = |peers: &Peers, to| peers.sessions.lock().contains_key(&(to, Way::Bulk));
    until("they are connected", || is_connected(&a, b.me())).await;
    let unanswered = a.ask(b.me(), ask(vec![1])).await.unwrap_err();
    assert!(unanswered.to_string().contains("nobody answers"), "{unanswered}");
    let asker = a.me();
    for peers in [&a, &b] {
        let echo = move |from, body: Bytes| -> BoxFuture<'static, io::Result<Bytes>> {
            assert_eq!(from, asker);
            Box::pin(async move { Ok(body) })
        };
        peers.answering(Topic::Stream, Box::new(echo));
    }
    for size in [0, 1, 5 << 20, 64 << 20] {
        let answer = a.ask(b.me(), ask(vec![7; size])).await.unwrap();
        assert_eq!(answer.len(), size);
    }
    assert!(a.ask(b.me(), ask(vec![7; 66 << 20])).await.is_err());
    assert_eq!(a.ask(a.me(), ask(vec![1])).await.unwrap(), [1][..], "itself");
    b.leave();
    until("the other is gone", || !is_online(&a, "b")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strangers_are_refused() {
    let member = |name, cluster: &str, password: &str| {
        let mut options = natterjack_config::cluster::Cluster::default();
        options.user = Some("u".into());
        options.password = Some(natterjack_config::options::Secret::new(password.into()));
        let server = Server::new(natterjack_config::Options::default()).unwrap();
        crate::route::join(&server, options, None);
        let own = Own {
            cluster: cluster.into(),
            ..own(name)
        };
        let listener = listen::bind("Test", "127.0.0.1", -1).unwrap();
        Peers::start(own, Some(listener), server.cluster.get().cloned())
    };
    let (a, b) = (member("a", "C", "right"), member("b", "C", "right"));
    let (other, wrong) = (member("c", "D", "right"), member("d", "C", "wrong"));
    introduce(&[&a, &b, &other, &wrong]);
    until("two are together", || is_online(&a, "b") && is_online(&b, "a")).await;
    for stranger in [&other, &wrong] {
        let address = a.advertised("127.0.0.1", 0);
        let refused = dial::open(stranger, &address, Way::Quick).await.err().unwrap();
        let expected = ["belongs to cluster", "Authorization Violation"];
        assert!(
            expected.iter().any(|text| refused.to_string().contains(text)),
            "{refused}"
        );
        assert!(!is_online(&a, &stranger.own.name) && !is_online(stranger, "a"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn garbage_and_silence_are_hung_up_on() {
    let a = peers(own("a"));
    let address = a.advertised("127.0.0.1", 0);
    let garbage = b"INFO {}\r\nPING\r\n".repeat(10);
    for said in [
        &garbage[..],
        b"NATTERJACK\r\nPRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\xff\xff\xff\xff",
        b"NATTERJACK\r\n",
        b"",
    ] {
        let mut stream = TcpStream::connect(&address).await.unwrap();
        stream.write_all(said).await.unwrap();
        let mut answer = Vec::new();
        let ended = timeout(Duration::from_secs(10), stream.read_to_end(&mut answer)).await;
        assert!(ended.is_ok(), "{said:?} is still listened to");
    }
    let b = peers(own("b"));
    introduce(&[&a, &b]);
    until("others still get in", || is_online(&a, "b")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_never_reads_delays_no_other() {
    let (a, b) = (peers(own("a")), peers(own("b")));
    let mute = TcpListener::bind("127.0.0.1:0").await.unwrap();
    a.met("mute", &mute.local_addr().unwrap().to_string());
    introduce(&[&a, &b]);
    let (_held, _) = mute.accept().await.unwrap();
    until("others are there", || is_online(&a, "b")).await;
    let ask = Ask {
        topic: Topic::Stream,
        body: Bytes::new(),
    };
    assert!(a.ask(server_id("mute"), ask).await.is_err());
    assert!(!is_online(&a, "mute"));

    // One that has greeted and reads nothing more: what is for it is bounded, and whoever asks goes on.
    let (session, _unread) = Session::new();
    let call = |bytes| session.call(Item::Answer(Bytes::new()), bytes);
    let short = Duration::from_millis(50);
    assert!(timeout(short, call(16 << 20)).await.is_err());
    assert!(timeout(short, call(1)).await.is_err());
    assert!((0..10_000).any(|_| !session.say(Item::Answer(Bytes::new()))));
    session.end();
    assert!(call(1).await.is_err());
}
