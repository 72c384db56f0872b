//! Recovered entries that wait to be replayed. Each is read from its file only when it is replayed, so that a large
//! journal needs little memory.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::scan::ScannedFrame;
use crate::batch::{Committed, EntryBody};
use crate::ids::{LogIndex, Seq};
use crate::journal::frame::{Frame, Kind};
use crate::journal::reader::FrameReader;
use crate::log::OrphanSegments;
use crate::member::{EntryLocation, Stored};

/// Attempts to read an entry that was intact before, since devices have intermittent errors.
const READ_ATTEMPTS: usize = 3;

/// A recovered entry and the location of its body.
#[derive(Debug, Clone)]
pub(crate) struct RecoveredEntry {
    pub(crate) index: LogIndex,
    /// Sequence of its first message; `None` for commands.
    pub(crate) first: Option<Seq>,
    /// Sequence after its last message; `None` for commands.
    pub(crate) end: Option<Seq>,
    /// Whether some or all of the body is lost.
    pub(crate) is_corrupt: bool,
    content: Content,
}

#[derive(Debug, Clone)]
enum Content {
    /// Readable part of a damaged entry.
    Salvaged(Box<Frame>, EntryBody),
    /// Intact entry in a file.
    InFile {
        reader: Arc<FrameReader>,
        frame: Box<Frame>,
        at: u64,
        len: usize,
    },
    /// Messages that are missing from the journal but were found in segments.
    InSegments {
        orphans: Arc<OrphanSegments>,
        seqs: Range<Seq>,
    },
}

/// An entry that was intact can no longer be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Unreadable;

impl RecoveredEntry {
    /// Creates an entry whose body is in memory.
    pub(crate) fn from_body(frame: &Frame, body: EntryBody, is_corrupt: bool) -> Self {
        Self {
            is_corrupt,
            ..Self::new(frame, Content::Salvaged(Box::new(*frame), body))
        }
    }

    /// Creates an entry that is loaded through `reader` later; `None` for a marker or an erased frame.
    pub(crate) fn in_file(found: &ScannedFrame, reader: Arc<FrameReader>) -> Option<Self> {
        let content = Content::InFile {
            reader,
            frame: Box::new(found.frame),
            at: found.offset,
            len: found.len,
        };
        let is_entry = found.frame.kind != Kind::Marker && !found.frame.is_erased;
        is_entry.then(|| Self::new(&found.frame, content))
    }

    fn new(frame: &Frame, content: Content) -> Self {
        let first = (frame.kind == Kind::Messages).then_some(frame.base_seq);
        let count = u64::from(frame.count);
        Self {
            index: frame.index,
            first,
            end: first.map(|first| Seq(first.0.saturating_add(count))),
            is_corrupt: false,
            content,
        }
    }

    /// Creates a substitute for a lost entry, with the messages `seqs` from `orphans`.
    pub(crate) const fn in_segments(index: LogIndex, orphans: Arc<OrphanSegments>, seqs: Range<Seq>) -> Self {
        Self {
            index,
            first: Some(seqs.start),
            end: Some(seqs.end),
            is_corrupt: false,
            content: Content::InSegments { orphans, seqs },
        }
    }

    /// The readable part of a damaged entry.
    pub(crate) const fn salvaged(&self) -> Option<&EntryBody> {
        match &self.content {
            Content::Salvaged(_, body) => Some(body),
            Content::InFile { .. } | Content::InSegments { .. } => None,
        }
    }

    /// Returns the entry's frame, unless its messages come from segments.
    pub(crate) const fn frame(&self) -> Option<&Frame> {
        match &self.content {
            Content::Salvaged(frame, _) | Content::InFile { frame, .. } => Some(frame),
            Content::InSegments { .. } => None,
        }
    }

    /// Size of an intact entry's frame, and 0 for other entries.
    pub(crate) const fn frame_bytes(&self) -> usize {
        match self.content {
            Content::InFile { len, .. } => len,
            Content::Salvaged(..) | Content::InSegments { .. } => 0,
        }
    }

