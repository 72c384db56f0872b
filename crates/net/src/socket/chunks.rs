//! The chunks of a connection's outbound backlog, copied or shared, and the vectored write that sends them.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::{self, IoSlice};

use bytes::Bytes;

use super::io::Io;

/// Maximum number of iovecs in one `writev`.
const IOV_MAX: usize = 256;
/// Maximum number of pooled buffers per worker thread.
const POOL_BUFFERS_MAX: usize = 64;
/// Queues with a larger capacity, in chunks, are not pooled.
const POOL_QUEUE_MAX: usize = 1024;
/// Buffers with a larger capacity, in bytes, are not pooled.
const POOL_BUFFER_BYTES_MAX: usize = 256 * 1024;

thread_local! {
    static POOL: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
    static QUEUES: RefCell<Vec<VecDeque<Chunk>>> = const { RefCell::new(Vec::new()) };
}

/// Returns an empty chunk queue, from the pool if possible.
pub(super) fn take_queue() -> VecDeque<Chunk> {
    QUEUES.with_borrow_mut(Vec::pop).unwrap_or_default()
}

/// Returns an emptied queue to the pool.
pub(super) fn recycle_queue(queue: VecDeque<Chunk>) {
    if !queue.is_empty() || queue.capacity() == 0 || queue.capacity() > POOL_QUEUE_MAX {
        return;
    }
    QUEUES.with_borrow_mut(|queues| {
        if queues.len() < POOL_BUFFERS_MAX {
            queues.push(queue);
        }
    });
}

pub(super) fn take_buffer() -> Vec<u8> {
    POOL.with_borrow_mut(Vec::pop)
        .unwrap_or_else(|| Vec::with_capacity(4096))
}

fn recycle_buffer(mut buffer: Vec<u8>) {
    if buffer.capacity() == 0 || buffer.capacity() > POOL_BUFFER_BYTES_MAX {
        return;
    }
    buffer.clear();
    POOL.with_borrow_mut(|pool| {
        if pool.len() < POOL_BUFFERS_MAX {
            pool.push(buffer);
        }
    });
}

/// A piece of a backlog.
#[derive(Debug)]
pub(super) enum Chunk {
    /// Bytes that only this connection holds.
    Copied(Vec<u8>),
    /// Bytes shared with other connections.
    Shared(Bytes),
}

impl Chunk {
    fn as_slice(&self) -> &[u8] {
        match self {
            Self::Copied(buffer) => buffer,
            Self::Shared(bytes) => bytes,
        }
    }
}

/// Progress of a write.
pub(super) struct Progress {
    /// Total bytes written.
    pub(super) total: usize,
    /// Bytes of the first remaining chunk that were written.
    pub(super) offset: usize,
}

/// Writes until the socket would block, and removes the written bytes from `chunks`.
pub(super) fn write_chunks(io: &Io, chunks: &mut VecDeque<Chunk>, mut offset: usize) -> io::Result<Progress> {
    let mut total = 0;
    while let Some(first) = chunks.front() {
        let result = if chunks.len() == 1 {
            io.try_write(&first.as_slice()[offset..])
        } else {
            let mut iov = [IoSlice::new(&[]); IOV_MAX];
            let mut n = 0;
            for (slot, chunk) in iov.iter_mut().zip(chunks.iter()) {
                let skip = if n == 0 { offset } else { 0 };
                *slot = IoSlice::new(&chunk.as_slice()[skip..]);
                n += 1;
            }
            io.try_write_vectored(&iov[..n])
        };
        match result {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(n) => {
                total += n;
                offset = drop_written(chunks, offset + n);
            }
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => break,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }
    Ok(Progress { total, offset })
}

/// Drops the chunks that `n` written bytes cover; returns how many bytes of the first remaining chunk were written.
fn drop_written(chunks: &mut VecDeque<Chunk>, mut n: usize) -> usize {
    while let Some(first) = chunks.front() {
        let len = first.as_slice().len();
        if n < len {
            break;
        }
        n -= len;
        if let Some(Chunk::Copied(buffer)) = chunks.pop_front() {
            recycle_buffer(buffer);
        }
    }
    n
}
