//! Computes the state of a simulated disk after a crash: all synced changes, and an arbitrary subset of the unsynced
//! ones.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::sim::Crash;
use super::state::{Inode, Op, Tree};

/// Writes are torn at multiples of this size. It is smaller than any real sector, so that more can go wrong.
const TEAR_BYTES: usize = 64;

/// A small deterministic random number generator: a seed always produces the same crash.
#[derive(Debug)]
struct Rng(u64);

impl Rng {
    fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn one_in(&mut self, n: u64) -> bool {
        self.next_u64().is_multiple_of(n)
    }
}

/// A disk's initial state and its operations up to a crash.
#[derive(Debug)]
pub(super) struct CrashImage<'a> {
    tree: Tree,
    log: &'a [Op],
}

/// How a crash treats unsynced changes. Drawn once per crash, to model disks that lose nearly everything, lose nearly
/// nothing, or tear writes.
#[derive(Debug, Clone, Copy)]
struct CrashProfile {
    lose_one_in: u64,
    tear_one_in: u64,
    names_in_order: bool,
}

impl<'a> CrashImage<'a> {
    pub(super) fn new(base: &Tree, files: usize, log: &'a [Op]) -> Self {
        let mut tree = base.clone();
        tree.files.resize(files.max(tree.files.len()), Vec::new());
        Self { tree, log }
    }

    pub(super) fn after(mut self, crash: Crash) -> Tree {
        let durable = self.durable_ops();
        let seed = match crash {
            Crash::Keep => {
                self.log.iter().for_each(|op| self.tree.apply(op));
                return self.drop_unreachable();
            }
            Crash::Lose => None,
            Crash::Seed(seed) => Some(seed),
        };
        let mut rng = Rng(seed.unwrap_or(0));
        let profile = CrashProfile {
            lose_one_in: [1, 2, 2, 4, 16][usize::try_from(rng.next_u64() % 5).unwrap_or(0)],
            tear_one_in: [2, 4, 1000][usize::try_from(rng.next_u64() % 3).unwrap_or(0)],
            names_in_order: rng.one_in(2),
        };
        let mut stopped: BTreeMap<PathBuf, bool> = BTreeMap::new();
        for (op, is_durable) in self.log.iter().zip(durable) {
            if is_durable {
                self.tree.apply(op);
            } else if seed.is_some() {
                self.apply_unsynced(op, profile, &mut rng, &mut stopped);
            }
        }
        self.drop_unreachable()
    }

    /// Returns, for each operation, whether a later sync made it durable.
    fn durable_ops(&self) -> Vec<bool> {
        let mut files: BTreeMap<Inode, bool> = BTreeMap::new();
        let mut folders: BTreeMap<&Path, bool> = BTreeMap::new();
        let mut durable = vec![false; self.log.len()];
        for (op, is_durable) in self.log.iter().zip(&mut durable).rev() {
            match op {
                Op::Sync { inode } => {
                    files.insert(*inode, true);
                }
                Op::SyncFailed { inode } => {
                    files.insert(*inode, false);
                }
                Op::SyncFolder { path } => {
                    folders.insert(path, true);
                }
                Op::Write { inode, .. } | Op::Grow { inode, .. } | Op::Shrink { inode, .. } => {
                    *is_durable = files.get(inode).copied().unwrap_or(false);
                }
                Op::Folder { path }
                | Op::Link { path, .. }
                | Op::Unlink { path, .. }
                | Op::RemoveFolder { path } => {
                    let parent = path.parent().unwrap_or(path);
                    *is_durable = folders.get(parent).copied().unwrap_or(false);
                }
            }
        }
        durable
    }

    /// Applies an unsynced operation completely, partly, or not at all.
    fn apply_unsynced(
        &mut self,
        op: &Op,
        profile: CrashProfile,
        rng: &mut Rng,
        stopped: &mut BTreeMap<PathBuf, bool>,
    ) {
        let lost = rng.one_in(profile.lose_one_in);
        match op {
            Op::Write { inode, at, data } if !lost && rng.one_in(profile.tear_one_in) => {
                self.tear(*inode, *at, data, rng);
            }
            Op::Folder { path }
            | Op::Link { path, .. }
            | Op::Unlink { path, .. }
            | Op::RemoveFolder { path }
                if profile.names_in_order =>
            {
                let parent = path.parent().unwrap_or(path).to_owned();
                let is_stopped = stopped.entry(parent).or_default();
                *is_stopped |= lost;
                if !*is_stopped {
                    self.tree.apply(op);
                }
            }
            _ if !lost => self.tree.apply(op),
            _ => {}
        }
    }

    fn tear(&mut self, inode: Inode, at: u64, data: &[u8], rng: &mut Rng) {
        let start = usize::try_from(at).unwrap_or(0);
        let mut from = 0;
        while from < data.len() {
            // Tear at boundaries relative to the file, not to the write.
            let to = (TEAR_BYTES - (start + from) % TEAR_BYTES + from).min(data.len());
            if rng.one_in(2) {
                self.tree.apply(&Op::Write {
                    inode,
                    at: at + from as u64,
                    data: data[from..to].to_vec(),
                });
            }
            from = to;
        }
    }

    /// Drops files whose folder is gone.
    fn drop_unreachable(mut self) -> Tree {
        let reachable = |folders: &std::collections::BTreeSet<PathBuf>, path: &Path| {
            let above = path.ancestors().skip(1);
            above
                .take_while(|p| p.parent().is_some())
                .all(|p| folders.contains(p))
        };
        let all = self.tree.folders.clone();
        self.tree.folders.retain(|p| reachable(&all, p));
        let folders = &self.tree.folders;
        self.tree.names.retain(|p, _| reachable(folders, p));
        self.tree
    }
}
