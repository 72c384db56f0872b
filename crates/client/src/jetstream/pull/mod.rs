//! Pull consumers, read by batch ([`PullConsumer::fetch`]), as an iterator ([`PullConsumer::messages`]), or with a
//! callback ([`PullConsumer::consume`]). The client never requests more than its queue can hold.

mod consume;
mod demand;
mod fetch;
mod group;
mod messages;
mod signal;

use std::sync::Arc;
use std::time::Duration;

use natterjack_jsapi::json;
use natterjack_jsapi::request::Pull;

use super::api::validate_name;
use super::consumer::ConsumerInfo;
use super::delivery::Delivery;
use super::error::{ConsumerInfoError, PullError};
use super::{JetStream, nanos};
use crate::message::Message;
use crate::subscription::Subscription;
use group::Member;

pub use consume::Consuming;
pub use fetch::FetchOptions;
pub use group::PriorityGroup;
pub use messages::{ConsumeOptions, Messages};

/// Extra queue capacity for status messages.
const STATUS_CAPACITY: usize = 64;

/// A pull consumer. Cheap to clone.
#[derive(Debug, Clone)]
pub struct PullConsumer {
    js: JetStream,
    stream: String,
    name: String,
    group: Option<Arc<Member>>,
}

impl JetStream {
    /// Returns a handle to an existing pull consumer, without contacting the server.
    ///
    /// # Errors
    /// [`PullError::Invalid`] if a name is invalid.
    pub fn pull_consumer(&self, stream: &str, consumer: &str) -> Result<PullConsumer, PullError> {
        for name in [stream, consumer] {
            validate_name(name).map_err(|_| PullError::Invalid(format!("name {name:?}")))?;
        }
        Ok(PullConsumer {
            js: self.clone(),
            stream: stream.to_owned(),
            name: consumer.to_owned(),
            group: None,
        })
    }
}

/// Parameters of one pull request.
#[derive(Debug, Clone, Copy)]
struct PullRequest {
    batch: usize,
    /// Byte limit; 0 is unlimited.
    bytes: usize,
    expires: Duration,
    no_wait: bool,
    heartbeat: Duration,
}

impl PullConsumer {
    /// The consumer name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The name of the consumer's stream.
    #[must_use]
    pub fn stream(&self) -> &str {
        &self.stream
    }

    /// Fetches the consumer's info.
    ///
    /// # Errors
    /// [`ConsumerInfoError`].
    pub async fn info(&self) -> Result<ConsumerInfo, ConsumerInfoError> {
        self.js.consumer_info(&self.stream, &self.name).await
    }

    /// Subscribes to a new inbox with capacity for `batch` messages.
    fn open_inbox(&self, batch: usize) -> Result<(String, Subscription), PullError> {
        let inbox = self.js.client.new_inbox();
        let capacity = batch
            .saturating_add(STATUS_CAPACITY)
            .min(tokio::sync::Semaphore::MAX_PERMITS);
        let subscription = self.js.client.subscribe_bounded(&inbox, None, capacity)?;
        Ok((inbox, subscription))
    }

    async fn send_pull(&self, inbox: &str, request: PullRequest) -> Result<(), PullError> {
        let to_i64 = |n: usize| i64::try_from(n).unwrap_or(i64::MAX);
        let mut pull = Pull {
            batch: to_i64(request.batch),
            max_bytes: to_i64(request.bytes),
            expires: nanos(request.expires),
            no_wait: request.no_wait,
            idle_heartbeat: nanos(request.heartbeat),
            ..Pull::default()
        };
        if let Some(member) = &self.group {
            member.apply_to(&mut pull);
        }
        let subject = format!(
            "{}CONSUMER.MSG.NEXT.{}.{}",
            self.js.prefix, self.stream, self.name
        );
        Ok(self
            .js
            .client
            .publish_request(&subject, inbox, json::to_vec(&pull))
            .await?)
    }

    fn delivery(&self, message: Message) -> Delivery {
        if let Some(member) = &self.group {
            member.update_pin(&message);
        }
        Delivery::new(message, self.js.client.clone(), self.js.timeout)
    }
}
