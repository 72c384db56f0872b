//! The task of a replicated stream: handles events of the raft member, and serves clients while this server leads.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use natterjack_jetstream::{Effects, Now, Outcome, StreamGroup, Ticket};
use natterjack_raft::member::{Event, JournalLog, Mark, What};
use natterjack_raft::{Checkpoints, Member, Replica};
use natterjack_store::{EntryBody, LogIndex};

use super::copied::Copied;
use super::creations::Creations;
use super::{Log, StreamTask};
use crate::clock;
use crate::jetstream::account::JsAccount;
use crate::jetstream::reach::{self, GroupNetwork, Registered};
use crate::jetstream::{services, storage, upstream};
use crate::spawn::{LONG_BYTES, aside};

/// Error while most disks are full, in the words of a single server.
const FULL: &str = "no space left on device";

/// This server's part in the stream's raft group.
pub(in crate::jetstream) struct Part {
    pub(super) replica: Replica,
    pub(super) member: Arc<Member>,
    /// The member's log in the store.
    log: Arc<JournalLog>,
    /// Starts a member, and has it answer the others.
    pub(super) network: Arc<dyn GroupNetwork>,
    /// Keeps the member reachable.
    pub(super) registered: Option<Registered>,
    /// Counts the members so far: events of earlier ones are ignored.
    pub(super) life: u64,
    /// Whether the member must not be replaced, because that is under way or the server stops.
    pub(super) stays: bool,
    checkpoints: Checkpoints,
    /// Last entry that was applied.
    pub(super) applied: LogIndex,
    /// A copy of the state from another server, while it is in progress.
    pub(super) copied: Option<Copied>,
    pub(super) account: Weak<JsAccount>,
}

/// Last entry that was applied before `member` started, or since.
fn applied_by(member: &Member) -> LogIndex {
    member.mark().at.map_or(LogIndex(0), |at| at.index)
}

impl Part {
    /// Has `group` follow the entries of `member`.
    pub(in crate::jetstream) fn new(
        group: &mut StreamGroup,
        log: Arc<JournalLog>,
        network: Arc<dyn GroupNetwork>,
        member: Arc<Member>,
        account: &Arc<JsAccount>,
    ) -> Self {
        let replica = Replica::new(group);
        group.set_server(network.me());
        Self {
            replica,
            applied: applied_by(&member),
            registered: Some(network.register(&member)),
            member,
            log,
            network,
            life: 0,
            stays: false,
            checkpoints: Checkpoints::default(),
            copied: None,
            account: Arc::downgrade(account),
        }
    }

    /// Proposes the group's decisions to the log. While most disks are full it refuses messages, which nobody could
    /// confirm, and returns their outcomes.
    pub(super) fn propose(
        &mut self,
        group: &mut StreamGroup,
        now: Now,
        fx: &mut dyn Effects,
    ) -> Vec<(Ticket, Outcome)> {
        let mut refused = Vec::new();
        if self.replica.leads().is_none() || !self.network.lacks_space(&self.member) {
            self.replica.propose(group, &self.member, now);
            return refused;
        }
        while let Some(proposal) = group.take_proposal(now) {
            match proposal.body {
                EntryBody::Messages(_) => refused.extend(group.refused(proposal, FULL, fx)),
                // The command may free space.
                EntryBody::Command(_) => self.replica.send(group, &self.member, proposal),
            }
        }
        refused
    }

    /// Last entry that this server has or has heard of.
    pub(super) fn last_known(&self) -> Option<LogIndex> {
        let last = self.log.log().last().map(|last| last.index);
        last.max(self.member.leader_commit())
    }

    /// Size of the entries that wait for this server's disk, bytes.
    pub(super) fn unsynced_bytes(&self) -> usize {
        self.log.unsynced_bytes()
    }

    pub(super) fn release(&self) {
        self.log.log().release();
    }

    /// Log position for a checkpoint; `None` while a copy has changed messages.
    fn mark(&self) -> Option<Mark> {
        match &self.copied {
            Some(copied) => copied.mark.clone(),
            None => Some(self.member.mark()),
        }
    }

