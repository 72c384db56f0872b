//! The list of an account's streams, by which a restore notices that folders of a backup are missing.
//!
//! It is kept inside the streams' folders, since other tools take everything beside them for a stream's backup. Each
//! folder has the number of streams, and a bounded number of them also have the names.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde::{Deserialize, Serialize};

use crate::files;
use crate::view::human::plural;

const FILE: &str = "account.json";
/// Maximum number of folders with the names.
const COPIES_MAX: usize = 32;

#[derive(Debug, Default, Serialize, Deserialize)]
struct AccountList {
    count: usize,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    streams: Vec<String>,
}

/// Writes the list into `folder`, which is that of the stream at `position` in `names`.
pub(super) fn write(folder: &Path, names: &[String], position: usize) -> anyhow::Result<()> {
    let has_names = position.is_multiple_of(names.len().div_ceil(COPIES_MAX));
    let list = AccountList {
        count: names.len(),
        streams: if has_names { names.to_vec() } else { Vec::new() },
    };
    files::create_dir_all(folder)?;
    files::replace(&folder.join(FILE), &serde_json::to_vec(&list)?)
}

/// Describes the streams that the lists in `folders` have, and that have no folder. Other tools write no list.
pub(super) fn missing(folders: &[PathBuf]) -> anyhow::Result<Option<String>> {
    let (mut count, mut listed) = (0, BTreeSet::new());
    for file in folders.iter().map(|folder| folder.join(FILE)) {
        if file.try_exists()? {
            let list: AccountList = serde_json::from_str(&files::read_text(&file)?)
                .with_context(|| format!("{} is damaged, so streams may be missing", file.display()))?;
            count = count.max(list.count);
            listed.extend(list.streams);
        }
    }
    for name in folders.iter().filter_map(|folder| folder.file_name()) {
        listed.remove(&*name.to_string_lossy());
    }
    let absent = count.saturating_sub(folders.len()).max(listed.len());
    let names = listed.into_iter().collect::<Vec<_>>().join(", ");
    let names = if names.is_empty() {
        names
    } else {
        format!(" ({names})")
    };
    Ok((absent > 0).then(|| {
        format!(
            "the backup lacks the folders of {}{names}",
            plural(absent, "stream")
        )
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_folder_tells_that_others_are_missing() {
        let dir = tempfile::tempdir().unwrap();
        let names: Vec<String> = (0..40).map(|n| format!("S{n:02}")).collect();
        let folders: Vec<PathBuf> = names.iter().map(|name| dir.path().join(name)).collect();
        for (position, folder) in folders.iter().enumerate() {
            write(folder, &names, position).unwrap();
        }
        assert_eq!(missing(&folders).unwrap(), None);
        assert!(
            missing(&folders[2..])
                .unwrap()
                .unwrap()
                .ends_with("2 streams (S00, S01)")
        );
        assert!(missing(&folders[1..2]).unwrap().unwrap().ends_with("39 streams"));
    }
}
