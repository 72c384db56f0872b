//! The task of one leader change: routes the deferred messages once there is a leader or they time out.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use natterjack_net::clock;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::message::OwnedMessage;
use super::{CONSUMER_WAIT_NS, LeaderChange, State, StreamSubject, recent_pulls};
use crate::hooks::ReplicatedStream;
use crate::router::deferred::leaderless;
use crate::router::dispatcher::Dispatcher;

/// Interval of checks for a lost quorum, a deleted stream and expired messages.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl State {
    /// Removes the messages of `stream` that are due at `now_ns`, and the leader change itself if it is over.
    fn take_due(&mut self, stream: &[u8], now_ns: u64) -> (VecDeque<OwnedMessage>, Option<LeaderChange>) {
        let Some(change) = self.changes.get_mut(stream) else {
            return Default::default();
        };
        if change.messages.is_empty() && now_ns > change.since_ns + CONSUMER_WAIT_NS {
            let subjects: Vec<_> = StreamSubject::all(&change.stream).collect();
            self.subjects.remove_batch(&subjects);
            return (VecDeque::new(), self.changes.remove(stream));
        }
        let is_due = |message: &OwnedMessage| message.deadline_ns <= now_ns;
        let mut due = VecDeque::new();
        if change.messages.iter().any(is_due) {
            (due, change.messages) = change.messages.drain(..).partition(is_due);
        }
        self.bytes -= due.iter().map(OwnedMessage::size).sum::<usize>();
        (due, None)
    }
}

/// Runs until the change of `stream` is over. Messages that arrive while others are routed queue behind them.
pub(super) async fn run(
    mut dispatcher: Dispatcher,
    stream: Arc<ReplicatedStream>,
    elected: Arc<Notify>,
    lost_pulls: Vec<recent_pulls::Pull>,
) {
    recent_pulls::recover(&mut dispatcher, &lost_pulls);
    let account = Arc::clone(&dispatcher.account);
    let deferrals = &account.deferrals;
    loop {
        let expects_leader = leaderless::expects_leader(&dispatcher, &stream);
        let (has_leader, (due, ended)) = {
            let mut state = deferrals.state.lock();
            // Checked under the lock. Otherwise a leader that steps down right now would find this change and not start
            // a new one.
            let has_leader = leaderless::has_leader(&account, &stream);
            let keeps_waiting = expects_leader && !has_leader;
            let now_ns = if keeps_waiting { clock::mono() } else { u64::MAX };
            let taken = state.take_due(stream.name.as_bytes(), now_ns);
            let is_active = !state.changes.is_empty();
            deferrals.is_active.store(is_active, Ordering::Release);
            (has_leader, taken)
        };
        if let Some(change) = ended {
            return change
                .retained_subs
                .iter()
                .for_each(|sub| account.remove_leaf_and_gateway_interest(sub));
        }
        if due.is_empty() {
            let _timed_out = timeout(POLL_INTERVAL, elected.notified()).await;
            continue;
        }
        for message in due {
            message.route(&mut dispatcher, has_leader);
        }
        dispatcher.flush();
        // Yields only rarely: publishers would refill the queue each time, and it has to run empty.
        tokio::task::consume_budget().await;
    }
}
