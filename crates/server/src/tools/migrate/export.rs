//! The `export` command: writes the streams of a Natterjack store in nats-server's file format. nats-server builds its
//! indexes when it starts.

use std::collections::BTreeSet;
use std::io::{self, Write as _};
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use natterjack_config::options::Options;
use natterjack_files::private;
use natterjack_formats::filestore::{BlockWriter, Checksums, Message};
use natterjack_jetstream_server::JetStream;
use natterjack_jetstream_server::migration::{StoredStream, imported};
use natterjack_jetstream_server::replicas::stored_replicas::StoredReplicas;
use natterjack_net::platform::platform;
use natterjack_text::{plural, thousands};
use tokio::task::spawn_blocking;

use super::{
    Args, MigrateError, Report, STORED_ELSEWHERE, display_name, is_same_folder, new_host, read_catalog,
    replicas_notice, start_host, store_dir,
};

/// Bounds of the block size. nats-server frees disk space in whole blocks.
const BLOCK_BYTES_MIN: usize = 32_000;
const BLOCK_BYTES_MAX: usize = 8 << 20;
/// Most sequences that are skipped within a block. nats-server lists each of them when it starts, but none between blocks.
const BLOCK_SKIP_MAX: u64 = 1 << 20;
/// Most skipped sequences that nats-server can count through. It does that at its start, from the first message of the duplicate
/// window on, and between two pending messages when one is acknowledged.
const SKIP_MAX: u64 = 1 << 28;

pub(super) async fn run(args: &Args, options: Options) -> Result<Report, MigrateError> {
    let from = store_dir(&args.from);
    let catalog = read_catalog(&from, &options)?;
    let accounts: BTreeSet<String> = catalog
        .streams()
        .map(|assignment| assignment.account.clone())
        .collect();
    let is_member = catalog.replicas().next().is_some();
    if accounts.is_empty() && !is_member {
        return Err(MigrateError::NoStreams(from, "Natterjack"));
    }
    let to = Path::new(&args.to).join("jetstream");
    if let Some(pid) = platform().process_using(&to) {
        return Err(MigrateError::InUse(to, pid));
    }
    let streams = catalog.streams();
    check_no_conflict(
        &to,
        streams.map(|assignment| (&*assignment.account, &*assignment.config.name)),
    )?;
    let mut export = Export::new(&to);
    if is_member {
        Box::pin(export.write_replicas(&from, options.clone())).await?;
    }
    if !accounts.is_empty() {
        let host = start_host(new_host(&from, options, accounts.into_iter().collect())?).await?;
        if let Some(jetstream) = host.jetstream() {
            export.write_standalone(&jetstream).await;
        }
        host.shut_down().await;
    }
    if is_same_folder(&from.join("jetstream"), &to) {
        // The store has these streams, so its server may start beside them.
        let mut written = imported::scan(&to)?;
        written.retain(|key, _| export.written.contains(key));
        imported::add(&to, written)?;
    }
    Ok(export.finish())
}

/// Fails if any of `streams`, given by account and name, exists in `to`.
fn check_no_conflict<'a>(
    to: &Path,
    mut streams: impl Iterator<Item = (&'a str, &'a str)>,
) -> Result<(), MigrateError> {
    let existing = streams.find_map(|(account, name)| {
        let folder = stream_path(to, account, name);
        folder.exists().then_some(folder)
    });
    existing.map_or(Ok(()), |folder| Err(MigrateError::Exists(folder)))
}

/// An export in progress.
struct Export<'a> {
    to: &'a Path,
    written: BTreeSet<imported::Key>,
    messages: u64,
    report: Report,
}

impl<'a> Export<'a> {
    fn new(to: &'a Path) -> Self {
        Self {
            to,
            written: BTreeSet::new(),
            messages: 0,
            report: Report::default(),
        }
    }

    /// Writes all standalone streams.
    async fn write_standalone(&mut self, jetstream: &JetStream) {
        for account in jetstream.accounts() {
            let name = account.account.name.to_string();
            for stored in account.export_streams().await {
                // A stream that was being imported into a cluster when the server stopped has been written as a replica
                // already.
                if !stream_path(self.to, &name, &stored.meta.config.name).exists() {
                    self.write(&name, stored, "").await;
                }
            }
        }
        for (account, name, cause) in jetstream.offline_streams() {
            self.report.line(format_args!("Stream '{account} > {name}'"));
            self.report.damage(format_args!(
                "may be incomplete, or have deleted messages, because it {cause}"
            ));
        }
    }

    /// Writes the replicas in a cluster member's store, and reports what only other members may have.
    async fn write_replicas(&mut self, from: &Path, options: Options) -> Result<(), MigrateError> {
        let host = new_host(from, options, Vec::new())?;
        let jetstream = spawn_blocking(move || JetStream::open(host)).await;
        let jetstream = jetstream
            .map_err(MigrateError::jetstream)?
            .map_err(MigrateError::jetstream)?;
        let reader = Arc::clone(&jetstream);
        let found = spawn_blocking(move || reader.read_replicas()).await;
        let result = match found.map_err(io::Error::other).flatten() {
            Ok(found) => self.write_found(found).await,
            Err(error) => Err(error.into()),
        };
        jetstream.shut_down().await;
        result
    }

