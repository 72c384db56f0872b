//! Reads one stored message without a consumer.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use natterjack_client::jetstream::StoredMessage;
use natterjack_jsapi::errors::NO_MESSAGE_FOUND;
use natterjack_jsapi::request::MsgGet;
use serde_json::{Value, json};

use super::errors;
use super::pull::Metadata;
use crate::messaging::received::Received;
use crate::session::{Session, is_api_error};

pub(crate) fn as_received<'a>(message: &'a StoredMessage, stream: &str) -> Received<'a> {
    Received {
        subject: message.subject.as_str().into(),
        reply: None,
        headers: message.headers().iter().collect(),
        header_block: message.headers().as_bytes().into(),
        payload: &message.payload,
        metadata: Some(Metadata {
            stream: stream.to_owned(),
            stream_seq: message.seq,
            time: message.time,
            ..Metadata::default()
        }),
    }
}

/// The message as `STREAM.MSG.GET` returns it.
pub(crate) fn to_json(message: &StoredMessage) -> Value {
    let mut json = json!({"subject": message.subject, "seq": message.seq});
    for (key, bytes) in [
        ("hdrs", message.headers().as_bytes()),
        ("data", &message.payload[..]),
    ] {
        if !bytes.is_empty() {
            json[key] = STANDARD.encode(bytes).into();
        }
    }
    json["time"] = message.time.to_string().into();
    json
}

/// Selects the last message on `subject`.
pub(crate) fn last_on(subject: &str) -> MsgGet {
    MsgGet {
        last_by_subj: subject.to_owned(),
        ..MsgGet::default()
    }
}

/// Returns the message of `stream` that `which` selects: from the leader, or by a direct get if the user may only do that.
pub(crate) async fn get(session: &Session, stream: &str, which: &MsgGet) -> anyhow::Result<StoredMessage> {
    let message = session
        .jetstream()
        .await?
        .get_message_or_direct(stream, which)
        .await;
    message.map_err(|error| errors::get(stream, error))
}

/// Like [`get`], but returns `None` if there is no such message.
pub(crate) async fn find(
    session: &Session,
    stream: &str,
    which: &MsgGet,
) -> anyhow::Result<Option<StoredMessage>> {
    match get(session, stream, which).await {
        Err(error) if is_api_error(&error, NO_MESSAGE_FOUND.err_code) => Ok(None),
        message => message.map(Some),
    }
}
