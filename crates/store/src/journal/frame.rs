//! Frames: the encoding of one journal entry. The layout is in `FORMAT.md`.
//!
//! ```text
//! u32 len | u32 crc | u64 lsn | u64 synced | u32 group | u8 kind | u8 erased | u16 reserved | u32 count | u64 term | u64 index | u64 base_seq | u32 header_crc | body | pad to 8
//! ```
//! Both checksums are seeded with the file's id and a secret random salt, so neither an old frame in a recycled file
//! nor a frame that a client embeds in a message ever verifies. The header has its own checksum, so that damage in the
//! body does not hide the frame's length. The whole frame has a CRC-32C, while each record in it has a CRC-32, as does
//! a command (in `count`): an independent checksum confirms a corrected bit.
//!
//! `lsn` is the log sequence number, which counts the frames of all groups. `synced` is the last durable LSN at the
//! time of writing: an invalid frame up to that LSN is damage, a later one may be a torn write.

use super::bitflip::{Polynomial, find_flipped_bit};
use super::body_checksum::BodyChecksum;
use crate::batch::{Batch, EntryBody};
use crate::ids::{GroupId, LogIndex, Seq};

/// Size of the header without its checksum.
pub(crate) const HEADER_BYTES: usize = 60;
/// Offset of the byte that marks the body as overwritten.
pub(crate) const ERASED_AT: usize = 29;
/// Value of the erased byte, which no single flipped bit produces. Checksums exclude the byte, so that it can be
/// written alone.
pub(crate) const ERASED: u8 = 0xa5;
/// Offset of the body: the header with its checksum, which keeps records aligned.
pub(crate) const BODY_AT: usize = 64;

/// Initial values of a file's frame checksums.
#[derive(Debug, Clone)]
pub(crate) struct Seed {
    header_crc: crc32fast::Hasher,
    /// Initial value of the frame checksum, if that is a CRC-32C.
    frame_crc: Option<u32>,
}

impl Seed {
    /// Seed for files whose frames have a CRC-32C.
    pub(crate) fn new(file: u64, salt: &[u8]) -> Self {
        let frame_crc = crc32c::crc32c_append(crc32c::crc32c(&file.to_le_bytes()), salt);
        Self {
            frame_crc: Some(frame_crc),
            ..Self::crc32_only(file, salt)
        }
    }

    /// Seed for files with CRC-32 only: encrypted ones, and those of earlier versions.
    pub(crate) fn crc32_only(file: u64, salt: &[u8]) -> Self {
        let mut head = crc32fast::Hasher::new();
        head.update(&file.to_le_bytes());
        head.update(salt);
        Self {
            header_crc: head,
            frame_crc: None,
        }
    }

    /// Polynomial of the frame checksum.
    pub(super) const fn polynomial(&self) -> Polynomial {
        match self.frame_crc {
            Some(_) => Polynomial::Castagnoli,
            None => Polynomial::Ieee,
        }
    }
}

/// Result of parsing a possible frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Parsed {
    /// An intact frame, and its length without padding.
    Intact(Frame, usize),
    /// An intact header with a damaged body.
    Damaged(Frame, usize),
    /// No frame.
    Absent,
}

/// Kinds of frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Message records.
    Messages,
    /// A command of the group's owner.
    Command,
    /// A marker, with an empty or all-zero body. It only records which frames are durable, or pads to a page boundary.
    Marker,
    /// An entry of raft itself, which the group's owner does not see.
    Raft,
    /// A replica's hard state: its vote and the start of its log.
    HardState,
}

impl Kind {
    const fn to_byte(self) -> u8 {
        match self {
            Self::Messages => 1,
            Self::Command => 2,
            Self::Marker => 3,
            Self::Raft => 4,
            Self::HardState => 5,
        }
    }

    const fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            1 => Some(Self::Messages),
            2 => Some(Self::Command),
            3 => Some(Self::Marker),
            4 => Some(Self::Raft),
            5 => Some(Self::HardState),
            _ => None,
        }
    }
}

/// Flag in the `base_seq` of a hard state frame: the log restarts here. The other bits are the group's last void LSN.
const RESTARTS: u64 = 1 << 63;

/// A frame's header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Frame {
    pub(crate) lsn: u64,
    pub(crate) synced: u64,
    pub(crate) group: GroupId,
    pub(crate) kind: Kind,
    /// Whether the body was overwritten after a checkpoint covered it.
    pub(crate) is_erased: bool,
    /// Number of messages. For other bodies, their CRC-32 if the frame checksum is a CRC-32C.
    pub(crate) count: u32,
    pub(crate) term: u64,
    pub(crate) index: LogIndex,
    pub(crate) base_seq: Seq,
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    bytes
        .get(at..at + N)
        .and_then(|b| b.try_into().ok())
        .unwrap_or([0; N])
}

