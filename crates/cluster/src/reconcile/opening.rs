//! Opens a replica: decides whether its disk may have lost data, and whether it bootstraps the stream's group.
//!
//! A group is bootstrapped once, by the first server of a new assignment. Every other empty replica waits for a leader.
//! If its server may have had a replica before, it starts as recovering and does not vote.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use natterjack_jetstream::consumer::Names;
use natterjack_jetstream::{Now, StreamGroup};
use natterjack_raft::member::{
    AppliedState, Body, Extent, JournalLog, LogStorage as _, Members, Position, ServerId,
};
use natterjack_store::{GroupId, LogIndex, MemberLog, MsgStore, Store, StreamOptions, seeded};

use crate::Node;
use crate::assignment::{has_moved, servers_of};
use crate::registry::Assigned;
use crate::rpc::{self, ask_all, confirm};
use crate::runtime::sleep;

/// How long after startup the only replica of a stream waits for the meta state to catch up. It would elect itself,
/// although the stream may have moved elsewhere.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum size of one read from the log, in bytes.
const READ_BYTES: usize = 1 << 20;

/// The data that a replica is opened from, with its local id in the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    New(GroupId),
    Stored(GroupId),
    /// A standalone stream from before the server joined the cluster.
    Import(GroupId),
}

impl Source {
    pub const fn id(self) -> GroupId {
        let (Self::New(id) | Self::Stored(id) | Self::Import(id)) = self;
        id
    }
}

/// A replica that is to be opened.
#[derive(Debug, Clone)]
pub struct Opening {
    pub me: ServerId,
    pub assigned: Arc<Assigned>,
    /// The assigned servers, and previous ones that may still store the stream.
    pub servers: BTreeSet<ServerId>,
    /// Whether this server may have had a replica that is missing from its store.
    pub may_have_lost_replica: bool,
    /// Whether the stream was reassigned after the last meta entry that this disk had at startup, or this server was removed.
    pub is_reassigned: bool,
    /// Whether the stream has lost all replicas, and starts again in this group.
    pub is_recreated: bool,
    /// Term and index at which the longest log of the other online servers ends, if the stream has moved.
    pub longest: Option<(u64, u64)>,
}

/// A replica as loaded from disk.
#[derive(Debug)]
pub struct Loaded {
    pub group: StreamGroup,
    pub log: Arc<JournalLog>,
    pub applied_state: AppliedState,
    /// The membership to bootstrap the group with, if that is this server's job.
    pub bootstrap_members: Option<Members>,
    /// Why the replica may lack data.
    pub damage: Option<&'static str>,
    /// Whether its messages were rebuilt from segments, and its consumers are lost.
    pub is_rebuilt: bool,
}

impl Opening {
    /// Whether no other server has the stream.
    pub fn is_sole(&self) -> bool {
        self.servers.iter().eq([&self.me])
    }

    /// Chooses between the `stored` replica and a copy that awaits its `import`. Returns `None` for a new, empty
    /// replica. Only the copy that registered a stream seeds its group: any other would start a second group with the
    /// same id.
    pub fn source(&self, stored: Option<GroupId>, import: Option<GroupId>) -> Option<Source> {
        let has_registered = (self.is_sole() && self.assigned.is_bootstrapped_by(self.me))
            || seeded::has("every-import-seeds");
        let import = import.filter(|id| stored.map_or(has_registered, |stored| stored == *id));
        import.map(Source::Import).or_else(|| stored.map(Source::Stored))
    }

    /// Opens or creates the files.
    pub fn open_files(
        &self,
        store: &Store,
        source: Source,
        options: &StreamOptions,
    ) -> io::Result<(MemberLog, Box<dyn MsgStore>)> {
        match source {
            Source::New(id) => store.create_member_stream(id, options),
            Source::Stored(id) if self.is_sole() => store.open_sole_member_stream(id, options),
            Source::Stored(id) => store.open_member_stream(id, options),
            Source::Import(id) => store.continue_as_member_stream(id, options),
        }
    }

    /// Reads the stream at its last checkpoint.
    pub fn load(
        &self,
        source: Source,
        log: MemberLog,
        messages: Box<dyn MsgStore>,
        names: Names,
        now: Now,
    ) -> io::Result<Loaded> {
        let is_rebuilt = log.checkpoint().is_none() && log.saved().0 > 0;
        let log = JournalLog::open_as(log, self.is_sole())?;
        let (is_import, is_stored) = (
            matches!(source, Source::Import(_)),
            matches!(source, Source::Stored(_)),
        );
        let as_sole_voter = (is_import || is_rebuilt).then(|| AppliedState::sole_voter(self.me, log.log()));
        let (config, created) = (self.assigned.config.clone(), self.assigned.created);
        let (mut group, applied_state) = match log.log().checkpoint() {
            None => (
                StreamGroup::new(config, created, messages, names),
                as_sole_voter.unwrap_or_default(),
            ),
            Some((at, state)) => {
                let (state, applied_state) = AppliedState::decode(state)?;
                let applied_state = applied_state
                    .or(as_sole_voter)
                    .ok_or_else(|| io::Error::other("the applied position in its log is unknown"))?;
                let checkpoint = Some((*at, state.as_ref()));
                (
                    StreamGroup::restore_replica(config, created, messages, names, checkpoint, now),
                    applied_state,
                )
            }
        };
        if self.is_recreated
            && !seeded::has("recreated-from-one")
            && (is_import || log.log().checkpoint().is_none())
        {
            group.expect_gap();
        }
        let is_empty = log.extent() == Extent::default();
        let has_lost_journal =
            !is_import && log.detect_data_loss(&applied_state, is_stored || self.may_have_lost_replica);
        // A disk restored from a backup may hold the only voter of a group that has since continued with other servers.
        let is_behind = log.log().last().map(|last| (last.term, last.index.0)) < self.longest;
        let may_be_outdated = is_stored && (self.is_reassigned || is_behind);
        if is_rebuilt || (may_be_outdated && may_lead_alone(&log, &applied_state)?) {
            log.start_recovery();
        }
        let should_bootstrap = self.assigned.is_bootstrapped_by(self.me) && is_empty && !log.is_recovering();
        Ok(Loaded {
            group,
            applied_state,
            bootstrap_members: should_bootstrap
                .then(|| Members::voting(self.assigned.members.iter().copied())),
            damage: log
                .log()
                .damage()
                .or_else(|| has_lost_journal.then_some("the journal is gone")),
            is_rebuilt,
            log,
        })
    }
}

