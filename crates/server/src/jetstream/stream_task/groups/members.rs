//! This server's members of consumers' groups: starts, replaces and stops them, passes their events on, and keeps their
//! logs short.

use std::collections::BTreeSet;
use std::future::ready;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use natterjack_jetstream::consumer::FOUNDED;
use natterjack_jetstream::{GroupEvent, GroupKey, Now};
use natterjack_raft::Member;
use natterjack_raft::member::{Event, JournalLog, Mark, Members, Position, Refusal, ServerId, Start, What};
use natterjack_store::{EntryBody, Health, LogId, LogIndex};

use super::{Cluster, Groups, StreamTask};
use crate::jetstream::group_logs::Opened;
use crate::jetstream::meta::saved;
use crate::jetstream::stream::Stream;
use crate::peers::Hosted;

/// Time for which the other members of a new group leave the election to its first server.
const HEAD_START: Duration = Duration::from_secs(2);
/// Entries after which the state is saved.
const UNSAVED_MAX: u64 = 4096;
/// Entries that the log keeps for a member that is away. It continues from a summary otherwise.
const KEPT_MAX: u64 = 4 * UNSAVED_MAX;
/// Least time between two checkpoints, and between two attempts to start a member, nanoseconds.
const AGAIN_NS: u64 = 1_000_000_000;

/// This server's part in one group.
#[derive(Default)]
pub(super) struct Local {
    /// Its log, which can be opened only once.
    log: Option<Arc<JournalLog>>,
    member: Option<Arc<Member>>,
    /// Keeps the member reachable.
    hosted: Option<Hosted>,
    /// Counts the members so far: events of earlier ones are ignored.
    life: u64,
    is_starting: bool,
    /// Position of the state that the stream's task has, while no member runs.
    stopped_at: Option<LogId>,
    /// Earliest time of the next checkpoint or start.
    due_at: u64,
}

impl Groups {
    pub(super) fn member(&self, key: GroupKey) -> Option<&Arc<Member>> {
        self.locals.get(&key)?.member.as_ref()
    }
}

/// Starting point of a member.
struct Base {
    mark: Mark,
    /// The state at the mark, as a checkpoint.
    checkpoint: Vec<u8>,
    /// Whether another member of a new group is to lead first.
    waits: bool,
}

const fn log_id(at: Position) -> LogId {
    LogId {
        term: at.term,
        index: at.index,
    }
}

/// Mark of a group of `servers` at `at`. Its first entry stands for the members, which never change.
fn mark_at(at: LogId, servers: &[ServerId]) -> Mark {
    let position = |at: LogId| Position {
        term: at.term,
        index: at.index,
    };
    Mark {
        at: Some(position(at)),
        members: Members::voting(servers.iter().copied()),
        members_at: Some(position(FOUNDED)),
    }
}

/// Starts member number `life` of a group, on its `log` if that is open. Gives it with the delay of its first election.
async fn start(
    cluster: &Cluster,
    stream: &Arc<Stream>,
    key: GroupKey,
    life: u64,
    log: Option<Arc<JournalLog>>,
) -> io::Result<(Arc<Member>, Duration)> {
    let number = cluster.number(key);
    let opened = match log {
        Some(log) => Opened { log, is_known: true },
        None => cluster.jetstream.open_group_log(number).await?,
    };
    let log = Arc::clone(&opened.log);
    let base = stream.ask(move |task| task.base_of(key, &opened)).await;
    let base = base.flatten().ok_or(io::ErrorKind::NotFound)?;
    let at = base.mark.at.map_or(LogIndex(0), |at| at.index);
    if log.log().saved() < at {
        log.log().save(at, &base.checkpoint);
        saved(|| ready(Some(log.log().saved() >= at)))
            .await
            .map_err(io::Error::other)?;
    }
    let start = Start {
        me: cluster.peers.me(),
        servers: base.mark.members.all(),
        mark: base.mark,
    };
    let stream = Arc::downgrade(stream);
    let inbox = Box::new(move |event| {
        if let Some(stream) = stream.upgrade() {
            stream.call(move |task| task.on_group_event(key, life, event));
        }
    });
    let member = Arc::new(Member::start(start, log, cluster.peers.transport(number), inbox).await?);
    let wait = if base.waits { HEAD_START } else { Duration::ZERO };
    Ok((member, wait))
}

