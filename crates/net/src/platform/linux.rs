//! [`Platform`] with `/proc`, control groups and the other calls that only Linux has.

use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use natterjack_files::read_text;

use super::Platform;

pub(super) struct Linux;

impl Platform for Linux {
    fn resident_bytes(&self) -> u64 {
        let statm = read_text("/proc/self/statm").unwrap_or_default();
        let pages = statm.split(' ').nth(1).and_then(|pages| pages.parse().ok());
        pages.unwrap_or(0_u64) * rustix::param::page_size() as u64
    }

    #[allow(clippy::useless_conversion, reason = "the total is a C `long`")]
    fn machine_memory_bytes(&self) -> u64 {
        let info = rustix::system::sysinfo();
        u64::from(info.totalram).saturating_mul(info.mem_unit.into())
    }

    fn memory_limit_bytes(&self) -> Option<u64> {
        let cgroups = read_text("/proc/self/cgroup").ok()?;
        // An unlimited group has the text `max`.
        let limit = |path: &PathBuf| read_text(path).ok()?.trim().parse().ok();
        cgroup_limit_files(&cgroups).iter().filter_map(limit).min()
    }

    fn process_names(&self) -> Vec<(u32, String)> {
        let with_name = |pid| {
            let name = read_text(format!("/proc/{pid}/comm")).ok()?;
            Some((pid, name.trim_end().to_owned()))
        };
        pids().filter_map(with_name).collect()
    }

    fn process_using(&self, folder: &Path) -> Option<u32> {
        let folder = folder.canonicalize().ok()?;
        pids().filter(|pid| *pid != std::process::id()).find(|pid| {
            let open = entries(&format!("/proc/{pid}/fd"));
            let mut files = open.filter_map(|entry| fs::read_link(entry.path()).ok());
            files.any(|file| file.starts_with(&folder) && file != folder)
        })
    }

    fn descriptors_max(&self) -> Option<u64> {
        None
    }

    fn unix_address(&self, name: &str) -> io::Result<SocketAddr> {
        match name.strip_prefix('@') {
            Some(name) => SocketAddr::from_abstract_name(name),
            None => SocketAddr::from_pathname(name),
        }
    }

    fn disable_huge_pages(&self) -> io::Result<()> {
        Ok(nix::sys::prctl::set_thp_disable(true)?)
    }
}

/// The readable entries of `folder`.
fn entries(folder: &str) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten()
}

fn pids() -> impl Iterator<Item = u32> {
    entries("/proc").filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Paths of the memory limit files of this process's cgroup and its ancestors, for cgroup v2 and v1.
fn cgroup_limit_files(cgroups: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for line in cgroups.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (root, name) = match fields.next() {
            Some("") => ("/sys/fs/cgroup", "memory.max"),
            Some("memory") => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes"),
            _ => continue,
        };
        let group = fields.next().unwrap_or_default().trim_start_matches('/');
        let inner = Path::new(root).join(group);
        files.extend(
            inner
                .ancestors()
                .take_while(|path| path.starts_with(root))
                .map(|path| path.join(name)),
        );
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_of_parent_cgroups_apply() {
        let names = |cgroups: &str| -> Vec<String> {
            let files = cgroup_limit_files(cgroups);
            files.iter().map(|f| f.display().to_string()).collect()
        };
        assert_eq!(
            names("0::/a/b\n"),
            [
                "/sys/fs/cgroup/a/b/memory.max",
                "/sys/fs/cgroup/a/memory.max",
                "/sys/fs/cgroup/memory.max"
            ]
        );
        assert_eq!(
            names("5:cpu:/x\n4:memory:/\n"),
            ["/sys/fs/cgroup/memory/memory.limit_in_bytes"]
        );
    }
}
