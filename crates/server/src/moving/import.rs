//! The `import` command: copies the streams of a stopped nats-server, or of a whole cluster, into a Natterjack store.
//! If any stream conflicts with an existing one, nothing is imported.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use natterjack_config::options::Options;
use natterjack_jetstream::filestore::{Keys, SourcesState, StreamMeta};
use natterjack_jsapi::stream::StreamConfig;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use super::copies::{self, Chosen};
use super::folder::{self, Found};
use super::{Order, Report, close, listed, messages, number, open, replicas, store_dir, title};
use crate::jetstream::moved::Part;
use crate::jetstream::{JetStream, JsAccount};
use crate::run::err;

const AHEAD: usize = 2;

pub(super) async fn run(order: &Order, options: Options) -> Result<Report, String> {
    let roots: Vec<PathBuf> = [&order.from]
        .into_iter()
        .chain(&order.more)
        .map(|dir| folder::root(dir))
        .collect();
    let (mut found, mut accounts, mut folders) = (Vec::new(), BTreeSet::new(), BTreeSet::new());
    for root in &roots {
        let streams = folder::streams(root, &options);
        // A cluster member may have no replicas, but a mistyped path must not go unnoticed.
        if streams.is_empty() && (roots.len() == 1 || !folder::is_of_cluster(root)) {
            return Err(format!("{} has no streams of nats-server", root.display()));
        }
        for stream in &streams {
            let folder = root.join(&stream.account);
            if folders.insert(folder.clone())
                && let Some(pid) = folder::user(&folder)
            {
                return Err(format!(
                    "{} is in use by process {pid}: stop it first",
                    root.display()
                ));
            }
            accounts.insert(stream.account.clone());
        }
        found.extend(streams);
    }
    let before: Vec<_> = folders.iter().map(|folder| folder::fingerprint(folder)).collect();
    let to = store_dir(&order.to);
    let meta = listed(&to, &options)?;
    let there = meta.streams().map(|assignment| assignment.account.clone());
    let server = open(&to, options, accounts.into_iter().chain(there).collect()).await?;
    let done = match server.jetstream() {
        Some(jetstream) => take_all(&jetstream, found, roots.len() > 1).await,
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

/// A validated stream that is ready to be imported.
struct Ready {
    account: Arc<JsAccount>,
    title: String,
    folder: PathBuf,
    keys: Keys,
    meta: StreamMeta,
    /// The stream's original replica count.
    replicas: i64,
    /// The stream's copies in the other stores.
    others: Vec<Found>,
}

fn check(jetstream: &JetStream, chosen: Chosen, report: &mut Report) -> Result<Option<Ready>, String> {
    let Chosen { best: found, others } = chosen;
    let title = title(&found.account, &found.name());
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
        others,
    }))
}

async fn take_all(jetstream: &JetStream, found: Vec<Found>, is_cluster: bool) -> Result<Report, String> {
    let mut report = Report::default();
    let (mut ready, mut refused) = (Vec::new(), Vec::new());
    for chosen in copies::choose(found, &mut report) {
        match check(jetstream, chosen, &mut report) {
            Ok(stream) => ready.extend(stream),
            Err(why) => refused.push(why),
        }
    }
    if !refused.is_empty() {
        return Err(format!("nothing was imported\n{}", refused.join("\n")));
    }
    let (mut streams, mut messages) = (0, 0);
    let count = ready.len();
    for (at, mut stream) in (1..).zip(ready) {
        if is_cluster {
            err(&format!("Importing {} ({at} of {count})", stream.title));
            // The cluster creates the other replicas once it runs.
            stream.meta.config.num_replicas = stream.replicas.max(1);
        }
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

/// Reads the files of a stream, and sends its messages and consumers to `items`.
fn read(
    folder: &Path,
    config: &StreamConfig,
    keys: &Keys,
    others: &[Found],
    parts: &mpsc::Sender<Part>,
) -> Result<(messages::Read, usize), String> {
    let refused = |_| "it was refused".to_owned();
    let mut hand_over = |entries| parts.blocking_send(Part::Messages(entries)).map_err(refused);
    let mut read = messages::read(folder, &config.name, keys, &mut hand_over)?;
    let (mut consumers, mut damage) = folder::consumers(folder, &config.name, keys);
    for other in others {
        let (more, more_damage) = folder::consumers(&other.folder, &config.name, keys);
        consumers.extend(more);
        damage.extend(more_damage);
    }
    copies::keep_furthest(&mut consumers);
    damage.retain(|name, _| !consumers.iter().any(|(consumer, _)| consumer.name == *name));
    let damage = damage
        .iter()
        .map(|(name, why)| format!("consumer {name} is left out: {why}"));
    for (consumer, _) in &mut consumers {
        consumer.config.num_replicas = consumer.config.num_replicas.min(config.num_replicas);
    }
    read.damage.extend(damage);
    let number = consumers.len();
    let sources = folder::sources(folder).unwrap_or_else(|why| {
        read.damage
            .push(format!("{why}: sources resume after their last stored messages"));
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

/// Imports one stream, and returns its number of messages.
async fn take(stream: Ready, report: &mut Report) -> Option<u64> {
    let (sender, receiver) = mpsc::channel(AHEAD);
    let (folder, config) = (stream.folder, stream.meta.config.clone());
    let (keys, others, kept_replicas) = (stream.keys, stream.others, config.num_replicas);
    let reading = spawn_blocking(move || read(&folder, &config, &keys, &others, &sender));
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
    if stream.replicas > kept_replicas {
        report.say(replicas(stream.replicas));
    }
    read.damage.iter().for_each(|line| report.miss(line));
    Some(state.messages)
}
