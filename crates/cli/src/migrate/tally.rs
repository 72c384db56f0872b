//! Counts what a run has copied, and reports that with the lag on standard error.

use std::time::Duration;

use parking_lot::Mutex;

use crate::view::human;
use crate::view::output::log;

const REPORT_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct Counts {
    copied: u64,
    bytes: u64,
    compared: u64,
    /// Messages that the copies lacked at the start of this round, and still do.
    behind: u64,
}

#[derive(Debug, Default)]
pub(super) struct Tally(Mutex<Counts>);

impl Tally {
    pub(super) fn set_behind(&self, messages: u64) {
        self.0.lock().behind = messages;
    }

    pub(super) fn add_copied(&self, messages: usize, bytes: usize) {
        let mut counts = self.0.lock();
        counts.copied += messages as u64;
        counts.bytes += bytes as u64;
        counts.behind = counts.behind.saturating_sub(messages as u64);
    }

    pub(super) fn add_compared(&self, messages: usize) {
        self.0.lock().compared += messages as u64;
    }

    /// Runs `work`, and meanwhile logs a line for each interval in which the counts have changed.
    pub(super) async fn report_during<T>(&self, mut work: impl Future<Output = T> + Unpin) -> T {
        let mut previous = Counts::default();
        loop {
            if let Ok(result) = tokio::time::timeout(REPORT_INTERVAL, &mut work).await {
                return result;
            }
            let counts = *self.0.lock();
            if counts != previous {
                log(counts.describe(&previous));
            }
            previous = counts;
        }
    }
}

impl Counts {
    fn describe(&self, previous: &Self) -> String {
        let count = |n: u64| human::count(n.into());
        let rate = count((self.copied - previous.copied) / REPORT_INTERVAL.as_secs());
        let (copied, bytes, behind) = (count(self.copied), human::bytes(self.bytes), count(self.behind));
        let compared = match self.compared {
            0 => String::new(),
            n => format!(", {} compared again", count(n)),
        };
        format!("{copied} messages copied ({bytes}, {rate}/s){compared}, {behind} behind")
    }
}
