//! This server's part in the meta group: proposes changes of the list of streams, and applies committed ones in the order of
//! the log. Decides nothing about streams.

mod snapshots;

use std::collections::HashMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use natterjack_cluster::identity;
use natterjack_jetstream::meta::{Applied, CLUSTER_GROUP, Entry, Registry};
use natterjack_jsapi::GoTime;
use natterjack_raft::Member;
use natterjack_raft::member::{
    Event, Extent, Flight, JournalLog, LogStorage as _, Mark, ServerId, Start, Status, What,
};
use natterjack_store::{EntryBody, LogIndex};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};

use super::super::JetStream;
use super::super::host::Host;
use super::consumer_names::ConsumerNames;
use super::copies::Copies;
use super::founding::Memory;
use super::held::Held;
use crate::clock;
use crate::peers::{Hosted, Peers};
use crate::spawn::vital;

/// Number of the meta group among all groups of the cluster.
pub(super) const META: u64 = 0;
/// Time after its start during which a server does not report a missing leader.
const BEGINNING: Duration = Duration::from_secs(10);
/// Time without a leader before that is reported: mostly an election is under way.
const LOST: Duration = Duration::from_secs(4);

/// A change that failed, or whose outcome is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Lost;

/// An entry of a later version.
#[derive(Debug)]
struct Unreadable;

/// Waiter for an entry: gets its place, and whether it counted.
type Waiting = oneshot::Sender<(u64, Applied)>;

/// Progress of saving the list, for monitoring.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Saving {
    /// Changes since the list was saved.
    pub(crate) changes: u64,
    /// Their size, bytes.
    pub(crate) bytes: u64,
    /// When this run last saved the list.
    pub(crate) last: Option<GoTime>,
    /// Time it took to encode the list then.
    pub(crate) took: Duration,
}

#[derive(Debug, Default)]
struct State {
    registry: Registry,
    /// The term this server leads in.
    leads: Option<u64>,
    /// When the last term began.
    elected: Option<GoTime>,
    waiting: HashMap<u64, Waiting>,
    proposals: u64,
    /// Entries since the list was saved, and the time of the first of them.
    changes: u64,
    since: Option<Instant>,
    /// Size of those entries, bytes.
    change_bytes: u64,
    /// When the list was last saved, and the time it took to encode it.
    saved_at: Option<GoTime>,
    saving_took: Duration,
    /// Last known leader, for the log.
    leader: Option<ServerId>,
    /// Since when nobody can decide.
    lost: Option<Instant>,
}

/// This server's member of the group.
#[derive(Debug)]
struct Part {
    member: Arc<Member>,
    /// Counts the members there were, so that late events of an earlier one are ignored.
    life: u64,
    /// Makes the member reachable for the others until it is dropped.
    _hosted: Option<Hosted>,
    /// The entry of a later version at which the member stopped.
    unreadable: Option<LogIndex>,
}

/// The meta group as this server sees it.
#[derive(Debug)]
pub(crate) struct MetaGroup {
    pub(super) host: Arc<dyn Host>,
    pub(crate) peers: Arc<Peers>,
    part: Mutex<Part>,
    /// Receives the members' events, with the number of each member's life.
    told: mpsc::UnboundedSender<(u64, Event)>,
    log: Arc<JournalLog>,
    state: Mutex<State>,
    /// The last entry applied.
    applied: watch::Sender<u64>,
    /// Replicas that this server has.
    pub(crate) held: Held,
    /// Names of consumers, for the time when their streams are offline.
    pub(crate) consumer_names: Arc<ConsumerNames>,
    /// Its memory of members that come and go.
    pub(super) memory: Memory,
    /// Shared by requests that change assignments, and exclusive for a repair, which never waits for it.
    pub(crate) assigning: tokio::sync::RwLock<()>,
    /// Whether this server was evacuated since its start, so that no stream is refilled on it.
    pub(super) is_evacuated: AtomicBool,
    /// Copies that other servers take.
    pub(super) copies: Copies,
    /// Replicas that were placed here by entries up to this one may be lost if the store does not know them.
    lost_upto: AtomicU64,
    /// Last entry that this server had when it started.
    pub(super) known_at_start: u64,
    started: Instant,
    /// Whether the list has reached a leader's commit since then.
    has_reached_leader: AtomicBool,
    /// Whether JetStream has stopped, and forgotten its replicas.
    pub(super) has_stopped: AtomicBool,
}

