//! Publishes a message that a stream must store, and explains why none did.

use std::time::Duration;

use anyhow::anyhow;
use natterjack_client::jetstream::error::PublishError;
use natterjack_client::{HeaderBlock, Message, RequestError};
use serde_json::json;

use crate::permissions::Violation;
use crate::session::{NO_META_LEADER, Session, is_api_error};

/// Maximum wait for the stream lookup, which gets no response from a cluster that is electing a leader.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

const UNCERTAIN: &str = "the message may or may not have been stored";

/// Publishes a message and returns the stream's reply.
pub(crate) async fn request(
    session: &Session,
    subject: &str,
    headers: &HeaderBlock,
    payload: &[u8],
) -> anyhow::Result<Message> {
    let error = match session.request_with(subject, headers, payload).await {
        Ok(reply) => return Ok(reply),
        Err(error) => error,
    };
    Err(match error.downcast_ref() {
        Some(RequestError::NoResponders) => explain_no_responders(session, subject).await,
        Some(RequestError::Timeout(_)) => error.context(UNCERTAIN),
        _ => error,
    })
}

/// Explains why the client could not store a message on `subject`.
pub(crate) async fn explain(session: &Session, subject: &str, error: PublishError) -> anyhow::Error {
    match error {
        PublishError::NoStream => explain_no_responders(session, subject).await,
        PublishError::Timeout(limit) => anyhow!(RequestError::Timeout(limit)).context(UNCERTAIN),
        PublishError::Forbidden(text) => Violation(text).into(),
        PublishError::Api(error) => error.into(),
        error => error.into(),
    }
}

/// A stream without a leader has no responders, just like a subject without a stream.
async fn explain_no_responders(session: &Session, subject: &str) -> anyhow::Error {
    let filter = json!({"subject": subject});
    let lookup = tokio::time::timeout(LOOKUP_TIMEOUT, session.api("STREAM.NAMES", &filter)).await;
    match lookup {
        Ok(Ok(names)) => match names["streams"][0].as_str() {
            Some(stream) => {
                anyhow!("the message was not stored: stream {stream} is offline or has no leader")
            }
            None => anyhow!("no stream listens on subject {subject:?}"),
        },
        Ok(Err(error)) if is_api_error(&error, NO_META_LEADER) => anyhow!(
            "the message was not stored: the cluster has no meta leader and may have lost its quorum, and no stream \
             responded on {subject:?}"
        ),
        Ok(Err(error)) if !error.is::<Violation>() => {
            error.context(format!("no stream responded on subject {subject:?}"))
        }
        _ => anyhow!("no stream responded on subject {subject:?}: there is none, or it has no leader"),
    }
}
