//! Resources shared by all segments of a store, and the encryption of their files.

use std::io;
use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};

use super::BLOCKS_MAGIC;
use super::blocks::cache::BlockCache;
use super::bulk::BulkWriter;
use super::index::OpenIndexes;
use super::lazy::{FileBytes, Opener};
use super::packed::OpenPacked;
use crate::crypto::{self, FILE_KEY_BYTES, FileKey, Sealer, Vault};
use crate::damage::Damage;
use crate::disk::DiskFile;

/// Resources shared by all segments of a store.
#[derive(Debug, Default)]
pub(crate) struct SegmentContext {
    /// The store's key, if it is encrypted.
    pub(crate) vault: Option<Arc<Vault>>,
    pub(super) cache: BlockCache,
    pub(super) bulk: BulkWriter,
    pub(super) open_indexes: OpenIndexes,
    pub(super) open_packed: OpenPacked,
    pub(super) damage: Arc<Damage>,
    /// Opens files that are mapped on demand; without it, mapping must succeed.
    pub(crate) opener: OnceLock<Opener>,
    /// Next id for a block file in the block cache.
    pub(super) next: AtomicU64,
}

impl SegmentContext {
    pub(crate) fn new(vault: Option<Arc<Vault>>, damage: Arc<Damage>) -> Self {
        Self {
            vault,
            damage,
            ..Self::default()
        }
    }

    /// Returns the first `len` bytes of `file`, which is at `path`: mapped permanently while the system allows.
    ///
    /// # Errors
    /// When the file is shorter.
    pub(crate) fn content(&self, path: &Path, file: &dyn DiskFile, len: usize) -> io::Result<FileBytes> {
        match self.opener.get() {
            Some(opener) => opener.content(path, file, len),
            None => file.map(len).map(FileBytes::Loaded),
        }
    }

    /// Returns the reports of unrepaired damage.
    pub(crate) fn reports(&self) -> Vec<String> {
        self.damage.reports()
    }
}

/// The salt or key parameters that all blocks of a file carry, and its sealer if it is encrypted.
#[derive(Debug, Clone)]
pub(super) struct FileCrypto {
    pub(super) key: [u8; FILE_KEY_BYTES],
    pub(super) sealer: Option<Arc<Sealer>>,
}

impl FileCrypto {
    /// Creates the parameters for a new file.
    pub(super) fn create(pool: &SegmentContext, path: &Path) -> io::Result<Self> {
        let Some(vault) = &pool.vault else {
            let key = FileKey::salt_only()?;
            return Ok(Self { key, sealer: None });
        };
        let (key, sealer) = vault.new_file_key(&crypto::purpose(BLOCKS_MAGIC, path))?;
        Ok(Self {
            key: key.to_bytes(),
            sealer: Some(Arc::new(sealer)),
        })
    }

    /// Derives the sealer of an existing file from its stored `key`.
    pub(super) fn open(pool: &SegmentContext, path: &Path, key: [u8; FILE_KEY_BYTES]) -> io::Result<Self> {
        let Some(known) = FileKey::from_bytes(&key) else {
            return Ok(Self { key, sealer: None });
        };
        let purpose = crypto::purpose(BLOCKS_MAGIC, path);
        let Some(sealer) = pool.vault.as_ref().and_then(|v| v.open(&known, &purpose)) else {
            let text = format!(
                "{} is encrypted with a key that KEYS does not hold",
                path.display()
            );
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, text));
        };
        Ok(Self {
            key,
            sealer: Some(Arc::new(sealer)),
        })
    }
}