    /// Makes a checkpoint of the applied state. Entries in flight come after it.
    fn checkpoint(&mut self, group: &mut StreamGroup) {
        let Some(mark) = self.mark() else { return };
        // A copied state releases no log entries before the new member starts.
        let member = self.copied.is_none().then_some(self.member.as_ref());
        // Only for offline members: one that merely lags would have to copy the stream again and again.
        let is_short = self.account.upgrade().is_some_and(|account| {
            let (jetstream, members) = (&account.jetstream, self.member.status().members.all());
            let has_absent = jetstream
                .host
                .peers()
                .is_some_and(|peers| !members.is_subset(&peers.there()));
            has_absent && storage::is_short_of_space(&jetstream.folder)
        });
        self.checkpoints.set_short_of_space(is_short);
        self.checkpoints.begin(group, member, self.log.log(), mark);
    }
}

impl StreamTask {
    /// Handles an event of member number `life`.
    pub(in crate::jetstream) fn on_event(&mut self, life: u64, event: Event) {
        let Log::Member(part) = &mut self.log else { return };
        if part.life != life {
            return;
        }
        let before = part.replica.leads();
        let what = match &event {
            Event::Committed { at, what } => {
                part.applied = *at;
                Some(what)
            }
            Event::Refused { .. } | Event::Deposed { .. } => None,
        };
        let is_own = matches!(what, Some(What::Own(..)));
        let is_command = matches!(
            what,
            Some(What::Own(_, EntryBody::Command(_)) | What::Body(EntryBody::Command(_)))
        );
        if is_own {
            self.stream.has_told.store(true, Ordering::Release);
        }
        let is_large = match what {
            Some(What::Own(_, body) | What::Body(body)) => match body {
                EntryBody::Messages(batch) => batch.body.len() >= LONG_BYTES,
                EntryBody::Command(bytes) => bytes.len() >= LONG_BYTES,
            },
            _ => false,
        };
        let is_long = is_large || (is_own && self.group.is_next_long());
        let (group, wire, now) = (&mut self.group, &mut self.wire, clock::now());
        let told = aside(is_long, || {
            part.replica.on_event(group, event, &part.member, now, wire)
        });
        let leads = part.replica.leads();
        if is_command {
            self.note_config();
        }
        if leads == before {
            self.resolve(told);
            self.read_on();
            return;
        }
        if before.is_some() {
            self.deposed(told);
        }
        if let Some(term) = leads {
            self.elected(term);
        }
    }

    /// Saves followers work that only reads would need, unless they answer direct gets or serve consumers.
    pub(super) fn spare_followers(&mut self) {
        let Log::Member(part) = &self.log else { return };
        let config = self.group.stream().config();
        let is_read = config.allow_direct || config.mirror_direct || self.stream.has_away();
        part.member.let_followers_lag(!is_read);
        let is_unread = self.follows && !is_read && self.group.consumers().is_empty();
        self.group.store().set_unread(is_unread);
    }

    /// Publishes the configuration after an entry changed it.
    pub(super) fn note_config(&mut self) {
        if *self.stream.config() == *self.group.stream().config() {
            return;
        }
        let config = Arc::new(self.group.stream().config().clone());
        // The number of replicas decides the tier, and how often each byte counts.
        if let Log::Member(part) = &self.log
            && let Some(account) = part.account.upgrade()
        {
            self.group.set_charge(account.charge(&config));
        }
        *self.stream.config.write() = config;
        self.listen();
    }

    /// Begins to lead the stream.
    fn elected(&mut self, term: u64) {
        self.follows = false;
        self.group.propose_first_config();
        let batches = std::mem::take(&mut self.fast_batches);
        self.group
            .adopt_fast_batches(&batches, clock::now(), &mut self.wire);
        self.stream.leads.store(term, Ordering::Release);
        self.stream.consumers.write().clear();
        self.know_consumers();
        self.listen();
        tracing::info!(
            "JetStream cluster new stream leader for '{} > {}'",
            self.wire.lane.account.name,
            self.stream.name
        );
    }

    /// Stops leading the stream. Clients with open proposals get no answer, since these may still be committed.
    pub(super) fn deposed(&mut self, told: Vec<(Ticket, Outcome)>) {
        self.follows = true;
        self.stream.leads.store(0, Ordering::Release);
        let done = told.into_iter().filter(|(_, o)| !matches!(o, Outcome::Failed(_)));
        self.resolve(done);
        self.waiting.clear();
        self.creations = Creations::default();
        self.read_all();
        self.unwatch_all();
        self.stream.consumers.write().clear();
        self.stream.is_caught_up.store(false, Ordering::Relaxed);
        self.listen();
        self.wire.lane.flush();
    }

