//! JetStream errors, one enum per operation. API errors keep the server's code, `err_code` and description.

use std::time::Duration;

use natterjack_jsapi::ApiError;

use crate::error::{PublishError as SendError, RequestError, SubscribeError};

/// A failed API call. Converts to and from the error enum of each operation.
#[derive(Debug)]
pub(crate) enum CallError {
    Name(String),
    Request(RequestError),
    Api(ApiError),
    Answer(String),
}

macro_rules! call_errors {
    ($( $(#[$meta:meta])* $name:ident )*) => {
        $(
            $(#[$meta])*
            #[derive(Debug, thiserror::Error)]
            #[non_exhaustive]
            pub enum $name {
                /// An invalid stream or consumer name.
                #[error("invalid name {0:?}")]
                Name(String),
                /// The request failed or received no response.
                #[error(transparent)]
                Request(#[from] RequestError),
                /// The server returned an error.
                #[error(transparent)]
                Api(#[from] ApiError),
                /// The response could not be parsed.
                #[error("invalid response: {0}")]
                Answer(String),
            }

            impl $name {
                /// Returns the server's error, if this is an API error.
                #[must_use]
                pub const fn api(&self) -> Option<&ApiError> {
                    match self {
                        Self::Api(error) => Some(error),
                        Self::Name(_) | Self::Request(_) | Self::Answer(_) => None,
                    }
                }
            }

            impl From<$name> for CallError {
                fn from(error: $name) -> Self {
                    match error {
                        $name::Name(name) => Self::Name(name),
                        $name::Request(error) => Self::Request(error),
                        $name::Api(error) => Self::Api(error),
                        $name::Answer(text) => Self::Answer(text),
                    }
                }
            }

            impl From<CallError> for $name {
                fn from(error: CallError) -> Self {
                    match error {
                        CallError::Name(name) => Self::Name(name),
                        CallError::Request(error) => Self::Request(error),
                        CallError::Api(error) => Self::Api(error),
                        CallError::Answer(text) => Self::Answer(text),
                    }
                }
            }
        )*
    };
}

call_errors! {
    /// An error while getting account information.
    AccountInfoError
    /// An error while creating a stream.
    CreateStreamError
    /// An error while updating a stream.
    UpdateStreamError
    /// An error while getting stream information.
    StreamInfoError
    /// An error while deleting a stream.
    DeleteStreamError
    /// An error while purging a stream.
    PurgeStreamError
    /// An error while listing stream names.
    StreamNamesError
    /// An error while getting a stored message.
    GetMessageError
    /// An error while deleting a stored message.
    DeleteMessageError
    /// An error while creating a consumer.
    CreateConsumerError
    /// An error while updating a consumer.
    UpdateConsumerError
    /// An error while getting consumer information.
    ConsumerInfoError
    /// An error while deleting a consumer.
    DeleteConsumerError
    /// An error while listing consumer names.
    ConsumerNamesError
    /// An error while listing streams.
    ListStreamsError
    /// An error while listing consumers.
    ListConsumersError
    /// An error while pausing or resuming a consumer.
    PauseConsumerError
    /// An error while unpinning a consumer's priority group.
    UnpinConsumerError
    /// An error while resetting a consumer.
    ResetConsumerError
    /// An error from a leader step-down request.
    StepDownError
    /// An error while removing a peer from a stream.
    RemovePeerError
    /// An error while getting the state of a stream's tier, or dropping its lost messages.
    TierStatusError
    /// An error while listing the streams of a tier.
    ListTierError
    /// An error while restoring streams from a tier.
    RestoreFromTierError
    /// An error from a raw API request.
    ApiRequestError
}

/// An error while publishing to a stream. With some variants, the message may still have been stored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PublishError {
    /// A header is invalid.
    #[error(transparent)]
    Header(#[from] crate::headers::HeaderError),
    /// The message was not sent.
    #[error(transparent)]
    Send(#[from] SendError),
    /// No stream listens on the subject.
    #[error("no stream listens on this subject")]
    NoStream,
    /// No ack arrived in time. The message may or may not be stored.
    #[error("no acknowledgement within {0:?}")]
    Timeout(Duration),
    /// The connection was lost before the ack arrived. The message may or may not be stored.
    #[error("the connection was lost before the acknowledgement")]
    Disconnected,
    /// As [`RequestError::Forbidden`].
    #[error("{0}")]
    Forbidden(String),
    /// The limit of outstanding acks was reached, and none arrived in time.
    #[error("too many publishes are awaiting acknowledgement")]
    TooManyInFlight,
    /// The server rejected the message.
    #[error(transparent)]
    Api(#[from] ApiError),
    /// The ack could not be parsed, e.g. because the responder is not a stream.
    #[error("unreadable acknowledgement: {0}")]
    Answer(String),
}

impl From<RequestError> for PublishError {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::Publish(error) => Self::Send(error),
            RequestError::NoResponders => Self::NoStream,
            RequestError::Timeout(timeout) => Self::Timeout(timeout),
            RequestError::Disconnected => Self::Disconnected,
            RequestError::Forbidden(text) => Self::Forbidden(text),
        }
    }
}

/// An error while acknowledging a message.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AckError {
    /// The message was already acknowledged.
    #[error("already acknowledged")]
    Answered,
    /// The message was not delivered by a consumer.
    #[error("not a message from a consumer")]
    NotADelivery,
    /// The ack was not sent.
    #[error(transparent)]
    Send(#[from] SendError),
    /// The server did not confirm the ack.
    #[error(transparent)]
    Request(#[from] RequestError),
}

/// An error while pulling messages. See [`is_final`](Self::is_final) for which ones are recoverable.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PullError {
    /// The stream name, the consumer name or the pull options are invalid.
    #[error("invalid pull: {0}")]
    Invalid(String),
    /// Subscribing to the inbox failed.
    #[error(transparent)]
    Subscribe(#[from] SubscribeError),
    /// The pull request was not sent.
    #[error(transparent)]
    Send(#[from] SendError),
    /// The consumer does not exist or currently has no leader.
    #[error("no responders")]
    NoResponders,
    /// The server sent an error status, e.g. `Consumer Deleted`.
    #[error("{code} {description}")]
    Status {
        /// HTTP-like code.
        code: u16,
        /// The server's description.
        description: String,
    },
    /// No message, heartbeat or end of the pull arrived in time.
    #[error("missed heartbeats from the server")]
    HeartbeatMissed,
    /// This many messages were dropped because the reader was too slow. They will be redelivered.
    #[error("{0} messages dropped by a slow reader")]
    Dropped(u64),
    /// A pull without waiting has ended because the next message is offloaded, and its tier has not returned it in time.
    #[error("the next message has not arrived from the stream's tier")]
    TierUnavailable,
}

impl PullError {
    /// Whether the error is permanent, so that pulling cannot continue.
    #[must_use]
    pub const fn is_final(&self) -> bool {
        match self {
            Self::Invalid(_) | Self::Subscribe(_) | Self::Send(_) | Self::Status { .. } => true,
            Self::NoResponders | Self::HeartbeatMissed | Self::Dropped(_) | Self::TierUnavailable => false,
        }
    }
}

/// An error from an ordered consumer.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OrderedError {
    /// Creating the consumer failed.
    #[error(transparent)]
    Create(#[from] CreateConsumerError),
    /// Pulling failed permanently.
    #[error(transparent)]
    Pull(#[from] PullError),
    /// Deleting the consumer failed.
    #[error(transparent)]
    Delete(#[from] DeleteConsumerError),
}

/// An error while reading a push consumer.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PushError {
    /// Getting the consumer's info failed.
    #[error(transparent)]
    Info(#[from] ConsumerInfoError),
    /// The consumer is a pull consumer.
    #[error("consumer {0:?} is not a push consumer")]
    NotPush(String),
    /// Subscribing to the deliver subject failed.
    #[error(transparent)]
    Subscribe(#[from] SubscribeError),
    /// Responding to flow control failed.
    #[error(transparent)]
    Send(#[from] SendError),
    /// The server sent an error status.
    #[error("{code} {description}")]
    Status {
        /// HTTP-like code.
        code: u16,
        /// The server's description.
        description: String,
    },
    /// No message or heartbeat arrived in time.
    #[error("missed heartbeats from the server")]
    HeartbeatMissed,
}
