//! Reads existing push consumers: subscribes to the deliver subject, responds to flow control and monitors heartbeats.

use std::time::Duration;

use natterjack_jsapi::headers::CONSUMER_STALLED;
use tokio::time::timeout;

use super::JetStream;
use super::delivery::Delivery;
use super::error::PushError;
use crate::error::PublishError;
use crate::message::Message;
use crate::subscription::Subscription;

/// A subscription to a push consumer. Dropping it does not delete the consumer; a durable one keeps its position.
#[derive(Debug)]
pub struct PushSubscription {
    js: JetStream,
    subscription: Subscription,
    /// Twice the heartbeat interval, if the consumer sends heartbeats.
    idle_timeout: Option<Duration>,
}

impl JetStream {
    /// Subscribes to a push consumer's deliver subject, in its deliver group if it has one.
    ///
    /// # Errors
    /// [`PushError`].
    pub async fn subscribe_push(&self, stream: &str, consumer: &str) -> Result<PushSubscription, PushError> {
        let info = self.consumer_info(stream, consumer).await?;
        let config = info.config;
        if config.deliver_subject.is_empty() {
            return Err(PushError::NotPush(info.name));
        }
        let subscription = if config.deliver_group.is_empty() {
            self.client.subscribe(&config.deliver_subject).await?
        } else {
            self.client
                .queue_subscribe(&config.deliver_subject, &config.deliver_group)
                .await?
        };
        let heartbeat = config.idle_heartbeat.as_u64();
        Ok(PushSubscription {
            js: self.clone(),
            subscription,
            idle_timeout: (heartbeat > 0).then(|| Duration::from_nanos(heartbeat) * 2),
        })
    }
}

impl PushSubscription {
    /// Returns the next message, or `None` once the subscription has ended.
    pub async fn next(&mut self) -> Option<Result<Delivery, PushError>> {
        loop {
            let next = self.subscription.next();
            let message = match self.idle_timeout {
                None => next.await,
                Some(idle_timeout) => match timeout(idle_timeout, next).await {
                    Ok(message) => message,
                    Err(_) => return Some(Err(PushError::HeartbeatMissed)),
                },
            }?;
            match message.status() {
                None => {
                    return Some(Ok(Delivery::new(
                        message,
                        self.js.client.clone(),
                        self.js.timeout,
                    )));
                }
                Some((100, _)) => {
                    if let Err(error) = self.on_control_message(&message).await {
                        return Some(Err(error.into()));
                    }
                }
                Some((code, description)) => {
                    let description = description.into_owned();
                    return Some(Err(PushError::Status { code, description }));
                }
            }
        }
    }

    /// Responds to flow control. The subject is the reply subject, or a header in the heartbeat of a stalled consumer.
    /// Responding only after all earlier messages were read keeps the queue from overflowing.
    async fn on_control_message(&self, message: &Message) -> Result<(), PublishError> {
        let reply = message.reply();
        match reply.as_deref().or_else(|| message.header(CONSUMER_STALLED)) {
            Some(subject) => self.js.client.publish(subject, b"").await,
            None => Ok(()),
        }
    }

    /// How many messages were dropped because they were not read in time.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.subscription.dropped()
    }

    /// Unsubscribes; queued messages can still be read.
    pub fn unsubscribe(&self) {
        self.subscription.unsubscribe();
    }
}
