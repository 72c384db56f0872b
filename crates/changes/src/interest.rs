//! Bounds on the messages that consumers still need, which an interest stream keeps.
//!
//! The API tells how many messages each consumer needs, but not which. The backlogs of consumers with disjoint
//! filters add up. If filters overlap, only the largest backlog is counted.

use std::cmp::Reverse;

use natterjack_jsapi::consumer::{ConsumerConfig, ConsumerInfo};
use natterjack_jsapi::stream::StreamInfo;
use natterjack_subject::collides;

/// The most filters that are compared with each other.
const FILTERS_MAX: usize = 1024;

/// The consumer's filters; `>` if it has none.
pub(crate) fn filters(config: &ConsumerConfig) -> Vec<&[u8]> {
    config.filters_or_all().into_iter().map(str::as_bytes).collect()
}

/// The messages that the consumer has not delivered, or that are not acknowledged.
pub(crate) fn backlog(consumer: &ConsumerInfo) -> u64 {
    let unacknowledged = consumer.num_ack_pending.unsigned_abs();
    consumer.num_pending.saturating_add(unacknowledged)
}

/// An upper bound on the messages of `stream` that none of `consumers` needs.
pub(crate) fn unneeded(stream: &StreamInfo, mut consumers: Vec<ConsumerInfo>) -> u64 {
    consumers.sort_by_key(|consumer| Reverse(backlog(consumer)));
    let mut taken: Vec<&[u8]> = Vec::new();
    let mut compared = 0;
    let mut rest = stream.state.messages;
    for consumer in &consumers {
        let own = filters(&consumer.config);
        compared += own.len();
        if compared > FILTERS_MAX {
            break;
        }
        if !own.iter().any(|a| taken.iter().any(|b| collides(a, b))) {
            rest = rest.saturating_sub(backlog(consumer));
            taken.extend(own);
        }
    }
    rest
}
