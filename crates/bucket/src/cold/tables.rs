//! The block tables of a stream's pieces. Each is a file that survives restarts, and is in memory only while in use.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use natterjack_store::Seq;
use natterjack_tier::{Bucket as _, BucketError, Manifest, Piece, Table};

use super::{Stream, disk};

/// A table whose load is shared by concurrent readers.
pub(super) type TableCell = tokio::sync::OnceCell<Result<Arc<Table>, BucketError>>;

/// A piece with its table.
#[derive(Clone)]
pub(super) struct OpenPiece {
    pub(super) piece: Piece,
    pub(super) table: Arc<Table>,
    pub(super) cell: Arc<TableCell>,
}

pub(super) fn corrupt(piece: &Piece) -> BucketError {
    BucketError::Refused(format!("the piece {} is corrupt", piece.name()))
}

impl Stream {
    fn tables_dir(&self, manifest: &Manifest) -> PathBuf {
        let name = format!("{}/{}", self.tier.name(), manifest.folder);
        self.tier.cache.tables_dir.join(crate::digest(name.as_bytes()))
    }

    pub(super) fn manifest(&self) -> Result<Arc<Manifest>, BucketError> {
        let manifest = self.state.lock().manifest.clone();
        manifest.ok_or_else(|| BucketError::Unavailable("the stream has no list of pieces".into()))
    }

    pub(super) async fn open(self: &Arc<Self>, piece: Piece) -> Result<OpenPiece, BucketError> {
        let (first, mut cell) = (Seq(piece.first), Arc::<TableCell>::default());
        {
            let mut state = self.state.lock();
            // `tables` is keyed by first sequence, so a replaced piece must not share the cell of its successor.
            if state.is_current(&piece) {
                let shared = state.tables.get(&first).and_then(Weak::upgrade);
                if let Some(shared) = shared.filter(|shared| !matches!(shared.get(), Some(Err(_)))) {
                    cell = shared;
                } else {
                    state.tables.retain(|_, cell| cell.strong_count() > 0);
                    state.tables.insert(first, Arc::downgrade(&cell));
                }
            }
        }
        let table = cell.get_or_init(|| self.load_table(piece)).await.clone()?;
        Ok(OpenPiece { piece, table, cell })
    }

    /// Reads the table from disk, or else fetches and stores it.
    pub(super) async fn load_table(self: &Arc<Self>, piece: Piece) -> Result<Arc<Table>, BucketError> {
        let (manifest, cache) = (self.manifest()?, &self.tier.cache);
        let wrapped = if piece.is_encrypted {
            &manifest.key[..]
        } else {
            &[]
        };
        let key = self.tier.keys().unwrap(wrapped);
        let key = key.map_err(|error| BucketError::Refused(error.to_string()))?;
        let (path, object) = (
            self.tables_dir(&manifest).join(piece.name()),
            manifest.object(&piece),
        );
        drop(manifest);
        let range = piece.table_range();
        let read = move || crate::folder::read(&path, Some(0..range.end.saturating_sub(range.start)));
        let stored = cache.ordered.run(read).await?.ok();
        if let Some(table) = stored.and_then(|bytes| Table::decode(&piece, key.as_ref(), &bytes)) {
            return Ok(Arc::new(table));
        }
        let _admission = self.tier.shares.admit(&self.share, 0, false).await;
        let bytes = self.fetch(&piece, &object, piece.table_range()).await?;
        let Some(table) = Table::decode(&piece, key.as_ref(), &bytes) else {
            self.state.lock().suspect(&piece);
            return Err(corrupt(&piece));
        };
        if self.state.lock().is_current(&piece) {
            self.store_table(piece, bytes).await;
        }
        Ok(Arc::new(table))
    }

    pub(super) async fn fetch(
        &self,
        piece: &Piece,
        object: &str,
        range: std::ops::Range<u64>,
    ) -> Result<Bytes, BucketError> {
        let fetched = self.tier.get(object, Some(range)).await;
        if matches!(fetched, Err(BucketError::NotFound)) {
            self.state.lock().suspect(piece);
        }
        Ok(fetched?.0)
    }

    pub(super) async fn store_table(self: &Arc<Self>, piece: Piece, bytes: Bytes) {
        let stream = Arc::clone(self);
        let store = move || {
            // A failed write is harmless: the table is then fetched again when it is needed.
            if let Ok(manifest) = stream.manifest() {
                drop(disk::write(
                    &stream.tables_dir(&manifest).join(piece.name()),
                    &bytes,
                ));
            }
        };
        drop(self.tier.cache.ordered.run(store).await);
    }

    /// Removes the tables that a change of the manifest makes obsolete, such as those of the `stale` pieces.
    pub(super) fn update_tables(
        &self,
        old: Option<Arc<Manifest>>,
        new: Option<Arc<Manifest>>,
        stale: Vec<Piece>,
    ) {
        let cache = &self.tier.cache;
        if let Some((old, new)) = old.as_ref().zip(new.as_ref())
            && old.folder == new.folder
        {
            if !stale.is_empty() {
                let dir = self.tables_dir(old);
                let remove = move |piece: &Piece| drop(fs::remove_file(dir.join(piece.name())));
                cache.spawn_in_order(move || stale.iter().for_each(remove));
            }
            return;
        }
        if let Some(dir) = old.map(|old| self.tables_dir(&old)) {
            cache.spawn_in_order(move || drop(fs::remove_dir_all(dir)));
        }
        let Some(new) = new else { return };
        cache.remove_old_ranges();
        // Pieces may have been dropped from the manifest while the server was down.
        let dir = self.tables_dir(&new);
        cache.spawn_in_order(move || {
            let names: BTreeSet<String> = new.pieces.iter().map(Piece::name).collect();
            for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
                if !names.contains(&*entry.file_name().to_string_lossy()) {
                    drop(fs::remove_file(entry.path()));
                }
            }
        });
    }
}
