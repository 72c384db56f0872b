//! Tells which of nats-server's streams in a storage directory the store beside them has imported.
//!
//! An import within one directory leaves the file `IMPORTED`, with a digest of each of nats-server's streams. A stream
//! that is not listed there, or has another digest now, is *pending*: no server starts beside it. The file outlasts the
//! imported streams, so a deleted one does not return.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use natterjack_config::options::Options;
use natterjack_store::disk::{make_dir, replace_file};
use natterjack_store::{Disk, OsDisk, SAFE_FOLDER, fsck};

use super::nats_store::{self, subfolders};
use super::raft_state::RaftState;
use super::unfinished;
use crate::storage::names::registry;
use crate::storage::privacy::OWN_ENTRIES;
use crate::storage::{encryption, strays};

/// Stands for the meta log of a cluster member, which may hold no stream itself. No stream has such a name.
pub const META_LOG: &str = "_js_/_meta_";
/// How much of a file's end a digest covers. That has the checksum of a block's last record.
const TAIL_BYTES: u64 = 4096;

/// An account and the name of a stream.
pub type Key = (String, String);
pub type Digests = BTreeMap<Key, u32>;

fn list_path(root: &Path) -> PathBuf {
    root.join(SAFE_FOLDER).join("IMPORTED")
}

fn folder_of(root: &Path, (account, name): &Key) -> PathBuf {
    let streams = if name == META_LOG { "" } else { "streams" };
    root.join(account).join(streams).join(name)
}

/// The files of a stream that change with its messages, its configuration or its consumers, in a fixed order. Indexes
/// are left out, since nats-server writes them at every stop.
fn content_files(folder: &Path) -> Vec<PathBuf> {
    let blocks = nats_store::blocks(folder).unwrap_or_default().into_iter();
    let consumers = subfolders(&folder.join("obs")).into_iter();
    let mut files = vec![folder.join("meta.sum")];
    files.extend(consumers.flat_map(|consumer| ["meta.sum", "o.dat"].map(|name| consumer.join(name))));
    files.extend(blocks.map(|number| folder.join(format!("msgs/{number}.blk"))));
    files.retain(|path| path.is_file());
    files
}

fn tail(path: &Path, len: u64) -> io::Result<Vec<u8>> {
    let mut tail = vec![0; usize::try_from(len.min(TAIL_BYTES)).map_err(io::Error::other)?];
    File::open(path)?.read_exact_at(&mut tail, len.saturating_sub(TAIL_BYTES))?;
    Ok(tail)
}

/// A digest of a stream that survives a copy of its files, and so has no modification times. Only the newest block is
/// read: a deletion from an older one adds a tombstone there.
fn digest(folder: &Path) -> u32 {
    let (files, mut digest) = (content_files(folder), 0);
    for (count, path) in (1..).zip(&files) {
        let name = path.strip_prefix(folder).unwrap_or(path).as_os_str();
        let len = path.metadata().map_or(0, |found| found.len());
        let is_old_block = count < files.len() && path.extension().is_some_and(|kind| kind == "blk");
        let tail = (!is_old_block).then(|| tail(path, len).ok()).flatten();
        for part in [
            name.as_encoded_bytes(),
            &len.to_le_bytes(),
            &tail.unwrap_or_default(),
        ] {
            digest = crc32c::crc32c_append(digest, part);
        }
    }
    digest
}

/// Finds nats-server's streams in `root`.
///
/// # Errors
/// An account that was never imported cannot be read, so it may have streams.
pub fn scan(root: &Path) -> io::Result<Digests> {
    let mut keys = Vec::new();
    for folder in subfolders(root) {
        let account = nats_store::name(&folder);
        let may_be_account =
            || !OWN_ENTRIES.contains(&&*account) && account != "lost+found" && !account.starts_with('.');
        if let Err(error) = fs::read_dir(folder.join("streams"))
            && error.kind() == ErrorKind::PermissionDenied
            && may_be_account()
            && !read(root).keys().any(|(known, _)| *known == account)
        {
            let text = format!("{}: {error}", folder.display());
            return Err(io::Error::new(error.kind(), text));
        }
        let streams = nats_store::stream_folders(&folder).into_iter();
        let meta_log = folder.join(META_LOG).is_dir().then(|| META_LOG.to_owned());
        let names = streams.map(|stream| nats_store::name(&stream)).chain(meta_log);
        keys.extend(names.map(|name| (account.clone(), name)));
    }
    let with_digest = |key: Key| {
        let digest = digest(&folder_of(root, &key));
        (key, digest)
    };
    Ok(keys.into_iter().map(with_digest).collect())
}

/// Whether the store in `root` keeps the list, which earlier versions did not.
pub fn exists(root: &Path) -> bool {
    list_path(root).exists()
}

/// The streams as they were imported. A damaged list counts as empty, which makes all of them pending.
pub fn read(root: &Path) -> Digests {
    let file = fs::read(list_path(root)).unwrap_or_default();
    let list: Vec<(Key, u32)> = serde_json::from_slice(&file).unwrap_or_default();
    list.into_iter().collect()
}

/// The imported streams whose originals are gone.
pub fn removed(root: &Path) -> Vec<Key> {
    read(root).into_keys().filter(|key| is_gone(root, key)).collect()
}

fn is_gone(root: &Path, key: &Key) -> bool {
    matches!(folder_of(root, key).try_exists(), Ok(false))
}

