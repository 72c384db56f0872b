//! Fetches one batch of messages with a single pull request.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::signal::{PullEnd, Signal, TOO_LARGE};
use super::{PullConsumer, PullRequest};
use crate::error::PublishError;
use crate::jetstream::delivery::Delivery;
use crate::jetstream::error::PullError;

/// How long after a pull's expiry the client still waits for the server.
const EXPIRY_GRACE: Duration = Duration::from_secs(2);
/// Extra time for a `no_wait` pull. With the grace, it outlasts the 4 s that a server waits for an offloaded message.
const TIER_WAIT: Duration = Duration::from_secs(3);
/// Pulls shorter than this have no heartbeat by default.
const HEARTBEAT_MIN_EXPIRY: Duration = Duration::from_secs(10);
/// Message limit of a batch that is limited by bytes.
const BATCH_BY_BYTES: usize = 65_536;

/// Options for fetching one batch.
#[derive(Debug, Clone, Copy)]
pub struct FetchOptions {
    /// Maximum number of messages.
    pub max_messages: usize,
    /// Maximum total size in bytes, as the server counts it: the sum of [`Message::size`](crate::Message::size).
    pub max_bytes: Option<usize>,
    /// How long to wait for a full batch.
    pub expires: Duration,
    /// Returns only messages that are available now, ignoring `expires`.
    pub no_wait: bool,
    /// Idle heartbeat interval, at most half of `expires`. Defaults to a quarter of `expires` if that is ten seconds or
    /// more, and otherwise to none.
    pub heartbeat: Option<Duration>,
}

impl Default for FetchOptions {
    fn default() -> Self {
        Self {
            max_messages: 500,
            max_bytes: None,
            expires: Duration::from_secs(30),
            no_wait: false,
            heartbeat: None,
        }
    }
}

impl FetchOptions {
    fn pull_request(&self) -> Result<PullRequest, PullError> {
        if self.max_messages == 0 || self.max_bytes == Some(0) {
            return Err(PullError::Invalid(
                "the batch limits must be greater than zero".into(),
            ));
        }
        let no_wait = self.no_wait || self.expires.is_zero();
        let expires = if no_wait { Duration::ZERO } else { self.expires };
        let default_heartbeat = if expires >= HEARTBEAT_MIN_EXPIRY {
            expires / 4
        } else {
            Duration::ZERO
        };
        let heartbeat = self.heartbeat.unwrap_or(default_heartbeat);
        if heartbeat > expires / 2 {
            return Err(PullError::Invalid(
                "heartbeat must be at most half of expires".into(),
            ));
        }
        Ok(PullRequest {
            batch: self.max_messages,
            bytes: self.max_bytes.unwrap_or(0),
            expires,
            no_wait,
            heartbeat,
        })
    }
}

impl PullConsumer {
    /// Fetches up to `batch` messages, waiting at most `expires`. With a zero `expires`, returns the messages available
    /// now. If an error follows some messages, those are returned; a persistent error is reported by the next call.
    ///
    /// # Errors
    /// [`PullError`].
    pub async fn fetch(&self, batch: usize, expires: Duration) -> Result<Vec<Delivery>, PullError> {
        let options = FetchOptions {
            max_messages: batch,
            expires,
            ..FetchOptions::default()
        };
        self.fetch_with(&options).await
    }

    /// Fetches messages of up to `max_bytes` in total, until the next one does not fit or `expires` has passed.
    ///
    /// # Errors
    /// As [`fetch`](Self::fetch), and [`PullError::Status`] `409 Message Size Exceeds MaxBytes` if the first message
    /// alone
    /// is larger.
    pub async fn fetch_bytes(&self, max_bytes: usize, expires: Duration) -> Result<Vec<Delivery>, PullError> {
        let options = FetchOptions {
            max_messages: BATCH_BY_BYTES,
            max_bytes: Some(max_bytes),
            expires,
            ..FetchOptions::default()
        };
        self.fetch_with(&options).await
    }

    /// Fetches up to `batch` messages that are available now.
    ///
    /// # Errors
    /// As [`fetch`](Self::fetch).
    pub async fn fetch_no_wait(&self, batch: usize) -> Result<Vec<Delivery>, PullError> {
        self.fetch(batch, Duration::ZERO).await
    }

    /// Fetches one message, or returns `None` after `expires`.
    ///
    /// # Errors
    /// As [`fetch`](Self::fetch).
    pub async fn next(&self, expires: Duration) -> Result<Option<Delivery>, PullError> {
        Ok(self.fetch(1, expires).await?.pop())
    }

    /// Fetches a batch with the given options.
    ///
    /// # Errors
    /// As [`fetch_bytes`](Self::fetch_bytes).
    pub async fn fetch_with(&self, options: &FetchOptions) -> Result<Vec<Delivery>, PullError> {
        let request = options.pull_request()?;
        let (inbox, mut subscription) = self.open_inbox(request.batch)?;
        self.send_pull(&inbox, request).await?;
        let expiry = Instant::now()
            + if request.no_wait {
                TIER_WAIT
            } else {
                request.expires
            };
        let deadline = expiry + EXPIRY_GRACE;
        // Without an offloaded message, a server ends a `no_wait` pull at once, or with 404.
        let is_cold = |code| request.no_wait && code == 408 && Instant::now() >= expiry;
        let mut deliveries = Vec::new();
        while deliveries.len() < request.batch {
            let heartbeat_deadline = if request.heartbeat.is_zero() {
                deadline
            } else {
                Instant::now() + request.heartbeat * 2
            };
            let error = match timeout_at(heartbeat_deadline.min(deadline), subscription.next()).await {
                Err(_) => PullError::HeartbeatMissed,
                Ok(None) => PullError::Send(PublishError::Closed),
                Ok(Some(message)) => match Signal::of(&message) {
                    Signal::Delivery => {
                        deliveries.push(self.delivery(message));
                        continue;
                    }
                    Signal::Heartbeat => continue,
                    Signal::Ended(PullEnd { too_large: true, .. }) => PullError::Status {
                        code: 409,
                        description: TOO_LARGE.to_owned(),
                    },
                    Signal::Ended(_) if message.status().is_some_and(|(code, _)| is_cold(code)) => {
                        PullError::TierUnavailable
                    }
                    Signal::Ended(_) | Signal::LeaderLost => break,
                    Signal::Unpinned => {
                        self.unpin();
                        break;
                    }
                    Signal::NoResponders => PullError::NoResponders,
                    Signal::Error(code, description) => PullError::Status { code, description },
                },
            };
            if deliveries.is_empty() {
                return Err(error);
            }
            break;
        }
        Ok(deliveries)
    }
}
