//! Seeds with servers that stay away for seconds. They have a process of their own, since that counts for all runs in it.

use natterjack_sim::{Pace, allow_absences, run_at};

#[test]
fn frequent_snapshots_lose_nothing() {
    allow_absences();
    assert_eq!(run_at(16, Pace::Steady, false).violation, None);
}