impl StreamTask {
    /// Starts members of new groups, and removes those of groups that have ended.
    pub(super) fn match_members(&mut self, cluster: &Cluster) {
        let groups = self.group.consumer_groups();
        let mine = groups.filter(|grouped| grouped.group.servers.contains(&cluster.peers.me()));
        let wanted: BTreeSet<GroupKey> = mine.map(|grouped| grouped.key).collect();
        let is_over = |key: &GroupKey, local: &mut Local| !wanted.contains(key) && !local.is_starting;
        for (key, local) in self.groups.locals.extract_if(.., is_over) {
            let (cluster, member) = (cluster.clone(), local.member);
            tokio::spawn(async move {
                if let Some(member) = member {
                    member.stop().await;
                }
                cluster.jetstream.remove_group_log(cluster.number(key)).await;
            });
        }
        for key in wanted {
            if !self.groups.locals.contains_key(&key) {
                self.start_local(cluster, key);
            }
        }
        self.show_groups();
    }

    /// Starts a member of a group, in place of the present one if there is any.
    fn start_local(&mut self, cluster: &Cluster, key: GroupKey) {
        let local = self.groups.locals.entry(key).or_default();
        (local.hosted, local.is_starting) = (None, true);
        local.life += 1;
        let (old, life, log) = (local.member.take(), local.life, local.log.clone());
        if let Some(old) = &old {
            local.stopped_at = old.mark().at.map(log_id);
            self.group
                .on_group_event(key, GroupEvent::Deposed, &mut self.wire);
        }
        let (cluster, stream) = (cluster.clone(), Arc::clone(&self.stream));
        tokio::spawn(async move {
            if let Some(old) = old {
                old.stop().await;
            }
            let started = start(&cluster, &stream, key, life, log).await;
            let member = started.as_ref().ok().map(|(member, _)| Arc::clone(member));
            let taken = stream
                .ask(move |task| task.take_local(&cluster, key, started))
                .await;
            if let Some(member) = member.filter(|_| taken != Some(true)) {
                member.stop().await;
            }
        });
    }

    /// Chooses the starting point of a member, and has the state machine continue from there.
    fn base_of(&mut self, key: GroupKey, opened: &Opened) -> Option<Base> {
        let (log, local) = (&opened.log, self.groups.locals.get_mut(&key)?);
        let is_first = local.log.replace(Arc::clone(log)).is_none();
        let stored = || {
            let (state, mark) = Mark::decode(&log.log().checkpoint()?.1).ok()?;
            Some((log_id(mark?.at?), state.to_vec()))
        };
        let own = local.stopped_at.zip(self.group.group_state(key)).or_else(stored);
        let own = own.as_ref().map(|(at, state)| (*at, state.as_slice()));
        let (at, mut checkpoint) = self.group.open_group(key, own, &mut self.wire)?;
        local.stopped_at = Some(at);
        let servers = &self.group.consumer_group(key.consumer)?.servers;
        let mark = mark_at(at, servers);
        mark.encode(&mut checkpoint);
        let is_new = at == FOUNDED && !opened.is_known;
        if is_first && opened.is_known {
            log.recall(&mark, true);
        } else if is_first && (!is_new || self.groups.may_have_lost) {
            // The others may rely on a log that this server has lost.
            log.doubt();
        }
        let me = self.cluster()?.peers.me();
        Some(Base {
            waits: is_new && servers.first() != Some(&me),
            mark,
            checkpoint,
        })
    }

