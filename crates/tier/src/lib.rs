//! The rules and formats of tiered storage. `README.md` describes the protocol.

#![forbid(unsafe_code)]
#![allow(missing_docs, reason = "an internal crate")]

mod bucket;
mod deletion;
mod head;
mod host;
mod keys;
mod leader;
mod local;
mod manifest;
mod names;
mod piece;
mod search;
mod status;

use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::{join, select};

pub use self::head::{ActiveSchedules, MessageId};
pub use bucket::{Bucket, BucketError, Condition, Listing, Version, without_location};
pub use deletion::Remains;
pub use head::{Content, Found, Head, SavedConsumer, SourcePosition, StreamState};
pub use host::{Applied, Host, Now, Pinned, Shared, Stream, Tier};
pub use keys::{Keys, StreamKey, WrongKey};
pub use leader::restore::marker;
pub use manifest::{
    Change, Entry, Garbage, Limits, Manifest, Names, Phase, Replacement, Saved, Writer, Written,
};
pub use names::{folder, unescape};
pub use piece::{Builder, Piece, Table};
pub use search::list;

/// Why a step of a replica's loop has failed. The loop retries it after a delay.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error(transparent)]
    WrongKey(#[from] WrongKey),
    #[error("the stream's head in the bucket is corrupt, or of a later version")]
    CorruptHead,
    #[error("the stream's head is missing from the bucket")]
    NoHead,
    #[error(
        "the stream's folder in the bucket is empty or out of date. Check the tier's url and endpoint on every server; only if the objects are gone for good, drop what is lost"
    )]
    WrongFolder,
    /// The replica no longer leads, or a proposal has an unknown outcome.
    #[error("the stream's log has not accepted an entry")]
    Interrupted,
    #[error("the account has reached the tier's max_account_bytes of {0}")]
    Quota(u64),
    #[error("{0}")]
    Other(String),
}

impl Error {
    /// The text for an account's users, who must not learn where the tier is.
    #[must_use]
    pub fn for_users(&self) -> String {
        match self {
            Self::Bucket(BucketError::Refused(text) | BucketError::Unavailable(text)) => {
                without_location(text)
            }
            other => other.to_string(),
        }
    }
}

/// Longest delays before a failed step is tried again; the last one repeats. Up to half is left out at random, so that
/// streams which have failed together drift apart.
const RETRY_DELAYS_MS: [u64; 5] = [100, 250, 500, 1000, 2000];
/// Minimum time between two steps, so that a busy stream does not cause a step for each entry.
const STEP_INTERVAL: Duration = Duration::from_millis(10);
/// If the storage limits leave less room than this, a stream that offloads is saved at once, and offloads more.
const ROOM_BYTES_MIN: u64 = 8 << 20;
/// The wait of a loop that has no timed work, and only needs to wake up for a change.
const IDLE: Duration = Duration::from_secs(24 * 3600);

/// One of a replica's two loops: the leader's, which saves, and the local one, which offloads, downloads and repairs. Each
/// step derives its work from the replica's state.
trait Steps<H>: Send {
    /// Does the work that is due. Returns the time until the next step, which a change of the replica cuts short.
    fn step(&mut self, host: &H) -> impl Future<Output = Result<Duration, Error>> + Send;
    fn error(progress: &mut host::Progress) -> &mut Option<String>;
    /// Ready once the other loop has found work for this one.
    fn poll_work(_progress: &mut host::Progress, _cx: &Context<'_>) -> Poll<()> {
        Poll::Pending
    }
}

async fn repeat<H: Host, S: Steps<H>>(host: &H, mut steps: S) {
    let mut failures = 0;
    loop {
        let changed = host.changed();
        match steps.step(host).await {
            Ok(wait) => {
                failures = 0;
                if S::error(&mut host.shared().0.lock()).take().is_some() {
                    host.log_failure(None);
                }
                host.sleep(STEP_INTERVAL).await;
                let work = poll_fn(|cx| S::poll_work(&mut host.shared().0.lock(), cx));
                select(select(pin!(changed), work), pin!(host.sleep(wait))).await;
            }
            Err(error) => {
                if error != Error::Interrupted
                    && S::error(&mut host.shared().0.lock())
                        .replace(error.for_users())
                        .is_none()
                {
                    host.log_failure(Some(&error));
                }
                let longest = RETRY_DELAYS_MS[failures];
                let delay = longest - host.random() % (longest / 2);
                host.sleep(Duration::from_millis(delay)).await;
                if let Error::Bucket(BucketError::Refused(_) | BucketError::Unavailable(_)) = error {
                    host.retry_turn().await;
                }
                failures = (failures + 1).min(RETRY_DELAYS_MS.len() - 1);
            }
        }
    }
}

/// Runs the tier of one replica until the future is dropped, which is safe at any point.
pub async fn run(host: &impl Host) {
    host.shared().0.lock().uploads.clear();
    join(
        repeat(host, leader::Leader::default()),
        repeat(host, local::Local::default()),
    )
    .await;
}
