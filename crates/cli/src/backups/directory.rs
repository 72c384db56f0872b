//! Reads and writes a backup directory: `backup.json` and the archive next to it. Archives are streamed entry by entry.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek as _, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail};
use natterjack_files::private;
use natterjack_formats::archive::{CONSUMERS, Entry, Packer, STATE, Unpacker};
use natterjack_jsapi::stream::{Storage, StreamConfig, StreamState};
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use tempfile::TempDir;

use crate::files;
use crate::session::Session;
use crate::stream::backup::{ARCHIVE, META, OLD_ARCHIVE};
use crate::typed::lenient;
use crate::view::human::plural;
use crate::view::progress::{Progress, Unit};

/// Temporary file for the entries of a new archive, until the state entry that precedes them is known.
const BODY: &str = "body";
/// Packed output is written once this many bytes are buffered.
const WRITE_BYTES: usize = 1 << 20;

/// An existing backup.
pub(super) struct Backup {
    archive: PathBuf,
    /// Configuration and state of the stream, and how the backup was made.
    pub(super) meta: Value,
    /// The known fields of that configuration.
    pub(super) config: StreamConfig,
}

/// An archive entry. The variants are in archive order.
pub(super) enum Item {
    /// The stream state, and its timestamp in nanoseconds.
    State(Value, i64),
    Consumer(Entry),
    Message(Entry),
}

/// A reader that reports the bytes read to a progress bar.
struct ProgressReader<'a> {
    file: BufReader<File>,
    progress: &'a Progress,
}

impl Read for ProgressReader<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read(out)?;
        self.progress.add(read as u64);
        Ok(read)
    }
}

/// Classifies archive entries and checks their order: state, consumers, then messages by ascending sequence.
#[derive(Default)]
struct EntryOrder {
    consumers_left: Option<u64>,
    last_seq: u64,
}

impl EntryOrder {
    fn item(&mut self, entry: Entry) -> anyhow::Result<Item> {
        let name = String::from_utf8_lossy(&entry.name).into_owned();
        let Some(left) = self.consumers_left else {
            if name != STATE {
                bail!("{STATE} must be the first entry, not {name:?}");
            }
            let state: Value = serde_json::from_slice(&entry.payload).with_context(|| STATE.to_owned())?;
            let declared: StreamState = lenient(&state);
            self.consumers_left = Some(declared.consumer_count);
            self.last_seq = declared.first_seq.saturating_sub(1);
            return Ok(Item::State(state, entry.ts_ns));
        };
        if left > 0 {
            if !name.starts_with(CONSUMERS) {
                bail!("expected {} before {name:?}", plural(left, "more consumer"));
            }
            self.consumers_left = Some(left - 1);
            return Ok(Item::Consumer(entry));
        }
        if entry.seq <= self.last_seq {
            bail!(
                "message {} of {name:?} is out of order after sequence {}",
                entry.seq,
                self.last_seq
            );
        }
        self.last_seq = entry.seq;
        Ok(Item::Message(entry))
    }
}

impl Backup {
    pub(super) fn open(dir: &Path) -> anyhow::Result<Self> {
        let archive = dir.join(ARCHIVE);
        if !archive.is_file() && dir.join(OLD_ARCHIVE).is_file() {
            bail!(
                "{} was made by a server older than 2.15, whose format this command cannot read: restore it to natterjack-server, \
                 then back up the stream again",
                dir.display()
            );
        }
        if !archive.is_file() {
            bail!("{} does not contain a backup", dir.display());
        }
        let file = dir.join(META);
        let text = files::read_text(&file)?;
        let meta: Value =
            serde_json::from_str(&text).with_context(|| format!("{} is not valid JSON", file.display()))?;
        let config: StreamConfig = lenient(&meta["config"]);
        if config.name.is_empty() {
            bail!("{} has no stream name", file.display());
        }
        Ok(Self {
            archive,
            meta,
            config,
        })
    }

    /// Calls `each` for every item. Fails if the archive is corrupt or truncated.
    pub(super) fn read(
        &self,
        session: &Session,
        mut each: impl FnMut(Item) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let file = File::open(&self.archive).with_context(|| self.archive.display().to_string())?;
        let is_shown = session.args.is_on("progress") && !session.out.json;
        let progress = Progress::new(is_shown, file.metadata()?.len(), Unit::Bytes);
        let mut unpacker = Unpacker::new(ProgressReader {
            file: BufReader::new(file),
            progress: &progress,
        });
        let (mut order, mut count) = (EntryOrder::default(), 0u64);
        loop {
            let next = match unpacker.next_entry() {
                Ok(Some(entry)) => order.item(entry).map(Some),
                Ok(None) if order.consumers_left.is_none_or(|left| left > 0) => {
                    Err(anyhow!("entries are missing"))
                }
                Ok(None) => Ok(None),
                Err(error) => Err(anyhow!("{error}")),
            };
            let next =
                next.with_context(|| format!("{} is corrupt after entry {count}", self.archive.display()))?;
            let Some(item) = next else { break };
            if let Item::State(state, _) = &item {
                self.check_origin(state)?;
            }
            count += 1;
            each(item)?;
        }
        drop(unpacker);
        progress.finish();
        Ok(())
    }

