//! The `fsck` command: checks or repairs a store directory, and exports its readable messages. The store crate does the
//! checking; this module adds the checks that need the catalog, and formats the report.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, BufWriter};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use data_encoding::BASE64;
use natterjack_jetstream::meta::{Assignment, LocalEntry, META_GROUP, Meta};
use natterjack_jsapi::GoTime;
use natterjack_store::fsck::{self, Content, Exported, Report};
use natterjack_store::{Disk, Encryption, GroupId, OsDisk, RecordView, stream_folder};

use crate::jetstream::misplaced;

/// Exit status: no damage, or all of it was repaired.
const CLEAN: u8 = 0;
/// Exit status: damage remains.
const DAMAGED: u8 = 1;
/// Exit status: the check could not run.
const FAILED: u8 = 2;

/// Returns the store's root: `dir` itself, or its `jetstream` subdirectory.
fn store_in(dir: &str) -> PathBuf {
    let dir = Path::new(dir);
    let below = dir.join("jetstream");
    if dir.join("journal").is_dir() || !below.is_dir() {
        dir.to_owned()
    } else {
        below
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
    let root = store_in(dir);
    let disk: Arc<dyn Disk> = Arc::new(OsDisk);
    let locked = File::open(root.join("LOCK")).ok();
    if locked.as_ref().is_some_and(|file| file.try_lock().is_err()) {
        let text = format!("fsck: {} is in use by a server", root.display());
        return (text, ExitCode::from(FAILED));
    }
    let exported = export.map(|path| write_down(&disk, &root, encryption, Path::new(path)));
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
        let listing = Listing::read(&disk, &root, encryption)?;
        report
            .damage
            .extend(unnamed(&disk, &root, encryption, &listing.meta)?);
        report.damage.extend(listing.check_folders(&root));
        Ok(report)
    });
    match outcome {
        Ok(report) => {
            let text = if json {
                as_json(&report, exported)
            } else {
                as_text(&report, exported)
            };
            let status = if report.is_clean() { CLEAN } else { DAMAGED };
            (text, ExitCode::from(status))
        }
        Err(error) => (format!("fsck: {error}"), ExitCode::from(FAILED)),
    }
}

/// Whether a server holds the lock of the store in `root`.
pub(crate) fn is_in_use(root: &Path) -> bool {
    let lock = File::open(root.join("LOCK")).ok();
    lock.is_some_and(|file| file.try_lock().is_err())
}

/// Returns the catalog, and a description of each stream folder that the catalog does not list.
pub(crate) fn list(
    disk: &Arc<dyn Disk>,
    root: &Path,
    encryption: Option<&Encryption>,
) -> io::Result<(Meta, Vec<String>)> {
    let meta = Listing::read(disk, root, encryption)?.meta;
    let unnamed = unnamed(disk, root, encryption, &meta)?;
    Ok((meta, unnamed))
}

/// Sequence range and number of one stream's messages in the journal.
struct Journaled {
    first: u64,
    last: u64,
    count: u64,
}

impl Journaled {
    /// Whether the messages start at the stream's first sequence and have no gap.
    fn is_whole(&self, stream: &Assignment) -> bool {
        self.first == stream.config.first_seq.max(1) && self.last - self.first == self.count - 1
    }
}

/// The catalog, and the journaled messages of streams without a folder.
#[derive(Default)]
struct Listing {
    meta: Meta,
    journaled: BTreeMap<GroupId, Journaled>,
}

impl Listing {
    fn read(disk: &Arc<dyn Disk>, root: &Path, encryption: Option<&Encryption>) -> io::Result<Self> {
        let mut listing = Self::default();
        fsck::export_groups(disk, root, encryption, &mut |piece| {
            listing.add(piece);
            Ok(())
        })?;
        Ok(listing)
    }

