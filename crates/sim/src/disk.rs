//! The disk of a server, with the store on it. It outlives the server: a power cut leaves what was forced out, and any part of the rest.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use natterjack_raft::member::{Done, Extent, JournalLog, LogStorage, Position, Record, ServerId, Vote};
use natterjack_store::disk::sim::{Crash, Faults, SimDisk, Stale};
use natterjack_store::{Disk, GroupId, Health, LogIndex, MsgStore, Store, StoreOptions, StreamOptions};
use parking_lot::Mutex;

use crate::checks::Checks;
use crate::mutants::has;
use crate::time::{pass, random, spawn, us};

const ROOT: &str = "/store";

/// Files and segments are small, so that a run of seconds sees many of them.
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
    /// While the power is on.
    store: Option<Store>,
    /// Counts power cuts: completions of an earlier life are not heard.
    life: u64,
    /// A write takes so long; at random when this is not set.
    takes: Option<Duration>,
    /// Something waits to be written; whether it is being written.
    waits: bool,
    is_writing: bool,
    /// Whether the disk itself has failed. After power cuts alone no store may report damage.
    is_harmed: bool,
    /// Votes in files of their own, by group: the mistake that the one queue is there to prevent.
    votes: BTreeMap<u64, Vote>,
    /// Numbers that the store gave its replicas, by group. The server's own list of them is not simulated.
    replicas: BTreeMap<u64, GroupId>,
    next: u32,
}

/// A replica as the disk has it.
pub(crate) struct Stored {
    pub(crate) log: Arc<JournalLog>,
    /// The log as the member gets it: writes take their time.
    pub(crate) storage: Arc<dyn LogStorage>,
    pub(crate) messages: Box<dyn MsgStore>,
    /// Whether the server had a replica of the group before.
    pub(crate) is_known: bool,
}

