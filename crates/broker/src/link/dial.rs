//! Retry rules that the reconnect loops share. Each protocol has its own loop, which chooses the next address and
//! decides when to give up.

use std::io;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until, timeout};

use crate::broker::Broker;

/// Delay between attempts of routes and gateways.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Longest delay with `connect_backoff`.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);
/// Shortest delay before the first early retry.
const EARLY_RETRY_DELAY: Duration = Duration::from_millis(20);
/// Bound of the random addition to a delay, so that two servers do not repeatedly dial each other at the same moment.
const JITTER_MS: u64 = 100;

/// The attempts of one reconnect loop.
#[derive(Debug, Default)]
pub(super) struct Attempts {
    /// Attempts since the last connection, including one in progress.
    pub(super) count: u32,
    is_reconnect: bool,
    /// Consecutive delays that were cut short.
    early_retries: u32,
}

impl Attempts {
    pub(super) const fn begin(&mut self) {
        self.count = self.count.saturating_add(1);
    }

    pub(super) const fn on_connected(&mut self) {
        (self.count, self.is_reconnect, self.early_retries) = (0, true, 0);
    }

    /// Whether `connect_error_reports` or `reconnect_error_reports` asks for this attempt to be logged.
    pub(super) fn should_log(&self, broker: &Broker) -> bool {
        let config = broker.config.load();
        config.presentation.reports_failure(self.count, self.is_reconnect)
    }

    /// A delay that doubles with each failed attempt.
    pub(super) fn backoff(&self) -> Duration {
        RETRY_DELAY
            .saturating_mul(1 << self.count.saturating_sub(1).min(5))
            .min(RETRY_DELAY_MAX)
    }

    /// Waits for `delay` plus jitter, or until `reachable` has a change that is not marked as seen.
    ///
    /// Consecutive early retries back off up to [`RETRY_DELAY`], since two servers whose attempts fail late could
    /// otherwise keep waking each other.
    pub(super) async fn wait_unless_reachable(
        &mut self,
        delay: Duration,
        reachable: &mut watch::Receiver<()>,
    ) {
        let shortest = EARLY_RETRY_DELAY.saturating_mul(2_u32.saturating_pow(self.early_retries));
        let earliest = Instant::now() + shortest.min(RETRY_DELAY);
        if timeout(with_jitter(delay), reachable.changed()).await.is_ok() {
            self.early_retries = self.early_retries.saturating_add(1);
            sleep_until(earliest).await;
        } else {
            self.early_retries = 0;
        }
    }
}

/// The connections that were made within the last [`RETRY_DELAY`], to notice one that keeps being closed.
#[derive(Debug)]
pub(super) struct Churn<K>(Vec<(K, Instant)>);

impl<K: PartialEq> Churn<K> {
    /// A reload or a duplicate route can close a new connection once or twice.
    const CONNECTS_MAX: usize = 3;

    pub(super) const fn new() -> Self {
        Self(Vec::new())
    }

    /// Records a connection to `key`. Returns how long the loop should pause before it dials again.
    pub(super) fn record(&mut self, key: K, now: Instant) -> Duration {
        self.0.retain(|(_, at)| now.duration_since(*at) < RETRY_DELAY);
        let earlier = self.0.iter().filter(|(other, _)| *other == key).count();
        self.0.push((key, now));
        RETRY_DELAY * u32::from(earlier >= Self::CONNECTS_MAX)
    }
}

fn with_jitter(delay: Duration) -> Duration {
    delay + Duration::from_millis(rand::random::<u64>() % JITTER_MS)
}

/// Waits for `delay` plus jitter, or until `changed` reports a new or lost connection.
pub(super) async fn wait_to_retry(delay: Duration, changed: &Notify) {
    let _timed_out = timeout(with_jitter(delay), changed.notified()).await;
}

/// Words a connect error as nats-server does, since that is what operators search logs for.
pub fn dial_error_text(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => "connect: connection refused".into(),
        io::ErrorKind::HostUnreachable => "connect: no route to host".into(),
        _ => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_connection_that_keeps_closing_causes_a_pause() {
        let (mut churn, now) = (Churn::new(), Instant::now());
        assert!((0..20).all(|slot| churn.record(slot, now).is_zero()));
        let again = [0; 3].map(|slot| churn.record(slot, now));
        assert_eq!(again, [Duration::ZERO, Duration::ZERO, RETRY_DELAY]);
        assert!(churn.record(0, now + RETRY_DELAY).is_zero());
    }
}
