//! Segment files that are hard links to journal files, see [`crate::journal::linkable`]. The journal may still be using
//! such a file, so segment jobs never write or sync it.

use std::io;
use std::path::Path;
use std::sync::Arc;

use super::data::Data;
use super::{BLOCKS_MAGIC, MAGIC, PACKED_MAGIC};
use crate::disk::{Disk, DiskFile};
use crate::journal::files::HEADERS_BYTES;
use crate::journal::linkable::{Header, LinkableFile, read_linkable};

/// Returns the journal header of a segment file with this content, if it is linked.
pub(crate) fn header_in(content: &[u8]) -> Option<Header> {
    // In other segments a message could imitate the header's second copy.
    let is_other = [MAGIC, BLOCKS_MAGIC, PACKED_MAGIC]
        .iter()
        .any(|magic| content.starts_with(magic));
    read_linkable(content).filter(|_| !is_other)
}

/// Reads the journal header of a segment file, if it is linked.
pub(crate) fn header_of(file: &dyn DiskFile) -> io::Result<Option<Header>> {
    let mut start = vec![0; HEADERS_BYTES];
    let read = file.read_at(&mut start, 0)?;
    Ok(header_in(&start[..read]))
}

/// Describes the existing segment file at `path`, whose whole content is `data`, if it is linked.
pub(crate) fn describe(path: &Path, data: &Data) -> Option<Arc<LinkableFile>> {
    Some(Arc::new(LinkableFile {
        header: header_in(&data.plain()?)?,
        path: path.to_owned(),
        bytes: data.end(),
    }))
}

/// Opens or creates a segment file for writing. A link that an earlier run left under that name is removed first.
pub(super) fn open_unlinked(disk: &dyn Disk, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
    let file = disk.open(path)?;
    if file.is_empty()? || header_of(file.as_ref())?.is_none() {
        return Ok(file);
    }
    disk.remove(path)?;
    disk.open(path)
}

/// Makes `path` a link to `source` unless it is one, and opens it. Returns `None` if the records must be copied: the
/// link cannot be made, or an earlier job has begun a copy.
pub(super) fn link(
    disk: &dyn Disk,
    source: &LinkableFile,
    path: &Path,
) -> io::Result<Option<Arc<dyn DiskFile>>> {
    match disk.open_existing(path) {
        Ok(file) => match header_of(file.as_ref())? {
            Some(header) if header == source.header => return Ok(Some(file)),
            Some(_) => disk.remove(path)?,
            None => return Ok(None),
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    if disk.link(&source.path, path).is_err() {
        return Ok(None);
    }
    disk.open_existing(path).map(Some)
}
