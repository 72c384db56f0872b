//! Scans journal files for frames and corrects single-bit errors. Recovery decides afterwards which frames are valid.

use std::collections::HashMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::correct::{Polynomial, SURE_BYTES};
use super::files::{self, FRAMES_AT, Headers, Salt};
use super::frame::{BODY_AT, Frame, Kind, Read, Seed, stride};
use super::source::{Codec, Source, open_body};
use crate::codec::unknown_format;
use crate::disk::Disk;
use crate::record;
use crate::seal::Vault;

/// Integrity of a scanned frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum How {
    /// Intact.
    Whole,
    /// One bit was corrected, and another checksum confirms it.
    Mended,
    /// One bit was corrected without confirmation.
    Guessed,
    /// The header is intact, the body is damaged.
    Broken,
}

/// A frame found in a file.
#[derive(Debug)]
pub(crate) struct Found {
    pub(crate) frame: Frame,
    /// Header and body as read; empty once a later frame shows that they are durable.
    pub(crate) bytes: Bytes,
    /// The decrypted body; empty if decryption failed, or if `reader` is set.
    pub(crate) body: Bytes,
    /// Reader for loading an intact body later.
    pub(crate) source: Option<Arc<Source>>,
    /// Length of header and body, bytes.
    pub(crate) len: usize,
    pub(crate) file: u64,
    /// First LSN of the frame's file.
    pub(crate) file_first: u64,
    pub(crate) offset: u64,
    pub(crate) how: How,
}

/// Suspected damage after frame `after_lsn`. It is a torn write instead if no later frame is known to be durable.
#[derive(Debug)]
pub(crate) struct Note {
    pub(crate) file: u64,
    pub(crate) text: String,
    pub(crate) behind: u64,
    /// Whether entries may be lost.
    pub(crate) lossy: bool,
}

/// State of a scan over all files.
#[derive(Debug, Default)]
pub(crate) struct Scan<'a> {
    vault: Option<&'a Vault>,
    pub(crate) found: Vec<Found>,
    pub(crate) notes: Vec<Note>,
    /// Files that were never written under their current name.
    pub(crate) unused: Vec<u64>,
    /// Files that were in use and have lost their content.
    pub(crate) blank: Vec<u64>,
    /// Files that are encrypted.
    pub(crate) sealed: Vec<u64>,
    /// Files with a header, and their sizes.
    pub(crate) sizes: HashMap<u64, u64>,
    /// First LSN of the oldest file.
    pub(crate) first_lsn: Option<u64>,
    /// Highest `prev_lsn` in any file header. The file with that frame may have been freed.
    pub(crate) follows: u64,
    /// Id and last LSN of the previous file.
    before: Option<(u64, u64)>,
    last_lsn: u64,
    /// Number of leading frames in `found` that are known to be durable.
    settled: usize,
}

/// Location of a frame and its body.
struct FrameLocation {
    frame: Frame,
    len: usize,
    at: usize,
    how: How,
    /// Decrypted body, if it is encrypted.
    opened: Option<Bytes>,
}

impl<'a> Scan<'a> {
    pub(crate) fn new(vault: Option<&'a Vault>) -> Self {
        Self {
            vault,
            ..Self::default()
        }
    }

    fn codec(&mut self, id: u64, header: &files::Header) -> io::Result<Codec> {
        let sealer = match (header.salt, self.vault) {
            (Salt::Plain(_) | Salt::Old(_), _) => None,
            (Salt::Sealed(key), Some(vault)) => vault.open(&key, &files::purpose(id)),
            (Salt::Sealed(_), None) => None,
        };
        if sealer.is_none() && matches!(header.salt, Salt::Sealed(_)) {
            return Err(files::sealed_with_another_key(id));
        }
        self.sealed.extend(sealer.is_some().then_some(id));
        Ok(Codec {
            seed: header.seed(),
            sealer,
        })
    }