    /// Installs a new member; returns `false` if it has to stop. One that did not start is tried again.
    fn take_local(
        &mut self,
        cluster: &Cluster,
        key: GroupKey,
        started: io::Result<(Arc<Member>, Duration)>,
    ) -> bool {
        let Some(local) = self.groups.locals.get_mut(&key) else {
            return false;
        };
        local.is_starting = false;
        self.groups.is_stale = true;
        match started {
            Ok((member, wait)) => {
                local.hosted = Some(
                    cluster
                        .peers
                        .host_after(cluster.number(key), Arc::clone(&member), wait),
                );
                local.member = Some(member);
                self.show_groups();
            }
            // The group has ended meanwhile.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                let name = &self.stream.name;
                tracing::warn!("The group of a consumer of stream {name:?} cannot be joined: {error}");
            }
        }
        true
    }

    /// Handles an event of member number `life` of a group.
    fn on_group_event(&mut self, key: GroupKey, life: u64, event: Event) {
        let local = self.groups.locals.get(&key).filter(|local| local.life == life);
        let Some(member) = local.and_then(|local| local.member.as_ref()) else {
            return;
        };
        let event = match &event {
            Event::Committed { at, what } => {
                member.applied(*at);
                let at = member.mark().at.map(log_id).unwrap_or_default();
                let (entry, flight): (&[u8], _) = match what {
                    What::Own(flight, EntryBody::Command(entry)) => (entry, Some(flight.0)),
                    What::Body(EntryBody::Command(entry)) => (entry, None),
                    _ => (&[], None),
                };
                match what {
                    What::Blank { mine, .. } => GroupEvent::Elected { at, is_mine: *mine },
                    _ => GroupEvent::Committed { at, entry, flight },
                }
            }
            Event::Refused {
                flight,
                why: Refusal::NoQuorum,
            } => GroupEvent::Refused(flight.0),
            Event::Refused { .. } | Event::Deposed { .. } => GroupEvent::Deposed,
        };
        self.group.on_group_event(key, event, &mut self.wire);
    }

    /// Replaces members that cannot continue, and saves the state of the others when that is due.
    pub(super) fn look_after_members(&mut self, cluster: &Cluster, now: Now) {
        let mut stuck = Vec::new();
        for (key, local) in &mut self.groups.locals {
            if local.is_starting || local.due_at > now.mono_ns {
                continue;
            }
            let summed = self
                .group
                .consumer_group(key.consumer)
                .map(|group| group.at.index);
            let can_go_on = |member: &&Arc<Member>| {
                !member.has_failed() && member.lacks().is_none_or(|lack| summed < Some(lack.at))
            };
            let has_acted = match (local.member.as_ref().filter(can_go_on), &local.log) {
                (Some(member), Some(log)) => save_if_due(member, log, || self.group.group_state(*key)),
                _ => {
                    stuck.push(*key);
                    true
                }
            };
            if has_acted {
                local.due_at = now.mono_ns + AGAIN_NS;
            }
        }
        // After a failed sync members stay out until the server restarts.
        if !stuck.is_empty() && !matches!(cluster.jetstream.health(), Health::Poisoned(_)) {
            stuck.into_iter().for_each(|key| self.start_local(cluster, key));
        }
    }
}

/// Saves the `state` of `member` and purges its log, if that is long or keeps old files of the journal. Returns whether it did.
fn save_if_due(member: &Member, log: &JournalLog, state: impl FnOnce() -> Option<Vec<u8>>) -> bool {
    let (mark, log) = (member.mark(), log.log());
    let at = mark.at.map_or(LogIndex(0), |at| at.index);
    let is_pinning = log.is_pinning();
    if !is_pinning && at.0.saturating_sub(log.saved().0) < UNSAVED_MAX {
        return false;
    }
    if at > log.saved() {
        let Some(mut checkpoint) = state() else {
            return false;
        };
        mark.encode(&mut checkpoint);
        log.save(at, &checkpoint);
    }
    let kept =
        at.0.saturating_sub(log.purged().map_or(0, |purged| purged.index.0));
    if is_pinning || kept > KEPT_MAX {
        member.let_go(mark);
    } else {
        member.checkpointed(mark);
    }
    true
}
