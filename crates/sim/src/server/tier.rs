//! A replica's tier task and its cold reads, in place of the server's.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{AbortHandle, abortable};
use natterjack_cluster::Node as _;
use natterjack_jetstream::{Command, Now, StreamGroup};
use natterjack_jsapi::extensions::tier::{StreamPolicy, TierStatus};
use natterjack_jsapi::stream::StreamConfig;
use natterjack_store::{ColdSource, Message, MsgStore, Seq};
use natterjack_stream_task::{Closure, TaskRequest};
use natterjack_tier::{
    Applied, Bucket as _, BucketError, Entry, Error, Host, Manifest, Piece, Pinned, Remains, Shared, Stream,
    StreamState, Tier,
};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::host::{SimHost, SimStream, SimTask};
use super::links::Links;
use super::{Replica as _, SimReplica};
use crate::checks::bucket::Point;
use crate::disk::Identity;
use crate::streams::ACCOUNT;
use crate::tier::bucket::SimBucket;
use crate::time::{self, ms, random, timeout};

/// Number of pieces that cold reads keep. It is small, so that readers often wait.
const CACHED_PIECES: usize = 4;
const COMMIT_TIMEOUT: Duration = ms(3_000);
/// Delay before a failed fetch wakes the readers.
const FETCH_RETRY_DELAY: Duration = ms(100);

/// The part of a replica that has a tier.
pub(crate) struct Tiering {
    host: Arc<TierHost>,
    task: AbortHandle,
    /// What the rules were last woken for.
    seen: (natterjack_jetstream::TierSignal, BTreeMap<String, String>, bool),
}

impl Drop for Tiering {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct TierHost {
    links: Arc<Links>,
    identity: Identity,
    stream: Arc<SimStream>,
    bucket: Arc<SimBucket>,
    shared: Shared,
    changed: Notify,
    reads: Mutex<Reads>,
}

#[derive(Default)]
struct Reads {
    manifest: Option<Arc<Manifest>>,
    /// Pieces by their random numbers, the newest first.
    cache: VecDeque<(u64, Vec<Message>)>,
    fetching: BTreeSet<u64>,
    suspects: Vec<String>,
}

const fn tier_time(now: Now) -> natterjack_tier::Now {
    natterjack_tier::Now {
        wall_ns: now.wall_ns,
        mono_ns: now.mono_ns,
    }
}

impl Tiering {
    /// Starts the rules, if the stream is one with a tier.
    fn start(cx: &mut SimReplica) -> Option<Self> {
        let (links, identity, group) = (&cx.outbox.links, cx.outbox.identity, &mut cx.group);
        let host = Arc::new(TierHost {
            bucket: Arc::new(links.world.bucket(links.me, identity.stream)?),
            links: Arc::clone(links),
            identity,
            stream: Arc::clone(&cx.stream),
            shared: Shared::default(),
            changed: Notify::new(),
            reads: Mutex::default(),
        });
        host.reads.lock().manifest = group.manifest().cloned();
        let source = Arc::new(Source(Arc::downgrade(&host)));
        group.store().set_cold_source(Some(source));
        let own = Arc::clone(&host);
        let (rules, task) = abortable(async move { natterjack_tier::run(&*own).await });
        links.spawn(async move { _ = rules.await });
        Some(Self {
            host,
            task,
            seen: Default::default(),
        })
    }

    pub(crate) fn bucket(&self) -> &SimBucket {
        &self.host.bucket
    }

    /// Wakes the rules if something has changed that they depend on.
    fn observe(&mut self, group: &StreamGroup, is_suspended: bool) {
        let (signal, metadata) = (group.tier_signal(), &group.stream().config().metadata);
        let manifest = &mut self.host.reads.lock().manifest;
        if manifest.as_ref().map(Arc::as_ptr) != group.manifest().map(Arc::as_ptr)
            || (&self.seen.0, &self.seen.1, self.seen.2) != (&signal, metadata, is_suspended)
        {
            *manifest = group.manifest().cloned();
            self.seen = (signal, metadata.clone(), is_suspended);
            self.wake();
        }
    }

    fn wake(&self) {
        self.host.changed.notify_waiters();
    }

    pub(crate) fn drop_lost(&self) {
        let _request = self.host.shared.drop_lost();
        self.wake();
    }
}

/// Starts and wakes the [`Tiering`] in the replica's outbox, where the checks reach it.
#[derive(Default)]
pub(crate) struct TierControl {
    has_ended: bool,
}

impl natterjack_stream_task::Tiering<SimHost> for TierControl {
    /// As in the server, the rules start again if the tier's URL has changed.
    fn on_settings(&mut self, cx: &mut SimReplica) {
        let bucket = cx
            .outbox
            .links
            .world
            .bucket(cx.server(), cx.outbox.identity.stream);
        match cx.outbox.tiering.as_ref().zip(bucket) {
            Some((old, new)) if new.has_wrong_url == old.bucket().has_wrong_url => old.wake(),
            _ => cx.outbox.tiering = Tiering::start(cx),
        }
    }

