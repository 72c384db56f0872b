//! JetStream over a connection: streams, consumers, acknowledged publishes, pull and push deliveries. Keeps no state of the
//! server's; what it returns is what the server said.

mod api;
mod batch;
pub mod consumer;
mod context;
mod delivery;
mod direct;
pub mod error;
mod fast_batch;
pub mod kv;
mod message;
pub mod object_store;
mod ordered;
mod publish;
mod pull;
mod push;
pub mod stream;
mod time;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;

use crate::client::Client;
use crate::limits;

pub use batch::Batch;
pub use context::StoredMessage;
pub use delivery::{Delivery, DeliveryInfo};
pub use direct::DirectBatch;
pub use fast_batch::FastBatch;
pub use message::PublishMessage;
pub use natterjack_jsapi::pub_ack::Received as PubAck;
pub use natterjack_jsapi::{ApiError, GoTime, Nanos, account, request};
pub use ordered::Ordered;
pub use publish::{PendingAck, PublishOptions};
pub use pull::{ConsumeOptions, Consuming, FetchOptions, Messages, PriorityGroup, PullConsumer};
pub use push::PushSubscription;
pub use time::{nanos, system_time, timestamp};

/// JetStream under the name async-nats gives it.
pub use JetStream as Context;

/// Most publishes whose acknowledgement may be outstanding.
const IN_FLIGHT_MAX: usize = 1 << 28;

/// JetStream over `client`.
#[must_use]
pub fn new(client: Client) -> JetStream {
    JetStream::new(client)
}

/// JetStream of another domain over `client`.
#[must_use]
pub fn with_domain(client: Client, domain: impl AsRef<str>) -> JetStream {
    JetStream::new(client).with_domain(domain.as_ref())
}

/// JetStream over `client` whose API begins with `prefix`, e.g. because it is imported from another account.
#[must_use]
pub fn with_prefix(client: Client, prefix: impl AsRef<str>) -> JetStream {
    JetStream::new(client).with_api_prefix(prefix.as_ref())
}

/// JetStream of the account a client is connected to. Cheap to clone.
#[derive(Debug, Clone)]
pub struct JetStream {
    client: Client,
    prefix: Arc<str>,
    timeout: Duration,
    in_flight: Arc<Semaphore>,
    most_in_flight: usize,
    /// Retries of a publish that no stream received, and the pause before each.
    retries: (u32, Duration),
}

impl JetStream {
    /// JetStream over `client`.
    #[must_use]
    pub fn new(client: Client) -> Self {
        Self {
            timeout: client.request_timeout(),
            client,
            prefix: natterjack_jsapi::subjects::API_PREFIX.into(),
            in_flight: Arc::new(Semaphore::new(limits::PUBLISHES_IN_FLIGHT)),
            most_in_flight: limits::PUBLISHES_IN_FLIGHT,
            retries: (limits::PUBLISH_RETRIES, limits::PUBLISH_RETRY_WAIT),
        }
    }

    /// The same for another JetStream domain.
    #[must_use]
    pub fn with_domain(mut self, domain: &str) -> Self {
        self.prefix = format!("$JS.{domain}.API.").into();
        self
    }

    /// The same with another beginning of all API subjects than `$JS.API`, e.g. that of an import from another account.
    #[must_use]
    pub fn with_api_prefix(mut self, prefix: &str) -> Self {
        self.prefix = format!("{}.", prefix.trim_end_matches('.')).into();
        self
    }

    /// The same with another time to wait for answers.
    #[must_use]
    pub const fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// The same with another bound for publishes whose acknowledgement is outstanding.
    #[must_use]
    pub fn with_publishes_in_flight(mut self, most: usize) -> Self {
        self.most_in_flight = most.clamp(1, IN_FLIGHT_MAX);
        self.in_flight = Arc::new(Semaphore::new(self.most_in_flight));
        self
    }

    /// The same with another number of times to send a message again that no stream took, and the wait before each.
    #[must_use]
    pub const fn with_publish_retries(mut self, times: u32, wait: Duration) -> Self {
        self.retries = (times, wait);
        self
    }

    /// The connection.
    #[must_use]
    pub const fn client(&self) -> &Client {
        &self.client
    }
}
