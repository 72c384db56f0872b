//! Stream API types, further stream management calls, and the [`Stream`] handle.

use natterjack_jsapi::json::{self, Decoding, GoFields, GoJson, Json, write::ObjectWriter};
use natterjack_jsapi::paging::Pager;
use natterjack_jsapi::request::{MsgDelete, MsgGet, Peer, Purge, StepDown, StreamInfoRequest, StreamList};
use natterjack_jsapi::{ApiError, GoTime, errors};

use super::JetStream;
use super::api::{EmptyResponse, validate_name};
use super::consumer::{ConsumerConfig, ConsumerInfo, Paused, step_down_body};
use super::context::StoredMessage;
use super::error::{
    CallError, ConsumerInfoError, ConsumerNamesError, CreateConsumerError, CreateStreamError,
    DeleteConsumerError, DeleteMessageError, GetMessageError, ListConsumersError, ListStreamsError,
    PauseConsumerError, PurgeStreamError, RemovePeerError, StepDownError, StreamInfoError,
    UpdateConsumerError,
};
use super::pull::PullConsumer;

pub use natterjack_jsapi::cluster::{ClusterInfo, PeerInfo};
pub use natterjack_jsapi::stream::{
    Compression, ConsumerLimits, Discard, External, LostData, PersistMode, Placement, Republish, Retention,
    SourceConsumer, SourceInfo, Storage, StreamAlternate, StreamConfig, StreamInfo, StreamSource,
    StreamState, SubjectTransform,
};

/// Whether `error` is "stream not found".
fn is_not_found(error: &ApiError) -> bool {
    error.err_code == errors::STREAM_NOT_FOUND.err_code
}

/// One page of a `STREAM.INFO` response, whose subject counts are paged.
#[derive(Debug, Default)]
struct InfoPage {
    total: u64,
    info: StreamInfo,
}

impl GoFields for InfoPage {
    fn encode_fields(&self, object: &mut ObjectWriter<'_>) {
        object.field("total", &self.total);
        object.embed(&self.info);
    }

    fn decode_field(&mut self, name: &str, json: &Json<'_>, cx: &mut Decoding) -> bool {
        if name == "total" {
            self.total.decode(json, cx);
            return true;
        }
        self.info.decode_field(name, json, cx)
    }
}

impl JetStream {
    /// Returns the info of all streams, or of the streams that match `subject`, which may contain wildcards.
    ///
    /// # Errors
    /// [`ListStreamsError`].
    pub async fn streams(&self, subject: Option<&str>) -> Result<Vec<StreamInfo>, ListStreamsError> {
        let request = |offset| {
            let subject = subject.unwrap_or_default().to_owned();
            json::to_vec(&StreamList { offset, subject })
        };
        let name = |info: &StreamInfo| info.config.name.clone();
        Ok(self.pages("STREAM.LIST", request, name).await?)
    }

    /// Returns stream info with the requested `details`: deleted sequences and per-subject counts. Fetches all pages of
    /// subjects.
    ///
    /// # Errors
    /// [`StreamInfoError`].
    pub async fn stream_info_with(
        &self,
        stream: &str,
        details: &StreamInfoRequest,
    ) -> Result<StreamInfo, StreamInfoError> {
        let call = format!("STREAM.INFO.{}", validate_name(stream)?);
        let mut request = details.clone();
        let first: InfoPage = self.call(&call, &json::to_vec(&request)).await?;
        let (mut info, mut total) = (first.info, first.total);
        let (mut pager, mut page) = (Pager::default(), std::mem::take(&mut info.state.subjects));
        let start = request.offset.max(0);
        loop {
            let names = page.keys().map(String::as_str);
            let new = pager.add_page(names, total.saturating_sub(start.unsigned_abs()));
            let new = new.map_err(CallError::from)?;
            page.retain(|subject, _| new.contains(subject));
            info.state.subjects.extend(page);
            let Some(offset) = pager.offset() else { break };
            request.offset = start.saturating_add(offset);
            let next: InfoPage = self.call(&call, &json::to_vec(&request)).await?;
            (page, total) = (next.info.state.subjects, next.total);
        }
        Ok(info)
    }