/// Whether the group has a single voter at the checkpoint, or at the end of the log, from where raft takes its
/// membership.
fn may_lead_alone(log: &JournalLog, applied_state: &AppliedState) -> io::Result<bool> {
    let is_alone = |members: &Members| members.voters.iter().all(|voters| voters.len() <= 1);
    let (extent, mut is_alone_at_end) = (log.extent(), false);
    let after = |at: Option<Position>| at.map_or(LogIndex(1), |at| at.index.next());
    let (mut from, end) = (
        after(applied_state.at).max(after(extent.purged)),
        after(extent.last),
    );
    while from < end {
        let records = log.read(from..end, READ_BYTES)?;
        from = records.last().map_or(end, |last| last.at.index.next());
        for record in records {
            if let Body::Members(members) = record.body {
                is_alone_at_end = is_alone(&members);
            }
        }
    }
    Ok(is_alone_at_end || is_alone(&applied_state.members))
}

pub(super) async fn open<N: Node>(node: &N, assigned: Arc<Assigned>) -> Result<(), String> {
    let (meta, group) = (node.meta(), assigned.group);
    let is_stored = node.local_id(group).is_some();
    let is_alone = |servers: &BTreeSet<ServerId>| servers.iter().eq([&node.me()]);
    let was_alone = meta.read(|registry| {
        registry
            .origin(group)
            .is_some_and(|origin| is_alone(&origin.members))
    });
    // A meta entry that has not been reapplied yet may have left the stream on this server alone.
    let may_be_alone = was_alone || is_alone(&assigned.members) || meta.applied() < meta.known_at_start;
    while is_stored && may_be_alone && !meta.has_caught_up() && meta.uptime() < CATCH_UP_TIMEOUT {
        sleep::<N::Rt>(POLL_INTERVAL).await;
    }
    // This server may have deleted the replica before it restarted, because of a meta entry that it has not reapplied
    // yet.
    if !is_stored && meta.may_predate_start(assigned.placed) && !confirm(node, &assigned).await {
        return Ok(());
    }
    let is_given_up =
        !assigned.members.contains(&node.me()) && !meta.status().members.all().contains(&node.me());
    let opening = Opening {
        me: node.me(),
        servers: &assigned.members | &former_servers(node, &assigned).await,
        // A stream may move back to a server that removed its replica, whose vote a lagging member still counts.
        may_have_lost_replica: (has_moved(&assigned) || may_have_lost(node, &assigned))
            && !seeded::has("empty-trusted"),
        is_reassigned: assigned.placed > meta.known_at_start || is_given_up,
        is_recreated: meta.read(|registry| registry.is_recreated(group)),
        longest: if is_stored && has_moved(&assigned) {
            super::recovery::longest_elsewhere(node, &assigned).await
        } else {
            None
        },
        assigned,
    };
    // This order ensures that a server which has reported having no replica opens none under an earlier assignment.
    meta.reconciler.opening.lock().insert(group);
    let is_current = meta
        .assigned(group)
        .is_some_and(|now| now.placed == opening.assigned.placed);
    let opened = if is_current {
        node.open(opening).await
    } else {
        Ok(())
    };
    meta.reconciler.opening.lock().remove(&group);
    opened
}

/// Whether this server may have had the replica before its disk was replaced, or restored from a backup, or has set it aside.
fn may_have_lost(node: &impl Node, assigned: &Assigned) -> bool {
    let meta = node.meta();
    if meta.reconciler.set_aside.lock().contains(&assigned.group) {
        return true;
    }
    let age_ns = u128::try_from(node.wall_clock().0.saturating_sub(assigned.created.0));
    let is_older = age_ns.is_ok_and(|age_ns| age_ns > meta.uptime().as_nanos());
    meta.may_predate_start(assigned.placed) && (is_older || meta.started_without_log.load(Ordering::Relaxed))
}

/// Servers that the stream was moved from and that may still store it. An offline server counts until it is removed.
async fn former_servers<N: Node>(node: &N, assigned: &Assigned) -> BTreeSet<ServerId> {
    let mut former = &servers_of(node, assigned) - &assigned.members;
    let replies = ask_all(
        node,
        &former,
        &rpc::Stores {
            group: assigned.group,
        },
    )
    .await;
    let may_store = |id| node.is_online(id) || node.meta().status().members.all().contains(&id);
    former.retain(|id| replies.get(id).copied().unwrap_or_else(|| may_store(*id)));
    former
}
