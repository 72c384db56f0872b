//! Lists quarantined data: files and folders with the suffix `.damaged`, and stray streams with `.unnamed`. The server
//! ignores them; this module reports what is readable in them.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::Report;
use crate::damage::ASIDE;
use crate::disk::{Disk, read_file};
use crate::ids::GroupId;
use crate::record::Message;
use crate::segment::data::Data;
use crate::segment::pool::Pool;
use crate::segment::{HOLE, parse_name, write};
use crate::strays::UNNAMED;

/// Returns the ids and folders of quarantined streams.
pub(super) fn streams(disk: &dyn Disk, root: &Path) -> io::Result<Vec<(GroupId, PathBuf)>> {
    let dir = root.join("streams");
    let mut names = disk.list(&dir)?;
    names.sort_unstable();
    let number = |name: &String| {
        let (number, why) = name.split_once('.')?;
        let is_aside = [ASIDE, UNNAMED]
            .iter()
            .any(|set_aside| why.starts_with(&set_aside[1..]));
        is_aside.then(|| u32::from_str_radix(number, 16).ok()).flatten()
    };
    let found = names.iter().filter_map(|name| {
        let id = GroupId(number(name)?);
        Some((id, dir.join(name)))
    });
    Ok(found.collect())
}

/// Returns the original folder of a quarantined stream. Its encrypted files decrypt only under that path.
pub(super) fn before(dir: &Path) -> PathBuf {
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    dir.with_file_name(name.split('.').next().unwrap_or(&name))
}

/// Reports all quarantined data of the store.
pub(super) fn look(disk: &dyn Disk, pool: &Arc<Pool>, root: &Path, report: &mut Report) -> io::Result<()> {
    look_in(disk, &root.join("journal"), report)?;
    for kind in ["groups", "streams"] {
        for name in super::list_numbers(disk, &root.join(kind))? {
            look_in(disk, &root.join(kind).join(name), report)?;
        }
    }
    for (group, dir) in streams(disk, root)? {
        let mut messages = 0;
        for name in disk.list(&dir)?.iter().filter(|name| parse_name(name).is_some()) {
            messages += count(disk, pool, &dir.join(name), &before(&dir).join(name))?;
        }
        report.aside.push(format!(
            "{}: unreferenced stream {group} is quarantined; {messages} messages in it can be read and are exported",
            dir.display()
        ));
    }
    Ok(())
}

/// Reports the quarantined files in one folder. Missing messages are reported with their stream.
fn look_in(disk: &dyn Disk, dir: &Path, report: &mut Report) -> io::Result<()> {
    let mut names = disk.list(dir)?;
    names.sort_unstable();
    for name in names.iter().filter_map(|name| name.strip_suffix(ASIDE)) {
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
        let path = dir.join(format!("{name}{ASIDE}"));
        report
            .aside
            .push(format!("{}: quarantined: {what}", path.display()));
    }
    Ok(())
}

/// Counts the intact records in the segment file at `path`, which was created at `original_path`.
pub(super) fn count(disk: &dyn Disk, pool: &Arc<Pool>, path: &Path, made_as: &Path) -> io::Result<u64> {
    let name = made_as.file_name().unwrap_or_default().to_string_lossy();
    let Some(id) = parse_name(&name) else {
        return Ok(0);
    };
    let data = Data::open(pool, made_as, id, read_file(disk, path)?.into())?;
    let offsets = write::scan(&data, id.base, data.end());
    let whole = |at: &&u32| data.from(**at as usize).and_then(Message::check).is_some();
    let there = offsets.iter().filter(|at| **at != HOLE).filter(whole);
    Ok(there.count() as u64)
}
