//! Sends a stream snapshot to a client in chunks, with a window of unacknowledged bytes. `natterjack-jetstream` defines
//! the archive format.

pub(crate) mod admission;
pub(crate) mod cluster_restore;
pub(crate) mod cold;
mod legacy_backup;
pub(crate) mod restore;
mod staging;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use natterjack_broker::account::{Account, Watcher};
use natterjack_broker::router::dispatcher::Dispatcher;
use natterjack_broker::router::message::Routed;
use natterjack_broker::router::sub::{Service, Sub};
use natterjack_formats::archive::Packer;
use natterjack_jetstream::{Effects as _, pack_messages};
use natterjack_store::{Cold, Seq, Snapshot};
use tokio::sync::Notify;
use tokio::task::JoinError;
use tokio::time::{Instant, timeout};

use super::account::JsAccount;
use crate::stream::Stream;
use crate::stream::outbox::Outbox;

/// Timeout for the ack of a chunk.
const ACK_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for interest in the deliver subject. Clients may subscribe only after they get the response.
const INTEREST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a snapshot waits for an offloaded message.
const COLD_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval at which it asks for that message again, if no fetch wakes it earlier.
const COLD_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Options of a snapshot request.
#[derive(Debug, Clone)]
pub(super) struct SnapshotOptions {
    pub(super) deliver_subject: String,
    pub(super) chunk_bytes: usize,
    pub(super) window_bytes: usize,
}

/// The flow control window: counts unacknowledged bytes.
#[derive(Debug, Default)]
struct Window {
    in_flight: AtomicUsize,
    /// Notified when a chunk is acknowledged or the interest changes.
    changed: Notify,
}

impl Watcher for Window {
    fn on_change(&self) {
        self.changed.notify_one();
    }
}

impl Service for Window {
    fn on_message(&self, message: &Routed<'_>, _: &mut Dispatcher) -> bool {
        // …ACK.<stream>.<id>.<size>.<index>
        let size = natterjack_subject::tokens(message.subject).nth(5);
        let size = size.and_then(|s| std::str::from_utf8(s).ok()?.parse::<usize>().ok());
        let size = size.unwrap_or(0);
        let subtract = |n: usize| Some(n.saturating_sub(size));
        let _before = self
            .in_flight
            .try_update(Ordering::Relaxed, Ordering::Relaxed, subtract);
        self.changed.notify_one();
        true
    }
}

/// An archive in progress: its head is packed, and the messages of `snapshot` remain.
pub(super) struct Packing {
    pub(super) packer: Packer,
    pub(super) snapshot: Snapshot,
}

impl Packing {
    /// Packs the next messages starting at `from`, on a blocking thread since it reads from disk. Returns the sequence
    /// to continue at, if any.
    async fn pack(self, from: Seq) -> Result<(Self, Result<Option<Seq>, Cold>), JoinError> {
        let packed = tokio::task::spawn_blocking(move || {
            let Self { mut packer, snapshot } = self;
            let next = pack_messages(&snapshot, &mut packer, from);
            (Self { packer, snapshot }, next)
        });
        packed.await
    }
}

/// Sends the snapshot, followed by an end marker or an error status.
pub(super) async fn send_snapshot(
    stream: &Stream,
    account: &JsAccount,
    options: &SnapshotOptions,
    packing: Packing,
) {
    let mut outbox = account.outbox();
    let id = natterjack_subject::names::nuid(&mut rand::random);
    let ack_prefix = format!("$JS.SNAPSHOT.ACK.{}.{id}", stream.name);
    let window = Arc::new(Window::default());
    let sub = Sub::service(
        format!("{ack_prefix}.>").as_bytes(),
        Arc::clone(&window) as Arc<dyn Service>,
    );
    account.account.subscribe(&sub);
    let watch_key = rand::random();
    let watcher = Arc::clone(&window) as Arc<dyn Watcher>;
    account
        .account
        .watch(options.deliver_subject.as_bytes(), watch_key, watcher);
    wait_for_interest(&account.account, &window, options).await;
    let mut sender = ChunkSender {
        outbox: &mut outbox,
        window: &window,
        options,
        ack_prefix,
        index: 0,
        buffer: Vec::new(),
    };
    match sender.send_archive(stream, packing).await {
        Ok(is_complete) => sender.finish(is_complete),
        Err(status) => {
            let block = format!("NATS/1.0 {status}\r\n\r\n");
            outbox.publish(options.deliver_subject.as_bytes(), None, block.as_bytes(), &[]);
        }
    }
    outbox.dispatcher.flush();
    account
        .account
        .unwatch(options.deliver_subject.as_bytes(), watch_key);
    account.account.unsubscribe_all(&[sub]);
}

