//! The file that marks a store while an import writes to it. It lists the streams of that import, so that the next one can
//! remove them. No server starts on a marked store.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;

use natterjack_store::OsDisk;
use natterjack_store::disk::replace_file;

const FILE: &str = "IMPORT-UNFINISHED";

/// Whether the store in `folder` is marked.
pub fn is_marked(folder: &Path) -> bool {
    folder.join(FILE).exists()
}

/// Marks the store in `folder` durably, for the import of `streams`, which are given by account and name.
pub fn mark(folder: &Path, streams: &[(String, String)]) -> io::Result<()> {
    replace_file(&OsDisk, &folder.join(FILE), &serde_json::to_vec(streams)?)
}

/// The streams of an import that has not finished. An incomplete list was written before any of them.
pub fn streams(folder: &Path) -> io::Result<Vec<(String, String)>> {
    match fs::read(folder.join(FILE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        file => Ok(serde_json::from_slice(&file?).unwrap_or_default()),
    }
}

/// Removes the mark durably.
pub fn unmark(folder: &Path) -> io::Result<()> {
    fs::remove_file(folder.join(FILE))?;
    File::open(folder)?.sync_all()
}
