//! Recovered entries that wait to be replayed. Each is read from its file only when it is replayed, so that a large
//! journal needs little memory.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::frame::{Frame, Kind};
use super::scan::Found;
use super::source::Source;
use crate::batch::{Committed, EntryBody};
use crate::ids::{LogIndex, Seq};
use crate::log::Leftovers;
use crate::member::{EntryLocation, Stored};

/// Attempts to read an entry that was intact before, since devices have intermittent errors.
const READS: usize = 3;

/// A recovered entry and the location of its body.
#[derive(Debug)]
pub(crate) struct Waiting {
    pub(crate) index: LogIndex,
    /// Sequence of its first message; `None` for commands.
    pub(crate) first: Option<Seq>,
    /// Sequence after its last message; `None` for commands.
    pub(crate) behind: Option<Seq>,
    content: Content,
}

#[derive(Debug)]
enum Content {
    /// Readable part of a damaged entry.
    Held(Box<Frame>, EntryBody),
    /// Intact entry in a file.
    Written {
        source: Arc<Source>,
        frame: Box<Frame>,
        at: u64,
        len: usize,
    },
    /// Messages that are missing from the journal but were found in segments.
    Elsewhere {
        leftovers: Arc<Leftovers>,
        seqs: Range<Seq>,
    },
}

/// An entry that was intact can no longer be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Unreadable;

impl Waiting {
    /// Creates an entry whose body is in memory.
    pub(crate) fn held(frame: &Frame, body: EntryBody) -> Self {
        Self::new(frame, Content::Held(Box::new(*frame), body))
    }

    /// Creates an entry that is loaded through `reader` later; `None` for a marker or an erased frame.
    pub(crate) fn written(found: &Found, source: Arc<Source>) -> Option<Self> {
        let content = Content::Written {
            source,
            frame: Box::new(found.frame),
            at: found.offset,
            len: found.len,
        };
        let is_entry = found.frame.kind != Kind::Mark && !found.frame.is_erased;
        is_entry.then(|| Self::new(&found.frame, content))
    }

    fn new(frame: &Frame, content: Content) -> Self {
        let first = (frame.kind == Kind::Messages).then_some(frame.base_seq);
        let count = u64::from(frame.count);
        Self {
            index: frame.index,
            first,
            behind: first.map(|first| Seq(first.0.saturating_add(count))),
            content,
        }
    }

    /// Creates a substitute for a lost entry, with the messages `seqs` from `orphans`.
    pub(crate) const fn elsewhere(index: LogIndex, leftovers: Arc<Leftovers>, seqs: Range<Seq>) -> Self {
        Self {
            index,
            first: Some(seqs.start),
            behind: Some(seqs.end),
            content: Content::Elsewhere { leftovers, seqs },
        }
    }

    /// The readable part of a damaged entry.
    pub(crate) const fn salvaged(&self) -> Option<&EntryBody> {
        match &self.content {
            Content::Held(_, body) => Some(body),
            Content::Written { .. } | Content::Elsewhere { .. } => None,
        }
    }

    /// Returns the entry's frame, unless its messages come from segments.
    pub(crate) const fn frame(&self) -> Option<&Frame> {
        match &self.content {
            Content::Held(frame, _) | Content::Written { frame, .. } => Some(frame),
            Content::Elsewhere { .. } => None,
        }
    }

    /// Location or readable part of the entry, for a replica's log.
    pub(crate) fn stored(self) -> Stored {
        match self.content {
            Content::Held(_, body) => Stored::Body(body),
            Content::Written {
                source,
                frame,
                at,
                len,
            } => Stored::EntryLocation(EntryLocation {
                source,
                lsn: frame.lsn,
                at,
                len,
            }),
            Content::Elsewhere { leftovers, seqs } => {
                Stored::Body(EntryBody::Messages(leftovers.batch(seqs)))
            }
        }
    }

    /// Reads the body of an entry without messages, and keeps the entry.
    pub(crate) fn command(&self) -> Option<Bytes> {
        match &self.content {
            Content::Held(_, EntryBody::Command(bytes)) => Some(bytes.clone()),
            Content::Written {
                source,
                frame,
                at,
                len,
            } => (0..READS).find_map(|_| source.body(frame.lsn, *at, *len)),
            Content::Held(..) | Content::Elsewhere { .. } => None,
        }
    }

