//! The scenario's bucket: SeaweedFS behind a proxy, or a folder.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use natterjack_launcher::{HttpProxy, ProxyMode, Seaweed};
use natterjack_tests::Outcome;
use serde_json::Value;

const PREFIX: &str = "cold";
const REQUEST_DELAY: Duration = Duration::from_millis(5);

pub(super) enum Bucket {
    Seaweed(Seaweed, HttpProxy),
    Folder(PathBuf),
}

/// The files below `folder`. One that is removed meanwhile is left out.
pub(super) fn files(folder: &Path) -> Vec<(PathBuf, std::fs::Metadata)> {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let found = entries.flat_map(|entry| match entry.metadata() {
        Ok(metadata) if !metadata.is_dir() => vec![(entry.path(), metadata)],
        _ => files(&entry.path()),
    });
    found.collect()
}

/// Adds the files below `folder` of a SeaweedFS filer.
fn list_filer(port: u16, folder: &str, objects: &mut BTreeMap<String, String>) -> Outcome {
    let mut socket = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
    socket.set_read_timeout(Some(Duration::from_secs(20)))?;
    let request = format!("GET {folder}/?limit=10000 HTTP/1.0\r\nAccept: application/json\r\n\r\n");
    socket.write_all(request.as_bytes())?;
    let mut response = BufReader::new(socket);
    // The headers have no brace. The filer may leave the connection open, so read no further than the page.
    response.skip_until(b'{')?;
    let mut pages = serde_json::Deserializer::from_reader(b"{".chain(response)).into_iter();
    let page: Value = pages.next().ok_or("no page")??;
    for entry in page["Entries"].as_array().into_iter().flatten() {
        let path = entry["FullPath"].as_str().ok_or("an entry has no path")?;
        // Go's mode bit of a directory.
        if entry["Mode"].as_u64().unwrap_or(0) & 1 << 31 == 0 {
            objects.insert(path.to_owned(), entry.to_string());
        } else {
            list_filer(port, path, objects)?;
        }
    }
    Ok(())
}

impl Bucket {
    /// Starts SeaweedFS. Without it, outside CI, the bucket is a folder below `folder`.
    pub(super) fn start(folder: &Path) -> Outcome<Self> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        if !crate::is_ci() && !std::env::split_paths(&path).any(|folder| folder.join("weed").is_file()) {
            crate::say(
                "`weed` (SeaweedFS) is not on the PATH: the tier is a folder, which an outage moves away",
            );
            return Ok(Self::Folder(folder.join(PREFIX)));
        }
        let weed = Seaweed::start()?;
        let proxy = HttpProxy::start(weed.port(), REQUEST_DELAY)?;
        Ok(Self::Seaweed(weed, proxy))
    }

    pub(super) const fn name(&self) -> &'static str {
        match self {
            Self::Seaweed(..) => "SeaweedFS",
            Self::Folder(_) => "a folder, without S3",
        }
    }

    /// The keys of a tier's block that name this bucket.
    pub(super) fn keys(&self) -> String {
        match self {
            Self::Seaweed(_, proxy) => Seaweed::tier_keys(proxy.port(), PREFIX),
            Self::Folder(root) => format!("url: \"file://{}\"", root.display()),
        }
    }

    /// Begins or ends an outage. A folder has only one kind.
    pub(super) fn set_mode(&self, mode: ProxyMode) -> Outcome {
        match self {
            Self::Seaweed(_, proxy) => proxy.set_mode(mode),
            Self::Folder(root) if mode == ProxyMode::Forward => {
                // As a mount would, this hides what a server has created in the folder's place.
                drop(std::fs::rename(root, root.with_extension("hidden")));
                std::fs::rename(root.with_extension("away"), root)?;
                drop(std::fs::remove_dir_all(root.with_extension("hidden")));
            }
            Self::Folder(root) => std::fs::rename(root, root.with_extension("away"))?,
        }
        Ok(())
    }

    /// The objects of all streams, each with a text that changes when it is written.
    pub(super) fn objects(&self) -> Outcome<BTreeMap<String, String>> {
        let mut objects = BTreeMap::new();
        match self {
            Self::Seaweed(weed, _) => {
                let folder = format!("/buckets/{}/{PREFIX}/$G", Seaweed::BUCKET);
                list_filer(weed.filer_port(), &folder, &mut objects)?;
            }
            Self::Folder(root) => {
                for (path, file) in files(&root.join("$G")) {
                    let version = (file.ino(), file.len(), file.modified()?);
                    objects.insert(path.display().to_string(), format!("{version:?}"));
                }
            }
        }
        Ok(objects)
    }
}