/// Waits up to [`INTEREST_TIMEOUT`] for a subscription to exactly the deliver subject. A client with a wildcard inbox
/// may create that subscription only after the response.
async fn wait_for_interest(account: &Account, window: &Window, options: &SnapshotOptions) {
    let subscribed = async {
        while !account.is_subscribed(options.deliver_subject.as_bytes(), None) {
            window.changed.notified().await;
        }
    };
    let _timed_out = timeout(INTEREST_TIMEOUT, subscribed).await;
}

struct ChunkSender<'a> {
    outbox: &'a mut Outbox,
    window: &'a Window,
    options: &'a SnapshotOptions,
    ack_prefix: String,
    index: u64,
    buffer: Vec<u8>,
}

impl ChunkSender<'_> {
    fn has_interest(&self) -> bool {
        self.outbox
            .has_interest(self.options.deliver_subject.as_bytes(), None)
    }

    /// Packs and sends the archive in full chunks. The remainder stays in `buffer`. Returns whether no message is damaged.
    async fn send_archive(&mut self, stream: &Stream, mut packing: Packing) -> Result<bool, &'static str> {
        let mut is_complete = true;
        let mut from = Some(packing.snapshot.state().first_seq);
        // The offloaded message that was asked for last, and when that was first.
        let mut awaited = (Seq::ZERO, Instant::now());
        while let Some(seq) = from {
            let mut fetched = pin!(stream.new_messages.notified());
            fetched.as_mut().enable();
            let next;
            (packing, next) = packing
                .pack(seq)
                .await
                .map_err(|_| "500 Server Is Shutting Down")?;
            from = next.unwrap_or_else(|cold| Some(cold.seq));
            let corrupt = packing.snapshot.corrupt();
            if let Some(seq) = corrupt {
                // Reading it marks the replica as damaged, which starts its repair.
                stream
                    .drive(move |_, group, _| drop(group.store().meta(seq)))
                    .await;
            }
            // A backup after the repair will be complete. Without other replicas, the rest is worth saving.
            is_complete &= corrupt.is_none() && packing.snapshot.state().lost_msgs == 0;
            if !is_complete && stream.config().num_replicas > 1 {
                return Err("500 Message Is Damaged");
            }
            self.buffer.extend(packing.packer.take());
            self.send_full_chunks().await?;
            if let Err(cold) = next {
                if cold.seq != awaited.0 {
                    awaited = (cold.seq, Instant::now());
                } else if awaited.1.elapsed() >= COLD_TIMEOUT {
                    return Err(natterjack_jetstream::direct::TIER_UNAVAILABLE);
                }
                let _timed_out = timeout(COLD_POLL_INTERVAL, fetched).await;
            }
        }
        self.buffer.extend(packing.packer.finish());
        self.send_full_chunks().await.map(|()| is_complete)
    }

    async fn send_full_chunks(&mut self) -> Result<(), &'static str> {
        let size = self.options.chunk_bytes;
        let buffer = std::mem::take(&mut self.buffer);
        let mut chunks = buffer.chunks_exact(size);
        for chunk in &mut chunks {
            while self.has_interest()
                && self.window.in_flight.load(Ordering::Relaxed) + size > self.options.window_bytes
            {
                if timeout(ACK_TIMEOUT, self.window.changed.notified())
                    .await
                    .is_err()
                {
                    return Err("408 No Flow Response");
                }
            }
            if !self.has_interest() {
                return Err("408 No Interest");
            }
            self.window.in_flight.fetch_add(size, Ordering::Relaxed);
            self.index += 1;
            let reply = format!("{}.{size}.{}", self.ack_prefix, self.index);
            let to = self.options.deliver_subject.as_bytes();
            self.outbox.publish(to, Some(reply.as_bytes()), &[], chunk);
            self.outbox.dispatcher.flush();
        }
        self.buffer = chunks.remainder().to_vec();
        Ok(())
    }

    fn finish(&mut self, is_complete: bool) {
        let to = self.options.deliver_subject.as_bytes();
        if !self.buffer.is_empty() {
            self.outbox.publish(to, None, &[], &self.buffer);
        }
        // As in nats-server, a single-chunk snapshot ends with an empty message that has no status.
        let status: &[u8] = if !is_complete {
            b"NATS/1.0 500 Backup Lacks Damaged Messages\r\n\r\n"
        } else if self.index == 0 {
            b""
        } else {
            b"NATS/1.0 204\r\n\r\n"
        };
        self.outbox.publish(to, None, status, &[]);
    }
}
