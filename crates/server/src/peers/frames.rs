//! Messages between servers about groups, as protobuf, and the codec with which tonic reads and writes them. Decides
//! nothing.

use std::time::Duration;

use bytes::Bytes;
use natterjack_raft::member::Way;
use prost::Message;
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// Largest frame: a payload of 64 MiB with its envelope, which a legacy channel carries in one piece.
pub(super) const MESSAGE_BYTES_MAX: usize = 65 << 20;
/// Largest body of a call or answer: an atomic batch of 256 MiB, with room for its framing and the entries sent along.
pub(super) const BODY_BYTES_MAX: usize = 384 << 20;
/// Bytes that may be on their way over a connection.
pub(super) const WINDOW_BYTES: u32 = 4 << 20;
/// Largest frame of HTTP/2, bytes. Each takes a system call, and the default is 16 KiB.
pub(super) const HTTP_FRAME_BYTES: u32 = 1 << 20;
/// Interval of pings on a silent connection.
pub(super) const PING: Duration = Duration::from_secs(1);
/// Longest wait for the answer to a ping.
pub(super) const PING_ANSWER_MAX: Duration = Duration::from_secs(5);

/// Path of the gRPC call that opens a channel. Votes, heartbeats and small entries have their own, and never wait behind bulk.
pub(super) const fn path(way: Way) -> &'static str {
    match way {
        Way::Quick => "/natterjack.Peers/Quick",
        Way::Bulk => "/natterjack.Peers/Bulk",
    }
}

/// Identifies a server. The first message from both sides.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Hello {
    #[prost(string, tag = "1")]
    pub(super) cluster: String,
    /// Public key of the server, new at each start.
    #[prost(string, tag = "2")]
    pub(super) server_id: String,
    /// Which run of the server this is.
    #[prost(uint64, tag = "3")]
    pub(super) incarnation: u64,
    /// Version of the protocol that it understands.
    #[prost(uint32, tag = "4")]
    pub(super) level: u32,
    #[prost(string, tag = "6")]
    pub(super) name: String,
    #[prost(string, repeated, tag = "7")]
    pub(super) tags: Vec<String>,
    /// Whether it is a leaf node that has joined its hub's meta group.
    #[prost(bool, tag = "8")]
    pub(super) is_observer: bool,
}

/// A heartbeat of the server, four times a second and when the groups that it leads change.
#[derive(Clone, PartialEq, Eq, Message)]
#[expect(clippy::struct_excessive_bools, reason = "each is a field of the wire format")]
pub(super) struct Beat {
    #[prost(bool, tag = "2")]
    pub(super) disk_full: bool,
    /// Whether its JetStream is off.
    #[prost(bool, tag = "3")]
    pub(super) is_off: bool,
    /// Whether `leads` is given; without, the server leads the same groups as before.
    #[prost(bool, tag = "4")]
    pub(super) tells: bool,
    /// The groups it leads.
    #[prost(uint64, repeated, tag = "5")]
    pub(super) leads: Vec<u64>,
    /// Accounts whose streams others are to lead, because their hub is out of reach.
    #[prost(string, repeated, tag = "6")]
    pub(super) lost_hubs: Vec<String>,
    /// Whether its JetStream has stopped for lame duck mode.
    #[prost(bool, tag = "7")]
    pub(super) is_leaving: bool,
    /// Whether a write to its disk has not ended for long.
    #[prost(bool, tag = "8")]
    pub(super) disk_hangs: bool,
    /// The sender's clock.
    #[prost(uint64, tag = "9")]
    pub(super) sent_ms: u64,
    /// `sent_ms` of the receiver's last heartbeat, plus the time since that arrived.
    #[prost(uint64, tag = "10")]
    pub(super) echo_ms: u64,
    /// Its round trip to the nearest server of its cluster.
    #[prost(uint64, tag = "11")]
    pub(super) best_round_trip_ms: u64,
    /// Whether its link is much slower than those between the others.
    #[prost(bool, tag = "12")]
    pub(super) has_slow_link: bool,
    /// Id of its cluster's bootstrap.
    #[prost(fixed64, tag = "13")]
    pub(super) cluster_id: u64,
}

/// A request, to the member of a group or about a topic.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Call {
    #[prost(uint64, tag = "1")]
    pub(super) to: u64,
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) body: Bytes,
    /// Id of the bootstrap of the caller's cluster.
    #[prost(fixed64, tag = "3")]
    pub(super) cluster_id: u64,
}

#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub(super) enum Item {
    #[prost(message, tag = "2")]
    Hello(Hello),
    #[prost(message, tag = "3")]
    Beat(Beat),
    /// For the member of a group.
    #[prost(message, tag = "4")]
    Raft(Call),
    /// For the handler of a topic.
    #[prost(message, tag = "5")]
    Ask(Call),
    /// Answers the call with the same number.
    #[prost(bytes = "bytes", tag = "6")]
    Answer(Bytes),
    /// Says why there is no answer.
    #[prost(string, tag = "7")]
    Failed(String),
    /// The next part of the body of the call or answer that follows.
    #[prost(bytes = "bytes", tag = "8")]
    Piece(Bytes),
}

impl Item {
    /// Size of its body, bytes.
    pub(super) const fn body_len(&self) -> usize {
        match self {
            Self::Raft(Call { body, .. })
            | Self::Ask(Call { body, .. })
            | Self::Answer(body)
            | Self::Piece(body) => body.len(),
            Self::Hello(_) | Self::Beat(_) | Self::Failed(_) => 0,
        }
    }

    /// Its body, if it has one.
    pub(super) const fn body_mut(&mut self) -> Option<&mut Bytes> {
        match self {
            Self::Raft(Call { body, .. })
            | Self::Ask(Call { body, .. })
            | Self::Answer(body)
            | Self::Piece(body) => Some(body),
            Self::Hello(_) | Self::Beat(_) | Self::Failed(_) => None,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Frame {
    /// Number of a call, in its answer too.
    #[prost(uint64, tag = "1")]
    pub(super) n: u64,
    #[prost(oneof = "Item", tags = "2, 3, 4, 5, 6, 7, 8")]
    pub(super) item: Option<Item>,
}

impl From<Item> for Frame {
    fn from(item: Item) -> Self {
        Self {
            n: 0,
            item: Some(item),
        }
    }
}

/// Has tonic carry [`Frame`]s.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct FrameCodec;

impl Codec for FrameCodec {
    type Encode = Frame;
    type Decode = Frame;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for FrameCodec {
    type Item = Frame;
    type Error = Status;

    fn encode(&mut self, frame: Frame, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.reserve(frame.encoded_len());
        frame.encode(to).map_err(|e| Status::internal(e.to_string()))
    }
}

impl Decoder for FrameCodec {
    type Item = Frame;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Frame>, Status> {
        // Bodies stay where they were received.
        let frame = Frame::decode(from).map_err(|e| Status::invalid_argument(e.to_string()))?;
        Ok(Some(frame))
    }
}