impl MetaGroup {
    /// Reads the saved list, and takes part in the group from then on.
    ///
    /// # Errors
    /// When the log or the list cannot be read.
    pub(super) async fn start(jetstream: &Arc<JetStream>, peers: Arc<Peers>) -> io::Result<Arc<Self>> {
        let log = JournalLog::open(jetstream.store.member_group(CLUSTER_GROUP)?)?;
        let (registry, mark) = match log.log().checkpoint() {
            None => (Registry::default(), Mark::default()),
            Some((_, state)) => {
                let (state, mark) = Mark::decode(state)?;
                let damaged = || io::Error::new(io::ErrorKind::InvalidData, "the list of streams is damaged");
                let registry = Registry::decode(&state).ok_or_else(damaged)?;
                (registry, mark.unwrap_or_default())
            }
        };
        peers.set_cluster_id(identity::of(&registry));
        if let Some(why) = log.log().damage() {
            tracing::error!("The list of streams is taken from other servers, as {why}");
        } else if mark.at.is_none() && log.extent() == Extent::default() {
            // Either the server is new, or its disk is: then others may count on data that it has lost.
            log.doubt();
        }
        let doubts_at = if log.doubts() { u64::MAX } else { 0 };
        // unbounded: a member pauses while many of its events are not applied.
        let (sender, events) = mpsc::unbounded_channel();
        let applied = mark.at.map_or(0, |at| at.index.0);
        let known_at_start = end_of(&log, applied);
        let member = start_member(&peers, &log, mark, 0, sender.clone()).await?;
        let group = Arc::new(Self {
            host: Arc::clone(&jetstream.host),
            part: Mutex::new(Part {
                _hosted: Some(peers.host(META, Arc::clone(&member))),
                member,
                life: 0,
                unreadable: None,
            }),
            told: sender,
            peers,
            log,
            state: Mutex::new(State {
                registry,
                ..State::default()
            }),
            applied: watch::Sender::new(applied),
            held: Held::default(),
            consumer_names: Arc::new(ConsumerNames::new()),
            memory: Memory::default(),
            assigning: tokio::sync::RwLock::default(),
            is_evacuated: AtomicBool::new(false),
            copies: Copies::default(),
            lost_upto: AtomicU64::new(doubts_at),
            known_at_start,
            started: Instant::now(),
            has_reached_leader: AtomicBool::new(false),
            has_stopped: AtomicBool::new(false),
        });
        group.read(|registry| {
            for assigned in registry.streams() {
                jetstream.note(assigned);
            }
        });
        let driver = drive(Arc::downgrade(&group), Arc::downgrade(jetstream), events);
        jetstream.keep_task(vital("The list of streams", driver));
        Ok(group)
    }

    /// Name of the cluster.
    pub(crate) fn cluster(&self) -> String {
        self.host.cluster().map_or_else(String::new, |c| c.name())
    }

    /// JetStream domain of all servers of the group.
    pub(crate) fn domain(&self) -> &str {
        &self.host.options().jetstream.domain
    }

    /// How long this server takes part.
    pub(super) fn age(&self) -> Duration {
        self.started.elapsed()
    }

    /// Looks at what exists.
    pub(crate) fn read<T>(&self, look: impl FnOnce(&Registry) -> T) -> T {
        look(&self.state.lock().registry)
    }

    /// Whether this server decides.
    pub(crate) fn leads(&self) -> bool {
        self.state.lock().leads.is_some()
    }

    /// Since when this server leads.
    pub(crate) fn leads_since(&self) -> Option<GoTime> {
        let state = self.state.lock();
        state.leads.and(state.elected)
    }

    /// Progress of saving the list.
    pub(crate) fn saving(&self) -> Saving {
        let state = self.state.lock();
        Saving {
            changes: state.changes,
            bytes: state.change_bytes,
            last: state.saved_at,
            took: state.saving_took,
        }
    }

    /// Whether it is known that nobody decides.
    pub(crate) fn lacks_leader(&self) -> bool {
        let lost = self.state.lock().lost;
        lost.is_some_and(|lost| lost.elapsed() >= LOST) && self.started.elapsed() >= BEGINNING
    }

