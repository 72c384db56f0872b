//! Tests of members whose logs are in real stores, on simulated disks that lose power in the middle of a write.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use natterjack_store::disk::sim::{Crash, SimDisk};
use natterjack_store::{GroupId, MemberLog, MsgStore, Store, StoreOptions, StreamOptions};
use openraft::AsyncRuntime;
use parking_lot::Mutex;

use super::world::{Disk, random, sleep};
use super::*;

const GROUP: GroupId = GroupId(5);

fn options() -> StoreOptions {
    StoreOptions {
        journal_file_bytes: 64 * 1024,
        journal_files_max: 2,
        reserve_bytes: 4 * 1024,
        ..StoreOptions::default()
    }
}

struct State {
    disk: SimDisk,
    /// `None` while the power is off.
    store: Option<Store>,
    /// A log that was opened together with its messages, and not taken yet.
    log: Option<MemberLog>,
    /// Incremented by each power cut. Completions from an earlier generation are ignored.
    generation: u64,
    latency: Option<Duration>,
    /// Whether writes are waiting for the next step of the store.
    has_pending_writes: bool,
    is_writing: bool,
    /// Whether the log was written by an unreplicated stream.
    is_unreplicated: bool,
    /// If set, votes are stored here and overtake appends: the bug that the single write queue prevents.
    votes: Option<Option<Vote>>,
}

/// A simulated disk with a store on it.
#[derive(Clone)]
pub(super) struct StoreDisk(Arc<Mutex<State>>);

impl fmt::Debug for StoreDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StoreDisk")
    }
}

impl StoreDisk {
    /// Returns the store, and opens it if necessary.
    fn store(&self) -> Store {
        let mut state = self.0.lock();
        let disk = state.disk.clone();
        let open = || Store::open_stepped(Arc::new(disk), Path::new("/store"), &options()).unwrap();
        state.store.get_or_insert_with(open).clone()
    }

    /// Opens the replica's message store.
    fn open_stream(&self) -> Box<dyn MsgStore> {
        let store = self.store();
        let options = StreamOptions {
            segment_bytes: 16 * 1024,
            ..StreamOptions::default()
        };
        let (log, messages) = store.continue_as_member_stream(GROUP, &options).unwrap();
        self.0.lock().log = Some(log);
        messages
    }

    /// Writes two messages as an unreplicated stream. With `is_saved` a checkpoint covers the first.
    fn write_unreplicated(&self, is_saved: bool) {
        let store = self.store();
        let (group, mut messages) = store.create_stream(GROUP, &StreamOptions::default()).unwrap();
        for text in [b"one", b"two"] {
            let result = group.append(message(text), false, Box::new(|result| result.unwrap()));
            result.unwrap();
            store.step();
        }
        if is_saved {
            messages.checkpoint(LogIndex(1), Bytes::from_static(b"state"));
        }
        store.shutdown();
        let mut state = self.0.lock();
        (state.store, state.is_unreplicated) = (None, true);
    }

    /// Schedules the pending writes to become durable after the disk's latency.
    fn schedule_write(&self) {
        let mut state = self.0.lock();
        state.has_pending_writes = true;
        if state.store.is_some() && !std::mem::replace(&mut state.is_writing, true) {
            drop(SimRuntime::spawn(self.clone().run(state.generation)));
        }
    }

    async fn run(self, generation: u64) {
        loop {
            let latency = self.0.lock().latency;
            let latency = latency.unwrap_or_else(|| Duration::from_micros(300 + random(2700)));
            sleep(latency).await;
            let store = {
                let mut state = self.0.lock();
                state.has_pending_writes = false;
                state.store.clone().filter(|_| state.generation == generation)
            };
            let Some(store) = store else { return };
            store.step();
            let mut state = self.0.lock();
            if !state.has_pending_writes {
                state.is_writing = false;
                return;
            }
        }
    }

    /// Wraps `done` so that it is dropped if the power is cut first.
    fn guard_completion(&self, done: Done) -> Done {
        let (disk, generation) = (self.clone(), self.0.lock().generation);
        Box::new(move |outcome| {
            let is_alive = disk.0.lock().generation == generation;
            if is_alive {
                done(outcome);
            }
        })
    }
}

impl Disk for StoreDisk {
    fn new(votes_overtake: bool) -> Self {
        let disk = SimDisk::default();
        Self(Arc::new(Mutex::new(State {
            disk,
            store: None,
            log: None,
            generation: 0,
            latency: None,
            has_pending_writes: false,
            is_writing: false,
            is_unreplicated: false,
            votes: votes_overtake.then_some(None),
        })))
    }