    fn end_round(&mut self, cx: &mut SimReplica) {
        let is_suspended = cx.stream.is_replica && cx.driver().is_suspended();
        match &mut cx.outbox.tiering {
            Some(_) if self.has_ended => cx.outbox.tiering = None,
            Some(tiering) => tiering.observe(&cx.group, is_suspended),
            None => {}
        }
    }

    fn on_fetched(&mut self) {}

    fn end(&mut self, _is_gone: bool) {
        self.has_ended = true;
    }
}

/// The response to `STREAM.TIER`.
pub(crate) fn tier_status(replica: &mut SimReplica, now: Now) -> Option<TierStatus> {
    let shared = &replica.outbox.tiering.as_ref()?.host.shared;
    Some(shared.status(&mut replica.group, None, tier_time(now)))
}

#[derive(Debug)]
struct Source(Weak<TierHost>);

impl ColdSource for Source {
    fn get(&self, seq: Seq) -> Option<Message> {
        let host = self.0.upgrade()?;
        let reads = &mut *host.reads.lock();
        let manifest = reads.manifest.as_ref()?;
        let piece = *manifest.piece_of(seq)?;
        if let Some((_, messages)) = reads.cache.iter().find(|(random, _)| *random == piece.random) {
            return messages.iter().find(|message| message.seq() == seq).cloned();
        }
        if reads.fetching.insert(piece.random) {
            host.links
                .spawn(Arc::clone(&host).fetch(Arc::clone(manifest), piece));
        }
        None
    }
}

impl TierHost {
    async fn fetch(self: Arc<Self>, manifest: Arc<Manifest>, piece: Piece) {
        let (tier, found) = (
            &self.bucket.tier,
            self.bucket.get(&manifest.object(&piece), None).await,
        );
        let decode = |(object, _): &(Bytes, _)| {
            Some(piece.decode(tier.keys().unwrap(&manifest.key).ok()?.as_ref(), object))
        };
        let messages = found.as_ref().ok().and_then(decode);
        if let Some(messages) = messages.filter(|messages| piece.is_complete(messages)) {
            let cache = &mut self.reads.lock().cache;
            cache.push_front((piece.random, messages));
            cache.truncate(CACHED_PIECES);
            tier.coverage.lock().cold_reads += 1;
        } else {
            if matches!(found, Ok(_) | Err(BucketError::NotFound)) {
                self.reads.lock().suspects.push(piece.name());
                self.changed.notify_waiters();
            }
            time::sleep(FETCH_RETRY_DELAY).await;
        }
        self.reads.lock().fetching.remove(&piece.random);
        self.stream.on_cold_fetched();
    }

    /// Runs `work` in the replica's task, unless that is stopped or suspended.
    async fn call<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut SimReplica, Now) -> T + Send + 'static,
    ) -> Option<T> {
        let (sender, done) = oneshot::channel();
        self.stream.run(|task| {
            task.run_tier_step(|cx| {
                let now = cx.now();
                let _stopped = sender.send(work(cx, now));
            });
        });
        done.await.ok()
    }
}

impl Host for TierHost {
    type Bucket = SimBucket;

    fn account(&self) -> &str {
        ACCOUNT
    }

    fn shared(&self) -> &Shared {
        &self.shared
    }

    fn now(&self) -> natterjack_tier::Now {
        tier_time(self.links.world.clock(self.links.me))
    }

    fn random(&self) -> u64 {
        random(u64::MAX)
    }

    fn policies(&self) -> Vec<StreamPolicy> {
        self.bucket.tier.policies()
    }

    fn tier(&self, _name: &str) -> Result<Tier<SimBucket>, Error> {
        let tier = &self.bucket.tier;
        Ok(Tier {
            bucket: Arc::clone(&self.bucket),
            keys: tier.keys(),
            upload_interval: tier.upload_interval,
            delete_delay: tier.delete_delay,
            is_read_only: false,
        })
    }

    async fn check_bucket(&self, _tier: &str) -> Result<(), Error> {
        Ok(())
    }

    async fn check_quota(&self, _tier: &str, bytes: u64) -> Result<(), Error> {
        let Some(max) = *self.bucket.tier.quota.lock() else {
            return Ok(());
        };
        let used = self
            .reads
            .lock()
            .manifest
            .as_ref()
            .map_or(0, |manifest| manifest.remote_bytes());
        (used + bytes <= max).then_some(()).ok_or(Error::Quota(max))
    }

    async fn sleep(&self, duration: Duration) {
        time::sleep(duration).await;
    }

    fn changed(&self) -> impl Future<Output = ()> + Send {
        self.changed.notified()
    }

