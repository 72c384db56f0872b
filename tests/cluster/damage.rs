//! Damages the files of a stopped server.

use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use natterjack_tests::Outcome;
use rustix::process::Signal;

use crate::servers::Cluster;

/// Damage to a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Harm {
    /// A bit in the middle is flipped.
    Flip,
    /// A sector in the middle is overwritten with random bytes.
    Smear,
    /// The second half is missing.
    Truncate,
    /// The file is deleted.
    Remove,
    /// The file is replaced by an earlier copy.
    Old,
}

/// Files by their purpose, in stores of this server and of nats-server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Files {
    /// The raft log and votes.
    Log,
    /// The whole raft log: restoring it also removes its later files.
    WholeLog,
    /// Messages.
    Messages,
    /// Checkpoints, snapshots and indexes.
    State,
}

/// All kinds of damage, the most likely first.
pub(crate) const ALL: &[(Harm, Files)] = &[
    (Harm::Flip, Files::Messages),
    (Harm::Smear, Files::Log),
    (Harm::Remove, Files::State),
    (Harm::Truncate, Files::Messages),
    (Harm::Remove, Files::Log),
    (Harm::Smear, Files::State),
    (Harm::Remove, Files::Messages),
    (Harm::Truncate, Files::Log),
    (Harm::Old, Files::Messages),
    (Harm::Smear, Files::Messages),
    (Harm::Old, Files::Log),
    (Harm::Flip, Files::Log),
    (Harm::Old, Files::State),
    (Harm::Truncate, Files::State),
    (Harm::Old, Files::WholeLog),
];

/// Damage that found nothing to change, such as an old file that is still the current one.
#[derive(Debug)]
pub(crate) struct Unchanged(Harm, Files);

impl std::fmt::Display for Unchanged {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?} of {:?} changes nothing", self.0, self.1)
    }
}

impl std::error::Error for Unchanged {}

impl Files {
    fn has(self, path: &Path) -> bool {
        let name = path.file_name().and_then(|n| n.to_str()).unwrap_or_default();
        // nats-server stores its raft logs as messages, in the system account's folders.
        let is_log = path.components().any(|part| part.as_os_str() == "_js_");
        match self {
            Self::Log => name.ends_with(".jnl") || name.ends_with(".blk") && is_log,
            Self::WholeLog => name == "NEWEST" || Self::Log.has(path),
            Self::Messages => {
                name.starts_with("seg-") && name.ends_with(".dat") || name.ends_with(".blk") && !is_log
            }
            Self::State => {
                name.starts_with("CHECKPOINT")
                    || ["tav.idx", "index.db", "peers.idx"].contains(&name)
                    || name.starts_with("snap.")
            }
        }
    }

    fn all(self, store: &Path) -> Outcome<Vec<PathBuf>> {
        let (mut folders, mut found) = (vec![store.to_owned()], Vec::new());
        while let Some(folder) = folders.pop() {
            for entry in std::fs::read_dir(folder)? {
                let path = entry?.path();
                if path.is_dir() {
                    folders.push(path);
                } else if self.has(&path) {
                    found.push(path);
                }
            }
        }
        found.sort_unstable();
        Ok(found)
    }
}

/// Offset of the last byte that is not zero, since files are preallocated.
fn used(bytes: &[u8]) -> usize {
    bytes.iter().rposition(|byte| *byte != 0).map_or(0, |at| at + 1)
}

/// Restores an old file that is missing or has changed. Returns whether anything changed.
fn restore_file(old: &Path, path: &Path) -> Outcome<bool> {
    let bytes = std::fs::read(old)?;
    let is_new = std::fs::read(path).ok().as_ref() != Some(&bytes);
    if is_new {
        std::fs::create_dir_all(path.parent().ok_or("no folder")?)?;
        std::fs::write(path, bytes)?;
    }
    Ok(is_new)
}

fn harm(path: &Path, harm: Harm) -> Outcome<bool> {
    let mut bytes = std::fs::read(path)?;
    let before = bytes.clone();
    let middle = used(&bytes) / 2;
    match harm {
        Harm::Flip if middle > 0 => bytes[middle] ^= 0x10,
        Harm::Smear => {
            let end = used(&bytes).min(middle + 512);
            bytes[middle..end].iter_mut().for_each(|byte| *byte ^= 0xa5);
        }
        Harm::Truncate => bytes.truncate(middle),
        Harm::Remove => {
            std::fs::remove_file(path)?;
            return Ok(true);
        }
        Harm::Flip | Harm::Old => {}
    }
    if bytes != before {
        std::fs::write(path, &bytes)?;
    }
    Ok(bytes != before)
}

impl Cluster {
    /// Flips a bit in the first file of messages while the server runs, as a disk may.
    pub(crate) fn flip_while_running(&self, n: usize) -> Outcome {
        let files = Files::Messages.all(&self.nodes[n].folder.join("store"))?;
        let path = files.first().ok_or("no file has messages")?;
        let bytes = std::fs::read(path)?;
        let middle = used(&bytes) / 2;
        // In place: the server may have the file mapped.
        let file = std::fs::File::options().write(true).open(path)?;
        Ok(file.write_all_at(&[bytes[middle] ^ 0x10], middle as u64)?)
    }

    /// Damages the files of a stopped server: all state files, or one file of another kind.
    ///
    /// # Errors
    /// [`Unchanged`] if nothing changed.
    pub(crate) fn damage(&self, n: usize, how: Harm, files: Files) -> Outcome<String> {
        let store = self.nodes[n].folder.join("store");
        let old = self.nodes[n].folder.join("old");
        let mut harmed = Vec::new();
        // Usually one file. State files and old copies are damaged together, as if restored from one backup.
        let is_one = files != Files::State && how != Harm::Old;
        let from = if how == Harm::Old { &old } else { &store };
        if files == Files::WholeLog {
            for path in files.all(&store)? {
                let part = path.strip_prefix(&store)?;
                if !old.join(part).exists() {
                    std::fs::remove_file(&path)?;
                    harmed.push(part.display().to_string());
                }
            }
        }
        for path in files.all(from)? {
            let part = path.strip_prefix(from)?;
            let is_harmed = match how {
                Harm::Old => restore_file(&path, &store.join(part))?,
                _ => harm(&path, how)?,
            };
            if is_harmed {
                harmed.push(part.display().to_string());
                if is_one {
                    break;
                }
            }
        }
        if harmed.is_empty() {
            return Err(Unchanged(how, files).into());
        }
        Ok(harmed.join(", "))
    }

    /// Copies each server's store, to restore old files from later. Stops the server meanwhile, so that it writes checkpoints
    /// and changes no file.
    pub(crate) async fn keep_old(&mut self) -> Outcome {
        for n in 0..self.nodes.len() {
            self.signal(n, Signal::TERM)?;
            self.copy_store(n)?;
            self.start(n)?;
            self.await_health(n).await?;
        }
        Ok(())
    }

    fn copy_store(&self, n: usize) -> Outcome {
        let folder = &self.nodes[n].folder;
        let (store, old) = (folder.join("store"), folder.join("old"));
        if old.exists() {
            std::fs::remove_dir_all(&old)?;
        }
        for files in [Files::WholeLog, Files::Messages, Files::State] {
            for path in files.all(&store)? {
                let copy = old.join(path.strip_prefix(&store)?);
                std::fs::create_dir_all(copy.parent().ok_or("no folder")?)?;
                std::fs::copy(path, copy)?;
            }
        }
        Ok(())
    }
}
