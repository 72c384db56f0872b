//! Scans journal files for frames and corrects single-bit errors. Recovery decides afterwards which frames are valid.

use std::collections::HashMap;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use crate::codec::unknown_format;
use crate::crypto::Vault;
use crate::disk::stored::{self, Content};
use crate::disk::{Disk, DiskFile};
use crate::journal::bitflip::{Polynomial, UNAMBIGUOUS_BYTES_MAX};
use crate::journal::files::{self, FRAMES_AT, Headers, Salt};
use crate::journal::frame::{BODY_AT, Frame, Kind, Parsed, Seed, stride};
use crate::journal::reader::{Codec, FrameReader, decrypt_body};
use crate::record;

/// Integrity of a scanned frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Integrity {
    /// Intact.
    Intact,
    /// One bit was corrected, and another checksum confirms it.
    Repaired,
    /// One bit was corrected without confirmation.
    Unconfirmed,
    /// The header is intact, the body is damaged.
    Corrupt,
}

/// A frame found in a file.
#[derive(Debug)]
pub(crate) struct ScannedFrame {
    pub(crate) frame: Frame,
    /// Header and body as read; empty once a later frame shows that they are durable.
    pub(crate) bytes: Bytes,
    /// The decrypted body; empty if decryption failed, or if `reader` is set.
    pub(crate) body: Bytes,
    /// Reader for loading an intact body later.
    pub(crate) reader: Option<Arc<FrameReader>>,
    /// Length of header and body, bytes.
    pub(crate) len: usize,
    pub(crate) file: u64,
    /// First LSN of the frame's file.
    pub(crate) file_first: u64,
    pub(crate) offset: u64,
    pub(crate) integrity: Integrity,
}

/// Suspected damage after frame `after_lsn`. It is a torn write instead if no later frame is known to be durable.
#[derive(Debug)]
pub(crate) struct Suspicion {
    pub(crate) file: u64,
    pub(crate) text: String,
    pub(crate) after_lsn: u64,
    /// Whether entries may be lost.
    pub(crate) lossy: bool,
}

/// State of a scan over all files.
#[derive(Debug, Default)]
pub(crate) struct Scan<'a> {
    vault: Option<&'a Vault>,
    pub(crate) found: Vec<ScannedFrame>,
    pub(crate) suspicions: Vec<Suspicion>,
    /// Files that were never written under their current name.
    pub(crate) unused: Vec<u64>,
    /// Files that were in use and have lost their content.
    pub(crate) blank: Vec<u64>,
    /// Files that are encrypted.
    pub(crate) encrypted: Vec<u64>,
    /// Files that are linkable, or may be because their headers are damaged.
    pub(crate) linkable: Vec<u64>,
    /// Files with a header, and their sizes.
    pub(crate) sizes: HashMap<u64, u64>,
    /// First LSN of the oldest file.
    pub(crate) first_lsn: Option<u64>,
    /// Highest `prev_lsn` in any file header. The file with that frame may have been freed.
    pub(crate) max_prev_lsn: u64,
    /// An LSN up to which frames count as durable, although no later frame says so.
    pub(crate) durable_lsn: u64,
    /// Whether a bad block follows the last frame of a file.
    pub(crate) has_lost_end: bool,
    /// Id and last LSN of the previous file.
    previous: Option<(u64, u64)>,
    last_lsn: u64,
    /// Number of leading frames in `found` that are known to be durable.
    durable_count: usize,
}

