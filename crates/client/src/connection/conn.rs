//! The connection task. It owns the socket: it writes buffered output, dispatches incoming messages, and reconnects.
//!
//! The client is in one of three [`Phase`]s:
//!
//! - `Connected`: the read, write and ping loops run until one of them ends. Publishers wait when the write buffer is
//!   full.
//! - `Reconnecting`: publishes are buffered up to `reconnect_buffer_bytes`, and fail beyond that. The servers are tried
//!   in rounds, with a delay between rounds.
//! - `Closed`: final. If there is a connection, buffered output is still written, for at most `CLOSE_TIMEOUT`. The
//!   socket stays open until the server has read that and closes its side.
//!
//! When a connection is lost, pending requests and flushes whose `PING` was handed to the writer fail. Publishes that
//! were not completely written are sent on the next connection, after all subscriptions have been restored. Completely
//! written publishes are never resent, so delivery is at most once.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use natterjack_proto::{Info, ServerOp, ServerParser, Step, encode};
use tokio::io::{AsyncReadExt, ReadHalf};
use tokio::time::timeout;

use crate::connection::connect::{self, Established};
use crate::connection::shared::{Phase, Shared, State};
use crate::error::ConnectError;
use crate::event::Event;
use crate::limits;
use crate::net::address::Server;
use crate::net::transport::Io;

/// How long a closed client waits for the server to close its side, which ends the read loop.
const LINGER: Duration = Duration::from_secs(30);

/// Why a connection ended.
enum ConnectionEnd {
    /// The client was closed, and the final write has finished or timed out.
    Closed,
    /// The connection was lost, with the reason.
    Lost(String),
}

/// The read half of a connection whose write half is installed in [`Shared`].
pub(crate) struct Attached {
    reader: ReadHalf<Io>,
    rest: BytesMut,
    info: Box<Info>,
    server: Server,
}

/// Installs the write half of a new connection in `shared`.
pub(crate) fn attach(shared: &Shared, ready: Established) -> Attached {
    let (reader, writer) = tokio::io::split(ready.io);
    shared.writer.lock().open(writer);
    Attached {
        reader,
        rest: ready.rest,
        info: ready.info,
        server: ready.server,
    }
}

/// Serves one connection after another until the client is closed. Starts by connecting if `first` is `None`.
pub(crate) async fn run(shared: Arc<Shared>, mut servers: Vec<Server>, first: Option<Attached>) {
    let mut ready = first;
    let mut connected_event = Event::Connected;
    loop {
        let current = match ready.take() {
            Some(current) => current,
            None => match reconnect(&shared, &servers).await {
                Some(next) => {
                    let next = attach(&shared, next);
                    resubscribe(&shared, &next.info);
                    shared.report(connected_event);
                    next
                }
                None => return shared.close(),
            },
        };
        if !shared.options.ignore_discovered {
            add_discovered_servers(&mut servers, &current);
        }
        connected_event = Event::Reconnected;
        shared.statistics.connects.fetch_add(1, Ordering::Relaxed);
        let ConnectionEnd::Lost(reason) = serve(&shared, current).await else {
            return;
        };
        on_disconnect(&shared, reason);
    }
}

/// Adds the servers advertised in `connect_urls` to the server pool.
fn add_discovered_servers(servers: &mut Vec<Server>, current: &Attached) {
    for url in &current.info.connect_urls {
        if let Ok(server) = current.server.discovered(url)
            && servers.len() < limits::SERVERS_MAX
            && servers.iter().all(|known| known.address != server.address)
        {
            servers.push(server);
        }
    }
}

/// Serves one connection until it ends, then requeues the publishes that it did not write.
async fn serve(shared: &Shared, current: Attached) -> ConnectionEnd {
    let end = tokio::select! {
        end = read_loop(shared, current.reader, current.rest) => end,
        end = write_loop(shared) => end,
        end = ping_loop(shared) => end,
        () = shared.reconnect_requested.notified() => ConnectionEnd::Lost("a reconnect was requested".into()),
    };
    let replies = shared.state.lock().reply_prefix.clone();
    let mut unsent = shared.writer.lock().close(replies.as_deref());
    let mut state = shared.state.lock();
    unsent.append(&mut state.out);
    state.out = unsent;
    drop(state);
    end
}

