//! Creates, updates, inspects and deletes streams and consumers, with one method per API endpoint.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use natterjack_jsapi::GoTime;
use natterjack_jsapi::account::AccountInfo;
use natterjack_jsapi::consumer::{ConsumerAction, ConsumerConfig, ConsumerInfo, CreateRequest};
use natterjack_jsapi::json::{self, Base64, Decoding, GoFields, GoJson, Json, write::ObjectWriter};
use natterjack_jsapi::request::{MsgDelete, MsgGet, Purge};
use natterjack_jsapi::stream::{StreamConfig, StreamInfo};
use natterjack_proto::Headers;

use super::JetStream;
use super::api::{EmptyResponse, PurgeResponse, parse_response, validate_name};
use super::error::{
    AccountInfoError, CallError, ConsumerInfoError, ConsumerNamesError, CreateConsumerError,
    CreateStreamError, DeleteConsumerError, DeleteMessageError, DeleteStreamError, GetMessageError,
    PurgeStreamError, StreamInfoError, StreamNamesError, UpdateConsumerError, UpdateStreamError,
};

/// A message stored in a stream.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StoredMessage {
    /// The subject.
    pub subject: String,
    /// The stream sequence.
    pub seq: u64,
    /// The payload.
    pub payload: Bytes,
    /// When the message was stored.
    pub time: GoTime,
    pub(super) headers: Vec<u8>,
}

impl StoredMessage {
    /// The headers; empty if there are none.
    #[must_use]
    pub fn headers(&self) -> Headers<'_> {
        Headers::new(&self.headers)
    }

    /// Parses a `STREAM.MSG.GET` response. The payload is cut out first, because it may exceed the JSON reader's size
    /// limit. The `"data":"` pattern cannot occur inside a JSON string, where quotes are escaped.
    fn read(body: &[u8]) -> Result<Self, CallError> {
        const NAME: &[u8] = b"\"data\":\"";
        let unreadable = || CallError::Answer("invalid payload encoding".into());
        let Some(start) = body.windows(NAME.len()).position(|at| at == NAME) else {
            return parse_response::<MsgGetResponse>(body).map(|stored| stored.message);
        };
        let start = start + NAME.len();
        let length = body[start..]
            .iter()
            .position(|b| *b == b'"')
            .ok_or_else(unreadable)?;
        let payload = STANDARD
            .decode(&body[start..start + length])
            .map_err(|_| unreadable())?;
        let rest = [&body[..start], &body[start + length..]].concat();
        let mut message = parse_response::<MsgGetResponse>(&rest)?.message;
        message.payload = payload.into();
        Ok(message)
    }
}

impl GoFields for StoredMessage {
    fn encode_fields(&self, object: &mut ObjectWriter<'_>) {
        object.text("subject", &self.subject);
        object.field("seq", &self.seq);
    }

    fn decode_field(&mut self, name: &str, json: &Json<'_>, cx: &mut Decoding) -> bool {
        match name {
            "subject" => self.subject.decode(json, cx),
            "seq" => self.seq.decode(json, cx),
            "hdrs" => {
                let mut headers = Base64::default();
                headers.decode(json, cx);
                self.headers = headers.0;
            }
            "time" => self.time.decode(json, cx),
            _ => return false,
        }
        true
    }
}

/// The response envelope of a stored message.
#[derive(Debug, Default)]
struct MsgGetResponse {
    message: StoredMessage,
}

impl GoFields for MsgGetResponse {
    fn encode_fields(&self, _object: &mut ObjectWriter<'_>) {}

    fn decode_field(&mut self, name: &str, json: &Json<'_>, cx: &mut Decoding) -> bool {
        let known = name == "message";
        if known {
            json::decode_object(&mut self.message, json, cx, "StoredMsg");
        }
        known
    }
}

impl JetStream {
    /// Returns the account's JetStream usage and limits.
    ///
    /// # Errors
    /// [`AccountInfoError`].
    pub async fn account_info(&self) -> Result<AccountInfo, AccountInfoError> {
        Ok(self.call("INFO", b"").await?)
    }

    /// Creates a stream. Succeeds if it already exists with the same configuration.
    ///
    /// # Errors
    /// [`CreateStreamError`].
    pub async fn create_stream(&self, config: &StreamConfig) -> Result<StreamInfo, CreateStreamError> {
        let call = format!("STREAM.CREATE.{}", validate_name(&config.name)?);
        Ok(self.call(&call, &json::to_vec(config)).await?)
    }

    /// Updates a stream.
    ///
    /// # Errors
    /// [`UpdateStreamError`].
    pub async fn update_stream(&self, config: &StreamConfig) -> Result<StreamInfo, UpdateStreamError> {
        let call = format!("STREAM.UPDATE.{}", validate_name(&config.name)?);
        Ok(self.call(&call, &json::to_vec(config)).await?)
    }

    /// Returns the configuration and state of a stream.
    ///
    /// # Errors
    /// [`StreamInfoError`].
    pub async fn stream_info(&self, stream: &str) -> Result<StreamInfo, StreamInfoError> {
        Ok(self
            .call(&format!("STREAM.INFO.{}", validate_name(stream)?), b"")
            .await?)
    }

    /// Deletes a stream with all its messages and consumers.
    ///
    /// # Errors
    /// [`DeleteStreamError`].
    pub async fn delete_stream(&self, stream: &str) -> Result<(), DeleteStreamError> {
        let _: EmptyResponse = self
            .call(&format!("STREAM.DELETE.{}", validate_name(stream)?), b"")
            .await?;
        Ok(())
    }

