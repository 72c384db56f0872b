//! This server's member of the meta group: proposes changes to the assignments, and applies committed ones in log
//! order.

mod snapshots;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use natterjack_jsapi::{ApiError, GoTime, errors};
use natterjack_raft::Member;
use natterjack_raft::member::{
    AppliedState, Event, JournalLog, LogStorage as _, Payload, ProposalId, ServerId, Status,
};
use natterjack_store::{EntryBody, LogIndex, seeded};
use openraft_rt::Instant as _;
use parking_lot::Mutex;
pub use snapshots::SnapshotStats;
pub(crate) use snapshots::install_snapshot;
use tokio::sync::{Notify, RwLock, mpsc, oneshot};

use crate::driver::{MemberEvent, Network, RaftDriver};
use crate::membership::{self, identity};
use crate::registry::{Applied, Assigned, Entry, Registry};
use crate::runtime::{AsyncRuntime, ServerRuntime, random, timeout};
use crate::{Node, Notice, reconcile};

/// The group id of the meta group.
pub const META: u64 = 0;
/// How long to wait for a commit. After that the outcome is unknown.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Events of the meta group's member.
pub type Events = mpsc::UnboundedReceiver<MemberEvent>;

#[derive(Debug, Default)]
struct State {
    registry: Registry,
    /// The term this server leads in.
    leader_term: Option<u64>,
    /// When the last term began.
    elected_at: Option<GoTime>,
    /// Pending proposals by id. Each receives the index of its entry and the outcome.
    waiting: BTreeMap<u64, oneshot::Sender<(u64, Applied)>>,
    proposals: u64,
    snapshot_stats: SnapshotStats,
    /// The term of the first leader since startup, and the last entry known to have been committed before that contact.
    first_contact: Option<(u64, u64)>,
}

impl State {
    fn step_down(&mut self) {
        self.leader_term = None;
        self.waiting.clear();
    }
}

/// The meta group as this server sees it, and the volatile state of the control plane.
#[derive(Debug)]
pub struct MetaState<Rt: AsyncRuntime = ServerRuntime> {
    pub(crate) me: ServerId,
    driver: Mutex<RaftDriver<Rt>>,
    log: Arc<JournalLog>,
    state: Mutex<State>,
    applied: AtomicU64,
    changed: Notify,
    unreadable: AtomicU64,
    cluster_id: AtomicU64,
    /// Fixed, so that each proposal of a cluster id has the same value: an earlier one may still be committed.
    id_seed: u64,
    started: Rt::Instant,
    /// The last entry that this server had at startup.
    pub(crate) known_at_start: u64,
    /// Whether the log was missing or damaged at startup.
    pub(crate) started_without_log: AtomicBool,
    has_reached_leader: AtomicBool,
    knows_earlier_streams: AtomicBool,
    pub(crate) has_stopped: AtomicBool,
    /// Held shared by requests that change assignments, and exclusively by a repair, which never waits for it.
    pub(crate) assigning: RwLock<()>,
    /// For recorded deletions, the servers that the last confirmation lacked: none if it is finished. Locked after `state`.
    pub(crate) unconfirmed: Mutex<BTreeMap<u64, BTreeSet<ServerId>>>,
    pub(crate) membership: Mutex<membership::State>,
    pub(crate) reconciler: reconcile::State,
}

impl<Rt: AsyncRuntime> MetaState<Rt> {
    /// Reads the last snapshot. The member takes part once [`join`] is called.
    ///
    /// # Errors
    /// When the log or the snapshot cannot be read.
    pub async fn open(
        me: ServerId,
        log: Arc<JournalLog>,
        network: Arc<dyn Network<Rt>>,
    ) -> io::Result<(Self, Events)> {
        let (registry, applied_state) = match log.log().checkpoint() {
            None => (Registry::default(), AppliedState::default()),
            Some((_, state)) => {
                let (state, applied_state) = AppliedState::decode(state)?;
                let damaged = || io::Error::new(io::ErrorKind::InvalidData, "the meta snapshot is damaged");
                (
                    Registry::decode(&state).ok_or_else(damaged)?,
                    applied_state.unwrap_or_default(),
                )
            }
        };
        if let Some(why) = log.log().damage() {
            tracing::error!("Recovering the meta state from other servers, because {why}");
        } else if log.extent().vote.is_none() {
            // Either the server is new, or its disk was replaced and peers may rely on data that it has lost.
            log.start_recovery();
        }
        // unbounded: a member pauses while many of its events are not applied.
        let (sender, events) = mpsc::unbounded_channel();
        let sink = Arc::new(move |event| drop(sender.send(event)));
        let applied = applied_state.at.map_or(0, |at| at.index.0);
        let driver = RaftDriver::start(network, Arc::clone(&log), applied_state, sink).await?;
        let meta = Self {
            me,
            driver: Mutex::new(driver),
            cluster_id: AtomicU64::new(identity::stored(&registry, log.as_ref())?),
            id_seed: random::<Rt>(),
            state: Mutex::new(State {
                registry,
                ..State::default()
            }),
            applied: AtomicU64::new(applied),
            changed: Notify::new(),
            unreadable: AtomicU64::new(0),
            started: Rt::Instant::now(),
            known_at_start: log.log().last().map_or(0, |at| at.index.0),
            started_without_log: AtomicBool::new(log.is_recovering()),
            log,
            has_reached_leader: AtomicBool::new(false),
            knows_earlier_streams: AtomicBool::new(false),
            has_stopped: AtomicBool::new(false),
            assigning: RwLock::default(),
            unconfirmed: Mutex::default(),
            membership: Mutex::default(),
            reconciler: reconcile::State::default(),
        };
        Ok((meta, events))
    }

