//! Consumer API types, and consumer management: list, pause, unpin, reset and step-down.

use natterjack_jsapi::json::{Decoding, GoFields, GoJson, Json, write::ObjectWriter};
use natterjack_jsapi::request::{ConsumerList, Pause, Reset, StepDown, Unpin};
use natterjack_jsapi::{GoTime, Nanos, json};

use super::JetStream;
use super::api::{EmptyResponse, validate_name};
use super::error::{
    ConsumerInfoError, CreateConsumerError, ListConsumersError, PauseConsumerError, PullError,
    ResetConsumerError, StepDownError, UnpinConsumerError,
};
use super::pull::PullConsumer;

pub use natterjack_jsapi::consumer::{
    AckPolicy, ConsumerAction, ConsumerConfig, ConsumerInfo, DeliverPolicy, PriorityGroupState,
    PriorityPolicy, ReplayPolicy, SequenceInfo,
};

/// The pause state of a consumer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Paused {
    /// Whether the consumer is paused.
    pub paused: bool,
    /// When the pause ends.
    pub pause_until: GoTime,
    /// Time left until the pause ends.
    pub pause_remaining: Nanos,
}

impl GoFields for Paused {
    fn encode_fields(&self, object: &mut ObjectWriter<'_>) {
        object.field("paused", &self.paused);
        object.field("pause_until", &self.pause_until);
        object.omit("pause_remaining", &self.pause_remaining);
    }

    fn decode_field(&mut self, name: &str, json: &Json<'_>, cx: &mut Decoding) -> bool {
        match name {
            "paused" => self.paused.decode(json, cx),
            "pause_until" => self.pause_until.decode(json, cx),
            "pause_remaining" => self.pause_remaining.decode(json, cx),
            _ => return false,
        }
        true
    }
}

impl JetStream {
    /// Creates a consumer, or updates the existing one with this name.
    ///
    /// # Errors
    /// [`CreateConsumerError`].
    pub async fn create_or_update_consumer(
        &self,
        stream: &str,
        config: &ConsumerConfig,
    ) -> Result<ConsumerInfo, CreateConsumerError> {
        Ok(self
            .put_consumer(stream, config, ConsumerAction::CreateOrUpdate)
            .await?)
    }

    /// Returns a handle to an existing pull consumer, after checking with the server that it exists.
    ///
    /// # Errors
    /// [`ConsumerInfoError`].
    pub async fn get_consumer(
        &self,
        stream: &str,
        consumer: &str,
    ) -> Result<PullConsumer, ConsumerInfoError> {
        let info = self.consumer_info(stream, consumer).await?;
        self.pull_consumer(stream, &info.name)
            .map_err(|_| ConsumerInfoError::Name(info.name))
    }

    /// Returns the info of all consumers of a stream.
    ///
    /// # Errors
    /// [`ListConsumersError`].
    pub async fn consumers(&self, stream: &str) -> Result<Vec<ConsumerInfo>, ListConsumersError> {
        let call = format!("CONSUMER.LIST.{}", validate_name(stream)?);
        let request_body = |offset| json::to_vec(&ConsumerList { offset });
        Ok(self
            .pages(&call, request_body, |info: &ConsumerInfo| info.name.clone())
            .await?)
    }

    /// Pauses a consumer until `until`.
    ///
    /// # Errors
    /// [`PauseConsumerError`].
    pub async fn pause_consumer(
        &self,
        stream: &str,
        consumer: &str,
        until: GoTime,
    ) -> Result<Paused, PauseConsumerError> {
        self.put_pause(stream, consumer, Some(until)).await
    }

    /// Resumes a paused consumer.
    ///
    /// # Errors
    /// [`PauseConsumerError`].
    pub async fn resume_consumer(&self, stream: &str, consumer: &str) -> Result<Paused, PauseConsumerError> {
        self.put_pause(stream, consumer, None).await
    }

    async fn put_pause(
        &self,
        stream: &str,
        consumer: &str,
        pause_until: Option<GoTime>,
    ) -> Result<Paused, PauseConsumerError> {
        let call = format!(
            "CONSUMER.PAUSE.{}.{}",
            validate_name(stream)?,
            validate_name(consumer)?
        );
        Ok(self.call(&call, &json::to_vec(&Pause { pause_until })).await?)
    }

    /// Unpins the current client of a consumer's priority group.
    ///
    /// # Errors
    /// [`UnpinConsumerError`].
    pub async fn unpin_consumer(
        &self,
        stream: &str,
        consumer: &str,
        group: &str,
    ) -> Result<(), UnpinConsumerError> {
        let call = format!(
            "CONSUMER.UNPIN.{}.{}",
            validate_name(stream)?,
            validate_name(consumer)?
        );
        let group = group.to_owned();
        let _: EmptyResponse = self.call(&call, &json::to_vec(&Unpin { group })).await?;
        Ok(())
    }

    /// Resets a consumer to deliver from stream sequence `seq`, or from after its ack floor.
    ///
    /// # Errors
    /// [`ResetConsumerError`].
    pub async fn reset_consumer(
        &self,
        stream: &str,
        consumer: &str,
        seq: Option<u64>,
    ) -> Result<ConsumerInfo, ResetConsumerError> {
        let call = format!(
            "CONSUMER.RESET.{}.{}",
            validate_name(stream)?,
            validate_name(consumer)?
        );
        let body = seq.map_or_else(Vec::new, |seq| json::to_vec(&Reset { seq }));
        Ok(self.call(&call, &body).await?)
    }

    /// Asks a consumer's leader to step down.
    ///
    /// # Errors
    /// [`StepDownError`].
    pub async fn consumer_step_down(
        &self,
        stream: &str,
        consumer: &str,
        to: &StepDown,
    ) -> Result<(), StepDownError> {
        let call = format!(
            "CONSUMER.LEADER.STEPDOWN.{}.{}",
            validate_name(stream)?,
            validate_name(consumer)?
        );
        let _: EmptyResponse = self.call(&call, &step_down_body(to)).await?;
        Ok(())
    }

    /// Creates a pull consumer. Succeeds if it already exists with the same configuration.
    ///
    /// # Errors
    /// [`CreateConsumerError`].
    pub async fn create_pull_consumer(
        &self,
        stream: &str,
        config: &ConsumerConfig,
    ) -> Result<PullConsumer, CreateConsumerError> {
        let info = self.create_consumer(stream, config).await?;
        self.pull_consumer(stream, &info.name)
            .map_err(|error: PullError| CreateConsumerError::Answer(error.to_string()))
    }
}

/// Body of a step-down request. Empty if there is no placement, as older servers require.
pub(super) fn step_down_body(to: &StepDown) -> Vec<u8> {
    match to.placement {
        None => Vec::new(),
        Some(_) => json::to_vec(to),
    }
}
