//! Detects misplaced folders: a stream's folder under the store id of a different stream, as after copying a backup
//! into a store that is not empty. Opening such a folder would mix both streams, so the server refuses to start. No
//! file is changed.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use natterjack_jetstream::meta::{Assignment, Meta};
use natterjack_jsapi::stream::Storage;
use natterjack_store::{OsDisk, read_plain_label, stream_folder};

use super::strays;
use crate::JetStream;
use crate::instance::StartError;

/// A cataloged stream's folder whose label names a different stream.
#[derive(Debug)]
pub struct Misplaced {
    folder: PathBuf,
    expected: Assignment,
    labelled: Assignment,
}

impl fmt::Display for Misplaced {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [labelled, expected] = [&self.labelled, &self.expected].map(|stream| {
            format!(
                "'{} > {}' (created {})",
                stream.account, stream.config.name, stream.created
            )
        });
        let folder = self.folder.display();
        write!(
            f,
            "{folder}: holds stream {labelled}, but the catalog expects stream {expected}"
        )
    }
}

/// The cataloged streams that use file storage and are not replicas.
pub fn file_streams(catalog: &Meta) -> impl Iterator<Item = &Assignment> {
    let is_replica = |stream: &Assignment| catalog.replicas().any(|(_, local)| local == stream.group);
    catalog
        .streams()
        .filter(move |stream| stream.config.storage == Storage::File && !is_replica(stream))
}

/// Finds the misplaced folders of the store in `root`. Skips folders whose label is missing, damaged or encrypted.
pub fn find(root: &Path, catalog: &Meta) -> Vec<Misplaced> {
    let check = |expected: &Assignment| {
        let folder = stream_folder(root, expected.group);
        let (_, labelled) = strays::read_label(&read_plain_label(&OsDisk, &folder)?)?;
        (!strays::is_same_stream(expected, &labelled)).then(|| Misplaced {
            folder,
            expected: expected.clone(),
            labelled,
        })
    };
    file_streams(catalog).filter_map(check).collect()
}

/// Tells the operator how to fix each folder. `free_id` is the first unused store id.
pub(crate) fn describe_fixes(found: &[Misplaced], free_id: u64) -> String {
    let describe_fix = |(n, misplaced): (usize, &Misplaced)| {
        format!(
            "{misplaced}: put the folder of {:?} back, or rename this one to {:08x}, which recovers {:?} and leaves the expected stream with only its messages in the journal",
            misplaced.expected.config.name,
            free_id + n as u64,
            misplaced.labelled.config.name
        )
    };
    let lines: Vec<String> = found.iter().enumerate().map(describe_fix).collect();
    lines.join("; ")
}

impl JetStream {
    /// Fails if a folder is misplaced. The folder is not quarantined automatically, since it
    /// may hold files of both streams.
    pub(crate) fn check_misplaced(&self) -> Result<(), StartError> {
        let found = self.catalog.read(|catalog| find(&self.folder, catalog));
        if found.is_empty() {
            return Ok(());
        }
        let free_id = u64::from(self.next_group_id.load(Ordering::Relaxed));
        Err(StartError::Misplaced {
            folders: found,
            free_id,
        })
    }
}
