//! Reads the streams and consumers in a nats-server store directory, without changing it.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fs, io};

use natterjack_config::options::{Options, Secret};
use natterjack_formats::filestore::{
    Checksums, ConsumerMeta, ConsumerState, FileKey, Keys, SourcesState, StreamMeta,
};

use super::error::NatsStoreError;

/// A stream's directory in the store.
#[derive(Debug)]
pub struct StreamDir {
    pub account: String,
    pub folder: PathBuf,
    /// The account's keys, in case the files are encrypted.
    pub keys: Keys,
    /// The stream's config, or why it cannot be read.
    pub meta: Result<StreamMeta, NatsStoreError>,
}

impl StreamDir {
    /// The stream's name.
    pub fn name(&self) -> String {
        name(&self.folder)
    }
}

/// The encryption keys of `account`, from the configuration.
pub(super) fn keys(options: &Options, account: &str) -> Keys {
    let js = &options.jetstream;
    let secrets = js.key.iter().chain(&js.previous_key).map(Secret::expose);
    let secrets: Vec<&str> = secrets.filter(|key| !key.is_empty()).collect();
    Keys::new(account, &secrets)
}

/// The subdirectories of `dir`, sorted by name.
pub(super) fn subfolders(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut folders: Vec<PathBuf> = entries
        .map(|entry| entry.path())
        .filter(|path| path.is_dir())
        .collect();
    folders.sort_unstable();
    folders
}

pub(super) fn name(path: &Path) -> String {
    let name = path.file_name().map(OsStr::to_string_lossy);
    name.unwrap_or_default().into_owned()
}

/// Decrypts the key `file` of the stream, consumer or block `name`. Returns `None` if there is no such file, and so no
/// encryption.
pub(super) fn file_key(keys: &Keys, file: &Path, name: &str) -> Result<Option<FileKey>, NatsStoreError> {
    let file = match fs::read(file) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let key = keys.open(name, &file);
    key.map(Some).ok_or(NatsStoreError::NoKey)
}

/// The content of a `meta.inf`, and the key for the files next to it.
type MetaFile = (Vec<u8>, Option<FileKey>);

/// Reads, verifies and decrypts the `meta.inf` in `folder`. `key_name` is the name that its key was derived for.
fn read_meta(
    folder: &Path,
    sums: &Checksums,
    keys: &Keys,
    key_name: &str,
) -> Result<MetaFile, NatsStoreError> {
    let read = |name: &'static str| {
        fs::read(folder.join(name)).map_err(|error| NatsStoreError::File { name, error })
    };
    let (file, sum) = (read("meta.inf")?, read("meta.sum")?);
    if sums.written(&file).as_bytes() != sum {
        return Err(NatsStoreError::Damaged("meta.inf"));
    }
    match file_key(keys, &folder.join("meta.key"), key_name)? {
        Some(key) => {
            let file = key.open(&file).ok_or(NatsStoreError::UndecryptableMeta)?;
            Ok((file, Some(key)))
        }
        None => Ok((file, None)),
    }
}

/// The directory that holds the accounts: `dir` itself, or its `jetstream` subdirectory.
pub fn root(dir: &str) -> PathBuf {
    let nested = Path::new(dir).join("jetstream");
    if nested.is_dir() { nested } else { dir.into() }
}

/// The folder with the raft logs of a clustered server.
pub(super) fn raft_folder(root: &Path) -> Option<PathBuf> {
    let mut folders = subfolders(root).into_iter().map(|account| account.join("_js_"));
    folders.find(|folder| folder.is_dir())
}

/// Whether `root` has the raft logs of a clustered server.
pub fn is_clustered(root: &Path) -> bool {
    raft_folder(root).is_some()
}

/// Whether nats-server has stored anything in `root`.
pub(crate) fn has_accounts(root: &Path) -> bool {
    is_clustered(root)
        || subfolders(root)
            .iter()
            .any(|account| account.join("streams").is_dir())
}

/// The folders of an account's streams. nats-server puts a dot before the name of one that it is deleting.
pub(super) fn stream_folders(account: &Path) -> Vec<PathBuf> {
    let mut folders = subfolders(&account.join("streams"));
    folders.retain(|folder| !name(folder).starts_with('.'));
    folders
}

/// Finds all streams under `root`, and decrypts them with the keys in `options` where necessary.
pub fn streams(root: &Path, options: &Options) -> Vec<StreamDir> {
    let mut found = Vec::new();
    for account in subfolders(root) {
        let keys = keys(options, &name(&account));
        for folder in stream_folders(&account) {
            let stream = name(&folder);
            let meta = read_meta(&folder, &Checksums::of_stream(&stream), &keys, &stream);
            let meta =
                meta.and_then(|(file, _)| StreamMeta::read(&file).map_err(NatsStoreError::InvalidMeta));
            let meta = meta.and_then(|meta| match meta.config.name == stream {
                true => Ok(meta),
                false => Err(NatsStoreError::Misnamed(meta.config.name)),
            });
            found.push(StreamDir {
                account: name(&account),
                folder,
                keys: keys.clone(),
                meta,
            });
        }
    }
    found
}

/// Returns the consumers of `stream` in `folder`, and the errors of the unreadable ones by name.
pub fn consumers(
    folder: &Path,
    stream: &str,
    keys: &Keys,
) -> (
    Vec<(ConsumerMeta, ConsumerState)>,
    BTreeMap<String, NatsStoreError>,
) {
    let (mut consumers, mut damage) = (Vec::new(), BTreeMap::new());
    for folder in subfolders(&folder.join("obs")) {
        let consumer = name(&folder);
        let sums = Checksums::of_consumer(stream, &consumer);
        let meta = read_meta(&folder, &sums, keys, &format!("{stream}.{consumer}"));
        let parse = |file: &[u8]| ConsumerMeta::read(file).map_err(NatsStoreError::InvalidMeta);
        let (meta, key) = match meta.and_then(|(file, key)| Ok((parse(&file)?, key))) {
            Ok(read) => read,
            Err(why) => {
                damage.insert(consumer, why);
                continue;
            }
        };
        // An unused consumer of a replicated stream may have no state file.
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
            None => drop(damage.insert(consumer, NatsStoreError::Damaged("o.dat"))),
        }
    }
    (consumers, damage)
}

/// Whether `consumer` of the stream in `folder` has a state file. Without replication nats-server writes one at its creation.
pub fn has_state(folder: &Path, consumer: &str) -> bool {
    let file = folder.join("obs").join(consumer).join("o.dat");
    file.metadata().is_ok_and(|file| file.len() > 0)
}

/// Reads a stream's positions in its sources. The file exists only for a stream with sources, and may be missing after
/// a crash.
pub fn sources(folder: &Path) -> Result<SourcesState, NatsStoreError> {
    match fs::read(folder.join("sources.db")) {
        Ok(file) => SourcesState::read(&file).ok_or(NatsStoreError::Damaged("sources.db")),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(SourcesState::default()),
        Err(error) => Err(NatsStoreError::File {
            name: "sources.db",
            error,
        }),
    }
}

/// The numbers of the message blocks in `folder`, in ascending order.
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

/// Sizes and modification times of all files under `dir`, to detect that a server has written there.
pub fn fingerprint(dir: &Path) -> Vec<(PathBuf, u64, Option<SystemTime>)> {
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
