//! The list of all rules. A rule comes before the rules for the problems that it can cause.

use serde::Serialize;

use crate::Problem;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// Messages are refused, lost or not delivered because of the servers.
    Critical,
    Warning,
}

/// What a rule is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Scope {
    Cluster,
    Server,
    Account,
    Stream,
    Consumer,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct Rule {
    /// The label in the metrics, and the heading in the manual.
    pub id: &'static str,
    /// The name of the check in `doctor`.
    pub name: &'static str,
    pub level: Level,
    pub scope: Scope,
    /// The text that follows the subject in a summary, in the singular and in the plural.
    pub predicate: [&'static str; 2],
    pub advice: &'static str,
}

impl Rule {
    pub fn by_id(id: &str) -> Option<&'static Self> {
        ALL.iter().copied().find(|rule| rule.id == id)
    }

    pub fn because(&'static self, cause: impl Into<String>) -> Problem {
        Problem {
            rule: self,
            cause: cause.into(),
        }
    }
}

macro_rules! rules {
    ($($item:ident $id:literal, $name:literal, $level:ident, $scope:ident, $predicate:expr, $advice:literal;)*) => {
        $(pub const $item: &Rule = &Rule {
            id: $id,
            name: $name,
            level: Level::$level,
            scope: Scope::$scope,
            predicate: $predicate,
            advice: $advice,
        };)*
        pub const ALL: &[&Rule] = &[$($item),*];
    };
}

