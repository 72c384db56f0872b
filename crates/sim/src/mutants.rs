//! Mutants: deliberate bugs, enabled one at a time to verify that the checks detect them. Some are in the simulated
//! environment. The others are in production code, where they are compiled only for simulations.

use std::cell::Cell;

/// A deliberate bug.
#[derive(Debug, Clone, Copy)]
pub struct Mutant {
    /// The name to pass to `--mutant`.
    pub name: &'static str,
    /// A description of the bug.
    pub what: &'static str,
    /// The number of seeds within which the bug is detected, or `None` if no seed has detected it yet.
    pub seeds: Option<u64>,
}

const fn noticed(name: &'static str, seeds: u64, what: &'static str) -> Mutant {
    let seeds = Some(seeds);
    Mutant { name, what, seeds }
}

const fn unnoticed(name: &'static str, what: &'static str) -> Mutant {
    let seeds = None;
    Mutant { name, what, seeds }
}

/// All mutants.
pub const MUTANTS: &[Mutant] = &[
    noticed(
        "append-unsynced",
        150,
        "a member acknowledges an entry before it is synced",
    ),
    noticed("vote-unsynced", 100, "a member grants a vote before it is synced"),
    noticed(
        "journal-unsynced",
        50,
        "the journal is written but not synced",
    ),
    noticed(
        "files-unsynced",
        100,
        "a file replaces another before its content is synced",
    ),
    noticed(
        "leader-restored",
        50,
        "a restarted leader resumes without an election",
    ),
    noticed(
        "log-unaligned",
        100,
        "a log that ends before the checkpoint is kept",
    ),
    noticed("leads-by-term", 50, "a member leads after any leader's blank entry"),
    noticed(
        "mark-ahead",
        450,
        "a checkpoint claims entries that are not applied",
    ),
    noticed("conflict-unheard", 50, "a leader treats a conflict as success"),
    noticed(
        "own-dropped",
        50,
        "a deposed leader does not apply its own entries",
    ),
    noticed(
        "copied-ids-ahead",
        100,
        "a replica that installed a snapshot forgets message ids",
    ),
    noticed(
        "lost-ids-kept",
        500,
        "a leader that lost a message still reports it as a duplicate",
    ),
    noticed("ids-unnoted", 50, "followers record no message ids"),
    noticed(
        "ack-told-early",
        50,
        "an acknowledgement is confirmed before a quorum has it",
    ),
    noticed("consumers-forgotten", 50, "a new leader knows no consumers"),
    noticed(
        "removed-unlogged",
        50,
        "a leader removes messages without an entry",
    ),
    noticed("deletes-ignored", 50, "followers do not apply purges and deletes"),
    noticed(
        "finished-kept",
        50,
        "followers keep messages that consumers have acknowledged",
    ),
    noticed("acks-ignored", 50, "followers do not apply acknowledgements"),
    noticed("duplicates-stored", 50, "a leader does not check message ids"),
    noticed(
        "cluster-id-ignored",
        300,
        "servers of different bootstraps accept each other's entries",
    ),
    noticed(
        "origin-forgotten",
        300,
        "only a stream's assigned servers are asked for a copy, as after the removal of a move's target",
    ),
    noticed(
        "never-refilled",
        50,
        "a stream with too few replicas gets none on a later server",
    ),
    noticed(
        "every-import-seeds",
        100,
        "each imported copy of a stream seeds its group",
    ),
    noticed(
        "first-import-wins",
        100,
        "the first imported copy of a stream is taken, however short",
    ),
    noticed(
        "absent-awaited",
        300,
        "the log is kept for an absent member without a limit",
    ),
    noticed(
        "plain-servers-awaited",
        100,
        "the bootstrap waits for servers without JetStream",
    ),
    noticed(
        "five-voters",
        50,
        "only the five servers with the lowest ids vote in the meta group",
    ),
    noticed(
        "never-promoted",
        100,
        "a stream whose lost servers were removed stays without a quorum",
    ),
    noticed(
        "dropped-early",
        100,
        "a replica is deleted as soon as it is no longer assigned",
    ),
    noticed(
        "unknown-deleted",
        300,
        "a returning server deletes its copy of a stream that was recreated",
    ),
    noticed(
        "empty-trusted",
        300,
        "a server with a new disk treats its empty replicas as new",
    ),
    noticed(
        "removed-uninformed",
        300,
        "a removed server does not learn where its streams go",
    ),
    noticed(
        "placement-unreplicated",
        50,
        "followers of the meta group do not apply moves",
    ),
    noticed(
        "meta-snapshot-ignored",
        100,
        "a server keeps its meta state when it installs a snapshot",
    ),
    noticed(
        "report-unawaited",
        100,
        "a follower confirms acknowledgements before its report is logged",
    ),
    noticed(
        "former-server-confirms",
        300,
        "a follower confirms acknowledgements of a consumer that was taken from it",
    ),
    noticed(
        "group-changes-ignored",
        100,
        "followers in a consumer's own group do not apply acknowledgements",
    ),
    noticed(
        "group-unsealed",
        300,
        "a consumer's own group ends without handing its last acknowledgements over",
    ),
    // `tests/leaving.rs` of `natterjack-store` covers this one.
    unnoticed("damage-uncounted", "damaged messages leave with 0 bytes"),
    // None of the first dozen seeds detects these mutants, nor for some of them the first 60. Tests of
    // `natterjack-raft` cover `epochs-mixed`, `vote-apart`, `doubts-ignored` and `raft-purges`.
    unnoticed("epochs-mixed", "an abandoned replica joins the promoted one"),
    unnoticed(
        "vote-apart",
        "votes are durable before earlier appends",
    ),
    unnoticed("heads-let-go", "a journal file with the only copy of a vote is removed"),
    unnoticed(
        "newest-forgotten",
        "a server that lost the newest file of its journal does not notice; seen with `--absences`",
    ),
    unnoticed("raft-purges", "openraft purges by its own policy as well"),
    unnoticed("doubts-ignored", "a member that has lost data votes immediately"),
    unnoticed(
        "deposed-unheard",
        "a leader that votes for another keeps leading",
    ),
    unnoticed(
        "void-applied",
        "messages are applied although messages with earlier sequences are missing",
    ),
    unnoticed(
        "copy-untrimmed",
        "a replica that installed a snapshot keeps deleted messages",
    ),
    unnoticed(
        "copy-unsaved",
        "a replica rejoins before its installed snapshot is durable",
    ),
    unnoticed(
        "commands-early",
        "a command does not wait for the messages it depends on",
    ),
];

thread_local! {
    static MADE: Cell<Option<&'static str>> = const { Cell::new(None) };
}

/// Enables `mutant` on this thread, and disables any other.
pub fn make(mutant: Option<&Mutant>) {
    let name = mutant.map(|mutant| mutant.name);
    MADE.set(name);
    #[cfg(sim)]
    natterjack_store::seeded::make(name);
}

/// Whether the mutant `name` is enabled.
pub(crate) fn has(name: &str) -> bool {
    MADE.get() == Some(name)
}
