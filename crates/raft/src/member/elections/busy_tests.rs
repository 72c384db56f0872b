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
fn heard(at: Duration) -> BTreeMap<ServerId, Heard> {
    let heard = Heard {
        at,
        incarnation: 1,
        ..Heard::default()
    };
    BTreeMap::from([(1, heard), (2, heard), (3, heard)])
}

#[test]
fn slow_rounds_are_no_suspension() {
    let status = Status {
        leader: Some(1),
        leads: true,
        serves: true,
        ..leaderless()
    };
    let mut elections = Elections::new(1, 0);
    let mut steps_down = |passed: &[u64], now: u64| {
        for at in passed {
            elections.pass(ms(*at));
        }
        elections.decide(ms(now), &status, &heard(ms(now)), 0) == Some(Act::StepDown)
    };
    assert!(!steps_down(&[], 0));
    assert!(!steps_down(&[200, 400, 600, 800], 1000));
    assert!(
        steps_down(&[1050, 1800, 1850, 1900], 1950),
        "the process was paused between two rounds"
    );
}

/// Returns the times between `from` and `to` at which the member starts an election, in milliseconds.
fn elects(elections: &mut Elections, status: &Status, from: u64, to: u64) -> Vec<u64> {
    let rounds = (from..to).step_by(50);
    rounds
        .filter(|now| elections.decide(ms(*now), status, &heard(ms(*now)), 0).is_some())
        .collect()
}

#[test]
fn lost_elections_are_repeated_ever_later() {
    let times = elects(&mut Elections::new(1, 0), &leaderless(), 0, 5000);
    assert_eq!(times, [0, 400, 800, 1600, 3200, 4800]);
}

#[test]
fn elections_without_a_quorum_neither_wait_nor_take_room() {
    let mut elections = Elections::new(1, 0);
    elections.set_campaigns(CAMPAIGNS_MAX);
    for now in (0..4000).step_by(400) {
        let act = elections.decide(ms(now), &leaderless(), &BTreeMap::new(), 0);
        assert_eq!(act, Some(Act::Elect { pre: true }));
        assert!(!elections.is_campaigning());
    }
}

#[test]
fn first_elections_wait_for_room_and_keep_their_order() {
    for (me, first) in [(1, 1000), (2, 1100), (3, 1250)] {
        let mut elections = Elections::new(me, 0);
        elections.set_campaigns(CAMPAIGNS_MAX);
        assert!(elects(&mut elections, &leaderless(), 0, 1000).is_empty());
        elections.set_campaigns(0);
        assert_eq!(elects(&mut elections, &leaderless(), 1000, 1300), [first]);
        assert!(elections.is_campaigning());
    }
}

#[test]
fn a_new_term_puts_the_next_election_off() {
    let (mut elections, mut status) = (Elections::new(1, 0), leaderless());
    assert_eq!(elects(&mut elections, &status, 0, 300), [0]);
    status.term += 1;
    assert_eq!(elects(&mut elections, &status, 300, 800), [700]);
}
