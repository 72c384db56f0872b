//! Lists quarantined data: files and folders with the suffix `.damaged`, and stray streams with `.unnamed`. The server
//! ignores them; this module reports what is readable in them.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::Report;
use crate::damage::QUARANTINE_SUFFIX;
use crate::disk::{Disk, read_file};
use crate::identity::strays::STRAY_SUFFIX;
use crate::ids::GroupId;
use crate::record::Message;
use crate::segment::data::Data;
use crate::segment::pool::SegmentContext;
use crate::segment::{HOLE, parse_name, write};

/// Returns the ids and folders of quarantined streams.
pub(super) fn streams(disk: &dyn Disk, root: &Path) -> io::Result<Vec<(GroupId, PathBuf)>> {
    let dir = root.join("streams");
    let mut names = disk.list(&dir)?;
    names.sort_unstable();
    let number = |name: &String| {
        let (number, suffix) = name.split_once('.')?;
        let is_quarantined = [QUARANTINE_SUFFIX, STRAY_SUFFIX]
            .iter()
            .any(|known_suffix| suffix.starts_with(&known_suffix[1..]));
        is_quarantined
            .then(|| u32::from_str_radix(number, 16).ok())
            .flatten()
    };
    let found = names.iter().filter_map(|name| {
        let id = GroupId(number(name)?);
        Some((id, dir.join(name)))
    });
    Ok(found.collect())
}

/// Returns the original folder of a quarantined stream. Its encrypted files decrypt only under that path.
pub(super) fn original_dir(dir: &Path) -> PathBuf {
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    dir.with_file_name(name.split('.').next().unwrap_or(&name))
}

/// Reports all quarantined data of the store.
pub(super) fn report_all(
    disk: &dyn Disk,
    pool: &Arc<SegmentContext>,
    root: &Path,
    report: &mut Report,
) -> io::Result<()> {
    report_dir(disk, &root.join("journal"), report)?;
    for kind in ["groups", "streams"] {
        for name in super::list_group_dirs(disk, &root.join(kind))? {
            report_dir(disk, &root.join(kind).join(name), report)?;
        }
    }
    for (_, dir) in streams(disk, root)? {
        let mut messages = 0;
        for name in disk.list(&dir)?.iter().filter(|name| parse_name(name).is_some()) {
            messages += count_intact(disk, pool, &dir.join(name), &original_dir(&dir).join(name))?;
        }
        report.aside.push(format!(
            "{}: this unreferenced stream is quarantined; {messages} messages in it can be read and are exported",
            dir.display()
        ));
    }
    Ok(())
}

/// Reports the quarantined files in one folder. Missing messages are reported with their stream.
fn report_dir(disk: &dyn Disk, dir: &Path, report: &mut Report) -> io::Result<()> {
    let mut names = disk.list(dir)?;
    names.sort_unstable();
    for name in names
        .iter()
        .filter_map(|name| name.strip_suffix(QUARANTINE_SUFFIX))
    {
        let what = match name.rsplit_once('.').map_or(name, |(_, ending)| ending) {
            "idx" | "run" => "an index; it is rebuilt from the records, so this file can be removed",
            "dat" => "messages of a segment",
            _ if name.starts_with("J-") => {
                "a journal file; its intact entries have been applied, and it is no longer needed"
            }
            _ if name.starts_with("CHECKPOINT") => {
                "a copy of a checkpoint; the other copy, or the journal and the segments, are used instead"
            }
            _ => "its purpose is unknown",
        };
        let path = dir.join(format!("{name}{QUARANTINE_SUFFIX}"));
        report
            .aside
            .push(format!("{}: quarantined: {what}", path.display()));
    }
    Ok(())
}

/// Counts the intact records in the segment file at `path`, which was created at `original_path`.
pub(super) fn count_intact(
    disk: &dyn Disk,
    pool: &Arc<SegmentContext>,
    path: &Path,
    original_path: &Path,
) -> io::Result<u64> {
    let name = original_path.file_name().unwrap_or_default().to_string_lossy();
    let Some(id) = parse_name(&name) else {
        return Ok(0);
    };
    let data = Data::open(pool, original_path, id, read_file(disk, path)?.into())?;
    let offsets = write::scan_all(&data, id.base);
    let is_intact = |at: &&u32| data.bytes_from(**at as usize).and_then(Message::check).is_some();
    let intact = offsets.iter().filter(|at| **at != HOLE).filter(is_intact);
    Ok(intact.count() as u64)
}
