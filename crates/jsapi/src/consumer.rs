//! Wire types for consumers: configuration, state and info.

use std::collections::BTreeMap;

use crate::cluster::ClusterInfo;
use crate::go_time::{GoTime, Nanos};
use crate::json::parse::cannot_unmarshal;
use crate::json::{go_enum, go_struct};

go_enum! {
    /// Where a consumer starts.
    pub enum DeliverPolicy: "server.DeliverPolicy", refuse cannot_unmarshal, {
        /// With the first message.
        All => "all",
        /// With the last message.
        Last => "last",
        /// With new messages.
        New => "new",
        /// At a sequence.
        ByStartSequence => "by_start_sequence",
        /// At a time.
        ByStartTime => "by_start_time",
        /// With the last message of each subject.
        LastPerSubject => "last_per_subject",
    }
}

go_enum! {
    /// How messages are acknowledged.
    pub enum AckPolicy: "server.AckPolicy", refuse cannot_unmarshal, {
        /// No acknowledgements.
        None => "none",
        /// An acknowledgement covers all earlier messages too.
        All => "all",
        /// Each message is acknowledged individually.
        Explicit => "explicit",
        /// By flow control.
        FlowControl => "flow_control",
    }
}

go_enum! {
    /// How fast stored messages are replayed.
    pub enum ReplayPolicy: "server.ReplayPolicy", refuse cannot_unmarshal, {
        /// As fast as possible.
        Instant => "instant",
        /// At the rate at which they were published.
        Original => "original",
    }
}

go_enum! {
    /// Which client of a priority group gets the messages.
    pub enum PriorityPolicy: "server.PriorityPolicy", refuse |json| format!("unknown priority policy: {}", json.written()), {
        /// Any client.
        None => "none",
        /// Clients whose thresholds are exceeded.
        Overflow => "overflow",
        /// The pinned client.
        PinnedClient => "pinned_client",
        /// The clients with the lowest priority number.
        Prioritized => "prioritized",
    }
}

go_enum! {
    /// What a create request may do.
    pub enum ConsumerAction: "server.ConsumerAction", refuse |json| format!("unknown consumer action: {}", json.written()), {
        /// Create or update.
        CreateOrUpdate => "",
        /// Only create.
        Create => "create",
        /// Only update.
        Update => "update",
    }
}

go_struct! {
    /// Configuration of a consumer.
    pub struct ConsumerConfig: "server.ConsumerConfig" {
        /// Durable name.
        durable_name: String => "durable_name", omit;
        /// Name.
        name: String => "name", omit;
        /// Free text.
        description: String => "description", omit;
        /// Where delivery starts.
        deliver_policy: DeliverPolicy => "deliver_policy", keep;
        /// Start sequence.
        opt_start_seq: u64 => "opt_start_seq", omit;
        /// Start time.
        opt_start_time: Option<GoTime> => "opt_start_time", omit;
        /// How messages are acknowledged.
        ack_policy: AckPolicy => "ack_policy", keep;
        /// How long an acknowledgement may take.
        ack_wait: Nanos => "ack_wait", omit;
        /// Maximum deliveries per message; -1 is unlimited.
        max_deliver: i64 as "int" => "max_deliver", omit;
        /// Delays before successive redeliveries.
        backoff: Vec<Nanos> => "backoff", omit;
        /// Only this subject.
        filter_subject: String => "filter_subject", omit;
        /// Only these subjects.
        filter_subjects: Vec<String> => "filter_subjects", omit;
        /// The replay speed.
        replay_policy: ReplayPolicy => "replay_policy", keep;
        /// Rate limit, in bits per second.
        rate_limit_bps: u64 => "rate_limit_bps", omit;
        /// Share of acknowledgements sampled.
        sample_freq: String => "sample_freq", omit;
        /// Maximum waiting pull requests.
        max_waiting: i64 as "int" => "max_waiting", omit;
        /// Maximum unacknowledged messages.
        max_ack_pending: i64 as "int" => "max_ack_pending", omit;
        /// Flow control.
        flow_control: bool => "flow_control", omit;
        /// No payloads.
        headers_only: bool => "headers_only", omit;
        /// Maximum batch size of a pull request.
        max_batch: i64 as "int" => "max_batch", omit;
        /// Maximum expiry of a pull request.
        max_expires: Nanos => "max_expires", omit;
        /// Maximum bytes of a pull request.
        max_bytes: i64 as "int" => "max_bytes", omit;
        /// Where a push consumer delivers.
        deliver_subject: String => "deliver_subject", omit;
        /// Queue group of a push consumer.
        deliver_group: String => "deliver_group", omit;
        /// Heartbeat of a push consumer.
        idle_heartbeat: Nanos => "idle_heartbeat", omit;
        /// Inactivity after which the consumer is deleted.
        inactive_threshold: Nanos => "inactive_threshold", omit;
        /// Number of replicas.
        num_replicas: i64 as "int" => "num_replicas", keep;
        /// Keep the state in memory.
        mem_storage: bool => "mem_storage", omit;
        /// Internal consumer of a mirror or source.
        direct: bool => "direct", omit;
        /// Internal consumer of a mirror or source.
        sourcing: bool => "sourcing", omit;
        /// User-defined key-value pairs.
        metadata: BTreeMap<String, String> => "metadata", omit;
        /// Deliveries are paused until this time.
        pause_until: Option<GoTime> => "pause_until", omit;
        /// Priority groups.
        priority_groups: Vec<String> => "priority_groups", omit;
        /// Which client of a priority group gets the messages.
        priority_policy: PriorityPolicy => "priority_policy", omit;
        /// How long a pin lasts.
        priority_timeout: Nanos => "priority_timeout", omit;
    }
}

