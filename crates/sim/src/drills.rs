//! Drills: scripted faults that random ones almost never line up. Each runs on five servers, with one stream of three replicas under
//! load. The usual checks judge it, and random faults follow.

mod disks;

use std::time::Duration;

use natterjack_cluster::LocalReplica as _;
use natterjack_cluster::membership::quorum::LOST_AFTER;
use natterjack_jetstream::{Command, Incoming, Now};
use natterjack_raft::member::{ElectionAction, Event, ProposalId, Refusal, ServerId};
use natterjack_store::LogIndex;
use natterjack_stream_task::Log;

use crate::disk::Image;
use crate::healing::{await_check, is_settled, require};
use crate::server::{Replica as _, ReplicaHandle, SimReplica};
use crate::time::{ms, random, sleep};
use crate::world::World;

/// One in this many seeds begins with a drill.
const EVERY: u64 = 16;
/// The first such seed.
const FIRST: u64 = 12;
/// Time that is enough for an election.
const ELECTION_TIME: Duration = ms(6_000);

/// A scripted fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Drill {
    /// Of the two servers with the last messages, one is down and the other has a new disk.
    LostDisk,
    /// The same, but only the newest file of the journal is lost.
    LostJournalFile,
    /// The leader dies while one follower has its last messages, in the log tail.
    LostLeader,
    /// A follower campaigns while both followers wait for their disks.
    SlowFollowers,
    /// The log refuses a message and accepts the next one. Then a command skips sequences behind a message in flight.
    Refusal,
    /// A follower misses deletions, and needs a snapshot.
    Snapshot,
    /// Messages are deleted that are damaged on a follower.
    DamagedDeletion,
    /// The stream is rescued from the laggard, while the others continue behind a partition. Then they return.
    Rescue,
    /// The two servers with the last messages crash, and each loses a different one from its journal.
    DamagedLogs,
    /// Each replica loses different messages from its segments.
    DamagedSegments,
    /// All replicas restart, and cannot open their files for a while.
    Unreadable,
    /// A follower forgets entries that it has acknowledged, and continues with the laggard. Then the leader returns.
    ForgottenEntries,
    /// Most servers start on new disks and form a cluster, before the others return.
    NewDisks,
    /// Each replica loses all copies of a different message, and every server one of its small files.
    DamagedEverywhere,
}

const ALL: [Drill; 14] = [
    Drill::LostDisk,
    Drill::LostJournalFile,
    Drill::LostLeader,
    Drill::SlowFollowers,
    Drill::Refusal,
    Drill::Snapshot,
    Drill::DamagedDeletion,
    Drill::Rescue,
    Drill::DamagedLogs,
    Drill::DamagedSegments,
    Drill::Unreadable,
    Drill::ForgottenEntries,
    Drill::NewDisks,
    Drill::DamagedEverywhere,
];

impl Drill {
    /// The drill that `seed` begins with.
    #[must_use]
    pub fn of(seed: u64) -> Option<Self> {
        let turn = usize::try_from(seed / EVERY % ALL.len() as u64).ok()?;
        (seed % EVERY == FIRST).then_some(ALL[turn])
    }

    /// The `n`th seed that begins with this drill.
    #[must_use]
    pub const fn seed(self, n: u64) -> u64 {
        (n * ALL.len() as u64 + self as u64) * EVERY + FIRST
    }

