//! Mutants: deliberate bugs, enabled one at a time to verify that the checks detect them. Some are in the simulated
//! environment. The others are in production code, where they are compiled only for simulations.

mod probed;

use std::cell::Cell;

use crate::{Drill, Mix};

/// A deliberate bug.
#[derive(Debug, Clone, Copy)]
pub struct Mutant {
    /// The name to pass to `--mutant`.
    pub name: &'static str,
    /// A description of the bug.
    pub description: &'static str,
    /// The number of seeds within which the bug is detected.
    pub seeds: u64,
    /// The drill that exposes the bug. Only seeds with that drill are run.
    pub drill: Option<Drill>,
    /// The seeds that are run.
    pub mix: Mix,
}

const fn detected(name: &'static str, seeds: u64, description: &'static str) -> Mutant {
    Mutant {
        name,
        description,
        seeds,
        drill: None,
        mix: Mix::Untiered,
    }
}

const fn tiered(name: &'static str, seeds: u64, description: &'static str) -> Mutant {
    Mutant {
        mix: Mix::Tier,
        ..detected(name, seeds, description)
    }
}

const fn keyed(name: &'static str, seeds: u64, description: &'static str) -> Mutant {
    Mutant {
        mix: Mix::Keys,
        ..detected(name, seeds, description)
    }
}

const fn drilled(name: &'static str, drill: Drill, description: &'static str) -> Mutant {
    Mutant {
        name,
        description,
        seeds: 20,
        drill: Some(drill),
        mix: Mix::Untiered,
    }
}

/// All mutants.
pub fn all() -> impl Iterator<Item = &'static Mutant> {
    MUTANTS.iter().chain(probed::MUTANTS)
}

