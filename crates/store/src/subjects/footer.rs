//! The footer of a run's file: the block index and the Bloom filter, so that a run is opened without reading any block.
//! The trailer after it has the footer's offset, and a checksum that identifies the run.

use std::sync::Arc;

use super::bloom::Bloom;
use super::run::{Fence, Run, RunFile, RunFolder};
use crate::codec::{Decoder, Encoder};
use crate::crypto::{self, FILE_KEY_BYTES, FileKey, Sealer};
use crate::disk::read_exact;

/// First bytes of the trailer.
pub(super) const MAGIC: [u8; 8] = *b"NJSUBJ03";
/// Size of the trailer after the footer, bytes.
const TRAILER_BYTES: usize = 64;
/// Associated data of the encrypted footer, which no block uses.
pub(super) const FOOTER_AAD: &[u8] = b"footer";

/// The part of a run that stays in memory.
#[derive(Debug)]
pub(super) struct Footer {
    /// First texts of all blocks, concatenated.
    pub(super) texts: Vec<u8>,
    pub(super) fences: Vec<Fence>,
    pub(super) bloom: Bloom,
    pub(super) entries: usize,
    /// Sum of [`super::block::LayerEntry::delta`] over the run.
    pub(super) delta: i64,
    /// Offset after the last block.
    pub(super) blocks_end: u64,
}

impl Footer {
    pub(super) fn memory_bytes(&self) -> usize {
        self.bloom.memory_bytes() + self.texts.capacity() + self.fences.capacity() * size_of::<Fence>()
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let words = self.bloom.words();
        let len = 28 + self.texts.len() + self.fences.len() * 20 + words.len() * 8;
        let mut out = Encoder(Vec::with_capacity(len));
        out.u64(self.entries as u64);
        out.i64(self.delta);
        out.len(self.fences.len());
        for (n, fence) in self.fences.iter().enumerate() {
            out.u64(fence.at);
            out.i64(fence.delta_before);
            let end = self.fences.get(n + 1).map_or(self.texts.len(), |f| f.text_at);
            out.len(end - fence.text_at);
        }
        out.bytes(&self.texts);
        out.len(words.len());
        words.iter().for_each(|word| out.u64(*word));
        out.0
    }

    fn decode(content: &[u8], blocks_end: u64) -> Option<Self> {
        let mut fields = Decoder(content);
        let entries = usize::try_from(fields.u64()?).ok()?;
        let delta = fields.i64()?;
        let count = fields.count()?;
        let mut fences = Vec::with_capacity(count.min(content.len() / 20));
        let (mut text_at, mut before) = (0usize, 0);
        for n in 0..count {
            let (at, delta_before) = (fields.u64()?, fields.i64()?);
            let in_order = (n == 0) == (at == 0) && at >= before && at < blocks_end;
            before = in_order.then_some(at)?;
            fences.push(Fence {
                text_at,
                at,
                delta_before,
            });
            text_at = text_at.checked_add(fields.count()?)?;
        }
        let texts = fields.bytes()?.to_vec();
        let words = fields.count()?;
        let words: Box<[u64]> = (fields.0.len() == words.checked_mul(8)?).then(|| {
            fields
                .0
                .as_chunks()
                .0
                .iter()
                .map(|w| u64::from_le_bytes(*w))
                .collect()
        })?;
        let is_consistent = text_at == texts.len() && fences.is_empty() == (blocks_end == 0);
        Some(Self {
            texts,
            fences,
            bloom: Bloom::of_words(words).filter(|_| is_consistent)?,
            entries,
            delta,
            blocks_end,
        })
    }
}

/// Encodes the trailer of a run's file, and returns it with its checksum.
pub(super) fn encode_trailer(
    number: u64,
    at: u64,
    stored: &[u8],
    key: [u8; FILE_KEY_BYTES],
) -> ([u8; TRAILER_BYTES], u32) {
    let mut out = Encoder(Vec::with_capacity(TRAILER_BYTES));
    out.0.extend_from_slice(&MAGIC);
    out.u64(number);
    out.u64(at);
    out.u64(stored.len() as u64);
    out.0.extend_from_slice(&key);
    out.u32(crc32fast::hash(stored));
    let checksum = crc32fast::hash(&out.0);
    out.u32(checksum);
    let mut end = [0; TRAILER_BYTES];
    end.copy_from_slice(&out.0);
    (end, checksum)
}

/// Opens the run with this number, length and checksum. Returns `None` if the file is missing, damaged or a different
/// run.
pub(super) fn open(folder: &RunFolder, number: u64, len: u64, checksum: u32) -> Option<Run> {
    let path = folder.path(number);
    let file = folder.disk.open_existing(&path).ok()?;
    let end_at = len.checked_sub(TRAILER_BYTES as u64)?;
    if file.len().ok()? < len {
        return None;
    }
    let last = read_exact(file.as_ref(), end_at, TRAILER_BYTES as u64)?;
    let (body, crc) = last.split_last_chunk::<4>()?;
    let found = u32::from_le_bytes(*crc);
    if found != checksum || crc32fast::hash(body) != checksum || !body.starts_with(&MAGIC) {
        return None;
    }
    let mut fields = Decoder(&body[MAGIC.len()..]);
    let (found_number, at, stored) = (fields.u64()?, fields.u64()?, fields.u64()?);
    let (key, rest) = fields.0.split_first_chunk::<FILE_KEY_BYTES>()?;
    if found_number != number || at.checked_add(stored)? != end_at {
        return None;
    }
    let content = read_exact(file.as_ref(), at, stored)?;
    if rest != crc32fast::hash(&content).to_le_bytes() {
        return None;
    }
    let sealer = match FileKey::from_bytes(key) {
        Some(key) => Some(
            folder
                .vault
                .as_ref()?
                .open(&key, &crypto::purpose(MAGIC, &path))?,
        ),
        None => None,
    };
    let content = match &sealer {
        Some(sealer) => sealer.open(FOOTER_AAD, &content)?,
        None => content,
    };
    let file_info = RunFile {
        number,
        file: Arc::clone(&file),
        sealer,
        len,
        checksum,
        durable: true,
    };
    Some(Run::new(folder, file_info, Footer::decode(&content, at)?))
}

/// Creates the encoded key and the sealer for a new run; zeros and `None` if the store is not encrypted.
pub(super) fn new_file_key(
    folder: &RunFolder,
    number: u64,
) -> std::io::Result<([u8; FILE_KEY_BYTES], Option<Sealer>)> {
    let Some(vault) = &folder.vault else {
        return Ok(([0; FILE_KEY_BYTES], None));
    };
    let (key, sealer) = vault.new_file_key(&crypto::purpose(MAGIC, &folder.path(number)))?;
    Ok((key.to_bytes(), Some(sealer)))
}