    /// Purges all messages of a stream, or those that `which` selects. Returns the number purged.
    ///
    /// # Errors
    /// [`PurgeStreamError`].
    pub async fn purge_stream(&self, stream: &str, which: &Purge) -> Result<u64, PurgeStreamError> {
        let call = format!("STREAM.PURGE.{}", validate_name(stream)?);
        let response: PurgeResponse = self.call(&call, &json::to_vec(which)).await?;
        Ok(response.purged)
    }

    /// Returns the names of all streams, or of the streams that match `subject`.
    ///
    /// # Errors
    /// [`StreamNamesError`].
    pub async fn stream_names(&self, subject: Option<&str>) -> Result<Vec<String>, StreamNamesError> {
        Ok(self.names("STREAM.NAMES", subject).await?)
    }

    /// Gets a stored message, by sequence or as the last one on a subject.
    ///
    /// # Errors
    /// [`GetMessageError`].
    pub async fn get_message(&self, stream: &str, which: &MsgGet) -> Result<StoredMessage, GetMessageError> {
        let call = format!("STREAM.MSG.GET.{}", validate_name(stream)?);
        let body = self.call_raw(&call, &json::to_vec(which)).await?;
        Ok(StoredMessage::read(&body)?)
    }

    /// Deletes a stored message and overwrites its bytes.
    ///
    /// # Errors
    /// [`DeleteMessageError`].
    pub async fn delete_message(&self, stream: &str, seq: u64) -> Result<(), DeleteMessageError> {
        let call = format!("STREAM.MSG.DELETE.{}", validate_name(stream)?);
        let which = MsgDelete { seq, no_erase: false };
        let _: EmptyResponse = self.call(&call, &json::to_vec(&which)).await?;
        Ok(())
    }

    /// Creates a consumer. Fails if it already exists with a different configuration.
    ///
    /// # Errors
    /// [`CreateConsumerError`].
    pub async fn create_consumer(
        &self,
        stream: &str,
        config: &ConsumerConfig,
    ) -> Result<ConsumerInfo, CreateConsumerError> {
        Ok(self.put_consumer(stream, config, ConsumerAction::Create).await?)
    }

    /// Updates a consumer.
    ///
    /// # Errors
    /// [`UpdateConsumerError`].
    pub async fn update_consumer(
        &self,
        stream: &str,
        config: &ConsumerConfig,
    ) -> Result<ConsumerInfo, UpdateConsumerError> {
        Ok(self.put_consumer(stream, config, ConsumerAction::Update).await?)
    }

    pub(super) async fn put_consumer(
        &self,
        stream: &str,
        config: &ConsumerConfig,
        action: ConsumerAction,
    ) -> Result<ConsumerInfo, CallError> {
        let name = if config.name.is_empty() {
            &config.durable_name
        } else {
            &config.name
        };
        let mut call = format!("CONSUMER.CREATE.{}", validate_name(stream)?);
        if !name.is_empty() {
            call = format!("{call}.{}", validate_name(name)?);
            if !config.filter_subject.is_empty() {
                call = format!("{call}.{}", config.filter_subject);
            }
        }
        let request = CreateRequest {
            stream_name: stream.to_owned(),
            config: config.clone(),
            action,
            pedantic: false,
        };
        self.call(&call, &json::to_vec(&request)).await
    }

    /// Returns the configuration and state of a consumer.
    ///
    /// # Errors
    /// [`ConsumerInfoError`].
    pub async fn consumer_info(
        &self,
        stream: &str,
        consumer: &str,
    ) -> Result<ConsumerInfo, ConsumerInfoError> {
        let call = format!(
            "CONSUMER.INFO.{}.{}",
            validate_name(stream)?,
            validate_name(consumer)?
        );
        Ok(self.call(&call, b"").await?)
    }

    /// Deletes a consumer.
    ///
    /// # Errors
    /// [`DeleteConsumerError`].
    pub async fn delete_consumer(&self, stream: &str, consumer: &str) -> Result<(), DeleteConsumerError> {
        let call = format!(
            "CONSUMER.DELETE.{}.{}",
            validate_name(stream)?,
            validate_name(consumer)?
        );
        let _: EmptyResponse = self.call(&call, b"").await?;
        Ok(())
    }

    /// Returns the names of a stream's consumers.
    ///
    /// # Errors
    /// [`ConsumerNamesError`].
    pub async fn consumer_names(&self, stream: &str) -> Result<Vec<String>, ConsumerNamesError> {
        Ok(self
            .names(&format!("CONSUMER.NAMES.{}", validate_name(stream)?), None)
            .await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_messages_of_all_sizes() {
        let read = |text: &str| StoredMessage::read(text.as_bytes());
        let message = read(
            r#"{"type":"x","message":{"subject":"a","seq":7,"hdrs":"TkFUUy8xLjANCkE6IDENCg0K","data":"aGk=","time":"1970-01-01T00:00:01Z"}}"#,
        )
        .unwrap();
        assert_eq!((message.subject.as_str(), message.seq), ("a", 7));
        assert_eq!(
            (&message.payload[..], message.headers().get("A")),
            (&b"hi"[..], Some(&b"1"[..]))
        );
        assert_eq!(message.time, GoTime(1_000_000_000));
        let message = read(r#"{"message":{"subject":"a","seq":7,"time":"1970-01-01T00:00:01Z"}}"#).unwrap();
        assert!(message.payload.is_empty());
        let large = format!(
            r#"{{"message":{{"subject":"a","seq":1,"data":"{}"}}}}"#,
            "AAAA".repeat(500_000)
        );
        assert_eq!(read(&large).unwrap().payload.len(), 1_500_000);
        assert!(read(r#"{"message":{"data":"?"}}"#).is_err());
        assert!(matches!(
            read(r#"{"error":{"code":404,"err_code":10037}}"#),
            Err(CallError::Api(_))
        ));
    }
}
