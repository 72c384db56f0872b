//! Flow control for continuous pulls: tracks outstanding messages and bytes, and decides when to request more.

use super::ConsumeOptions;
use super::signal::PullEnd;
use crate::jetstream::error::PullError;

/// A number of messages and their total size. `bytes` is zero if there is no byte limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Amount {
    pub(super) messages: usize,
    pub(super) bytes: usize,
}

/// The limits, refill thresholds and outstanding amount of a continuous pull.
#[derive(Debug)]
pub(super) struct Demand {
    max: Amount,
    threshold: Amount,
    outstanding: Amount,
    has_byte_limit: bool,
}

impl Demand {
    /// Validates `options` and starts with nothing outstanding.
    pub(super) fn new(options: &ConsumeOptions) -> Result<Self, PullError> {
        let max = Amount {
            messages: options.max_messages,
            bytes: options.max_bytes.unwrap_or(0),
        };
        let threshold = Amount {
            messages: options.threshold_messages.unwrap_or(max.messages / 2),
            bytes: options.threshold_bytes.unwrap_or(max.bytes / 2),
        };
        let invalid = |text: &str| Err(PullError::Invalid(text.into()));
        if max.messages == 0 || options.max_bytes == Some(0) {
            return invalid("the batch limits must be greater than zero");
        }
        if threshold.messages >= max.messages || (threshold.bytes > 0 && threshold.bytes >= max.bytes) {
            return invalid("a threshold must be below its limit");
        }
        Ok(Self {
            max,
            threshold,
            outstanding: Amount::default(),
            has_byte_limit: options.max_bytes.is_some(),
        })
    }

    /// The size of the next pull request, if the outstanding amount has fallen to a threshold.
    pub(super) fn next_request(&self) -> Option<Amount> {
        let is_below_threshold = self.outstanding.messages <= self.threshold.messages
            || (self.has_byte_limit && self.outstanding.bytes <= self.threshold.bytes);
        let more = Amount {
            messages: self.max.messages.saturating_sub(self.outstanding.messages),
            bytes: self.max.bytes.saturating_sub(self.outstanding.bytes),
        };
        // A request for 0 bytes would mean no byte limit.
        (is_below_threshold && more.messages > 0 && (more.bytes > 0 || !self.has_byte_limit)).then_some(more)
    }

    /// Records a pull request for `more`.
    pub(super) const fn on_requested(&mut self, more: Amount) {
        self.outstanding.messages = self.outstanding.messages.saturating_add(more.messages);
        self.outstanding.bytes = self.outstanding.bytes.saturating_add(more.bytes);
    }

    /// Records the arrival of a message of size `bytes`.
    pub(super) const fn on_received(&mut self, bytes: usize) {
        self.outstanding.messages = self.outstanding.messages.saturating_sub(1);
        self.outstanding.bytes = self.outstanding.bytes.saturating_sub(bytes);
    }

    /// Records dropped messages. Their size is unknown, so the outstanding bytes are reset.
    pub(super) const fn on_dropped(&mut self, messages: usize) {
        self.outstanding.messages = self.outstanding.messages.saturating_sub(messages);
        self.outstanding.bytes = 0;
    }

    /// Subtracts what an ended pull did not deliver.
    pub(super) fn on_pull_ended(&mut self, end: &PullEnd) {
        let left = |out: usize, undelivered: Option<usize>| out.saturating_sub(undelivered.unwrap_or(out));
        self.outstanding.messages = left(self.outstanding.messages, end.messages);
        self.outstanding.bytes = left(self.outstanding.bytes, end.bytes);
    }

    /// Whether the next message exceeds even the full byte limit, so that retrying cannot succeed.
    pub(super) fn exceeds_max_bytes(&self, end: &PullEnd) -> bool {
        end.too_large && end.bytes.is_none_or(|bytes| bytes >= self.max.bytes)
    }

    /// Resets the outstanding amount, when no earlier request will be answered.
    pub(super) fn reset(&mut self) {
        self.outstanding = Amount::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn amount(messages: usize, bytes: usize) -> Amount {
        Amount { messages, bytes }
    }

    #[test]
    fn requests_more_at_the_threshold() {
        let options = ConsumeOptions {
            max_messages: 10,
            threshold_messages: Some(3),
            ..ConsumeOptions::default()
        };
        let mut demand = Demand::new(&options).unwrap();
        assert_eq!(demand.next_request(), Some(amount(10, 0)));
        demand.on_requested(amount(10, 0));
        for _ in 0..6 {
            demand.on_received(100);
            assert_eq!(demand.next_request(), None);
        }
        demand.on_received(100);
        assert_eq!(demand.next_request(), Some(amount(7, 0)));
        demand.on_requested(amount(7, 0));
        demand.on_pull_ended(&PullEnd {
            messages: Some(3),
            ..PullEnd::default()
        });
        assert_eq!((demand.next_request(), demand.outstanding), (None, amount(7, 0)));
        demand.reset();
        assert_eq!(demand.next_request(), Some(amount(10, 0)));
    }

    #[test]
    fn bytes_have_a_separate_threshold() {
        let options = ConsumeOptions {
            max_messages: 100,
            max_bytes: Some(1000),
            ..ConsumeOptions::default()
        };
        let mut demand = Demand::new(&options).unwrap();
        demand.on_requested(demand.next_request().unwrap());
        demand.on_received(499);
        assert_eq!(demand.next_request(), None);
        demand.on_received(1);
        assert_eq!(demand.next_request(), Some(amount(2, 500)));
        let end = PullEnd {
            messages: Some(98),
            bytes: Some(500),
            too_large: true,
        };
        assert!(!demand.exceeds_max_bytes(&end));
        demand.on_pull_ended(&end);
        assert_eq!(demand.next_request(), Some(amount(100, 1000)));
        assert!(demand.exceeds_max_bytes(&PullEnd {
            bytes: Some(1000),
            ..end
        }));
    }

    #[test]
    fn invalid_options_are_rejected() {
        let options = ConsumeOptions::default;
        for invalid in [
            ConsumeOptions {
                max_messages: 0,
                ..options()
            },
            ConsumeOptions {
                max_bytes: Some(0),
                ..options()
            },
            ConsumeOptions {
                threshold_messages: Some(500),
                ..options()
            },
            ConsumeOptions {
                max_bytes: Some(9),
                threshold_bytes: Some(9),
                ..options()
            },
            ConsumeOptions {
                threshold_bytes: Some(9),
                ..options()
            },
        ] {
            assert!(
                matches!(Demand::new(&invalid), Err(PullError::Invalid(_))),
                "{invalid:?}"
            );
        }
    }
}
