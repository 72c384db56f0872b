//! Restores a stream from an archive: receives the client's chunks into a staging file, and unpacks that file into the
//! stream once it is complete. `natterjack-jetstream` defines the archive format.

use std::fs::File;
use std::io::{BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use natterjack_jetstream::Effects as _;
use natterjack_jetstream::archive::{CONSUMERS, Entry, STATE, Unpacker};
use natterjack_jsapi::stream::StreamState;
use natterjack_jsapi::{ApiError, errors, json};
use tokio::time::timeout;

use super::account::JsAccount;
use super::stream::Stream;
use crate::clock;
use crate::mailbox::{Mailbox, Pile};
use crate::moving::backup;
use crate::router::lane::Lane;
use crate::router::message::Routed;
use crate::router::sub::{Service, Sub};

/// Timeout for the next chunk.
const CHUNK_WITHIN: Duration = Duration::from_secs(5);
/// Bytes of unwritten chunks above which the sender is throttled.
const CHUNKS_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Name prefix of staging files.
const STAGED: &str = "restore-";
/// Maximum number of archive entries that are read at a time.
const TAKE_MAX: usize = 256;
/// Size at which such a batch ends.
const TAKE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Received chunks: reply subject and data.
#[derive(Debug, Default)]
pub(super) struct Chunks(Vec<(Vec<u8>, Vec<u8>)>);

impl Pile for Chunks {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[derive(Debug)]
struct Intake(Arc<Mailbox<Chunks>>);

impl Service for Intake {
    fn on_message(&self, message: &Routed<'_>, lane: &mut Lane) -> bool {
        let reply = message.reply.unwrap_or_default().to_vec();
        let chunk = (reply, message.payload().to_vec());
        let full = self
            .0
            .push(message.body.len() + 64, |chunks| chunks.0.push(chunk));
        if full {
            lane.wait_at(&self.0.gate);
        }
        true
    }
}

/// Receives the chunks of a restore.
pub(super) struct Incoming {
    /// The subject that the client sends chunks to.
    pub(super) subject: String,
    mailbox: Arc<Mailbox<Chunks>>,
    sub: Arc<Sub>,
    path: PathBuf,
}

/// Subscribes to the chunks for a restore of stream `name`.
pub(super) fn listen(account: &JsAccount, name: &str) -> Incoming {
    let id = natterjack_subject::names::nuid(&mut rand::random);
    let subject = format!("$JS.SNAPSHOT.RESTORE.{name}.{id}");
    let mailbox = Arc::new(Mailbox::new(CHUNKS_BYTES_MAX));
    let sub = Sub::service(subject.as_bytes(), Arc::new(Intake(Arc::clone(&mailbox))));
    account.account.subscribe(&sub);
    Incoming {
        subject,
        mailbox,
        sub,
        path: account.jetstream.folder.join(format!("{STAGED}{id}")),
    }
}

/// A completely received archive.
pub(super) struct Taken {
    /// The staging file.
    pub(super) path: PathBuf,
    pub(super) bytes: u64,
    /// Reply subject of the final chunk, which gets the result.
    pub(super) reply: Vec<u8>,
}

impl Incoming {
    /// Writes chunks to the staging file until the empty final chunk. Returns `None` on a timeout or an I/O error.
    pub(super) async fn take(&self, account: &JsAccount) -> Option<Taken> {
        let mut bytes = 0;
        let mut wire = account.wire();
        let mut chunks = Chunks::default();
        let mut file = File::create(&self.path).ok()?;
        loop {
            timeout(CHUNK_WITHIN, self.mailbox.arrived()).await.ok()?;
            self.mailbox.take(&mut chunks);
            for (reply, chunk) in chunks.0.drain(..) {
                self.mailbox.settle(chunk.len() + 64);
                if chunk.is_empty() {
                    file.sync_data().ok()?;
                    let path = self.path.clone();
                    return Some(Taken { path, bytes, reply });
                }
                bytes += chunk.len() as u64;
                file.write_all(&chunk).ok()?;
                if !reply.is_empty() {
                    wire.send(&reply, None, &[], &[]);
                }
            }
            wire.lane.flush();
        }
    }

    /// Unsubscribes and removes the staging file.
    pub(super) fn end(&self, account: &JsAccount) {
        account.account.unsubscribe_all(&[Arc::clone(&self.sub)]);
        self.mailbox.close();
        let _gone = std::fs::remove_file(&self.path);
    }
}

/// Removes the staging files of interrupted restores from the store's folder.
pub(super) fn remove_strays(folder: &Path) {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let is_stray = |name: &std::ffi::OsStr| name.to_str().is_some_and(|name| name.starts_with(STAGED));
    for entry in entries.filter(|entry| is_stray(&entry.file_name())) {
        // If this fails, the file only wastes space.
        let _left = std::fs::remove_file(entry.path()).or_else(|_| std::fs::remove_dir_all(entry.path()));
    }
}

/// Reads the next batch of archive entries.
fn some_entries(unpacker: &mut Unpacker<BufReader<File>>) -> Result<Vec<Entry>, ApiError> {
    let (mut entries, mut bytes) = (Vec::new(), 0);
    while entries.len() < TAKE_MAX
        && bytes < TAKE_BYTES_MAX
        && let Some(entry) = unpacker.next_entry().map_err(errors::stream_restore)?
    {
        bytes += entry.headers.len() + entry.payload.len();
        entries.push(entry);
    }
    Ok(entries)
}

/// The stream that an archive is restored into, on this server or on another.
pub(super) trait Filled: Sync {
    /// Stores messages, in order.
    fn take(&self, messages: Vec<Entry>) -> impl Future<Output = Result<(), ApiError>> + Send;

    /// Sets the stream's last sequence, stores the consumers, and waits until everything is durable.
    fn end(
        &self,
        last: u64,
        consumers: Vec<(String, Vec<u8>)>,
    ) -> impl Future<Output = Result<(), ApiError>> + Send;
}

/// Restores the archive in `path` into a new stream.
pub(super) async fn fill(stream: &impl Filled, path: PathBuf) -> Result<(), ApiError> {
    let opened = tokio::task::spawn_blocking(move || {
        backup::convert(&path).map_err(errors::stream_restore)?;
        File::open(path).map_err(errors::stream_restore)
    });
    let file = opened.await.map_err(errors::stream_restore)??;
    let mut unpacker = Unpacker::new(BufReader::new(file));
    let mut state = StreamState::default();
    let mut consumers = Vec::new();
    loop {
        let read = tokio::task::spawn_blocking(move || {
            let entries = some_entries(&mut unpacker);
            (unpacker, entries)
        });
        let (back, entries) = read.await.map_err(errors::stream_restore)?;
        unpacker = back;
        let mut messages = Vec::new();
        let entries = entries?;
        if entries.is_empty() {
            break;
        }
        for entry in entries {
            let name = String::from_utf8_lossy(&entry.name).into_owned();
            if entry.seq > 0 {
                messages.push(entry);
            } else if name == STATE {
                state = json::from_slice(&entry.payload).map_err(errors::stream_restore)?;
            } else if let Some(name) = name.strip_prefix(CONSUMERS) {
                consumers.push((name.to_owned(), entry.payload));
            }
        }
        stream.take(messages).await?;
    }
    stream.end(state.last_seq, consumers).await
}

impl Filled for Arc<Stream> {
    async fn take(&self, messages: Vec<Entry>) -> Result<(), ApiError> {
        take_messages(self, messages).await
    }

    async fn end(&self, last: u64, consumers: Vec<(String, Vec<u8>)>) -> Result<(), ApiError> {
        settled(self).await?;
        ask(self, move |task| {
            task.group.unpack_end(last, &consumers, clock::now())
        })
        .await?;
        settled(self).await
    }
}

/// Waits until the stream has no entries in flight, so that all its messages are durable.
pub(super) async fn settled(stream: &Stream) -> Result<(), ApiError> {
    loop {
        match stream.ask(|task| task.group.is_settled()).await {
            Some(true) => return Ok(()),
            Some(false) => {
                clock::pause(Duration::from_millis(2)).await;
            }
            None => return Err(errors::STREAM_NOT_FOUND),
        }
    }
}

pub(super) async fn take_messages(stream: &Arc<Stream>, mut messages: Vec<Entry>) -> Result<(), ApiError> {
    while !messages.is_empty() {
        // Each sequence gap closes the current batch, so a full batch alone does not indicate a backlog.
        stream.backlog.wait().await;
        let rest = ask(stream, move |task| {
            let mut taken = 0;
            while taken < messages.len() && !task.group.batch_is_full() {
                task.group.unpack_message(&messages[taken])?;
                taken += 1;
            }
            messages.drain(..taken);
            Ok(messages)
        });
        messages = rest.await?;
        if !messages.is_empty() {
            clock::pause(Duration::from_millis(1)).await;
        }
    }
    Ok(())
}

async fn ask<T: Send + 'static>(
    stream: &Arc<Stream>,
    call: impl FnOnce(&mut super::stream_task::StreamTask) -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    stream.ask(call).await.unwrap_or(Err(errors::STREAM_NOT_FOUND))
}
