//! `import`: takes the streams of a stopped nats-server into our store. Either all names are free there, or nothing is done.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use natterjack_config::options::Options;
use natterjack_jetstream::filestore::{Keys, SourcesState, StreamMeta};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use super::folder::{self, Found};
use super::{Order, Report, close, listed, messages, number, open, replicas, store_dir, title};
use crate::jetstream::moved::Part;
use crate::jetstream::{JetStream, JsAccount};

/// Blocks that are read ahead.
const AHEAD: usize = 2;

/// Runs the command.
pub(super) async fn run(order: &Order, options: Options) -> Result<Report, String> {
    let root = folder::root(&order.from);
    let found = folder::streams(&root, &options);
    if found.is_empty() {
        return Err(format!("{} has no streams of nats-server", root.display()));
    }
    let accounts: BTreeSet<String> = found.iter().map(|found| found.account.clone()).collect();
    let folders: Vec<PathBuf> = accounts.iter().map(|account| root.join(account)).collect();
    if let Some(pid) = folders.iter().find_map(|folder| folder::user(folder)) {
        return Err(format!(
            "{} is in use by process {pid}: stop it first",
            root.display()
        ));
    }
    let before: Vec<_> = folders.iter().map(|folder| folder::fingerprint(folder)).collect();
    let to = store_dir(&order.to);
    let meta = listed(&to, &options)?;
    let there = meta.streams().map(|assignment| assignment.account.clone());
    let server = open(&to, options, accounts.into_iter().chain(there).collect()).await?;
    let done = match server.jetstream() {
        Some(jetstream) => take_all(&jetstream, found).await,
        None => Err("JetStream is off".into()),
    };
    close(&server).await;
    let mut report = done?;
    let after: Vec<_> = folders.iter().map(|folder| folder::fingerprint(folder)).collect();
    if before != after {
        report.miss(
            "the files changed while they were read: stop nats-server and import again into another folder",
        );
    }
    report.say(format_args!("They are in {}", to.join("jetstream").display()));
    Ok(report)
}

/// A stream that can be taken in.
struct Ready {
    account: Arc<JsAccount>,
    title: String,
    folder: PathBuf,
    keys: Keys,
    meta: StreamMeta,
    /// Replicas it had in a cluster.
    replicas: i64,
}

fn check(jetstream: &JetStream, found: Found, report: &mut Report) -> Result<Option<Ready>, String> {
    let stream = found.folder.file_name().unwrap_or_default().to_string_lossy();
    let title = title(&found.account, &stream);
    let mut meta = match found.meta {
        Ok(meta) => meta,
        Err(why) => {
            report.say(&title);
            report.miss(format_args!("is left out: {why}"));
            return Ok(None);
        }
    };
    let account = jetstream.account(&found.account);
    let account = account.ok_or_else(|| format!("{title}: there is no such account"))?;
    let replicas = std::mem::replace(&mut meta.config.num_replicas, 1);
    meta.config = account
        .check_moved(&meta.config)
        .map_err(|error| format!("{title}: {error}"))?;
    Ok(Some(Ready {
        account,
        title,
        folder: found.folder,
        keys: found.keys,
        meta,
        replicas,
    }))
}

async fn take_all(jetstream: &JetStream, found: Vec<Found>) -> Result<Report, String> {
    let mut report = Report::default();
    let (mut ready, mut refused) = (Vec::new(), Vec::new());
    for found in found {
        match check(jetstream, found, &mut report) {
            Ok(stream) => ready.extend(stream),
            Err(why) => refused.push(why),
        }
    }
    if !refused.is_empty() {
        return Err(format!("nothing was imported\n{}", refused.join("\n")));
    }
    let (mut streams, mut messages) = (0, 0);
    for stream in ready {
        if let Some(taken) = take(stream, &mut report).await {
            streams += 1;
            messages += taken;
        }
    }
    report.say(format_args!(
        "{} of {} imported",
        number(messages, "message"),
        number(streams, "stream")
    ));
    Ok(report)
}

/// Reads the files of a stream, and hands over its messages and consumers.
fn read(
    folder: &Path,
    stream: &str,
    keys: &Keys,
    parts: &mpsc::Sender<Part>,
) -> Result<(messages::Read, usize), String> {
    let refused = |_| "it was refused".to_owned();
    let mut hand_over = |entries| parts.blocking_send(Part::Messages(entries)).map_err(refused);
    let mut read = messages::read(folder, stream, keys, &mut hand_over)?;
    let (mut consumers, damage) = folder::consumers(folder, keys);
    for (consumer, _) in &mut consumers {
        consumer.config.num_replicas = consumer.config.num_replicas.min(1);
    }
    read.damage.extend(damage);
    let number = consumers.len();
    let sources = folder::sources(folder).unwrap_or_else(|why| {
        read.damage
            .push(format!("{why}: sources go on after their last stored messages"));
        SourcesState::default()
    });
    let end = Part::End {
        last_seq: read.last_seq,
        last_ts_ns: read.last_ts_ns,
        consumers,
        sources,
    };
    parts.blocking_send(end).map_err(refused)?;
    Ok((read, number))
}

/// Takes a stream in. Gives the number of its messages.
async fn take(stream: Ready, report: &mut Report) -> Option<u64> {
    let (sender, receiver) = mpsc::channel(AHEAD);
    let (folder, name) = (stream.folder, stream.meta.config.name.clone());
    let keys = stream.keys;
    let reading = spawn_blocking(move || read(&folder, &name, &keys, &sender));
    let taken = stream.account.take_over(stream.meta, receiver).await;
    let read = reading.await.unwrap_or_else(|error| Err(error.to_string()));
    let title = stream.title;
    let (state, (read, consumers)) = match (taken, read) {
        (Ok(state), Ok(read)) => (state, read),
        (Err(error), Ok(_)) => {
            report.say(title);
            report.miss(format_args!("is left out: {error}"));
            return None;
        }
        (_, Err(why)) => {
            report.say(title);
            report.miss(format_args!("is left out: {why}"));
            return None;
        }
    };
    report.say(format_args!(
        "{title}: {}, {}",
        number(state.messages, "message"),
        number(consumers as u64, "consumer")
    ));
    if state.messages < read.messages {
        let gone = number(read.messages - state.messages, "older message");
        report.say(format_args!("  {gone} beyond the stream's limits"));
    }
    if stream.replicas > 1 {
        report.say(replicas(stream.replicas));
    }
    read.damage.iter().for_each(|line| report.miss(line));
    Some(state.messages)
}
