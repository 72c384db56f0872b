//! The network between servers: messages are delayed, reordered or lost, and links can be cut in one direction.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use natterjack_raft::member::ServerId;
use parking_lot::Mutex;

use crate::time::{chance, ms, random, sleep, us};

/// Time after which a call whose message was lost fails.
const LOSS_TIMEOUT: Duration = ms(300);

#[derive(Debug, Default)]
struct Links {
    /// Cut links, as pairs of sender and receiver.
    cut: BTreeSet<(ServerId, ServerId)>,
    /// Percentage of messages that are lost.
    loss_percent: u64,
    /// Maximum additional delay of a message, in milliseconds.
    max_delay_ms: u64,
}

/// All links.
#[derive(Debug, Default)]
pub(crate) struct Network(Mutex<Links>);

impl Network {
    pub(crate) fn cut(&self, from: ServerId, to: ServerId) {
        self.0.lock().cut.insert((from, to));
    }

    /// Partitions `id` from `others`.
    pub(crate) fn isolate(&self, id: ServerId, others: impl Iterator<Item = ServerId>) {
        for other in others.filter(|other| *other != id) {
            self.cut(id, other);
            self.cut(other, id);
        }
    }

    pub(crate) fn degrade(&self, loss_percent: u64, max_delay_ms: u64) {
        let mut links = self.0.lock();
        (links.loss_percent, links.max_delay_ms) = (loss_percent, max_delay_ms);
    }

    pub(crate) fn heal(&self) {
        *self.0.lock() = Links::default();
    }

    pub(crate) fn passes(&self, from: ServerId, to: ServerId) -> bool {
        !self.0.lock().cut.contains(&(from, to))
    }

    /// Whether messages pass in both directions.
    pub(crate) fn connects(&self, one: ServerId, other: ServerId) -> bool {
        self.passes(one, other) && self.passes(other, one)
    }

    /// Simulates the transmission of one message.
    ///
    /// # Errors
    /// After a timeout, if the message is lost.
    pub(crate) async fn transmit(&self, from: ServerId, to: ServerId) -> io::Result<()> {
        let (loss_percent, max_delay_ms) = {
            let links = self.0.lock();
            (links.loss_percent, links.max_delay_ms)
        };
        let more = if max_delay_ms > 0 && chance(20) {
            ms(random(max_delay_ms))
        } else {
            us(0)
        };
        sleep(us(100 + random(900)) + more).await;
        if !self.passes(from, to) || loss_percent > 0 && chance(loss_percent) {
            sleep(LOSS_TIMEOUT).await;
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(())
    }
}
