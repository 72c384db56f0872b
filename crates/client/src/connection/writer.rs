//! The write side of the connection. Normally the connection task writes. When the last handle is dropped, the dropping
//! thread writes the remaining output, because the runtime may be about to shut down.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant};

use natterjack_proto::{ClientOp, ClientParser, Step};
use tokio::io::{AsyncWrite, WriteHalf};
use tokio::runtime::{Handle, RuntimeFlavor};

use crate::connection::shared::Shared;
use crate::limits;
use crate::net::transport::Io;

/// The write half of the current connection, if any, and the chunk being written.
#[derive(Default)]
pub(crate) struct Writer {
    io: Option<WriteHalf<Io>>,
    chunk: Vec<u8>,
    written: usize,
}

impl std::fmt::Debug for Writer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Outlet")
            .field("left", &(self.chunk.len() - self.written))
            .finish_non_exhaustive()
    }
}

impl Writer {
    /// Switches to a new connection.
    pub(crate) fn open(&mut self, io: WriteHalf<Io>) {
        *self = Self {
            io: Some(io),
            ..Self::default()
        };
    }

    /// Drops the connection, and returns the publishes that were not completely written, to be resent. Requests (with a
    /// reply subject under `replies`) are left out: their callers get an error and may retry.
    pub(crate) fn close(&mut self, replies: Option<&str>) -> Vec<u8> {
        let Self { chunk, written, .. } = std::mem::take(self);
        let parser = ClientParser {
            max_control_line: usize::MAX,
            max_payload: None,
            headers: true,
        };
        let is_request = |reply: Option<&[u8]>| {
            let token = reply
                .zip(replies)
                .and_then(|(reply, own)| reply.strip_prefix(own.as_bytes()));
            token.is_some_and(|token| token.starts_with(b"."))
        };
        let (mut at, mut unsent) = (0, Vec::new());
        while let Step::Op { op, len } = parser.parse(&chunk[at..]) {
            let end = at + len;
            if let ClientOp::Pub(publish) = op
                && end > written
                && !is_request(publish.reply)
            {
                unsent.extend_from_slice(&chunk[at..end]);
            }
            at = end;
        }
        unsent
    }
}

impl Shared {
    /// Writes and flushes buffered output. Ready when none is left.
    fn poll_write(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut writer = self.writer.lock();
        let Writer { io, chunk, written } = &mut *writer;
        let Some(io) = io.as_mut() else {
            return Poll::Ready(Ok(()));
        };
        loop {
            if *written == chunk.len() {
                *written = 0;
                chunk.clear();
                // Release the memory of a large burst.
                chunk.shrink_to(limits::OUTBOUND_BYTES_MAX);
                {
                    let mut state = self.state.lock();
                    std::mem::swap(&mut state.out, chunk);
                    state.out_pings = 0;
                }
                if chunk.is_empty() {
                    return Pin::new(io).poll_flush(cx);
                }
                self.space_available.notify_waiters();
            }
            match ready!(Pin::new(&mut *io).poll_write(cx, &chunk[*written..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => *written += count,
            }
        }
    }

    /// Writes all buffered output.
    pub(crate) async fn write_all(&self) -> io::Result<()> {
        poll_fn(|cx| self.poll_write(cx)).await
    }

    /// Shuts down the write half of the socket.
    pub(crate) async fn shutdown(&self) -> io::Result<()> {
        poll_fn(|cx| match self.writer.lock().io.as_mut() {
            Some(io) => Pin::new(io).poll_shutdown(cx),
            None => Poll::Ready(Ok(())),
        })
        .await
    }

    /// Writes buffered output on the calling thread, blocking for at most `DROP_TIMEOUT`.
    pub(crate) fn write_blocking(&self) {
        // Waiting for a full socket helps only on a multi-threaded runtime, where other threads drive I/O meanwhile.
        let is_multi_threaded =
            Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
        let end = Instant::now() + limits::DROP_TIMEOUT;
        let mut writing = pin!(tokio::task::unconstrained(self.write_all()));
        let mut cx = Context::from_waker(Waker::noop());
        while writing.as_mut().poll(&mut cx).is_pending() && is_multi_threaded && Instant::now() < end {
            std::thread::sleep(Duration::from_millis(1));
        }
        // The socket stores only one waker, which may have been the connection task's, so wake that task.
        self.write_ready.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partly_written_publishes_are_resent() {
        let text = "SUB a 1\r\nPUB gone 2\r\nhi\r\nPUB cut 2\r\nho\r\nPING\r\nPUB ask _INBOX.x.7 0\r\n\r\nHPUB z _INBOX.y 12 12\r\nNATS/1.0\r\n\r\n\r\n";
        let closed = |written| {
            let mut writer = Writer {
                io: None,
                chunk: text.into(),
                written,
            };
            String::from_utf8(writer.close(Some("_INBOX.x"))).unwrap()
        };
        let last = "HPUB z _INBOX.y 12 12\r\nNATS/1.0\r\n\r\n\r\n";
        let cut = text.find("PUB cut").unwrap();
        for written in [cut, cut + 5] {
            assert_eq!(closed(written), format!("PUB cut 2\r\nho\r\n{last}"));
        }
        assert_eq!(closed(text.len() - 1), last);
        assert_eq!(closed(text.len()), "");
    }
}
