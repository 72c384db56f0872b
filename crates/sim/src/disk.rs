//! A server's disk, with the store on it. It outlives the server: a power cut keeps all synced writes, and any part of
//! the unsynced ones.

mod catalog;
mod damage;
mod log;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use natterjack_raft::member::{Done, ServerId, Vote};
use natterjack_store::disk::sim::{Crash, Faults, SimDisk, Stale};
use natterjack_store::{Cipher, Encryption, Health, Key, Store, StoreOptions};
use parking_lot::Mutex;

use self::catalog::Catalog;
pub(crate) use self::log::{Identity, last_entry};
use crate::checks::Checks;
use crate::time::{random, sleep, spawn, us};
use crate::variant::Variant;

const ROOT: &str = "/store";

/// Small files and segments, so that a run of a few seconds creates many of them.
fn options(variant: Variant) -> StoreOptions {
    let encryption = (variant == Variant::Encrypted).then(|| Encryption {
        key: Key::new("simulated"),
        previous: None,
        cipher: Cipher::default(),
    });
    StoreOptions {
        encryption,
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
    /// Incremented by each power cut or kill. Completions from an earlier generation are dropped.
    generation: u64,
    /// Duration of a write, or `None` for a random one.
    latency: Option<Duration>,
    /// Size of the disk while it is full, bytes.
    capacity: Option<u64>,
    /// Whether writes are waiting for the next step of the store.
    has_pending_writes: bool,
    is_writing: bool,
    /// Whether a disk fault was injected. After power cuts alone no store may report damage.
    is_faulty: bool,
    /// Votes by group for the mutant `vote-apart`, in which they overtake appends: the bug that the single write queue
    /// prevents.
    votes: BTreeMap<u64, Vote>,
    catalog: Catalog,
}

/// The content of a disk. The default is an empty disk.
#[derive(Default)]
pub(crate) struct Image(SimDisk, Catalog);

impl Image {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.files().is_empty()
    }
}

/// The disk of one server.
#[derive(Clone)]
pub(crate) struct ServerDisk {
    me: ServerId,
    variant: Variant,
    state: Arc<Mutex<State>>,
    checks: Arc<Checks>,
}

impl fmt::Debug for ServerDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerDisk")
            .field("me", &self.me)
            .finish_non_exhaustive()
    }
}

impl ServerDisk {
    pub(crate) fn new(me: ServerId, variant: Variant, checks: &Arc<Checks>) -> Self {
        let state = State {
            disk: SimDisk::default(),
            store: None,
            generation: 0,
            latency: None,
            capacity: None,
            has_pending_writes: false,
            is_writing: false,
            is_faulty: false,
            votes: BTreeMap::new(),
            catalog: Catalog::default(),
        };
        Self {
            me,
            variant,
            state: Arc::new(Mutex::new(state)),
            checks: Arc::clone(checks),
        }
    }

    /// Opens the store, as a server does when it starts.
    ///
    /// # Errors
    /// When it cannot be opened.
    pub(crate) fn store(&self) -> io::Result<Store> {
        let mut state = self.state.lock();
        if let Some(store) = &state.store {
            return Ok(store.clone());
        }
        if let capacity @ Some(_) = state.capacity {
            state.disk.set_faults(Faults {
                capacity,
                ..Faults::default()
            });
        }
        let disk = Arc::new(state.disk.clone());
        let store = Store::open_stepped(disk, Path::new(ROOT), &options(self.variant))?;
        state.catalog.release_removed(&store);
        state.store = Some(store.clone());
        Ok(store)
    }

