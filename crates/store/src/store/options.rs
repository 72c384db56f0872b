//! The settings of a store.

use crate::crypto::Encryption;
use crate::journal::SyncMode;

/// Settings of a store.
#[derive(Debug, Clone)]
pub struct StoreOptions {
    /// When data is synced.
    pub sync: SyncMode,
    /// Size of a journal file, bytes.
    pub journal_file_bytes: u64,
    /// Space reserved so that deletions work on a full disk, bytes.
    pub reserve_bytes: u64,
    /// Number of full journal files above which streams are asked for checkpoints.
    pub journal_files_max: usize,
    /// Size of the journal's queue above which appends are refused, bytes.
    pub queue_bytes_max: usize,
    /// Encryption; `None` for none. An encrypted store can only be opened with its key.
    pub encryption: Option<Encryption>,
    /// Memory budget that all streams on disk share for subject indexes, bytes; beyond it, indexes are written to disk.
    pub memory_bytes_max: usize,
}

impl Default for StoreOptions {
    fn default() -> Self {
        Self {
            sync: SyncMode::Always,
            journal_file_bytes: 16 * 1024 * 1024,
            reserve_bytes: 8 * 1024 * 1024,
            journal_files_max: 16,
            queue_bytes_max: 256 * 1024 * 1024,
            encryption: None,
            memory_bytes_max: 128 * 1024 * 1024,
        }
    }
}
