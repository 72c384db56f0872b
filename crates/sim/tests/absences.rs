//! Seeds with servers that stay away for seconds. They have a process of their own, since that counts for all runs in it.

use natterjack_sim::{Pace, allow_absences, run_at};

/// A server lost the newest file of its journal with a vote in it, and did not notice.
#[test]
fn a_lost_journal_file_costs_no_vote() {
    allow_absences();
    assert_eq!(run_at(16, Pace::Steady, false).broken, None);
}
