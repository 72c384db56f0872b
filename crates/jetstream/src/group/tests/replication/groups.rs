//! A consumer with its own raft group on two replicas; the test simulates the group's log. Confirmed acks must persist
//! and every message must be delivered, whichever server leads the stream and the group.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use natterjack_jsapi::Nanos;
use natterjack_jsapi::ack::AckSubject;
use natterjack_jsapi::consumer::{AckPolicy, ConsumerConfig};
use natterjack_jsapi::stream::StreamConfig;
use natterjack_store::{LogId, LogIndex};

use super::replicas::{ReplicaPair, SeededRng};
use crate::consumer::INITIAL_LOG_ID;
use crate::group::tests::{SECOND, stream};
use crate::{GroupAction, GroupEvent, GroupKey, GroupServers};

/// Id of the only consumer.
const ID: u32 = 1;

/// An uncommitted proposal.
struct InFlight {
    from: usize,
    proposal_id: u64,
    entry: Bytes,
}

struct World {
    pair: ReplicaPair,
    /// The current group.
    key: Option<GroupKey>,
    last: LogId,
    leader: Option<usize>,
    in_flight: VecDeque<InFlight>,
    staying: BTreeSet<u64>,
    delivered: BTreeSet<u64>,
    /// Ack subjects of the deliveries that the client has not handled yet.
    received: Vec<String>,
    confirmed: BTreeSet<u64>,
    /// Number of groups so far.
    groups: usize,
}

impl World {
    fn new(change: impl FnOnce(&mut ConsumerConfig)) -> Self {
        let mut pair = ReplicaPair::of(&StreamConfig {
            num_replicas: 3,
            ..stream(|_| ())
        });
        let mut config = ConsumerConfig {
            name: "c".into(),
            durable_name: "c".into(),
            ack_policy: AckPolicy::Explicit,
            ack_wait: Nanos(SECOND.cast_signed()),
            max_deliver: -1,
            max_ack_pending: 1000,
            max_waiting: 512,
            num_replicas: 2,
            ..ConsumerConfig::default()
        };
        change(&mut config);
        let now = pair.now;
        let group = &mut pair.leader().group;
        let command = group.prepare_consumer("c".into(), config, now);
        group.propose(command, None);
        pair.settle();
        Self {
            pair,
            key: None,
            last: INITIAL_LOG_ID,
            leader: None,
            in_flight: VecDeque::new(),
            staying: [1, 2].into(),
            delivered: BTreeSet::new(),
            received: Vec::new(),
            confirmed: BTreeSet::new(),
            groups: 0,
        }
    }

    fn plan(&mut self) {
        let (now, staying) = (self.pair.now, &self.staying);
        let leader = self.pair.leader();
        let servers = GroupServers {
            staying,
            ready: staying,
        };
        leader.group.plan_groups(servers, now, &mut leader.fx);
    }

    /// Commits what the stream has proposed, and starts the members of a new group.
    fn settle_stream(&mut self) {
        self.pair.settle();
        self.collect_output();
        let key = self
            .pair
            .leader()
            .group
            .consumer_groups()
            .next()
            .map(|grouped| grouped.key);
        if std::mem::replace(&mut self.key, key) == key {
            return;
        }
        (self.last, self.leader) = (INITIAL_LOG_ID, None);
        self.in_flight.clear();
        let Some(key) = key else { return };
        self.groups += 1;
        for replica in &mut self.pair.replicas {
            let (at, _) = replica.group.open_group(key, None, &mut replica.fx).unwrap();
            assert_eq!(at, INITIAL_LOG_ID);
        }
    }

    fn send_event(&mut self, at: usize, event: GroupEvent<'_>) {
        let replica = &mut self.pair.replicas[at];
        if let Some(key) = self.key {
            replica.group.on_group_event(key, event, &mut replica.fx);
        }
    }

    fn next_position(&mut self) -> LogId {
        self.last.index = self.last.index.next();
        self.last
    }

