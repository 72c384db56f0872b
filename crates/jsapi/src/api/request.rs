//! Bodies of API requests, other than configurations.

use crate::consumer::ConsumerConfig;
use crate::go_time::{GoTime, Nanos};
use crate::json::go_struct;
use crate::stream::{Placement, StreamConfig, StreamState};

go_struct! {
    /// STREAM.NAMES and STREAM.LIST.
    pub struct StreamList: "server.JSApiStreamNamesRequest" {
        /// Entries to skip.
        offset: i64 as "int" => "offset", keep;
        /// Only streams that capture this subject.
        subject: String => "subject", omit;
    }
}

go_struct! {
    /// STREAM.INFO.
    pub struct StreamInfoRequest: "server.JSApiStreamInfoRequest" {
        /// Subjects to skip.
        offset: i64 as "int" => "offset", keep;
        /// List deleted sequences.
        deleted_details: bool => "deleted_details", omit;
        /// Count messages of these subjects.
        subjects_filter: String => "subjects_filter", omit;
    }
}

go_struct! {
    /// STREAM.PURGE.
    pub struct Purge: "server.JSApiStreamPurgeRequest" {
        /// Up to this sequence, exclusive.
        seq: u64 => "seq", omit;
        /// Only these subjects.
        filter: String => "filter", omit;
        /// The number of newest messages to keep.
        keep: u64 => "keep", omit;
    }
}

go_struct! {
    /// STREAM.MSG.GET and DIRECT.GET.
    pub struct MsgGet: "server.JSApiMsgGetRequest" {
        /// This sequence, or the first at or after it.
        seq: u64 => "seq", omit;
        /// The last message on this subject.
        last_by_subj: String => "last_by_subj", omit;
        /// The next message that matches this filter.
        next_by_subj: String => "next_by_subj", omit;
        /// Maximum number of messages.
        batch: i64 as "int" => "batch", omit;
        /// Maximum number of bytes.
        max_bytes: i64 as "int" => "max_bytes", omit;
        /// The first at or after this time.
        start_time: Option<GoTime> => "start_time", omit;
        /// The last message on each of these subjects.
        multi_last: Vec<String> => "multi_last", omit;
        /// As of this sequence.
        up_to_seq: u64 => "up_to_seq", omit;
        /// As of this time.
        up_to_time: Option<GoTime> => "up_to_time", omit;
        /// Without headers.
        no_hdr: bool => "no_hdr", omit;
    }
}

go_struct! {
    /// STREAM.MSG.DELETE.
    pub struct MsgDelete: "server.JSApiMsgDeleteRequest" {
        /// The sequence.
        seq: u64 => "seq", keep;
        /// Do not overwrite the message's bytes on disk.
        no_erase: bool => "no_erase", omit;
    }
}

go_struct! {
    /// CONSUMER.NAMES and CONSUMER.LIST.
    pub struct ConsumerList: "server.JSApiConsumersRequest" {
        /// Entries to skip.
        offset: i64 as "int" => "offset", keep;
    }
}

go_struct! {
    /// CONSUMER.PAUSE.
    pub struct Pause: "server.JSApiConsumerPauseRequest" {
        /// When the pause ends.
        pause_until: Option<GoTime> => "pause_until", omit;
    }
}

go_struct! {
    /// CONSUMER.UNPIN.
    pub struct Unpin: "server.JSApiConsumerUnpinRequest" {
        /// The group.
        group: String => "group", keep;
    }
}

go_struct! {
    /// CONSUMER.RESET.
    pub struct Reset: "server.JSApiConsumerResetRequest" {
        /// The next sequence to deliver; 0 means the one after the ack floor.
        seq: u64 => "seq", omit;
    }
}

