//! The store folder of nats-server: which streams and consumers are there. Changes nothing in it.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use natterjack_config::options::{Options, Secret};
use natterjack_jetstream::filestore::{
    ConsumerMeta, ConsumerState, FileKey, Keys, SourcesState, StreamMeta, Sums,
};

/// A stream in the folder.
#[derive(Debug)]
pub(super) struct Found {
    /// Its account.
    pub(super) account: String,
    /// Its files.
    pub(super) folder: PathBuf,
    /// Keys that may be needed for them.
    pub(super) keys: Keys,
    /// Its configuration, or why that cannot be read.
    pub(super) meta: Result<StreamMeta, String>,
}

impl Found {
    /// Name of the stream.
    pub(super) fn name(&self) -> String {
        name(&self.folder)
    }
}

/// Keys of `account`, as the configuration has them.
fn keys(options: &Options, account: &str) -> Keys {
    let js = &options.jetstream;
    let secrets = js.key.iter().chain(&js.previous_key).map(Secret::expose);
    let secrets: Vec<&str> = secrets.filter(|key| !key.is_empty()).collect();
    Keys::new(account, &secrets)
}

/// Folders in `dir`, in the order of their names.
fn folders(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut folders: Vec<PathBuf> = entries
        .map(|entry| entry.path())
        .filter(|path| path.is_dir())
        .collect();
    folders.sort_unstable();
    folders
}

fn name(path: &Path) -> String {
    let name = path.file_name().map(OsStr::to_string_lossy);
    name.unwrap_or_default().into_owned()
}

/// The key of what `file` belongs to, called `name`; `None` where nothing is encrypted.
pub(super) fn key(keys: &Keys, file: &Path, name: &str) -> Result<Option<FileKey>, String> {
    let file = match fs::read(file) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error.to_string()),
    };
    let key = keys.open(name, &file);
    let why = "it is encrypted, and no key fits: name nats-server's configuration with -c";
    key.map(Some).ok_or_else(|| why.into())
}

/// A configuration, and the key of what stands beside it.
type Checked = (Vec<u8>, Option<FileKey>);

/// Reads `meta.inf` of `folder`, whose checksum must be right. `called` is the name that its key is for.
fn checked(folder: &Path, sums: &Sums, keys: &Keys, called: &str) -> Result<Checked, String> {
    let read = |name: &str| fs::read(folder.join(name)).map_err(|error| format!("{name}: {error}"));
    let (file, sum) = (read("meta.inf")?, read("meta.sum")?);
    if sums.written(&file).as_bytes() != sum {
        return Err("meta.inf is damaged".into());
    }
    match key(keys, &folder.join("meta.key"), called)? {
        Some(key) => {
            let file = key.open(&file).ok_or("meta.inf cannot be decrypted")?;
            Ok((file, Some(key)))
        }
        None => Ok((file, None)),
    }
}

/// The folder with accounts in `dir`: the directory itself, or JetStream's place in it.
pub(super) fn root(dir: &str) -> PathBuf {
    let below = Path::new(dir).join("jetstream");
    if below.is_dir() { below } else { dir.into() }
}

/// Whether `root` has the raft logs of a cluster's server.
pub(super) fn is_of_cluster(root: &Path) -> bool {
    folders(root).iter().any(|account| account.join("_js_").is_dir())
}

/// All streams under `root`, with the keys of `options` where they are encrypted.
pub(super) fn streams(root: &Path, options: &Options) -> Vec<Found> {
    let mut found = Vec::new();
    for account in folders(root) {
        let keys = keys(options, &name(&account));
        for folder in folders(&account.join("streams")) {
            let stream = name(&folder);
            let meta = checked(&folder, &Sums::of_stream(&stream), &keys, &stream);
            let meta = meta.and_then(|(file, _)| StreamMeta::read(&file));
            let meta = meta.and_then(|meta| match meta.config.name == stream {
                true => Ok(meta),
                false => Err(format!("it is called {:?} in meta.inf", meta.config.name)),
            });
            found.push(Found {
                account: name(&account),
                folder,
                keys: keys.clone(),
                meta,
            });
        }
    }
    found
}

/// Consumers of `stream` in `folder`, and by name the faults of those that cannot be read.
pub(super) fn consumers(
    folder: &Path,
    stream: &str,
    keys: &Keys,
) -> (Vec<(ConsumerMeta, ConsumerState)>, BTreeMap<String, String>) {
    let (mut consumers, mut damage) = (Vec::new(), BTreeMap::new());
    for folder in folders(&folder.join("obs")) {
        let consumer = name(&folder);
        let sums = Sums::of_consumer(stream, &consumer);
        let meta = checked(&folder, &sums, keys, &format!("{stream}.{consumer}"));
        let (meta, key) = match meta.and_then(|(file, key)| Ok((ConsumerMeta::read(&file)?, key))) {
            Ok(read) => read,
            Err(why) => {
                damage.insert(consumer, why);
                continue;
            }
        };
        // An unused consumer may have no file.
        let state = match fs::read(folder.join("o.dat")) {
            Ok(file) if !file.is_empty() => match key {
                Some(key) => key.open(&file).and_then(|file| ConsumerState::read(&file)),
                None => ConsumerState::read(&file),
            },
            Err(error) if error.kind() != io::ErrorKind::NotFound => None,
            _ => Some(ConsumerState::default()),
        };
        match state {
            Some(state) => consumers.push((meta, state)),
            None => drop(damage.insert(consumer, "o.dat is damaged".into())),
        }
    }
    (consumers, damage)
}

/// Positions of the stream in `folder` in its sources. Only a stream with sources has the file, and not after every crash.
pub(super) fn sources(folder: &Path) -> Result<SourcesState, String> {
    match fs::read(folder.join("sources.db")) {
        Ok(file) => SourcesState::read(&file).ok_or_else(|| "sources.db is damaged".to_owned()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(SourcesState::default()),
        Err(error) => Err(format!("sources.db: {error}")),
    }
}

/// Numbers of the blocks in `folder`, in order.
pub(super) fn blocks(folder: &Path) -> io::Result<Vec<u32>> {
    let mut blocks = Vec::new();
    for entry in fs::read_dir(folder.join("msgs"))? {
        let name = entry?.file_name();
        let number = name.to_str().and_then(|name| name.strip_suffix(".blk"));
        blocks.extend(number.and_then(|number| number.parse::<u32>().ok()));
    }
    blocks.sort_unstable();
    Ok(blocks)
}

/// Sizes and times of all files under `dir`: they are others once a server has written there.
pub(super) fn fingerprint(dir: &Path) -> Vec<(PathBuf, u64, Option<SystemTime>)> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => files.extend(fingerprint(&entry.path())),
            Ok(metadata) => files.push((entry.path(), metadata.len(), metadata.modified().ok())),
            Err(_) => {}
        }
    }
    files.sort_unstable();
    files
}

/// The process that has a file under `dir` open, as far as this one may see.
pub(super) fn user(dir: &Path) -> Option<u32> {
    let dir = dir.canonicalize().ok()?;
    let processes = fs::read_dir("/proc").ok()?.flatten();
    let mut pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    pids.find(|pid| {
        let open = fs::read_dir(format!("/proc/{pid}/fd"))
            .into_iter()
            .flatten()
            .flatten();
        let mut files = open.filter_map(|entry| fs::read_link(entry.path()).ok());
        *pid != std::process::id() && files.any(|file| file.starts_with(&dir) && file != dir)
    })
}
