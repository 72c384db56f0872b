//! JetStream's side of the `import` and `export` commands: fills and reads streams while all of them are suspended. The
//! commands read and write nats-server's files.

mod error;
pub mod imported;
pub mod messages;
pub mod nats_store;
pub mod raft_state;
pub mod unfinished;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use natterjack_formats::archive::Entry;
use natterjack_formats::filestore::{ConsumerMeta, ConsumerState, SourcesState, StreamMeta};
use natterjack_jetstream::Environment;
use natterjack_jetstream::meta::Change;
use natterjack_jetstream::restore::ConsumerAdmission;
use natterjack_jetstream::stream::{Context, check_restore};
use natterjack_jsapi::stream::{StreamConfig, StreamState};
use natterjack_jsapi::{ApiError, errors};
use natterjack_store::{Seq, Snapshot};
use natterjack_stream_task::Ending;
use tokio::sync::mpsc;

use super::account::JsAccount;
use super::stream::Stream;
use crate::backup::restore::{append_messages, wait_until_durable};
use crate::storage::{StorageError, strays};
use crate::stream::requests::{ArchiveRequest, Query};
use crate::stream::subscriptions;
use crate::stream::task::Control;
pub use error::NatsStoreError;

/// Messages that are passed to the stream's task at a time.
const BATCH_MESSAGES: usize = 256;
/// Interval of the checks whether a checkpoint is durable.
const CHECKPOINT_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum number of those checks, which take five minutes in total.
const CHECKPOINT_POLLS_MAX: u32 = 30_000;

/// The items that a stream is imported from, in order.
pub enum ImportItem {
    Messages(Vec<Entry>),
    /// The remaining state, which follows the last message.
    End {
        /// The stream's last sequence.
        last_seq: u64,
        /// Timestamp of the last message, nanoseconds since 1970.
        last_ts_ns: i64,
        consumers: Vec<(ConsumerMeta, ConsumerState)>,
        /// Positions in the stream's sources.
        sources: SourcesState,
    },
}

/// A snapshot of a stored stream, for export.
pub struct StoredStream {
    pub meta: StreamMeta,
    pub state: StreamState,
    pub snapshot: Snapshot,
    pub consumers: Vec<(ConsumerMeta, ConsumerState)>,
    /// Positions in the stream's sources, if it has any.
    pub sources: Option<SourcesState>,
}

/// Removes the `consumers` that could not be created on `stream`, and returns their names with the reasons. Their
/// number is not limited, since they exist already.
pub fn admit_consumers(
    stream: &StreamConfig,
    consumers: &mut Vec<(ConsumerMeta, ConsumerState)>,
) -> Vec<(String, ApiError)> {
    let mut environment = Environment::new("");
    environment.limits.default_max_consumers = 0;
    // Limits that were lowered later do not apply to existing consumers.
    let stream = StreamConfig {
        max_consumers: -1,
        ..stream.clone()
    };
    let (mut admission, mut refused) = (ConsumerAdmission::new(environment, stream), Vec::new());
    consumers.retain_mut(|(meta, state)| {
        let admitted = admission.admit_files(meta, state);
        admitted
            .map_err(|why| refused.push((meta.name.clone(), why)))
            .is_ok()
    });
    refused
}

/// Whether the stream's limits may have removed messages during the import.
fn has_limits(config: &StreamConfig) -> bool {
    let limits = [config.max_msgs, config.max_bytes, config.max_msgs_per_subject];
    limits.iter().any(|limit| *limit > 0) || config.max_age.as_u64() > 0 || config.allow_msg_ttl
}

/// Imports a stream's positions in its sources, and waits for a checkpoint. That lets a cluster
/// read this copy's last sequence.
async fn import_sources(stream: &Arc<Stream>, sources: SourcesState) -> Result<(), ApiError> {
    let imported = stream.ask(|reply| ArchiveRequest::ImportSources(sources, reply));
    imported.await.ok_or(errors::STREAM_NOT_FOUND)?;
    checkpoint(stream).await
}

/// Waits until the stream's folder has all of it, without the journal.
async fn checkpoint(stream: &Arc<Stream>) -> Result<(), ApiError> {
    wait_until_durable(stream).await?;
    let applied_index = stream.ask(ArchiveRequest::AppliedIndex).await;
    let applied_index = applied_index.ok_or(errors::STREAM_NOT_FOUND)?;
    for _ in 0..CHECKPOINT_POLLS_MAX {
        let is_saved = stream.ask(|reply| ArchiveRequest::Checkpoint(applied_index, reply));
        if is_saved.await.ok_or(errors::STREAM_NOT_FOUND)? {
            return Ok(());
        }
        tokio::time::sleep(CHECKPOINT_POLL_INTERVAL).await;
    }
    Err(errors::stream_restore("its checkpoint cannot be written"))
}

