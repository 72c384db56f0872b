//! The file that marks a store while an import writes to it. It lists the streams of that import, so that the next one can
//! remove them. No server starts on a marked store.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use natterjack_store::disk::{make_dir, replace_file};
use natterjack_store::{Disk as _, OsDisk, SAFE_FOLDER};

const FILE: &str = "IMPORT-UNFINISHED";

/// The folders that have the mark. nats-server deletes the second copy, and earlier versions know only that one.
fn places(folder: &Path) -> [PathBuf; 2] {
    [folder.join(SAFE_FOLDER), folder.to_owned()]
}

fn marked_places(folder: &Path) -> impl Iterator<Item = PathBuf> {
    places(folder)
        .into_iter()
        .filter(|place| place.join(FILE).exists())
}

/// Whether the store in `folder` is marked.
pub fn is_marked(folder: &Path) -> bool {
    marked_places(folder).next().is_some()
}

/// Marks the store in `folder` durably, for the import of `streams`, which are given by account and name.
pub fn mark(folder: &Path, streams: &[(String, String)]) -> io::Result<()> {
    let list = serde_json::to_vec(streams)?;
    places(folder).iter().try_for_each(|place| {
        make_dir(&OsDisk, place)?;
        replace_file(&OsDisk, &place.join(FILE), &list)
    })
}

/// The streams of an import that has not finished. An incomplete list was written before any of them.
pub fn streams(folder: &Path) -> io::Result<Vec<(String, String)>> {
    let Some(place) = marked_places(folder).next() else {
        return Ok(Vec::new());
    };
    Ok(serde_json::from_slice(&fs::read(place.join(FILE))?).unwrap_or_default())
}

/// Removes the mark durably.
pub fn unmark(folder: &Path) -> io::Result<()> {
    marked_places(folder).try_for_each(|place| {
        fs::remove_file(place.join(FILE))?;
        OsDisk.sync_dir(&place)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn either_copy_marks_the_store() {
        let store = tempfile::tempdir().unwrap();
        let (folder, list) = (store.path(), [("A".to_owned(), "S".to_owned())]);
        for lost in places(folder) {
            mark(folder, &list).unwrap();
            fs::remove_file(lost.join(FILE)).unwrap();
            assert!(is_marked(folder));
            assert_eq!(streams(folder).unwrap(), list);
            unmark(folder).unwrap();
            assert!(!is_marked(folder));
        }
    }
}
