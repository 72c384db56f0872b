//! Read buffers that busy connections with large messages pass on to each other. A waiting connection holds none, and the
//! allocator would give each of its bursts other memory.

use bytes::BytesMut;
use parking_lot::Mutex;

/// Size of a buffer, bytes.
pub(super) const BYTES: usize = 512 * 1024;
/// Most buffers that wait for reuse.
const SPARES_MAX: usize = 4;

static SPARES: Mutex<Vec<BytesMut>> = Mutex::new(Vec::new());

/// An empty buffer of [`BYTES`].
pub(super) fn take() -> BytesMut {
    let spare = SPARES.lock().pop();
    spare.unwrap_or_else(|| BytesMut::with_capacity(BYTES))
}

/// Keeps the empty `buffer` if it has the usual size and no message shares it.
pub(super) fn give(mut buffer: BytesMut) {
    if buffer.try_reclaim(BYTES) && buffer.capacity() == BYTES {
        let mut spares = SPARES.lock();
        if spares.len() < SPARES_MAX {
            spares.push(buffer);
        }
    }
}