    /// Notes that this server belongs to a group that is about to be made: no member can have lost anything of it.
    pub(super) fn begins(&self) {
        self.lost_upto.store(0, Ordering::Relaxed);
        self.member().trust();
    }

    /// Whether this server may have had a replica that the entry at `placed` gave it, and lost it with its disk.
    pub(super) fn may_have_lost(&self, placed: u64) -> bool {
        placed <= self.lost_upto.load(Ordering::Relaxed)
    }

    /// Whether JetStream started on this server after `time`.
    pub(super) fn started_after(&self, time: GoTime) -> bool {
        let age_ns = clock::wall().0.saturating_sub(time.0);
        u128::try_from(age_ns).is_ok_and(|age_ns| age_ns > self.started.elapsed().as_nanos())
    }

    /// Notes the end of the list at a time when this server had all its data again: replicas that come later are new.
    pub(super) fn note_doubts(&self) {
        if self.lost_upto.load(Ordering::Relaxed) == u64::MAX && !self.status().doubts {
            // The end of the log, since entries may still wait to be applied.
            let applied = *self.applied.borrow();
            self.lost_upto
                .store(end_of(&self.log, applied), Ordering::Relaxed);
        }
    }

    /// Whether the list has what was committed before this server started. Until then it may not name the streams that belong
    /// here. Later entries under way do not count, or a busy cluster would seem ill.
    pub(crate) fn has_caught_up(&self) -> bool {
        let member = self.member();
        if member.doubts() || member.lacks().is_some() {
            return false;
        }
        let applied = *self.applied.borrow();
        let is_there = self.leads() || member.leader_commit().is_some_and(|commit| commit.0 <= applied);
        self.has_reached_leader.fetch_or(is_there, Ordering::Relaxed) || is_there
    }

    /// Notes whether somebody can decide.
    pub(super) fn look_for_leader(&self) {
        let is_lost = !self.is_current();
        let lost = &mut self.state.lock().lost;
        *lost = is_lost.then(|| lost.unwrap_or_else(Instant::now));
    }

    /// This server's member of the group.
    pub(crate) fn member(&self) -> Arc<Member> {
        Arc::clone(&self.part.lock().member)
    }

    /// Status of the group as this server knows it.
    pub(crate) fn status(&self) -> Status {
        let mut status = self.member().status();
        let unreadable = self.part.lock().unreadable;
        if let Some(at) = unreadable {
            status.failure = Some(format!("entry {at} of the list of streams is of a later version"));
            (status.leader, status.leads, status.serves, status.lacks) = (None, false, false, None);
        }
        status
    }

