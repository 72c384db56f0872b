//! The `import` command: copies the streams of a stopped nats-server, or of a whole cluster, into a Natterjack store.
//! If any stream conflicts with an existing one, nothing is imported.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use natterjack_config::options::Options;
use natterjack_jetstream::filestore::{Keys, SourcesState, StreamMeta};
use natterjack_jetstream_server::migration::nats_store::{self, StreamDir};
use natterjack_jetstream_server::migration::{ImportItem, admit_consumers, messages};
use natterjack_jetstream_server::{JetStream, JsAccount};
use natterjack_jsapi::stream::StreamConfig;
use natterjack_net::platform::platform;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use super::copies::{self, Chosen};
use super::{
    Args, MigrateError, Report, display_name, plural, read_catalog, replicas_notice, start_host, store_dir,
};
use crate::command_line::print_stderr;

const READ_AHEAD_BLOCKS: usize = 2;
/// Why the reading of a stream ends when the store has refused it. The store's error is reported instead.
const REFUSED: &str = "it was refused";

pub(super) async fn run(args: &Args, options: Options) -> Result<Report, MigrateError> {
    let roots: Vec<PathBuf> = [&args.from]
        .into_iter()
        .chain(&args.more_sources)
        .map(|dir| nats_store::root(dir))
        .collect();
    let (mut found, mut accounts, mut folders) = (Vec::new(), BTreeSet::new(), BTreeSet::new());
    for root in &roots {
        let streams = nats_store::streams(root, &options);
        // A cluster member may have no replicas, but a mistyped path must not go unnoticed.
        if streams.is_empty() && (roots.len() == 1 || !nats_store::is_clustered(root)) {
            return Err(MigrateError::NoStreams(root.clone(), "nats-server"));
        }
        for stream in &streams {
            let folder = root.join(&stream.account);
            if folders.insert(folder.clone())
                && let Some(pid) = platform().process_using(&folder)
            {
                return Err(MigrateError::InUse(root.clone(), pid));
            }
            accounts.insert(stream.account.clone());
        }
        found.extend(streams);
    }
    let before: Vec<_> = folders
        .iter()
        .map(|folder| nats_store::fingerprint(folder))
        .collect();
    let to = store_dir(&args.to);
    let catalog = read_catalog(&to, &options)?;
    let existing = catalog.streams().map(|assignment| assignment.account.clone());
    let host = start_host(&to, options, accounts.into_iter().chain(existing).collect()).await?;
    let result = match host.jetstream() {
        Some(jetstream) => import_all(&jetstream, found, roots.len() > 1).await,
        None => Err(MigrateError::jetstream("JetStream is off")),
    };
    host.shut_down().await;
    let mut report = result?;
    let after: Vec<_> = folders
        .iter()
        .map(|folder| nats_store::fingerprint(folder))
        .collect();
    if before != after {
        report.damage(
            "the files changed while they were read: stop nats-server and import again into another folder",
        );
    }
    report.line(format_args!("They are in {}", to.join("jetstream").display()));
    Ok(report)
}

/// A validated stream that is ready to be imported.
struct ImportPlan {
    account: Arc<JsAccount>,
    title: String,
    folder: PathBuf,
    keys: Keys,
    meta: StreamMeta,
    /// The stream's original replica count.
    replicas: i64,
    /// The stream's copies in the other stores.
    others: Vec<StreamDir>,
}

fn plan_import(
    jetstream: &JetStream,
    chosen: Chosen,
    report: &mut Report,
) -> Result<Option<ImportPlan>, String> {
    let Chosen { best: found, others } = chosen;
    let title = display_name(&found.account, &found.name());
    let mut meta = match found.meta {
        Ok(meta) => meta,
        Err(why) => {
            report.line(&title);
            report.damage(format_args!("is left out: {why}"));
            return Ok(None);
        }
    };
    let account = jetstream.account(&found.account);
    let account = account.ok_or_else(|| format!("{title}: there is no such account"))?;
    let replicas = std::mem::replace(&mut meta.config.num_replicas, 1);
    meta.config = account
        .check_import(&meta.config)
        .map_err(|error| format!("{title}: {error}"))?;
    Ok(Some(ImportPlan {
        account,
        title,
        folder: found.folder,
        keys: found.keys,
        meta,
        replicas,
        others,
    }))
}