rules! {
    SERVER_OFFLINE "server_offline", "offline servers", Warning, Server,
        ["is offline", "are offline"],
        "Start the server again, or restore its network. Its replicas catch up by themselves.";
    NO_META_LEADER "no_meta_leader", "meta leader", Critical, Cluster,
        ["has no meta leader", "have no meta leader"],
        "Bring a majority of the servers back online, or restore the network between them.";
    SERVER_UNHEALTHY "server_unhealthy", "server health", Warning, Server,
        ["is unhealthy", "are unhealthy"],
        "The server's log has the details.";
    SERVER_STORAGE "server_storage", "server storage", Warning, Server,
        ["is running out of storage", "are running out of storage"],
        "Raise max_file_store or max_memory_store, or move streams to other servers.";
    SERVER_CONNECTIONS "server_connections", "server connections", Warning, Server,
        ["is running out of connections", "are running out of connections"],
        "Raise max_connections, add a server, or find the client that leaks connections.";
    CERTIFICATE_EXPIRY "certificate_expiry", "certificates", Warning, Server,
        ["needs a new certificate", "need new certificates"],
        "Replace the certificate and key files. The server loads them by itself.";
    SLOW_CLIENTS "slow_clients", "slow consumers", Warning, Server,
        ["has slow clients", "have slow clients"],
        "Speed these clients up, or spread their load with a queue group.";
    ACCOUNT_LIMITS "account_limits", "account limits", Warning, Account,
        ["is near a limit", "are near a limit"],
        "Raise the account's limit, or find out what uses it.";
    STREAM_UNAVAILABLE "stream_unavailable", "unavailable streams", Critical, Stream,
        ["is unavailable", "are unavailable"],
        "Nothing is stored or delivered until a majority of the replicas is online.";
    REFUSED_PUBLISHES "refused_publishes", "refused publishes", Critical, Stream,
        ["refuses messages", "refuse messages"],
        "Raise the limit, or delete messages that are no longer needed.";
    DAMAGED_MESSAGES "damaged_messages", "damaged messages", Critical, Stream,
        ["has damaged messages", "have damaged messages"],
        "Check the server's disk and log. Without another replica, only a backup still has these messages. Delete them to accept the loss.";
    DATA_LOST "data_lost", "lost data", Critical, Stream,
        ["has lost data", "have lost data"],
        "Restore it from a backup, or have its publishers send their messages again.";
    TIER_FAILING "tier_failing", "failing tiers", Critical, Stream,
        ["has a failing tier", "have a failing tier"],
        "Check the bucket, its credentials and the tier's key. The server keeps trying; meanwhile the disk fills, and readers of offloaded messages wait.";
    TIER_FENCED "tier_fenced", "fenced streams", Warning, Stream,
        ["is no longer saved to its tier", "are no longer saved to their tier"],
        "Decide which copy counts. To use the bucket's, delete this stream and restore it. To keep this one, set its tier to none and back.";
    TIER_UNSAVED "tier_unsaved", "unsaved streams", Warning, Stream,
        ["is overdue for saving", "are overdue for saving"],
        "Check that the bucket works, and that the network to it keeps up with the publishers. A restore would lack the unsaved changes.";
    TIER_SKIPPED "tier_skipped", "streams that a policy does not save", Warning, Stream,
        ["is not saved by its policy", "are not saved by their policy"],
        "A restore from the tier would lack it. Correct the policy, or back the stream up another way and set its tier to none.";
    TIER_INHERITED "tier_inherited", "unconfirmed takeovers", Warning, Stream,
        ["keeps the objects of another cluster", "keep the objects of another cluster"],
        "Once the cluster that it was restored from is gone for good, run tier restore with --take-over.";
    OFFLINE_REPLICAS "offline_replicas", "offline replicas", Warning, Stream,
        ["has an offline replica", "have an offline replica"],
        "Bring the servers back online.";
    MISSING_REPLICAS "missing_replicas", "missing replicas", Warning, Stream,
        ["lacks a replica", "lack a replica"],
        "Add a server that matches the stream's placement.";
    LAGGING_REPLICAS "lagging_replicas", "lagging replicas", Warning, Stream,
        ["has a lagging replica", "have a lagging replica"],
        "If the lag does not shrink, check that server's disk and network.";
    STREAM_FULL "stream_full", "nearly full streams", Warning, Stream,
        ["is full or nearly full", "are full or nearly full"],
        "Raise its limit, or delete messages that are no longer needed.";
    SOURCE_DISCONNECTED "source_disconnected", "disconnected mirrors and sources", Warning, Stream,
        ["cannot copy from its origin", "cannot copy from an origin"],
        "Check that the origin stream exists and can be reached.";
    SOURCE_LAGGING "source_lagging", "lagging mirrors and sources", Warning, Stream,
        ["is far behind its origin", "are far behind an origin"],
        "If the lag does not shrink, check this stream's limits and the network to the origin.";
    NO_INTEREST "no_interest", "interest streams without consumers", Warning, Stream,
        ["drops every message", "drop every message"],
        "Create the consumers before publishing.";
    OLD_WORK "old_work", "old messages in work queues", Warning, Stream,
        ["has old jobs", "have old jobs"],
        "Check that a consumer covers every subject and that its workers run.";
    CONSUMER_UNAVAILABLE "consumer_unavailable", "unavailable consumers", Critical, Consumer,
        ["is unavailable", "are unavailable"],
        "Nothing is delivered until a majority of the replicas is online.";
    GIVEN_UP "given_up", "messages given up", Warning, Consumer,
        ["has given up messages", "have given up messages"],
        "Find out why its clients fail, then reset it to deliver the messages again. A dead-letter subject would keep them.";
    DEAD_LETTERS "dead_letters", "dead letters", Warning, Consumer,
        ["has new dead letters", "have new dead letters"],
        "Fix the cause, then run consumer redrive.";
    DEAD_LETTERS_STUCK "dead_letters_stuck", "stuck dead letters", Warning, Consumer,
        ["cannot store its dead letters", "cannot store their dead letters"],
        "Check that a stream captures the subject and has room. The server keeps trying.";
    BLOCKED_KEYS "blocked_keys", "blocked keys", Warning, Consumer,
        ["has blocked keys", "have blocked keys"],
        "Fix the cause and run consumer redrive, or go on with consumer skip.";
    LOOK_AHEAD "look_ahead", "consumers at their look-ahead limit", Warning, Consumer,
        ["is at its look-ahead limit", "are at their look-ahead limit"],
        "Find out why that key's message is not acknowledged. Keys from subject tokens have no such limit.";
    NOBODY_PULLS "nobody_pulls", "idle pull consumers", Warning, Consumer,
        ["has a backlog that nobody pulls", "have a backlog that nobody pulls"],
        "Start the application that pulls from it.";
    NO_SUBSCRIBER "no_subscriber", "push consumers without a subscriber", Warning, Consumer,
        ["has no subscriber", "have no subscriber"],
        "Start the application that subscribes to its deliver subject.";
    MAX_ACK_PENDING "max_ack_pending", "consumers at max ack pending", Warning, Consumer,
        ["waits for acknowledgements", "wait for acknowledgements"],
        "Check that its clients acknowledge messages. If they do, raise max_ack_pending.";
    CONSUMER_STALLED "consumer_stalled", "stalled consumers", Warning, Consumer,
        ["is stalled by its client", "are stalled by their clients"],
        "Check that the client still runs, and that its requests suit the consumer.";
    CONSUMER_PAUSED "consumer_paused", "paused consumers", Warning, Consumer,
        ["is paused", "are paused"],
        "Find out why it was paused before you resume it.";
    REDELIVERIES "redeliveries", "many redeliveries", Warning, Consumer,
        ["redelivers many messages", "redeliver many messages"],
        "Its clients fail, or need longer than the ack wait.";
    LARGE_BACKLOG "large_backlog", "large backlogs", Warning, Consumer,
        ["has a large backlog", "have a large backlog"],
        "More clients could share the load.";
}
