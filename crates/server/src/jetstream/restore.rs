//! Restores streams from archives: receives the chunks into a file, and reads that once it is complete. Does not
//! interpret the archive.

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

/// Longest wait for the next chunk.
const CHUNK_WITHIN: Duration = Duration::from_secs(5);
/// Most bytes of chunks that wait to be written.
const CHUNKS_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Prefix of the files that receive archives.
const STAGED: &str = "restore-";
/// Messages restored at a time.
const TAKE_MAX: usize = 256;
/// Their size, unless a single message is larger, bytes.
const TAKE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Received chunks.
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
    /// Subject for the chunks.
    pub(super) subject: String,
    mailbox: Arc<Mailbox<Chunks>>,
    sub: Arc<Sub>,
    path: PathBuf,
}

/// Subscribes to the chunks of stream `name`.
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

/// All chunks of a restore.
pub(super) struct Taken {
    /// The file they are in.
    pub(super) path: PathBuf,
    /// Their bytes.
    pub(super) bytes: u64,
    /// Subject that gets the result.
    pub(super) reply: Vec<u8>,
}

impl Incoming {
    /// Receives chunks until the empty one.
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

    /// Stops listening and removes the file.
    pub(super) fn end(&self, account: &JsAccount) {
        account.account.unsubscribe_all(&[Arc::clone(&self.sub)]);
        self.mailbox.close();
        let _gone = std::fs::remove_file(&self.path);
    }
}

/// Removes files of interrupted restores from the store's folder.
pub(super) fn remove_strays(folder: &Path) {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let is_stray = |name: &std::ffi::OsStr| name.to_str().is_some_and(|name| name.starts_with(STAGED));
    for entry in entries.filter(|entry| is_stray(&entry.file_name())) {
        // If this fails, the file only takes space.
        let _left = std::fs::remove_file(entry.path()).or_else(|_| std::fs::remove_dir_all(entry.path()));
    }
}

/// Reads the next entries of an archive.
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

/// Receives the content of an archive.
pub(super) trait Filled: Sync {
    /// Stores messages, in order.
    fn take(&self, messages: Vec<Entry>) -> impl Future<Output = Result<(), ApiError>> + Send;

    /// Ends the restore: the last sequence was `last`. Stores the consumers, and waits until everything is durable.
    fn end(
        &self,
        last: u64,
        consumers: Vec<(String, Vec<u8>)>,
    ) -> impl Future<Output = Result<(), ApiError>> + Send;
}

/// Fills a new stream from the archive in `path`.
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

/// Waits until all messages are durable: nothing is in flight then.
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
        // Each gap closes the batch, so a full batch alone is no sign of a backlog.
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