async fn import_all(
    jetstream: &JetStream,
    found: Vec<StreamDir>,
    is_cluster: bool,
) -> Result<Report, MigrateError> {
    let mut report = Report::default();
    let (mut plans, mut refused) = (Vec::new(), Vec::new());
    for chosen in copies::choose(found, &mut report) {
        match plan_import(jetstream, chosen, &mut report) {
            Ok(stream) => plans.extend(stream),
            Err(why) => refused.push(why),
        }
    }
    if !refused.is_empty() {
        return Err(MigrateError::Refused(refused));
    }
    let (mut streams, mut messages) = (0, 0);
    let count = plans.len();
    for (at, mut stream) in (1..).zip(plans) {
        if is_cluster {
            print_stderr(&format!("Importing {} ({at} of {count})", stream.title));
            // The cluster creates the other replicas once it runs.
            stream.meta.config.num_replicas = stream.replicas.max(1);
        }
        if let Some(imported) = import_stream(stream, &mut report).await {
            streams += 1;
            messages += imported;
        }
    }
    report.line(format_args!(
        "{} of {} imported",
        plural(messages, "message"),
        plural(streams, "stream")
    ));
    Ok(report)
}

/// Reads the files of a stream, and sends its messages and consumers to `items`.
fn read_stream(
    folder: &Path,
    config: &StreamConfig,
    keys: &Keys,
    others: &[StreamDir],
    items: &mpsc::Sender<ImportItem>,
) -> Result<(messages::ReadSummary, usize), String> {
    let refused = |_| std::io::Error::other(REFUSED);
    let mut send = |entries| {
        items
            .blocking_send(ImportItem::Messages(entries))
            .map_err(refused)
    };
    let mut read =
        messages::read(folder, &config.name, keys, &mut send).map_err(|error| error.to_string())?;
    let (mut consumers, mut damage) = nats_store::consumers(folder, &config.name, keys);
    for other in others {
        let (more, more_damage) = nats_store::consumers(&other.folder, &config.name, keys);
        consumers.extend(more);
        damage.extend(more_damage);
    }
    copies::keep_most_advanced(&mut consumers);
    damage.retain(|name, _| !consumers.iter().any(|(consumer, _)| consumer.name == *name));
    let damage = damage
        .iter()
        .map(|(name, why)| format!("consumer {name} is left out: {why}"));
    read.damage.extend(damage);
    for (name, why) in admit_consumers(config, &mut consumers) {
        read.damage.push(format!("consumer {name:?} is left out: {why}"));
    }
    let consumer_count = consumers.len();
    let sources = nats_store::sources(folder).unwrap_or_else(|why| {
        read.damage
            .push(format!("{why}: sources resume after their last stored messages"));
        SourcesState::default()
    });
    let end = ImportItem::End {
        last_seq: read.last_seq,
        last_ts_ns: read.last_ts_ns,
        consumers,
        sources,
    };
    items
        .blocking_send(end)
        .map_err(|error| refused(error).to_string())?;
    Ok((read, consumer_count))
}

/// Imports one stream, and returns its number of messages.
async fn import_stream(stream: ImportPlan, report: &mut Report) -> Option<u64> {
    let (sender, receiver) = mpsc::channel(READ_AHEAD_BLOCKS);
    let (folder, config) = (stream.folder, stream.meta.config.clone());
    let (keys, others, kept_replicas) = (stream.keys, stream.others, config.num_replicas);
    let reading = spawn_blocking(move || read_stream(&folder, &config, &keys, &others, &sender));
    let imported = stream.account.import_stream(stream.meta, receiver).await;
    let read = reading.await.unwrap_or_else(|error| Err(error.to_string()));
    let title = stream.title;
    let (state, (read, consumers)) = match (imported, read) {
        (Ok(state), Ok(read)) => (state, read),
        (imported, read) => {
            let unreadable = read.err().filter(|why| why != REFUSED);
            let why = unreadable.or_else(|| imported.err().map(|error| error.to_string()));
            report.line(title);
            report.damage(format_args!("is left out: {}", why.as_deref().unwrap_or(REFUSED)));
            return None;
        }
    };
    report.line(format_args!(
        "{title}: {}, {}",
        plural(state.messages, "message"),
        plural(consumers as u64, "consumer")
    ));
    if state.messages < read.messages {
        let dropped = plural(read.messages - state.messages, "older message");
        report.line(format_args!("  {dropped} beyond the stream's limits"));
    }
    if stream.replicas > kept_replicas {
        report.line(replicas_notice(stream.replicas));
    }
    read.damage.iter().for_each(|line| report.damage(line));
    Some(state.messages)
}
