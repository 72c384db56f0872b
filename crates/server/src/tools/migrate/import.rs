//! The `import` command: copies the streams of a stopped nats-server, or of a whole cluster, into a Natterjack store.
//! If any stream conflicts with an existing one, nothing is imported. Until it has ended, the store is marked as
//! [unfinished].

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use natterjack_config::options::Options;
use natterjack_jetstream::filestore::{ConsumerMeta, ConsumerState, SourcesState, StreamMeta};
use natterjack_jetstream_server::migration::nats_store::{self, StreamDir};
use natterjack_jetstream_server::migration::{ImportItem, admit_consumers, messages, unfinished};
use natterjack_jetstream_server::{JetStream, JsAccount};
use natterjack_jsapi::stream::Retention;
use natterjack_net::platform::platform;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use super::cluster::Cluster;
use super::copies::{self, Chosen};
use super::{
    Args, MigrateError, Report, display_name, new_host, plural, read_catalog, replicas_notice, start_host,
    store_dir,
};
use crate::command_line::print_stderr;

const READ_AHEAD_BLOCKS: usize = 2;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// Why the reading of a stream ends when the store has refused it. The store's error is reported instead.
const REFUSED: &str = "it was refused";

pub(super) async fn run(args: &Args, options: Options) -> Result<Report, MigrateError> {
    let roots: Vec<PathBuf> = [&args.from]
        .into_iter()
        .chain(&args.more_sources)
        .map(|dir| nats_store::root(dir))
        .collect();
    let (found, folders) = find_streams(&roots, &options)?;
    let before: Vec<_> = folders
        .iter()
        .map(|folder| nats_store::fingerprint(folder))
        .collect();
    let to = store_dir(&args.to);
    let catalog = read_catalog(&to, &options)?;
    let mut report = Report::default();
    let cluster = Cluster::read(&roots, &options, &mut report);
    let chosen = copies::choose(found, &cluster, &mut report);
    let existing = catalog.streams().map(|assignment| assignment.account.clone());
    let accounts: BTreeSet<_> = chosen
        .iter()
        .map(|chosen| chosen.best.account.clone())
        .chain(existing)
        .collect();
    let host = new_host(&to, options, accounts.into_iter().collect())?;
    host.is_import.store(true, Ordering::Relaxed);
    let host = start_host(host).await?;
    let (store, keeps_replicas) = (to.join("jetstream"), roots.len() > 1);
    let result = async {
        let jetstream = host
            .jetstream()
            .ok_or_else(|| MigrateError::jetstream("JetStream is off"))?;
        remove_interrupted(&jetstream, &store).await?;
        let plans = plan_all(&jetstream, chosen, &mut report)?;
        let names = plans
            .iter()
            .map(|plan| (plan.chosen.best.account.clone(), plan.meta.config.name.clone()));
        unfinished::mark(&store, &names.collect::<Vec<_>>())?;
        import_all(plans, &cluster, keeps_replicas, &mut report).await;
        Ok::<_, MigrateError>(())
    };
    let result = result.await;
    host.shut_down().await;
    result?;
    if report.is_unfinished {
        report.line(
            "The new store has refused a stream. No server starts on it until the import has been run again",
        );
        return Ok(report);
    }
    unfinished::unmark(&store)?;
    let after: Vec<_> = folders
        .iter()
        .map(|folder| nats_store::fingerprint(folder))
        .collect();
    if before != after {
        report.damage(
            "the files changed while they were read: stop nats-server and import again into another folder",
        );
    }
    report.line(format_args!("They are in {}", store.display()));
    Ok(report)
}

/// Returns the streams under `roots`, and the folders of their accounts.
fn find_streams(
    roots: &[PathBuf],
    options: &Options,
) -> Result<(Vec<StreamDir>, BTreeSet<PathBuf>), MigrateError> {
    let (mut found, mut folders) = (Vec::new(), BTreeSet::new());
    for root in roots {
        let streams = nats_store::streams(root, options);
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
        }
        found.extend(streams);
    }
    Ok((found, folders))
}

/// Deletes the streams of an interrupted import. No server has run on the store since.
async fn remove_interrupted(jetstream: &JetStream, store: &Path) -> Result<(), MigrateError> {
    if unfinished::is_marked(store) {
        print_stderr("Removing the streams of an interrupted import");
    }
    for (account, name) in unfinished::streams(store)? {
        if let Some(account) = jetstream.account(&account) {
            account
                .delete_imported(&name)
                .await
                .map_err(MigrateError::jetstream)?;
        }
    }
    Ok(())
}

/// A validated stream that is ready to be imported.
struct ImportPlan {
    account: Arc<JsAccount>,
    title: String,
    chosen: Chosen,
    meta: StreamMeta,
    /// The stream's original replica count.
    replicas: i64,
}

fn plan_import(
    jetstream: &JetStream,
    chosen: Chosen,
    report: &mut Report,
) -> Result<Option<ImportPlan>, String> {
    let found = &chosen.best;
    let title = display_name(&found.account, &found.name());
    let mut meta = match &found.meta {
        Ok(meta) => meta.clone(),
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
        chosen,
        meta,
        replicas,
    }))
}

