//! Encodes the entries of one round as frames.

use bytes::Bytes;

use crate::batch::{EntryBody, is_zero_copy};
use crate::crypto::{AEAD_OVERHEAD, Sealer};
use crate::disk::{DIRECT_BYTES, ZEROS, page_remainder};
use crate::ids::{GroupId, Seq};
use crate::journal::frame::{BODY_AT, Frame, Kind, Seed, stride};
use crate::journal::writer::Entry;
use crate::journal::{AppendError, BodyChecksum};

/// Maximum padding between frames, bytes.
pub(crate) const GAP_BYTES_MAX: usize = DIRECT_BYTES + BODY_AT;

/// Position and context of a round's frames.
pub(crate) struct FrameContext<'a> {
    pub(crate) seed: &'a Seed,
    pub(crate) sealer: Option<&'a Sealer>,
    /// Offset in the file.
    pub(crate) at: u64,
    /// LSN of the first frame.
    pub(crate) lsn: u64,
    pub(crate) synced: u64,
    /// Returns a replica's last released LSN.
    pub(crate) released: &'a dyn Fn(GroupId) -> u64,
    /// Whether large bodies are aligned for zero-copy direct I/O, which costs up to a page of padding for each.
    pub(crate) aligns_bodies: bool,
}

/// The frames of a round.
#[derive(Default)]
pub(crate) struct Layout {
    headers: Vec<[u8; BODY_AT]>,
    bodies: Vec<Bytes>,
    /// Frames that hold entries.
    pub(crate) entries: Vec<Frame>,
    /// File offset of each entry's body.
    pub(crate) body_offsets: Vec<u64>,
    /// Frames of replicas: index in `entries`, file offset and length.
    pub(crate) replica_frames: Vec<(usize, u64, usize)>,
    /// Bytes of all frames with padding.
    pub(crate) total: u64,
    /// LSN of the next frame.
    pub(crate) next_lsn: u64,
}

impl Layout {
    /// Encodes `entries`.
    ///
    /// # Errors
    /// When an entry is too large for a frame.
    pub(crate) fn new(context: &FrameContext<'_>, entries: &[Entry]) -> Result<Self, AppendError> {
        let mut out = Self {
            // One more, for the padding frame.
            headers: Vec::with_capacity(entries.len() + 1),
            bodies: Vec::with_capacity(entries.len() + 1),
            entries: Vec::with_capacity(entries.len()),
            body_offsets: Vec::with_capacity(entries.len()),
            next_lsn: context.lsn,
            ..Self::default()
        };
        for entry in entries {
            let (mut kind, count, mut base_seq) = match &entry.body {
                EntryBody::Messages(batch) => (Kind::Messages, batch.count, batch.base_seq),
                EntryBody::Command(_) => (Kind::Command, 0, Seq::ZERO),
            };
            let mut term = 1;
            if let Some(replica) = &entry.replica {
                (kind, base_seq) = replica.fields(kind, base_seq, (context.released)(entry.group));
                term = replica.term;
            }
            let plain = body_bytes(&entry.body);
            if context.aligns_bodies && context.sealer.is_none() && is_zero_copy(plain) {
                // The body then has the same alignment in the file as in memory, and needs no copy.
                out.fill_page(context)?;
            }
            let frame = Frame {
                lsn: out.next_lsn,
                synced: context.synced,
                group: entry.group,
                kind,
                is_erased: false,
                count,
                term,
                index: entry.index,
                base_seq,
            };
            let body = encrypt_body(context.sealer, &frame, plain)?;
            if entry.replica.is_some() {
                out.replica_frames
                    .push((out.entries.len(), context.at + out.total, BODY_AT + body.len()));
            }
            out.body_offsets.push(context.at + out.total + BODY_AT as u64);
            out.push(context, &frame, body, entry.checksum)?;
            out.entries.push(frame);
        }
        Ok(out)
    }

    fn push(
        &mut self,
        context: &FrameContext<'_>,
        frame: &Frame,
        body: Bytes,
        checksum: Option<BodyChecksum>,
    ) -> Result<(), AppendError> {
        let header = frame.encode(context.seed, &body, checksum);
        self.headers
            .push(header.ok_or_else(|| AppendError::Io("entry is too large".into()))?);
        self.total += stride(BODY_AT + body.len()) as u64;
        self.bodies.push(body);
        self.next_lsn += 1;
        Ok(())
    }

    /// Pads to the next page boundary with a marker frame. Not for encrypted files.
    pub(crate) fn fill_page(&mut self, context: &FrameContext<'_>) -> Result<(), AppendError> {
        let gap = match page_remainder(context.at + self.total) {
            0 => return Ok(()),
            rest if rest < BODY_AT => rest + DIRECT_BYTES,
            rest => rest,
        };
        let marker = Frame::marker(self.next_lsn, context.synced);
        self.push(
            context,
            &marker,
            Bytes::from_static(&ZEROS[..gap - BODY_AT]),
            None,
        )
    }