/// The mutants that runs with faults detect.
const MUTANTS: &[Mutant] = &[
    detected(
        "append-unsynced",
        150,
        "a member acknowledges an entry before it is synced",
    ),
    detected(
        "tail-unsynced",
        50,
        "a follower acknowledges an entry of its log tail before it is synced",
    ),
    detected(
        "tail-unmatched",
        100,
        "a follower stores entries in its log tail that do not continue its log",
    ),
    detected("vote-unsynced", 100, "a member grants a vote before it is synced"),
    detected("journal-unsynced", 50, "the journal is written but not synced"),
    detected(
        "files-unsynced",
        100,
        "a file replaces another before its content is synced",
    ),
    detected(
        "log-unaligned",
        100,
        "a log that ends before the checkpoint is kept",
    ),
    detected(
        "leads-by-term",
        50,
        "a member leads after any leader's blank entry",
    ),
    detected(
        "mark-ahead",
        450,
        "a checkpoint claims entries that are not applied",
    ),
    detected("conflict-unheard", 50, "a leader treats a conflict as success"),
    detected(
        "own-dropped",
        50,
        "a deposed leader does not apply its own entries",
    ),
    detected(
        "copied-ids-ahead",
        100,
        "a replica that installed a snapshot forgets message ids",
    ),
    detected("ids-unnoted", 50, "followers record no message ids"),
    detected(
        "ack-told-early",
        50,
        "an acknowledgement is confirmed before a quorum has it",
    ),
    detected("consumers-forgotten", 50, "a new leader knows no consumers"),
    detected(
        "removed-unlogged",
        50,
        "a leader removes messages without an entry",
    ),
    detected("deletes-ignored", 50, "followers do not apply purges and deletes"),
    detected(
        "finished-kept",
        50,
        "followers keep messages that consumers have acknowledged",
    ),
    detected("acks-ignored", 50, "followers do not apply acknowledgements"),
    detected("duplicates-stored", 50, "a leader does not check message ids"),
    detected(
        "cluster-id-ignored",
        300,
        "servers of different bootstraps accept each other's entries",
    ),
    detected(
        "origin-forgotten",
        300,
        "only a stream's assigned servers are asked for a copy, as after the removal of a move's target",
    ),
    detected(
        "never-refilled",
        50,
        "a stream with too few replicas gets none on a later server",
    ),
    detected(
        "every-import-seeds",
        100,
        "each imported copy of a stream seeds its group",
    ),
    detected(
        "first-import-wins",
        100,
        "the first imported copy of a stream is taken, however short",
    ),
    detected(
        "absent-awaited",
        300,
        "the log is kept for an absent member without a limit",
    ),
    detected(
        "plain-servers-awaited",
        100,
        "the bootstrap waits for servers without JetStream",
    ),
    detected(
        "five-voters",
        50,
        "only the five servers with the lowest ids vote in the meta group",
    ),
    detected(
        "never-promoted",
        100,
        "a stream whose lost servers were removed stays without a quorum",
    ),
    detected(
        "dropped-early",
        100,
        "a replica is deleted as soon as it is no longer assigned",
    ),
    detected(
        "unknown-deleted",
        300,
        "a returning server deletes its copy of a stream that was recreated",
    ),
    detected(
        "empty-trusted",
        300,
        "a server with a new disk treats its empty replicas as new",
    ),
    detected(
        "removed-uninformed",
        300,
        "a removed server does not learn where its streams go",
    ),
    detected(
        "removed-rejoins",
        300,
        "a new meta leader adds a server that was just removed",
    ),
    detected(
        "placement-unreplicated",
        50,
        "followers of the meta group do not apply moves",
    ),
    detected(
        "meta-snapshot-ignored",
        100,
        "a server keeps its meta state when it installs a snapshot",
    ),
    detected(
        "report-unawaited",
        100,
        "a follower confirms acknowledgements before its report is logged",
    ),
    detected(
        "former-server-confirms",
        300,
        "a follower confirms acknowledgements of a consumer that was taken from it",
    ),
    detected(
        "group-changes-ignored",
        100,
        "followers in a consumer's own group do not apply acknowledgements",
    ),
    detected(
        "group-unsealed",
        300,
        "a consumer's own group ends without handing its last acknowledgements over",
    ),
    detected(
        "deposed-unheard",
        50,
        "a leader that votes for another keeps leading",
    ),
    drilled(
        "doubts-ignored",
        Drill::LostDisk,
        "a member that has lost data votes immediately",
    ),
    drilled(
        "newest-forgotten",
        Drill::LostJournalFile,
        "a server that lost the newest file of its journal does not notice",
    ),
    drilled(
        "tail-unknown",
        Drill::LostLeader,
        "a member does not pass its log tail to openraft before it votes or campaigns",
    ),
    drilled(
        "vote-apart",
        Drill::SlowFollowers,
        "votes are durable before earlier appends",
    ),
    drilled(
        "void-applied",
        Drill::Refusal,
        "messages are applied although messages with earlier sequences are missing",
    ),
    drilled(
        "commands-early",
        Drill::Refusal,
        "a command does not wait for the messages it depends on",
    ),
    drilled(
        "copy-untrimmed",
        Drill::Snapshot,
        "a replica that installed a snapshot keeps deleted messages",
    ),
    drilled(
        "copy-unsaved",
        Drill::Snapshot,
        "a replica rejoins before its installed snapshot is durable",
    ),
    drilled(
        "damage-uncounted",
        Drill::DamagedDeletion,
        "damaged messages leave with 0 bytes",
    ),
    drilled(
        "damaged-log-dropped",
        Drill::DamagedLogs,
        "a damaged log is cut back to its checkpoint",
    ),
    drilled(
        "unreadable-is-missing",
        Drill::Unreadable,
        "a file that cannot be opened counts as gone",
    ),
    drilled(
        "open-unrepeatable",
        Drill::Unreadable,
        "a group that has failed to open cannot be opened again",
    ),
    drilled(
        "divergence-ignored",
        Drill::ForgottenEntries,
        "a replica takes a leader's entries for the other ones that it has applied",
    ),
    drilled(
        "empty-cluster-kept",
        Drill::NewDisks,
        "a new cluster without streams shuts out the servers with the data",
    ),
    detected(
        "delivery-uncommitted",
        50,
        "a message is delivered before the log has the delivery",
    ),
    detected(
        "removal-unawaited",
        100,
        "a running server is removed before its streams have moved",
    ),
    detected(
        "late-answers-count",
        400,
        "a nak or term for an earlier delivery counts for the latest one",
    ),
    detected(
        "buffer-time-counts",
        400,
        "the ack wait runs while a delivery lies in a healthy worker's buffer",
    ),
    detected(
        "superseded-unlocked",
        400,
        "a key moves on while a worker holds a delivery of its removed or acknowledged message",
    ),
    drilled(
        "epochs-mixed",
        Drill::Rescue,
        "an abandoned replica joins the promoted one",
    ),
    tiered(
        "cold-deleted",
        100,
        "a consumer takes an offloaded message for deleted",
    ),
    tiered(
        "cold-end",
        100,
        "a consumer takes an offloaded message for the end of the stream",
    ),
    tiered(
        "tier-unfenced",
        100,
        "a writer replaces a head that its log does not know",
    ),
    tiered(
        "tier-stale-writer",
        1000,
        "the entries of an earlier writer still apply",
    ),
    tiered(
        "tier-deleted-early",
        100,
        "a replaced piece is deleted before a head without it is written",
    ),
    tiered(
        "tier-erase-kept",
        100,
        "a piece with an erased message is not rewritten",
    ),
    tiered(
        "tier-erase-missed",
        1000,
        "a message that is erased during its upload stays in the bucket",
    ),
    tiered(
        "tier-unswept",
        100,
        "pieces that no manifest lists are not deleted",
    ),
    tiered(
        "tier-retired-early",
        500,
        "a stream that leaves its tier does not wait for uploads that have timed out",
    ),
    tiered(
        "tier-unsaved-offloaded",
        1000,
        "messages after the recovery point are offloaded",
    ),
    tiered(
        "tier-old-copy-retired",
        300,
        "a stream that leaves its tier deletes an old copy of the bucket instead",
    ),
    tiered(
        "tier-wrong-url-written",
        100,
        "a stream starts over in an empty bucket by itself",
    ),
    tiered(
        "tier-stale-head-used",
        500,
        "a stream goes on in an old copy of its bucket",
    ),
    tiered(
        "tier-policy-followed",
        200,
        "a policy that names another tier makes a stream leave its own",
    ),
    tiered(
        "tier-quota-stuck",
        200,
        "a stream at its quota keeps the pieces of purged messages",
    ),
    tiered(
        "tier-tail-kept",
        100,
        "the segment with the offload boundary is never rewritten",
    ),
    tiered(
        "tier-stubs-overcounted",
        100,
        "the storage limits count stubs with more than their size",
    ),
    tiered(
        "tier-repair-timeout",
        500,
        "a consumer skips a damaged message while its bucket is unreachable",
    ),
    keyed(
        "read-unconfirmed",
        100,
        "a leader answers reads without asking a quorum",
    ),
    keyed(
        "read-witness-alone",
        200,
        "a leader and one follower take themselves for a quorum",
    ),
    keyed(
        "read-round-reused",
        100,
        "a read is answered from a confirmation that began before it",
    ),
    keyed(
        "read-question-shared",
        200,
        "a read shares a question that was asked before it arrived",
    ),
    keyed(
        "read-unapplied",
        100,
        "a replica answers before it has applied the read index",
    ),
    keyed(
        "read-timeout-answered",
        100,
        "a replica that is cut off answers when a read times out",
    ),
    keyed(
        "watch-unconfirmed",
        100,
        "a watcher starts on a leader that has not asked a quorum",
    ),
    keyed(
        "checkpoint-unsettled",
        200,
        "a single server makes a checkpoint while entries are in flight",
    ),
    keyed(
        "snapshot-chased",
        200,
        "a new replica must reach the leader's last checkpoint, which each erasure moves",
    ),
    drilled(
        "gap-not-proposed",
        Drill::Rescue,
        "a rescued stream continues after the last sequence that it has",
    ),
    detected(
        "recreated-from-one",
        300,
        "a stream that has lost its only replica starts again at sequence 1",
    ),
    detected(
        "unsaved-purged",
        1000,
        "a restarted member purges its log up to the state that it has in memory",
    ),
    keyed(
        "conflict-unconfirmed",
        1000,
        "a deposed leader refuses an update for an old revision",
    ),
];

thread_local! {
    static ENABLED: Cell<Option<&'static str>> = const { Cell::new(None) };
}

/// Enables `mutant` on this thread, and disables any other.
pub fn enable(mutant: Option<&Mutant>) {
    let name = mutant.map(|mutant| mutant.name);
    ENABLED.set(name);
    #[cfg(sim)]
    natterjack_store::seeded::make(name);
}

/// Whether the mutant `name` is enabled.
pub(crate) fn has(name: &str) -> bool {
    ENABLED.get() == Some(name)
}
