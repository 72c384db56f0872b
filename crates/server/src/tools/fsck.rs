//! The `fsck` command: checks or repairs a store directory, and exports its readable messages. The store crate does the
//! checking; this module adds the checks that need the catalog, and formats the report.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::io::{self, BufWriter};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use data_encoding::BASE64;
use natterjack_cluster::registry::CLUSTER_GROUP;
use natterjack_jetstream::meta::{Assignment, Change, META_GROUP, Meta};
use natterjack_jetstream_server::storage::names::{StoredNames, StreamName};
use natterjack_jetstream_server::storage::{StoreLock, misplaced};
use natterjack_jsapi::GoTime;
use natterjack_store::fsck::{self, Content, Exported, Report};
use natterjack_store::{Disk, Encryption, GroupId, OsDisk, RecordView, has_only_label, stream_folder};

/// The text of `fsck --help`.
const USAGE: &str = "\
Usage: natterjack-server fsck <store_dir> [options]

Checks every file in the store of a stopped server, and names each damaged stream. Only --repair changes the store.

Options:
        --repair           Rebuild damaged indexes and checkpoints, and quarantine unreadable files
        --export <file>    Write every readable message to a new file, one JSON object per line
        --json             Print the report as JSON
    -c, --config <file>    The server's configuration, for the key of an encrypted store
    -h, --help             Show this text

Exit status: 0 if the store is clean, 1 if damage was found, 2 if the check could not run.";

/// Exit status: no damage, or all of it was repaired.
const CLEAN: u8 = 0;
/// Exit status: damage remains.
const DAMAGED: u8 = 1;
/// Exit status: the check could not run.
const FAILED: u8 = 2;

/// Returns the help text if `args`, without the program name, ask for it.
pub(crate) fn help(args: &[String]) -> Option<&'static str> {
    let (command, rest) = args.split_first()?;
    let is_help = |arg: &String| matches!(arg.as_str(), "-h" | "--h" | "-help" | "--help");
    (command == "fsck" && rest.iter().any(is_help)).then_some(USAGE)
}

/// Returns the store's root: `dir` itself, or its `jetstream` subdirectory.
fn store_root(dir: &str) -> PathBuf {
    let dir = Path::new(dir);
    let nested = dir.join("jetstream");
    if dir.join("journal").is_dir() || !nested.is_dir() {
        dir.to_owned()
    } else {
        nested
    }
}

/// Checks the store in `dir`, after exporting its readable messages to the file `export`. Returns the text to print and
/// the exit status.
pub(crate) fn run(
    dir: &str,
    export: Option<&str>,
    repair: bool,
    json: bool,
    encryption: Option<&Encryption>,
) -> (String, ExitCode) {
    let root = store_root(dir);
    let disk: Arc<dyn Disk> = Arc::new(OsDisk);
    let Some(_lock) = StoreLock::existing(&root) else {
        let text = format!("fsck: {} is in use by a server", root.display());
        return (text, ExitCode::from(FAILED));
    };
    let exported = export.map(|path| export_messages(&disk, &root, encryption, Path::new(path)));
    let exported = match exported.transpose() {
        Ok(exported) => exported,
        Err(error) => {
            let text = format!("fsck: {}: {error}", export.unwrap_or_default());
            return (text, ExitCode::from(FAILED));
        }
    };
    let outcome = if repair {
        fsck::repair(&disk, &root, encryption)
    } else {
        fsck::check(&disk, &root, encryption)
    };
    let outcome = outcome.and_then(|mut report| {
        let scan = CatalogScan::read(&disk, &root, encryption)?;
        report
            .damage
            .extend(describe_strays(&disk, &root, encryption, &scan)?);
        let names = scan.names(&disk, &root, encryption)?;
        for line in [&mut report.damage, &mut report.repaired, &mut report.aside]
            .into_iter()
            .flatten()
        {
            *line = names.name_streams(&root, line);
        }
        report.damage.extend(scan.check_folders(&root));
        Ok(report)
    });
    match outcome {
        Ok(report) => {
            let text = if json {
                format_json(&report, exported)
            } else {
                format_text(&report, exported)
            };
            let status = if report.is_clean() { CLEAN } else { DAMAGED };
            (text, ExitCode::from(status))
        }
        Err(error) => (format!("fsck: {error}"), ExitCode::from(FAILED)),
    }
}