    fn log(&self) -> Arc<dyn LogStorage> {
        let log = self.0.lock().log.take();
        let log = log.unwrap_or_else(|| self.store().member_group(GROUP).unwrap());
        Arc::new(DelayedLog {
            log: JournalLog::open(log).unwrap(),
            disk: self.clone(),
        })
    }

    fn applied_state(&self, me: ServerId) -> AppliedState {
        if !self.0.lock().is_unreplicated {
            return AppliedState::default();
        }
        let _messages = self.open_stream();
        let state = self.0.lock();
        AppliedState::sole_voter(me, state.log.as_ref().unwrap())
    }

    fn power_cut(&self) {
        let (store, disk) = {
            let mut state = self.0.lock();
            let Some(store) = state.store.take() else { return };
            state.generation += 1;
            (state.is_writing, state.log) = (false, None);
            (store, state.disk.clone())
        };
        // Cut the power at a random operation of the next step. No completion of that step is delivered.
        let before = disk.operations();
        store.step();
        let during = (disk.operations() - before) as u64;
        let cut = before + usize::try_from(random(during + 1)).unwrap();
        self.0.lock().disk = disk.crash(cut, Crash::Seed(random(u64::MAX)));
    }

    fn set_latency(&self, latency: Option<Duration>) {
        self.0.lock().latency = latency;
    }

    fn durable(&self) -> Vec<Body> {
        let (disk, operations) = {
            let state = self.0.lock();
            (state.disk.clone(), state.disk.operations())
        };
        let disk = Arc::new(disk.crash(operations, Crash::Lose));
        let store = Store::open_stepped(disk, Path::new("/store"), &options()).unwrap();
        let log = JournalLog::open(store.member_group(GROUP).unwrap()).unwrap();
        let all = log.read(LogIndex(1)..LogIndex(u64::MAX), usize::MAX).unwrap();
        all.into_iter().map(|record| record.body).collect()
    }
}

/// A member's log with simulated disk latency.
#[derive(Debug)]
struct DelayedLog {
    log: Arc<JournalLog>,
    disk: StoreDisk,
}

impl LogStorage for DelayedLog {
    fn extent(&self) -> Extent {
        let extent = self.log.extent();
        let own = self.disk.0.lock().votes;
        Extent {
            vote: own.unwrap_or(extent.vote),
            ..extent
        }
    }

    fn failure(&self) -> Option<String> {
        self.log.failure()
    }

    fn append(&self, entries: Vec<Record>, done: Done) {
        self.log.append(entries, self.disk.guard_completion(done));
        self.disk.schedule_write();
    }

    fn vote(&self, vote: Vote, done: Done) {
        let own = self.disk.0.lock().votes.as_mut().map(|own| *own = Some(vote));
        if own.is_some() {
            return done(Ok(()));
        }
        self.log.vote(vote, self.disk.guard_completion(done));
        self.disk.schedule_write();
    }

    fn is_recovering(&self) -> bool {
        self.log.is_recovering()
    }

    fn finish_recovery(&self) {
        self.log.finish_recovery();
        self.disk.schedule_write();
    }

    fn cut(&self, from: LogIndex) {
        self.log.cut(from);
    }

    fn purge(&self, upto: Position) {
        self.log.purge(upto);
        self.disk.schedule_write();
    }

    fn restart(&self, at: Position) {
        self.log.restart(at);
        self.disk.schedule_write();
    }

    fn read(&self, range: Range<LogIndex>, max_bytes: usize) -> io::Result<Vec<Record>> {
        self.log.read(range, max_bytes)
    }
}

#[test]
fn votes_wait_for_the_appends_before_them_in_the_journal() {
    assert!(!faults::acknowledged_early::<StoreDisk>(false));
    assert!(
        faults::acknowledged_early::<StoreDisk>(true),
        "the scenario does not expose the bug"
    );
}

#[test]
fn an_unreplicated_stream_continues_as_a_group_of_one() {
    for is_saved in [false, true] {
        SimRuntime::with_seed(1).block_on(async move {
            let world = World::<Recorder<StoreDisk>>::new([1], false);
            world.disk(1).write_unreplicated(is_saved);
            world.start(1).await;
            world.publish_until_committed(b"next").await;
            let applied: Vec<_> = world.applied(1).into_iter().map(|(_, body)| body).collect();
            let all = [message(b"one"), message(b"two"), message(b"next")];
            assert_eq!(applied, all[usize::from(is_saved)..]);
        });
    }
}

#[test]
#[ignore = "slow"]
fn nothing_acknowledged_is_lost_with_stores() {
    let seeds = std::env::var("NATTERJACK_SEEDS")
        .ok()
        .and_then(|n| n.parse().ok());
    for seed in 0..seeds.unwrap_or(4) {
        SimRuntime::with_seed(seed).block_on(faults::chaos::<StoreDisk>(seed));
    }
}