/// The disk of one server.
#[derive(Clone)]
pub(crate) struct ServerDisk {
    me: ServerId,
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
    pub(crate) fn new(me: ServerId, checks: &Arc<Checks>) -> Self {
        let state = State {
            disk: SimDisk::default(),
            store: None,
            life: 0,
            takes: None,
            waits: false,
            is_writing: false,
            is_harmed: false,
            votes: BTreeMap::new(),
            replicas: BTreeMap::new(),
            next: 1,
        };
        Self {
            me,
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
        let disk = Arc::new(state.disk.clone());
        let store = Store::open_stepped(disk, Path::new(ROOT), &options())?;
        state.store = Some(store.clone());
        Ok(store)
    }

    /// Groups of which there are replicas.
    pub(crate) fn replicas(&self) -> Vec<u64> {
        self.state.lock().replicas.keys().copied().collect()
    }

    /// Opens the stored replica of `group`, or creates it.
    ///
    /// # Errors
    /// When it cannot be opened.
    pub(crate) fn open(&self, group: u64) -> io::Result<Stored> {
        let store = self.store()?;
        let options = StreamOptions {
            segment_bytes: 16 * 1024,
            ..StreamOptions::default()
        };
        let known = self.state.lock().replicas.get(&group).copied();
        let (log, messages) = match known {
            Some(local) => store.open_member_stream(local, &options)?,
            None => {
                let mut state = self.state.lock();
                let local = GroupId(state.next);
                state.next += 1;
                state.replicas.insert(group, local);
                drop(state);
                store.create_member_stream(local, &options)?
            }
        };
        if let Health::Damaged(reports) = store.health() {
            let found = format!("{}/{group} finds {reports:?}", self.me);
            if self.state.lock().is_harmed {
                self.checks.note(format_args!("{found}"));
            } else {
                self.checks.hold(Err(format!("{found} on a disk without damage")));
            }
        }
        let log = JournalLog::open(log)?;
        let storage = Arc::new(Written {
            group,
            log: Arc::clone(&log),
            disk: self.clone(),
        });
        Ok(Stored {
            log,
            storage,
            messages,
            is_known: known.is_some(),
        })
    }

    /// Deletes the replica of `group` for good.
    pub(crate) fn forget(&self, group: u64) {
        self.state.lock().replicas.remove(&group);
        self.checks.votes.lock().forget((group, self.me));
    }

    /// Cuts the power while `work` writes; no completion of it arrives.
    pub(crate) fn power_cut(&self, work: impl FnOnce()) {
        let (store, disk) = {
            let mut state = self.state.lock();
            let Some(store) = state.store.take() else { return };
            state.life += 1;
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

    /// Ends the process; the machine goes on, and writes what it was given.
    pub(crate) fn kill(&self) {
        let store = {
            let mut state = self.state.lock();
            let Some(store) = state.store.take() else { return };
            state.life += 1;
            state.is_writing = false;
            let disk = &state.disk;
            state.disk = disk.crash(disk.operations(), Crash::Keep);
            store
        };
        // A member that waits for a vote to be written would never end. This writes to no disk that anybody reads.
        store.step();
    }

    /// Lets each write take so long from now on.
    pub(crate) fn stall(&self, takes: Duration) {
        self.state.lock().takes = Some(takes);
    }

    /// Ends all faults of the disk.
    pub(crate) fn repair(&self) {
        let mut state = self.state.lock();
        state.takes = None;
        state.disk.set_faults(Faults::default());
    }

    /// Fails the next sync; its data stay in doubt for ever.
    pub(crate) fn fail_sync(&self) {
        self.state.lock().is_harmed = true;
        self.state.lock().disk.set_faults(Faults {
            fail_sync_from: Some(0),
            ..Faults::default()
        });
    }

    /// Lets one of the next reads give older content.
    pub(crate) fn read_stale(&self) {
        self.state.lock().is_harmed = true;
        let stale = Stale {
            read: usize::try_from(1 + random(30)).unwrap_or(1),
            block: usize::try_from(random(4)).unwrap_or(0),
        };
        self.state.lock().disk.set_faults(Faults {
            stale: Some(stale),
            ..Faults::default()
        });
    }

    /// Removes everything from the disk, while the power is off.
    pub(crate) fn lose(&self) {
        self.state.lock().disk = SimDisk::default();
        self.checks.votes.lock().lost(self.me);
    }

    /// Drops everything: the run is over.
    pub(crate) fn clear(&self) {
        let mut state = self.state.lock();
        state.disk = SimDisk::default();
        let store = state.store.take();
        drop(state);
        drop(store);
    }

    /// Damages one file while the power is off: flips a bit of it, or removes it. Gives which.
    pub(crate) fn damage(&self) -> String {
        self.state.lock().is_harmed = true;
        let disk = self.state.lock().disk.clone();
        let files: Vec<(PathBuf, usize)> = disk.files().into_iter().filter(|(_, len)| *len > 0).collect();
        if files.is_empty() {
            return "nothing".into();
        }
        let (path, len) = &files[usize::try_from(random(files.len() as u64)).unwrap_or(0)];
        if random(3) == 0 {
            let gone = disk.remove(path);
            let forced = path.parent().map_or(Ok(()), |parent| disk.sync_dir(parent));
            return format!("{} removed {:?}", path.display(), gone.and(forced).is_ok());
        }
        let byte = usize::try_from(random(*len as u64)).unwrap_or(0);
        disk.flip(path, byte, 3);
        format!("{} flipped at {byte} of {len}", path.display())
    }

    /// Notes that something waits to be written, and completes it after a while.
    fn write(&self) {
        let mut state = self.state.lock();
        state.waits = true;
        if state.store.is_some() && !std::mem::replace(&mut state.is_writing, true) {
            spawn(self.clone().run(state.life));
        }
    }

    async fn run(self, life: u64) {
        loop {
            let takes = self.state.lock().takes;
            pass(takes.unwrap_or_else(|| us(200 + random(1800)))).await;
            let store = {
                let mut state = self.state.lock();
                if state.life != life {
                    return;
                }
                state.waits = false;
                state.store.clone()
            };
            let Some(store) = store else { return };
            store.step();
            let mut state = self.state.lock();
            if state.life != life || !state.waits {
                state.is_writing &= state.life != life;
                return;
            }
        }
    }

    /// Only members that run receive completions.
    fn heard(&self, done: Done) -> Done {
        let (disk, life) = (self.clone(), self.state.lock().life);
        Box::new(move |outcome| {
            let is_alive = disk.state.lock().life == life;
            if is_alive {
                done(outcome);
            }
        })
    }
}

/// A member's log, with a disk behind it that takes its time.
struct Written {
    group: u64,
    log: Arc<JournalLog>,
    disk: ServerDisk,
}

impl fmt::Debug for Written {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Written")
            .field("log", &self.log)
            .finish_non_exhaustive()
    }
}

impl LogStorage for Written {
    fn extent(&self) -> Extent {
        let extent = self.log.extent();
        let apart = self.disk.state.lock().votes.get(&self.group).copied();
        Extent {
            vote: apart.or(extent.vote),
            ..extent
        }
    }

    fn failure(&self) -> Option<String> {
        self.log.failure()
    }

    fn append(&self, entries: Vec<Record>, done: Done) {
        let checks = &self.disk.checks;
        if let Some(first) = entries.first() {
            let before = self
                .log
                .extent()
                .last
                .filter(|last| last.index.next() == first.at.index);
            let matches = checks.logs.lock().appended(self.group, before, &entries);
            checks.hold(matches);
        }
        if has("append-unsynced") {
            self.log.append(entries, Box::new(|_| ()));
            self.disk.write();
            return done(Ok(()));
        }
        self.log.append(entries, self.disk.heard(done));
        self.disk.write();
    }

    fn vote(&self, vote: Vote, done: Done) {
        let (key, checks) = ((self.group, self.disk.me), Arc::clone(&self.disk.checks));
        let done: Done = Box::new(move |outcome| {
            if outcome.is_ok() {
                let told = checks.votes.lock().told(key, vote);
                checks.hold(told);
            }
            done(outcome);
        });
        if has("vote-apart") {
            self.disk.state.lock().votes.insert(self.group, vote);
            return done(Ok(()));
        }
        if has("vote-unsynced") {
            self.log.vote(vote, Box::new(|_| ()));
            self.disk.write();
            return done(Ok(()));
        }
        self.log.vote(vote, self.disk.heard(done));
        self.disk.write();
    }

    fn doubts(&self) -> bool {
        self.log.doubts()
    }

    fn trust(&self) {
        self.log.trust();
        self.disk.write();
    }

    fn cut(&self, from: LogIndex) {
        self.log.cut(from);
    }

    fn purge(&self, upto: Position) {
        self.log.purge(upto);
        self.disk.write();
    }

    fn restart(&self, at: Position) {
        self.log.restart(at);
        self.disk.write();
    }

    fn read(&self, range: Range<LogIndex>, max_bytes: usize) -> io::Result<Vec<Record>> {
        self.log.read(range, max_bytes)
    }
}
