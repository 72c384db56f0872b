//! The limits that derive from the disk of the storage directory.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use natterjack_store::{Disk as _, OsDisk, StoreOptions};

/// The emergency reserve for a full disk is the disk size divided by this, within the two bounds below.
const RESERVE_DIVISOR: u64 = 32;
const RESERVE_BYTES_MIN: u64 = 8 * 1024 * 1024;
const RESERVE_BYTES_MAX: u64 = 24 * 1024 * 1024;
/// The limit for a disk of unknown size, as in nats-server.
const UNKNOWN_DISK_BYTES: u64 = 1 << 40;
/// Linux's `f_type` of ramfs and tmpfs.
const IN_MEMORY_TYPES: [i128; 2] = [0x8584_58f6, 0x0102_1994];

/// Disk space used by all files under `folder`, bytes. Skips unreadable files.
fn disk_usage(folder: &Path) -> u64 {
    let Ok(entries) = std::fs::read_dir(folder) else {
        return 0;
    };
    let sizes = entries.flatten().map(|entry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => disk_usage(&entry.path()),
        // `st_blocks` counts 512-byte units, regardless of the disk's block size.
        Ok(metadata) => metadata.blocks() * 512,
        Err(_) => 0,
    });
    sizes.sum()
}

/// `None` for ramfs and some FUSE file systems, which report no size.
fn disk_size(folder: &Path) -> Option<u64> {
    let disk = rustix::fs::statvfs(folder).ok()?;
    Some(disk.f_blocks.saturating_mul(disk.f_frsize)).filter(|size| *size > 0)
}

/// Bytes to reserve for when the disk of `folder` is full. To free deleted messages, a busy stream must first copy up
/// to 12 MiB from memory to segments. Small disks reserve less.
pub(crate) fn reserve_bytes(folder: &Path) -> u64 {
    (disk_size(folder).unwrap_or(0) / RESERVE_DIVISOR).clamp(RESERVE_BYTES_MIN, RESERVE_BYTES_MAX)
}

/// Number of full journal files above which streams must checkpoint. On a small disk they take up an eighth of it.
pub(crate) fn journal_files_max(folder: &Path) -> usize {
    let default = StoreOptions::default();
    let size = disk_size(folder).unwrap_or_else(|| sizeless_limit(folder));
    let files = usize::try_from(size / 8 / default.journal_file_bytes);
    files.unwrap_or(usize::MAX).clamp(2, default.journal_files_max)
}

/// Whether free space is so low that retaining the raft log for an offline peer could fill the disk.
pub(crate) fn is_short_of_space(folder: &Path) -> bool {
    const FREE_BYTES_MIN: u64 = 2 << 30;
    OsDisk
        .free_bytes(folder)
        .unwrap_or_else(|| sizeless_limit(folder))
        < FREE_BYTES_MIN
}

/// The default of `max_file_store`: 75% of the disk space that is free or already used by the store.
pub(super) fn default_limit(folder: &Path) -> u64 {
    match OsDisk.free_bytes(folder) {
        Some(free) => free.saturating_add(own_usage(folder)) / 4 * 3,
        None => sizeless_limit(folder),
    }
}

/// Disk space that the store can reuse, which excludes that of nats-server's files beside it.
fn own_usage(folder: &Path) -> u64 {
    let entries = super::privacy::OWN_ENTRIES.iter();
    entries.map(|name| disk_usage(&folder.join(name))).sum()
}

/// The limit on a file system without a size. One in memory gets half of that, as a tmpfs does by default.
fn sizeless_limit(folder: &Path) -> u64 {
    let kind = rustix::fs::statfs(folder).map(|found| i128::from(found.f_type) & 0xffff_ffff);
    if kind.is_ok_and(|kind| IN_MEMORY_TYPES.contains(&kind)) {
        super::available_memory() / 2
    } else {
        UNKNOWN_DISK_BYTES
    }
}

/// If `bytes` of nats-server's files would not fit into the empty store in `folder`: the bytes needed and available.
pub fn lack_of_room(folder: &Path, bytes: u64) -> Option<(u64, u64)> {
    // Our records and indexes are larger, and messages pass through the journal.
    let journal = journal_files_max(folder) as u64 * StoreOptions::default().journal_file_bytes;
    let needed = bytes.saturating_add(bytes / 4 + bytes.min(journal) + reserve_bytes(folder));
    let available = match OsDisk.free_bytes(folder) {
        Some(free) => free.saturating_add(own_usage(folder)),
        None => sizeless_limit(folder),
    };
    (needed > available).then_some((needed, available))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_os = "linux")]
    #[test]
    fn a_file_system_without_a_size_is_not_taken_for_a_small_one() {
        let sizeless = Path::new("/proc/sys/fs");
        assert_eq!(default_limit(sizeless), UNKNOWN_DISK_BYTES);
        assert_eq!(
            journal_files_max(sizeless),
            StoreOptions::default().journal_files_max
        );
        assert!(!is_short_of_space(sizeless));
        assert_eq!(lack_of_room(sizeless, 1 << 30), None);
        assert!(lack_of_room(&std::env::temp_dir(), 1 << 60).is_some());
    }
}
