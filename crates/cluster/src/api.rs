//! Decides which server answers a JetStream API call. Every server receives each call, and all but one stay silent.

use natterjack_jsapi::{ApiCall, ApiError, errors};

/// This server's role in answering a call.
#[derive(Debug, PartialEq)]
pub enum Role {
    Answer,
    /// Another server answers, or none does.
    Silent,
    /// Return this error, because there is no leader to answer the call.
    Refuse(ApiError),
    /// Answer from the local replica of a stream that has no quorum.
    FromReplica,
    /// List the consumer names of an offline stream.
    ListConsumerNames,
    /// Record the deletion of a consumer whose stream has no leader.
    DeleteConsumer(String),
}

/// The state of a group, as this server sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GroupStatus {
    Leads,
    /// The group has no quorum, and this server answers in place of a leader.
    NoQuorum,
    /// All servers of the group are offline.
    Offline,
    /// The stream is moving to this server, and its previous servers are offline.
    AwaitsMove,
    LedElsewhere,
}

/// Decides this server's role in `call`. `meta` is the state of the meta group, and `stream` that of the stream named
/// by [`responsible_stream`], if it exists. `is_deleted` says whether a consumer of that stream has a tombstone.
pub fn role(
    call: &ApiCall<'_>,
    meta: GroupStatus,
    stream: Option<GroupStatus>,
    is_deleted: impl Fn(&str) -> bool,
) -> Role {
    let role = match (stream, meta) {
        _ if is_unsupported(call) => return Role::Silent,
        _ if !is_for_meta_leader(call) && responsible_stream(call).is_none() => Role::Answer,
        // The meta leader also reports a missing stream.
        (None, GroupStatus::Leads) | (Some(GroupStatus::Leads), _) => Role::Answer,
        // As on nats-server, a restore gets no answer then.
        (None, GroupStatus::NoQuorum) if !matches!(call, ApiCall::StreamRestore { .. }) => {
            Role::Refuse(errors::CLUSTER_NOT_AVAIL)
        }
        (Some(GroupStatus::NoQuorum), _) => without_quorum(call),
        (Some(GroupStatus::AwaitsMove), _) => Role::Refuse(errors::STREAM_OFFLINE),
        (Some(GroupStatus::Offline), GroupStatus::Leads) => while_offline(call),
        _ => return Role::Silent,
    };
    tombstone_error(call, is_deleted).map_or(role, Role::Refuse)
}

/// The stream that a call is about.
pub const fn stream_of<'a>(call: &ApiCall<'a>) -> Option<&'a str> {
    match *call {
        ApiCall::StreamInfo { stream }
        | ApiCall::StreamPurge { stream }
        | ApiCall::StreamMsgGet { stream }
        | ApiCall::StreamMsgDelete { stream }
        | ApiCall::ConsumerCreate { stream, .. }
        | ApiCall::ConsumerDurableCreate { stream, .. }
        | ApiCall::ConsumerNames { stream }
        | ApiCall::ConsumerList { stream }
        | ApiCall::ConsumerInfo { stream, .. }
        | ApiCall::ConsumerDelete { stream, .. }
        | ApiCall::ConsumerPause { stream, .. }
        | ApiCall::ConsumerUnpin { stream, .. }
        | ApiCall::ConsumerReset { stream, .. } => Some(stream),
        _ => None,
    }
}

/// Whether the meta leader answers the call.
pub const fn is_for_meta_leader(call: &ApiCall<'_>) -> bool {
    matches!(
        call,
        ApiCall::Info
            | ApiCall::StreamCreate { .. }
            | ApiCall::StreamUpdate { .. }
            | ApiCall::StreamDelete { .. }
            | ApiCall::StreamRestore { .. }
            | ApiCall::StreamNames
            | ApiCall::StreamList
            | ApiCall::StreamPeerRemove { .. }
            | ApiCall::StreamPeerEvacuate { .. }
            | ApiCall::StreamCancelMove { .. }
    )
}

