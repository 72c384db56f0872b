//! Read-your-writes for in-flight entries. A client may publish without waiting for an ack, or see a republished
//! message, and then read that message immediately. Such a read is deferred until the message is stored. Likewise, a
//! read after an ack that removes messages waits for the removal. No other read is deferred.

use natterjack_jetstream::StreamGroup;
use natterjack_store::Seq;

use super::StreamTask;
use crate::jetstream::inbox::Call;

pub(super) struct Read {
    /// The message that must be stored first.
    message: Option<Seq>,
    /// The removal of acknowledged messages that must complete first.
    removal: Option<u64>,
    call: Call,
}

impl Read {
    fn is_ready(&self, group: &StreamGroup) -> bool {
        self.message.is_none_or(|seq| group.is_there(seq))
            && self.removal.is_none_or(|mark| group.is_removed(mark))
    }
}

impl StreamTask {
    /// Runs `read` now, or once the in-flight changes that it may depend on are applied.
    pub(in crate::jetstream) fn read(&mut self, read: impl FnOnce(&mut Self) + Send + 'static) {
        let (message, removal) = (self.group.awaited(), self.group.awaited_removal());
        if message.is_none() && removal.is_none() {
            return read(self);
        }
        self.reads.push_back(Read {
            message,
            removal,
            call: Box::new(read),
        });
    }

    /// Runs the deferred reads that are ready, in order.
    pub(super) fn read_on(&mut self) {
        while let Some(read) = self.reads.pop_front_if(|read| read.is_ready(&self.group)) {
            (read.call)(self);
        }
    }

    /// Runs all deferred reads, ready or not.
    pub(super) fn read_all(&mut self) {
        for read in std::mem::take(&mut self.reads) {
            (read.call)(self);
        }
    }
}
