//! Decompresses blocks: a short header, an S2 stream, then the last record's checksum. A damaged chunk loses only its
//! own records.

use super::block::BadBlock;
use super::checksum::LEN as SUM;
use super::fields::Fields;
use crate::archive::s2::{SKIPPED, read_chunk, unpacked_len};

const MAGIC: &[u8; 3] = b"cmp";
/// S2, the only supported algorithm.
const S2: u8 = 1;
/// Maximum block size, bytes. The last message may take a block beyond its usual size.
const BLOCK_MAX: usize = 256 << 20;
/// Replaces an unreadable chunk, and never parses as a record.
const DAMAGED: [u8; 64] = [0xff; 64];

/// Returns the uncompressed records of the block in `file`.
pub(super) fn unpack(file: Vec<u8>) -> Result<Vec<u8>, BadBlock> {
    let packed = match file.strip_prefix(MAGIC) {
        Some([S2, packed @ ..]) => packed,
        Some(_) => return Err(BadBlock::Compression),
        None => return Ok(file),
    };
    let mut fields = Fields(packed);
    let _size = fields.uvarint().ok_or(BadBlock::Head)?;
    let (packed, sum) = fields.0.split_last_chunk::<SUM>().ok_or(BadBlock::Head)?;
    let mut records = Vec::new();
    let mut chunks = Fields(packed);
    // Damaged chunks count too: a few bytes can cost the work of a whole chunk before its checksum fails.
    let mut unpacked = 0;
    while !chunks.0.is_empty() && unpacked < BLOCK_MAX {
        let Some((kind, chunk)) = next_chunk(&mut chunks) else {
            records.extend_from_slice(&DAMAGED);
            break;
        };
        if kind < SKIPPED {
            unpacked += unpacked_len(kind, chunk).unwrap_or(0).max(DAMAGED.len());
            match read_chunk(kind, chunk) {
                Some(data) => records.extend_from_slice(&data),
                None => records.extend_from_slice(&DAMAGED),
            }
        }
    }
    records.extend_from_slice(sum);
    Ok(records)
}

fn next_chunk<'a>(chunks: &mut Fields<'a>) -> Option<(u8, &'a [u8])> {
    let head = chunks.u32()?.to_le_bytes();
    let len = u32::from_le_bytes([head[1], head[2], head[3], 0]);
    Some((head[0], chunks.bytes(usize::try_from(len).ok()?)?))
}
