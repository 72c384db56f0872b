//! Stores large messages on a second thread, so that the event loop receives the next round during a sync.

use std::io;
use std::mem::{swap, take};
use std::path::Path;
use std::sync::Arc;

use mio::Waker;
use natterjack_benches::{AppendBuffer, AppendFile};
use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::server::Output;

/// Size from which a payload is large.
pub(crate) const PAYLOAD_BYTES_MIN: usize = 4096;

struct Queue {
    /// The payloads of the next round.
    payloads: AppendBuffer,
    /// Their acks.
    waiting: Output,
    /// Acks that may be sent.
    synced: Output,
    failure: Option<io::Error>,
}

pub(crate) struct BulkWriter {
    queue: Mutex<Queue>,
    has_work: Condvar,
}

impl BulkWriter {
    /// Starts the thread, which calls `waker` after each sync.
    pub(crate) fn start(folder: &Path, waker: Waker) -> io::Result<Arc<Self>> {
        let file = AppendFile::create(folder)?;
        let writer = Arc::new(Self {
            queue: Mutex::new(Queue {
                payloads: AppendBuffer::new()?,
                waiting: Output::new(),
                synced: Output::new(),
                failure: None,
            }),
            has_work: Condvar::new(),
        });
        let shared = Arc::clone(&writer);
        std::thread::spawn(move || {
            let failure = shared.run(file, &waker).err();
            shared.queue.lock().failure = failure;
            waker.wake()
        });
        Ok(writer)
    }

    /// Queues `payload`, and the `ack` to send on connection `to` once it is synced.
    pub(crate) fn push(&self, payload: &[u8], to: usize, ack: Vec<u8>) -> io::Result<()> {
        let mut queue = self.queue.lock();
        queue.payloads.push(payload)?;
        queue.waiting.push((to, ack));
        self.has_work.notify_one();
        Ok(())
    }

    /// Returns the acks of synced messages, or the error that ended the thread.
    pub(crate) fn take_synced(&self) -> io::Result<Output> {
        let mut queue = self.queue.lock();
        queue
            .failure
            .take()
            .map_or_else(|| Ok(take(&mut queue.synced)), Err)
    }

    fn run(&self, mut file: AppendFile, waker: &Waker) -> io::Result<()> {
        let (mut payloads, mut queue) = (AppendBuffer::new()?, self.queue.lock());
        loop {
            self.has_work
                .wait_while(&mut queue, |queue| queue.waiting.is_empty());
            payloads.clear();
            swap(&mut payloads, &mut queue.payloads);
            let mut acks = take(&mut queue.waiting);
            MutexGuard::unlocked(&mut queue, || file.commit(&payloads))?;
            queue.synced.append(&mut acks);
            waker.wake()?;
        }
    }
}