    /// Time since JetStream started.
    pub fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    pub fn read<T>(&self, read: impl FnOnce(&Registry) -> T) -> T {
        read(&self.state.lock().registry)
    }

    pub fn assigned(&self, group: u64) -> Option<Arc<Assigned>> {
        self.read(|registry| registry.group(group).cloned())
    }

    /// Whether this server is the meta leader.
    pub fn is_leader(&self) -> bool {
        self.state.lock().leader_term.is_some()
    }

    pub fn leader_since(&self) -> Option<GoTime> {
        let state = self.state.lock();
        state.leader_term.and(state.elected_at)
    }

    pub fn member(&self) -> Arc<Member<Rt>> {
        Arc::clone(self.driver.lock().member())
    }

    pub fn status(&self) -> Status {
        let mut status = self.member().status();
        if let Some(at) = self.unreadable() {
            status.failure = Some(format!("meta entry {at} is of a later version"));
            (status.leader, status.leads, status.serves, status.needs_snapshot) = (None, false, false, None);
        }
        status
    }

    pub(crate) fn is_foreign(&self, cluster_id: u64) -> bool {
        identity::conflict(self.cluster_id.load(Ordering::Acquire), cluster_id)
    }

    /// Erases the meta state, which has no streams, and joins the cluster with the id `cluster_id`. After a crash in between,
    /// the server still has its old id, and does this again.
    pub(crate) async fn give_way(&self, node: &impl Node, cluster_id: u64) -> io::Result<()> {
        let old = {
            let (mut state, mut driver) = (self.state.lock(), self.driver.lock());
            state.step_down();
            driver.detach()
        };
        old.stop().await;
        self.log.erase().await?;
        *self.state.lock() = State::default();
        self.set_applied(LogIndex(0));
        self.started_without_log.store(true, Ordering::Relaxed);
        self.has_reached_leader.store(false, Ordering::Relaxed);
        self.knows_earlier_streams.store(false, Ordering::Relaxed);
        // Its former peers must not send it their log again.
        self.cluster_id.store(cluster_id, Ordering::Release);
        node.notify(Notice::ClusterId(cluster_id));
        let restart = self.driver.lock().restart(AppliedState::default());
        let started = restart.await;
        self.driver.lock().install(started)
    }

    /// Whether the log was repaired, or the member has stopped for a cause that may pass. A failed sync does not.
    pub(crate) fn needs_restart(&self) -> bool {
        let member = self.member();
        let has_stopped = member.has_failed() || !self.driver.lock().is_attached();
        let is_final = self.has_stopped.load(Ordering::Acquire)
            || self.unreadable().is_some()
            || self.log.log().failure().is_some();
        (member.must_restart() || has_stopped) && !is_final
    }

    /// Replaces the member with one that starts from the applied state.
    pub(crate) async fn restart_member(&self) -> io::Result<()> {
        let restart = {
            let (mut state, mut driver) = (self.state.lock(), self.driver.lock());
            state.step_down();
            let applied_state = driver.member().applied_state();
            driver.restart(applied_state)
        };
        let started = restart.await;
        self.driver.lock().install(started)
    }

    /// Index of the last applied entry.
    pub fn applied(&self) -> u64 {
        self.applied.load(Ordering::Acquire)
    }

    fn set_applied(&self, at: LogIndex) {
        self.applied.store(at.0, Ordering::Release);
        self.changed.notify_waiters();
    }