    pub(crate) async fn run(self, world: &World) -> Option<()> {
        // Fills a few segments and journal files.
        sleep(ms(3_000)).await;
        let Some(group) = Group::find(world) else {
            let why = "a drill needs a leader and two followers";
            world.checks().record(Err(why.into()));
            return None;
        };
        world.checks().trace(format_args!("drill: {self:?}"));
        match self {
            Self::LostDisk => {
                group
                    .lose_copy(|id| world.disk(id).replace(Image::default()))
                    .await
            }
            Self::LostJournalFile => {
                group
                    .lose_copy(|id| world.disk(id).lose_newest_journal_file())
                    .await
            }
            Self::LostLeader => group.lose_leader().await,
            Self::SlowFollowers => group.campaign_on_slow_disks().await,
            Self::Refusal => group.refuse_and_skip().await,
            Self::Snapshot => group.force_snapshot().await,
            Self::DamagedDeletion => group.delete_damaged().await,
            Self::Rescue => group.rescue().await,
            Self::DamagedLogs => group.damage_logs().await,
            Self::DamagedSegments => group.damage_segments().await,
            Self::Unreadable => group.refuse_opening().await,
            Self::ForgottenEntries => group.forget_entries().await,
            Self::NewDisks => group.replace_most_disks().await,
            Self::DamagedEverywhere => group.damage_everywhere().await,
        }
        for id in world.ids() {
            world.start(id).await;
        }
        await_check(world, || is_settled(world)).await?;
        // The other checks believe servers that report their copies as lost.
        let may_forfeit = matches!(self, Self::Rescue | Self::ForgottenEntries);
        let is_intact = may_forfeit || !world.checks().is_forfeited(group.stream);
        let why = "a drill has cost messages of which it left a copy";
        world.checks().record(require(is_intact, why));
        is_intact.then_some(())
    }
}

/// The stream of a drill, and the roles of its servers.
struct Group<'a> {
    world: &'a World,
    stream: u64,
    leader: ServerId,
    follower: ServerId,
    /// The follower that misses entries.
    laggard: ServerId,
}

impl<'a> Group<'a> {
    fn find(world: &'a World) -> Option<Self> {
        let stream = world.streams().first()?.id;
        let mut replicas = world.replicas(stream);
        replicas.sort_by_key(|(_, replica)| !replica.is_leader());
        let [(leader, first), (follower, _), (laggard, _)] = &replicas[..] else {
            return None;
        };
        first.is_leader().then_some(Self {
            world,
            stream,
            leader: *leader,
            follower: *follower,
            laggard: *laggard,
        })
    }

    fn replica(&self, id: ServerId) -> Option<ReplicaHandle> {
        self.world.server(id)?.replica_of_stream(self.stream)
    }

    /// Commits messages for `time` without the laggard, and then kills the leader.
    async fn outrun_laggard(&self, time: Duration) {
        self.world.network().cut(self.leader, self.laggard);
        sleep(time).await;
        self.world.stop(self.leader, true);
        self.world.network().heal();
    }

    async fn lose_copy(&self, lose: impl FnOnce(ServerId)) {
        self.outrun_laggard(ms(300)).await;
        self.world.stop(self.follower, true);
        self.world.allow_repeats();
        lose(self.follower);
        self.world.start(self.follower).await;
        sleep(ELECTION_TIME).await;
    }

    async fn lose_leader(&self) {
        self.outrun_laggard(ms(20 + random(40))).await;
        sleep(ELECTION_TIME).await;
    }

    async fn campaign_on_slow_disks(&self) {
        let disks = [self.follower, self.laggard].map(|id| self.world.disk(id));
        disks.iter().for_each(|disk| disk.stall(ms(4_000)));
        sleep(ms(700)).await;
        self.world.network().cut(self.leader, self.laggard);
        sleep(ms(800)).await;
        if let Some(member) = self.replica(self.laggard).and_then(|replica| replica.member()) {
            member.act(ElectionAction::Elect { pre: false });
        }
        sleep(ms(400)).await;
        self.world.network().heal();
        disks.iter().for_each(|disk| disk.repair());
    }

    async fn refuse_and_skip(&self) {
        if let Some(leader) = self.world.leader_of(self.stream).and_then(|id| self.replica(id)) {
            self.refuse_entry(&leader);
        }
        sleep(ms(1_000)).await;
        let is_void =
            |replica: &mut SimReplica, _| replica.content().messages.iter().all(|(_, id)| id != "void");
        if self.world.with_leader(self.stream, is_void) != Some(true) {
            let why = "a message is stored although the one before it was refused";
            return self.world.checks().record(Err(why.into()));
        }
        // A sequence that publishers alone cannot reach before the check times out.
        let last = 100_000;
        self.world.with_leader(self.stream, |replica, now| {
            self.publish(replica, now, "before");
            let ts_ns = now.wall_ns;
            replica.group.propose(Command::Skip { last, ts_ns }, None);
            replica.wake();
        });
        let has_skipped = |replica: &mut SimReplica, _| replica.group.store().state().last_seq.0 >= last;
        self.expect("a skip is lost", has_skipped).await;
    }

