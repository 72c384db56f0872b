//! Cold reads through the caches.

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

use natterjack_store::{ColdSource as _, Message, NewRecord, Seq, record};
use natterjack_tier::{Builder, Manifest};
use tokio::sync::Notify;

use super::*;
use crate::ColdReader;

/// A stream whose pieces are uploaded and prepared.
pub(super) struct Stream {
    pub(super) reader: Arc<ColdReader>,
    woken: Arc<Notify>,
    manifest: Manifest,
}

fn message(seq: u64, len: usize) -> Message {
    let (mut out, payload) = (Vec::new(), vec![seq.to_le_bytes()[0]; len]);
    let new = NewRecord {
        seq: Seq(seq),
        subject: b"s",
        payload: &payload,
        ..NewRecord::default()
    };
    record::encode(&new, &mut out).unwrap();
    Message::check(out.into()).unwrap()
}

impl Stream {
    /// `pieces` are the number and size of the messages of each piece.
    pub(super) async fn new(server: &Server, pieces: &[(u64, usize)]) -> Self {
        server.tier.check(false).await.unwrap();
        let mut manifest = Manifest {
            folder: format!("A/S/{}", crate::random_name()),
            ..Manifest::default()
        };
        for (count, len) in pieces {
            let (mut builder, first) = (Builder::new(1, 7, None, false), manifest.uploaded_seq + 1);
            (first..first + count).for_each(|seq| builder.push(&message(seq, *len)));
            let (piece, object) = builder.finish().unwrap();
            let key = manifest.object(&piece);
            server.tier.put(&key, object, Condition::Always).await.unwrap();
            manifest.pieces.push(piece);
            manifest.uploaded_seq = piece.last;
        }
        let stream = Self::open(server, manifest);
        for piece in &stream.manifest.pieces {
            stream.reader.prepare(piece).await.unwrap();
        }
        stream
    }

    fn open(server: &Server, manifest: Manifest) -> Self {
        let woken = Arc::new(Notify::new());
        let notify = Arc::clone(&woken);
        let reader = ColdReader::new(
            Arc::clone(&server.tier),
            "A",
            Box::new(move || notify.notify_waiters()),
        );
        reader.set_manifest(Arc::new(manifest.clone()));
        Self {
            reader,
            woken,
            manifest,
        }
    }

    /// Reads a message, asking again only when woken.
    pub(super) async fn check(&self, seq: u64) {
        if let Some(message) = self.reader.get(Seq(seq)) {
            return assert_eq!(message.seq(), Seq(seq));
        }
        let deadline = tokio::time::Instant::now() + DEADLINE;
        loop {
            let woken = self.woken.notified();
            if let Some(message) = self.reader.get(Seq(seq)) {
                assert_eq!(message.payload().last(), Some(&seq.to_le_bytes()[0]));
                return assert_eq!(message.seq(), Seq(seq));
            }
            let woken = tokio::time::timeout_at(deadline, woken).await;
            assert!(woken.is_ok(), "message {seq}: {:?}", self.reader.problem());
        }
    }

    pub(super) async fn replay(&self, seqs: Range<u64>, step: usize) {
        for seq in seqs.step_by(step) {
            self.check(seq).await;
        }
    }

    /// Asks for `seq` until the reader reports `problem`.
    async fn fails(&self, seq: u64, problem: &str) {
        until(problem, || {
            assert!(self.reader.get(Seq(seq)).is_none());
            self.reader.problem().is_some_and(|text| text.contains(problem))
        })
        .await;
    }
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    let within = |path: PathBuf| if path.is_file() { vec![path] } else { files(&path) };
    paths.flat_map(within).collect()
}

impl Server {
    fn cached(&self, kind: &str) -> Vec<PathBuf> {
        files(&self.dir.path().join("cache").join(kind))
    }

    /// The number and bytes of the fetches that `work` causes.
    async fn fetches(&self, work: impl Future<Output = ()>) -> (u64, u64) {
        let before = self.tier.requests();
        work.await;
        let after = self.tier.requests();
        (after.gets - before.gets, after.bytes_down - before.bytes_down)
    }
}