impl ConsumerConfig {
    /// The consumer's filters; `>` if it has none.
    #[must_use]
    pub fn filters_or_all(&self) -> Vec<&str> {
        match (&self.filter_subjects[..], &*self.filter_subject) {
            ([], "") => vec![">"],
            ([], only) => vec![only],
            (several, _) => several.iter().map(String::as_str).collect(),
        }
    }
}

go_struct! {
    /// A consumer sequence and the corresponding stream sequence.
    pub struct SequenceInfo: "server.SequenceInfo" {
        /// Sequence of the consumer.
        consumer_seq: u64 => "consumer_seq", keep;
        /// Sequence of the stream.
        stream_seq: u64 => "stream_seq", keep;
        /// When the sequences last advanced.
        last_active: Option<GoTime> => "last_active", omit;
    }
}

go_struct! {
    /// The pinned client of a priority group.
    pub struct PriorityGroupState: "server.PriorityGroupState" {
        /// The group.
        group: String => "group", keep;
        /// Pin id.
        pinned_client_id: String => "pinned_client_id", omit;
        /// When the client was pinned.
        pinned_ts: GoTime => "pinned_ts", keep;
    }
}

go_struct! {
    /// The configuration and state of a consumer.
    pub struct ConsumerInfo: "server.ConsumerInfo" {
        /// Its stream.
        stream_name: String => "stream_name", keep;
        /// Its name.
        name: String => "name", keep;
        /// When it was created.
        created: GoTime => "created", keep;
        /// Configuration.
        config: ConsumerConfig => "config", keep;
        /// The last delivery.
        delivered: SequenceInfo => "delivered", keep;
        /// The position up to which all messages are acknowledged.
        ack_floor: SequenceInfo => "ack_floor", keep;
        /// Delivered and not acknowledged.
        num_ack_pending: i64 as "int" => "num_ack_pending", keep;
        /// Delivered more than once.
        num_redelivered: i64 as "int" => "num_redelivered", keep;
        /// Waiting pull requests.
        num_waiting: i64 as "int" => "num_waiting", keep;
        /// Not delivered yet.
        num_pending: u64 => "num_pending", keep;
        /// Its cluster and replicas.
        cluster: Option<ClusterInfo> => "cluster", omit;
        /// Whether there is interest in the deliver subject.
        push_bound: bool => "push_bound", omit;
        /// Whether it is paused.
        paused: bool => "paused", omit;
        /// Time until the pause ends.
        pause_remaining: Nanos => "pause_remaining", omit;
        /// Time of the response.
        ts: GoTime => "ts", keep;
        /// Priority groups.
        priority_groups: Vec<PriorityGroupState> => "priority_groups", omit;
    }
}

go_struct! {
    /// Body of CONSUMER.CREATE.
    pub struct CreateRequest: "server.CreateConsumerRequest" {
        /// The stream.
        stream_name: String => "stream_name", keep;
        /// The configuration.
        config: ConsumerConfig => "config", keep;
        /// Whether to create, update, or either.
        action: ConsumerAction => "action", omit;
        /// Reject settings instead of adjusting them.
        pedantic: bool => "pedantic", omit;
    }
}