    pub(crate) fn file(&mut self, disk: &dyn Disk, dir: &Path, id: u64) -> io::Result<()> {
        let name = files::name(id);
        let file = disk.open_existing(&dir.join(&name))?;
        let mut content = crate::disk::read_open(file.as_ref())?;
        let (header, broken) = match files::read_headers(id, &content) {
            Headers::Found(header, broken) => (header, broken),
            Headers::Unused => {
                self.unused.push(id);
                return Ok(());
            }
            Headers::Unknown(magic) => return Err(unknown_format(&dir.join(&name), magic)),
            Headers::Damaged => {
                self.before = None;
                let rest = usize::try_from(FRAMES_AT).unwrap_or(usize::MAX);
                if content.get(rest..).is_some_and(|c| c.iter().any(|b| *b != 0)) {
                    self.note(
                        id,
                        format!("journal {name}: both headers are corrupt; it cannot be read"),
                        true,
                    );
                }
                return Ok(());
            }
        };
        self.sizes.insert(id, content.len() as u64);
        self.first_lsn.get_or_insert(header.first_lsn);
        self.follows = self.follows.max(header.follows);
        self.note_blank(header.follows);
        let codec = self.codec(id, &header)?;
        let places = self.frames(id, &header, &codec, &mut content);
        // Both headers were durable before the first frame.
        if broken && !places.is_empty() {
            let text = format!("journal {name}: one of two headers is corrupt");
            self.note(id, text, false);
        }
        let before = self.before.filter(|b| b.0 + 1 == id);
        // An empty file may have been started on a full disk, while commands still went to the previous file.
        if let Some((before, _)) = before.filter(|b| b.1 > header.follows && !places.is_empty()) {
            self.drop_behind(before, header.follows);
        }
        if let Some((before, last)) = before.filter(|b| b.1 < header.follows) {
            let text = format!(
                "journal {}: entries {} to {} are missing at its end",
                files::name(before),
                last + 1,
                header.follows
            );
            self.note(before, text, true);
        }
        let follows = before.map_or(header.follows, |b| b.1.max(header.follows));
        let last = places.last().map_or(follows, |p| p.frame.lsn);
        self.before = Some((id, last));
        let content = Bytes::from(content);
        let source = Arc::new(Source { file, codec });
        self.found.extend(places.into_iter().map(|p| {
            let is_whole = p.how == How::Whole;
            let body = p.opened.filter(|_| !is_whole);
            Found {
                frame: p.frame,
                bytes: content.slice(p.at..p.at + p.len),
                body: body.unwrap_or_else(|| content.slice(p.at + BODY_AT..p.at + p.len)),
                source: is_whole.then(|| Arc::clone(&source)),
                len: p.len,
                file: id,
                file_first: header.first_lsn,
                offset: p.at as u64,
                how: p.how,
            }
        }));
        self.settle();
        Ok(())
    }

    /// Drops the frames of `file` after LSN `last`: their sync failed, and they were rewritten to the next file.
    fn drop_behind(&mut self, file: u64, last: u64) {
        self.found.retain(|f| f.file != file || f.frame.lsn <= last);
        self.notes.retain(|n| n.file != file || n.behind < last);
        self.settled = self.settled.min(self.found.len());
    }

    /// Reports files that have no header but precede a file in use, whose previous LSN is `last`. Files are used in
    /// order, so these have lost their content.
    fn note_blank(&mut self, last: u64) {
        for id in std::mem::take(&mut self.unused) {
            let name = files::name(id);
            let text = format!(
                "journal {name}: the file is blank, though later files follow; entries up to number {last} may be missing"
            );
            self.note(id, text, true);
            self.blank.push(id);
        }
    }

    /// Drops the bytes of frames that later frames show to be durable, and copies the rest, so that at most one file is
    /// in memory.
    fn settle(&mut self) {
        let synced = self.found.iter().map(|f| f.frame.synced).max().unwrap_or(0);
        for found in &mut self.found[self.settled..] {
            if found.source.is_none() {
                found.body = Bytes::copy_from_slice(&found.body);
            } else {
                found.body = Bytes::new();
            }
            found.bytes = if found.frame.lsn <= synced {
                Bytes::new()
            } else {
                Bytes::copy_from_slice(&found.bytes)
            };
        }
        let open = self.found[self.settled..]
            .iter()
            .position(|f| !f.bytes.is_empty());
        self.settled = open.map_or(self.found.len(), |n| self.settled + n);
    }

    /// Reports damage that cannot be a torn write.
    fn note(&mut self, file: u64, text: String, lossy: bool) {
        self.notes.push(Note {
            file,
            text,
            behind: 0,
            lossy,
        });
    }

