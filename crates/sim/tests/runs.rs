//! Runs of a few seeds. `cargo xtask sim` runs many, with optimisation.

use natterjack_sim::{Pace, run, run_at};

#[test]
fn the_same_seed_gives_the_same_trace() {
    let (one, again, other) = (run(7, true), run(7, true), run(8, true));
    assert_eq!(one, again);
    assert_eq!((&one.broken, &other.broken), (&None, &None));
    assert!(one.published > 100, "{} messages", one.published);
    assert_ne!(one.fingerprint, other.fingerprint);
}

/// A server lost the oldest file of its journal, with the only vote of a member, and did not notice.
#[test]
fn a_lost_oldest_journal_file_is_noticed() {
    assert_eq!(run(60, false).broken, None);
}

/// After a power cut a replica took messages from segments that no checkpoint named, and then removed a rewritten segment
/// with those files.
#[test]
fn power_cuts_alone_damage_no_replica() {
    assert_eq!(run(211, false).broken, None);
}

/// Two servers that a stream was leaving handed its leadership to each other for ever.
#[test]
fn a_move_of_two_replicas_ends() {
    assert_eq!(run(1390, false).broken, None);
}

/// An empty replica elected a member that lacked committed entries: in seed 5930 on a server that the stream had left and
/// came back to, in seed 6007 without asking a server that the stream was leaving.
#[test]
fn an_empty_replica_of_a_moved_stream_elects_no_member_that_lags() {
    for seed in [5930, 6007] {
        assert_eq!(run(seed, false).broken, None, "seed {seed}");
    }
}

/// A server whose journal had failed a sync started its members anew, and they told the leader that they had entries which
/// were in memory only. With the leader gone, acknowledged messages were gone too.
#[test]
fn members_take_no_part_after_a_failed_sync() {
    for seed in [41, 62] {
        assert_eq!(run_at(seed, Pace::Steady, false).broken, None, "seed {seed}");
    }
}