/// Moves the whole store into a new folder in `root`, and returns that as a `store_dir`. All streams are pending then.
pub fn set_store_aside(root: &Path) -> io::Result<PathBuf> {
    let mut names = (1..u32::MAX).map(|number| root.join(format!("replaced-{number}")));
    let aside = names
        .find(|path| !path.exists())
        .ok_or(ErrorKind::AlreadyExists)?;
    let target = aside.join("jetstream");
    make_dir(&OsDisk, &target)?;
    for name in OWN_ENTRIES.into_iter().filter(|name| root.join(name).exists()) {
        fs::rename(root.join(name), target.join(name))?;
    }
    OsDisk.sync_dir(&target)?;
    OsDisk.sync_dir(root)?;
    Ok(aside)
}

/// Adds `streams` to the list, and drops the [`removed`] ones, durably.
pub fn add(root: &Path, streams: Digests) -> io::Result<()> {
    let mut all = read(root);
    all.retain(|key, _| !is_gone(root, key));
    all.extend(streams);
    let list: Vec<_> = all.into_iter().collect();
    make_dir(&OsDisk, &root.join(SAFE_FOLDER))?;
    replace_file(&OsDisk, &list_path(root), &serde_json::to_vec(&list)?)
}

/// Those of the `found` streams that are not imported as they are now.
pub fn pending(root: &Path, found: &Digests) -> io::Result<BTreeSet<Key>> {
    let mut imported = read(root);
    // A crash may have come between the update of the list and the end of the import.
    for interrupted in unfinished::streams(root)? {
        imported.remove(&interrupted);
    }
    let differing = found
        .iter()
        .filter(|(key, digest)| imported.get(key) != Some(digest));
    Ok(differing.map(|(key, _)| key.clone()).collect())
}

/// Those of the `found` streams that an import without the list has covered: one by an earlier version, or from a copy.
/// `None` if there was no such import.
///
/// One stream with the creation time of its original proves such an import, which took all streams. Those that
/// nats-server has written to since then are left out. `meta_checkpoint` is that of the store's meta group, if any.
pub fn recognize(
    root: &Path,
    found: &Digests,
    options: &Options,
    meta_checkpoint: &[u8],
) -> io::Result<Option<Digests>> {
    let mut originals = BTreeSet::new();
    for copy in nats_store::streams(root, options) {
        let created = copy.meta.iter().map(|meta| meta.created.0);
        originals.extend(created.map(|created| (copy.account.clone(), copy.name(), created)));
    }
    let assigned = RaftState::read(root, options)
        .into_iter()
        .flat_map(|state| state.streams);
    originals.extend(assigned.map(|((account, name), known)| (account, name, known.stream.created.0)));

    let modified = |path: &Path| path.metadata().and_then(|found| found.modified()).ok();
    let disk: Arc<dyn Disk> = Arc::new(OsDisk);
    let labels = fsck::labels(&disk, root, encryption(options).as_ref())?.into_iter();
    let label_times = labels.filter_map(|(folder, label)| {
        let (_, own) = strays::read_label(&label)?;
        let is_imported = originals.contains(&(own.account, own.config.name, own.created.0));
        is_imported.then(|| modified(&root.join("streams").join(folder).join("LABEL")))?
    });
    // A member of a cluster may have a replica of none of them.
    let registry = registry(meta_checkpoint);
    let is_in_cluster = originals.iter().any(|(account, name, created)| {
        let assigned = registry.stream(account, name);
        assigned.is_some_and(|assigned| assigned.created.0 == *created)
    });
    let Some(imported_at) = label_times.min().or_else(|| is_in_cluster.then(SystemTime::now)) else {
        return Ok(None);
    };
    let mut covered = found.clone();
    covered.retain(|key, _| {
        let files = content_files(&folder_of(root, key));
        files.iter().all(|path| modified(path) <= Some(imported_at))
    });
    Ok(Some(covered))
}

/// The size of the files of `streams`, bytes.
pub fn size(root: &Path, streams: &BTreeSet<Key>) -> u64 {
    let files = streams
        .iter()
        .flat_map(|key| content_files(&folder_of(root, key)));
    files.filter_map(|path| Some(path.metadata().ok()?.len())).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(root: &Path, name: &str, content: &str) {
        let path = root.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    fn pending_names(root: &Path) -> Vec<String> {
        let pending = pending(root, &scan(root).unwrap()).unwrap();
        pending.into_iter().map(|(_, name)| name).collect()
    }

    #[test]
    fn a_stream_is_pending_until_it_is_listed_and_again_once_its_content_changes() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        for (file, content, expected) in [
            ("A/streams/S/msgs/1.blk", "one", &["S"][..]),
            ("A/streams/S/msgs/1.blk", "one", &[]),
            ("A/streams/S/msgs/index.db", "index", &[]),
            ("A/streams/.DELETED/msgs/1.blk", "one", &[]),
            ("streams/00000002/LABEL", "ours", &[]),
            ("A/streams/S/msgs/1.blk", "two", &["S"]),
            ("A/streams/S/msgs/2.blk", "three", &["S"]),
            ("A/streams/S/obs/c/o.dat", "acks", &["S"]),
            ("A/streams/S/meta.sum", "edited", &["S"]),
            ("B/streams/T/meta.sum", "new", &["T"]),
            ("$SYS/_js_/_meta_/msgs/1.blk", "log", &[META_LOG]),
        ] {
            put(root, file, content);
            assert_eq!(pending_names(root), expected, "{file}");
            add(root, scan(root).unwrap()).unwrap();
        }
        unfinished::mark(root, &[("B".into(), "T".into())]).unwrap();
        assert_eq!(pending_names(root), ["T"]);
        fs::write(list_path(root), "damaged").unwrap();
        assert_eq!(pending_names(root).len(), 3);
    }
}
