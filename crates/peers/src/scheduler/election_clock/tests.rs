//! A model of three servers that stall at random, with the real directory and election rules.

use natterjack_raft::member::{ElectionAction, Elections, Members, Status, server_id};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::directory::Directory;
use crate::frames::{Heartbeat, Hello};

const NAMES: [&str; 3] = ["leader", "b", "c"];
const GROUP: u64 = 7;
const TICK: Duration = Duration::from_millis(50);

struct Server {
    clock: ElectionClock,
    directory: Directory,
    elections: Elections,
    status: Status,
    /// Heartbeats in its socket, by sender.
    unread: Vec<usize>,
    sent_at: Duration,
}

struct Cluster {
    servers: Vec<Server>,
    real: Duration,
    /// Whether the servers go by real time instead of the election clock.
    uses_real_time: bool,
    /// The server whose heartbeats claim the group.
    claimant: usize,
}

impl Cluster {
    fn new(uses_real_time: bool) -> Self {
        let server = |(n, name): (usize, &str)| {
            let mut directory = Directory::new(Duration::ZERO);
            for other in NAMES.into_iter().filter(|other| *other != name) {
                let hello = Hello {
                    name: other.to_owned(),
                    incarnation: 1,
                    ..Hello::default()
                };
                directory.on_hello(&hello, Duration::ZERO).unwrap();
            }
            let mut status = Status::default();
            (status.leader, status.leads, status.serves) = (Some(server_id(NAMES[0])), n == 0, n == 0);
            status.members = Members::voting(NAMES.map(server_id));
            Server {
                clock: ElectionClock::default(),
                directory,
                elections: Elections::new(server_id(name), GROUP),
                status,
                unread: Vec::new(),
                sent_at: Duration::ZERO,
            }
        };
        let mut cluster = Self {
            servers: NAMES.into_iter().enumerate().map(server).collect(),
            real: Duration::ZERO,
            uses_real_time,
            claimant: 0,
        };
        assert_eq!(cluster.run(10, |_| true), None);
        cluster
    }

    /// Ticks the running servers. Returns the first action that would change the leader, and after how many ticks.
    fn run(
        &mut self,
        ticks: u32,
        mut is_running: impl FnMut(usize) -> bool,
    ) -> Option<(ElectionAction, u32)> {
        (1..=ticks).find_map(|count| {
            self.real += TICK;
            let action = (0..3).filter(|n| is_running(*n)).find_map(|n| self.tick(n))?;
            Some((action, count))
        })
    }

    /// In the worst order: the scheduler runs before the socket is read.
    fn tick(&mut self, n: usize) -> Option<ElectionAction> {
        let server = &mut self.servers[n];
        let stall = server.clock.tick(self.real);
        let now = if self.uses_real_time {
            self.real
        } else {
            server.clock.now(self.real)
        };
        if stall.is_some() {
            server.elections.on_stall(now);
        }
        let liveness = server.directory.liveness(&server.status.members, GROUP);
        let action = server.elections.decide(now, &server.status, &liveness, 0);
        for from in std::mem::take(&mut server.unread) {
            let leads = Vec::from_iter((from == self.claimant).then_some(GROUP));
            let heartbeat = Heartbeat {
                has_leads: true,
                leads,
                ..Heartbeat::default()
            };
            server
                .directory
                .on_heartbeat(server_id(NAMES[from]), 1, heartbeat, now);
        }
        if self.real >= server.sent_at + crate::HEARTBEAT_INTERVAL {
            server.sent_at = self.real;
            (0..3)
                .filter(|to| *to != n)
                .for_each(|to| self.servers[to].unread.push(n));
        }
        action.filter(|action| *action != ElectionAction::Beat)
    }

    /// For a minute, the last `count` servers stall for up to 3 s between runs of up to half a second. The others are silent.
    fn starve(&mut self, seed: u64, count: usize) -> Option<(ElectionAction, u32)> {
        let (mut random, mut left) = (StdRng::seed_from_u64(seed), [(true, 0); 3]);
        self.run(1200, |n| {
            let (is_running, ticks) = &mut left[n];
            if *ticks == 0 {
                *is_running = !*is_running;
                *ticks = if *is_running {
                    random.random_range(1..10)
                } else {
                    random.random_range(10..60)
                };
            }
            *ticks -= 1;
            *is_running && n >= 3 - count
        })
    }
}

#[test]
fn a_starved_cluster_keeps_its_leader() {
    for seed in 0..200 {
        let mut cluster = Cluster::new(false);
        assert_eq!(cluster.starve(seed, 3), None, "seed {seed}");
        assert_eq!(cluster.run(80, |_| true), None, "seed {seed}");
        assert!(cluster.servers.iter().all(|server| !server.clock.is_overloaded()));
        assert!(
            Cluster::new(true).starve(seed, 3).is_some(),
            "real time would change it"
        );
    }
}

#[test]
fn a_silent_leader_is_replaced_in_time_and_also_during_an_overload() {
    let (action, ticks) = Cluster::new(false).run(100, |n| n > 0).unwrap();
    assert!(
        matches!(action, ElectionAction::Elect { .. }) && ticks <= 25,
        "{action:?} after {ticks}"
    );
    for seed in 0..200 {
        let action = Cluster::new(false).starve(seed, 2);
        assert!(
            matches!(action, Some((ElectionAction::Elect { .. }, _))),
            "seed {seed}"
        );
    }
}

#[test]
fn a_leader_that_was_replaced_during_a_stall_steps_down_at_the_first_heartbeat() {
    let mut cluster = Cluster::new(false);
    (cluster.real, cluster.claimant) = (cluster.real + Duration::from_secs(30), 1);
    cluster.servers[0].unread.push(1);
    assert_eq!(cluster.run(10, |n| n == 0), Some((ElectionAction::StepDown, 2)));
}
