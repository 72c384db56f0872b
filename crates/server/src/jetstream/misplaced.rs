//! Detects misplaced folders: a stream's folder under the store id of a different stream, as after copying a backup
//! into a store that is not empty. Opening such a folder would mix both streams, so the server refuses to start. No
//! file is changed.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use natterjack_jetstream::meta::{Assignment, Meta};
use natterjack_jsapi::stream::Storage;
use natterjack_store::{OsDisk, read_plain_label, stream_folder};

use super::{JetStream, strays};

/// A cataloged stream's folder whose label names a different stream.
#[derive(Debug)]
pub(crate) struct Misplaced {
    folder: PathBuf,
    listed: Assignment,
    labelled: Assignment,
}

impl fmt::Display for Misplaced {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [labelled, listed] = [&self.labelled, &self.listed].map(|stream| {
            format!(
                "'{} > {}' (created {})",
                stream.account, stream.config.name, stream.created
            )
        });
        let folder = self.folder.display();
        write!(
            f,
            "{folder}: holds stream {labelled}, but the catalog expects stream {listed}"
        )
    }
}

/// The cataloged streams that use file storage and are not replicas.
pub(crate) fn file_streams(meta: &Meta) -> impl Iterator<Item = &Assignment> {
    let is_replica = |stream: &Assignment| meta.replicas().any(|(_, local)| local == stream.group);
    meta.streams()
        .filter(move |stream| stream.config.storage == Storage::File && !is_replica(stream))
}

/// Finds the misplaced folders of the store in `root`. Skips folders whose label is missing, damaged or encrypted.
pub(crate) fn find(root: &Path, meta: &Meta) -> Vec<Misplaced> {
    let check = |listed: &Assignment| {
        let folder = stream_folder(root, listed.group);
        let (_, labelled) = strays::read_label(&read_plain_label(&OsDisk, &folder)?)?;
        (!strays::is_same(listed, &labelled)).then(|| Misplaced {
            folder,
            listed: listed.clone(),
            labelled,
        })
    };
    file_streams(meta).filter_map(check).collect()
}

impl JetStream {
    /// Fails with a message for the log if a folder is misplaced. The folder is not quarantined automatically, since it
    /// may hold files of both streams.
    pub(super) fn refuse_misplaced(&self) -> Result<(), String> {
        let found = self.meta.read(|meta| find(&self.folder, meta));
        if found.is_empty() {
            return Ok(());
        }
        let free = u64::from(self.next.load(Ordering::Relaxed));
        let advise = |(n, misplaced): (usize, &Misplaced)| {
            format!(
                "{misplaced}: put the folder of {:?} back, or rename this one to {:08x}, which recovers {:?} and leaves the expected stream with only its messages in the journal",
                misplaced.listed.config.name,
                free + n as u64,
                misplaced.labelled.config.name
            )
        };
        let lines: Vec<String> = found.iter().enumerate().map(advise).collect();
        Err(lines.join("; "))
    }
}
