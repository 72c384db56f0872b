//! Continuous pull: requests more messages at a threshold, monitors heartbeats, and pulls again after a reconnect.
//! `demand` tracks the outstanding amount and `signal` parses status messages.

use std::time::Duration;

use futures_util::{Stream, stream};
use tokio::time::{Instant, sleep_until};

use super::demand::Demand;
use super::signal::{Signal, TOO_LARGE};
use super::{PullConsumer, PullRequest};
use crate::event::{Event, Events};
use crate::jetstream::delivery::Delivery;
use crate::jetstream::error::PullError;
use crate::message::Message;
use crate::subscription::Subscription;

/// Options for a continuous pull.
#[derive(Debug, Clone, Copy)]
pub struct ConsumeOptions {
    /// Maximum outstanding messages.
    pub max_messages: usize,
    /// Maximum outstanding bytes, as the server counts them: the sum of [`Message::size`]. Both limits apply.
    pub max_bytes: Option<usize>,
    /// Requests more when at most this many messages are outstanding. Defaults to half of `max_messages`.
    pub threshold_messages: Option<usize>,
    /// Requests more when at most this many bytes are outstanding. Defaults to half of `max_bytes`.
    pub threshold_bytes: Option<usize>,
    /// Expiry of each pull request.
    pub expires: Duration,
    /// Idle heartbeat interval, at most half of `expires`.
    pub heartbeat: Duration,
}

impl Default for ConsumeOptions {
    fn default() -> Self {
        Self {
            max_messages: 500,
            max_bytes: None,
            threshold_messages: None,
            threshold_bytes: None,
            expires: Duration::from_secs(30),
            heartbeat: Duration::from_secs(5),
        }
    }
}

/// The messages of a continuous pull. Dropping it stops the pull.
#[derive(Debug)]
pub struct Messages {
    consumer: PullConsumer,
    inbox: String,
    subscription: Subscription,
    events: Events,
    options: ConsumeOptions,
    demand: Demand,
    /// Number of dropped messages already reported.
    dropped: u64,
    /// Earliest time for the next pull, after one that had no responders.
    retry_at: Option<Instant>,
    draining: bool,
    ended: bool,
}

impl PullConsumer {
    /// Starts a continuous pull, whose messages are read one at a time.
    ///
    /// # Errors
    /// [`PullError`] if the options are invalid or subscribing to the inbox fails.
    pub fn messages(&self, options: ConsumeOptions) -> Result<Messages, PullError> {
        if options.heartbeat.is_zero() || options.heartbeat > options.expires / 2 {
            return Err(PullError::Invalid(
                "heartbeat must be at most half of expires".into(),
            ));
        }
        let demand = Demand::new(&options)?;
        // Double the buffer: after missed heartbeats, an old pull may still deliver alongside the new one.
        let (inbox, subscription) = self.open_inbox(options.max_messages.saturating_mul(2))?;
        Ok(Messages {
            events: self.js.client.events(),
            consumer: self.clone(),
            inbox,
            subscription,
            options,
            demand,
            dropped: 0,
            retry_at: None,
            draining: false,
            ended: false,
        })
    }
}

impl Messages {
    /// Returns the next message, or `None` once the client is closed, the pull is drained, or an error that [is
    /// final](PullError::is_final) was returned. Keep reading after other errors.
    pub async fn next(&mut self) -> Option<Result<Delivery, PullError>> {
        while !self.ended {
            let dropped = self.subscription.dropped();
            if dropped > self.dropped {
                let new = dropped - std::mem::replace(&mut self.dropped, dropped);
                self.demand.on_dropped(usize::try_from(new).unwrap_or(usize::MAX));
                return Some(Err(PullError::Dropped(new)));
            }
            if let Err(error) = self.refill().await {
                self.ended = true;
                return Some(Err(error));
            }
            if let Some(found) = self.step().await {
                return Some(found);
            }
        }
        None
    }

    /// Converts the pull into a [`Stream`].
    pub fn into_stream(self) -> impl Stream<Item = Result<Delivery, PullError>> + Send {
        stream::unfold(self, |mut messages| async {
            Some((messages.next().await?, messages))
        })
    }

    /// Stops pulling. Messages already received can still be read; the server redelivers later ones to other clients once
    /// their ack wait is over.
    pub fn drain(&mut self) {
        self.draining = true;
        self.subscription.unsubscribe();
    }

    async fn refill(&mut self) -> Result<(), PullError> {
        if self.draining || self.retry_at.is_some() {
            return Ok(());
        }
        let Some(more) = self.demand.next_request() else {
            return Ok(());
        };
        let request = PullRequest {
            batch: more.messages,
            bytes: more.bytes,
            expires: self.options.expires,
            no_wait: false,
            heartbeat: self.options.heartbeat,
        };
        self.consumer.send_pull(&self.inbox, request).await?;
        self.demand.on_requested(more);
        Ok(())
    }

    async fn step(&mut self) -> Option<Result<Delivery, PullError>> {
        let deadline = self
            .retry_at
            .unwrap_or_else(|| Instant::now() + self.options.heartbeat * 2);
        tokio::select! {
            biased;
            message = self.subscription.next() => match message {
                Some(message) => self.on_message(message),
                None => {
                    self.ended = true;
                    None
                }
            },
            event = self.events.next() => {
                // Pull requests do not survive a reconnect.
                if matches!(event, Some(Event::Reconnected | Event::Missed(_))) {
                    self.demand.reset();
                    self.retry_at = None;
                }
                None
            }
            () = sleep_until(deadline) => {
                self.demand.reset();
                match self.retry_at.take() {
                    Some(_) => None,
                    None => Some(Err(PullError::HeartbeatMissed)),
                }
            }
        }
    }

    fn on_message(&mut self, message: Message) -> Option<Result<Delivery, PullError>> {
        match Signal::of(&message) {
            Signal::Delivery => {
                self.demand.on_received(message.size());
                return Some(Ok(self.consumer.delivery(message)));
            }
            Signal::Heartbeat => {}
            Signal::Ended(end) if self.demand.exceeds_max_bytes(&end) => {
                return self.fail(409, TOO_LARGE.to_owned());
            }
            Signal::Ended(end) => self.demand.on_pull_ended(&end),
            Signal::LeaderLost => self.demand.reset(),
            Signal::Unpinned => {
                self.consumer.unpin();
                self.demand.reset();
            }
            Signal::NoResponders => {
                self.demand.reset();
                self.retry_at = Some(Instant::now() + self.options.heartbeat);
                return Some(Err(PullError::NoResponders));
            }
            Signal::Error(code, description) => return self.fail(code, description),
        }
        None
    }

    fn fail(&mut self, code: u16, description: String) -> Option<Result<Delivery, PullError>> {
        self.ended = true;
        Some(Err(PullError::Status { code, description }))
    }
}
