//! Runs of a few seeds. `cargo xtask sim` runs many, with optimisation.

use natterjack_sim::{Coverage, Mix, Pace, run, run_at, run_in};

#[test]
fn the_same_seed_gives_the_same_trace() {
    let (one, again, other) = (run(7, true), run(7, true), run(8, true));
    assert_eq!(one, again);
    assert_eq!((&one.violation, &other.violation), (&None, &None));
    assert!(other.published > 100, "{} messages", other.published);
    assert_ne!(one.fingerprint, other.fingerprint);
}

#[test]
fn ordered_consumers_keep_their_order() {
    let report = run(194, false);
    assert_eq!(report.violation, None);
    assert!(report.acknowledged > 100, "{} acks", report.acknowledged);
}

#[test]
fn tiered_streams_lose_nothing() {
    let mut total = Coverage::default();
    for seed in 0..24 {
        let report = run_in(Mix::Tier, seed, Pace::Steady, false);
        assert_eq!(report.violation, None, "seed {seed}");
        total += report.tier;
    }
    let counts = [
        total.merges,
        total.rewrites,
        total.cold_reads,
        total.removals,
        total.restores,
    ];
    assert!(!counts.contains(&0), "{total:?}");
}

#[test]
fn a_run_with_a_restore_is_repeatable() {
    let one = run_in(Mix::Tier, 1, Pace::Steady, true);
    assert_eq!(one.tier.restores, 1);
    assert_eq!(one, run_in(Mix::Tier, 1, Pace::Steady, true));
}

#[test]
fn each_probe_passes() {
    for seed in 0..34 {
        let report = run_in(Mix::Probes, seed, Pace::Steady, false);
        assert_eq!(report.violation, None, "seed {seed}");
    }
}

/// A message is erased while a snapshot with it is being sent.
#[test]
fn an_erase_during_a_snapshot_leaves_equal_replicas() {
    assert_eq!(run(785, false).violation, None);
}

/// A disk is restored from a backup of the time when it had the only voter of a stream that was then scaled up.
#[test]
fn a_restored_sole_voter_does_not_lead() {
    for seed in [1069, 1787] {
        assert_eq!(run(seed, false).violation, None, "seed {seed}");
    }
}

#[test]
fn operator_actions_under_steady_load_lose_nothing() {
    for seed in [41, 62] {
        assert_eq!(run_at(seed, Pace::Steady, false).violation, None, "seed {seed}");
    }
}

/// The only two disks with a new leader's blank entry are wiped. The third has every message.
#[test]
fn a_destroyed_blank_entry_loses_no_message() {
    let report = run(3672, false);
    assert_eq!((report.violation, report.forfeited), (None, 0));
}

/// One replica reads a stale block, and no client reads those messages again.
#[test]
fn damage_that_only_the_daily_check_finds_is_repaired() {
    assert_eq!(run(4548, false).violation, None);
}

/// A wrong URL leads to an old copy of the bucket that has every piece, and a head of a writer that the log has forgotten.
#[test]
#[ignore = "slow"]
fn an_old_copy_with_all_pieces_fences_no_stream() {
    assert_eq!(run(3314, false).violation, None);
}

/// A stream's new server is removed while its old one, the only other that fits, is being removed too.
#[test]
#[ignore = "slow"]
fn a_removal_gives_up_if_a_stream_has_nowhere_to_go() {
    assert_eq!(run(4086, false).violation, None);
}

/// A follower has applied entries that it could not sync, and the leader has purged them.
#[test]
#[ignore = "slow"]
fn a_failed_disk_does_not_confirm_a_checkpoint() {
    assert_eq!(run(8576, false).violation, None);
}

/// A member of a consumer's group restarts from a summary, and so has the longest log but no vote.
#[test]
#[ignore = "slow"]
fn a_consumer_group_elects_a_member_that_has_only_a_summary() {
    assert_eq!(run(8924, false).violation, None);
}

/// Two servers survive. One has missed that the other joined, and has the shorter meta log.
#[test]
#[ignore = "slow"]
fn a_rescue_keeps_a_survivor_that_has_just_joined() {
    assert_eq!(run(9410, false).violation, None);
}