/// Pings the server periodically. Returns when too many pings are unanswered.
async fn ping_loop(shared: &Shared) -> ConnectionEnd {
    let mut ticks = tokio::time::interval(shared.options.ping_interval);
    ticks.tick().await;
    loop {
        ticks.tick().await;
        let mut state = shared.state.lock();
        let unanswered = state.pongs.iter().filter(|pong| pong.is_none()).count();
        if unanswered >= limits::PINGS_OUT_MAX {
            return ConnectionEnd::Lost("stale connection".into());
        }
        state.queue_ping(None);
        drop(state);
        shared.write_ready.notify_one();
    }
}

async fn write_loop(shared: &Shared) -> ConnectionEnd {
    loop {
        // Read the phase first, so that the write below includes everything queued before the close.
        let closed = shared.state.lock().phase == Phase::Closed;
        let written = if closed {
            timeout(limits::CLOSE_TIMEOUT, flush_and_shutdown(shared)).await
        } else {
            tokio::select! {
                written = shared.write_all() => Ok(written),
                () = shared.closed.notified() => continue,
            }
        };
        match written {
            Ok(Ok(())) if closed => {
                // Anything that the server sends to a closed socket resets it, and discards what it has not received.
                tokio::time::sleep(LINGER).await;
                return ConnectionEnd::Closed;
            }
            Ok(Ok(())) => shared.write_ready.notified().await,
            Ok(Err(error)) => return ConnectionEnd::Lost(error.to_string()),
            Err(_) => return ConnectionEnd::Closed,
        }
    }
}

/// Writes the remaining output of a closed client and shuts the socket down. The thread that dropped the client may be
/// writing too; it notifies `write_ready` when it stops.
async fn flush_and_shutdown(shared: &Shared) -> std::io::Result<()> {
    loop {
        tokio::select! {
            biased;
            written = shared.write_all() => {
                written?;
                break;
            }
            () = shared.write_ready.notified() => {}
        }
    }
    // The server may already have closed the connection, and nobody is left to handle an error.
    drop(shared.shutdown().await);
    Ok(())
}

async fn read_loop(shared: &Shared, mut reader: ReadHalf<Io>, mut buffer: BytesMut) -> ConnectionEnd {
    let mut last_error = None;
    let mut needed = 0;
    loop {
        if buffer.len() >= needed && !buffer.is_empty() {
            let chunk = buffer.split().freeze();
            match dispatch(shared, &chunk, &mut last_error) {
                Ok((used, more)) => {
                    needed = more;
                    buffer.extend_from_slice(&chunk[used..]);
                }
                Err(reason) => return ConnectionEnd::Lost(reason),
            }
            // Yield, because a fast server keeps the socket readable and would overflow the queues of subscribers on
            // this thread.
            let crowded = shared.crowded.swap(false, Ordering::Relaxed);
            for _ in 0..if crowded { limits::YIELDS_WHEN_CROWDED } else { 1 } {
                tokio::task::yield_now().await;
            }
        }
        buffer.reserve(limits::READ_BYTES.max(needed.saturating_sub(buffer.len())));
        match reader.read_buf(&mut buffer).await {
            Ok(0) => {
                return ConnectionEnd::Lost(
                    last_error.unwrap_or_else(|| "connection closed by the server".into()),
                );
            }
            Ok(_) => {}
            Err(error) => return ConnectionEnd::Lost(last_error.unwrap_or_else(|| error.to_string())),
        }
    }
}

/// Handles all complete operations in `chunk`. Returns the bytes consumed, and the length needed to complete the next
/// operation (0 if unknown).
fn dispatch(
    shared: &Shared,
    chunk: &Bytes,
    last_error: &mut Option<String>,
) -> Result<(usize, usize), String> {
    let parser = ServerParser::default();
    let mut at = 0;
    loop {
        match parser.parse(&chunk[at..]) {
            Step::Op { op, len } => {
                at += len;
                on_op(shared, chunk, &op, last_error);
            }
            Step::Incomplete { needed } => return Ok((at, needed.unwrap_or(0))),
            Step::Fail(error) => return Err(error.to_string()),
        }
    }
}