    /// Waits until the entry at `index` is applied locally.
    pub async fn wait_applied(&self, index: u64) {
        loop {
            let changed = self.changed.notified();
            if self.applied() >= index {
                return;
            }
            changed.await;
        }
    }

    /// Whether the entries that were committed before this server started are applied. Later ones do not count, or a busy cluster
    /// would seem unhealthy.
    pub fn has_caught_up(&self) -> bool {
        let member = self.member();
        if member.is_recovering() || member.needs_snapshot().is_some() {
            return false;
        }
        let has_applied_commit = self.is_leader()
            || member
                .leader_commit()
                .is_some_and(|commit| commit.0 <= self.applied());
        self.has_reached_leader
            .fetch_or(has_applied_commit, Ordering::Relaxed)
            || has_applied_commit
    }

    /// Whether the registry has every stream that existed when this server started. Takes no lock once that is so.
    pub fn knows_earlier_streams(&self) -> bool {
        if self.knows_earlier_streams.load(Ordering::Acquire) {
            return true;
        }
        // A leader that has restarted too announces an old commit index at first.
        let last = self.member().last().map_or(0, |at| at.index.0);
        let knows = self.has_caught_up() && self.applied() >= self.known_at_start.min(last);
        self.knows_earlier_streams.fetch_or(knows, Ordering::AcqRel) || knows
    }

    /// Whether the entry at `index` may predate this server's start, and so may be outdated or already acted on.
    pub(crate) fn may_predate_start(&self, index: u64) -> bool {
        self.state
            .lock()
            .first_contact
            .is_none_or(|(_, upto)| index <= upto)
    }

    /// Commits `entry`, and returns its index once it is applied locally.
    ///
    /// # Errors
    /// `conflict` if the entry's precondition does not hold. 10008 if this server is not the leader or the commit times
    /// out; the entry may still be committed then.
    pub async fn commit(&self, entry: &Entry, conflict: ApiError) -> Result<u64, ApiError> {
        match timeout::<Rt, _>(COMMIT_TIMEOUT + self.member().answer_delay(), self.propose(entry))
            .await
            .flatten()
        {
            Some((index, Applied::Done)) => Ok(index),
            Some((_, Applied::Void)) => Err(conflict),
            None => Err(errors::CLUSTER_NOT_AVAIL),
        }
    }

    /// Proposes `entry`, and returns its index and outcome; `None` when this server does not lead, or stops leading meanwhile,
    /// and when the entry assigns a stream to a server that is being removed.
    pub async fn propose(&self, entry: &Entry) -> Option<(u64, Applied)> {
        let term = self.ensure_cluster_id().await?;
        if membership::adds_departing_server(self, entry) {
            return None;
        }
        self.propose_in(term, entry).await
    }

    /// Commits a cluster id if there is none, which must precede any stream. Returns the term in which this server
    /// leads.
    pub(crate) async fn ensure_cluster_id(&self) -> Option<u64> {
        let (term, entry) = {
            let state = self.state.lock();
            (
                state.leader_term?,
                identity::missing_entry(&state.registry, self.id_seed),
            )
        };
        if let Some(entry) = entry {
            self.propose_in(term, &entry).await?;
        }
        Some(term)
    }

    async fn propose_in(&self, term: u64, entry: &Entry) -> Option<(u64, Applied)> {
        let (sender, receiver) = oneshot::channel();
        let proposal_id = {
            let mut state = self.state.lock();
            state.leader_term.filter(|leads| *leads == term)?;
            state.proposals += 1;
            let proposal_id = state.proposals;
            state.waiting.insert(proposal_id, sender);
            proposal_id
        };
        self.member()
            .propose(term, EntryBody::Command(entry.encode()), ProposalId(proposal_id));
        receiver.await.ok()
    }

    /// The id of this server's latest proposal.
    pub(crate) fn last_proposal(&self) -> u64 {
        self.state.lock().proposals
    }

    /// Whether a proposal with an id up to `last` may still be committed in this term, even if its caller has given up.
    pub(crate) fn has_pending_proposal(&self, last: u64) -> bool {
        self.state.lock().waiting.range(..=last).next().is_some()
    }

