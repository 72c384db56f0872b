//! Converts the streams of old nats-servers: one stream per session, and all retained messages on a single subject.

use natterjack_mqtt::record::{self, RETAINED, RETAINED_PREFIX, SESSIONS};
use natterjack_subject::is_valid_subject;
use natterjack_subject::names::name_hash;
use serde_json::{Value, json};

use super::api::{ApiError, decode_message};
use crate::mqtt::HASH_LEN;
use crate::mqtt::client::Client;
use crate::mqtt::retained::next_request;

/// Prefix of the name of a stream that holds one session, on a subject equal to that name.
const SESSION_STREAM_PREFIX: &str = "$MQTT_sess_";
/// The former subject of all retained messages.
const RETAINED_SUBJECT: &str = "$MQTT.rmsgs";

impl Client {
    /// Moves the sessions that have a stream of their own into the common stream.
    pub(super) async fn transfer_sessions(&mut self) -> Result<(), ApiError> {
        let (mut streams, mut offset) = (Vec::new(), 0);
        loop {
            let page = self
                .api_with_retry("STREAM.NAMES", &json!({ "offset": offset }))
                .await?;
            let names = page["streams"].as_array().map_or(&[][..], Vec::as_slice);
            let old = names
                .iter()
                .filter_map(Value::as_str)
                .filter(|name| name.starts_with(SESSION_STREAM_PREFIX));
            streams.extend(old.map(str::to_owned));
            offset += names.len() as u64;
            if names.is_empty() || offset >= page["total"].as_u64().unwrap_or(0) {
                break;
            }
        }
        if streams.is_empty() {
            return Ok(());
        }
        tracing::info!("Transferring {} MQTT session streams...", streams.len());
        for stream in &streams {
            tracing::info!("  Transferring stream {stream:?} to {SESSIONS:?}");
            self.transfer_session(stream).await?;
        }
        tracing::info!("Transfer of {} MQTT session streams done!", streams.len());
        Ok(())
    }

    async fn transfer_session(&mut self, stream: &str) -> Result<(), ApiError> {
        let request = json!({ "last_by_subj": stream });
        let data = match self
            .api_with_retry(&format!("STREAM.MSG.GET.{stream}"), &request)
            .await
        {
            Err(failure) if failure.code == ApiError::NO_MESSAGE => Vec::new(),
            found => decode_message(&found?["message"]).1,
        };
        let session = serde_json::from_slice::<record::Session>(&data).ok();
        let Some(session) = session.filter(|session| !session.id.is_empty()) else {
            tracing::warn!("Stream {stream:?} holds no MQTT session, skipping");
            return Ok(());
        };
        let subject = self.session_prefix() + &name_hash(&session.id, HASH_LEN);
        // A session that was stored in the meantime is newer.
        let headers = record::headers(&[("Nats-Expected-Last-Subject-Sequence", b"0")]);
        match self.request(subject.as_bytes(), &headers, &data).await {
            Err(failure) if failure.code != ApiError::WRONG_LAST_SEQUENCE => return Err(failure),
            _ => {}
        }
        self.api(&format!("STREAM.DELETE.{stream}"), &Value::Null)
            .await
            .map(drop)
    }

    /// Moves each retained message to its own subject, if the stream with `config` has the old layout. The per-subject
    /// limit is set last: it would discard the old messages, and its absence lets an interrupted conversion continue.
    pub(super) async fn convert_retained(&mut self, mut config: Value) -> Result<(), ApiError> {
        let update = format!("STREAM.UPDATE.{RETAINED}");
        let subjects = json!([format!("{RETAINED_PREFIX}>")]);
        if config["subjects"] != subjects {
            config["subjects"] = subjects;
            self.api_with_retry(&update, &config).await?;
        }
        if config["max_msgs_per_subject"] == 1 {
            return Ok(());
        }
        let get = format!("STREAM.MSG.GET.{RETAINED}");
        loop {
            let found = match self
                .api_with_retry(&get, &next_request(RETAINED_SUBJECT, 1))
                .await
            {
                Err(failure) if failure.code == ApiError::NO_MESSAGE => break,
                found => found?,
            };
            let (_, data) = decode_message(&found["message"]);
            let old: Value = serde_json::from_slice(&data).unwrap_or_default();
            if let Some(subject) = old["subject"]
                .as_str()
                .filter(|subject| is_valid_subject(subject.as_bytes()))
            {
                self.request(format!("{RETAINED_PREFIX}{subject}").as_bytes(), b"", &data)
                    .await?;
            }
            let request = json!({ "seq": found["message"]["seq"], "no_erase": true });
            self.api(&format!("STREAM.MSG.DELETE.{RETAINED}"), &request)
                .await?;
        }
        config["max_msgs_per_subject"] = 1.into();
        self.api_with_retry(&update, &config).await.map(drop)
    }
}