fn on_op(shared: &Shared, chunk: &Bytes, op: &ServerOp<'_>, last_error: &mut Option<String>) {
    match op {
        ServerOp::Msg(delivered) => shared.deliver(chunk, delivered),
        ServerOp::Ping => {
            shared.state.lock().out.extend_from_slice(encode::PONG);
            shared.write_ready.notify_one();
        }
        ServerOp::Pong => {
            let waiting = shared.state.lock().pongs.pop_front().flatten();
            if let Some(waiting) = waiting {
                // The caller of `flush` may have stopped waiting.
                let _ = waiting.send(());
            }
        }
        ServerOp::Err { text } => {
            let text = String::from_utf8_lossy(text).into_owned();
            *last_error = Some(text.clone());
            shared.report(Event::ServerError(text));
        }
        ServerOp::Info { json } => {
            if let Ok(info) = Info::parse(json) {
                let is_lame_duck = info.ldm;
                shared.state.lock().info = Arc::new(info);
                if is_lame_duck {
                    shared.report(Event::LameDuck);
                }
            }
        }
        ServerOp::Ok => {}
    }
}

/// Handles a lost connection. Written bytes may not have arrived, so pending requests and flushes fail.
fn on_disconnect(shared: &Shared, reason: String) {
    let mut state = shared.state.lock();
    if state.phase == Phase::Closed {
        return;
    }
    state.phase = Phase::Reconnecting;
    let unsent = state.out_pings;
    let sent = state.pongs.len().saturating_sub(unsent);
    let pongs: Vec<_> = state.pongs.drain(..sent).collect();
    let waiters = std::mem::take(&mut state.waiters);
    drop(state);
    drop((pongs, waiters));
    shared.space_available.notify_waiters();
    shared.report(Event::Disconnected { reason });
}

/// Tries all servers in rounds, with a delay between rounds. Returns `None` if the client is closed or the attempts run
/// out.
async fn reconnect(shared: &Shared, servers: &[Server]) -> Option<Established> {
    let options = &shared.options;
    let mut wait = limits::RECONNECT_WAIT_MIN;
    // A client that has never connected keeps trying, even if reconnects are disabled.
    let is_first = shared.statistics.connects.load(Ordering::Relaxed) == 0;
    let max_attempts = if is_first {
        usize::MAX
    } else {
        options.reconnect_attempts
    };
    for attempt in 1..=max_attempts {
        if shared.state.lock().phase == Phase::Closed {
            return None;
        }
        let error = tokio::select! {
            ready = connect::connect_any(servers, options) => match ready {
                Ok(ready) => return Some(ready),
                Err(error) => error,
            },
            () = shared.closed.notified() => return None,
        };
        // An unreachable server is expected during a restart, so that is not reported on reconnects.
        let is_unreachable = matches!(error, ConnectError::Io(_) | ConnectError::Timeout(_));
        if !is_unreachable || is_first {
            let reason = error.to_string();
            shared.report(Event::ConnectFailed { attempt, reason });
        }
        let delay = match &options.reconnect_delay {
            Some(delay) => (delay.0)(attempt),
            None => jittered(wait),
        };
        if timeout(delay, shared.closed.notified()).await.is_ok() {
            return None;
        }
        wait = (wait * 2).min(limits::RECONNECT_WAIT_MAX);
    }
    None
}

/// A random delay between half and all of `wait`, so that the clients of a restarted server do not reconnect at once.
fn jittered(wait: Duration) -> Duration {
    wait.mul_f64(rand::random_range(0.5..=1.0))
}