    async fn write_found(&mut self, found: StoredReplicas) -> Result<(), MigrateError> {
        let streams = found.local.iter();
        check_no_conflict(
            self.to,
            streams.map(|replica| (&*replica.account, &*replica.stream.meta.config.name)),
        )?;
        let has_others = found.local.iter().any(|replica| replica.servers > 1);
        for mut replica in found.local {
            let config = &mut replica.stream.meta.config;
            let original_replicas = std::mem::replace(&mut config.num_replicas, 1);
            for (consumer, _) in &mut replica.stream.consumers {
                consumer.config.num_replicas = consumer.config.num_replicas.min(1);
            }
            let last = format!(", last sequence {}", replica.stream.state.last_seq);
            if !self.write(&replica.account, replica.stream, &last).await {
                continue;
            }
            if original_replicas > 1 {
                self.report.line(replicas_notice(original_replicas));
            }
            if replica.uncommitted > 0 {
                let uncommitted = plural(thousands(replica.uncommitted), "message");
                self.report.line(format_args!(
                    "  the last {uncommitted} may never have been acknowledged"
                ));
            }
            if let Some(gap) = replica.gap {
                self.report
                    .damage(format_args!("lacks messages that other servers may have: {gap}"));
            }
        }
        for why in found.unreadable {
            self.report.left_out("A replica", why);
        }
        for (account, name) in found.remote {
            self.report
                .left_out(&display_name(&account, &name), STORED_ELSEWHERE);
        }
        if has_others {
            self.report.line(
                "Other servers of the cluster may have later messages: take each stream from the store with its highest last sequence",
            );
        }
        Ok(())
    }

    /// Writes a stream, and a report line that ends in `suffix`. Returns `false` if the stream was skipped.
    async fn write(&mut self, account: &str, stored: StoredStream, suffix: &str) -> bool {
        let folder = stream_path(self.to, account, &stored.meta.config.name);
        let title = display_name(account, &stored.meta.config.name);
        let key = (account.to_owned(), stored.meta.config.name.clone());
        let consumers = stored.consumers.len() as u64;
        let written = spawn_blocking(move || write(&folder, &stored)).await;
        let written = match written.map_err(io::Error::other).flatten() {
            Ok(written) => written,
            Err(error) => {
                self.report.left_out(&title, error);
                return false;
            }
        };
        self.written.insert(key);
        self.messages += written.messages;
        let (message_count, consumers) = (
            plural(thousands(written.messages), "message"),
            plural(thousands(consumers), "consumer"),
        );
        self.report
            .line(format_args!("{title}: {message_count}, {consumers}{suffix}"));
        written.damage.iter().for_each(|line| self.report.damage(line));
        true
    }

    fn finish(self) -> Report {
        let (messages, streams) = (
            plural(thousands(self.messages), "message"),
            plural(thousands(self.written.len() as u64), "stream"),
        );
        self.report.line(format_args!("{messages} of {streams} exported"));
        self.report
            .line(format_args!("They are in {}", self.to.display()));
        self.report
    }
}

fn stream_path(root: &Path, account: &str, stream: &str) -> std::path::PathBuf {
    root.join(account).join("streams").join(stream)
}

/// The result of writing one stream.
#[derive(Debug, Default)]
struct WriteSummary {
    messages: u64,
    damage: Vec<String>,
    /// Sequence of the last message.
    last: Option<u64>,
    /// Sequence of the last message that more than [`SKIP_MAX`] skipped sequences follow.
    before_gap: Option<u64>,
}

impl WriteSummary {
    /// Notes that the next record has the sequence `seq`.
    fn skip_to(&mut self, seq: u64) {
        let before_gap = self.last.filter(|last| seq.saturating_sub(*last) > SKIP_MAX);
        self.before_gap = self.before_gap.max(before_gap);
    }

    fn add(&mut self, message: &Message<'_>) {
        self.skip_to(message.seq);
        self.messages += 1;
        self.last = Some(message.seq);
    }
}

fn write_file(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = private::create_new(path)?;
    file.write_all(content)?;
    file.sync_all()
}

fn write_meta(folder: &Path, sums: &Checksums, content: &[u8]) -> io::Result<()> {
    write_file(&folder.join("meta.sum"), sums.written(content).as_bytes())?;
    write_file(&folder.join("meta.inf"), content)
}

fn offloaded(seq: u64) -> io::Error {
    io::Error::other(format!(
        "message {seq} is offloaded to the stream's tier, which an export cannot read; back the stream up from a running server instead"
    ))
}

