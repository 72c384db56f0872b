//! Decides which server of a cluster answers a call. Every server receives each call, and all but one stay silent
//! (cluster.md of the specification, which also says what is answered without a leader).

use std::sync::Arc;
use std::time::Duration;

use natterjack_jsapi::{ApiCall, ApiError, errors};

use super::calls::{StreamCall, stream_of};
use super::clustered::Later;
use super::{ApiTask, Asked, Request};
use crate::clock;
use crate::jetstream::meta::MetaGroup;
use crate::jetstream::stream::Stream;
use crate::jetstream::stream_task::StreamTask;

/// Delay of answers in place of a leader, while other servers are there: one of them may have a leader's answer.
const DELAY: Duration = Duration::from_millis(500);

/// This server's part in answering a call.
#[derive(Debug)]
enum AnswerRole {
    /// It answers.
    Answer,
    /// Another server does, or nobody.
    Silent,
    /// It refuses the call, because there is no leader to answer it.
    Refuse(ApiError),
    /// It answers from its replica of a stream without a quorum.
    FromReplica(Arc<Stream>),
    /// It names the consumers of the offline stream with this group.
    NameConsumers(u64),
    /// It deletes a consumer of a stream without a leader.
    Doom {
        group: u64,
        consumer: String,
        /// This server's replica, unless the stream is offline.
        replica: Option<Arc<Stream>>,
    },
}

/// Calls that the leader of the meta group answers.
pub(super) const fn is_of_list(call: &ApiCall<'_>) -> bool {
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

/// Calls that nobody answers in a cluster.
pub(super) const fn is_unknown(call: &ApiCall<'_>) -> bool {
    matches!(
        call,
        ApiCall::TemplateCreate { .. }
            | ApiCall::TemplateInfo { .. }
            | ApiCall::TemplateDelete { .. }
            | ApiCall::TemplateNames
    )
}

/// Stream whose leader answers the call.
pub(super) const fn led<'a>(call: &ApiCall<'a>) -> Option<&'a str> {
    match *call {
        ApiCall::StreamSnapshot { stream }
        | ApiCall::StreamLeaderStepDown { stream }
        | ApiCall::ConsumerPeerRemove { stream, .. }
        | ApiCall::ConsumerPeerEvacuate { stream, .. }
        | ApiCall::ConsumerLeaderStepDown { stream, .. } => Some(stream),
        _ => stream_of(call),
    }
}

/// Role of the server that speaks for a stream without a quorum.
fn without_quorum(call: &ApiCall<'_>, group: u64, stream: &Arc<Stream>) -> AnswerRole {
    match call {
        ApiCall::ConsumerDelete { consumer, .. } => AnswerRole::Doom {
            group,
            consumer: (*consumer).to_owned(),
            replica: Some(Arc::clone(stream)),
        },
        ApiCall::StreamInfo { .. } | ApiCall::ConsumerNames { .. } | ApiCall::ConsumerList { .. } => {
            AnswerRole::FromReplica(Arc::clone(stream))
        }
        ApiCall::StreamSnapshot { .. } | ApiCall::ConsumerUnpin { .. } | ApiCall::ConsumerReset { .. } => {
            AnswerRole::Silent
        }
        _ => AnswerRole::Refuse(errors::CLUSTER_NOT_AVAIL),
    }
}

/// Role of the meta group's leader for a stream whose servers are all away. It knows only the names of its consumers,
/// and these may be old: it reports none as missing.
fn while_offline(call: &ApiCall<'_>, group: u64) -> AnswerRole {
    AnswerRole::Refuse(match call {
        ApiCall::ConsumerInfo { .. } | ApiCall::ConsumerPause { .. } => errors::CONSUMER_OFFLINE,
        ApiCall::ConsumerDelete { consumer, .. } => {
            return AnswerRole::Doom {
                group,
                consumer: (*consumer).to_owned(),
                replica: None,
            };
        }
        ApiCall::ConsumerCreate { .. } | ApiCall::ConsumerDurableCreate { .. } => {
            errors::INSUFFICIENT_RESOURCES
        }
        ApiCall::StreamInfo { .. } => errors::STREAM_OFFLINE,
        ApiCall::ConsumerNames { .. } | ApiCall::ConsumerList { .. } => {
            return AnswerRole::NameConsumers(group);
        }
        _ => return AnswerRole::Silent,
    })
}