impl Frame {
    /// Returns a marker frame, which belongs to no group and records that frames up to `synced` are durable.
    pub(crate) const fn marker(lsn: u64, synced: u64) -> Self {
        Self {
            lsn,
            synced,
            group: GroupId(0),
            kind: Kind::Marker,
            is_erased: false,
            count: 0,
            term: 0,
            index: LogIndex(0),
            base_seq: Seq::ZERO,
        }
    }

    /// Encodes the `base_seq` field of a hard state frame.
    pub(crate) const fn hard_state_field(void_through: u64, restarts: bool) -> Seq {
        Seq(void_through | if restarts { RESTARTS } else { 0 })
    }

    /// For a hard state frame: the group's frames up to this LSN are void.
    pub(crate) const fn void_through(&self) -> u64 {
        self.base_seq.0 & !RESTARTS
    }

    /// For a hard state frame: whether all earlier frames of the group are void.
    pub(crate) const fn restarts(&self) -> bool {
        self.base_seq.0 & RESTARTS != 0
    }

    /// Encodes the header that directly precedes `body`. A `known` checksum saves reading the body, except in an
    /// encrypted file.
    pub(crate) fn encode(
        &self,
        seed: &Seed,
        body: &[u8],
        known: Option<BodyChecksum>,
    ) -> Option<[u8; BODY_AT]> {
        let mut out = [0; BODY_AT];
        let len = u32::try_from(BODY_AT + body.len()).ok()?;
        out[0..4].copy_from_slice(&len.to_le_bytes());
        out[8..16].copy_from_slice(&self.lsn.to_le_bytes());
        out[16..24].copy_from_slice(&self.synced.to_le_bytes());
        out[24..28].copy_from_slice(&self.group.0.to_le_bytes());
        out[28] = self.kind.to_byte();
        out[ERASED_AT] = if self.is_erased { ERASED } else { 0 };
        let count = match (self.kind, seed.polynomial()) {
            (Kind::Command | Kind::Raft | Kind::HardState, Polynomial::Castagnoli) => {
                Polynomial::Ieee.hash(body)
            }
            _ => self.count,
        };
        out[32..36].copy_from_slice(&count.to_le_bytes());
        out[36..44].copy_from_slice(&self.term.to_le_bytes());
        out[44..52].copy_from_slice(&self.index.0.to_le_bytes());
        out[52..60].copy_from_slice(&self.base_seq.0.to_le_bytes());
        let header_crc = header_checksum(seed, &out);
        out[HEADER_BYTES..].copy_from_slice(&header_crc.to_le_bytes());
        let crc = match (known, seed.polynomial()) {
            (Some(known), Polynomial::Castagnoli) => known.after(checksum(seed, &out, &[])),
            _ => checksum(seed, &out, body),
        };
        out[4..8].copy_from_slice(&crc.to_le_bytes());
        Some(out)
    }

    /// Associated data for encrypting the body, which binds it to this header.
    pub(crate) fn associated_data(&self) -> [u8; 41] {
        let mut out = [0; 41];
        out[0..8].copy_from_slice(&self.lsn.to_le_bytes());
        out[8..12].copy_from_slice(&self.group.0.to_le_bytes());
        out[12] = self.kind.to_byte();
        out[13..17].copy_from_slice(&self.count.to_le_bytes());
        out[17..25].copy_from_slice(&self.term.to_le_bytes());
        out[25..33].copy_from_slice(&self.index.0.to_le_bytes());
        out[33..41].copy_from_slice(&self.base_seq.0.to_le_bytes());
        out
    }

    /// Reads the frame at the start of `bytes`.
    pub(crate) fn read(seed: &Seed, bytes: &[u8]) -> Parsed {
        let Some((frame, len)) = Self::read_header(seed, bytes) else {
            return Parsed::Absent;
        };
        let Some((header, body)) = bytes.get(..len).and_then(|b| b.split_first_chunk()) else {
            return Parsed::Absent;
        };
        if frame.is_erased || checksum(seed, header, body) == u32::from_le_bytes(field(bytes, 4)) {
            Parsed::Intact(frame, len)
        } else {
            Parsed::Damaged(frame, len)
        }
    }