go_struct! {
    /// STREAM.SNAPSHOT.
    pub struct Snapshot: "server.JSApiStreamSnapshotRequest" {
        /// The subject that chunks are sent to.
        deliver_subject: String => "deliver_subject", keep;
        /// Leave consumers out.
        no_consumers: bool => "no_consumers", omit;
        /// Chunk size, in bytes.
        chunk_size: i64 as "int" => "chunk_size", omit;
        /// Maximum bytes in flight.
        window_size: i64 as "int" => "window_size", omit;
        /// Check messages first.
        jsck: bool => "jsck", omit;
    }
}

go_struct! {
    /// STREAM.RESTORE.
    pub struct Restore: "server.JSApiStreamRestoreRequest" {
        /// Configuration to restore under.
        config: StreamConfig => "config", keep;
        /// State of the snapshot.
        state: StreamState => "state", keep;
    }
}

go_struct! {
    /// Requests that name a peer.
    pub struct Peer: "server.JSApiStreamRemovePeerRequest" {
        /// Server name or peer id.
        peer: String => "peer", keep;
        /// Peer id.
        peer_id: String => "peer_id", omit;
    }
}

go_struct! {
    /// Removes a peer from a stream or consumer.
    pub struct RemovePeer: "server.JSApiStreamRemovePeerRequest" {
        /// Server name or peer id.
        peer: String => "peer", keep;
    }
}

go_struct! {
    /// META.RESCUE.
    pub struct Rescue: "server.JSApiMetaRescueRequest" {
        /// The reduced quorum size.
        quorum_needed: i64 as "int" => "quorum_needed", keep;
    }
}

go_struct! {
    /// Moves a stream off a server.
    pub struct Move: "server.JSApiMetaServerStreamMoveRequest" {
        /// The server's name.
        server: String => "server", omit;
        /// Its cluster.
        cluster: String => "cluster", omit;
        /// Its domain.
        domain: String => "domain", omit;
        /// Tags that the target server must have.
        tags: Vec<String> => "tags", omit;
    }
}

go_struct! {
    /// Leader step-down.
    pub struct StepDown: "server.JSApiLeaderStepdownRequest" {
        /// Where the new leader should be.
        placement: Option<Placement> => "placement", omit;
    }
}

go_struct! {
    /// A pull request: the body of MSG.NEXT and of `+NXT`.
    pub struct Pull: "server.JSApiConsumerGetNextRequest" {
        /// How long to wait.
        expires: Nanos => "expires", omit;
        /// Maximum number of messages.
        batch: i64 as "int" => "batch", omit;
        /// Maximum number of bytes.
        max_bytes: i64 as "int" => "max_bytes", omit;
        /// Do not wait.
        no_wait: bool => "no_wait", omit;
        /// Heartbeat while waiting.
        idle_heartbeat: Nanos => "idle_heartbeat", omit;
        /// Priority group.
        group: String => "group", omit;
        /// For the overflow policy: the minimum number of pending messages.
        min_pending: i64 => "min_pending", omit;
        /// For the overflow policy: the minimum number of unacknowledged messages.
        min_ack_pending: i64 => "min_ack_pending", omit;
        /// Pin id.
        id: String => "id", omit;
        /// Priority, 0 first.
        priority: i64 as "int" => "priority", omit;
        /// Accepted but ignored, as in nats-server.
        failover: bool => "failover", omit;
    }
}

go_struct! {
    /// STREAM.TEMPLATE.CREATE.
    pub struct Template: "server.StreamTemplateConfig" {
        /// Its name.
        name: String => "name", keep;
        /// Configuration of the streams that it creates.
        config: Option<StreamConfig> => "config", keep;
        /// Maximum number of streams.
        max_streams: u64 as "uint32" => "max_streams", keep;
    }
}

go_struct! {
    /// A consumer inside a snapshot.
    pub struct StoredConsumer: "server.FileConsumerInfo" {
        /// When it was created.
        created: GoTime => "Created", keep;
        /// Its name.
        name: String => "Name", keep;
        /// Configuration.
        config: ConsumerConfig => "config", keep;
    }
}