    /// Location or readable part of the entry, for a replica's log.
    pub(crate) fn stored(self) -> Stored {
        match self.content {
            Content::Salvaged(_, body) => Stored::Body(body),
            Content::InFile {
                reader,
                frame,
                at,
                len,
            } => Stored::EntryLocation(EntryLocation {
                reader,
                lsn: frame.lsn,
                at,
                len,
            }),
            Content::InSegments { orphans, seqs } => Stored::Body(EntryBody::Messages(orphans.batch(seqs))),
        }
    }

    /// Reads the body of an entry without messages, and keeps the entry.
    pub(crate) fn command(&self) -> Option<Bytes> {
        match &self.content {
            Content::Salvaged(_, EntryBody::Command(bytes)) if !self.is_corrupt => Some(bytes.clone()),
            Content::InFile {
                reader,
                frame,
                at,
                len,
            } => (0..READ_ATTEMPTS).find_map(|_| reader.body(frame.lsn, *at, *len)),
            Content::Salvaged(..) | Content::InSegments { .. } => None,
        }
    }

    /// Reads the entry.
    pub(crate) fn read(self) -> Result<Committed, Unreadable> {
        let body = match self.content {
            Content::Salvaged(_, body) => Some(body),
            Content::InFile {
                reader,
                frame,
                at,
                len,
            } => {
                let body = (0..READ_ATTEMPTS).find_map(|_| reader.body(frame.lsn, at, len));
                body.and_then(|body| frame.entry(body))
            }
            Content::InSegments { orphans, seqs } => Some(EntryBody::Messages(orphans.batch(seqs))),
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
    pub(crate) after: LogIndex,
    pub(crate) seqs: Range<Seq>,
}

/// Finds missing messages between the entries after `applied`, given that the next expected sequence is `next`.
///
/// A loss leaves a gap in both indexes and sequences. A refused entry leaves one only in indexes, and an entry that
/// skips sequences only in sequences. After the last message only indexes can be compared, so such a gap has an open
/// end. With `is_open`, messages may be missing at the front whatever the first index is.
pub(crate) fn gaps(entries: &[RecoveredEntry], applied: LogIndex, mut next: Seq, is_open: bool) -> Vec<Gap> {
    let mut open = (is_open && !entries.is_empty()).then_some((0, applied));
    let (mut found, mut last) = (Vec::new(), applied);
    for (at, entry) in entries.iter().enumerate() {
        if entry.index.0 > last.0 + 1 {
            open.get_or_insert((at, last));
        }
        last = last.max(entry.index);
        let (Some(first), Some(after)) = (entry.first, entry.end) else {
            continue;
        };
        if let Some((at, after)) = open.take()
            && first > next
        {
            let seqs = next..first;
            found.push(Gap { at, after, seqs });
        }
        next = next.max(after);
    }
    found.extend(open.map(|(at, after)| Gap {
        at,
        after,
        seqs: next..Seq(u64::MAX),
    }));
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An entry with `count` messages from sequence `first` on, or a command if `count` is 0.
    fn entry(index: u64, first: u64, count: u32) -> RecoveredEntry {
        let kind = if count > 0 { Kind::Messages } else { Kind::Command };
        let frame = Frame {
            kind,
            count,
            index: LogIndex(index),
            base_seq: Seq(first),
            ..Frame::marker(1, 0)
        };
        RecoveredEntry::from_body(&frame, EntryBody::Command(Bytes::new()), false)
    }

    fn missing(entries: &[(u64, u64, u32)]) -> Vec<(usize, u64, u64, u64)> {
        let entries: Vec<_> = entries.iter().map(|(i, s, n)| entry(*i, *s, *n)).collect();
        let found = gaps(&entries, LogIndex(4), Seq(10), false);
        let flat = |g: Gap| (g.at, g.after.0, g.seqs.start.0, g.seqs.end.0);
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