    fn frames(
        &mut self,
        id: u64,
        header: &files::Header,
        codec: &Codec,
        content: &mut [u8],
    ) -> Vec<FrameLocation> {
        let seed = &codec.seed;
        let mut at = usize::try_from(FRAMES_AT).unwrap_or(usize::MAX);
        let mut expected = header.first_lsn;
        let mut places = Vec::new();
        while at + BODY_AT <= content.len() {
            let Some(place) = read_at(codec, &mut content[at..], at, expected) else {
                let Some(next) = next_frame(seed, content, at + record::ALIGN) else {
                    break;
                };
                self.notes.push(Note {
                    file: id,
                    text: format!(
                        "journal {}: {} bytes at {at} are corrupt",
                        files::name(id),
                        next - at
                    ),
                    behind: self.last_lsn.max(expected.saturating_sub(1)),
                    lossy: true,
                });
                at = next;
                continue;
            };
            expected = place.frame.lsn + 1;
            self.last_lsn = place.frame.lsn;
            at += stride(place.len);
            places.push(place);
        }
        places
    }
}

/// Reads the frame at the start of `bytes`, which is at offset `at` of the file, and corrects single flipped bits.
fn read_at(codec: &Codec, bytes: &mut [u8], at: usize, expected: u64) -> Option<FrameLocation> {
    let seed = &codec.seed;
    let place = |bytes: &[u8], frame, len, how| {
        let (opened, how) = open_body(codec, frame, &bytes[..len], how);
        Some(FrameLocation {
            frame,
            len,
            at,
            how,
            opened,
        })
    };
    match Frame::read(seed, bytes) {
        Read::Whole(frame, len) => return place(bytes, frame, len, How::Whole),
        Read::Damaged(frame, len) => {
            let how = mend_body(codec, bytes, frame, len);
            return place(bytes, frame, len, how);
        }
        Read::Nothing => {}
    }
    let before = *bytes.first_chunk::<BODY_AT>()?;
    if before.iter().any(|b| *b != 0) && Frame::mend_head(seed, bytes) {
        match Frame::read(seed, bytes) {
            // A corrected header must also have the expected LSN.
            Read::Whole(frame, len) if frame.lsn == expected => {
                return place(bytes, frame, len, How::Mended);
            }
            Read::Whole(..) | Read::Damaged(..) | Read::Nothing => {
                bytes[..BODY_AT].copy_from_slice(&before);
            }
        }
    }
    None
}

fn mend_body(codec: &Codec, bytes: &mut [u8], frame: Frame, len: usize) -> How {
    let Some((at, bit)) = Frame::mend_body(&codec.seed, bytes, len) else {
        return How::Broken;
    };
    if codec.sealer.is_some() || frame.kind == Kind::Mark {
        // Decrypting the body will confirm the correction. For a marker, only the header matters.
        return How::Guessed;
    }
    let how = confirm(
        &codec.seed,
        &bytes[BODY_AT..len],
        frame,
        at.saturating_sub(BODY_AT),
    );
    if how == How::Broken {
        bytes[at] ^= 1 << bit;
    }
    how
}

/// Confirms a correction of byte `at` in `body` with the CRC-32 of each record, or of the command. That check is
/// independent if the frame has a CRC-32C. Otherwise it is trusted only for short records and commands.
fn confirm(seed: &Seed, body: &[u8], frame: Frame, at: usize) -> How {
    let is_confirmed = seed.polynomial() == Polynomial::Castagnoli;
    if frame.kind != Kind::Messages {
        return match is_confirmed {
            true if Polynomial::Ieee.hash(body) == frame.count => How::Mended,
            false if body.len() <= SURE_BYTES => How::Guessed,
            _ => How::Broken,
        };
    }
    let (mut count, mut end) = (0u64, 0);
    for (place, view) in record::iterate(body) {
        count += 1;
        end = place + view.stride();
        if !is_confirmed && (place..end).contains(&at) && view.stride() > SURE_BYTES {
            return How::Broken;
        }
    }
    if count == u64::from(frame.count) && end == body.len() {
        How::Mended
    } else {
        How::Broken
    }
}

/// Returns the next offset from `at` on that has an intact frame header of this file.
pub(super) fn next_frame(seed: &Seed, content: &[u8], mut at: usize) -> Option<usize> {
    while at + BODY_AT <= content.len() {
        // The rest of a file that was never full is zeros.
        if content[at..].iter().take(4096).all(|b| *b == 0) {
            let skip = content[at..].iter().position(|b| *b != 0)?;
            at += skip / record::ALIGN * record::ALIGN;
        }
        if Frame::read(seed, content.get(at..)?) != Read::Nothing {
            return Some(at);
        }
        at += record::ALIGN;
    }
    None
}
