//! The reasons for closing a connection, with the texts that monitoring reports.

/// Why a connection was closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CloseReason {
    /// The client closed the connection.
    ClientClosed,
    /// The client did not log in in time.
    AuthenticationTimeout,
    /// The TLS handshake failed.
    TlsHandshakeFailure,
    /// Credentials refused.
    AuthenticationFailure,
    /// The outbound backlog exceeded `max_pending`.
    SlowConsumerPendingBytes,
    /// A write missed its deadline.
    SlowConsumerWriteDeadline,
    /// The socket failed while writing.
    WriteError,
    /// The socket failed while reading.
    ReadError,
    /// The client sent bytes that do not parse.
    ParseError,
    /// The other side did not answer pings.
    StaleConnection,
    /// The other side violated the protocol.
    ProtocolViolation,
    /// The client requested an unknown protocol version.
    BadClientProtocolVersion,
    /// The server is at `max_connections`.
    MaxConnectionsExceeded,
    /// The account is at its connection limit.
    MaxAccountConnectionsExceeded,
    /// A message was too large.
    MaxPayloadExceeded,
    /// A line was too long.
    MaxControlLineExceeded,
    /// The client reached its subscription limit.
    MaxSubscriptionsExceeded,
    /// The user's or the account's JWT has expired.
    AuthenticationExpired,
    /// The account revoked the user's JWT.
    CredentialsRevoked,
    /// The user requires a trusted proxy, and the client did not use one.
    ProxyRequired,
    /// The client connected through an untrusted proxy.
    ProxyNotTrusted,
    /// The server is shutting down.
    ServerShutdown,
    /// An administrator disconnected the client.
    Kicked,
    /// The client enabled `no_responders` without `headers`.
    NoRespondersRequiresHeaders,
    /// The two servers have another connection already.
    DuplicateRoute,
    /// A reload removed the other server's route.
    RouteRemoved,
    /// The other server has the same name as a third one.
    DuplicateServerName,
    /// The other server belongs to another cluster.
    ClusterNameConflict,
    /// The other side speaks the protocol of a different listener.
    IncorrectPort,
    /// The connection names an unknown account.
    MissingAccount,
    /// Another client connected with the same client id.
    DuplicateClientId,
    /// A newer connection between the same leaf node and hub replaces it.
    DuplicateRemoteLeafNode,
    /// A leaf node's cluster has the same name as its hub's.
    ClusterNamesIdentical,
    /// The gateway belongs to another cluster than the one dialled, or to a cluster that is not allowed.
    WrongGateway,
    /// The other server is too old.
    MinimumVersionRequired,
}

impl CloseReason {
    /// The text in `/connz` and events.
    pub const fn text(self) -> &'static str {
        match self {
            Self::ClientClosed => "Client Closed",
            Self::AuthenticationTimeout => "Authentication Timeout",
            Self::TlsHandshakeFailure => "TLS Handshake Failure",
            Self::AuthenticationFailure => "Authentication Failure",
            Self::SlowConsumerPendingBytes => "Slow Consumer (Pending Bytes)",
            Self::SlowConsumerWriteDeadline => "Slow Consumer (Write Deadline)",
            Self::WriteError => "Write Error",
            Self::ReadError => "Read Error",
            Self::ParseError => "Parse Error",
            Self::StaleConnection => "Stale Connection",
            Self::ProtocolViolation => "Protocol Violation",
            Self::BadClientProtocolVersion => "Bad Client Protocol Version",
            Self::MaxConnectionsExceeded => "Maximum Connections Exceeded",
            Self::MaxAccountConnectionsExceeded => "Maximum Account Connections Exceeded",
            Self::MaxPayloadExceeded => "Maximum Message Payload Exceeded",
            Self::MaxControlLineExceeded => "Maximum Control Line Exceeded",
            Self::MaxSubscriptionsExceeded => "Maximum Subscriptions Exceeded",
            Self::AuthenticationExpired => "Authentication Expired",
            Self::CredentialsRevoked => "Credentials Revoked",
            Self::ProxyRequired => "Proxy Required",
            Self::ProxyNotTrusted => "Proxy Not Trusted",
            Self::ServerShutdown => "Server Shutdown",
            Self::Kicked => "Kicked",
            Self::NoRespondersRequiresHeaders => "No Responders Requires Headers",
            Self::DuplicateRoute => "Duplicate Route",
            Self::RouteRemoved => "Route Removed",
            Self::DuplicateServerName => "Duplicate Server Name",
            Self::ClusterNameConflict => "Cluster Name Conflict",
            Self::IncorrectPort => "Incorrect Port",
            Self::MissingAccount => "Missing Account",
            Self::DuplicateClientId => "Duplicate Client ID",
            Self::DuplicateRemoteLeafNode => "Duplicate Remote LeafNode Connection",
            Self::ClusterNamesIdentical => "Cluster Names Identical",
            Self::WrongGateway => "Wrong Gateway",
            Self::MinimumVersionRequired => "Minimum Version Required",
        }
    }

    /// WebSocket close code, as nats-server sends it.
    pub(crate) const fn websocket_code(self) -> u16 {
        match self {
            Self::ClientClosed => 1000,
            Self::WriteError | Self::ReadError | Self::StaleConnection | Self::ServerShutdown => 1001,
            Self::ParseError | Self::ProtocolViolation | Self::BadClientProtocolVersion => 1002,
            Self::AuthenticationTimeout
            | Self::AuthenticationFailure
            | Self::AuthenticationExpired
            | Self::SlowConsumerPendingBytes
            | Self::SlowConsumerWriteDeadline
            | Self::MaxAccountConnectionsExceeded
            | Self::MaxConnectionsExceeded
            | Self::MaxControlLineExceeded
            | Self::MaxSubscriptionsExceeded
            | Self::MissingAccount
            | Self::CredentialsRevoked => 1008,
            Self::MaxPayloadExceeded => 1009,
            Self::TlsHandshakeFailure => 1015,
            _ => 1011,
        }
    }

    /// Whether the client was too slow.
    pub const fn is_slow(self) -> bool {
        matches!(
            self,
            Self::SlowConsumerPendingBytes | Self::SlowConsumerWriteDeadline
        )
    }
}
