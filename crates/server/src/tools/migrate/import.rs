//! The `import` command: copies the streams of a stopped nats-server, or of a whole cluster, into a Natterjack store.
//! If any stream conflicts with an existing one, nothing is imported. Until it has ended, the store is marked as
//! [unfinished]. An import into the directory that it reads also keeps the list of [imported] streams.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use natterjack_config::options::Options;
use natterjack_formats::filestore::{ConsumerMeta, ConsumerState, SourcesState, StreamMeta};
use natterjack_jetstream_server::migration::imported::{self, Digests, Key};
use natterjack_jetstream_server::migration::nats_store::{self, StreamDir};
use natterjack_jetstream_server::migration::{ImportItem, admit_consumers, messages, unfinished};
use natterjack_jetstream_server::{JetStream, JsAccount, storage};
use natterjack_jsapi::errors;
use natterjack_jsapi::stream::Retention;
use natterjack_net::platform::platform;
use natterjack_text::{plural, thousands};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use super::cluster::Cluster;
use super::copies::{self, Chosen};
use super::{
    MigrateError, Output, Report, display_name, is_same_folder, new_host, read_catalog, replicas_notice,
    start_host,
};
use crate::tools::fsck::{self, StoreContents};

const SKIPPED: &str = "Nothing was imported, and a server now starts beside these files";
const MEMORY_STREAMS: &str = "Memory streams and memory consumers are not imported: a single nats-server leaves no record of them. \
    `natterjack migrate` moves them while it runs";
const READ_AHEAD_BLOCKS: usize = 2;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// Why the reading of a stream ends when the store has refused it. The store's error is reported instead.
const REFUSED: &str = "it was refused";

/// What an import does about conflicts and damage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    /// Refuses conflicts, and imports what is not damaged.
    Add,
    /// Sets the store's conflicting streams aside, or the whole store of a cluster member.
    Replace,
    /// Imports nothing, and lets a server start beside the streams.
    Skip,
    /// Leaves nothing in the store if anything would be missing.
    AllOrNothing,
}

#[derive(Debug)]
pub(super) struct Import {
    /// nats-server's storage directories.
    pub(super) roots: Vec<PathBuf>,
    /// The new `store_dir`.
    pub(super) to: PathBuf,
    pub(super) mode: Mode,
    pub(super) keeps_replicas: bool,
}

/// nats-server's streams in the directory that is imported into, before they are read.
struct InPlace {
    digests: Digests,
    pending: BTreeSet<Key>,
}

/// What the import has found in its sources.
struct Sources {
    cluster: Cluster,
    in_place: Option<InPlace>,
    /// The folders of the accounts.
    folders: BTreeSet<PathBuf>,
    fingerprints: Vec<Fingerprint>,
}

type Fingerprint = Vec<(PathBuf, u64, Option<SystemTime>)>;

fn fingerprints(accounts: &BTreeSet<PathBuf>) -> Vec<Fingerprint> {
    let of_account = |folder: &PathBuf| nats_store::fingerprint(&folder.join("streams"));
    accounts.iter().map(of_account).collect()
}

/// Runs the import, unless it is interrupted by `stopping`.
pub(super) async fn run(
    import: &Import,
    options: Options,
    mut report: Report,
    stopping: impl Future<Output = ()>,
) -> Result<Report, MigrateError> {
    let store = import.store();
    if matches!(import.mode, Mode::Skip | Mode::Replace) && !import.is_in_place() {
        return Err(MigrateError::NotInPlace);
    }
    if fsck::is_in_use(&store) {
        return Err(MigrateError::Locked(store));
    }
    // Root's files would be closed to the server.
    let owner = store.metadata().map_or(0, |found| found.uid());
    if import.mode != Mode::AllOrNothing && owner != 0 && rustix::process::geteuid().is_root() {
        return Err(MigrateError::OtherOwner(store, owner));
    }
    if import.mode == Mode::Skip && !unfinished::is_marked(&store) {
        imported::add(&store, imported::scan(&store)?)?;
        report.line(SKIPPED);
        return Ok(report);
    }
    // One member cannot replace a stream of its cluster, so the cluster begins anew.
    let replaces_store = import.mode == Mode::Replace
        && StoreContents::read(&store, storage::encryption(&options).as_ref())?.is_member();
    let (sources, chosen) = import.read_sources(&options, replaces_store, &mut report)?;
    if replaces_store {
        let aside = imported::set_store_aside(&store)?;
        report.line(format_args!(
            "This member's store is set aside in {}",
            aside.display()
        ));
    }
    let catalog = read_catalog(&import.to, &options)?;
    let existing = catalog.streams().map(|assignment| assignment.account.clone());
    let accounts = chosen.iter().map(|chosen| chosen.best.account.clone());
    let accounts: BTreeSet<_> = accounts.chain(existing).collect();
    let host = new_host(&import.to, options, accounts.into_iter().collect())?;
    host.is_import.store(true, Ordering::Relaxed);
    let written = async {
        let jetstream = start_host(Arc::clone(&host)).await?.jetstream();
        let jetstream = jetstream.ok_or_else(|| MigrateError::jetstream("JetStream is off"))?;
        tokio::select! {
            written = import.write(&jetstream, &sources, chosen, &mut report) => written,
            () = stopping => Err(MigrateError::Stopped),
        }
    };
    let written = Box::pin(written).await;
    host.shut_down().await;
    let finished = written.and_then(|()| import.finish(sources, &report));
    // A server opens the store next, in this process.
    host.release();
    host.broker.release();
    finished.map(|()| report)
}

