//! Read-your-writes for in-flight entries. A client may publish without waiting for an ack, or see a republished
//! message, and then read that message immediately. Such a read is deferred until the message is stored. Likewise, a
//! read after an ack that removes messages waits for the removal. No other read is deferred.

pub(super) mod follower;
pub(super) mod lease;

use natterjack_jetstream::StreamGroup;
use natterjack_store::Seq;

use super::StreamTask;
use crate::stream::inbox::Call;

pub(super) struct DeferredRead {
    /// The message that must be stored first.
    message: Option<Seq>,
    /// The removal of acknowledged messages that must complete first.
    removal: Option<u64>,
    call: Call,
}

impl DeferredRead {
    fn is_ready(&self, group: &StreamGroup) -> bool {
        self.message.is_none_or(|seq| group.is_applied_up_to(seq))
            && self.removal.is_none_or(|removal_id| group.is_removed(removal_id))
    }
}

impl StreamTask {
    /// Runs `read` now, or once the in-flight changes that it may depend on are applied.
    pub(crate) fn read(&mut self, read: impl FnOnce(&mut Self) + Send + 'static) {
        let (message, removal) = (self.group.awaited_message(), self.group.awaited_removal());
        if message.is_none() && removal.is_none() {
            return read(self);
        }
        self.reads.push_back(DeferredRead {
            message,
            removal,
            call: Box::new(read),
        });
    }

    /// Runs the deferred reads that are ready, in order.
    pub(super) fn run_ready_reads(&mut self) {
        while let Some(read) = self.reads.pop_front_if(|read| read.is_ready(&self.group)) {
            (read.call)(self);
        }
    }

    /// Runs all deferred reads, ready or not.
    pub(super) fn run_all_reads(&mut self) {
        for read in std::mem::take(&mut self.reads) {
            (read.call)(self);
        }
    }
}
