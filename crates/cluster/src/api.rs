//! Decides which server answers a JetStream API call. Every server receives each call, and all but one stay silent.

use natterjack_jsapi::subjects::Responder;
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
/// by [`ApiCall::responsible_stream`], if it exists. `is_deleted` says whether a consumer of that stream has a tombstone.
pub fn role(
    call: &ApiCall<'_>,
    meta: GroupStatus,
    stream: Option<GroupStatus>,
    is_deleted: impl Fn(&str) -> bool,
) -> Role {
    match call.spec().responder {
        Responder::Nobody => return Role::Silent,
        Responder::Subscriber => return Role::Answer,
        Responder::MetaLeader | Responder::StreamLeader(_) => {}
    }
    let role = match (stream, meta) {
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

/// Role of the server that answers for a stream without a quorum.
fn without_quorum(call: &ApiCall<'_>) -> Role {
    match call {
        ApiCall::ConsumerDelete { consumer, .. } => Role::DeleteConsumer((*consumer).to_owned()),
        ApiCall::StreamInfo { .. }
        | ApiCall::StreamExplain { .. }
        | ApiCall::ConsumerNames { .. }
        | ApiCall::ConsumerList { .. } => Role::FromReplica,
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
        ApiCall::ConsumerInfo { .. }
        | ApiCall::ConsumerExplain { .. }
        | ApiCall::ConsumerUnblock { .. }
        | ApiCall::StreamRedrive { .. }
        | ApiCall::ConsumerPause { .. } => errors::CONSUMER_OFFLINE,
        ApiCall::ConsumerDelete { consumer, .. } => {
            return Role::DeleteConsumer((*consumer).to_owned());
        }
        ApiCall::ConsumerCreate { .. } | ApiCall::ConsumerDurableCreate { .. } => {
            errors::INSUFFICIENT_RESOURCES
        }
        ApiCall::StreamInfo { .. } | ApiCall::StreamExplain { .. } | ApiCall::StreamTier { .. } => {
            errors::STREAM_OFFLINE
        }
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
        | ApiCall::ConsumerExplain { consumer, .. }
        | ApiCall::ConsumerUnblock { consumer, .. }
        | ApiCall::StreamRedrive { consumer, .. }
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

    #[test]
    fn an_extension_is_answered_by_the_same_server_as_the_call_that_it_resembles() {
        let states = [Leads, NoQuorum, Offline, GroupStatus::AwaitsMove, LedElsewhere];
        let roles = |subject| {
            let call = ApiCall::parse(subject).unwrap();
            let mut roles = Vec::new();
            for (meta, is_deleted) in states.into_iter().flat_map(|meta| [(meta, false), (meta, true)]) {
                let streams = states.into_iter().map(Some).chain([None]);
                roles.extend(streams.map(|stream| role(&call, meta, stream, |_| is_deleted)));
            }
            roles
        };
        for (extension, resembled) in [
            ("STREAM.EXPLAIN.S", "STREAM.INFO.S"),
            ("STREAM.FILL.S", "STREAM.PURGE.S"),
            ("STREAM.REDRIVE.S.c", "CONSUMER.INFO.S.c"),
            ("CONSUMER.EXPLAIN.S.c", "CONSUMER.INFO.S.c"),
            ("CONSUMER.UNBLOCK.S.c", "CONSUMER.INFO.S.c"),
            ("TIER.LIST", "STREAM.NAMES"),
            ("TIER.RESTORE", "STREAM.NAMES"),
        ] {
            assert_eq!(roles(extension), roles(resembled), "{extension}");
        }
        // Only a leader knows the state of a tier.
        let without_replica = |role| match role {
            Role::FromReplica => Role::Refuse(errors::CLUSTER_NOT_AVAIL),
            role => role,
        };
        let expected: Vec<Role> = roles("STREAM.INFO.S").into_iter().map(without_replica).collect();
        assert_eq!(roles("STREAM.TIER.S"), expected);
    }
}
