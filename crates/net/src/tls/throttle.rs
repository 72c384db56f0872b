//! `connection_rate_limit`: limits TLS handshakes per second like nats-server, and logs the number of rejected ones.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
struct Counts {
    window_start: Option<Instant>,
    handshakes: u64,
    rejected: u64,
}

/// Counts the handshakes of each second.
#[derive(Debug, Default)]
pub struct Throttle(Arc<Mutex<Counts>>);

impl Throttle {
    /// Counts a handshake, and returns whether it is within `limit`.
    pub fn allows(&self, limit: u64) -> bool {
        if limit == 0 {
            return true;
        }
        let mut counts = self.0.lock();
        if counts
            .window_start
            .is_none_or(|window_start| window_start.elapsed() > SECOND)
        {
            counts.window_start = Some(Instant::now());
            counts.handshakes = 0;
        }
        counts.handshakes += 1;
        if counts.handshakes <= limit {
            return true;
        }
        counts.rejected += 1;
        if counts.rejected == 1 {
            let counts = Arc::clone(&self.0);
            tokio::spawn(async move {
                sleep(SECOND).await;
                let rejected = std::mem::take(&mut counts.lock().rejected);
                tracing::warn!("Rejected {rejected} connections due to TLS rate limiting");
            });
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn handshakes_are_limited_each_second() {
        let throttle = Throttle::default();
        let allowed = (0..5).filter(|_| throttle.allows(2)).count();
        assert_eq!((allowed, throttle.allows(0)), (2, true));
    }
}