    /// Subscribes according to this server's role.
    pub(in crate::jetstream) fn listen(&self) {
        let Log::Member(part) = &self.log else { return };
        if self.is_off {
            return services::silence(&self.stream, &self.wire.lane.account);
        }
        services::listen(&self.stream, &self.wire.lane.account);
        if let Some(account) = part.account.upgrade().filter(|_| !self.follows) {
            upstream::follow(&self.stream, &account);
        }
    }

    /// Makes a checkpoint at once if the stream is replicated; returns `false` otherwise.
    pub(super) fn checkpoint_part(&mut self) -> bool {
        let Log::Member(part) = &mut self.log else {
            return false;
        };
        self.wants_checkpoint = false;
        part.checkpoint(&mut self.group);
        true
    }

    /// Whether a durable checkpoint has the replica's log position. Begins one if not.
    pub(in crate::jetstream) fn is_marked(&mut self) -> bool {
        let Log::Member(part) = &mut self.log else {
            return false;
        };
        let is_marked = part.checkpoints.is_marked();
        if !is_marked {
            self.upkeep(clock::now());
            self.checkpoint_part();
        }
        is_marked
    }

    /// Releases log entries that a durable checkpoint covers.
    pub(super) fn purge_log(&mut self) {
        if let Log::Member(part) = &mut self.log {
            part.checkpoints.purge(&mut self.group, &part.member);
        }
    }

    /// Replaces the member, whose log failed, by one that starts from stored data.
    pub(in crate::jetstream) fn replace_member(&mut self) {
        let Log::Member(part) = &self.log else { return };
        if part.stays || part.copied.is_some() {
            return;
        }
        if let Some(old) = self.dismiss_member() {
            let (account, name) = (&self.wire.lane.account.name, &self.stream.name);
            let why = old.status().failure.unwrap_or_default();
            tracing::warn!(
                "The replica of stream '{account} > {name}' joins its group again after a failure: {why}"
            );
            let mark = old.mark();
            self.start_member(Some(old), mark);
        }
    }

    /// Detaches the current member, and returns it to be stopped.
    pub(super) fn dismiss_member(&mut self) -> Option<Arc<Member>> {
        let Log::Member(part) = &mut self.log else {
            return None;
        };
        part.registered = None;
        part.life += 1;
        let old = Arc::clone(&part.member);
        let told = part.replica.step_down(&mut self.group, &mut self.wire);
        if !self.follows {
            self.deposed(told);
        }
        self.forsake();
        Some(old)
    }

    /// Starts a member that continues after `mark`, once the `old` one has stopped.
    pub(super) fn start_member(&mut self, old: Option<Arc<Member>>, mark: Mark) {
        let Log::Member(part) = &mut self.log else { return };
        part.stays = true;
        let (log, network, life) = (Arc::clone(&part.log), Arc::clone(&part.network), part.life);
        let stream = Arc::clone(&self.stream);
        tokio::spawn(async move {
            if let Some(old) = old {
                old.stop().await;
            }
            let started = reach::start(network.as_ref(), &stream, log, mark, life).await;
            stream.call(move |task| task.take_member(started));
        });
    }

    /// Installs the new member. If it did not start, maintenance tries again.
    fn take_member(&mut self, started: std::io::Result<Arc<Member>>) {
        let Log::Member(part) = &mut self.log else { return };
        part.stays = false;
        match started {
            Ok(member) => {
                *self.stream.member.lock() = Some(Arc::clone(&member));
                part.registered = Some(part.network.register(&member));
                part.applied = part.applied.max(applied_by(&member));
                part.member = member;
            }
            Err(error) => {
                let name = &self.stream.name;
                tracing::warn!("The replica of stream {name:?} cannot take part: {error}");
            }
        }
    }

    /// Leaves the raft group.
    pub(in crate::jetstream) fn leave(&mut self) {
        self.leave_groups();
        if let Log::Member(part) = &mut self.log {
            (part.registered, part.stays) = (None, true);
        }
    }
}
