//! A pool of read buffers for busy connections with large messages. Idle connections hold no buffer, and without the
//! pool each burst would get different memory from the allocator.

use bytes::BytesMut;
use parking_lot::Mutex;

pub const BUFFER_BYTES: usize = 512 * 1024;
/// Maximum number of pooled buffers.
const POOL_MAX: usize = 4;

static POOL: Mutex<Vec<BytesMut>> = Mutex::new(Vec::new());

/// Returns an empty buffer of [`BUFFER_BYTES`].
#[inline]
pub fn take() -> BytesMut {
    let pooled = POOL.lock().pop();
    pooled.unwrap_or_else(|| BytesMut::with_capacity(BUFFER_BYTES))
}

/// Returns the empty `buffer` to the pool if it has the standard size and no message shares it.
#[inline]
pub fn recycle(mut buffer: BytesMut) {
    if buffer.try_reclaim(BUFFER_BYTES) && buffer.capacity() == BUFFER_BYTES {
        let mut pool = POOL.lock();
        if pool.len() < POOL_MAX {
            pool.push(buffer);
        }
    }
}