/// Error of a call about a consumer that is deleted, while its stream may still have it.
fn of_doomed(call: &ApiCall<'_>, is_doomed: impl Fn(&str) -> bool) -> Option<ApiError> {
    match *call {
        ApiCall::ConsumerInfo { consumer, .. }
        | ApiCall::ConsumerDelete { consumer, .. }
        | ApiCall::ConsumerPause { consumer, .. } => {
            is_doomed(consumer).then_some(errors::CONSUMER_NOT_FOUND)
        }
        // The new consumer would be deleted in its place.
        ApiCall::ConsumerCreate {
            consumer: Some(consumer),
            ..
        }
        | ApiCall::ConsumerDurableCreate { consumer, .. } => {
            is_doomed(consumer).then_some(errors::CLUSTER_NOT_AVAIL)
        }
        _ => None,
    }
}

/// Runs `answer` after [`DELAY`], or at once if this server is alone.
fn after_leaders(group: &MetaGroup, answer: impl FnOnce() + Send + 'static) {
    if group.peers.there().len() == 1 {
        return answer();
    }
    tokio::spawn(async move {
        clock::pause(DELAY).await;
        answer();
    });
}

impl ApiTask {
    /// Answers a call if that is this server's part.
    pub(super) async fn serve_in_cluster(&mut self, request: &Request, call: &ApiCall<'_>) {
        // Without the meta group, the responsible server is unknown.
        let Some(group) = self.account.jetstream.group().cloned() else {
            return;
        };
        match self.speaks(&group, call) {
            // Its answers would race those of the cluster that serves.
            _ if group.lacks_leader() && group.foreign_store().is_some() => {}
            AnswerRole::Answer => self.serve_here(request, call, Some(&group)).await,
            AnswerRole::Silent => self.defer(&group, request, call),
            AnswerRole::Refuse(error) => {
                let later = Later::new(&self.account, &group, request, call.response());
                after_leaders(&group, move || later.refuse(&error));
            }
            AnswerRole::NameConsumers(number) => {
                let later = Later::new(&self.account, &group, request, call.response());
                after_leaders(&group, move || later.offline_consumers(number));
            }
            AnswerRole::Doom {
                group: number,
                consumer,
                replica,
            } => {
                let later = Later::new(&self.account, &group, request, call.response());
                after_leaders(&group, move || {
                    drop(tokio::spawn(later.doom(number, consumer, replica)))
                });
            }
            AnswerRole::FromReplica(stream) => {
                let Some(handed) = StreamCall::new(call) else {
                    return;
                };
                let asked = Asked {
                    account: Arc::clone(&self.account),
                    request: request.clone(),
                    kind: call.response(),
                };
                let answer = move |task: &mut StreamTask| asked.answer_from_replica(&handed, task);
                after_leaders(&group, move || stream.call(answer));
            }
        }
    }

    /// Decides whether this server answers `call`.
    fn speaks(&self, group: &Arc<MetaGroup>, call: &ApiCall<'_>) -> AnswerRole {
        if is_unknown(call) {
            return AnswerRole::Silent;
        }
        let of_list = || match () {
            () if group.peers.is_removed() => AnswerRole::Silent,
            // As on nats-server, a restore gets no answer then.
            () if group.lacks_leader() && matches!(call, ApiCall::StreamRestore { .. }) => AnswerRole::Silent,
            () if group.lacks_leader() => AnswerRole::Refuse(errors::CLUSTER_NOT_AVAIL),
            () if group.leads() => AnswerRole::Answer,
            () => AnswerRole::Silent,
        };
        if is_of_list(call) {
            return of_list();
        }
        let Some(name) = led(call) else {
            return AnswerRole::Answer;
        };
        let account = &self.account.account.name;
        let Some(assigned) = group.read(|registry| registry.stream(account, name).cloned()) else {
            // The leader of the meta group reports a missing stream.
            return of_list();
        };
        let role = match group.held.get(assigned.group) {
            Some(replica) if replica.leads() => AnswerRole::Answer,
            Some(replica) if replica.speaks_without_quorum() => {
                without_quorum(call, assigned.group, &replica.stream)
            }
            _ if group.leads() && group.is_away(&assigned) => while_offline(call, assigned.group),
            _ => return AnswerRole::Silent,
        };
        of_doomed(call, |name| group.is_doomed(assigned.group, name)).map_or(role, AnswerRole::Refuse)
    }
}
