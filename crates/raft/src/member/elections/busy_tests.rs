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

/// All servers, heard at `at`; none leads.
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
        "it stood still between two rounds"
    );
}