fn plan_all(
    jetstream: &JetStream,
    chosen: Vec<Chosen>,
    report: &mut Report,
) -> Result<Vec<ImportPlan>, MigrateError> {
    let (mut plans, mut refused) = (Vec::new(), Vec::new());
    for chosen in chosen {
        match plan_import(jetstream, chosen, report) {
            Ok(stream) => plans.extend(stream),
            Err(why) => refused.push(why),
        }
    }
    if refused.is_empty() {
        Ok(plans)
    } else {
        Err(MigrateError::Refused(refused))
    }
}

async fn import_all(plans: Vec<ImportPlan>, cluster: &Cluster, keeps_replicas: bool, report: &mut Report) {
    let (mut streams, mut messages) = (0, 0);
    let count = plans.len();
    for (at, mut stream) in (1..).zip(plans) {
        if keeps_replicas {
            // The cluster creates the other replicas once it runs.
            stream.meta.config.num_replicas = stream.replicas.max(1);
        }
        let progress = Progress::new(format!("Importing {} ({at} of {count})", stream.title));
        if let Some(imported) = import_stream(stream, cluster, progress, report).await {
            streams += 1;
            messages += imported;
        }
    }
    report.line(format_args!(
        "{} of {} imported",
        plural(messages, "message"),
        plural(streams, "stream")
    ));
}

/// Tells how far the import of a large stream has come.
struct Progress {
    title: String,
    messages: u64,
    told: Instant,
}

impl Progress {
    fn new(title: String) -> Self {
        Self {
            title,
            messages: 0,
            told: Instant::now(),
        }
    }

    fn add(&mut self, messages: usize) {
        self.messages += messages as u64;
        if self.told.elapsed() >= PROGRESS_INTERVAL {
            self.told = Instant::now();
            print_stderr(&format!("{}: {}", self.title, plural(self.messages, "message")));
        }
    }
}

/// Reads the files of a stream, and sends its messages and `consumers` to `items`.
fn read_stream(
    copy: &StreamDir,
    consumers: Vec<(ConsumerMeta, ConsumerState)>,
    mut progress: Progress,
    items: &mpsc::Sender<ImportItem>,
) -> Result<messages::ReadSummary, String> {
    let refused = |_| std::io::Error::other(REFUSED);
    let mut send = |entries: Vec<_>| {
        progress.add(entries.len());
        items
            .blocking_send(ImportItem::Messages(entries))
            .map_err(refused)
    };
    let mut read = messages::read(&copy.folder, &copy.name(), &copy.keys, &mut send)
        .map_err(|error| error.to_string())?;
    let sources = nats_store::sources(&copy.folder).unwrap_or_else(|why| {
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
    Ok(read)
}

/// Imports one stream, and returns its number of messages.
async fn import_stream(
    stream: ImportPlan,
    cluster: &Cluster,
    progress: Progress,
    report: &mut Report,
) -> Option<u64> {
    let (sender, receiver) = mpsc::channel(READ_AHEAD_BLOCKS);
    let (kept_replicas, retention) = (stream.meta.config.num_replicas, stream.meta.config.retention);
    let (mut consumers, mut left_out) = stream.chosen.consumers(cluster);
    let refused = admit_consumers(&stream.meta.config, &mut consumers).into_iter();
    left_out.extend(refused.map(|(name, why)| (name, why.to_string())));
    let (copy, consumer_count) = (stream.chosen.best, consumers.len());
    let reading = spawn_blocking(move || read_stream(&copy, consumers, progress, &sender));
    let imported = stream.account.import_stream(stream.meta, receiver).await;
    let read = reading.await.unwrap_or_else(|error| Err(error.to_string()));
    let title = stream.title;
    let (state, read) = match (imported, read) {
        (Ok(state), Ok(read)) => (state, read),
        (imported, read) => {
            let unreadable = read.err().filter(|why| why != REFUSED);
            report.is_unfinished |= unreadable.is_none();
            let why = unreadable.or_else(|| imported.err().map(|error| error.to_string()));
            report.line(title);
            report.damage(format_args!("is left out: {}", why.as_deref().unwrap_or(REFUSED)));
            return None;
        }
    };
    report.line(format_args!(
        "{title}: {}, {}",
        plural(state.messages, "message"),
        plural(consumer_count as u64, "consumer")
    ));
    if state.messages < read.messages {
        let dropped = plural(read.messages - state.messages, "older message");
        report.line(format_args!("  {dropped} beyond the stream's limits"));
    }
    if stream.replicas > kept_replicas {
        report.line(replicas_notice(stream.replicas));
        report.line("  may lack the latest messages, since the stores of its other replicas were not given");
    }
    read.damage.iter().for_each(|line| report.damage(line));
    for (name, why) in &left_out {
        report.damage(format_args!(
            "consumer {} is left out: {why}",
            name.escape_debug()
        ));
    }
    if retention == Retention::Interest && !left_out.is_empty() {
        report.damage("a cluster removes the messages that only such consumers still need");
    }
    Some(state.messages)
}