    fn commit(&mut self) {
        while let Some(InFlight {
            from,
            proposal_id,
            entry,
        }) = self.in_flight.pop_front()
        {
            let at = self.next_position();
            for member in 0..2 {
                let proposal_id = (member == from).then_some(proposal_id);
                self.send_event(
                    member,
                    GroupEvent::Committed {
                        at,
                        entry: &entry,
                        flight: proposal_id,
                    },
                );
            }
            self.collect_output();
        }
    }

    /// Elects member `next`. The entry in flight is committed if `is_kept`.
    fn elect(&mut self, next: usize, is_kept: bool) {
        if let Some(old) = self.leader.replace(next) {
            self.send_event(old, GroupEvent::Deposed);
        }
        if is_kept {
            self.commit();
        }
        self.in_flight.clear();
        self.last.term += 1;
        let at = self.next_position();
        for member in 0..2 {
            let is_mine = member == next;
            self.send_event(member, GroupEvent::Elected { at, is_mine });
        }
    }

    /// Runs the group on both replicas and performs their actions.
    fn run(&mut self) {
        for from in 0..2 {
            let (now, replica) = (self.pair.now, &mut self.pair.replicas[from]);
            replica.group.tick_groups();
            for action in replica.group.run_groups(true, now, &mut replica.fx) {
                match action {
                    GroupAction::Propose {
                        flight: proposal_id,
                        entry,
                        ..
                    } => self.in_flight.push_back(InFlight {
                        from,
                        proposal_id,
                        entry,
                    }),
                    GroupAction::Report(summary) => self.pair.leader().group.on_summary(&summary),
                    GroupAction::Transfer { key, .. } => {
                        self.elect(1 - from, true);
                        self.pair.replicas[from].group.resume_group(key);
                    }
                }
            }
        }
    }

    fn advance(&mut self, ns: u64) {
        self.pair.now = self.pair.now.plus(ns);
        let now = self.pair.now;
        for replica in &mut self.pair.replicas {
            replica.group.on_tick(now, &mut replica.fx);
        }
    }

    /// Does everything that is due within a second.
    fn settle(&mut self) {
        for _ in 0..4 {
            self.plan();
            self.settle_stream();
            if self.key.is_some() && self.leader.is_none() {
                self.elect(self.pair.leader, false);
            }
            self.run();
            self.commit();
            self.advance(SECOND / 4);
        }
    }

    /// Collects deliveries, and ack confirmations, whose reply subject ends in the stream sequence.
    fn collect_output(&mut self) {
        for replica in &mut self.pair.replicas {
            for (_, _, reply, _) in replica.fx.deliveries.extract_if(.., |(to, ..)| to == "in") {
                let seq = AckSubject::parse(reply.as_bytes()).unwrap().stream_seq;
                assert!(
                    !self.confirmed.contains(&seq),
                    "{seq} was delivered after its confirmed ack"
                );
                self.delivered.insert(seq);
                self.received.push(reply);
            }
        }
        for replica in &mut self.pair.replicas {
            let confirmations = replica.fx.sent.extract_if(.., |(to, _)| to.starts_with("told."));
            self.confirmed
                .extend(confirmations.map(|(to, _)| to[5..].parse::<u64>().unwrap()));
        }
    }

    fn serving(&mut self) -> Vec<usize> {
        let serves = |at: &usize| {
            let consumers = self.pair.replicas[*at].group.consumers();
            consumers.get(ID).is_some() && consumers.served_by(ID).is_none()
        };
        (0..2).filter(serves).collect()
    }

    /// Pulls on the serving replica. Its deliveries wait for their commit.
    fn pull(&mut self) {
        self.collect_output();
        let serving = self.serving();
        assert!(serving.len() <= 1, "both replicas serve");
        for at in serving {
            let (now, replica) = (self.pair.now, &mut self.pair.replicas[at]);
            let body = br#"{"batch":5,"no_wait":true}"#;
            replica.group.on_pull(ID, now, b"in", body, &mut replica.fx);
            while replica.group.run(now, &mut replica.fx, 1000) {}
            assert!(replica.fx.deliveries.is_empty(), "delivered before the commit");
        }
    }

