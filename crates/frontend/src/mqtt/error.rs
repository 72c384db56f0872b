//! Why a session cannot be opened or a subscription cannot be added. The texts are nats-server's.

use std::sync::Arc;

use super::streams::api::ApiError;

/// Logged after "unable to connect" or "unable to add subscription".
#[derive(Debug, thiserror::Error)]
pub(super) enum SessionError {
    #[error("connection closed")]
    RecentTakeover,
    #[error("other session with client ID {id:?} is in the process of connecting")]
    InUse { id: String },
    #[error("stored session does not match client ID")]
    IdMismatch,
    #[error("{action} session record for account {account:?}: {error}")]
    Record {
        action: &'static str,
        account: Arc<str>,
        error: ApiError,
    },
    #[error("{action} {stream} stream for account {account:?}: {error}")]
    Stream {
        action: &'static str,
        stream: &'static str,
        account: String,
        error: ApiError,
    },
    #[error("{0}")]
    Consumer(ApiError),
    #[error("max_ack_pending for all consumers would be {total} which exceeds the limit of {limit}")]
    AckPendingLimit { total: u64, limit: u64 },
}