    /// As when the leader's lease ends and is renewed between two proposals.
    fn refuse_entry(&self, leader: &ReplicaHandle) -> Option<()> {
        let flight = ProposalId(u64::MAX);
        leader.with(|replica, now| {
            self.publish(replica, now, "refused");
            let proposal = replica.group.take_proposal(now)?;
            replica.group.proposed(LogIndex(flight.0), proposal);
            self.publish(replica, now, "void");
            Some(())
        })?;
        leader.step();
        leader.with(|replica, now| {
            let (Log::Member(replication), why) = (&mut replica.log, Refusal::NoQuorum) else {
                return None;
            };
            let event = Event::Refused { flight, why };
            replication
                .driver
                .on_event(&mut replica.group, event, now, &mut replica.outbox);
            Some(())
        })
    }

    /// Waits until `holds` for the leader.
    async fn expect(&self, otherwise: &str, holds: impl Fn(&mut SimReplica, Now) -> bool) {
        let holds = || self.world.with_leader(self.stream, &holds) == Some(true);
        await_check(self.world, || {
            holds().then_some(()).ok_or_else(|| otherwise.into())
        })
        .await;
    }

    fn publish(&self, replica: &mut SimReplica, now: Now, id: &str) {
        let subject = format!("s{}.drill", self.stream);
        let message = Incoming {
            subject: subject.as_bytes(),
            reply: None,
            headers: b"",
            payload: id.as_bytes(),
        };
        replica.group.publish(now, &message, &mut replica.outbox);
    }

    /// Deletes old messages, but not the first.
    fn delete_some(&self) {
        self.world.with_leader(self.stream, |replica, _| {
            for seq in 2..20 {
                self.world
                    .checks()
                    .messages
                    .lock()
                    .record_delete(self.stream, seq);
                replica.group.propose(Command::Delete { seq, erase: false }, None);
            }
            replica.wake();
        });
    }

    async fn force_snapshot(&self) {
        self.world.stop(self.laggard, true);
        self.delete_some();
        sleep(ms(500)).await;
        let missed = self
            .world
            .with_leader(self.stream, |replica, _| replica.group.applied());
        let purge = |replica: &mut SimReplica, _| {
            // Each checkpoint replaces the pending one, so under steady load none would be seen as durable.
            if Some(replica.group.store().checkpointed()) < missed {
                replica.checkpoint_replica();
            }
            replica.driver().member().force_purge_last_checkpoint();
            replica.driver().member().status().purged >= missed
        };
        self.expect("the log is not purged", purge).await;
    }

    async fn delete_damaged(&self) {
        if let Some(replica) = self.replica(self.laggard) {
            replica.with(|replica, _| replica.checkpoint_replica());
        }
        sleep(ms(1_000)).await;
        self.world.stop(self.laggard, true);
        self.world.checks().digests.lock().damage([self.laggard]);
        self.world.disk(self.laggard).damage_oldest_segment();
        self.delete_some();
        self.world.start(self.laggard).await;
        sleep(ms(2_000)).await;
        // Random faults may damage another disk, so this one must be repaired first.
        crate::healing::scrub(self.world);
    }

    async fn rescue(&self) {
        let majority = [self.leader, self.follower];
        for id in majority {
            let others = self
                .world
                .ids()
                .into_iter()
                .filter(|other| !majority.contains(other));
            self.world.network().isolate(id, others);
        }
        self.world.allow_repeats();
        let given_up = majority.map(|id| (self.stream, id));
        self.world.checks().copies.lock().abandoned.extend(given_up);
        sleep(LOST_AFTER + ms(1_000)).await;
        if let Some(server) = self.world.server(self.laggard) {
            server.rescue().await;
        }
        sleep(ELECTION_TIME).await;
        self.world.network().heal();
    }
}
