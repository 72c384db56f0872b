//! Reads one stored message without a consumer.

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use natterjack_client::Headers;
use natterjack_jsapi::GoTime;
use natterjack_jsapi::errors::NO_MESSAGE_FOUND;
use serde_json::{Value, json};

use super::pull::Metadata;
use crate::messaging::received::Received;
use crate::permissions::Violation;
use crate::session::{NoJetStream, Session, is_api_error};

/// A message of a stream.
#[derive(Debug)]
pub(crate) struct Stored {
    pub(crate) subject: String,
    pub(crate) seq: u64,
    pub(crate) time: GoTime,
    /// The headers in wire format.
    header_block: Vec<u8>,
    pub(crate) payload: Vec<u8>,
}

impl Stored {
    fn headers(&self) -> Headers<'_> {
        Headers::new(&self.header_block)
    }

    /// The first value of the header `name`.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        str::from_utf8(self.headers().get(name)?).ok()
    }

    pub(crate) fn as_received(&self, stream: &str) -> Received<'_> {
        Received {
            subject: self.subject.as_str().into(),
            reply: None,
            headers: self.headers().iter().collect(),
            header_block: self.header_block.as_slice().into(),
            payload: &self.payload,
            metadata: Some(Metadata {
                stream: stream.to_owned(),
                stream_seq: self.seq,
                time: self.time,
                ..Metadata::default()
            }),
        }
    }

    /// The message as `STREAM.MSG.GET` returns it.
    pub(crate) fn to_json(&self) -> Value {
        let mut message = json!({"subject": self.subject, "seq": self.seq});
        for (key, bytes) in [("hdrs", &self.header_block), ("data", &self.payload)] {
            if !bytes.is_empty() {
                message[key] = STANDARD.encode(bytes).into();
            }
        }
        message["time"] = self.time.to_string().into();
        message
    }
}

/// Returns the message of `stream` that `request` selects. Asks the stream's leader, whose answer is never stale. If the
/// user may not do that, or the account does not import it, uses a direct get, as client libraries do.
pub(crate) async fn get(session: &Session, stream: &str, request: &Value) -> anyhow::Result<Option<Stored>> {
    let message = match session.api(&format!("STREAM.MSG.GET.{stream}"), request).await {
        Ok(mut response) => response["message"].take(),
        Err(error) if is_api_error(&error, NO_MESSAGE_FOUND.err_code) => return Ok(None),
        Err(error) if error.is::<Violation>() || error.is::<NoJetStream>() => {
            return direct_get(session, stream, request, error).await;
        }
        Err(error) => return Err(error),
    };
    let text = |name: &str| message[name].as_str().unwrap_or_default();
    Ok(Some(Stored {
        subject: text("subject").to_owned(),
        seq: message["seq"]
            .as_u64()
            .context("the server's response has no message")?,
        time: GoTime::parse(text("time")).unwrap_or_default(),
        header_block: STANDARD.decode(text("hdrs"))?,
        payload: STANDARD.decode(text("data"))?,
    }))
}

/// Fails with `refusal` if the stream does not serve direct gets.
async fn direct_get(
    session: &Session,
    stream: &str,
    request: &Value,
    refusal: anyhow::Error,
) -> anyhow::Result<Option<Stored>> {
    let api = format!("{}DIRECT.GET.{stream}", session.context.api_prefix());
    // Only this form can be permitted for single subjects.
    let reply = match request["last_by_subj"].as_str() {
        Some(subject) => session.request(&format!("{api}.{subject}"), b"").await,
        None => session.request(&api, request.to_string().as_bytes()).await,
    };
    let reply = reply.map_err(|error| if error.is::<Violation>() { error } else { refusal })?;
    match reply.status() {
        None => {}
        Some((404, _)) => return Ok(None),
        Some((code, text)) => anyhow::bail!("the direct get failed: {text} ({code})"),
    }
    let message = Received::from_direct_get(&reply)?;
    let metadata = message.metadata.unwrap_or_default();
    Ok(Some(Stored {
        subject: message.subject.into_owned(),
        seq: metadata.stream_seq,
        time: metadata.time,
        header_block: message.header_block.into_owned(),
        payload: message.payload.to_vec(),
    }))
}
