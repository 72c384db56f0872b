//! The `export` command: writes the streams of a Natterjack store in nats-server's file format. nats-server builds its
//! indexes when it starts.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use natterjack_config::options::Options;
use natterjack_jetstream::filestore::{BlockWriter, Message, Sums};
use tokio::task::spawn_blocking;

use super::{Order, Report, close, folder, listed, number, open, replicas, server, store_dir, title};
use crate::jetstream::JetStream;
use crate::jetstream::moved::StoredStream;
use crate::jetstream::stored_replicas::StoredReplicas;

/// Bounds of the block size. nats-server frees disk space in whole blocks.
const BLOCK_MIN: usize = 32_000;
const BLOCK_MAX: usize = 8 << 20;

pub(super) async fn run(order: &Order, options: Options) -> Result<Report, String> {
    let from = store_dir(&order.from);
    let meta = listed(&from, &options)?;
    let accounts: BTreeSet<String> = meta
        .streams()
        .map(|assignment| assignment.account.clone())
        .collect();
    let is_member = meta.replicas().next().is_some();
    if accounts.is_empty() && !is_member {
        return Err(format!("{} has no streams of Natterjack", from.display()));
    }
    let to = Path::new(&order.to).join("jetstream");
    if let Some(pid) = folder::user(&to) {
        return Err(format!(
            "{} is in use by process {pid}: stop it first",
            to.display()
        ));
    }
    let streams = meta.streams();
    check_free(
        &to,
        streams.map(|assignment| (&*assignment.account, &*assignment.config.name)),
    )?;
    let mut export = Export::new(&to);
    if is_member {
        export.write_replicas(&from, options.clone()).await?;
    }
    if !accounts.is_empty() {
        let server = open(&from, options, accounts.into_iter().collect()).await?;
        if let Some(jetstream) = server.jetstream() {
            export.write_all(&jetstream).await;
        }
        close(&server).await;
    }
    Ok(export.end())
}

/// Fails if any of `streams`, given by account and name, exists in `to`.
fn check_free<'a>(to: &Path, mut streams: impl Iterator<Item = (&'a str, &'a str)>) -> Result<(), String> {
    let taken = streams.find_map(|(account, name)| {
        let folder = place(to, account, name);
        folder.exists().then_some(folder)
    });
    taken.map_or(Ok(()), |folder| {
        Err(format!(
            "{} exists already: nothing was exported",
            folder.display()
        ))
    })
}

/// An export in progress.
struct Export<'a> {
    to: &'a Path,
    streams: u64,
    messages: u64,
    report: Report,
}

impl<'a> Export<'a> {
    fn new(to: &'a Path) -> Self {
        Self {
            to,
            streams: 0,
            messages: 0,
            report: Report::default(),
        }
    }

    /// Writes all standalone streams.
    async fn write_all(&mut self, jetstream: &JetStream) {
        for account in jetstream.accounts() {
            let name = account.account.name.to_string();
            for kept in account.kept().await {
                // A stream that was being imported into a cluster when the server stopped has been written as a replica
                // already.
                if !place(self.to, &name, &kept.meta.config.name).exists() {
                    self.write(&name, kept, "").await;
                }
            }
        }
    }

    /// Writes the replicas in a cluster member's store, and reports what only other members may have.
    async fn write_replicas(&mut self, from: &Path, options: Options) -> Result<(), String> {
        let server = server(from, options, Vec::new())?;
        let jetstream = spawn_blocking(move || JetStream::open(server)).await;
        let jetstream = jetstream.map_err(|error| error.to_string())??;
        let reader = Arc::clone(&jetstream);
        let found = spawn_blocking(move || reader.read_replicas()).await;
        let done = match found.map_err(io::Error::other).flatten() {
            Ok(found) => self.write_found(found).await,
            Err(error) => Err(error.to_string()),
        };
        jetstream.retire().await;
        done
    }

    async fn write_found(&mut self, found: StoredReplicas) -> Result<(), String> {
        let streams = found.here.iter();
        check_free(
            self.to,
            streams.map(|replica| (&*replica.account, &*replica.kept.meta.config.name)),
        )?;
        let has_others = found.here.iter().any(|replica| replica.servers > 1);
        for mut replica in found.here {
            let config = &mut replica.kept.meta.config;
            let before = std::mem::replace(&mut config.num_replicas, 1);
            for (consumer, _) in &mut replica.kept.consumers {
                consumer.config.num_replicas = consumer.config.num_replicas.min(1);
            }
            let last = format!(", last sequence {}", replica.kept.state.last_seq);
            if !self.write(&replica.account, replica.kept, &last).await {
                continue;
            }
            if before > 1 {
                self.report.say(replicas(before));
            }
            if replica.open > 0 {
                let open = number(replica.open, "message");
                self.report
                    .say(format_args!("  the last {open} may never have been acknowledged"));
            }
            if let Some(gap) = replica.gap {
                self.report
                    .miss(format_args!("lacks messages that other servers may have: {gap}"));
            }
        }
        for why in found.unreadable {
            self.report.say("A replica");
            self.report.miss(format_args!("is left out: {why}"));
        }
        for (account, name) in found.elsewhere {
            let title = title(&account, &name);
            self.report
                .say(format_args!("{title}: on other servers of the cluster only"));
        }
        if has_others {
            self.report.say(
                "Other servers of the cluster may have later messages: take each stream from the store with its highest last sequence",
            );
        }
        Ok(())
    }