    /// Acknowledges those of the received messages that `acks` selects. Returns the sequences of all of them.
    fn acknowledge(&mut self, mut acks: impl FnMut(u64) -> bool) -> Vec<u64> {
        let (serving, mut seqs) = (self.serving().first().copied(), Vec::new());
        for reply in std::mem::take(&mut self.received) {
            let ack = AckSubject::parse(reply.as_bytes()).unwrap();
            seqs.push(ack.stream_seq);
            if let Some(at) = serving.filter(|_| acks(ack.stream_seq)) {
                let (replica, confirm_to) = (&mut self.pair.replicas[at], format!("told.{}", ack.stream_seq));
                let (body, reply) = (b"+ACK".as_slice(), Some(confirm_to.as_bytes()));
                replica
                    .group
                    .on_ack(ID, self.pair.now, &ack, body, reply, &mut replica.fx);
            }
        }
        seqs
    }

    /// Pulls, commits the deliveries in whichever log records them, and [acknowledges](Self::acknowledge).
    fn consume(&mut self, acks: impl FnMut(u64) -> bool) -> Vec<u64> {
        self.pull();
        self.settle_stream();
        self.run();
        self.commit();
        self.acknowledge(acks)
    }

    fn publish(&mut self, count: usize) {
        for _ in 0..count {
            self.pair.publish("s.a", None);
        }
        self.settle_stream();
    }

    fn floor_in_stream(&mut self) -> u64 {
        let now = self.pair.now;
        let other = 1 - self.serving().first().copied().unwrap_or(0);
        let views = self.pair.replicas[other].group.consumer_views(now);
        views[0].info.ack_floor.stream_seq
    }
}

#[test]
fn acks_are_confirmed_by_the_group_and_summarized_for_the_stream() {
    let mut world = World::new(|_| ());
    world.publish(5);
    assert_eq!(world.consume(|seq| seq == 1), [1, 2, 3, 4, 5]);
    world.settle();
    let applied = world.pair.leader().group.applied();
    world.advance(SECOND);
    assert_eq!(world.consume(|seq| seq < 5), [2, 3, 4, 5]);
    world.settle_stream();
    assert_eq!(
        (world.confirmed.len(), world.pair.leader().group.applied()),
        (1, applied)
    );
    world.run();
    world.commit();
    assert_eq!((world.confirmed.len(), world.floor_in_stream()), (4, 1));
    world.settle();
    assert_eq!(world.floor_in_stream(), 4);
    world.pair.assert_agree("after a summary");
    world.pair.end();
}

