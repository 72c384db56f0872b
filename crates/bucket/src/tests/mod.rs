//! The servers and tiers that the tests share.

mod cold;
mod folder;
mod s3;
mod services;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use natterjack_config::{TierOptions, TierUrl};
use natterjack_tier::{Bucket as _, BucketError, Condition, Listing};
use tempfile::TempDir;

use crate::{Tier, Tiers};

const DEADLINE: Duration = Duration::from_secs(30);

/// A server with one tier.
struct Server {
    tiers: Tiers,
    tier: Arc<Tier>,
    dir: TempDir,
}

impl Server {
    fn new(dir: TempDir, options: TierOptions) -> Self {
        let tiers = Tiers::new(dir.path().join("cache"));
        tiers.configure(&[options]);
        let tier = tiers.get("cold").unwrap();
        Self { tiers, tier, dir }
    }

    /// With a tier in the folder `bucket`, which does not exist yet.
    fn with_folder() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let url = TierUrl::File(dir.path().join("bucket"));
        Self::new(dir, TierOptions::new("cold", url))
    }

    fn reload(&self, change: impl FnOnce(&mut TierOptions)) {
        let mut options = TierOptions::clone(&self.tier.options());
        change(&mut options);
        self.tiers.configure(&[options]);
    }
}

async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + DEADLINE;
    while !holds() {
        assert!(Instant::now() < deadline, "timed out: {what}");
        // The interval of polling.
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, BucketError>, cause: &str) {
    let is_refused = matches!(&result, Err(BucketError::Refused(text)) if text.contains(cause));
    assert!(is_refused, "{cause}: {result:?}");
}

#[track_caller]
fn assert_unavailable<T: std::fmt::Debug>(result: Result<T, BucketError>) {
    assert!(matches!(result, Err(BucketError::Unavailable(_))), "{result:?}");
}

/// What every kind of bucket must do.
async fn check_contract(tier: &Tier) {
    tier.check(false).await.unwrap();
    assert_eq!(tier.list("").await, Ok(Listing::default()));
    let key = "$G/a=2F.-_/head";
    let put = async |content: &'static str, condition| tier.put(key, content.into(), condition).await;
    assert_eq!(tier.get(key, None).await, Err(BucketError::NotFound));
    let first = put("first", Condition::Absent).await.unwrap();
    assert_eq!(tier.get(key, None).await, Ok(("first".into(), first.clone())));
    assert_eq!(put("other", Condition::Absent).await, Err(BucketError::Conflict));
    put("second", Condition::Matches(first.clone())).await.unwrap();
    assert_eq!(
        put("other", Condition::Matches(first)).await,
        Err(BucketError::Conflict)
    );
    for (range, expected) in [(1..3, "ec"), (4..99, "nd"), (50..99, "")] {
        assert_eq!(tier.get(key, Some(range)).await.unwrap().0, expected);
    }
    tier.put("$G/empty", Bytes::new(), Condition::Always)
        .await
        .unwrap();
    let listing = tier.list("$G").await.unwrap();
    assert_eq!([listing.folders, listing.objects], [["a=2F.-_"], ["empty"]]);
    assert_eq!(tier.list("").await.unwrap().folders, ["$G"]);
    assert_eq!(tier.list("$").await, Ok(Listing::default()));
    for _ in 0..2 {
        tier.delete(key).await.unwrap();
    }
    assert_eq!(tier.get(key, None).await, Err(BucketError::NotFound));
    for key in ["../x", "/x", "a//b", "~lock", ""] {
        assert_refused(tier.get(key, None).await, "not a valid object name");
    }
}

/// What all but MinIO do. The rules need it only if somebody else has removed a head.
async fn check_missing_object_matches_nothing(tier: &Tier) {
    let version = tier.put("gone", "x".into(), Condition::Absent).await.unwrap();
    tier.delete("gone").await.unwrap();
    let written = tier.put("gone", "y".into(), Condition::Matches(version)).await;
    assert_eq!(written, Err(BucketError::Conflict));
    assert_eq!(tier.get("gone", None).await, Err(BucketError::NotFound));
}