/// Whether the call gets no answer in a cluster.
pub const fn is_unsupported(call: &ApiCall<'_>) -> bool {
    matches!(
        call,
        ApiCall::TemplateCreate { .. }
            | ApiCall::TemplateInfo { .. }
            | ApiCall::TemplateDelete { .. }
            | ApiCall::TemplateNames
    )
}

/// The stream whose leader answers the call.
pub const fn responsible_stream<'a>(call: &ApiCall<'a>) -> Option<&'a str> {
    match *call {
        ApiCall::StreamSnapshot { stream }
        | ApiCall::StreamLeaderStepDown { stream }
        | ApiCall::ConsumerPeerRemove { stream, .. }
        | ApiCall::ConsumerPeerEvacuate { stream, .. }
        | ApiCall::ConsumerLeaderStepDown { stream, .. } => Some(stream),
        _ => stream_of(call),
    }
}

/// Role of the server that answers for a stream without a quorum.
fn without_quorum(call: &ApiCall<'_>) -> Role {
    match call {
        ApiCall::ConsumerDelete { consumer, .. } => Role::DeleteConsumer((*consumer).to_owned()),
        ApiCall::StreamInfo { .. } | ApiCall::ConsumerNames { .. } | ApiCall::ConsumerList { .. } => {
            Role::FromReplica
        }
        ApiCall::StreamSnapshot { .. } | ApiCall::ConsumerUnpin { .. } | ApiCall::ConsumerReset { .. } => {
            Role::Silent
        }
        _ => Role::Refuse(errors::CLUSTER_NOT_AVAIL),
    }
}

/// The meta leader's role for a stream whose servers are all offline. It knows only the names of the consumers, and
/// those may be stale, so it never reports a consumer as missing.
fn while_offline(call: &ApiCall<'_>) -> Role {
    Role::Refuse(match call {
        ApiCall::ConsumerInfo { .. } | ApiCall::ConsumerPause { .. } => errors::CONSUMER_OFFLINE,
        ApiCall::ConsumerDelete { consumer, .. } => {
            return Role::DeleteConsumer((*consumer).to_owned());
        }
        ApiCall::ConsumerCreate { .. } | ApiCall::ConsumerDurableCreate { .. } => {
            errors::INSUFFICIENT_RESOURCES
        }
        ApiCall::StreamInfo { .. } => errors::STREAM_OFFLINE,
        ApiCall::ConsumerNames { .. } | ApiCall::ConsumerList { .. } => {
            return Role::ListConsumerNames;
        }
        _ => return Role::Silent,
    })
}

/// The error for a call about a consumer that has a tombstone, which its stream may not have applied yet.
fn tombstone_error(call: &ApiCall<'_>, is_deleted: impl Fn(&str) -> bool) -> Option<ApiError> {
    match *call {
        ApiCall::ConsumerInfo { consumer, .. }
        | ApiCall::ConsumerDelete { consumer, .. }
        | ApiCall::ConsumerPause { consumer, .. } => {
            is_deleted(consumer).then_some(errors::CONSUMER_NOT_FOUND)
        }
        // The tombstone would delete the new consumer.
        ApiCall::ConsumerCreate {
            consumer: Some(consumer),
            ..
        }
        | ApiCall::ConsumerDurableCreate { consumer, .. } => {
            is_deleted(consumer).then_some(errors::CLUSTER_NOT_AVAIL)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::GroupStatus::{Leads, LedElsewhere, NoQuorum, Offline};
    use super::*;

    #[test]
    fn the_meta_leader_answers_only_for_a_missing_or_offline_stream() {
        let info = |meta, stream| role(&ApiCall::StreamInfo { stream: "S" }, meta, stream, |_| false);
        assert_eq!(info(Leads, None), Role::Answer);
        assert_eq!(info(Leads, Some(Offline)), Role::Refuse(errors::STREAM_OFFLINE));
        assert_eq!(info(Leads, Some(LedElsewhere)), Role::Silent);
        assert_eq!(info(LedElsewhere, Some(Offline)), Role::Silent);
        assert_eq!(info(NoQuorum, Some(Leads)), Role::Answer);
        assert_eq!(info(NoQuorum, Some(NoQuorum)), Role::FromReplica);
    }
}