    fn on_event(&self, node: &impl Node, event: MemberEvent) {
        let mut state = self.state.lock();
        let event = self.driver.lock().accept(event);
        match event {
            Some(Event::Committed { at, what: payload }) => {
                let had_id = identity::of(&state.registry).is_some();
                if self.apply(node, &mut state, at, payload).is_none() {
                    return self.stop_before(&mut state, at);
                }
                let member = self.member();
                member.applied(at);
                let first = || (member.status().term, member.first_commit().unwrap_or(0));
                let (term, upto) = state.first_contact.get_or_insert_with(first);
                // A new leader does not immediately know its predecessor's commit index.
                if member
                    .applied_state()
                    .at
                    .is_some_and(|applied| applied.term < *term)
                {
                    *upto = at.0.max(*upto);
                }
                let gets_id = !had_id && identity::of(&state.registry).is_some();
                if self.update_cluster_id(node, &state.registry) || gets_id {
                    // After a restart the id is needed before any leader confirms the entries in the log.
                    self.write_snapshot(&state.registry);
                }
                self.set_applied(at);
            }
            Some(Event::Refused {
                flight: proposal_id, ..
            }) => drop(state.waiting.remove(&proposal_id.0)),
            Some(Event::Deposed { term }) if state.leader_term == Some(term) => state.step_down(),
            Some(Event::Deposed { .. }) | None => {}
        }
    }

    /// Adopts the cluster id in `registry`. Returns whether it has changed.
    fn update_cluster_id(&self, node: &impl Node, registry: &Registry) -> bool {
        let id = identity::of(registry).filter(|id| self.cluster_id.swap(*id, Ordering::AcqRel) != *id);
        id.inspect(|id| node.notify(Notice::ClusterId(*id))).is_some()
    }

    /// Stops the member before entry `at`, which this version cannot decode. Skipping the entry would make this server
    /// diverge permanently. This way a later version continues from there.
    fn stop_before(&self, state: &mut State, at: LogIndex) {
        tracing::error!(
            "Meta entry {at} is of a later version: this server applies no further meta entries until it is upgraded"
        );
        let member = self.driver.lock().detach();
        drop(Rt::spawn(async move { member.stop().await }));
        self.unreadable.store(at.0, Ordering::Relaxed);
        state.step_down();
    }

    /// The index of the entry from a later version at which the member has stopped.
    pub fn unreadable(&self) -> Option<LogIndex> {
        Some(LogIndex(self.unreadable.load(Ordering::Relaxed))).filter(|at| at.0 > 0)
    }

    /// Returns `None` for an entry of a later version.
    fn apply(&self, node: &impl Node, state: &mut State, at: LogIndex, payload: Payload) -> Option<()> {
        let (proposal_id, bytes) = match payload {
            Payload::Own(proposal_id, EntryBody::Command(bytes)) => (Some(proposal_id), bytes),
            Payload::Body(EntryBody::Command(bytes)) => (None, bytes),
            Payload::Blank { term, mine } => {
                state.step_down();
                state.leader_term = mine
                    .then_some(term)
                    .inspect(|term| node.notify(Notice::Elected(*term)));
                state.elected_at = Some(node.wall_clock());
                return Some(());
            }
            _ => return Some(()),
        };
        let entry = Entry::decode(&bytes)?;
        // A new stream's group is the index of its entry.
        self.reconciler
            .changed
            .lock()
            .extend(entry.group().into_iter().chain([at.0]));
        let before = entry
            .group()
            .and_then(|group| state.registry.group(group).cloned());
        let is_skipped = seeded::has("placement-unreplicated")
            && proposal_id.is_none()
            && matches!(entry, Entry::Place { .. });
        let applied = if is_skipped {
            Applied::Void
        } else {
            state.registry.apply(at.0, entry)
        };
        if let Some(before) = before {
            node.notify(
                state
                    .registry
                    .group(before.group)
                    .map_or(Notice::Unassigned(&before), |now| Notice::Assigned(now)),
            );
        }
        if let Some(created) = state.registry.group(at.0) {
            node.notify(Notice::Assigned(created));
        }
        state.snapshot_stats.count(bytes.len(), self.uptime());
        if let Some(waiting) = proposal_id.and_then(|proposal_id| state.waiting.remove(&proposal_id.0)) {
            let _receiver_dropped = waiting.send((at.0, applied));
        }
        Some(())
    }
}

/// Notifies `node` of the stored cluster id and assignments, and attaches its member to the meta group.
pub fn join(node: &impl Node) {
    let meta = node.meta();
    node.notify(Notice::ClusterId(meta.cluster_id.load(Ordering::Acquire)));
    meta.read(|registry| {
        registry
            .streams()
            .for_each(|assigned| node.notify(Notice::Assigned(assigned)))
    });
    meta.driver.lock().attach();
}

/// Applies committed entries.
pub(crate) async fn run<N: Node>(node: Weak<N>, mut events: Events) {
    while let Some(event) = events.recv().await
        && let Some(node) = node.upgrade()
    {
        node.meta().on_event(&*node, event);
    }
}