const BLOCK: u64 = 64 << 10;

#[tokio::test]
async fn fetches_follow_the_pattern_of_the_reader() {
    let server = Server::with_folder();
    let manifest = Stream::new(&server, &[(1050, 16_000); 5]).await.manifest;
    let (all, size) = (1..manifest.uploaded_seq + 1, manifest.remote_bytes());
    let open = || Stream::open(&server, manifest.clone());

    let stream = open();
    let lone = async {
        tokio::join!(stream.check(501), stream.check(502), stream.check(501));
    };
    let (requests, bytes) = server.fetches(lone).await;
    assert!(requests == 1 && bytes <= BLOCK, "{requests}, {bytes}");

    let (requests, bytes) = server.fetches(open().replay(all.clone(), 105)).await;
    assert!(
        requests == 50 && bytes <= 50 * BLOCK,
        "sparse: {requests}, {bytes}"
    );
    for step in [1, 11] {
        let (requests, bytes) = server.fetches(open().replay(all.clone(), step)).await;
        assert!(
            requests <= 26 && bytes <= size,
            "step {step}: {requests}, {bytes}"
        );
    }
    // The stream is larger than the memory, so this needs the disk.
    stream.replay(all.clone(), 1).await;
    assert_eq!(server.fetches(stream.replay(all, 1)).await, (0, 0));
}

#[tokio::test]
async fn named_messages_are_fetched_ahead_if_they_lie_far_apart() {
    let server = Server::with_folder();
    let stream = Stream::new(&server, &[(200, 16_000); 2]).await;
    let fetch_ahead = async {
        stream.reader.prefetch(&[1, 2, 5, 9, 100, 200, 300, 400].map(Seq));
        until("the blocks arrive", || server.cached("ranges").len() == 5).await;
        for seq in [1, 100, 200, 300, 400] {
            stream.check(seq).await;
        }
    };
    assert_eq!(server.fetches(fetch_ahead).await.0, 5);
}

#[tokio::test]
async fn many_readers_share_a_tiny_cache() {
    let server = Server::with_folder();
    server.reload(|options| options.cache_size = 200_000);
    let manifest = Stream::new(&server, &[(200, 16_000), (1, 10), (100, 16_000)])
        .await
        .manifest;
    let mut readers = tokio::task::JoinSet::new();
    for _ in 0..40 {
        let stream = Stream::open(&server, manifest.clone());
        readers.spawn(async move { stream.replay(1..302, 1).await });
    }
    while let Some(result) = readers.join_next().await {
        result.unwrap();
        assert!(server.tier.requests().cache_bytes <= 200_000);
    }
    let is_empty = || server.cached("ranges").is_empty() && server.tier.requests().cache_bytes == 0;
    until("the ranges of dropped readers are removed", is_empty).await;
}

#[tokio::test]
async fn huge_messages_are_read_without_a_disk() {
    let server = Server::with_folder();
    // Nothing can be written below a file.
    fs::write(server.dir.path().join("cache"), "").unwrap();
    let stream = Stream::new(&server, &[(1, 64 << 20), (100, 16_000)]).await;
    let other = Stream::open(&server, stream.manifest.clone());
    tokio::join!(stream.replay(1..102, 1), other.replay(1..102, 1));
    assert_eq!(server.tier.requests().cache_bytes, 0);
}

#[tokio::test]
async fn a_damaged_cache_is_filled_again() {
    let server = Server::with_folder();
    let stream = Stream::new(&server, &[(100, 16_000)]).await;
    let forget_blocks = || stream.reader.drop_blocks();
    stream.check(1).await;
    forget_blocks();
    assert_eq!(server.fetches(stream.check(1)).await.0, 0);
    for path in server.cached("") {
        fs::write(&path, vec![1; fs::read(&path).unwrap().len()]).unwrap();
    }
    forget_blocks();
    assert_ne!(server.fetches(stream.check(1)).await.0, 0);
    fs::remove_dir_all(server.dir.path().join("cache")).unwrap();
    forget_blocks();
    assert_ne!(server.fetches(stream.check(1)).await.0, 0);
    assert_eq!(server.cached("ranges").len(), 1);
    assert!(stream.reader.take_suspects().is_empty() && stream.reader.problem().is_none());
    server.reload(|options| options.cache_size = 1);
    until("the cache shrinks", || server.cached("ranges").is_empty()).await;
}