/// Location of a frame and its body.
struct FrameLocation {
    frame: Frame,
    len: usize,
    at: usize,
    integrity: Integrity,
    /// Decrypted body, if it is encrypted.
    decrypted: Option<Bytes>,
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
            (Salt::Encrypted(key), Some(vault)) => vault.open(&key, &files::purpose(id)),
            (Salt::Encrypted(_), None) => None,
        };
        if sealer.is_none() && matches!(header.salt, Salt::Encrypted(_)) {
            return Err(files::wrong_key_error(id));
        }
        self.encrypted.extend(sealer.is_some().then_some(id));
        Ok(Codec {
            seed: header.seed(),
            sealer,
        })
    }

    pub(crate) fn file(&mut self, disk: &dyn Disk, dir: &Path, id: u64) -> io::Result<()> {
        let name = files::name(id);
        let (
            file,
            Content {
                bytes: mut content,
                bad_blocks,
            },
        ) = read(disk, &dir.join(&name))?;
        let (header, broken) = match files::read_headers(id, &content) {
            Headers::Found(header, broken) => (header, broken),
            Headers::Unused => {
                self.unused.push(id);
                return Ok(());
            }
            Headers::Unknown(magic) => return Err(unknown_format(&dir.join(&name), magic)),
            Headers::Damaged => {
                self.previous = None;
                self.linkable.push(id);
                self.report_headerless(id, &content);
                return Ok(());
            }
        };
        self.linkable.extend(header.owner.map(|_| id));
        self.sizes.insert(id, content.len() as u64);
        self.first_lsn.get_or_insert(header.first_lsn);
        self.max_prev_lsn = self.max_prev_lsn.max(header.prev_lsn);
        self.report_blank_files(header.prev_lsn);
        let codec = self.codec(id, &header)?;
        let locations = self.frames(id, &header, &codec, &mut content);
        self.report_bad_blocks(id, &bad_blocks, &locations);
        // Both headers were durable before the first frame.
        if broken && !locations.is_empty() {
            let text = format!("journal {name}: one of two headers is corrupt");
            self.report(id, text, false);
        }
        let before = self.previous.filter(|b| b.0 + 1 == id);
        // An empty file may have been started on a full disk, while commands still went to the previous file.
        if let Some((before, _)) = before.filter(|b| b.1 > header.prev_lsn && !locations.is_empty()) {
            self.drop_frames_after(before, header.prev_lsn);
        }
        if let Some((before, last)) = before.filter(|b| b.1 < header.prev_lsn) {
            let text = format!(
                "journal {}: entries {} to {} are missing at its end",
                files::name(before),
                last + 1,
                header.prev_lsn
            );
            self.report(before, text, true);
        }
        let follows = before.map_or(header.prev_lsn, |b| b.1.max(header.prev_lsn));
        let last = locations.last().map_or(follows, |p| p.frame.lsn);
        self.previous = Some((id, last));
        let content = Bytes::from(content);
        let reader = Arc::new(FrameReader { file, codec });
        self.found.extend(locations.into_iter().map(|p| {
            let is_intact = p.integrity == Integrity::Intact;
            let body = p.decrypted.filter(|_| !is_intact);
            ScannedFrame {
                frame: p.frame,
                bytes: content.slice(p.at..p.at + p.len),
                body: body.unwrap_or_else(|| content.slice(p.at + BODY_AT..p.at + p.len)),
                reader: is_intact.then(|| Arc::clone(&reader)),
                len: p.len,
                file: id,
                file_first: header.first_lsn,
                offset: p.at as u64,
                integrity: p.integrity,
            }
        }));
        self.release_buffers();
        Ok(())
    }

    /// Reports file `id`, whose headers are corrupt, unless its `content` has no frames.
    fn report_headerless(&mut self, id: u64, content: &[u8]) {
        let rest = usize::try_from(FRAMES_AT).unwrap_or(usize::MAX);
        if content.get(rest..).is_some_and(|c| c.iter().any(|b| *b != 0)) {
            let text = format!(
                "journal {}: both headers are corrupt; it cannot be read",
                files::name(id)
            );
            self.report(id, text, true);
        }
    }

    /// Reports the unreadable `blocks` of file `id`, which has the frames at `locations`.
    fn report_bad_blocks(&mut self, id: u64, blocks: &[Range<usize>], locations: &[FrameLocation]) {
        let Some(first) = blocks.first() else { return };
        let frames_at = usize::try_from(FRAMES_AT).unwrap_or(usize::MAX);
        let end = locations
            .last()
            .map_or(frames_at, |last| last.at + stride(last.len));
        if first.start < end {
            // Without this, unreadable frames of the last write would be taken for a torn one.
            self.durable_lsn = self.durable_lsn.max(self.last_lsn);
        }
        // Frames may have followed the last one that was found.
        let hides_end = blocks
            .iter()
            .any(|block| block.start < end + BODY_AT && block.end > end);
        self.has_lost_end |= hides_end;
        let (name, count, at) = (files::name(id), blocks.len(), first.start);
        let text = format!("journal {name}: {count} blocks cannot be read, the first at {at}");
        self.report(id, text, hides_end);
    }

    /// Drops the frames of `file` after LSN `last`: their sync failed, and they were rewritten to the next file.
    fn drop_frames_after(&mut self, file: u64, last: u64) {
        self.found.retain(|f| f.file != file || f.frame.lsn <= last);
        self.suspicions.retain(|n| n.file != file || n.after_lsn < last);
        self.durable_count = self.durable_count.min(self.found.len());
    }

    /// Reports files that have no header but precede a file in use, whose previous LSN is `last`. Files are used in
    /// order, so these have lost their content.
    fn report_blank_files(&mut self, last: u64) {
        for id in std::mem::take(&mut self.unused) {
            let name = files::name(id);
            let text = format!(
                "journal {name}: the file is blank, though later files follow; entries up to number {last} may be missing"
            );
            self.report(id, text, true);
            self.blank.push(id);
        }
    }

    /// Drops the bytes of frames that later frames show to be durable, and copies the rest, so that at most one file is
    /// in memory.
    fn release_buffers(&mut self) {
        let synced = self.found.iter().map(|f| f.frame.synced).max().unwrap_or(0);
        for found in &mut self.found[self.durable_count..] {
            if found.reader.is_none() {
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
        let open = self.found[self.durable_count..]
            .iter()
            .position(|f| !f.bytes.is_empty());
        self.durable_count = open.map_or(self.found.len(), |n| self.durable_count + n);
    }

    /// Reports damage that cannot be a torn write.
    fn report(&mut self, file: u64, text: String, lossy: bool) {
        self.suspicions.push(Suspicion {
            file,
            text,
            after_lsn: 0,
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
        let mut locations = Vec::new();
        while at + BODY_AT <= content.len() {
            let Some(location) = read_at(codec, &mut content[at..], at, expected) else {
                let Some(next) = next_frame(seed, content, at + record::ALIGN) else {
                    break;
                };
                self.suspicions.push(Suspicion {
                    file: id,
                    text: format!(
                        "journal {}: {} bytes at {at} are corrupt",
                        files::name(id),
                        next - at
                    ),
                    after_lsn: self.last_lsn.max(expected.saturating_sub(1)),
                    lossy: true,
                });
                at = next;
                continue;
            };
            expected = location.frame.lsn + 1;
            self.last_lsn = location.frame.lsn;
            at += stride(location.len);
            locations.push(location);
        }
        locations
    }
}

/// Opens and reads a journal file. Fails unless one of its headers is readable.
fn read(disk: &dyn Disk, path: &Path) -> io::Result<(Arc<dyn DiskFile>, Content)> {
    let file = disk
        .open_existing(path)
        .map_err(|error| stored::named(path, &error))?;
    let content = stored::read_blocks(file.as_ref(), path)?;
    if content
        .bad_blocks
        .get(1)
        .is_some_and(|second| second.start < files::HEADERS_BYTES)
    {
        return Err(stored::unreadable(path));
    }
    Ok((file, content))
}

/// Reads the frame at the start of `bytes`, which is at offset `at` of the file, and corrects single flipped bits.
fn read_at(codec: &Codec, bytes: &mut [u8], at: usize, expected: u64) -> Option<FrameLocation> {
    let seed = &codec.seed;
    let location = |bytes: &[u8], frame, len, integrity| {
        let (decrypted, integrity) = decrypt_body(codec, frame, &bytes[..len], integrity);
        Some(FrameLocation {
            frame,
            len,
            at,
            integrity,
            decrypted,
        })
    };
    match Frame::read(seed, bytes) {
        Parsed::Intact(frame, len) => return location(bytes, frame, len, Integrity::Intact),
        Parsed::Damaged(frame, len) => {
            let integrity = repair_body(codec, bytes, frame, len);
            return location(bytes, frame, len, integrity);
        }
        Parsed::Absent => {}
    }
    let before = *bytes.first_chunk::<BODY_AT>()?;
    if before.iter().any(|b| *b != 0) && Frame::repair_header(seed, bytes) {
        match Frame::read(seed, bytes) {
            // A corrected header must also have the expected LSN.
            Parsed::Intact(frame, len) if frame.lsn == expected => {
                return location(bytes, frame, len, Integrity::Repaired);
            }
            Parsed::Intact(..) | Parsed::Damaged(..) | Parsed::Absent => {
                bytes[..BODY_AT].copy_from_slice(&before);
            }
        }
    }
    None
}

fn repair_body(codec: &Codec, bytes: &mut [u8], frame: Frame, len: usize) -> Integrity {
    let Some((at, bit)) = Frame::repair_body(&codec.seed, bytes, len) else {
        return Integrity::Corrupt;
    };
    if codec.sealer.is_some() || frame.kind == Kind::Marker {
        // Decrypting the body will confirm the correction. For a marker, only the header matters.
        return Integrity::Unconfirmed;
    }
    let integrity = confirm(
        &codec.seed,
        &bytes[BODY_AT..len],
        frame,
        at.saturating_sub(BODY_AT),
    );
    if integrity == Integrity::Corrupt {
        bytes[at] ^= 1 << bit;
    }
    integrity
}

/// Confirms a correction of byte `at` in `body` with the CRC-32 of each record, or of the command. That check is
/// independent if the frame has a CRC-32C. Otherwise it is trusted only for short records and commands.
fn confirm(seed: &Seed, body: &[u8], frame: Frame, at: usize) -> Integrity {
    let is_confirmed = seed.polynomial() == Polynomial::Castagnoli;
    if frame.kind != Kind::Messages {
        return match is_confirmed {
            true if Polynomial::Ieee.hash(body) == frame.count => Integrity::Repaired,
            false if body.len() <= UNAMBIGUOUS_BYTES_MAX => Integrity::Unconfirmed,
            _ => Integrity::Corrupt,
        };
    }
    let (mut count, mut end) = (0u64, 0);
    for (location, view) in record::iterate(body) {
        count += 1;
        end = location + view.stride();
        if !is_confirmed && (location..end).contains(&at) && view.stride() > UNAMBIGUOUS_BYTES_MAX {
            return Integrity::Corrupt;
        }
    }
    if count == u64::from(frame.count) && end == body.len() {
        Integrity::Repaired
    } else {
        Integrity::Corrupt
    }
}

/// Returns the next offset from `at` on that has an intact frame header of this file.
pub(crate) fn next_frame(seed: &Seed, content: &[u8], mut at: usize) -> Option<usize> {
    // The rest of a file that was never full is zeros, and no frame begins with a length of zero.
    const ZEROS: [u8; 32 * record::ALIGN] = [0; _];
    while at + BODY_AT <= content.len() {
        if content[at..].starts_with(&ZEROS) {
            at += ZEROS.len();
        } else if Frame::read(seed, &content[at..]) == Parsed::Absent {
            at += record::ALIGN;
        } else {
            return Some(at);
        }
    }
    None
}