    /// Returns a handle to an existing stream.
    ///
    /// # Errors
    /// [`StreamInfoError`].
    pub async fn get_stream(&self, stream: impl AsRef<str>) -> Result<Stream, StreamInfoError> {
        let info = self.stream_info(stream.as_ref()).await?;
        let js = self.clone();
        Ok(Stream { js, info })
    }

    /// Gets the stream that `config` names, and creates it if it is missing. An existing stream stays unchanged.
    ///
    /// # Errors
    /// [`CreateStreamError`].
    pub async fn get_or_create_stream(&self, config: &StreamConfig) -> Result<Stream, CreateStreamError> {
        let js = self.clone();
        let found: Result<StreamInfo, CallError> = self
            .call(&format!("STREAM.INFO.{}", validate_name(&config.name)?), b"")
            .await;
        let info = match found {
            Err(CallError::Api(error)) if is_not_found(&error) => self.create_stream(config).await?,
            other => other?,
        };
        Ok(Stream { js, info })
    }

    /// Updates a stream, or creates it if it does not exist.
    ///
    /// # Errors
    /// [`CreateStreamError`].
    pub async fn create_or_update_stream(
        &self,
        config: &StreamConfig,
    ) -> Result<StreamInfo, CreateStreamError> {
        let call = format!("STREAM.UPDATE.{}", validate_name(&config.name)?);
        match self.call(&call, &json::to_vec(config)).await {
            Err(CallError::Api(error)) if is_not_found(&error) => self.create_stream(config).await,
            other => Ok(other?),
        }
    }

    /// Returns the name of the stream that stores `subject`, if any.
    ///
    /// # Errors
    /// [`StreamNamesError`](super::error::StreamNamesError).
    pub async fn stream_by_subject(
        &self,
        subject: impl AsRef<str>,
    ) -> Result<Option<String>, super::error::StreamNamesError> {
        Ok(self
            .stream_names(Some(subject.as_ref()))
            .await?
            .into_iter()
            .next())
    }

    /// Deletes a stored message and, unless `no_erase`, overwrites its bytes.
    ///
    /// # Errors
    /// [`DeleteMessageError`].
    pub async fn delete_message_with(
        &self,
        stream: &str,
        which: &MsgDelete,
    ) -> Result<(), DeleteMessageError> {
        let call = format!("STREAM.MSG.DELETE.{}", validate_name(stream)?);
        let _: EmptyResponse = self.call(&call, &json::to_vec(which)).await?;
        Ok(())
    }

    /// Asks a stream's leader to step down.
    ///
    /// # Errors
    /// [`StepDownError`].
    pub async fn stream_step_down(&self, stream: &str, to: &StepDown) -> Result<(), StepDownError> {
        let call = format!("STREAM.LEADER.STEPDOWN.{}", validate_name(stream)?);
        let _: EmptyResponse = self.call(&call, &step_down_body(to)).await?;
        Ok(())
    }

    /// Removes `peer` from a stream, which moves that replica to another server.
    ///
    /// # Errors
    /// [`RemovePeerError`].
    pub async fn remove_stream_peer(&self, stream: &str, peer: &str) -> Result<(), RemovePeerError> {
        let call = format!("STREAM.PEER.REMOVE.{}", validate_name(stream)?);
        let (peer, peer_id) = (peer.to_owned(), String::new());
        let _: EmptyResponse = self.call(&call, &json::to_vec(&Peer { peer, peer_id })).await?;
        Ok(())
    }
}

/// Request for the first message on `subject` at or after `seq`.
fn next_by_subject(subject: &str, seq: u64) -> MsgGet {
    MsgGet {
        seq: seq.max(1),
        next_by_subj: subject.to_owned(),
        ..MsgGet::default()
    }
}

/// A handle to one stream, with the stream operations of [`JetStream`]. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Stream {
    js: JetStream,
    info: StreamInfo,
}

