//! Collects reports of damage and failures for logs, health checks and metrics. Damaged files are quarantined, never
//! deleted.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;

use crate::disk::Disk;
use crate::ids::{GroupId, Seq};

/// Maximum length of each list of reports.
const REPORTS_MAX: usize = 1000;

/// Suffix of quarantined files.
pub(crate) const QUARANTINE_SUFFIX: &str = ".damaged";

/// Returns the name that `path` has in quarantine.
pub(crate) fn quarantine_path(path: &Path) -> PathBuf {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(QUARANTINE_SUFFIX);
    path.with_file_name(name)
}

/// Appends `text` unless the list is full.
fn push_bounded(list: &Mutex<Vec<String>>, text: String) {
    let mut list = list.lock();
    if list.len() < REPORTS_MAX {
        list.push(text);
    }
}

/// Damage, warnings and notices reported since the store was opened.
#[derive(Debug, Default)]
pub(crate) struct Damage {
    reports: Mutex<Vec<String>>,
    /// Number of leading reports whose damage has been repaired.
    repaired: AtomicUsize,
    warnings: Mutex<Vec<String>>,
    notices: Mutex<Vec<String>>,
    lost: Mutex<BTreeSet<(GroupId, Seq)>>,
}

impl Damage {
    /// Reports damage on disk.
    pub(crate) fn report(&self, text: String) {
        let mut reports = self.reports.lock();
        if reports.len() < REPORTS_MAX + self.repaired.load(Ordering::Relaxed) {
            reports.push(text);
        }
    }

    /// Marks the first `count` reports as repaired. New damage in the same place is reported again.
    pub(crate) fn mark_repaired(&self, count: usize) {
        self.repaired.fetch_max(count, Ordering::Relaxed);
        self.lost.lock().clear();
    }

    /// Reports damage unless the same text was reported before.
    pub(crate) fn report_once(&self, text: String) {
        if !self.reports.lock().contains(&text) {
            self.report(text);
        }
    }

    /// Reports a failed operation that will be retried.
    pub(crate) fn warn(&self, text: String) {
        push_bounded(&self.warnings, text);
    }

    /// Reports a harmless event.
    pub(crate) fn notice(&self, text: String) {
        push_bounded(&self.notices, text);
    }

    /// Takes the notices since the last call.
    pub(crate) fn take_notices(&self) -> Vec<String> {
        std::mem::take(&mut self.notices.lock())
    }

    /// Reports an unreadable message.
    pub(crate) fn report_lost(&self, group: GroupId, seq: Seq) {
        if self.lost.lock().insert((group, seq)) {
            self.report(format!("group {group}: message {seq} is damaged"));
        }
    }

    /// Renames a damaged file so that it is kept and no longer read.
    pub(crate) fn quarantine(&self, disk: &dyn Disk, path: &Path) {
        let target = quarantine_path(path);
        match disk.rename(path, &target) {
            Ok(()) => self.report(format!(
                "{}: is corrupt or no longer referenced; quarantined as {}",
                path.display(),
                target.display()
            )),
            Err(error) => self.report(format!(
                "{}: is corrupt and cannot be renamed: {error}",
                path.display()
            )),
        }
    }

    pub(crate) fn has_unrepaired(&self) -> bool {
        self.reports.lock().len() > self.repaired.load(Ordering::Relaxed)
    }

    /// Returns the reports of unrepaired damage.
    pub(crate) fn reports(&self) -> Vec<String> {
        self.reports_from(self.repaired.load(Ordering::Relaxed))
    }

    /// Returns the reports from index `from` on.
    pub(crate) fn reports_from(&self, from: usize) -> Vec<String> {
        self.reports.lock().get(from..).unwrap_or_default().to_vec()
    }

    /// Takes the warnings since the last call.
    pub(crate) fn take_warnings(&self) -> Vec<String> {
        std::mem::take(&mut self.warnings.lock())
    }
}
