//! A pool of read buffers for busy connections with large messages. Idle connections hold no buffer, and without the
//! pool each burst would get different memory from the allocator.

use bytes::BytesMut;
use parking_lot::Mutex;

pub(super) const BYTES: usize = 512 * 1024;
/// Maximum number of pooled buffers.
const SPARES_MAX: usize = 4;

static SPARES: Mutex<Vec<BytesMut>> = Mutex::new(Vec::new());

/// Returns an empty buffer of [`BUFFER_BYTES`].
pub(super) fn take() -> BytesMut {
    let spare = SPARES.lock().pop();
    spare.unwrap_or_else(|| BytesMut::with_capacity(BYTES))
}

/// Returns the empty `buffer` to the pool if it has the standard size and no message shares it.
pub(super) fn give(mut buffer: BytesMut) {
    if buffer.try_reclaim(BYTES) && buffer.capacity() == BYTES {
        let mut spares = SPARES.lock();
        if spares.len() < SPARES_MAX {
            spares.push(buffer);
        }
    }
}
