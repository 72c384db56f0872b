//! The protobuf frames of a raft channel, their limits, and their codec for tonic.

use std::time::Duration;

use bytes::Bytes;
use natterjack_raft::member::Channel;
use prost::Message;
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// Maximum frame size: the largest piece of a body, with room for its envelope.
pub(super) const MESSAGE_BYTES_MAX: usize = super::pieces::PIECE_BYTES + (1 << 20);
/// Maximum body of a call or reply: an atomic batch of 256 MiB, plus its framing and the entries that are sent with it.
pub(super) const BODY_BYTES_MAX: usize = 384 << 20;
/// The HTTP/2 flow control window.
pub(super) const WINDOW_BYTES: u32 = 4 << 20;
/// Maximum HTTP/2 frame size. Each frame takes a system call, and the default is only 16 KiB.
pub(super) const HTTP_FRAME_BYTES: u32 = 1 << 20;
/// Interval of HTTP/2 pings on an idle connection.
pub(super) const PING_INTERVAL: Duration = Duration::from_secs(1);
pub(super) const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// The gRPC path that opens a channel. Votes, heartbeats and small entries use the control channel, so that they never
/// wait behind bulk data.
pub(super) const fn path(kind: Channel) -> &'static str {
    match kind {
        Channel::Quick => "/natterjack.Peers/Quick",
        Channel::Bulk => "/natterjack.Peers/Bulk",
    }
}

/// Identifies a server. It is the first frame in both directions.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Hello {
    #[prost(string, tag = "1")]
    pub(super) cluster: String,
    /// The server's public key, which is new at each start.
    #[prost(string, tag = "2")]
    pub(super) server_id: String,
    /// A random number that is new at each start.
    #[prost(uint64, tag = "3")]
    pub(super) incarnation: u64,
    /// The protocol level that the server supports.
    #[prost(uint32, tag = "4")]
    pub(super) level: u32,
    #[prost(string, tag = "6")]
    pub(super) name: String,
    #[prost(string, repeated, tag = "7")]
    pub(super) tags: Vec<String>,
    /// Whether the server is a leaf node that has joined its hub's meta group.
    #[prost(bool, tag = "8")]
    pub(super) is_observer: bool,
}

/// A server-level heartbeat, sent four times a second and whenever the groups that the server leads change.
#[derive(Clone, PartialEq, Eq, Message)]
#[expect(clippy::struct_excessive_bools, reason = "each is a field of the wire format")]
pub(super) struct Heartbeat {
    #[prost(bool, tag = "2")]
    pub(super) disk_full: bool,
    /// Whether the sender's JetStream is disabled.
    #[prost(bool, tag = "3")]
    pub(super) is_off: bool,
    /// Whether `leads` is present. Otherwise the sender leads the same groups as before.
    #[prost(bool, tag = "4")]
    pub(super) has_leads: bool,
    /// The groups that the sender leads.
    #[prost(uint64, repeated, tag = "5")]
    pub(super) leads: Vec<u64>,
    /// Accounts that have lost their hub on the sender, so that other servers should lead their streams.
    #[prost(string, repeated, tag = "6")]
    pub(super) lost_hubs: Vec<String>,
    /// Whether the sender's JetStream has stopped for lame duck mode.
    #[prost(bool, tag = "7")]
    pub(super) is_leaving: bool,
    /// Whether a write to the sender's disk is hanging.
    #[prost(bool, tag = "8")]
    pub(super) disk_hangs: bool,
    /// The sender's clock.
    #[prost(uint64, tag = "9")]
    pub(super) sent_ms: u64,
    /// `sent_ms` of the receiver's last heartbeat, plus the time since that arrived.
    #[prost(uint64, tag = "10")]
    pub(super) echo_ms: u64,
    /// The sender's round trip to the nearest server of its cluster.
    #[prost(uint64, tag = "11")]
    pub(super) best_round_trip_ms: u64,
    /// Whether the sender's link is much slower than those between the other servers.
    #[prost(bool, tag = "12")]
    pub(super) has_slow_link: bool,
    /// The id that the sender's cluster got at its bootstrap.
    #[prost(fixed64, tag = "13")]
    pub(super) cluster_id: u64,
    /// The sender's wall clock.
    #[prost(sfixed64, tag = "14")]
    pub(super) wall_ns: i64,
    /// Whether the sender has streams, and counts the receiver as a member of its cluster.
    #[prost(bool, tag = "15")]
    pub(super) claims_receiver: bool,
}

/// A request. `to` is a raft group id or a topic.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Call {
    #[prost(uint64, tag = "1")]
    pub(super) to: u64,
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) body: Bytes,
    /// The id that the caller's cluster got at its bootstrap.
    #[prost(fixed64, tag = "3")]
    pub(super) cluster_id: u64,
}

#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub(super) enum Item {
    #[prost(message, tag = "2")]
    Hello(Hello),
    #[prost(message, tag = "3")]
    Heartbeat(Heartbeat),
    /// A call to the member of a raft group.
    #[prost(message, tag = "4")]
    Raft(Call),
    /// A call to the handler of a topic.
    #[prost(message, tag = "5")]
    Request(Call),
    /// The reply to the call with the same number.
    #[prost(bytes = "bytes", tag = "6")]
    Reply(Bytes),
    /// The error of the call with the same number.
    #[prost(string, tag = "7")]
    Failed(String),
    /// The next piece of the body of the call or reply that follows.
    #[prost(bytes = "bytes", tag = "8")]
    Piece(Bytes),
}

impl Item {
    pub(super) const fn body_len(&self) -> usize {
        match self {
            Self::Raft(Call { body, .. })
            | Self::Request(Call { body, .. })
            | Self::Reply(body)
            | Self::Piece(body) => body.len(),
            Self::Hello(_) | Self::Heartbeat(_) | Self::Failed(_) => 0,
        }
    }

    pub(super) const fn body_mut(&mut self) -> Option<&mut Bytes> {
        match self {
            Self::Raft(Call { body, .. })
            | Self::Request(Call { body, .. })
            | Self::Reply(body)
            | Self::Piece(body) => Some(body),
            Self::Hello(_) | Self::Heartbeat(_) | Self::Failed(_) => None,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Frame {
    /// Number of a call, which its reply repeats.
    #[prost(uint64, tag = "1")]
    pub(super) call_id: u64,
    #[prost(oneof = "Item", tags = "2, 3, 4, 5, 6, 7, 8")]
    pub(super) item: Option<Item>,
}

impl From<Item> for Frame {
    fn from(item: Item) -> Self {
        Self {
            call_id: 0,
            item: Some(item),
        }
    }
}

/// The tonic codec for [`Frame`]s.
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
        // Bodies are not copied out of the receive buffer.
        let frame = Frame::decode(from).map_err(|e| Status::invalid_argument(e.to_string()))?;
        Ok(Some(frame))
    }
}