#[tokio::test]
async fn readers_wait_for_a_bucket_or_piece_to_return() {
    let server = Server::with_folder();
    let stream = Stream::new(&server, &[(100, 16_000)]).await;
    let (root, away) = (server.dir.path().join("bucket"), server.dir.path().join("away"));
    fs::rename(&root, &away).unwrap();
    tokio::join!(stream.check(1), async {
        until("the outage shows", || stream.reader.problem().is_some()).await;
        fs::rename(&away, &root).unwrap();
    });
    assert!(stream.reader.take_suspects().is_empty() && stream.reader.problem().is_none());

    let piece = stream.manifest.pieces[0];
    let path = root.join(stream.manifest.object(&piece));
    let intact = fs::read(&path).unwrap();
    fs::remove_file(&path).unwrap();
    stream.fails(50, "is missing from the bucket").await;
    assert_eq!(stream.reader.take_suspects(), [piece.name()]);
    let mut damaged = intact.clone();
    damaged[49 * 16_100] ^= 1;
    fs::write(&path, damaged).unwrap();
    stream.fails(50, "is corrupt").await;
    assert_eq!(stream.reader.take_suspects(), [piece.name()]);
    stream.replay(1..49, 1).await;
    stream.replay(53..101, 1).await;
    fs::write(&path, intact).unwrap();
    stream.check(50).await;
    stream.fails(101, "no piece has message 101").await;
}

#[tokio::test]
async fn erased_and_replaced_pieces_leave_the_cache() {
    let server = Server::with_folder();
    let stream = Stream::new(&server, &[(40, 16_000); 3]).await;
    stream.replay(1..121, 40).await;
    let counts = || [server.cached("ranges").len(), server.cached("tables").len()];
    assert_eq!(counts(), [3, 3]);
    let mut manifest = stream.manifest.clone();
    manifest.pieces.remove(0);
    manifest.erase(Seq(42));
    stream.reader.set_manifest(Arc::new(manifest));
    until("two pieces are removed", || counts() == [1, 1]).await;
    assert!(stream.reader.get(Seq(1)).is_none() && stream.reader.get(Seq(81)).is_some());
    assert_eq!(server.fetches(stream.check(41)).await.0, 2);
    assert_eq!(counts()[0], 1, "the erased message stays off the disk");
    stream.reader.clear();
    until("everything is removed", || counts() == [0, 0]).await;
}

#[tokio::test]
async fn tables_survive_a_restart() {
    let server = Server::with_folder();
    let stream = Stream::new(&server, &[(10, 16_000); 2]).await;
    let (mut manifest, piece) = (stream.manifest.clone(), stream.manifest.pieces[0]);
    stream.check(1).await;
    let (options, Server { tiers, dir, .. }) = (TierOptions::clone(&server.tier.options()), server);
    drop(tiers);
    let server = Server::new(dir, options);
    manifest.pieces.pop();
    let stream = Stream::open(&server, manifest.clone());
    let is_clean = || server.cached("ranges").is_empty() && server.cached("tables").len() == 1;
    until("old files are removed", is_clean).await;
    assert_eq!(server.fetches(stream.check(1)).await.0, 1);

    let table = server
        .tier
        .get(&manifest.object(&piece), Some(piece.table_range()))
        .await;
    fs::remove_dir_all(server.dir.path().join("cache")).unwrap();
    stream.reader.remember(&piece, table.unwrap().0);
    let prepare = async { stream.reader.prepare(&piece).await.unwrap() };
    assert_eq!(server.fetches(prepare).await.0, 0);

    (manifest.key, manifest.pieces[0].is_encrypted) = (vec![1; 80], true);
    stream.reader.set_manifest(Arc::new(manifest));
    stream.fails(1, "neither the tier's key").await;
}
