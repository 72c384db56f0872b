//! Keeps disk space free for the messages that a replica has logged but not applied. They need it for their segments.

use std::collections::VecDeque;

use crate::ids::LogIndex;
use crate::journal::UndrainedBytes;
use crate::journal::frame::{Frame, Kind};

/// The written entries that a stream has not applied.
#[derive(Debug)]
pub(super) struct Unapplied {
    /// Index and bytes of the entries with messages, in order.
    entries: VecDeque<(LogIndex, u64)>,
    applied: LogIndex,
    bytes: UndrainedBytes,
}

impl Unapplied {
    pub(super) const fn new(applied: LogIndex, bytes: UndrainedBytes) -> Self {
        Self {
            entries: VecDeque::new(),
            applied,
            bytes,
        }
    }

    pub(super) const fn bytes(&self) -> u64 {
        self.bytes.bytes()
    }

    /// Records a frame of `len` bytes. An entry replaces those from its index on, and may have been applied already.
    pub(super) fn on_written(&mut self, frame: &Frame, len: usize) {
        if frame.kind == Kind::HardState {
            return;
        }
        while let Some((_, bytes)) = self.entries.pop_back_if(|(at, _)| *at >= frame.index) {
            self.bytes.sub(bytes);
        }
        if frame.index > self.applied && frame.kind == Kind::Messages {
            self.entries.push_back((frame.index, len as u64));
            self.bytes.add(len as u64);
        }
    }

    pub(super) fn on_applied(&mut self, index: LogIndex) {
        self.applied = self.applied.max(index);
        while let Some((_, bytes)) = self.entries.pop_front_if(|(at, _)| *at <= index) {
            self.bytes.sub(bytes);
        }
    }

    /// Drops all entries, since the log continues after `index`.
    pub(super) fn restart(&mut self, index: LogIndex) {
        self.applied = index;
        self.entries.clear();
        self.bytes.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn applied_and_replaced_entries_need_no_space() {
        let mut unapplied = Unapplied::new(LogIndex(1), UndrainedBytes::default());
        let messages =
            [(1, 1), (2, 10), (3, 100), (4, 1000)].map(|(index, len)| (Kind::Messages, index, len));
        for (kind, index, len) in messages
            .into_iter()
            .chain([(Kind::Raft, 4, 5), (Kind::HardState, 1, 5)])
        {
            let frame = Frame {
                kind,
                index: LogIndex(index),
                ..Frame::marker(0, 0)
            };
            unapplied.on_written(&frame, len);
        }
        assert_eq!(unapplied.bytes(), 110);
        unapplied.on_applied(LogIndex(2));
        assert_eq!(unapplied.bytes(), 100);
        unapplied.restart(LogIndex(2));
        assert_eq!(unapplied.bytes(), 0);
    }
}
