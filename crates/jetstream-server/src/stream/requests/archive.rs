//! Requests that read or fill a whole stream: snapshots, restores, imports and exports.

use natterjack_formats::archive::{Entry, Packer};
use natterjack_formats::filestore::{ConsumerMeta, ConsumerState, SourcesState, StreamMeta};
use natterjack_jetstream::StreamGroup;
use natterjack_jsapi::stream::StreamState;
use natterjack_jsapi::{ApiError, GoTime};
use natterjack_net::spawn::run_blocking;
use natterjack_store::LogIndex;
use natterjack_stream_task::Job;

use super::Reply;
use crate::backup::Packing;
use crate::backup::cold::PinnedPieces;
use crate::migration::StoredStream;
use crate::stream::host::ServerHost;
use crate::stream::task::StreamTask;
use crate::time;

/// A step of a snapshot, restore, import or export.
pub(crate) enum ArchiveRequest {
    /// Packs the head of an archive, and pins the messages for the rest of it.
    StartSnapshot {
        with_consumers: bool,
        reply: Reply<(Packing, StreamState)>,
    },
    /// Stores messages until the current batch is full, and replies with the others.
    Append(Vec<Entry>, Reply<Result<Vec<Entry>, ApiError>>),
    /// Stores the state that an archive has besides its messages and consumers.
    RestoreState(Box<natterjack_tier::StreamState>, Reply<()>),
    /// Replies whether the log has taken all entries of the restore.
    CheckRestore(Reply<Result<(), ApiError>>),
    /// Sets the last sequence, and stores the consumers of an archive.
    FinishRestore {
        last_seq: u64,
        consumers: Vec<(String, Vec<u8>)>,
        reply: Reply<Result<(), ApiError>>,
    },
    /// The same for the files of nats-server.
    FinishImport {
        last_seq: u64,
        last_ts_ns: i64,
        consumers: Vec<(ConsumerMeta, ConsumerState)>,
        reply: Reply<()>,
    },
    /// Stores the stream's positions in its sources.
    ImportSources(SourcesState, Reply<()>),
    /// Whether the stream has no entries in flight.
    IsSettled(Reply<bool>),
    AppliedIndex(Reply<LogIndex>),
    /// Replies whether a durable checkpoint covers this index, and starts one if not.
    Checkpoint(LogIndex, Reply<bool>),
    Export(Reply<StoredStream>),
}

impl Job<ServerHost> for ArchiveRequest {
    fn works_offline(&self, has_store: bool) -> bool {
        has_store && matches!(self, Self::StartSnapshot { .. } | Self::Export(_))
    }

    fn run(self: Box<Self>, task: &mut StreamTask) {
        let cx = &mut task.cx;
        let group = &mut cx.group;
        match *self {
            Self::StartSnapshot {
                with_consumers,
                reply,
            } => {
                let mut packer = Packer::default();
                let (state, mut snapshot) = group.pack_head(&mut packer, with_consumers, time::now());
                if let Some(pieces) = PinnedPieces::of(cx) {
                    snapshot.set_cold_source(pieces);
                }
                reply.send((Packing { packer, snapshot }, state));
            }
            Self::Append(messages, reply) => reply.send(append(group, messages)),
            Self::RestoreState(state, reply) => {
                let jetstream = cx.outbox.host.jetstream();
                let is_partial =
                    jetstream.is_some_and(|jetstream| jetstream.host.restores_partly(&cx.stream));
                group.unpack_state(*state, is_partial);
                reply.done();
            }
            Self::CheckRestore(reply) => reply.send(group.check_unpacked()),
            Self::FinishRestore {
                last_seq,
                consumers,
                reply,
            } => {
                let unpack = || group.unpack_end(last_seq, &consumers, time::now());
                reply.send(run_blocking(!consumers.is_empty(), unpack));
            }
            Self::FinishImport {
                last_seq,
                last_ts_ns,
                consumers,
                reply,
            } => {
                group.take_files(last_seq, last_ts_ns, consumers);
                reply.done();
            }
            Self::ImportSources(sources, reply) => {
                group.take_sources_state(sources);
                reply.done();
            }
            Self::IsSettled(reply) => reply.send(group.is_settled()),
            Self::AppliedIndex(reply) => reply.send(group.applied()),
            Self::Checkpoint(index, reply) => reply.send(checkpoint(group, index)),
            Self::Export(reply) => reply.send(export(group, cx.stream.created)),
        }
    }
}

fn append(group: &mut StreamGroup, mut messages: Vec<Entry>) -> Result<Vec<Entry>, ApiError> {
    let mut appended = 0;
    while appended < messages.len() && !group.batch_is_full() {
        group.unpack_message(&messages[appended])?;
        appended += 1;
    }
    messages.drain(..appended);
    Ok(messages)
}

fn checkpoint(group: &mut StreamGroup, index: LogIndex) -> bool {
    // Collect a finished checkpoint.
    let _busy = group.store().upkeep(time::now().wall_ns);
    let is_saved = group.store().checkpointed() >= index;
    if !is_saved && group.is_settled() {
        let (state, applied) = (group.checkpoint(), group.applied());
        group.store().checkpoint(applied, state.into());
    }
    is_saved
}

fn export(group: &mut StreamGroup, created: GoTime) -> StoredStream {
    let now = time::now();
    let (state, snapshot) = group.pin();
    let config = group.stream().config().clone();
    StoredStream {
        meta: StreamMeta { created, config },
        state,
        snapshot,
        consumers: group.consumers().to_files(now),
        sources: group.sources_state(),
    }
}