    /// Other streams sometimes have the turn, so that entries are applied between a pin and its pieces.
    async fn turn(&self, _tier: Option<&str>) -> impl Send {
        if time::chance(10) {
            time::sleep(ms(random(30))).await;
        }
    }

    fn compute<T>(&self, work: impl FnOnce() -> T) -> T {
        work()
    }

    async fn with<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut dyn Stream, natterjack_tier::Now) -> T + Send + 'static,
    ) -> Option<T> {
        self.call(|replica, now| work(&mut Recorded(replica), tier_time(now)))
            .await
    }

    async fn commit(&self, entry: Entry) -> bool {
        let outcome = self.stream.ask_now(|reply| {
            let commit = |task: &mut SimTask| task.commit_for_tier(Command::Tier(Box::new(entry)), reply);
            TaskRequest::Job(Box::new(Closure(commit)))
        });
        timeout(COMMIT_TIMEOUT, outcome).await == Some(Ok(true))
    }

    async fn are_peers_local(&self) -> bool {
        let members = self.call(|replica, _| replica.driver().member().status().members.all());
        let (Some(members), group) = (members.await, self.identity.group) else {
            return false;
        };
        for peer in members.into_iter().filter(|id| *id != self.links.me) {
            let answer = self.links.call(peer, |server| async move {
                let is_local = |replica: &mut SimReplica, _| {
                    let tiering = replica.outbox.tiering.as_ref();
                    tiering.is_some_and(|tiering| tiering.host.shared.is_local())
                };
                let is_local = server
                    .replica(group)
                    .is_some_and(|replica| replica.with(is_local));
                is_local
                    .then(Bytes::new)
                    .ok_or_else(|| std::io::ErrorKind::NotFound.into())
            });
            if answer.await.is_err() {
                return false;
            }
        }
        true
    }

    async fn record_writer(&self, manifest: &Arc<Manifest>) -> Result<(), Error> {
        let mut savings = self.bucket.checks.savings.lock();
        savings
            .entry(self.identity.stream)
            .or_default()
            .remains
            .extend(Remains::of(manifest));
        Ok(())
    }

    fn keep_table(&self, _piece: &Piece, _table: Bytes) {}

    fn take_suspects(&self) -> Vec<String> {
        std::mem::take(&mut self.reads.lock().suspects)
    }

    fn log_failure(&self, error: Option<&Error>) {
        self.bucket.checks.trace(format_args!(
            "{}/{} tier: {error:?}",
            self.links.me, self.identity.group
        ));
    }
}

/// Passes everything on to the group, and records for the checks what the stream has when it is pinned.
struct Recorded<'a>(&'a mut SimReplica);

impl Stream for Recorded<'_> {
    fn store(&mut self) -> &mut dyn MsgStore {
        self.0.group.store()
    }

    fn config(&self) -> &StreamConfig {
        self.0.group.stream().config()
    }

    fn created_ns(&self) -> i64 {
        self.0.group.created_ns()
    }

    fn manifest(&self) -> Option<&Arc<Manifest>> {
        self.0.group.manifest()
    }

    fn applied(&self) -> Applied {
        Stream::applied(&self.0.group)
    }

    fn pinned_id_bytes(&self) -> u64 {
        self.0.group.pinned_id_bytes()
    }

    fn leads(&self) -> bool {
        self.0.group.leads()
    }

    fn has_room(&self, bytes: u64) -> bool {
        Stream::has_room(&self.0.group, bytes)
    }

    fn awaiting_repair(&self) -> Vec<Seq> {
        Stream::awaiting_repair(&self.0.group)
    }

    fn give_up_repair(&mut self, seqs: &[Seq]) {
        self.0.group.give_up_repair(seqs);
    }

    fn pin(&mut self, now: natterjack_tier::Now) -> Option<Pinned> {
        let (pinned, world) = (Stream::pin(&mut self.0.group, now)?, &self.0.outbox.links.world);
        let point = Point::of(&mut self.0.group, world.clock(self.0.outbox.links.me));
        let mut savings = world.checks().savings.lock();
        let saving = savings.entry(self.0.outbox.identity.stream).or_default();
        let is_gone = |seq: &&u64| **seq <= point.last_seq && point.live.binary_search(seq).is_err();
        let erased = saving.erased.iter().filter(is_gone).copied().collect();
        saving.pins.insert(pinned.time_ns, Arc::new((point, erased)));
        Some(pinned)
    }

    fn remove(&mut self, runs: &[Range<Seq>]) {
        self.0.group.remove(runs);
    }

    fn settled_seq(&self) -> Option<Seq> {
        self.0.group.settled_seq()
    }

    fn append(&mut self, after: Seq, messages: &[Message]) -> Result<usize, Error> {
        self.0.group.append(after, messages)
    }

    fn complete(&mut self, state: &StreamState, now: natterjack_tier::Now) -> Result<bool, Error> {
        self.0.group.complete(state, now)
    }
}
