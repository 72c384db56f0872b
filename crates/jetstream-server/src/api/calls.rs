//! Classifies API calls, and runs the checks that need no stream.

use natterjack_jsapi::consumer::CreateRequest;
use natterjack_jsapi::request::Pause;
use natterjack_jsapi::subjects::BodyRule;
use natterjack_jsapi::{ApiCall, ApiError, errors};

use super::Request;

/// Whether `call` needs clustered mode.
pub(super) const fn is_clustered_only(call: &ApiCall<'_>) -> bool {
    matches!(
        call,
        ApiCall::StreamPeerRemove { .. }
            | ApiCall::StreamPeerEvacuate { .. }
            | ApiCall::StreamCancelMove { .. }
            | ApiCall::StreamLeaderStepDown { .. }
            | ApiCall::ConsumerLeaderStepDown { .. }
            | ApiCall::ConsumerPeerRemove { .. }
            | ApiCall::ConsumerPeerEvacuate { .. }
    )
}

/// A call that the stream's leader forwards to the server that serves the consumer, and answers itself if that is silent.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ConsumerCall {
    /// CONSUMER.INFO or CONSUMER.EXPLAIN.
    Info,
    DeadLetters(DeadLetterCall),
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum DeadLetterCall {
    Redrive,
    Unblock,
}

/// A call that the stream's task handles, other than the creation of a consumer.
#[derive(Debug)]
pub(crate) enum StreamCall {
    /// STREAM.INFO or STREAM.EXPLAIN.
    Info,
    Purge,
    Fill,
    GetMessage,
    DeleteMessage,
    ConsumerNames,
    ConsumerList,
    Consumer(String, ConsumerCall),
    DeleteConsumer(String),
    PauseConsumer(String),
    UnpinConsumer(String),
    ResetConsumer(String),
}

impl StreamCall {
    /// Returns `None` for any other call.
    pub(super) fn new(call: &ApiCall<'_>) -> Option<Self> {
        Some(match *call {
            ApiCall::StreamInfo { .. } | ApiCall::StreamExplain { .. } => Self::Info,
            ApiCall::StreamFill { .. } => Self::Fill,
            ApiCall::StreamPurge { .. } => Self::Purge,
            ApiCall::StreamMsgGet { .. } => Self::GetMessage,
            ApiCall::StreamMsgDelete { .. } => Self::DeleteMessage,
            ApiCall::ConsumerNames { .. } => Self::ConsumerNames,
            ApiCall::ConsumerList { .. } => Self::ConsumerList,
            ApiCall::ConsumerInfo { consumer, .. } | ApiCall::ConsumerExplain { consumer, .. } => {
                Self::Consumer(consumer.to_owned(), ConsumerCall::Info)
            }
            ApiCall::StreamRedrive { consumer, .. } => Self::Consumer(
                consumer.to_owned(),
                ConsumerCall::DeadLetters(DeadLetterCall::Redrive),
            ),
            ApiCall::ConsumerUnblock { consumer, .. } => Self::Consumer(
                consumer.to_owned(),
                ConsumerCall::DeadLetters(DeadLetterCall::Unblock),
            ),
            ApiCall::ConsumerDelete { consumer, .. } => Self::DeleteConsumer(consumer.to_owned()),
            ApiCall::ConsumerPause { consumer, .. } => Self::PauseConsumer(consumer.to_owned()),
            ApiCall::ConsumerUnpin { consumer, .. } => Self::UnpinConsumer(consumer.to_owned()),
            ApiCall::ConsumerReset { consumer, .. } => Self::ResetConsumer(consumer.to_owned()),
            _ => return None,
        })
    }

    /// The consumer that the call is about.
    pub(super) fn consumer(&self) -> Option<&str> {
        match self {
            Self::Consumer(name, _)
            | Self::DeleteConsumer(name)
            | Self::PauseConsumer(name)
            | Self::UnpinConsumer(name)
            | Self::ResetConsumer(name) => Some(name),
            Self::Info
            | Self::Purge
            | Self::Fill
            | Self::GetMessage
            | Self::DeleteMessage
            | Self::ConsumerNames
            | Self::ConsumerList => None,
        }
    }

    /// Whether the call must see all messages that were published before it.
    pub(super) const fn is_read(&self) -> bool {
        matches!(
            self,
            Self::Info
                | Self::GetMessage
                | Self::DeleteMessage
                | Self::ConsumerNames
                | Self::ConsumerList
                | Self::Consumer(..)
        )
    }

    /// Whether handling the call takes a time that does not grow with the stream.
    pub(super) const fn is_quick(&self) -> bool {
        matches!(
            self,
            Self::GetMessage | Self::DeleteMessage | Self::DeleteConsumer(_)
        )
    }
}

/// Checks that the body is empty or present, as `call` requires.
pub(super) fn check_body(request: &Request, call: &ApiCall<'_>) -> Result<(), ApiError> {
    match call.spec().body {
        BodyRule::Empty if !request.is_empty() => Err(errors::NOT_EMPTY_REQUEST),
        BodyRule::Required if request.is_empty() => Err(errors::BAD_REQUEST),
        BodyRule::Empty | BodyRule::Required | BodyRule::Any => Ok(()),
    }
}

/// Runs the checks that nats-server performs before it rejects a request for its required API level.
pub(super) fn check_before_api_level(
    request: &Request,
    call: &ApiCall<'_>,
    strict: bool,
) -> Result<(), ApiError> {
    match call {
        ApiCall::ConsumerCreate { .. } | ApiCall::ConsumerDurableCreate { .. } => request
            .parse::<CreateRequest>("CreateConsumerRequest", strict)
            .map(drop),
        ApiCall::ConsumerPause { .. } => request
            .parse::<Pause>("JSApiConsumerPauseRequest", strict)
            .map(drop),
        ApiCall::ConsumerInfo { .. } | ApiCall::ConsumerExplain { .. } => check_body(request, call),
        _ => Ok(()),
    }
}