async fn import_items(stream: Arc<Stream>, mut items: mpsc::Receiver<ImportItem>) -> Result<(), ApiError> {
    let mut count = 0;
    while let Some(item) = items.recv().await {
        match item {
            ImportItem::Messages(mut messages) => {
                count += messages.len() as u64;
                while !messages.is_empty() {
                    let rest = messages.split_off(BATCH_MESSAGES.min(messages.len()));
                    append_messages(&stream, messages).await?;
                    messages = rest;
                }
            }
            ImportItem::End {
                last_seq,
                last_ts_ns,
                consumers,
                sources,
            } => {
                if last_seq > Seq::LIMIT.0 {
                    return Err(errors::stream_restore("its last sequence is out of range"));
                }
                let imported = stream.ask(|reply| ArchiveRequest::FinishImport {
                    last_seq,
                    last_ts_ns,
                    consumers,
                    reply,
                });
                imported.await.ok_or(errors::STREAM_NOT_FOUND)?;
                wait_until_durable(&stream).await?;
                let state = stream.ask(Query::State).await;
                let state = state.ok_or(errors::STREAM_NOT_FOUND)?;
                let is_incomplete = state.messages < count && !has_limits(&stream.config());
                if state.last_seq != last_seq || is_incomplete {
                    return Err(errors::stream_restore(
                        "the store did not accept all messages: is its disk full?",
                    ));
                }
                return import_sources(&stream, sources).await;
            }
        }
    }
    Err(errors::stream_restore("its files cannot be read"))
}

impl JsAccount {
    /// Validates the config of a stream to import.
    pub fn check_import(&self, config: &StreamConfig) -> Result<StreamConfig, ApiError> {
        let configs = self.configs();
        // JetStream is disabled for the account, so its own context would hide the existing streams and allow no new
        // ones.
        let context = Context {
            environment: &Environment::new(&self.account.name),
            streams: &*configs.index,
            pedantic: false,
        };
        check_restore(&config.name, config, &context, |_| Ok(()))
    }

    /// Creates a stream from `items`, and returns its state.
    pub async fn import_stream(
        &self,
        meta: StreamMeta,
        items: mpsc::Receiver<ImportItem>,
    ) -> Result<StreamState, ApiError> {
        let fill = Box::new(|stream| import_items(stream, items).boxed());
        let stream = self.create_filled_stream(meta.config, meta.created, fill).await?;
        self.add_stream(Arc::clone(&stream));
        let info = stream.ask(Query::Info).await;
        info.map(|info| info.state).ok_or(errors::STREAM_NOT_FOUND)
    }

    /// Deletes the stream `name` of an interrupted import, if it exists.
    pub async fn delete_imported(&self, name: &str) -> Result<(), StorageError> {
        let stream = self.streams.read().get(name).cloned();
        match stream {
            Some(stream) => self.delete_stream(&stream).await,
            None => Ok(()),
        }
    }

    /// The streams whose name or subjects one with `config` would need.
    pub fn streams_in_the_way_of(&self, config: &StreamConfig) -> Vec<Arc<Stream>> {
        let mut streams = self.all_streams();
        streams.retain(|other| strays::conflict(config, &other.config()).is_some());
        streams
    }

    /// Quarantines a stream, and returns its new folder unless it was empty.
    pub async fn set_aside(&self, stream: &Arc<Stream>) -> Result<Option<PathBuf>, StorageError> {
        let saved = checkpoint(stream).await;
        saved.map_err(|error| std::io::Error::other(error.to_string()))?;
        subscriptions::unsubscribe_all(stream, &self.account);
        self.streams.write().remove(&stream.name);
        self.local_configs.write().remove(&stream.name);
        drop(stream.ask(|reply| Control::End(Ending::Stopped, reply)).await);
        let (store, group) = (self.jetstream.store.clone(), stream.group);
        let quarantine = move || {
            store.flush();
            store.quarantine(&store.stray(group)?, "an import has replaced it")
        };
        // The folder goes first, or a start after a crash would adopt it.
        let folder = tokio::task::spawn_blocking(quarantine).await??;
        self.jetstream.update_catalog(Change::Delete(group)).await?;
        Ok(folder)
    }

    /// Takes a snapshot of each of the account's streams, sorted by name.
    pub async fn export_streams(&self) -> Vec<StoredStream> {
        let mut all = Vec::new();
        for stream in self.all_streams() {
            all.extend(stream.ask(ArchiveRequest::Export).await);
        }
        all
    }
}
