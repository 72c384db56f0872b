//! Tests of members in one process and in virtual time: publishes, leader failures, slow disks and partitions.

mod disk;
mod faults;
mod reads;
mod stores;
mod timing;
mod world;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::marker::PhantomData;

use natterjack_store::{BatchBuilder, NewRecord, Seq};
use openraft_rt_sim::SimRuntime;
use tokio::sync::oneshot;

use super::*;
use world::{ALL, App, World, ms, pass};

/// A driver that records the applied entries in order. It has no checkpoints, so a restart applies the whole log again.
struct Words<D = disk::SimLog> {
    applied: Vec<(LogIndex, EntryBody)>,
    leads: Option<u64>,
    proposals: u64,
    waiting: BTreeMap<Flight, oneshot::Sender<Result<LogIndex, Refusal>>>,
    /// While set, the driver does not report entries as applied.
    is_stuck: bool,
    disk: PhantomData<D>,
}

impl<D: world::Disk> App for Words<D> {
    type Disk = D;

    fn start(me: ServerId, disk: &D) -> (Self, Mark) {
        let words = Self {
            applied: Vec::new(),
            leads: None,
            proposals: 0,
            waiting: BTreeMap::new(),
            is_stuck: false,
            disk: PhantomData,
        };
        (words, disk.mark(me))
    }

    fn event(&mut self, event: Event, member: &Member<SimRuntime>) {
        match event {
            Event::Committed { at, what } => {
                match what {
                    What::Own(flight, body) => {
                        self.applied.push((at, body));
                        if let Some(waits) = self.waiting.remove(&flight) {
                            let _gone = waits.send(Ok(at));
                        }
                    }
                    What::Body(body) => self.applied.push((at, body)),
                    What::Blank { term, mine } => self.leads = mine.then_some(term),
                    What::Members(_) => {}
                }
                if !self.is_stuck {
                    member.applied(at);
                }
            }
            Event::Refused { flight, why } => {
                if let Some(waits) = self.waiting.remove(&flight) {
                    let _gone = waits.send(Err(why));
                }
            }
            Event::Deposed { term } => {
                assert_eq!(self.leads, Some(term), "deposed without having led");
                self.leads = None;
            }
        }
    }
}

type Answered = oneshot::Receiver<Result<LogIndex, Refusal>>;

fn message(payload: &[u8]) -> EntryBody {
    let mut batch = BatchBuilder::default();
    let record = NewRecord {
        seq: Seq(1),
        subject: b"orders",
        payload,
        ..NewRecord::default()
    };
    assert!(batch.push(&record));
    EntryBody::Messages(batch.finish())
}

impl<D: world::Disk> World<Words<D>> {
    /// Proposes a message through `id`, if it leads.
    fn publish(&self, id: ServerId, payload: &[u8]) -> Option<Answered> {
        self.with(id, |words, member| {
            let (sender, receiver) = oneshot::channel();
            words.proposals += 1;
            let flight = Flight(words.proposals);
            words.waiting.insert(flight, sender);
            member.propose(words.leads?, message(payload), flight);
            Some(receiver)
        })?
    }

    /// Publishes through the leader, retrying until the entry is committed.
    async fn publish_until_taken(&self, payload: &[u8]) -> LogIndex {
        loop {
            let leader = self.leader().await;
            if let Some(answer) = self.publish(leader, payload)
                && let Ok(Ok(Ok(at))) = SimRuntime::timeout(ms(1000), answer).await
            {
                return at;
            }
            pass(ms(10)).await;
        }
    }

    fn applied(&self, id: ServerId) -> Vec<(LogIndex, EntryBody)> {
        self.with(id, |words, _| words.applied.clone())
            .unwrap_or_default()
    }

    /// Waits until all servers have applied the same entries, and returns those.
    async fn agreed(&self) -> Vec<(LogIndex, EntryBody)> {
        let last = self.publish_until_taken(b"last").await;
        let has_last = |id| self.applied(id).iter().any(|(at, _)| *at == last);
        self.until("all apply the last entry", || ALL.into_iter().all(has_last))
            .await;
        let upto = |id| -> Vec<_> {
            let applied = self.applied(id).into_iter();
            applied.filter(|(at, _)| *at <= last).collect()
        };
        let first = upto(1);
        assert_eq!(first, upto(2));
        assert_eq!(first, upto(3));
        first
    }
}

#[test]
fn a_publish_outlives_its_leader() {
    SimRuntime::with_seed(1).block_on(async {
        let world = World::<Words>::form(&ALL).await;
        let first = world.publish_until_taken(b"one").await;
        let leader = world.leader().await;
        world.power_cut(leader).await;
        let from = world::now();
        let second = world.publish_until_taken(b"two").await;
        assert!(world::now() - from < ms(2000), "took {:?}", world::now() - from);
        assert_ne!(world.leader().await, leader);
        world.start(leader).await;
        let agreed = world.agreed().await;
        let kept: Vec<_> = agreed.iter().take(2).cloned().collect();
        assert_eq!(kept, [(first, message(b"one")), (second, message(b"two"))]);
    });
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    let run = |seed| {
        let mut runtime = SimRuntime::with_seed(seed);
        runtime.record_trace(true);
        runtime.block_on(async {
            let world = World::<Words>::form(&ALL).await;
            world.publish_until_taken(b"one").await;
            world.power_cut(world.leader().await).await;
            world.publish_until_taken(b"two").await;
        });
        let trace = runtime.take_trace();
        let mut hasher = DefaultHasher::new();
        trace.hash(&mut hasher);
        (trace.len(), hasher.finish())
    };
    assert_eq!(run(7), run(7));
    assert_ne!(run(7), run(8));
}

