//! The tier of a round: a folder, or a prefix in SeaweedFS behind a proxy.

use std::convert::Infallible;
use std::path::PathBuf;
use std::time::Duration;

use natterjack_launcher::{HttpProxy, ProxyMode, Seaweed};
use natterjack_tests::Outcome;
use tokio::time::sleep;

use crate::plan::Dice;

#[derive(Debug)]
pub(crate) enum Bucket {
    Folder(PathBuf),
    S3(HttpProxy, u64),
}

impl Bucket {
    pub(crate) fn new(weed: Option<&Seaweed>, folder: PathBuf, seed: u64) -> Outcome<Self> {
        Ok(match weed {
            Some(weed) => Self::S3(HttpProxy::start(weed.port(), Duration::ZERO)?, seed),
            None => Self::Folder(folder),
        })
    }

    /// Saves all streams.
    pub(crate) fn config(&self) -> String {
        let keys = match self {
            Self::Folder(folder) => format!("url: \"file://{}\"", folder.display()),
            Self::S3(proxy, seed) => Seaweed::tier_keys(proxy.port(), &format!("seed{seed}")),
        };
        format!(
            "jetstream {{ tiers {{ cold {{ {keys}\nupload_interval: \"300ms\", delete_delay: \"5s\" }} }} }}\n\
             stream_policies: [{{ tier: cold }}]\n"
        )
    }

    pub(crate) fn set_mode(&self, mode: ProxyMode) {
        match self {
            Self::S3(proxy, _) => proxy.set_mode(mode),
            Self::Folder(folder) => {
                let away = folder.with_extension("away");
                if mode != ProxyMode::Forward {
                    drop(std::fs::rename(folder, away));
                } else if away.exists() {
                    // Mounting a disk hides what a new server has written to its mount point.
                    let is_back = (0..1000).any(|_| {
                        drop(std::fs::remove_dir_all(folder));
                        std::fs::rename(&away, folder).is_ok()
                    });
                    assert!(is_back, "{} cannot be put back", folder.display());
                }
            }
        }
    }

    /// Fails every few moments, until it is dropped. The last outage may then still last.
    pub(crate) async fn flicker(&self, mut dice: Dice) -> Infallible {
        loop {
            // The time between two outages.
            sleep(Duration::from_millis(dice.below(600) as u64)).await;
            self.set_mode(dice.pick(&[ProxyMode::Refuse, ProxyMode::Hang]));
            // The length of one.
            sleep(Duration::from_millis(dice.below(300) as u64)).await;
            self.set_mode(ProxyMode::Forward);
        }
    }
}
