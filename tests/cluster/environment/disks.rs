//! A separate file system for each server: a small one that can be filled, or one whose power can be cut. Needs root.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use natterjack_tests::Outcome;
use rustix::process::Signal;

use crate::servers::Cluster;

/// Size of a disk whose power can be cut. It is a sparse file in memory. Random faults leave damaged files on it, which servers
/// keep.
const DISK: &str = "2G";

/// `EXT4_IOC_SHUTDOWN`, which makes ext4 drop everything that is not on disk, including its journal.
const CUT: &str = "import fcntl, os, struct, sys
for path in sys.argv[1:]:
    fcntl.ioctl(os.open(path, os.O_RDONLY), 0x8004587d, struct.pack('I', 2))";

/// Where the servers' stores are.
#[derive(Debug, Default)]
pub(crate) enum Disks {
    /// Folders of one file system.
    #[default]
    Shared,
    /// A tmpfs for each server.
    Small,
    /// A disk image for each server, in this folder.
    Powered(PathBuf),
}

fn run(program: &str, arguments: &[&str], path: &Path) -> Outcome {
    let done = Command::new(program).args(arguments).arg(path).output()?;
    if done.status.success() {
        return Ok(());
    }
    let text = String::from_utf8_lossy(&done.stderr).trim().to_owned();
    Err(format!("{program} {}: {text}", path.display()).into())
}

impl Cluster {
    fn store(&self, n: usize) -> PathBuf {
        self.nodes[n].folder.join("store")
    }

    /// Gives each server a file system of its own that holds `size`. Servers must not run yet.
    pub(crate) fn limit_disks(&mut self, size: &str) -> Outcome {
        self.disks = Disks::Small;
        for n in 0..self.nodes.len() {
            let store = self.store(n);
            std::fs::create_dir_all(&store)?;
            let size = format!("size={size}");
            run("mount", &["-t", "tmpfs", "-o", &size, "none"], &store)?;
        }
        Ok(())
    }

    /// Fills a server's file system, or frees the space again.
    pub(crate) fn fill_disk(&self, n: usize, is_full: bool) -> Outcome {
        let path = self.store(n).join("filler");
        if !is_full {
            return Ok(std::fs::remove_file(path)?);
        }
        let mut file = std::fs::File::create(path)?;
        let some = vec![1; 1 << 20];
        // The write fails once the disk is full.
        while file.write_all(&some).is_ok() {}
        Ok(())
    }

    /// Gives each server a disk of its own whose power can be cut. Servers must not run yet.
    pub(crate) fn power_disks(&mut self) -> Outcome {
        let images = self.folder().join("disks");
        std::fs::create_dir_all(&images)?;
        run("mount", &["-t", "tmpfs", "none"], &images)?;
        self.disks = Disks::Powered(images);
        for n in 0..self.nodes.len() {
            let image = self.image(n)?;
            std::fs::create_dir_all(self.store(n))?;
            run("truncate", &["-s", DISK], &image)?;
            run("mkfs.ext4", &["-q", "-F", "-m", "0"], &image)?;
            self.mount(n)?;
        }
        Ok(())
    }

    fn image(&self, n: usize) -> Outcome<PathBuf> {
        match &self.disks {
            Disks::Powered(images) => Ok(images.join(&self.nodes[n].name)),
            Disks::Shared | Disks::Small => Err("the servers' disks have no power to cut".into()),
        }
    }

    fn mount(&self, n: usize) -> Outcome {
        let image = self.image(n)?;
        let image = image.to_str().ok_or("no path")?;
        run("mount", &["-o", "loop", image], &self.store(n))
    }

    /// Cuts the power of several servers at once. Their processes are killed, and their disks keep only what was synced.
    pub(crate) fn cut_power(&mut self, servers: &[usize]) -> Outcome {
        let stores = servers.iter().map(|n| self.store(*n));
        let cut = Command::new("python3").args(["-c", CUT]).args(stores).output()?;
        if !cut.status.success() {
            return Err(String::from_utf8_lossy(&cut.stderr).into_owned().into());
        }
        for &n in servers {
            if std::fs::write(self.store(n).join("written"), "").is_ok() {
                return Err("the disk takes writes without power".into());
            }
            self.signal(n, Signal::KILL)?;
        }
        for &n in servers {
            run("umount", &[], &self.store(n))?;
            self.mount(n)?;
        }
        Ok(())
    }

    /// Unmounts the file systems.
    pub(crate) fn release_disks(&self) {
        if matches!(self.disks, Disks::Shared) {
            return;
        }
        for n in 0..self.nodes.len() {
            let _gone = run("umount", &["-l"], &self.store(n));
        }
        if let Disks::Powered(images) = &self.disks {
            let _gone = run("umount", &["-l"], images);
        }
    }
}
