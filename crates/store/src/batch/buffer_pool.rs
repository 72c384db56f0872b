//! A pool of buffers for messages on their way to disk. The allocator caches freed memory per thread for a while, and
//! streams move between threads, so it would hold several times the memory in use.

use parking_lot::Mutex;

/// Capacity of a buffer, bytes: a full entry of a stream, one more message of some KiB, and room for alignment.
pub(crate) const BUFFER_BYTES: usize = 160 * 1024;
/// Maximum number of free buffers in the pool.
const FREE_MAX: usize = 64;

/// The process-wide pool.
static POOL: BufferPool = BufferPool::new();

#[derive(Debug)]
struct State {
    free: Vec<Vec<u8>>,
    /// Number of buffers in use.
    in_use: usize,
}

/// Free buffers, which are kept only while at least one buffer is in use.
#[derive(Debug)]
struct BufferPool(Mutex<State>);

// A panic cannot leave the list half changed, and `BatchBuilder` has been unwind safe since its release.
impl std::panic::RefUnwindSafe for BufferPool {}

impl BufferPool {
    const fn new() -> Self {
        Self(Mutex::new(State {
            free: Vec::new(),
            in_use: 0,
        }))
    }

    fn take(&'static self) -> Buffer {
        let mut state = self.0.lock();
        state.in_use += 1;
        let free = state.free.pop();
        drop(state);
        Buffer {
            bytes: free.unwrap_or_else(|| Vec::with_capacity(BUFFER_BYTES)),
            pool: Some(self),
        }
    }

    fn put_back(&self, mut bytes: Vec<u8>) {
        let mut state = self.0.lock();
        state.in_use -= 1;
        if state.in_use == 0 {
            let free = std::mem::take(&mut state.free);
            drop(state);
            drop(free);
        } else if bytes.capacity() == BUFFER_BYTES && state.free.len() < FREE_MAX {
            bytes.clear();
            state.free.push(bytes);
        }
    }
}

/// A byte buffer that may belong to a pool. The default is empty and not pooled.
#[derive(Debug, Default)]
pub struct Buffer {
    /// The content.
    pub bytes: Vec<u8>,
    pool: Option<&'static BufferPool>,
}

impl Buffer {
    /// Takes an empty buffer of 160 KiB from the pool. It returns to the pool when dropped, unless its capacity has
    /// changed.
    #[must_use]
    pub fn reused() -> Self {
        POOL.take()
    }

    pub(crate) const fn is_reused(&self) -> bool {
        self.pool.is_some()
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if let Some(pool) = self.pool {
            pool.put_back(std::mem::take(&mut self.bytes));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const _: fn() = || {
        const fn is_safe<T: std::panic::UnwindSafe + std::panic::RefUnwindSafe + Send + Sync + Unpin>() {}
        is_safe::<crate::BatchBuilder>();
    };

    #[test]
    fn buffers_are_kept_up_to_a_limit_while_one_is_in_use() {
        static OWN: BufferPool = BufferPool::new();
        let (first, mut second) = (OWN.take(), OWN.take());
        second.bytes.push(1);
        let address = second.bytes.as_ptr();
        drop(second);
        let mut again = OWN.take();
        assert_eq!((again.bytes.as_ptr(), again.bytes.len()), (address, 0));
        again.bytes.reserve(2 * BUFFER_BYTES);
        drop(again);
        assert_eq!(OWN.0.lock().free.len(), 0, "one that grew is not kept");
        drop((0..2 * FREE_MAX).map(|_| OWN.take()).collect::<Vec<_>>());
        assert_eq!(OWN.0.lock().free.len(), FREE_MAX);
        drop(first);
        assert_eq!(OWN.0.lock().free.len(), 0);
    }
}
