//! Source of a segment's records: plain bytes, in memory or mapped, or blocks or stubs that are decoded when read.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::blocks::Blocks;
use super::lazy::{FileBytes, Lazy};
use super::map::{self, has_faults};
use super::packed::{Packed, is_packed};
use super::pool::SegmentContext;
use super::write::unknown_header;
use super::{RECORDS_AT, SegmentId};
use crate::codec::unknown_format;

/// The records of a segment.
#[derive(Debug, Clone)]
pub(crate) enum Data {
    /// The mapped file, or memory.
    Plain(Bytes),
    /// A file that is mapped only while it is read.
    Lazy(Arc<Lazy>),
    /// Compressed or encrypted.
    Blocks(Arc<Blocks>),
    /// A listing of stubs.
    Packed(Arc<Packed>),
}

impl From<FileBytes> for Data {
    fn from(content: FileBytes) -> Self {
        match content {
            FileBytes::Loaded(bytes) => Self::Plain(bytes),
            FileBytes::Lazy(lazy) => Self::Lazy(lazy),
        }
    }
}

impl Default for Data {
    fn default() -> Self {
        Self::Plain(Bytes::new())
    }
}

impl Data {
    /// Opens the file at `path` with this content.
    ///
    /// # Errors
    /// When the file is encrypted with a key that the store lacks, or has a format that this build does not know.
    pub(crate) fn open(
        pool: &Arc<SegmentContext>,
        path: &Path,
        id: SegmentId,
        content: FileBytes,
    ) -> std::io::Result<Self> {
        let bytes = content.bytes();
        if let Some(magic) = unknown_header(&bytes) {
            return Err(unknown_format(path, magic));
        }
        if is_packed(&bytes, id) {
            return Ok(Self::Packed(Arc::new(Packed::open(pool, path, content))));
        }
        if Blocks::is_block_file(&bytes) {
            return Ok(Self::Blocks(Arc::new(Blocks::open(pool, path, id, content)?)));
        }
        Ok(content.into())
    }

    /// Truncates the view to `len`, after which a crash may have left invalid records.
    #[must_use]
    pub(crate) fn up_to(self, len: u64) -> Self {
        match self {
            Self::Plain(mut bytes) => {
                bytes.truncate(usize::try_from(len).unwrap_or(usize::MAX));
                Self::Plain(bytes)
            }
            Self::Lazy(lazy) => Self::Lazy(Arc::new(lazy.up_to(usize::try_from(len).unwrap_or(usize::MAX)))),
            Self::Blocks(blocks) => {
                blocks.truncate(len);
                Self::Blocks(blocks)
            }
            Self::Packed(_) => self,
        }
    }

    /// Makes `records` readable at `at`, even if they are not written yet.
    pub(crate) fn extend(&mut self, at: u64, records: &[Bytes]) {
        if let Self::Lazy(lazy) = self {
            *self = Self::Plain(lazy.bytes());
        }
        match self {
            Self::Lazy(_) | Self::Packed(_) => {}
            Self::Plain(bytes) => {
                let mut longer = bytes.to_vec();
                longer.resize(usize::try_from(at).unwrap_or(0), 0);
                records.iter().for_each(|r| longer.extend_from_slice(r));
                *bytes = longer.into();
            }
            Self::Blocks(blocks) => blocks.stage(at, records),
        }
    }

    /// Returns the bytes from `at` on, at least to the end of the record there.
    pub(crate) fn bytes_from(&self, at: usize) -> Option<Bytes> {
        match self {
            Self::Plain(bytes) => (at < bytes.len()).then(|| bytes.slice(at..)),
            Self::Lazy(lazy) => {
                let bytes = lazy.bytes();
                (at < bytes.len()).then(|| bytes.slice(at..))
            }
            Self::Blocks(blocks) => blocks.get(at as u64),
            Self::Packed(packed) => {
                let bytes = packed.records();
                (at < bytes.len()).then(|| bytes.slice(at..))
            }
        }
    }

    /// Returns the whole content, unless it is in blocks or packed.
    pub(crate) fn plain(&self) -> Option<Bytes> {
        match self {
            Self::Plain(bytes) => Some(bytes.clone()),
            Self::Lazy(lazy) => Some(lazy.bytes()),
            Self::Blocks(_) | Self::Packed(_) => None,
        }
    }

    /// Contiguous parts with records, and their offsets.
    pub(crate) fn runs(&self) -> Box<dyn Iterator<Item = (u64, Bytes)> + '_> {
        let bytes = match self {
            Self::Plain(bytes) => bytes.clone(),
            Self::Lazy(lazy) => lazy.bytes(),
            Self::Blocks(blocks) => return Box::new(blocks.runs()),
            Self::Packed(packed) => packed.records(),
        };
        let start = usize::try_from(RECORDS_AT).unwrap_or(0).min(bytes.len());
        Box::new(std::iter::once((RECORDS_AT, bytes.slice(start..))))
    }

    /// Releases the resident pages of the mapping, if there is one, or the expanded stubs.
    pub(crate) fn release_pages(&self) {
        match self {
            Self::Plain(bytes) => map::release_pages(bytes),
            Self::Lazy(lazy) => lazy.release_pages(),
            Self::Blocks(blocks) => blocks.release_pages(),
            Self::Packed(packed) => packed.evict(),
        }
    }

    /// Offset after the last byte.
    pub(crate) fn end(&self) -> u64 {
        match self {
            Self::Plain(bytes) => bytes.len() as u64,
            Self::Lazy(lazy) => lazy.len() as u64,
            Self::Blocks(blocks) => blocks.end(),
            Self::Packed(packed) => packed.end(),
        }
    }

    /// Returns the block file, if the segment is compressed or encrypted.
    pub(crate) fn blocks(&self) -> Option<Arc<Blocks>> {
        match self {
            Self::Plain(_) | Self::Lazy(_) | Self::Packed(_) => None,
            Self::Blocks(blocks) => Some(Arc::clone(blocks)),
        }
    }

    /// Whether a mapped page of the file was unreadable.
    pub(crate) fn has_faults(&self) -> bool {
        match self {
            Self::Plain(bytes) => has_faults(bytes),
            Self::Lazy(lazy) => lazy.has_faults(),
            Self::Blocks(blocks) => blocks.has_faults(),
            Self::Packed(_) => false,
        }
    }

    /// Memory needed to find records, bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        match self {
            Self::Plain(_) => 0,
            Self::Lazy(_) => size_of::<Lazy>(),
            Self::Blocks(blocks) => blocks.memory_bytes(),
            Self::Packed(packed) => packed.memory_bytes(),
        }
    }

    /// Whether the file is encrypted.
    pub(crate) fn is_encrypted(&self) -> bool {
        match self {
            Self::Plain(_) | Self::Lazy(_) => false,
            Self::Blocks(blocks) => blocks.is_encrypted(),
            Self::Packed(packed) => packed.is_encrypted(),
        }
    }

    /// Returns the listing, if the segment is packed.
    pub(crate) fn packed(&self) -> Option<&Packed> {
        match self {
            Self::Plain(_) | Self::Lazy(_) | Self::Blocks(_) => None,
            Self::Packed(packed) => Some(packed),
        }
    }
}