    /// Reads the entry.
    pub(crate) fn read(self) -> Result<Committed, Unreadable> {
        let body = match self.content {
            Content::Held(_, body) => Some(body),
            Content::Written {
                source,
                frame,
                at,
                len,
            } => {
                let body = (0..READS).find_map(|_| source.body(frame.lsn, at, len));
                body.and_then(|body| frame.entry(body))
            }
            Content::Elsewhere { leftovers, seqs } => Some(EntryBody::Messages(leftovers.batch(seqs))),
        };
        let index = self.index;
        body.map(|body| Committed { index, body }).ok_or(Unreadable)
    }
}

/// Messages that are missing between the entries of a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Gap {
    /// Position of the entry that the gap precedes.
    pub(crate) at: usize,
    /// Log index of the entry that the gap follows.
    pub(crate) behind: LogIndex,
    pub(crate) seqs: Range<Seq>,
}

/// Finds missing messages between the entries after `applied`, given that the next expected sequence is `next`.
///
/// A loss leaves a gap in both indexes and sequences. A refused entry leaves one only in indexes, and an entry that
/// skips sequences only in sequences. After the last message only indexes can be compared, so such a gap has an open
/// end. With `is_open`, messages may be missing at the front whatever the first index is.
pub(crate) fn gaps(entries: &[Waiting], applied: LogIndex, mut next: Seq, is_open: bool) -> Vec<Gap> {
    let mut open = (is_open && !entries.is_empty()).then_some((0, applied));
    let (mut found, mut last) = (Vec::new(), applied);
    for (at, entry) in entries.iter().enumerate() {
        if entry.index.0 > last.0 + 1 {
            open.get_or_insert((at, last));
        }
        last = last.max(entry.index);
        let (Some(first), Some(behind)) = (entry.first, entry.behind) else {
            continue;
        };
        if let Some((at, behind)) = open.take()
            && first > next
        {
            let seqs = next..first;
            found.push(Gap { at, behind, seqs });
        }
        next = next.max(behind);
    }
    found.extend(open.map(|(at, behind)| Gap {
        at,
        behind,
        seqs: next..Seq(u64::MAX),
    }));
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An entry with `count` messages from sequence `first` on, or a command if `count` is 0.
    fn entry(index: u64, first: u64, count: u32) -> Waiting {
        let kind = if count > 0 { Kind::Messages } else { Kind::Command };
        let frame = Frame {
            kind,
            count,
            index: LogIndex(index),
            base_seq: Seq(first),
            ..Frame::mark(1, 0)
        };
        Waiting::held(&frame, EntryBody::Command(Bytes::new()))
    }

    fn missing(entries: &[(u64, u64, u32)]) -> Vec<(usize, u64, u64, u64)> {
        let entries: Vec<_> = entries.iter().map(|(i, s, n)| entry(*i, *s, *n)).collect();
        let found = gaps(&entries, LogIndex(4), Seq(10), false);
        let flat = |g: Gap| (g.at, g.behind.0, g.seqs.start.0, g.seqs.end.0);
        found.into_iter().map(flat).collect()
    }

    #[test]
    fn refused_and_skipped_entries_are_no_gap() {
        assert_eq!(missing(&[]), []);
        assert_eq!(missing(&[(5, 10, 3), (6, 0, 0), (7, 13, 1)]), []);
        assert_eq!(missing(&[(5, 10, 3), (9, 0, 0), (10, 13, 1)]), [], "refused");
        assert_eq!(missing(&[(5, 0, 0), (6, 500, 1)]), [], "skipped");
    }

    #[test]
    fn lost_entries_leave_a_gap() {
        assert_eq!(missing(&[(7, 20, 3)]), [(0, 4, 10, 20)]);
        let middle = [(5, 10, 3), (8, 0, 0), (9, 20, 1)];
        assert_eq!(missing(&middle), [(1, 5, 13, 20)]);
        assert_eq!(missing(&[(5, 10, 3), (8, 0, 0)]), [(1, 5, 13, u64::MAX)]);
    }
}