/// Whether a server holds the lock of the store in `root`.
pub(crate) fn is_in_use(root: &Path) -> bool {
    StoreLock::existing(root).is_none()
}

/// The streams that a store has, as read without opening it.
#[derive(Default)]
pub(crate) struct StoreContents {
    pub(crate) catalog: Meta,
    /// A description of each stream folder that the catalog does not list.
    pub(crate) strays: Vec<String>,
    /// The last checkpoint of the meta group; empty in the store of a standalone server.
    pub(crate) meta_checkpoint: Vec<u8>,
}

impl StoreContents {
    /// Whether the store is that of a cluster member.
    pub(crate) fn is_member(&self) -> bool {
        !self.meta_checkpoint.is_empty() || self.catalog.replicas().next().is_some()
    }

    /// Reads the store in `root`, which is empty if it does not exist yet.
    pub(crate) fn read(root: &Path, encryption: Option<&Encryption>) -> io::Result<Self> {
        if !root.join("journal").is_dir() {
            return Ok(Self::default());
        }
        let disk: Arc<dyn Disk> = Arc::new(OsDisk);
        let scan = CatalogScan::read(&disk, root, encryption)?;
        Ok(Self {
            strays: describe_strays(&disk, root, encryption, &scan)?,
            catalog: scan.catalog,
            meta_checkpoint: scan.meta_checkpoint,
        })
    }
}

/// Sequence range and number of one stream's messages in the journal.
struct JournaledRange {
    first: u64,
    last: u64,
    count: u64,
}

impl JournaledRange {
    /// Whether the messages start at the stream's first sequence and have no gap.
    fn is_complete(&self, stream: &Assignment) -> bool {
        self.first == stream.config.first_seq.max(1) && self.last - self.first == self.count - 1
    }
}

/// The catalog, and the journaled messages of streams without a folder.
#[derive(Default)]
struct CatalogScan {
    catalog: Meta,
    /// The last checkpoint of the meta group; empty in the store of a standalone server.
    meta_checkpoint: Vec<u8>,
    /// The streams whose deletion is in the journal.
    deleted: BTreeSet<GroupId>,
    journaled: BTreeMap<GroupId, JournaledRange>,
}

impl CatalogScan {
    fn read(disk: &Arc<dyn Disk>, root: &Path, encryption: Option<&Encryption>) -> io::Result<Self> {
        let mut scan = Self::default();
        fsck::export_groups(disk, root, encryption, &mut |item| {
            scan.add(item);
            Ok(())
        })?;
        Ok(scan)
    }

    fn names(
        &self,
        disk: &Arc<dyn Disk>,
        root: &Path,
        encryption: Option<&Encryption>,
    ) -> io::Result<StoredNames> {
        StoredNames::read(
            disk,
            root,
            encryption,
            self.catalog.clone(),
            &self.meta_checkpoint,
        )
    }

    fn add(&mut self, item: &Exported<'_>) {
        match item.content {
            Content::State(state) if item.group == META_GROUP => {
                self.catalog = Meta::decode(state).unwrap_or_default();
            }
            Content::State(state) if item.group == CLUSTER_GROUP => self.meta_checkpoint = state.to_vec(),
            Content::Command(bytes) if item.group == META_GROUP => {
                if let Some(entry) = Change::decode(bytes) {
                    if let Change::Delete(group) = &entry {
                        self.deleted.insert(*group);
                    }
                    self.catalog.apply(entry);
                }
            }
            Content::Message(record) => {
                let seq = record.seq().0;
                let journaled = self.journaled.entry(item.group).or_insert(JournaledRange {
                    first: seq,
                    last: seq,
                    count: 0,
                });
                journaled.last = seq;
                journaled.count += 1;
            }
            Content::State(_) | Content::Command(_) => {}
        }
    }