#[test]
fn the_provisional_leader_serves_without_interruption() {
    let mut world = World::new(|_| ());
    let (now, leader) = (world.pair.now, world.pair.leader());
    leader
        .group
        .on_pull(ID, now, b"waits", br#"{"batch":1}"#, &mut leader.fx);
    world.settle();
    assert_eq!((world.groups, world.serving()), (1, vec![0]));
    world.publish(1);
    world.run();
    world.commit();
    assert_eq!(world.pair.leader().fx.deliveries.len(), 1);
    world.pair.end();
}

#[test]
fn a_leader_waits_for_the_messages_that_its_group_has_delivered() {
    let mut world = World::new(|_| ());
    world.settle();
    let ahead = world.pair.leader().group.applied().0 + 1;
    let entry = [[1].as_slice(), &ahead.to_le_bytes()].concat().into();
    world.in_flight.push_back(InFlight {
        from: 0,
        proposal_id: 0,
        entry,
    });
    world.elect(1, true);
    world.run();
    assert!(world.serving().is_empty());
    world.publish(1);
    world.run();
    assert_eq!(world.serving(), [1]);
    world.pair.end();
}

#[test]
fn a_leaderless_group_ends_with_a_followers_summary() {
    let mut world = World::new(|_| ());
    world.settle();
    world.publish(5);
    world.consume(|_| true);
    world.run();
    world.commit();
    world.send_event(0, GroupEvent::Deposed);
    world.staying = [1].into();
    for _ in 0..6 {
        world.settle();
    }
    assert_eq!((world.key, world.serving()), (None, vec![0]));
    assert_eq!((world.confirmed.len(), world.consume(|_| true)), (5, Vec::new()));
    world.pair.end();
}

#[test]
fn a_member_starts_from_the_later_of_checkpoint_and_summary() {
    let mut world = World::new(|_| ());
    world.settle();
    let key = world.key.unwrap();
    let old = (world.last, world.pair.replicas[1].group.group_state(key).unwrap());
    world.publish(5);
    world.consume(|_| true);
    world.settle();
    let (last, replica) = (world.last, &mut world.pair.replicas[1]);
    let opened = replica
        .group
        .open_group(key, Some((old.0, &old.1)), &mut replica.fx);
    let (at, state) = opened.unwrap();
    assert_eq!(at, last);
    let later = LogId {
        index: LogIndex(99),
        ..last
    };
    let opened = replica
        .group
        .open_group(key, Some((later, &state)), &mut replica.fx);
    assert_eq!(opened.unwrap().0, later);
    world.elect(1, false);
    world.run();
    assert_eq!((world.serving(), world.consume(|_| true)), (vec![1], Vec::new()));
    world.pair.end();
}

#[test]
fn an_inactive_consumer_is_deleted_whoever_serves_it() {
    for member in 0..2 {
        let mut world = World::new(|config| config.inactive_threshold = Nanos(3 * SECOND.cast_signed()));
        world.settle();
        world.elect(member, false);
        for _ in 0..6 {
            world.settle();
        }
        assert_eq!(
            (world.key, world.pair.leader().group.state().consumer_count),
            (None, 0)
        );
        assert!(world.serving().is_empty());
        world.pair.end();
    }
}

#[test]
fn confirmed_acks_hold_under_random_changes_of_leaders_and_groups() {
    let mut groups = 0;
    for seed in 0..40 {
        let (mut world, mut rng) = (World::new(|_| ()), SeededRng(seed));
        for _ in 0..300 {
            match rng.below(20) {
                0 | 1 => world.publish(2),
                2 | 3 => drop(world.consume(|_| rng.below(4) > 0)),
                4 | 5 => {
                    drop(world.acknowledge(|_| rng.below(4) > 0));
                    world.pull();
                }
                6..=8 => world.run(),
                9 | 10 => world.commit(),
                11 => world.plan(),
                12 => world.settle_stream(),
                13 => world.advance(SECOND / 2),
                14 => world.elect(usize::from(rng.below(2) == 0), rng.below(2) == 0),
                15 if rng.below(2) == 0 => world.pair.swap_leader(0),
                16 if rng.below(3) == 0 => world.pair.leader().group.close_group(ID, 0),
                17 => {
                    _ = world.pair.replicas[usize::from(rng.below(2) == 0)]
                        .group
                        .transfer_group_leadership(ID, 0)
                }
                18 => {
                    if let Some(refused) = world.in_flight.pop_back() {
                        world.send_event(refused.from, GroupEvent::Refused(refused.proposal_id));
                    }
                }
                _ => {}
            }
        }
        let last = world.pair.leader().group.state().last_seq;
        for _ in 0..last {
            world.settle();
            world.consume(|_| true);
        }
        world.settle();
        assert_eq!(world.delivered.len() as u64, last, "seed {seed}");
        assert_eq!(world.floor_in_stream(), last, "seed {seed}");
        world.pair.assert_agree(&format!("seed {seed}"));
        groups += world.groups;
        world.pair.end();
    }
    assert!(groups > 80, "only {groups} groups");
}
