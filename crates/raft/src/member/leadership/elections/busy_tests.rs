//! Elections on a busy server with many groups.

use super::*;
use crate::member::Members;

const fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

fn leaderless() -> Status {
    Status {
        term: 3,
        members: Members::voting([1, 2, 3]),
        ..Status::default()
    }
}

/// The liveness of three servers, all last seen at `at`. None claims the leadership.
fn all_alive(at: Duration) -> BTreeMap<ServerId, Liveness> {
    let liveness = Liveness {
        at,
        incarnation: 1,
        ..Liveness::default()
    };
    BTreeMap::from([(1, liveness), (2, liveness), (3, liveness)])
}

#[test]
fn slow_rounds_do_not_count_as_a_pause() {
    let status = Status {
        leader: Some(1),
        leads: true,
        serves: true,
        ..leaderless()
    };
    let mut elections = Elections::new(1, 0);
    let mut steps_down = |skipped: &[u64], now: u64| {
        for at in skipped {
            elections.skip_round(ms(*at));
        }
        elections.decide(ms(now), &status, &all_alive(ms(now)), 0) == Some(ElectionAction::StepDown)
    };
    assert!(!steps_down(&[], 0));
    assert!(!steps_down(&[200, 400, 600, 800], 1000));
    assert!(
        steps_down(&[1050, 1800, 1850, 1900], 1950),
        "the process was paused between two rounds"
    );
}

/// Returns the times between `from` and `to` at which the member starts an election, in milliseconds.
fn election_times(elections: &mut Elections, status: &Status, from: u64, to: u64) -> Vec<u64> {
    let rounds = (from..to).step_by(50);
    rounds
        .filter(|now| {
            elections
                .decide(ms(*now), status, &all_alive(ms(*now)), 0)
                .is_some()
        })
        .collect()
}

#[test]
fn failed_elections_back_off() {
    let times = election_times(&mut Elections::new(1, 0), &leaderless(), 0, 5000);
    assert_eq!(times, [0, 400, 800, 1600, 3200, 4800]);
}

#[test]
fn elections_without_a_quorum_are_exempt_from_limit_and_backoff() {
    let mut elections = Elections::new(1, 0);
    elections.set_campaigns(CAMPAIGNS_MAX);
    for now in (0..4000).step_by(400) {
        let action = elections.decide(ms(now), &leaderless(), &BTreeMap::new(), 0);
        assert_eq!(action, Some(ElectionAction::Elect { pre: true }));
        assert!(!elections.is_campaigning());
    }
}

#[test]
fn first_attempts_respect_the_limit_and_keep_their_order() {
    for (me, first) in [(1, 1000), (2, 1100), (3, 1250)] {
        let mut elections = Elections::new(me, 0);
        elections.set_campaigns(CAMPAIGNS_MAX);
        assert!(election_times(&mut elections, &leaderless(), 0, 1000).is_empty());
        elections.set_campaigns(0);
        assert_eq!(election_times(&mut elections, &leaderless(), 1000, 1300), [first]);
        assert!(elections.is_campaigning());
    }
}

#[test]
fn a_new_term_postpones_the_next_election() {
    let (mut elections, mut status) = (Elections::new(1, 0), leaderless());
    assert_eq!(election_times(&mut elections, &status, 0, 300), [0]);
    status.term += 1;
    assert_eq!(election_times(&mut elections, &status, 300, 800), [700]);
}