/// Writes a stream. The config comes last, since nats-server ignores a stream directory without it.
fn write(folder: &Path, stored: &StoredStream) -> io::Result<WriteSummary> {
    // The oldest messages are offloaded first, so this fails before anything is written.
    let first = stored.snapshot.state().first_seq;
    let probed = stored
        .snapshot
        .try_scan(first, &mut |_, _| ControlFlow::Break(()));
    probed.map_err(|cold| offloaded(cold.seq.0))?;
    private::create_dir_all(folder.join("msgs"))?;
    private::create_dir_all(folder.join("obs"))?;
    let mut written = write_messages(folder, stored)?;
    if let Some(seq) = written.before_gap {
        written.damage.push(format!(
            "is complete, but has a gap after message {seq}, on which nats-server hangs: purge the messages up to that one, and export again"
        ));
    }
    let stream = &stored.meta.config.name;
    for (meta, state) in stored
        .consumers
        .iter()
        .filter(|(meta, _)| !meta.config.mem_storage)
    {
        let folder = folder.join("obs").join(&meta.name);
        private::create_dir(&folder)?;
        write_file(&folder.join("o.dat"), &state.write())?;
        write_meta(
            &folder,
            &Checksums::of_consumer(stream, &meta.name),
            &meta.write(),
        )?;
    }
    if let Some(sources) = &stored.sources {
        write_file(&folder.join("sources.db"), &sources.write())?;
    }
    write_meta(folder, &Checksums::of_stream(stream), &stored.meta.write())?;
    Ok(written)
}

/// Writes the message blocks of a stream.
struct Blocks<'a> {
    folder: &'a Path,
    stream: &'a str,
    number: u32,
    block: BlockWriter,
    size: usize,
    /// Sequence of the last record.
    last: u64,
}

impl Blocks<'_> {
    fn end_block(&mut self) -> io::Result<()> {
        let next = BlockWriter::new(self.stream, self.number + 1);
        let block = std::mem::replace(&mut self.block, next);
        if !block.is_empty() {
            let path = self.folder.join("msgs").join(format!("{}.blk", self.number));
            write_file(&path, &block.finish())?;
            self.number += 1;
        } else {
            self.block = block;
        }
        Ok(())
    }

    /// Begins a new block unless the current one can take a record of `bytes` with the sequence `seq`.
    fn make_room(&mut self, seq: u64, bytes: usize) -> io::Result<()> {
        if self.block.len() + bytes > self.size || seq.saturating_sub(self.last) > BLOCK_SKIP_MAX {
            self.end_block()?;
        }
        self.last = seq;
        Ok(())
    }

    /// Adds a message. Returns `false` if it is too large for nats-server's format.
    fn add(&mut self, message: &Message<'_>) -> io::Result<bool> {
        let bytes = message.subject.len() + message.headers.len() + message.payload.len();
        self.make_room(message.seq, bytes)?;
        Ok(self.block.add(message))
    }
}

fn write_messages(folder: &Path, stored: &StoredStream) -> io::Result<WriteSummary> {
    let stream = stored.meta.config.name.as_str();
    let size = usize::try_from(stored.meta.config.max_bytes / 4).unwrap_or(0);
    let mut blocks = Blocks {
        folder,
        stream,
        number: 1,
        last: 0,
        block: BlockWriter::new(stream, 1),
        size: if size == 0 {
            BLOCK_BYTES_MAX
        } else {
            size.clamp(BLOCK_BYTES_MIN, BLOCK_BYTES_MAX)
        },
    };
    let mut written = WriteSummary::default();
    let mut result = Ok(());
    stored
        .snapshot
        .try_scan(stored.snapshot.state().first_seq, &mut |seq, found| {
            let Ok(scanned) = found else {
                written
                    .damage
                    .push(format!("message {} is damaged and left out", seq.0));
                return ControlFlow::Continue(());
            };
            let record = scanned.record();
            let message = Message {
                seq: seq.0,
                ts_ns: record.ts_ns(),
                subject: record.subject(),
                headers: record.headers(),
                payload: record.payload(),
            };
            match blocks.add(&message) {
                Ok(true) => written.add(&message),
                Ok(false) => {
                    let line = format!("message {} is too large for nats-server, and left out", seq.0);
                    written.damage.push(line);
                }
                Err(error) => {
                    result = Err(error);
                    return ControlFlow::Break(());
                }
            }
            ControlFlow::Continue(())
        })
        .map_err(|cold| offloaded(cold.seq.0))?;
    result?;
    if stored.state.last_seq > written.last.unwrap_or(0) {
        written.skip_to(stored.state.last_seq);
        // An empty stream that starts at a later sequence has no last timestamp, which nats-server stores as 0.
        let ts_ns = stored.state.last_ts.0.max(0);
        blocks.make_room(stored.state.last_seq, 0)?;
        blocks.block.add_erased(stored.state.last_seq, ts_ns);
    }
    blocks.end_block()?;
    Ok(written)
}