impl Stream {
    /// The stream name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.info.config.name
    }

    /// The JetStream context of this handle.
    #[must_use]
    pub const fn jetstream(&self) -> &JetStream {
        &self.js
    }

    /// The info from when the handle was created or [`info`](Self::info) was last called.
    #[must_use]
    pub const fn cached_info(&self) -> &StreamInfo {
        &self.info
    }

    /// Fetches the stream info and caches it.
    ///
    /// # Errors
    /// [`StreamInfoError`].
    pub async fn info(&mut self) -> Result<&StreamInfo, StreamInfoError> {
        self.info = self.get_info().await?;
        Ok(&self.info)
    }

    /// Fetches the stream info without caching it.
    ///
    /// # Errors
    /// [`StreamInfoError`].
    pub async fn get_info(&self) -> Result<StreamInfo, StreamInfoError> {
        self.js.stream_info(self.name()).await
    }

    /// Purges all messages, or those that `which` selects. Returns the number purged.
    ///
    /// # Errors
    /// [`PurgeStreamError`].
    pub async fn purge(&self, which: &Purge) -> Result<u64, PurgeStreamError> {
        self.js.purge_stream(self.name(), which).await
    }

    /// Gets the message at `seq` from the leader.
    ///
    /// # Errors
    /// [`GetMessageError`].
    pub async fn get_raw_message(&self, seq: u64) -> Result<StoredMessage, GetMessageError> {
        let which = MsgGet {
            seq,
            ..MsgGet::default()
        };
        self.js.get_message(self.name(), &which).await
    }

    /// Gets the last message on a subject from the leader.
    ///
    /// # Errors
    /// [`GetMessageError`].
    pub async fn get_last_raw_message_by_subject(
        &self,
        subject: &str,
    ) -> Result<StoredMessage, GetMessageError> {
        let which = MsgGet {
            last_by_subj: subject.to_owned(),
            ..MsgGet::default()
        };
        self.js.get_message(self.name(), &which).await
    }

    /// Gets the message at `seq` from any replica.
    ///
    /// # Errors
    /// [`GetMessageError`].
    pub async fn direct_get(&self, seq: u64) -> Result<StoredMessage, GetMessageError> {
        let which = MsgGet {
            seq,
            ..MsgGet::default()
        };
        self.js.direct_get(self.name(), &which).await
    }

    /// Gets the last message on a subject from any replica.
    ///
    /// # Errors
    /// [`GetMessageError`].
    pub async fn direct_get_last_for_subject(
        &self,
        subject: impl AsRef<str>,
    ) -> Result<StoredMessage, GetMessageError> {
        self.js.direct_get_last(self.name(), subject.as_ref()).await
    }

    /// Gets the first message on a subject from the leader. The subject may contain wildcards.
    ///
    /// # Errors
    /// [`GetMessageError`].
    pub async fn get_first_raw_message_by_subject(
        &self,
        subject: impl AsRef<str>,
    ) -> Result<StoredMessage, GetMessageError> {
        self.get_next_raw_message_by_subject(subject, 1).await
    }

    /// Gets the first message on a subject at or after `seq` from the leader. To iterate, pass the previous message's
    /// sequence plus one.
    ///
    /// # Errors
    /// [`GetMessageError`].
    pub async fn get_next_raw_message_by_subject(
        &self,
        subject: impl AsRef<str>,
        seq: u64,
    ) -> Result<StoredMessage, GetMessageError> {
        self.js
            .get_message(self.name(), &next_by_subject(subject.as_ref(), seq))
            .await
    }

    /// Gets the first message on a subject from any replica. The subject may contain wildcards.
    ///
    /// # Errors
    /// [`GetMessageError`].
    pub async fn direct_get_first_for_subject(
        &self,
        subject: impl AsRef<str>,
    ) -> Result<StoredMessage, GetMessageError> {
        self.direct_get_next_for_subject(subject, None).await
    }

    /// Gets the first message on a subject at or after `seq` from any replica.
    ///
    /// # Errors
    /// [`GetMessageError`].
    pub async fn direct_get_next_for_subject(
        &self,
        subject: impl AsRef<str>,
        seq: Option<u64>,
    ) -> Result<StoredMessage, GetMessageError> {
        let which = next_by_subject(subject.as_ref(), seq.unwrap_or(1));
        self.js.direct_get(self.name(), &which).await
    }

    /// Deletes a message and overwrites its bytes.
    ///
    /// # Errors
    /// [`DeleteMessageError`].
    pub async fn delete_message(&self, seq: u64) -> Result<(), DeleteMessageError> {
        self.js.delete_message(self.name(), seq).await
    }

    /// Creates a pull consumer. Succeeds if it already exists with the same configuration.
    ///
    /// # Errors
    /// [`CreateConsumerError`].
    pub async fn create_consumer(
        &self,
        config: &ConsumerConfig,
    ) -> Result<PullConsumer, CreateConsumerError> {
        self.js.create_pull_consumer(self.name(), config).await
    }

    /// Gets the consumer `name`, and creates it if it is missing. An existing consumer stays unchanged.
    ///
    /// # Errors
    /// [`CreateConsumerError`].
    pub async fn get_or_create_consumer(
        &self,
        name: &str,
        config: &ConsumerConfig,
    ) -> Result<PullConsumer, CreateConsumerError> {
        match self.get_consumer(name).await {
            Err(ConsumerInfoError::Api(error)) if error.code == 404 => {
                let mut config = config.clone();
                if config.durable_name.is_empty() {
                    name.clone_into(&mut config.name);
                }
                self.create_consumer(&config).await
            }
            other => Ok(other.map_err(CallError::from)?),
        }
    }

    /// Updates a consumer.
    ///
    /// # Errors
    /// [`UpdateConsumerError`].
    pub async fn update_consumer(
        &self,
        config: &ConsumerConfig,
    ) -> Result<ConsumerInfo, UpdateConsumerError> {
        self.js.update_consumer(self.name(), config).await
    }

    /// Returns a handle to an existing consumer.
    ///
    /// # Errors
    /// [`ConsumerInfoError`].
    pub async fn get_consumer(&self, name: &str) -> Result<PullConsumer, ConsumerInfoError> {
        self.js.get_consumer(self.name(), name).await
    }

    /// Returns the info of a consumer.
    ///
    /// # Errors
    /// [`ConsumerInfoError`].
    pub async fn consumer_info(&self, name: impl AsRef<str>) -> Result<ConsumerInfo, ConsumerInfoError> {
        self.js.consumer_info(self.name(), name.as_ref()).await
    }

    /// Returns the info of all consumers of the stream.
    ///
    /// # Errors
    /// [`ListConsumersError`].
    pub async fn consumers(&self) -> Result<Vec<ConsumerInfo>, ListConsumersError> {
        self.js.consumers(self.name()).await
    }

    /// Returns the names of the stream's consumers.
    ///
    /// # Errors
    /// [`ConsumerNamesError`].
    pub async fn consumer_names(&self) -> Result<Vec<String>, ConsumerNamesError> {
        self.js.consumer_names(self.name()).await
    }

    /// Pauses a consumer until `until`.
    ///
    /// # Errors
    /// [`PauseConsumerError`].
    pub async fn pause_consumer(&self, name: &str, until: GoTime) -> Result<Paused, PauseConsumerError> {
        self.js.pause_consumer(self.name(), name, until).await
    }

    /// Resumes a paused consumer.
    ///
    /// # Errors
    /// [`PauseConsumerError`].
    pub async fn resume_consumer(&self, name: &str) -> Result<Paused, PauseConsumerError> {
        self.js.resume_consumer(self.name(), name).await
    }

    /// Deletes a consumer.
    ///
    /// # Errors
    /// [`DeleteConsumerError`].
    pub async fn delete_consumer(&self, name: &str) -> Result<(), DeleteConsumerError> {
        self.js.delete_consumer(self.name(), name).await
    }
}