/// Queues a `SUB` for every subscription ahead of the buffered output, and marks the client as connected.
fn resubscribe(shared: &Shared, info: &Info) {
    let mut state = shared.state.lock();
    state.info = Arc::new(info.clone());
    let mut out = Vec::new();
    for (sid, entry) in &mut state.subscriptions {
        entry.delivered_earlier = entry.delivered;
        State::encode_sub(&mut out, *sid, entry);
    }
    out.append(&mut state.out);
    state.out = out;
    if state.phase == Phase::Reconnecting {
        state.phase = Phase::Connected;
    }
    drop(state);
    shared.write_ready.notify_one();
    shared.space_available.notify_waiters();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::shared::{Sink, SubscriptionEntry};
    use crate::options::ConnectOptions;
    use tokio::sync::mpsc;

    fn shared_with(queue: usize) -> (Arc<Shared>, mpsc::Receiver<crate::message::Message>) {
        let shared = Shared::new(ConnectOptions::default(), Phase::Connected, Info::default());
        let (sender, receiver) = mpsc::channel(queue);
        let entry = SubscriptionEntry {
            subject: "a.>".into(),
            queue: None,
            sink: Sink::Queue(sender),
            max: None,
            delivered: 0,
            delivered_earlier: 0,
            dropped: Arc::default(),
            dropping: false,
        };
        assert_eq!(shared.subscribe(entry), Some(1));
        (shared, receiver)
    }

    #[test]
    fn any_chunking_gives_the_same_messages() {
        let text = b"MSG a.b 1 2\r\nhi\r\nPING\r\nHMSG a.c 1 r 18 20\r\nNATS/1.0\r\nK: v\r\n\r\nho\r\n+OK\r\nMSG x 9 0\r\n\r\n";
        for cut in 0..=text.len() {
            let (shared, mut messages) = shared_with(8);
            let mut last_error = None;
            let first = Bytes::copy_from_slice(&text[..cut]);
            let (used, needed) = dispatch(&shared, &first, &mut last_error).unwrap();
            assert!(needed == 0 || needed > cut - used, "cut at {cut}");
            let rest = Bytes::copy_from_slice(&text[used..]);
            assert_eq!(
                dispatch(&shared, &rest, &mut last_error),
                Ok((rest.len(), 0)),
                "cut at {cut}"
            );
            let (b, c) = (messages.try_recv().unwrap(), messages.try_recv().unwrap());
            assert_eq!((b.subject(), &b.payload()[..]), ("a.b".into(), &b"hi"[..]));
            assert_eq!((c.header("K"), &c.payload()[..]), (Some("v"), &b"ho"[..]));
            assert!(messages.try_recv().is_err());
            assert!(shared.state.lock().out.ends_with(b"PONG\r\n"));
        }
    }

    #[test]
    fn a_lost_connection_fails_written_publishes_only() {
        let (shared, _messages) = shared_with(8);
        let (written, mut first) = tokio::sync::oneshot::channel();
        let (waiting, mut second) = tokio::sync::oneshot::channel();
        shared.state.lock().queue_ping(Some(written));
        shared.state.lock().out_pings = 0;
        shared.state.lock().queue_ping(Some(waiting));
        on_disconnect(&shared, "test".into());
        assert_eq!(
            first.try_recv(),
            Err(tokio::sync::oneshot::error::TryRecvError::Closed)
        );
        assert_eq!(
            second.try_recv(),
            Err(tokio::sync::oneshot::error::TryRecvError::Empty)
        );
        assert_eq!(shared.state.lock().phase, Phase::Reconnecting);
    }

    #[test]
    fn a_new_connection_restores_open_subscriptions() {
        let (shared, mut messages) = shared_with(8);
        shared.unsubscribe_after(1, 5);
        assert_eq!(shared.state.lock().out, b"SUB a.> 1\r\nUNSUB 1 5\r\n");
        let two = Bytes::from_static(b"MSG a.b 1 0\r\n\r\nMSG a.b 1 0\r\n\r\n");
        assert!(dispatch(&shared, &two, &mut None).is_ok());
        shared.state.lock().out.clear();
        on_disconnect(&shared, "test".into());
        encode::publish(&mut shared.state.lock().out, b"x", None, b"", b"");
        resubscribe(&shared, &Info::default());
        assert_eq!(
            shared.state.lock().out,
            b"SUB a.> 1\r\nUNSUB 1 3\r\nPUB x 0\r\n\r\n"
        );
        shared.state.lock().out.clear();
        shared.unsubscribe_after(1, 4);
        assert_eq!(shared.state.lock().out, b"UNSUB 1 2\r\n");
        assert!(dispatch(&shared, &two, &mut None).is_ok());
        assert!(shared.state.lock().subscriptions.is_empty());
        assert_eq!(std::iter::from_fn(|| messages.try_recv().ok()).count(), 4);
    }
}