impl Import {
    fn store(&self) -> PathBuf {
        self.to.join("jetstream")
    }

    fn is_in_place(&self) -> bool {
        self.roots.iter().any(|root| is_same_folder(root, &self.store()))
    }

    fn is_abandoned(&self, report: &Report) -> bool {
        self.mode == Mode::AllOrNothing && report.first_damage.is_some()
    }

    /// Finds the streams, and chooses the copies to import.
    fn read_sources(
        &self,
        options: &Options,
        replaces_store: bool,
        report: &mut Report,
    ) -> Result<(Sources, Vec<Chosen>), MigrateError> {
        let store = self.store();
        let in_place = if self.is_in_place() {
            let digests = imported::scan(&store)?;
            let pending = imported::pending(&store, &digests)?;
            Some(InPlace { digests, pending })
        } else {
            None
        };
        let roots = if self.mode == Mode::Skip {
            &[]
        } else {
            &self.roots[..]
        };
        let (found, folders) = find_streams(roots, options, in_place.is_some())?;
        let fingerprints = fingerprints(&folders);
        let cluster = Cluster::read(roots, options, report);
        let mut chosen = copies::choose(found, &cluster, report);
        if let Some(InPlace { pending, .. }) = &in_place {
            // The others may have been changed or deleted since their import.
            if roots.len() == 1 && !pending.is_empty() && !replaces_store {
                chosen.retain(|chosen| pending.contains(&(chosen.best.account.clone(), chosen.best.name())));
            }
            // Leaving such a stream out would list it as imported.
            for copy in chosen.iter().map(|chosen| &chosen.best) {
                if let Some(why) = copy.meta.as_ref().err().filter(|why| why.is_lack_of_access()) {
                    let name = display_name(&copy.account, &copy.name());
                    return Err(MigrateError::NoAccess(name, why.to_string()));
                }
            }
        }
        let sources = Sources {
            cluster,
            in_place,
            folders,
            fingerprints,
        };
        Ok((sources, chosen))
    }

    /// Writes the streams, and leaves the store marked.
    async fn write(
        &self,
        jetstream: &JetStream,
        sources: &Sources,
        chosen: Vec<Chosen>,
        report: &mut Report,
    ) -> Result<(), MigrateError> {
        let store = self.store();
        if unfinished::is_marked(&store) {
            report
                .output
                .progress("Removing the streams of an interrupted import");
            remove_unfinished(jetstream, &store).await?;
        }
        if self.mode == Mode::Replace {
            set_aside_conflicts(jetstream, &chosen, report).await?;
        }
        let plans = plan_all(jetstream, chosen, report)?;
        let names = plans
            .iter()
            .map(|plan| (plan.chosen.best.account.clone(), plan.meta.config.name.clone()));
        unfinished::mark(&store, &names.collect::<Vec<_>>())?;
        if !self.is_abandoned(report) {
            import_all(plans, &sources.cluster, self.keeps_replicas, report).await;
        }
        if sources.fingerprints != fingerprints(&sources.folders) {
            report.damage(match sources.in_place {
                Some(_) => "the files changed while they were read: stop nats-server and import again",
                None => "the files changed while they were read: stop nats-server and import again into another folder",
            });
        }
        if self.is_abandoned(report) {
            // This also gives nats-server its disk space back.
            report.line("The import is incomplete, and is undone");
            remove_unfinished(jetstream, &store).await?;
        }
        Ok(())
    }

    /// Removes the mark once the store is closed, unless the import must be repeated.
    fn finish(&self, sources: Sources, report: &Report) -> Result<(), MigrateError> {
        let store = self.store();
        if self.is_abandoned(report) {
            // The list, even if empty, tells the next start that the deleted streams were not the server's own.
            imported::add(&store, Digests::new())?;
            return Ok(unfinished::unmark(&store)?);
        }
        if report.is_unfinished {
            report.line("The new store has refused a stream. No server starts on it until the import has been run again");
            return Ok(());
        }
        if let Some(in_place) = sources.in_place {
            imported::add(&store, in_place.digests)?;
        }
        unfinished::unmark(&store)?;
        report.line(match self.mode {
            Mode::Skip => SKIPPED.to_owned(),
            _ => format!("They are in {}", store.display()),
        });
        if self.mode != Mode::Skip && !self.roots.iter().all(|root| nats_store::is_clustered(root)) {
            report.line(MEMORY_STREAMS);
        }
        Ok(())
    }
}