    /// Describes the cataloged streams whose folder is missing or belongs to another stream.
    fn check_folders(&self, root: &Path) -> Vec<String> {
        let mut damage = Vec::new();
        for stream in misplaced::file_streams(&self.catalog) {
            let folder = stream_folder(root, stream.group);
            let journaled = self.journaled.get(&stream.group);
            // A power failure can lose the folder of a new stream, but then the journal still has every message.
            if folder.is_dir() || journaled.is_some_and(|journaled| journaled.is_complete(stream)) {
                continue;
            }
            damage.push(format!(
                "{}: the folder of stream '{} > {}' is missing; the journal has {} of its messages, and any others are lost",
                folder.display(),
                stream.account,
                stream.config.name,
                journaled.map_or(0, |journaled| journaled.count)
            ));
        }
        for found in misplaced::find(root, &self.catalog) {
            damage.push(format!(
                "{found}; the server refuses to start, and logs what to do"
            ));
        }
        damage
    }
}

/// Describes the streams that have a folder but are not in the catalog, except for those that the next start removes.
fn describe_strays(
    disk: &Arc<dyn Disk>,
    root: &Path,
    encryption: Option<&Encryption>,
    scan: &CatalogScan,
) -> io::Result<Vec<String>> {
    let catalog = &scan.catalog;
    let strays = fsck::unnamed(disk, root, encryption, &mut |id| {
        catalog.streams().any(|a| a.group == id)
            || catalog.replicas().any(|(_, local)| local == id)
            || scan.deleted.contains(&id) && has_only_label(disk.as_ref(), &stream_folder(root, id))
    })?;
    let text = "is not in the catalog; the next start adopts it if it can, and quarantines it otherwise";
    let describe = |(path, messages): (PathBuf, u64)| {
        format!("{}: a stream of {messages} messages {text}", path.display())
    };
    Ok(strays.into_iter().map(describe).collect())
}

fn format_text(report: &Report, exported: Option<u64>) -> String {
    let mut out = String::new();
    for line in report.damage.iter().chain(&report.repaired).chain(&report.aside) {
        let _infallible = writeln!(out, "{line}");
    }
    if let Some(count) = exported {
        let _infallible = writeln!(out, "{count} messages were exported");
    }
    let _infallible = write!(
        out,
        "{} entries in the journal, {} streams, {} messages in segments, {} lost: {}",
        report.entries,
        report.streams,
        report.messages,
        report.lost,
        if report.is_clean() { "clean" } else { "damaged" }
    );
    out
}

fn format_json(report: &Report, exported: Option<u64>) -> String {
    serde_json::json!({
        "clean": report.is_clean(),
        "entries": report.entries,
        "streams": report.streams,
        "messages": report.messages,
        "lost": report.lost,
        "damage": report.damage,
        "repaired": report.repaired,
        "aside": report.aside,
        "exported": exported,
    })
    .to_string()
}

/// Writes every readable message to a new file as JSON lines. Returns the number of messages.
fn export_messages(
    disk: &Arc<dyn Disk>,
    root: &Path,
    encryption: Option<&Encryption>,
    path: &Path,
) -> io::Result<u64> {
    let names = CatalogScan::read(disk, root, encryption)?.names(disk, root, encryption)?;
    let mut out = BufWriter::new(natterjack_files::private::create_new(path)?);
    let (mut streams, mut count) = (BTreeMap::new(), 0);
    fsck::export(disk, root, encryption, &mut |item: &Exported<'_>| {
        if let Content::Message(record) = item.content {
            let name = streams
                .entry(item.group)
                .or_insert_with(|| names.find(item.group));
            count += 1;
            write_json_line(&mut out, item.group, name.as_ref(), record)?;
        }
        Ok(())
    })?;
    out.into_inner()?.sync_all()?;
    Ok(count)
}

/// Writes one message as a line of JSON. The fields are described in the store's `FORMAT.md`.
fn write_json_line(
    out: &mut dyn io::Write,
    group: GroupId,
    name: Option<&StreamName>,
    record: RecordView<'_>,
) -> io::Result<()> {
    let line = serde_json::json!({
        "account": name.map(|name| &name.account),
        "stream": name.map(|name| &name.stream),
        "group": group.0,
        "seq": record.seq().0,
        "time": GoTime(record.ts_ns()).to_string(),
        "subject": String::from_utf8_lossy(record.subject()),
        "headers": BASE64.encode(record.headers()),
        "payload": BASE64.encode(record.payload()),
    });
    writeln!(out, "{line}")
}