    /// Checks that the store reports damage only if there is any.
    pub(crate) fn check_health(&self) {
        let state = self.state.lock();
        if let Some(Health::Damaged(reports)) = state.store.as_ref().map(Store::health) {
            let found = format!("{} finds {reports:?}", self.me);
            // A replica that lags while its stream leaves the tier loses its offloaded messages, and gets them from its
            // peers. The final checks require that repair.
            let has_missed_download = |report: &String| report.ends_with("a tier that is gone");
            if state.is_faulty || reports.iter().all(has_missed_download) {
                self.checks.trace(format_args!("{found}"));
            } else {
                self.checks
                    .record(Err(format!("{found} on a disk without damage")));
            }
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.state
            .lock()
            .store
            .as_ref()
            .is_some_and(|store| store.health() == Health::Full)
    }

    pub(crate) fn is_faulty(&self) -> bool {
        self.state.lock().is_faulty
    }

    pub(crate) fn journal_files(&self) -> usize {
        self.files("jnl").len()
    }

    /// The files with this `extension`, oldest first.
    fn files(&self, extension: &str) -> Vec<PathBuf> {
        let files = self.state.lock().disk.files().into_iter();
        let mut paths: Vec<PathBuf> = files.map(|(path, _)| path).collect();
        paths.retain(|path| path.extension().is_some_and(|kind| kind == extension));
        paths.sort();
        paths
    }

    /// Cuts the power at a random point of the writes of `work`. None of them reports its completion.
    pub(crate) fn power_cut(&self, work: impl FnOnce()) {
        let (store, disk) = {
            let mut state = self.state.lock();
            let Some(store) = state.store.take() else { return };
            state.generation += 1;
            state.is_writing = false;
            (store, state.disk.clone())
        };
        let before = disk.operations();
        work();
        store.step();
        let during = (disk.operations() - before) as u64;
        let cut = before + usize::try_from(random(during + 1)).unwrap_or(0);
        self.state.lock().disk = disk.crash(cut, Crash::Seed(random(u64::MAX)));
    }

    /// Kills the process. The machine keeps running, so all issued writes survive.
    pub(crate) fn kill(&self) {
        let store = {
            let mut state = self.state.lock();
            let Some(store) = state.store.take() else { return };
            state.generation += 1;
            state.is_writing = false;
            let disk = &state.disk;
            state.disk = disk.crash(disk.operations(), Crash::Keep);
            store
        };
        // Otherwise a member that waits for a vote to be written would never stop. This step writes to the discarded
        // disk.
        store.step();
    }

    /// Makes each write take `latency` from now on.
    pub(crate) fn stall(&self, latency: Duration) {
        self.state.lock().latency = Some(latency);
    }

    /// Leaves only `free` bytes, also after a restart.
    pub(crate) fn fill(&self, free: u64) {
        let mut state = self.state.lock();
        let capacity = Some(state.disk.used() + free);
        state.capacity = capacity;
        state.disk.set_faults(Faults {
            capacity,
            ..Faults::default()
        });
    }

    /// Ends all faults of the disk.
    pub(crate) fn repair(&self) {
        let mut state = self.state.lock();
        (state.latency, state.capacity) = (None, None);
        state.disk.set_faults(Faults::default());
        state.disk.refuse_opening(None);
    }

    /// Makes the next sync fail. Whether its data is durable stays undefined.
    pub(crate) fn fail_sync(&self) {
        self.state.lock().is_faulty = true;
        self.state.lock().disk.set_faults(Faults {
            fail_sync_from: Some(0),
            ..Faults::default()
        });
    }

    /// Makes one of the next reads return stale content.
    pub(crate) fn read_stale(&self) {
        self.state.lock().is_faulty = true;
        let stale = Stale {
            read: usize::try_from(1 + random(30)).unwrap_or(1),
            block: usize::try_from(random(4)).unwrap_or(0),
        };
        self.state.lock().disk.set_faults(Faults {
            stale: Some(stale),
            ..Faults::default()
        });
    }

    /// A snapshot of the volume.
    pub(crate) fn image(&self) -> Image {
        let state = self.state.lock();
        Image(
            state.disk.crash(state.disk.operations(), Crash::Keep),
            state.catalog.clone(),
        )
    }

    /// Replaces the content, while the power is off.
    pub(crate) fn replace(&self, image: Image) {
        let mut state = self.state.lock();
        Image(state.disk, state.catalog) = image;
        let mut votes = self.checks.votes.lock();
        votes.lost(self.me);
        self.checks
            .leaders
            .lock()
            .keep_known(|group, term| votes.is_known(group, term));
    }

    /// Frees everything at the end of a run.
    pub(crate) fn clear(&self) {
        let mut state = self.state.lock();
        state.disk = SimDisk::default();
        let store = state.store.take();
        drop(state);
        drop(store);
    }

    /// Schedules the pending writes to complete after the disk's latency.
    pub(crate) fn schedule_write(&self) {
        let mut state = self.state.lock();
        state.has_pending_writes = true;
        if state.store.is_some() && !std::mem::replace(&mut state.is_writing, true) {
            spawn(self.clone().run(state.generation));
        }
    }

    async fn run(self, generation: u64) {
        loop {
            let latency = self.state.lock().latency;
            sleep(latency.unwrap_or_else(|| us(200 + random(1800)))).await;
            let store = {
                let mut state = self.state.lock();
                if state.generation != generation {
                    return;
                }
                state.has_pending_writes = false;
                state.store.clone()
            };
            let Some(store) = store else { return };
            store.step();
            let mut state = self.state.lock();
            if state.generation != generation || !state.has_pending_writes {
                state.is_writing &= state.generation != generation;
                return;
            }
        }
    }

    /// Wraps `done` so that it is dropped if the server stops first.
    fn guard_completion(&self, done: Done) -> Done {
        let (disk, generation) = (self.clone(), self.state.lock().generation);
        Box::new(move |outcome| {
            let is_alive = disk.state.lock().generation == generation;
            if is_alive {
                done(outcome);
            }
        })
    }
}