/// Returns the streams under `roots`, and the folders of their accounts.
fn find_streams(
    roots: &[PathBuf],
    options: &Options,
    is_in_place: bool,
) -> Result<(Vec<StreamDir>, BTreeSet<PathBuf>), MigrateError> {
    let (mut found, mut folders) = (Vec::new(), BTreeSet::new());
    for root in roots {
        let streams = nats_store::streams(root, options);
        // A cluster member may have no replicas, but a mistyped path must not go unnoticed.
        if streams.is_empty() && ((roots.len() == 1 && !is_in_place) || !nats_store::is_clustered(root)) {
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

/// Deletes the streams that the store's mark lists. No server has run on the store since.
async fn remove_unfinished(jetstream: &JetStream, store: &Path) -> Result<(), MigrateError> {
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

async fn set_aside_conflicts(
    jetstream: &JetStream,
    chosen: &[Chosen],
    report: &Report,
) -> Result<(), MigrateError> {
    for copy in chosen.iter().map(|chosen| &chosen.best) {
        let (Some(account), Ok(meta)) = (jetstream.account(&copy.account), &copy.meta) else {
            continue;
        };
        for stream in account.streams_in_the_way_of(&meta.config) {
            let folder = account
                .set_aside(&stream)
                .await
                .map_err(MigrateError::jetstream)?;
            let title = display_name(&copy.account, &stream.name);
            report.line(folder.map_or_else(
                || format!("The store's empty stream {title} is removed"),
                |folder| {
                    let folder = folder.display();
                    format!(
                        "The store's stream {title} is set aside in {folder}, where `fsck --export` reads it"
                    )
                },
            ));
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
            report.left_out(&title, why);
            return Ok(None);
        }
    };
    let account = jetstream.account(&found.account);
    let account = account.ok_or_else(|| format!("{title}: there is no such account"))?;
    let replicas = std::mem::replace(&mut meta.config.num_replicas, 1);
    let conflicts = [
        errors::STREAM_NAME_EXIST_RESTORE_FAILED,
        errors::STREAM_SUBJECT_OVERLAP,
    ];
    meta.config = match account.check_import(&meta.config) {
        Ok(config) => config,
        Err(error)
            if conflicts
                .iter()
                .any(|conflict| conflict.err_code == error.err_code) =>
        {
            return Err(format!("{title}: {error}"));
        }
        // Earlier versions of nats-server accept more.
        Err(error) => {
            report.left_out(
                &title,
                format_args!("{error}; change that on nats-server, and import again"),
            );
            return Ok(None);
        }
    };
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
        let progress = Progress::new(
            format!("Importing {} ({at} of {count})", stream.title),
            report.output,
        );
        if let Some(imported) = import_stream(stream, cluster, progress, report).await {
            streams += 1;
            messages += imported;
        }
    }
    report.line(format_args!(
        "{} of {} imported",
        plural(thousands(messages), "message"),
        plural(streams, "stream")
    ));
}

/// Tells how far the import of a large stream has come.
struct Progress {
    title: String,
    output: Output,
    messages: u64,
    reported_at: Instant,
}

impl Progress {
    fn new(title: String, output: Output) -> Self {
        Self {
            title,
            output,
            messages: 0,
            reported_at: Instant::now(),
        }
    }

    fn add(&mut self, messages: usize) {
        self.messages += messages as u64;
        if self.reported_at.elapsed() >= PROGRESS_INTERVAL {
            self.reported_at = Instant::now();
            self.output.progress(format_args!(
                "{}: {}",
                self.title,
                plural(thousands(self.messages), "message")
            ));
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
    if read.is_cut && read.damage.is_empty() {
        let line = format!(
            "its last file ends within a message, so any after sequence {} are lost",
            read.last_seq
        );
        read.damage.push(line);
    }
    // The consumers of a replicated stream may come from a replica that is further ahead.
    let is_replicated = copy.meta.as_ref().is_ok_and(|meta| meta.config.num_replicas > 1);
    let started = consumers
        .iter()
        .filter(|(_, state)| state.delivered.consumer > 0 && !is_replicated);
    let delivered = started.map(|(_, state)| state.delivered.stream).max();
    if let Some(seq) = delivered.filter(|seq| *seq > read.last_seq) {
        let line = format!(
            "a consumer has had message {seq}, but the files end at sequence {}",
            read.last_seq
        );
        read.damage.push(line);
        // The consumer would skip new messages with these sequences.
        read.last_seq = seq;
    }
    for (meta, _) in &consumers {
        if !is_replicated && !nats_store::has_state(&copy.folder, &meta.name) {
            let name = meta.name.escape_debug();
            read.damage
                .push(format!("consumer {name} has lost its state, and starts again"));
        }
    }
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
            report.left_out(&title, why.as_deref().unwrap_or(REFUSED));
            return None;
        }
    };
    report.line(format_args!(
        "{title}: {}, {}",
        plural(thousands(state.messages), "message"),
        plural(thousands(consumer_count as u64), "consumer")
    ));
    if state.messages < read.messages {
        let dropped = plural(thousands(read.messages - state.messages), "older message");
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