    /// Tells of every entry that is applied.
    pub(super) fn changes(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    /// Waits until the entry at `index` is applied here.
    pub(super) async fn has_applied(&self, index: u64) {
        let mut changes = self.changes();
        let _ended = changes.wait_for(|applied| *applied >= index).await;
    }

    /// Has the group take an entry. Gives its place once it is applied here.
    ///
    /// # Errors
    /// [`Lost`] when this server does not lead, or stops leading meanwhile: the entry may still come.
    pub(crate) async fn propose(&self, entry: &Entry) -> Result<(u64, Applied), Lost> {
        self.propose_in(self.leading_term().ok_or(Lost)?, entry).await
    }

    pub(super) fn leading_term(&self) -> Option<u64> {
        self.state.lock().leads
    }

    /// The same as [`Self::propose`], as the leader of `term` only.
    pub(super) async fn propose_in(&self, term: u64, entry: &Entry) -> Result<(u64, Applied), Lost> {
        let (sender, receiver) = oneshot::channel();
        let flight = {
            let mut state = self.state.lock();
            state.leads.filter(|leads| *leads == term).ok_or(Lost)?;
            state.proposals += 1;
            let flight = state.proposals;
            state.waiting.insert(flight, sender);
            flight
        };
        let body = EntryBody::Command(entry.encode());
        self.member().propose(term, body, Flight(flight));
        receiver.await.map_err(|_| Lost)
    }

    fn take(&self, life: u64, event: Event, jetstream: &Arc<JetStream>) {
        if self.part.lock().life != life {
            return;
        }
        match event {
            Event::Committed { at, what } => {
                if self.apply(at, what, jetstream).is_err() {
                    return self.stop_before(at);
                }
                self.member().applied(at);
                if self.peers.set_cluster_id(self.read(identity::of)) {
                    // After a restart the id is needed before any leader confirms entries of the log.
                    self.read(|registry| self.save(registry));
                }
                self.applied.send_replace(at.0);
            }
            Event::Refused { flight, .. } => drop(self.state.lock().waiting.remove(&flight.0)),
            Event::Deposed { term } => {
                let mut state = self.state.lock();
                if state.leads == Some(term) {
                    state.leads = None;
                    state.waiting.clear();
                }
            }
        }
    }

    /// Ends the member before entry `at`, which this version cannot read. Skipping it would give this server another list than
    /// the others for good; this way a later version goes on from there.
    fn stop_before(&self, at: LogIndex) {
        tracing::error!(
            "Entry {at} of the list of streams is of a later version: this server follows the list no further until it is upgraded"
        );
        let member = {
            let mut part = self.part.lock();
            (part._hosted, part.unreadable) = (None, Some(at));
            part.life += 1;
            Arc::clone(&part.member)
        };
        tokio::spawn(async move { member.stop().await });
        let mut state = self.state.lock();
        state.leads = None;
        state.waiting.clear();
    }

    fn apply(&self, at: LogIndex, what: What, jetstream: &Arc<JetStream>) -> Result<(), Unreadable> {
        let (flight, body) = match what {
            What::Own(flight, body) => (Some(flight), body),
            What::Body(body) => (None, body),
            What::Blank { term, mine } => {
                let mut state = self.state.lock();
                state.leads = mine.then_some(term);
                state.elected = Some(clock::wall());
                state.waiting.clear();
                return Ok(());
            }
            What::Members(_) => return Ok(()),
        };
        let EntryBody::Command(bytes) = body else {
            return Ok(());
        };
        let entry = Entry::decode(&bytes).ok_or(Unreadable)?;
        let mut state = self.state.lock();
        let gone = match &entry {
            Entry::Delete { group } => state.registry.group(*group).cloned(),
            _ => None,
        };
        let group = entry.group().unwrap_or(at.0);
        let applied = state.registry.apply(at.0, entry);
        if let Some(gone) = gone {
            jetstream.strike(&gone);
        }
        if let Some(assigned) = state.registry.group(group) {
            jetstream.note(assigned);
        }
        state.changes += 1;
        state.change_bytes += bytes.len() as u64;
        state.since.get_or_insert_with(Instant::now);
        let waiting = flight.and_then(|flight| state.waiting.remove(&flight.0));
        if let Some(waiting) = waiting {
            let _gone = waiting.send((at.0, applied));
        }
        Ok(())
    }

    /// Gives the leader of the group, once for each change.
    pub(super) fn new_leader(&self) -> Option<ServerId> {
        let leader = self.status().leader;
        let mut state = self.state.lock();
        if state.leader == leader {
            return None;
        }
        state.leader = leader;
        leader
    }
}

/// Index of the last entry of `log`, or `applied` if the saved list is ahead of the log.
fn end_of(log: &JournalLog, applied: u64) -> u64 {
    log.extent().last.map_or(0, |at| at.index.0).max(applied)
}

/// Starts a member that goes on behind `mark`, and passes its events on with the number of its life.
async fn start_member(
    peers: &Arc<Peers>,
    log: &Arc<JournalLog>,
    mark: Mark,
    life: u64,
    told: mpsc::UnboundedSender<(u64, Event)>,
) -> io::Result<Arc<Member>> {
    let start = Start {
        me: peers.me(),
        mark,
        ..Start::default()
    };
    let inbox = Box::new(move |event| drop(told.send((life, event))));
    let member = Member::start(start, log.clone(), peers.transport(META), inbox).await?;
    Ok(Arc::new(member))
}

/// Applies committed entries until JetStream ends.
async fn drive(
    group: Weak<MetaGroup>,
    jetstream: Weak<JetStream>,
    mut events: mpsc::UnboundedReceiver<(u64, Event)>,
) {
    while let Some((life, event)) = events.recv().await {
        let (Some(group), Some(jetstream)) = (group.upgrade(), jetstream.upgrade()) else {
            return;
        };
        group.take(life, event, &jetstream);
    }
}

#[cfg(test)]
mod tests;