    /// Returns the slices to write, in order: headers, bodies and padding.
    pub(crate) fn parts(&self) -> Vec<&[u8]> {
        let mut parts: Vec<&[u8]> = Vec::with_capacity(self.headers.len() * 3 + 1);
        for (header, body) in self.headers.iter().zip(&self.bodies) {
            let len = BODY_AT + body.len();
            parts.extend([&header[..], body, &ZEROS[..stride(len) - len]]);
        }
        parts
    }
}

/// Returns the bytes of an entry's body.
pub(crate) const fn body_bytes(body: &EntryBody) -> &Bytes {
    match body {
        EntryBody::Messages(batch) => &batch.body,
        EntryBody::Command(body) => body,
    }
}

/// The body of `frame`, encrypted if there is a key.
fn encrypt_body(sealer: Option<&Sealer>, frame: &Frame, body: &Bytes) -> Result<Bytes, AppendError> {
    let Some(sealer) = sealer else {
        return Ok(body.clone());
    };
    let mut out = Vec::with_capacity(body.len() + AEAD_OVERHEAD);
    sealer
        .seal(&frame.associated_data(), body, &mut out)
        .map_err(|e| AppendError::Io(e.to_string()))?;
    Ok(out.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::BatchBuilder;
    use crate::disk::ZERO_COPY_BYTES_MIN;
    use crate::ids::LogIndex;
    use crate::journal::frame::Parsed;
    use crate::record::NewRecord;

    const AT: u64 = 5000;

    fn batch(builder: &mut BatchBuilder, seq: u64) -> EntryBody {
        let record = NewRecord {
            seq: Seq(seq),
            subject: b"a",
            payload: &[7; ZERO_COPY_BYTES_MIN + DIRECT_BYTES],
            ..NewRecord::default()
        };
        assert!(builder.push(&record));
        EntryBody::Messages(builder.finish())
    }

    fn frames(aligns_bodies: bool) -> Vec<(usize, Kind, u64)> {
        let mut builder = BatchBuilder::default();
        let entries: Vec<_> = (1..4)
            .map(|n| (n, batch(&mut builder, n)))
            .map(|(n, body)| Entry {
                group: GroupId(1),
                index: LogIndex(n),
                // Frames must verify with and without a precomputed checksum.
                checksum: BodyChecksum::if_large(&body).filter(|_| n > 1),
                body,
                replica: None,
            })
            .collect();
        let seed = Seed::new(1, b"salt");
        let context = FrameContext {
            seed: &seed,
            sealer: None,
            at: AT,
            lsn: 10,
            synced: 9,
            released: &|_| 0,
            aligns_bodies,
        };
        let layout = Layout::new(&context, &entries).unwrap();
        let bytes = layout.parts().concat();
        assert_eq!(bytes.len() as u64, layout.total);
        let (mut found, mut at) = (Vec::new(), 0);
        while at < bytes.len() {
            let Parsed::Intact(frame, len) = Frame::read(&seed, &bytes[at..]) else {
                panic!("no frame at {at}");
            };
            assert_eq!(frame.lsn, 10 + found.len() as u64);
            found.push((at, frame.kind, frame.index.0));
            at += stride(len);
        }
        assert_eq!(layout.next_lsn, 10 + found.len() as u64);
        assert_eq!(
            layout.entries.iter().map(|f| f.index.0).collect::<Vec<_>>(),
            [1, 2, 3]
        );
        found
    }

    #[test]
    fn zero_copy_frames_are_page_aligned() {
        // The builder does not align its first batch.
        let found = frames(true);
        let later: Vec<_> = found.iter().filter(|f| f.2 > 1).collect();
        assert_eq!(later.len(), 2);
        for (at, _, index) in later {
            assert_eq!(page_remainder(AT + *at as u64), 0, "entry {index}");
        }
        assert!(found.iter().any(|f| f.1 == Kind::Marker));
        assert_eq!(frames(false).len(), 3, "frames that are copied need no padding");
    }

    #[test]
    fn gap_too_small_for_a_header_extends_over_the_next_page() {
        let seed = Seed::new(1, b"salt");
        for (rest, expected) in [
            (0, 0),
            (8, DIRECT_BYTES + 8),
            (56, GAP_BYTES_MAX - 8),
            (64, 64),
            (4088, 4088),
        ] {
            let context = FrameContext {
                seed: &seed,
                sealer: None,
                at: 3 * DIRECT_BYTES as u64 - rest,
                lsn: 2,
                synced: 1,
                released: &|_| 0,
                aligns_bodies: true,
            };
            let mut layout = Layout::default();
            layout.fill_page(&context).unwrap();
            assert_eq!(layout.total, expected as u64, "{rest} bytes are left");
            assert!(layout.parts().concat().len() == expected);
        }
    }
}