    /// Writes a stream, and a report line that ends in `suffix`. Returns `false` if the stream was skipped.
    async fn write(&mut self, account: &str, kept: StoredStream, more: &str) -> bool {
        let folder = place(self.to, account, &kept.meta.config.name);
        let title = title(account, &kept.meta.config.name);
        let consumers = kept.consumers.len() as u64;
        let written = spawn_blocking(move || write(&folder, &kept)).await;
        let written = match written.map_err(io::Error::other).flatten() {
            Ok(written) => written,
            Err(error) => {
                self.report.say(title);
                self.report.miss(format_args!("is left out: {error}"));
                return false;
            }
        };
        self.streams += 1;
        self.messages += written.messages;
        let (number, consumers) = (number(written.messages, "message"), number(consumers, "consumer"));
        self.report
            .say(format_args!("{title}: {number}, {consumers}{more}"));
        written.damage.iter().for_each(|line| self.report.miss(line));
        true
    }

    fn end(mut self) -> Report {
        let (messages, streams) = (number(self.messages, "message"), number(self.streams, "stream"));
        self.report.say(format_args!("{messages} of {streams} exported"));
        self.report.say(format_args!("They are in {}", self.to.display()));
        self.report
    }
}

fn place(root: &Path, account: &str, stream: &str) -> std::path::PathBuf {
    root.join(account).join("streams").join(stream)
}

/// The result of writing one stream.
#[derive(Debug, Default)]
struct Written {
    messages: u64,
    damage: Vec<String>,
}

fn put(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = File::create_new(path)?;
    file.write_all(content)?;
    file.sync_all()
}

fn put_meta(folder: &Path, sums: &Sums, content: &[u8]) -> io::Result<()> {
    put(&folder.join("meta.sum"), sums.written(content).as_bytes())?;
    put(&folder.join("meta.inf"), content)
}

/// Writes a stream. The config comes last, since nats-server ignores a stream directory without it.
fn write(folder: &Path, kept: &StoredStream) -> io::Result<Written> {
    fs::create_dir_all(folder.join("msgs"))?;
    fs::create_dir_all(folder.join("obs"))?;
    let written = write_messages(folder, kept)?;
    let stream = &kept.meta.config.name;
    for (meta, state) in kept.consumers.iter().filter(|(meta, _)| !meta.config.mem_storage) {
        let folder = folder.join("obs").join(&meta.name);
        fs::create_dir(&folder)?;
        put(&folder.join("o.dat"), &state.write())?;
        put_meta(&folder, &Sums::of_consumer(stream, &meta.name), &meta.write())?;
    }
    if let Some(sources) = &kept.sources {
        put(&folder.join("sources.db"), &sources.write())?;
    }
    put_meta(folder, &Sums::of_stream(stream), &kept.meta.write())?;
    Ok(written)
}

/// Writes the message blocks of a stream.
struct Blocks<'a> {
    folder: &'a Path,
    stream: &'a str,
    number: u32,
    block: BlockWriter,
    size: usize,
}

impl Blocks<'_> {
    fn end_block(&mut self) -> io::Result<()> {
        let next = BlockWriter::new(self.stream, self.number + 1);
        let block = std::mem::replace(&mut self.block, next);
        if !block.is_empty() {
            let path = self.folder.join("msgs").join(format!("{}.blk", self.number));
            put(&path, &block.finish())?;
            self.number += 1;
        } else {
            self.block = block;
        }
        Ok(())
    }

    /// Adds a message. Returns `false` if it is too large for nats-server's format.
    fn add(&mut self, message: &Message<'_>) -> io::Result<bool> {
        let bytes = message.subject.len() + message.headers.len() + message.payload.len();
        if self.block.len() + bytes > self.size {
            self.end_block()?;
        }
        Ok(self.block.add(message))
    }
}

fn write_messages(folder: &Path, kept: &StoredStream) -> io::Result<Written> {
    let stream = kept.meta.config.name.as_str();
    let size = usize::try_from(kept.meta.config.max_bytes / 4).unwrap_or(0);
    let mut blocks = Blocks {
        folder,
        stream,
        number: 1,
        block: BlockWriter::new(stream, 1),
        size: if size == 0 {
            BLOCK_MAX
        } else {
            size.clamp(BLOCK_MIN, BLOCK_MAX)
        },
    };
    let mut written = Written::default();
    let (mut last, mut done) = (0, Ok(()));
    kept.snapshot
        .scan(kept.snapshot.state().first_seq, &mut |seq, found| {
            let Ok(passing) = found else {
                written
                    .damage
                    .push(format!("message {} is damaged and left out", seq.0));
                return ControlFlow::Continue(());
            };
            let record = passing.record();
            let message = Message {
                seq: seq.0,
                ts_ns: record.ts_ns(),
                subject: record.subject(),
                headers: record.headers(),
                payload: record.payload(),
            };
            match blocks.add(&message) {
                Ok(true) => (written.messages, last) = (written.messages + 1, seq.0),
                Ok(false) => {
                    let line = format!("message {} is too large for nats-server, and left out", seq.0);
                    written.damage.push(line);
                }
                Err(error) => {
                    done = Err(error);
                    return ControlFlow::Break(());
                }
            }
            ControlFlow::Continue(())
        });
    done?;
    if kept.state.last_seq > last {
        // An empty stream that starts at a later sequence has no last timestamp, which nats-server stores as 0.
        let ts_ns = kept.state.last_ts.0.max(0);
        blocks.block.add_erased(kept.state.last_seq, ts_ns);
    }
    blocks.end_block()?;
    Ok(written)
}