    /// Fails if the archive, which declares `state`, is from another backup than its `backup.json`.
    fn check_origin(&self, state: &Value) -> anyhow::Result<()> {
        let ends = [state, &self.meta["state"]].map(lenient::<StreamState>);
        // A backup that was edited or recorded declares no time.
        let have_times = !state["last_ts"].is_null() && !self.meta["state"]["last_ts"].is_null();
        if ends[0].last_seq != ends[1].last_seq || have_times && ends[0].last_ts != ends[1].last_ts {
            let [archive, meta] = ends.map(|end| format!("sequence {} at {}", end.last_seq, end.last_ts));
            bail!(
                "{} is from another backup than its {META}: it ends with {archive}, not {meta}",
                self.archive.display()
            );
        }
        Ok(())
    }

    /// The SHA-256 digest of the archive.
    pub(super) fn digest(&self) -> anyhow::Result<String> {
        let mut file = File::open(&self.archive)?;
        let (mut hash, mut buffer) = (Sha256::new(), vec![0; 64 * 1024]);
        loop {
            match file.read(&mut buffer)? {
                0 => break,
                read => hash.update(&buffer[..read]),
            }
        }
        Ok(format!(
            "sha256:{}",
            data_encoding::HEXLOWER.encode(&hash.finalize())
        ))
    }
}

/// Writes a new backup in a staging directory, which is renamed into place once complete.
pub(crate) struct BackupWriter {
    dir: PathBuf,
    staging: TempDir,
    body: BufWriter<File>,
    packer: Packer,
}

impl std::fmt::Debug for BackupWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Target")
            .field("folder", &self.dir)
            .finish_non_exhaustive()
    }
}

impl BackupWriter {
    pub(super) fn new(dir: &Path) -> anyhow::Result<Self> {
        // With a trailing slash, a link would not be recognized.
        let dir = files::follow_links(std::path::absolute(dir)?.components().as_path())?;
        if dir.exists()
            && std::fs::read_dir(&dir)
                .with_context(|| dir.display().to_string())?
                .next()
                .is_some()
        {
            bail!("{} is not empty", dir.display());
        }
        let parent = dir.parent().context("the target has no parent directory")?;
        files::create_dir_all(parent)?;
        let staging = files::temporary_dir(parent)?;
        let body = private::create_new(staging.path().join(BODY))?;
        Ok(Self {
            dir,
            staging,
            body: BufWriter::new(body),
            packer: Packer::resume(),
        })
    }

    pub(super) fn add(&mut self, entry: &Entry) -> anyhow::Result<()> {
        self.packer.add(
            &entry.name,
            entry.ts_ns,
            entry.seq,
            &entry.headers,
            &entry.payload,
        );
        if self.packer.ready() >= WRITE_BYTES {
            let ready = self.packer.take();
            self.body.write_all(&ready)?;
        }
        Ok(())
    }

    /// Writes the state entry (`state` at `ts_ns`) followed by the buffered entries, and moves the backup into place.
    pub(super) fn finish(mut self, state: &Value, ts_ns: i64, meta: &Value) -> anyhow::Result<()> {
        let rest = self.packer.finish();
        self.body.write_all(&rest)?;
        let mut body = self.body.into_inner().map_err(io::IntoInnerError::into_error)?;
        body.rewind()?;
        let mut head = Packer::default();
        head.add(STATE.as_bytes(), ts_ns, 0, &[], &serde_json::to_vec(state)?);
        let mut archive = private::create(self.staging.path().join(ARCHIVE))?;
        archive.write_all(&head.pause())?;
        io::copy(&mut body, &mut archive)?;
        archive.sync_all()?;
        std::fs::remove_file(self.staging.path().join(BODY))?;
        let mut file = private::create(self.staging.path().join(META))?;
        file.write_all(&serde_json::to_vec_pretty(meta)?)?;
        file.sync_all()?;
        if self.dir.exists() {
            std::fs::remove_dir(&self.dir)?;
        }
        let staged = self.staging.keep();
        std::fs::rename(&staged, &self.dir).with_context(|| self.dir.display().to_string())
    }
}

/// Size of a message in the given storage type, as servers account for it.
pub(super) const fn stored_size(storage: Storage, entry: &Entry) -> u64 {
    let (name, headers, payload) = (entry.name.len(), entry.headers.len(), entry.payload.len());
    let overhead = match (storage, headers) {
        (Storage::Memory, _) => 16,
        (Storage::File, 0) => 30,
        (Storage::File, _) => 34,
    };
    (name + headers + payload + overhead) as u64
}

/// Iterates over the names and values in a header block.
pub(super) fn headers(block: &[u8]) -> impl Iterator<Item = (&str, &str)> {
    let text = std::str::from_utf8(block).unwrap_or_default();
    let lines = text.split("\r\n").skip(1);
    lines.filter_map(|line| line.split_once(':').map(|(name, value)| (name, value.trim())))
}

/// The value of the header `name` in a header block.
pub(crate) fn header<'a>(block: &'a [u8], name: &str) -> Option<&'a str> {
    headers(block)
        .find(|(key, _)| *key == name)
        .map(|(_, value)| value)
}
