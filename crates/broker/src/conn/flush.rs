//! Flushes connections. Many clients share a link to another server, so its writes are
//! [coalesced](natterjack_net::socket::coalesce).

use std::cell::RefCell;
use std::sync::{Arc, Weak};

use natterjack_net::clock;
use natterjack_net::socket::coalesce::FlushTiming;
use natterjack_net::socket::write::Flushed;
use natterjack_net::spawn::spawn_critical;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::yield_now;

use super::{CloseReason, Conn, Kind};

/// Steps of effort that the system call of a flush counts for.
const FLUSH_STEPS: usize = 16;

type Batch = Mutex<Vec<Arc<Conn>>>;

thread_local! {
    /// The flushes that this thread has deferred. A task owns the batch, and flushes it unless the thread does so first.
    static DEFERRED: RefCell<Weak<Batch>> = const { RefCell::new(Weak::new()) };
}

/// Flushes `conn` now, or once the other ready tasks of this thread have run.
pub(crate) fn flush_soon(conn: Arc<Conn>) {
    let timing = match conn.kind() {
        Kind::Route | Kind::Leaf | Kind::Gateway => conn.outbound.request_flush(clock::mono()),
        Kind::Client | Kind::Mqtt => FlushTiming::Now,
    };
    match timing {
        FlushTiming::Deferred if Handle::try_current().is_ok() => defer(conn),
        FlushTiming::Deferred | FlushTiming::Now => flush_now(&conn),
        FlushTiming::Joined => {}
    }
}

/// Runs the flushes that this thread has deferred. Call it before blocking: no other worker can run a yielded task.
pub fn flush_deferred() {
    if let Some(batch) = DEFERRED.with_borrow(Weak::upgrade) {
        flush_batch(&batch);
    }
}

fn defer(conn: Arc<Conn>) {
    let batch = DEFERRED.with_borrow(Weak::upgrade).unwrap_or_default();
    let mut conns = batch.lock();
    conns.push(conn);
    let is_first = conns.len() == 1;
    drop(conns);
    if is_first {
        DEFERRED.set(Arc::downgrade(&batch));
        spawn_critical("The task that flushes links", async move {
            yield_now().await;
            flush_batch(&batch);
        });
    }
}

fn flush_batch(batch: &Batch) {
    let conns = std::mem::take(&mut *batch.lock());
    for conn in conns {
        flush_now(&conn);
    }
}

/// Writes the queued output of `conn`, and closes it if that fails.
pub(crate) fn flush_now(conn: &Conn) {
    natterjack_subject::effort::spend(FLUSH_STEPS);
    if conn.outbound.flush(&conn.io) == Flushed::Failed {
        conn.close(CloseReason::WriteError);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use natterjack_net::socket::io::Io;
    use natterjack_net::socket::write::Queued;
    use tokio::io::{AsyncReadExt as _, Interest};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::time::timeout;

    use super::*;
    use crate::account::Account;

    /// Returns a link whose flush of `ab` is deferred, and its peer.
    async fn deferred_link(kind: Kind) -> (Arc<Conn>, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let peer = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, address) = listener.accept().await.unwrap();
        let account = Arc::new(Account::new("A", true));
        let mut conn = Conn::new(1, Io::tcp(stream), address, account, 1024, false);
        conn.kind = kind;
        conn.io.ready(Interest::WRITABLE).await.unwrap();
        // A burst, whatever the speed of this test.
        for _ in 0..10 {
            conn.outbound.request_flush(0);
        }
        flush_now(&conn);
        let conn = Arc::new(conn);
        assert_eq!(conn.outbound.queue_protocol(b"a"), Queued::Claimed);
        flush_soon(Arc::clone(&conn));
        assert_eq!(conn.outbound.queue_protocol(b"b"), Queued::Claimed);
        assert_eq!(conn.outbound.pending(), 2);
        (conn, peer)
    }

    #[tokio::test]
    async fn a_deferred_flush_needs_no_further_traffic() {
        for kind in [Kind::Route, Kind::Leaf, Kind::Gateway] {
            let ((_conn, mut peer), mut read) = (deferred_link(kind).await, [0; 2]);
            timeout(Duration::from_secs(60), peer.read_exact(&mut read))
                .await
                .unwrap()
                .unwrap();
            assert_eq!(&read, b"ab");
        }
    }

    #[tokio::test]
    async fn a_thread_can_flush_before_it_blocks() {
        let (conn, _peer) = deferred_link(Kind::Route).await;
        flush_deferred();
        assert_eq!(conn.outbound.pending(), 0);
    }
}
