//! Restores a stream from an archive: receives the client's chunks into a staging file, and unpacks that file into the
//! stream once it is complete. `natterjack-jetstream` defines the archive format.

use std::future::Future;
use std::io::{BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use natterjack_broker::router::dispatcher::Dispatcher;
use natterjack_broker::router::message::Routed;
use natterjack_broker::router::sub::{Service, Sub};
use natterjack_formats::archive::{Entry, Unpacker};
use natterjack_jetstream::{Effects as _, read_saved_state};
use natterjack_jsapi::{ApiError, errors, response};
use natterjack_mailbox::{Mailbox, MailboxQueue};
use natterjack_net::spawn::run_blocking;
use tokio::time::timeout;

use crate::account::JsAccount;
use crate::backup::admission::{Content, Restore, check_config};
use crate::backup::staging::StagingFile;
use crate::backup::{cluster_restore, legacy_backup};
use crate::directory::StreamDirectory;
use crate::stream::Stream;
use crate::stream::requests::ArchiveRequest;

/// Timeout for the next chunk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(5);
/// Bytes of unwritten chunks above which the sender is throttled.
const CHUNKS_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Name prefix of staging files.
const STAGING_PREFIX: &str = "restore-";
/// Maximum number of archive entries that are read at a time.
const BATCH_MESSAGES: usize = 256;
/// Size at which such a batch ends.
const BATCH_BYTES: usize = 4 * 1024 * 1024;

/// Received chunks: reply subject and data.
#[derive(Debug, Default)]
pub(crate) struct Chunks(Vec<(Vec<u8>, Vec<u8>)>);

impl MailboxQueue for Chunks {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Bytes that a queued chunk counts in the mailbox.
const fn queued_bytes(reply: &[u8], data: &[u8]) -> usize {
    reply.len() + data.len() + 64
}

#[derive(Debug)]
struct ChunkService(Arc<Mailbox<Chunks>>);

impl Service for ChunkService {
    fn on_message(&self, message: &Routed<'_>, dispatcher: &mut Dispatcher) -> bool {
        let reply = message.reply.unwrap_or_default().to_vec();
        let chunk = (reply, message.payload().to_vec());
        let bytes = queued_bytes(&chunk.0, &chunk.1);
        let is_full = self.0.push(bytes, |chunks| chunks.0.push(chunk));
        if is_full {
            dispatcher.set_backpressure(&self.0.backpressure);
        }
        true
    }
}

/// Receives the chunks of a restore.
pub(crate) struct ArchiveReceiver {
    /// The subject that the client sends chunks to.
    pub(crate) subject: String,
    mailbox: Arc<Mailbox<Chunks>>,
    sub: Arc<Sub>,
    path: PathBuf,
}

/// Subscribes to the chunks for a restore of stream `name`.
pub(crate) fn subscribe(account: &JsAccount, name: &str) -> ArchiveReceiver {
    let id = natterjack_subject::names::nuid(&mut rand::random);
    let subject = format!("$JS.SNAPSHOT.RESTORE.{name}.{id}");
    let mailbox = Arc::new(Mailbox::new(CHUNKS_BYTES_MAX));
    let sub = Sub::service(subject.as_bytes(), Arc::new(ChunkService(Arc::clone(&mailbox))));
    account.account.subscribe(&sub);
    ArchiveReceiver {
        subject,
        mailbox,
        sub,
        path: account.jetstream.folder.join(format!("{STAGING_PREFIX}{id}")),
    }
}

/// The end of a transfer.
pub(crate) struct ReceivedArchive {
    /// The complete staging file, or why it could not be written.
    pub(crate) path: Result<PathBuf, ApiError>,
    pub(crate) bytes: u64,
    /// Reply subject of the last chunk taken, which gets the result.
    pub(crate) reply: Vec<u8>,
}

impl ArchiveReceiver {
    /// Writes chunks to the staging file until the empty final chunk, or after an error until a chunk that can be
    /// answered. Returns `None` on a timeout.
    pub(crate) async fn receive(&self, restore: &Restore) -> Option<ReceivedArchive> {
        let room = restore.room().await;
        let mut bytes = 0;
        let mut outbox = restore.account.outbox();
        let mut chunks = Chunks::default();
        let mut file = restore
            .staging_key
            .create(&self.path)
            .map_err(errors::stream_restore);
        let sync = |file: StagingFile| run_blocking(true, || file.sync()).map_err(errors::stream_restore);
        loop {
            timeout(CHUNK_TIMEOUT, self.mailbox.wait_for_items()).await.ok()?;
            self.mailbox.take(&mut chunks);
            for (reply, chunk) in chunks.0.drain(..) {
                self.mailbox.release(queued_bytes(&reply, &chunk));
                bytes += chunk.len() as u64;
                file = file.and_then(|mut file| {
                    restore.stage(chunk.len() as u64, room)?;
                    file.write_all(&chunk).map_err(errors::stream_restore)?;
                    Ok(file)
                });
                if chunk.is_empty() || (file.is_err() && !reply.is_empty()) {
                    outbox.dispatcher.flush();
                    let path = file.and_then(sync).map(|()| self.path.clone());
                    return Some(ReceivedArchive { path, bytes, reply });
                }
                if !reply.is_empty() {
                    outbox.send(&reply, None, &[], &[]);
                }
            }
            outbox.dispatcher.flush();
        }
    }

    /// Unsubscribes and removes the staging file.
    pub(crate) fn close(&self, account: &JsAccount) {
        account.account.unsubscribe_all(&[Arc::clone(&self.sub)]);
        self.mailbox.close();
        let _ignored = run_blocking(true, || std::fs::remove_file(&self.path));
    }
}

/// Removes the staging files of interrupted restores from the store's folder.
pub(crate) fn remove_staging_files(folder: &Path) {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let is_staging_file =
        |name: &std::ffi::OsStr| name.to_str().is_some_and(|name| name.starts_with(STAGING_PREFIX));
    for entry in entries.filter(|entry| is_staging_file(&entry.file_name())) {
        // If this fails, the file only wastes space.
        let _ignored = std::fs::remove_file(entry.path()).or_else(|_| std::fs::remove_dir_all(entry.path()));
    }
}

/// Reads and admits the next batch of messages. It is empty at the end of the archive.
fn read_batch(
    unpacker: &mut Unpacker<BufReader<StagingFile>>,
    content: &mut Content,
) -> Result<Vec<Entry>, ApiError> {
    let (mut messages, mut bytes) = (Vec::new(), 0);
    while messages.len() < BATCH_MESSAGES
        && bytes < BATCH_BYTES
        && let Some(entry) = unpacker.next_entry().map_err(errors::stream_restore)?
    {
        if let Some(message) = content.admit(entry)? {
            bytes += message.name.len() + message.headers.len() + message.payload.len();
            messages.push(message);
        }
    }
    Ok(messages)
}

/// The stream that an archive is restored into, on this server or on another.
pub(crate) trait RestoreTarget: Sync {
    /// Stores messages, in order.
    fn store_messages(&self, messages: Vec<Entry>) -> impl Future<Output = Result<(), ApiError>> + Send;

    /// Stores the `rest`, waits until everything is durable, and checks that nothing was lost.
    fn finish(&self, rest: Rest) -> impl Future<Output = Result<(), ApiError>> + Send;
}

/// What an archive has besides its messages.
#[derive(Debug, Default)]
pub(crate) struct Rest {
    pub(super) last_seq: u64,
    pub(super) consumers: Vec<(String, Vec<u8>)>,
    /// The encoded state for [`read_saved_state`]; empty from nats-server or an earlier version.
    pub(super) state: Vec<u8>,
}

/// Creates the stream from the complete archive in `path`, and returns the API response. A failure leaves no stream.
///
/// No other message may get in meanwhile. A standalone server lists the stream only once it is complete, so that the next
/// start removes what a crash leaves. In a cluster a stream needs an assignment to have replicas: see `cluster_restore`.
pub(crate) async fn unpack(restore: &Arc<Restore>, path: PathBuf) -> Result<Vec<u8>, ApiError> {
    let _turn = restore.shared.unpacking.acquire().await;
    let (account, directory) = (&restore.account, StreamDirectory::of(&restore.account));
    let config = run_blocking(true, || {
        let _reserving = restore.shared.reserving.lock();
        // Other streams may have been created while the archive arrived.
        let config = check_config(account, &restore.config)?;
        if let StreamDirectory::Catalog(account) = &directory {
            account.reserve_stream(config.clone(), "");
        }
        Ok::<_, ApiError>(config)
    })?;
    if let StreamDirectory::Meta(meta) = &directory {
        return cluster_restore::restore_stream(meta, config, path, restore).await;
    }
    let restored = account
        .restore_stream(restore.config.clone(), path, Arc::clone(restore))
        .await;
    if restored.is_err() && account.stream(&config.name).is_none() {
        account.local_configs.write().remove(&config.name);
    }
    let mut out = Vec::new();
    response::record(&mut out, "stream_create_response", &restored?);
    Ok(out)
}

/// Restores the archive in `path` into a new stream.
pub(crate) async fn restore_archive(
    target: &impl RestoreTarget,
    path: PathBuf,
    restore: &Arc<Restore>,
) -> Result<(), ApiError> {
    let (room, shared) = (restore.room().await, Arc::clone(restore));
    let opened = tokio::task::spawn_blocking(move || {
        let (key, storage) = (&shared.staging_key, shared.config.storage);
        legacy_backup::convert(&path, key, room.free).map_err(|error| error.for_client(storage))?;
        key.open(&path).map_err(errors::stream_restore)
    });
    let file = opened.await.map_err(errors::stream_restore)??;
    let (mut unpacker, mut content) = (Unpacker::new(BufReader::new(file)), Content::new(restore, room));
    loop {
        let read = tokio::task::spawn_blocking(move || {
            let messages = read_batch(&mut unpacker, &mut content);
            (unpacker, content, messages)
        });
        let messages;
        (unpacker, content, messages) = read.await.map_err(errors::stream_restore)?;
        match messages? {
            messages if messages.is_empty() => {
                return target.finish(content.rest).await;
            }
            messages => target.store_messages(messages).await?,
        }
    }
}

impl RestoreTarget for Arc<Stream> {
    async fn store_messages(&self, messages: Vec<Entry>) -> Result<(), ApiError> {
        append_messages(self, messages).await
    }

    async fn finish(&self, rest: Rest) -> Result<(), ApiError> {
        let Rest {
            last_seq,
            consumers,
            state,
        } = rest;
        wait_until_durable(self).await?;
        if !state.is_empty() {
            let state = Box::new(run_blocking(state.len() > BATCH_BYTES, || {
                read_saved_state(&state, last_seq)
            })?);
            let stored = self.ask(|reply| ArchiveRequest::RestoreState(state, reply));
            stored.await.ok_or(errors::STREAM_NOT_FOUND)?;
            wait_until_durable(self).await?;
        }
        let finished = self.ask(|reply| ArchiveRequest::FinishRestore {
            last_seq,
            consumers,
            reply,
        });
        finished.await.ok_or(errors::STREAM_NOT_FOUND)??;
        wait_until_durable(self).await?;
        self.ask(ArchiveRequest::CheckRestore)
            .await
            .ok_or(errors::STREAM_NOT_FOUND)?
    }
}

/// Waits until the stream has no entries in flight, so that all its messages are durable.
pub(crate) async fn wait_until_durable(stream: &Stream) -> Result<(), ApiError> {
    loop {
        match stream.ask(ArchiveRequest::IsSettled).await {
            Some(true) => return Ok(()),
            Some(false) => {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            None => return Err(errors::STREAM_NOT_FOUND),
        }
    }
}

pub(crate) async fn append_messages(stream: &Arc<Stream>, mut messages: Vec<Entry>) -> Result<(), ApiError> {
    while !messages.is_empty() {
        // Each sequence gap closes the current batch, so a full batch alone does not indicate a backlog.
        stream.backlog.wait().await;
        let rest = stream.ask(|reply| ArchiveRequest::Append(messages, reply));
        messages = rest.await.ok_or(errors::STREAM_NOT_FOUND)??;
        if !messages.is_empty() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
    Ok(())
}
