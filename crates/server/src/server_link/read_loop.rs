//! The read loop of a connection to another server: parses operations and hands them to the connection's task.

use std::io;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use natterjack_proto::Step;
use natterjack_proto::route::RouteOp;
use tokio::io::Ready;
use tokio::time::timeout;

use super::{Refused, ServerLink, ready};
use crate::conn::write::SHARE_BYTES_MIN;
use crate::conn::{CloseReason, held};
use crate::router::lane::Lane;

/// Buffer space reserved for one read, in bytes.
const READ_BYTES: usize = 64 * 1024;
/// Most consecutive reads before yielding to other tasks.
const READS_MAX: usize = 16;

/// Handles the operations of a route, gateway or leaf node connection.
pub(crate) trait Speaker: Send {
    fn link(&mut self) -> &mut ServerLink;

    /// Handles one operation; `shared` is the body of a large message.
    ///
    /// # Errors
    /// An error closes the connection.
    fn on_op(&mut self, op: &RouteOp<'_>, shared: Option<&Bytes>) -> Result<(), Refused>;

    /// The link's dispatchers, one per account.
    fn lanes(&mut self) -> impl Iterator<Item = &mut Lane> + Send;
}

/// Reads operations and passes them to `handler` until the connection closes.
pub(crate) async fn converse(speaker: &mut impl Speaker) {
    let conn = Arc::clone(&speaker.link().conn);
    // The handshake may have buffered operations that follow it.
    parse(speaker);
    settle(speaker);
    while !conn.is_closed() {
        let wait = speaker.link().time_left();
        match timeout(wait, ready(&conn)).await {
            Ok(Some(Ok(ready))) => on_ready(speaker, ready).await,
            Ok(Some(Err(_))) => conn.close(CloseReason::ReadError),
            // Another task has queued interest, or its write blocked.
            Ok(None) => speaker.link().flush(),
            Err(_) => {}
        }
        speaker.link().on_time();
    }
}

async fn on_ready(speaker: &mut impl Speaker, ready: Ready) {
    speaker.link().resume_writing(ready);
    if !(ready.is_readable() || ready.is_read_closed()) {
        return;
    }
    for _ in 0..READS_MAX {
        let read = speaker.link().read(READ_BYTES);
        if read.is_ok() {
            parse(speaker);
        }
        settle(speaker);
        // A full stream applies backpressure to the connection, as it does to its publishers. A stalled stream does
        // not, since all other traffic on the connection would stall with it.
        let gates: Vec<_> = speaker.lanes().filter_map(|lane| lane.gate.take()).collect();
        for gate in gates {
            let conn = Arc::clone(&speaker.link().conn);
            let gives_up = || {
                speaker.link().on_time();
                gate.may_be_passed()
            };
            held::wait_at(&conn, &gate, gives_up).await;
        }
        let conn = &speaker.link().conn;
        match read {
            Ok(true) if !conn.is_closed() => {}
            Ok(_) => return,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                return conn.close(CloseReason::ClientClosed);
            }
            Err(_) => return conn.close(CloseReason::ReadError),
        }
    }
    tokio::task::yield_now().await;
}

fn parse(speaker: &mut impl Speaker) {
    let conn = Arc::clone(&speaker.link().conn);
    let mut buffer = std::mem::take(&mut speaker.link().buffer);
    speaker.link().missing = 0;
    while !buffer.is_empty() && !conn.is_closed() {
        let len = match speaker.link().parser.parse(&buffer) {
            Step::Op { op, len } if len < SHARE_BYTES_MIN => {
                on_op(speaker, &op, None);
                buffer.advance(len);
                speaker.link().begin_compression(&mut buffer);
                continue;
            }
            Step::Op { len, .. } => len,
            Step::Incomplete { needed } => {
                speaker.link().missing = needed.unwrap_or(0).saturating_sub(buffer.len());
                break;
            }
            Step::Fail(error) => {
                tracing::error!(
                    "{} - {} parser ERROR: {error}",
                    conn.label(),
                    conn.kind().parser_name()
                );
                conn.close(CloseReason::ProtocolViolation);
                break;
            }
        };
        // Large payloads are shared with their receivers, not copied.
        let whole = buffer.split_to(len).freeze();
        if let Step::Op { op, .. } = speaker.link().parser.parse(&whole) {
            let body = match &op {
                RouteOp::Message(message) => Some(whole.slice_ref(message.body)),
                _ => None,
            };
            on_op(speaker, &op, body.as_ref());
        }
        speaker.link().begin_compression(&mut buffer);
    }
    speaker.link().buffer = buffer;
}

fn on_op(speaker: &mut impl Speaker, op: &RouteOp<'_>, shared: Option<&Bytes>) {
    if let RouteOp::Message(message) = op {
        speaker.link().received.add(message.body.len());
    }
    if let Err(refused) = speaker.on_op(op, shared) {
        speaker.link().refuse(refused);
    }
}

fn settle(speaker: &mut impl Speaker) {
    speaker.link().count();
    for lane in speaker.lanes() {
        lane.flush();
        // Do not wait for slow receivers: accounts share a route, and all clients of an account share a leaf node
        // connection.
        let _slow = lane.take_stalled();
    }
    speaker.link().flush();
}
