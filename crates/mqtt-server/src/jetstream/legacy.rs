//! Converts the streams of old nats-servers: one stream per session, and all retained messages on a single subject.

use natterjack_jsapi::json;
use natterjack_jsapi::request::{MsgGet, StreamList};
use natterjack_jsapi::stream::StreamConfig;
use natterjack_mqtt::record::{self, RETAINED, RETAINED_PREFIX, SESSIONS};
use natterjack_mqtt_session::host::{Backend as _, Failure, FailureKind, Request, Response, Stream};
use natterjack_mqtt_session::record::hash;
use natterjack_subject::routable::Routable;
use serde_json::Value;

use super::wire::{self, Encoded, Form};
use super::{Port, Requester};

/// Prefix of the name of a stream that holds one session, on a subject equal to that name.
const SESSION_STREAM_PREFIX: &str = "$MQTT_sess_";
/// The former subject of all retained messages.
const RETAINED_SUBJECT: &str = "$MQTT.rmsgs";

impl<P: Port> Requester<P> {
    /// Sends a request while the streams are being set up.
    async fn call_in_setup(&mut self, request: &Request<'_>) -> Response {
        self.call_jetstream(&wire::encode(request, &self.account)).await
    }

    /// Moves the sessions that have a stream of their own into the common stream.
    pub(super) async fn transfer_sessions(&mut self) -> Result<(), Failure> {
        let (mut streams, mut page) = (Vec::new(), StreamList::default());
        loop {
            let request = Encoded::api("STREAM.NAMES".to_owned(), json::to_vec(&page), Form::Done);
            let names = self
                .exchange(&request, |response| Some(wire::list(&response, "streams")))
                .await?;
            if names.is_empty() {
                break;
            }
            let old = names
                .iter()
                .filter_map(Value::as_str)
                .filter(|name| name.starts_with(SESSION_STREAM_PREFIX));
            streams.extend(old.map(str::to_owned));
            page.offset += i64::try_from(names.len()).unwrap_or(0);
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

    async fn transfer_session(&mut self, stream: &str) -> Result<(), Failure> {
        let get = MsgGet {
            last_by_subj: stream.to_owned(),
            ..MsgGet::default()
        };
        let request = Encoded::api(
            format!("STREAM.MSG.GET.{stream}"),
            json::to_vec(&get),
            Form::Message,
        );
        let payload = &self
            .call_jetstream(&request)
            .await?
            .into_message()
            .unwrap_or_default()
            .payload;
        let session = serde_json::from_slice::<record::Session>(payload).ok();
        let Some(session) = session.filter(|session| !session.id.is_empty()) else {
            tracing::warn!("Stream {stream:?} holds no MQTT session, skipping");
            return Ok(());
        };
        let subject = &format!("{}{}", self.session_prefix(), hash(&session.id)).into_bytes();
        // A session that was stored in the meantime is newer.
        let headers = &record::headers(&[("Nats-Expected-Last-Subject-Sequence", b"0")]);
        match self
            .call_in_setup(&Request::Store {
                subject,
                headers,
                payload,
            })
            .await
        {
            Err(failure) if failure.kind != FailureKind::Conflict => return Err(failure),
            _ => {}
        }
        self.call_jetstream(&Encoded::api(
            format!("STREAM.DELETE.{stream}"),
            Vec::new(),
            Form::Done,
        ))
        .await
        .map(drop)
    }

    /// Moves each retained message to its own subject, if the stream with `config` has the old layout. The per-subject
    /// limit is set last: it would discard the old messages, and its absence lets an interrupted conversion continue.
    pub(super) async fn convert_retained(&mut self, config: &mut StreamConfig) -> Result<(), Failure> {
        let subjects = vec![format!("{RETAINED_PREFIX}>")];
        if config.subjects != subjects {
            config.subjects = subjects;
            self.stream_api("UPDATE", RETAINED, Some(config)).await?;
        }
        if config.max_msgs_per_subject == 1 {
            return Ok(());
        }
        let (stream, filter) = (Stream::Retained, RETAINED_SUBJECT);
        while let Some(found) = self
            .call_in_setup(&Request::Next {
                stream,
                filter,
                from: 1,
            })
            .await?
            .into_message()
        {
            let old: Value = serde_json::from_slice(&found.payload).unwrap_or_default();
            if let Some(subject) = old["subject"]
                .as_str()
                .filter(|subject| Routable::filter(subject).is_ok())
            {
                let subject = &format!("{RETAINED_PREFIX}{subject}").into_bytes();
                self.call_in_setup(&Request::Store {
                    subject,
                    headers: b"",
                    payload: &found.payload,
                })
                .await?;
            }
            self.call_in_setup(&Request::DeleteMessage {
                stream,
                sequence: found.sequence,
            })
            .await?;
        }
        config.max_msgs_per_subject = 1;
        self.stream_api("UPDATE", RETAINED, Some(config)).await.map(drop)
    }
}
