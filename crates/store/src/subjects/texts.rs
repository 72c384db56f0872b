//! Texts of a memtable, in copy-on-write chunks.

use std::sync::Arc;

/// Size of a chunk, unless a single text is longer, bytes.
pub(super) const TEXTS_BYTES: usize = 64 * 1024;

pub(super) fn to_index(n: u32) -> usize {
    n as usize
}

pub(super) fn number(n: usize) -> u32 {
    u32::try_from(n).unwrap_or(u32::MAX)
}

/// Location of a text.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct TextAt {
    chunk: u32,
    at: u32,
}

/// Concatenated texts.
#[derive(Debug, Clone, Default)]
pub(super) struct Texts {
    pub(super) chunks: Vec<Arc<Vec<u8>>>,
    /// Bytes in use.
    pub(super) bytes: usize,
    /// Capacity of all chunks, bytes.
    pub(super) capacity: usize,
}

/// Returns `chunk` mutably. If it is shared, first replaces it with a copy of equal capacity.
pub(super) fn make_unique<T: Clone>(chunk: &mut Arc<Vec<T>>) -> &mut Vec<T> {
    if Arc::get_mut(chunk).is_none() {
        let mut copy = Vec::with_capacity(chunk.capacity());
        copy.extend_from_slice(chunk);
        *chunk = Arc::new(copy);
    }
    Arc::make_mut(chunk)
}

/// Appends `items` to a chunk, whose capacity grows to at most `max` unless they need more. Returns the added capacity.
pub(super) fn extend<T: Clone>(chunk: &mut Vec<T>, items: &[T], max: usize) -> usize {
    let before = chunk.capacity();
    let len = chunk.len() + items.len();
    if len > before {
        chunk.reserve_exact((before * 2).min(max).max(len) - chunk.len());
    }
    chunk.extend_from_slice(items);
    chunk.capacity() - before
}

impl Texts {
    /// Appends a text.
    pub(super) fn push(&mut self, text: &[u8]) -> TextAt {
        let fits = |chunk: &Arc<Vec<u8>>| chunk.len() + text.len() <= TEXTS_BYTES;
        if !self.chunks.last().is_some_and(fits) {
            self.chunks.push(Arc::default());
        }
        let mut at = 0;
        if let Some(chunk) = self.chunks.last_mut() {
            at = chunk.len();
            self.capacity += extend(make_unique(chunk), text, TEXTS_BYTES);
        }
        self.bytes += text.len();
        TextAt {
            chunk: number(self.chunks.len() - 1),
            at: number(at),
        }
    }

    /// The text of this length at a location.
    pub(super) fn at(&self, text: TextAt, len: usize) -> &[u8] {
        let at = to_index(text.at);
        let chunk = self.chunks.get(to_index(text.chunk));
        chunk
            .and_then(|chunk| chunk.get(at..at + len))
            .unwrap_or_default()
    }

    /// Replaces bytes.
    pub(super) fn set(&mut self, text: TextAt, bytes: &[u8]) {
        let at = to_index(text.at);
        let chunk = self.chunks.get_mut(to_index(text.chunk)).map(make_unique);
        if let Some(target) = chunk.and_then(|chunk| chunk.get_mut(at..at + bytes.len())) {
            target.copy_from_slice(bytes);
        }
    }
}