    fn add(&mut self, piece: &Exported<'_>) {
        match piece.content {
            Content::State(state) if piece.group == META_GROUP => {
                self.meta = Meta::decode(state).unwrap_or_default();
            }
            Content::Command(bytes) if piece.group == META_GROUP => {
                if let Some(entry) = LocalEntry::decode(bytes) {
                    self.meta.apply_entry(entry);
                }
            }
            Content::Message(record) => {
                let seq = record.seq().0;
                let journaled = self.journaled.entry(piece.group).or_insert(Journaled {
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
        for stream in misplaced::file_streams(&self.meta) {
            let folder = stream_folder(root, stream.group);
            let journaled = self.journaled.get(&stream.group);
            // A power failure can lose the folder of a new stream, but then the journal still has every message.
            if folder.is_dir() || journaled.is_some_and(|journaled| journaled.is_whole(stream)) {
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
        for found in misplaced::find(root, &self.meta) {
            damage.push(format!(
                "{found}; the server refuses to start, and logs what to do"
            ));
        }
        damage
    }
}

/// Describes the streams that have a folder but are not in `catalog`.
fn unnamed(
    disk: &Arc<dyn Disk>,
    root: &Path,
    encryption: Option<&Encryption>,
    meta: &Meta,
) -> io::Result<Vec<String>> {
    let strays = fsck::unnamed(disk, root, encryption, &mut |id| {
        meta.streams().any(|a| a.group == id) || meta.replicas().any(|(_, local)| local == id)
    })?;
    let text =
        "is not in the catalog; the next start adopts it if it can, and quarantines it otherwise";
    let of = |(path, messages): (PathBuf, u64)| {
        format!("{}: a stream of {messages} messages {text}", path.display())
    };
    Ok(strays.into_iter().map(of).collect())
}

fn as_text(report: &Report, exported: Option<u64>) -> String {
    let mut out = String::new();
    for line in report.damage.iter().chain(&report.repaired).chain(&report.aside) {
        let _written = writeln!(out, "{line}");
    }
    if let Some(count) = exported {
        let _written = writeln!(out, "{count} messages were exported");
    }
    let _written = write!(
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

fn as_json(report: &Report, exported: Option<u64>) -> String {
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
fn write_down(
    disk: &Arc<dyn Disk>,
    root: &Path,
    encryption: Option<&Encryption>,
    path: &Path,
) -> io::Result<u64> {
    let mut out = BufWriter::new(File::create_new(path)?);
    let (mut meta, mut count) = (Meta::default(), 0);
    let mut names: BTreeMap<GroupId, Assignment> = BTreeMap::new();
    fsck::export(disk, root, encryption, &mut |piece: &Exported<'_>| {
        let is_meta = piece.group == META_GROUP;
        match piece.content {
            Content::State(state) if is_meta => meta = Meta::decode(state).unwrap_or_default(),
            Content::Command(bytes) if is_meta => {
                if let Some(entry) = LocalEntry::decode(bytes) {
                    meta.apply_entry(entry);
                }
            }
            Content::State(_) | Content::Command(_) => {}
            Content::Message(record) => {
                // The export visits the catalog before any stream, so the catalog is complete by now.
                if names.is_empty() {
                    names = meta.streams().map(|a| (a.group, a.clone())).collect();
                }
                count += 1;
                line(&mut out, piece.group, names.get(&piece.group), record)?;
            }
        }
        Ok(())
    })?;
    out.into_inner()?.sync_all()?;
    Ok(count)
}

/// Writes one message as a line of JSON. The fields are described in the store's `FORMAT.md`.
fn line(
    out: &mut dyn io::Write,
    group: GroupId,
    assignment: Option<&Assignment>,
    record: RecordView<'_>,
) -> io::Result<()> {
    let line = serde_json::json!({
        "account": assignment.map(|a| &a.account),
        "stream": assignment.map(|a| &a.config.name),
        "group": group.0,
        "seq": record.seq().0,
        "time": GoTime(record.ts_ns()).to_string(),
        "subject": String::from_utf8_lossy(record.subject()),
        "headers": BASE64.encode(record.headers()),
        "payload": BASE64.encode(record.payload()),
    });
    writeln!(out, "{line}")
}