#[test]
fn a_group_grows_and_shrinks() {
    SimRuntime::with_seed(1).block_on(async {
        let world = World::<Words>::form(&[1]).await;
        world.publish_until_taken(b"alone").await;
        let member = world.member(1).unwrap();
        member.change(&Members::voting(ALL)).await.unwrap();
        assert_eq!(member.status().members, Members::voting(ALL));
        world.agreed().await;
        world.power_cut(3).await;
        world.publish_until_taken(b"without one").await;
        world.start(3).await;
        member.change(&Members::voting([1])).await.unwrap();
        assert_eq!(member.status().members, Members::voting([1]));
        world.power_cut(2).await;
        world.power_cut(3).await;
        world.publish_until_taken(b"alone again").await;
    });
}

#[test]
fn a_quiet_group_of_distant_servers_takes_the_first_proposal() {
    for round_trip in [120, 200, 300] {
        SimRuntime::with_seed(1).block_on(async move {
            let world = World::<Words>::new(ALL, false);
            world.set_distance(ms(round_trip / 2));
            world.form_with(&ALL).await;
            pass(ms(10_000)).await;
            let answer = world.publish(world.leader().await, b"far").unwrap();
            let answer = answer.await.unwrap();
            assert!(answer.is_ok(), "{round_trip} ms: {answer:?}");
        });
    }
}

#[test]
fn a_quiet_group_lets_a_member_go() {
    SimRuntime::with_seed(1).block_on(async {
        let world = World::<Words>::form(&ALL).await;
        world.agreed().await;
        pass(ms(10_000)).await;
        let leader = world.leader().await;
        let rest = Members::voting(ALL.into_iter().filter(|id| *id != 1 + leader % 3));
        world.member(leader).unwrap().change(&rest).await.unwrap();
    });
}

#[test]
fn servers_that_do_not_answer_get_no_vote_that_the_group_would_need() {
    SimRuntime::with_seed(1).block_on(async {
        let world = World::<Words>::form(&[1]).await;
        world.publish_until_taken(b"alone").await;
        let member = world.member(1).unwrap();
        world.isolate(2);
        let change = member.change(&Members::voting([1, 2])).await;
        assert!(matches!(change, Err(ChangeError::Behind(2))), "{change:?}");
        world.publish_until_taken(b"still alone").await;
        member.change(&Members::voting(ALL)).await.unwrap();
        world.publish_until_taken(b"two of three").await;
        world.heal();
        world.agreed().await;
    });
}

#[test]
fn a_group_under_load_grows_and_shrinks() {
    SimRuntime::with_seed(1).block_on(async {
        let world = World::<Words>::form(&[1]).await;
        let member = world.member(1).unwrap();
        let (busy, taken) = (world.clone(), Arc::new(AtomicU64::new(0)));
        let counted = Arc::clone(&taken);
        drop(SimRuntime::spawn(async move {
            loop {
                if let Some(answer) = busy.publish(1, b"busy")
                    && let Ok(Ok(Ok(_))) = SimRuntime::timeout(ms(1000), answer).await
                {
                    counted.fetch_add(1, Ordering::Relaxed);
                }
                pass(Duration::from_micros(100)).await;
            }
        }));
        for members in [Members::voting(ALL), Members::voting([1])] {
            let before = taken.load(Ordering::Relaxed);
            let changed = SimRuntime::timeout(ms(10_000), member.change(&members)).await;
            changed.expect("the members change in time").unwrap();
            assert_eq!(member.status().members, members);
            world
                .until("publishing continues", || {
                    taken.load(Ordering::Relaxed) > before + 100
                })
                .await;
        }
    });
}

#[test]
fn only_leaders_change_members_or_hand_over() {
    SimRuntime::with_seed(1).block_on(async {
        let world = World::<Words>::form(&ALL).await;
        world.publish_until_taken(b"one").await;
        let leader = world.leader().await;
        let follower = world.member(1 + leader % 3).unwrap();
        let change = follower.change(&Members::voting([1])).await;
        assert!(matches!(change, Err(ChangeError::NotLeading)));
        assert!(matches!(
            follower.transfer(leader).await,
            Err(ChangeError::NotLeading)
        ));
    });
}

#[test]
fn leadership_is_handed_to_a_member_that_has_everything() {
    SimRuntime::with_seed(1).block_on(async {
        let world = World::<Words>::form(&ALL).await;
        world.agreed().await;
        let leader = world.leader().await;
        let (next, other) = (1 + leader % 3, 1 + (leader + 1) % 3);
        world.isolate(other);
        world.publish_until_taken(b"one").await;
        let behind = world.member(leader).unwrap().transfer(other).await;
        assert!(matches!(behind, Err(ChangeError::Behind(id)) if id == other));
        world.heal();
        world.agreed().await;
        pass(ms(50)).await;
        world.member(leader).unwrap().transfer(next).await.unwrap();
        let leads = |id| world.with(id, |words, _| words.leads).flatten().is_some();
        world
            .until("the next leads", || leads(next) && !leads(leader))
            .await;
        world.agreed().await;
    });
}
