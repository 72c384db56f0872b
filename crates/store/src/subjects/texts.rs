//! Texts of a memtable, in copy-on-write chunks.

use std::sync::Arc;

/// Size of a chunk, unless a single text is longer, bytes.
pub(super) const TEXTS_BYTES: usize = 64 * 1024;

pub(super) fn place(n: u32) -> usize {
    n as usize
}

pub(super) fn number(n: usize) -> u32 {
    u32::try_from(n).unwrap_or(u32::MAX)
}

/// Location of a text.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct TextAt {
    piece: u32,
    at: u32,
}

/// Concatenated texts.
#[derive(Debug, Clone, Default)]
pub(super) struct Texts {
    pub(super) pieces: Vec<Arc<Vec<u8>>>,
    /// Bytes in use.
    pub(super) bytes: usize,
    /// Capacity of all chunks, bytes.
    pub(super) room: usize,
}

/// Returns `chunk` mutably. If it is shared, first replaces it with a copy of equal capacity.
pub(super) fn own<T: Clone>(piece: &mut Arc<Vec<T>>) -> &mut Vec<T> {
    if Arc::get_mut(piece).is_none() {
        let mut copy = Vec::with_capacity(piece.capacity());
        copy.extend_from_slice(piece);
        *piece = Arc::new(copy);
    }
    Arc::make_mut(piece)
}

/// Appends `items` to a chunk, whose capacity grows to at most `max` unless they need more. Returns the added capacity.
pub(super) fn extend<T: Clone>(piece: &mut Vec<T>, items: &[T], max: usize) -> usize {
    let before = piece.capacity();
    let len = piece.len() + items.len();
    if len > before {
        piece.reserve_exact((before * 2).min(max).max(len) - piece.len());
    }
    piece.extend_from_slice(items);
    piece.capacity() - before
}

impl Texts {
    /// Appends a text.
    pub(super) fn push(&mut self, text: &[u8]) -> TextAt {
        let fits = |piece: &Arc<Vec<u8>>| piece.len() + text.len() <= TEXTS_BYTES;
        if !self.pieces.last().is_some_and(fits) {
            self.pieces.push(Arc::default());
        }
        let mut at = 0;
        if let Some(piece) = self.pieces.last_mut() {
            at = piece.len();
            self.room += extend(own(piece), text, TEXTS_BYTES);
        }
        self.bytes += text.len();
        TextAt {
            piece: number(self.pieces.len() - 1),
            at: number(at),
        }
    }

    /// The text of this length at a location.
    pub(super) fn at(&self, text: TextAt, len: usize) -> &[u8] {
        let at = place(text.at);
        let piece = self.pieces.get(place(text.piece));
        piece
            .and_then(|piece| piece.get(at..at + len))
            .unwrap_or_default()
    }

    /// Replaces bytes.
    pub(super) fn set(&mut self, text: TextAt, bytes: &[u8]) {
        let at = place(text.at);
        let piece = self.pieces.get_mut(place(text.piece)).map(own);
        if let Some(there) = piece.and_then(|piece| piece.get_mut(at..at + bytes.len())) {
            there.copy_from_slice(bytes);
        }
    }
}