    /// Parses the header at the start of `bytes`, if it is intact and belongs to this file. Also returns the frame's
    /// length without padding.
    pub(super) fn read_header(seed: &Seed, bytes: &[u8]) -> Option<(Self, usize)> {
        let header: &[u8; BODY_AT] = bytes.first_chunk()?;
        let len = usize::try_from(u32::from_le_bytes(field(header, 0))).ok()?;
        // Cheap checks first, since a search calls this for every eighth byte.
        let mark = header[ERASED_AT];
        if len < BODY_AT || (mark != 0 && mark != ERASED) || header[30..32] != [0; 2] {
            return None;
        }
        let kind = Kind::from_byte(header[28])?;
        if header_checksum(seed, header) != u32::from_le_bytes(field(header, HEADER_BYTES)) {
            return None;
        }
        let frame = Self {
            lsn: u64::from_le_bytes(field(header, 8)),
            synced: u64::from_le_bytes(field(header, 16)),
            group: GroupId(u32::from_le_bytes(field(header, 24))),
            kind,
            is_erased: mark == ERASED,
            count: u32::from_le_bytes(field(header, 32)),
            term: u64::from_le_bytes(field(header, 36)),
            index: LogIndex(u64::from_le_bytes(field(header, 44))),
            base_seq: Seq(u64::from_le_bytes(field(header, 52))),
        };
        (frame.synced < frame.lsn).then_some((frame, len))
    }

    /// Tries to correct a single flipped bit in the header at the start of `bytes`. Returns whether it succeeded.
    pub(crate) fn repair_header(seed: &Seed, bytes: &mut [u8]) -> bool {
        let Some(header) = bytes.first_chunk::<BODY_AT>() else {
            return false;
        };
        for bit in 0..BODY_AT * 8 {
            // The header checksum does not cover the frame checksum.
            if (4..8).contains(&(bit / 8)) {
                continue;
            }
            let mut candidate = *header;
            candidate[bit / 8] ^= 1 << (bit % 8);
            if Self::read_header(seed, &candidate).is_some() {
                bytes[..BODY_AT].copy_from_slice(&candidate);
                return true;
            }
        }
        false
    }

    /// Corrects a single flipped bit in the body or the frame checksum of the `len`-byte frame at the start of `bytes`.
    /// Returns the bit's position, so that the caller can undo the correction.
    pub(crate) fn repair_body(seed: &Seed, bytes: &mut [u8], len: usize) -> Option<(usize, u8)> {
        let (header, body) = bytes.get(..len)?.split_first_chunk()?;
        let difference = checksum(seed, header, body) ^ u32::from_le_bytes(field(bytes, 4));
        let (at, bit) = if difference.is_power_of_two() {
            // The bit is in the checksum itself.
            let bit = usize::try_from(difference.trailing_zeros()).ok()?;
            (4 + bit / 8, u8::try_from(bit % 8).ok()?)
        } else {
            let (at, bit) = find_flipped_bit(seed.polynomial(), body.len(), difference)?;
            (BODY_AT + at, bit)
        };
        bytes[at] ^= 1 << bit;
        Some((at, bit))
    }

    /// Returns the frame's entry with `body`; `None` for a marker or an erased frame.
    pub(crate) fn entry(&self, body: bytes::Bytes) -> Option<EntryBody> {
        match self.kind {
            _ if self.is_erased => None,
            Kind::Messages => Some(EntryBody::Messages(Batch::from_disk(
                body,
                self.base_seq,
                self.count,
            ))),
            Kind::Command | Kind::Raft | Kind::HardState => Some(EntryBody::Command(body)),
            Kind::Marker => None,
        }
    }
}

fn checksum(seed: &Seed, header: &[u8; BODY_AT], body: &[u8]) -> u32 {
    let parts = checksummed_parts(header, BODY_AT).into_iter().chain([body]);
    if let Some(frame_crc) = seed.frame_crc {
        return parts.fold(frame_crc, crc32c::crc32c_append);
    }
    let mut hasher = seed.header_crc.clone();
    parts.for_each(|part| hasher.update(part));
    hasher.finalize()
}

fn header_checksum(seed: &Seed, header: &[u8; BODY_AT]) -> u32 {
    let mut hasher = seed.header_crc.clone();
    checksummed_parts(header, HEADER_BYTES)
        .into_iter()
        .for_each(|part| hasher.update(part));
    hasher.finalize()
}

/// Returns the parts of the header up to `end` that checksums cover: all but the frame checksum, with the erased byte
/// as zero.
fn checksummed_parts(header: &[u8; BODY_AT], end: usize) -> [&[u8]; 4] {
    [
        &header[0..4],
        &header[8..ERASED_AT],
        &[0],
        &header[ERASED_AT + 1..end],
    ]
}

/// Length with padding.
pub(crate) const fn stride(len: usize) -> usize {
    len.next_multiple_of(8)
}

const _: () = assert!(HEADER_BYTES <= BODY_AT && BODY_AT.is_multiple_of(crate::record::ALIGN));
