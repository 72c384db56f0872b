//! Bucket management: converts a bucket configuration to a stream's, and creates, gets, lists and deletes buckets.

use std::collections::BTreeMap;
use std::time::Duration;

use natterjack_jsapi::Nanos;
use natterjack_jsapi::stream::{
    Compression, Discard, Placement, Republish, Storage, StreamConfig, StreamInfo, StreamSource,
    SubjectTransform,
};

use super::Store;
use super::error::BucketError;
use crate::jetstream::{JetStream, nanos};

/// Maximum history per key.
const HISTORY_MAX: i64 = 64;
/// Duplicate window of a bucket, unless `max_age` is shorter.
const DUPLICATE_WINDOW_MAX: Duration = Duration::from_secs(120);

/// Configuration of a bucket.
#[derive(Debug, Clone, Default)]
pub struct Config {
    /// Bucket name: letters, digits, `-` and `_`.
    pub bucket: String,
    /// Free-form description.
    pub description: String,
    /// Maximum value size in bytes; 0 is unlimited.
    pub max_value_size: i32,
    /// Revisions kept per key, up to 64; 0 means 1.
    pub history: i64,
    /// Maximum age of a value; zero is unlimited.
    pub max_age: Duration,
    /// Maximum bucket size in bytes; 0 is unlimited.
    pub max_bytes: i64,
    /// File or memory storage.
    pub storage: Storage,
    /// Number of replicas; 0 means 1.
    pub num_replicas: i64,
    /// Whether values are compressed.
    pub compression: bool,
    /// Placement constraints in a cluster.
    pub placement: Option<Placement>,
    /// Republishes changes to another subject.
    pub republish: Option<Republish>,
    /// The bucket to mirror, by bucket name or stream name.
    pub mirror: Option<StreamSource>,
    /// Whether this bucket serves direct gets for the bucket it mirrors.
    pub mirror_direct: bool,
    /// Buckets to source from.
    pub sources: Vec<StreamSource>,
    /// Enables per-key TTLs, and sets how long the markers of expired keys are kept.
    pub limit_markers: Option<Duration>,
    /// User-defined metadata.
    pub metadata: BTreeMap<String, String>,
}

/// Configuration and state of a bucket.
#[derive(Debug, Clone)]
pub struct Status {
    /// Bucket name.
    pub bucket: String,
    /// Info of the backing stream.
    pub info: StreamInfo,
}

impl Status {
    pub(super) const fn new(bucket: String, info: StreamInfo) -> Self {
        Self { bucket, info }
    }

    /// Number of entries, including older revisions and delete markers.
    #[must_use]
    pub const fn values(&self) -> u64 {
        self.info.state.messages
    }

    /// Size of the bucket in bytes.
    #[must_use]
    pub const fn bytes(&self) -> u64 {
        self.info.state.bytes
    }

    /// Revisions kept per key.
    #[must_use]
    pub const fn history(&self) -> i64 {
        self.info.config.max_msgs_per_subject
    }

    /// Maximum age of a value; zero is unlimited.
    #[must_use]
    pub fn max_age(&self) -> Duration {
        Duration::from_nanos(self.info.config.max_age.as_u64())
    }

    /// Whether values are compressed.
    #[must_use]
    pub fn is_compressed(&self) -> bool {
        self.info.config.compression != Compression::None
    }
}

/// Whether `name` is a valid bucket name.
pub(crate) fn is_valid_bucket_name(name: &str) -> bool {
    !name.is_empty()
        && name
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
}

fn stream_name(bucket: &str) -> Result<String, BucketError> {
    if is_valid_bucket_name(bucket) {
        Ok(format!("KV_{bucket}"))
    } else {
        Err(BucketError::InvalidName(bucket.to_owned()))
    }
}

const fn zero_as_unlimited(n: i64) -> i64 {
    if n == 0 { -1 } else { n }
}

/// Normalizes a source named by bucket or stream. For a local bucket with a different name and no transforms, adds a
/// transform to this bucket's subjects.
fn source(source: &StreamSource, bucket: &str) -> StreamSource {
    let mut source = source.clone();
    let origin = source.name.strip_prefix("KV_").unwrap_or(&source.name).to_owned();
    source.name = format!("KV_{origin}");
    if origin != bucket && source.subject_transforms.is_empty() && source.external.is_none() {
        source.subject_transforms = vec![SubjectTransform {
            src: format!("$KV.{origin}.>"),
            dest: format!("$KV.{bucket}.>"),
        }];
    }
    source
}

impl Config {
    /// Returns the configuration of the backing stream.
    ///
    /// # Errors
    /// [`BucketError`] if the name or the history is invalid.
    pub fn to_stream(&self) -> Result<StreamConfig, BucketError> {
        let name = stream_name(&self.bucket)?;
        if !(0..=HISTORY_MAX).contains(&self.history) {
            return Err(BucketError::History(self.history));
        }
        let window = match self.max_age {
            Duration::ZERO => DUPLICATE_WINDOW_MAX,
            age => age.min(DUPLICATE_WINDOW_MAX),
        };
        let mirror = self.mirror.as_ref().map(|mirror| {
            let mut mirror = source(mirror, &self.bucket);
            // A mirror keeps the subjects of its origin.
            mirror.subject_transforms = Vec::new();
            mirror
        });
        let subjects = if mirror.is_some() {
            Vec::new()
        } else {
            vec![format!("$KV.{}.>", self.bucket)]
        };
        Ok(StreamConfig {
            name,
            description: self.description.clone(),
            subjects,
            max_consumers: -1,
            max_msgs: -1,
            max_msgs_per_subject: self.history.max(1),
            max_bytes: zero_as_unlimited(self.max_bytes),
            max_age: nanos(self.max_age),
            max_msg_size: if self.max_value_size == 0 {
                -1
            } else {
                self.max_value_size
            },
            storage: self.storage,
            num_replicas: self.num_replicas.max(1),
            discard: Discard::New,
            duplicate_window: if mirror.is_some() { Nanos(0) } else { nanos(window) },
            allow_rollup_hdrs: mirror.is_none(),
            deny_delete: true,
            allow_direct: true,
            mirror_direct: self.mirror_direct || mirror.is_some(),
            compression: if self.compression {
                Compression::S2
            } else {
                Compression::None
            },
            placement: self.placement.clone(),
            republish: self.republish.clone(),
            sources: self
                .sources
                .iter()
                .map(|item| source(item, &self.bucket))
                .collect(),
            mirror,
            allow_msg_ttl: self.limit_markers.is_some(),
            subject_delete_marker_ttl: self.limit_markers.map_or(Nanos(0), nanos),
            metadata: self.metadata.clone(),
            ..StreamConfig::default()
        })
    }
}

impl JetStream {
    /// Creates a bucket. Succeeds if it already exists with the same configuration.
    ///
    /// # Errors
    /// [`BucketError`].
    pub async fn create_key_value(&self, config: &Config) -> Result<Store, BucketError> {
        let info = self.create_stream(&config.to_stream()?).await?;
        Ok(self.key_value(&config.bucket, &info))
    }

    /// Updates a bucket.
    ///
    /// # Errors
    /// [`BucketError`].
    pub async fn update_key_value(&self, config: &Config) -> Result<Store, BucketError> {
        let info = self.update_stream(&config.to_stream()?).await?;
        Ok(self.key_value(&config.bucket, &info))
    }

    /// Updates a bucket, or creates it if it does not exist.
    ///
    /// # Errors
    /// [`BucketError`].
    pub async fn create_or_update_key_value(&self, config: &Config) -> Result<Store, BucketError> {
        let info = self.create_or_update_stream(&config.to_stream()?).await?;
        Ok(self.key_value(&config.bucket, &info))
    }

    /// Returns a handle to an existing bucket.
    ///
    /// # Errors
    /// [`BucketError`].
    pub async fn get_key_value(&self, bucket: impl AsRef<str>) -> Result<Store, BucketError> {
        let bucket = bucket.as_ref();
        let info = self.stream_info(&stream_name(bucket)?).await?;
        Ok(self.key_value(bucket, &info))
    }

    /// Deletes a bucket with all its values.
    ///
    /// # Errors
    /// [`BucketError`].
    pub async fn delete_key_value(&self, bucket: impl AsRef<str>) -> Result<(), BucketError> {
        Ok(self.delete_stream(&stream_name(bucket.as_ref())?).await?)
    }

    /// Returns the configuration and state of all buckets.
    ///
    /// # Errors
    /// [`BucketError`].
    pub async fn key_value_buckets(&self) -> Result<Vec<Status>, BucketError> {
        let streams = self.streams(None).await?;
        let bucket = |info: StreamInfo| {
            let name = info.config.name.strip_prefix("KV_")?.to_owned();
            Some(Status::new(name, info))
        };
        Ok(streams.into_iter().filter_map(bucket).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_is_a_stream() {
        let config = Config {
            bucket: "b".into(),
            max_age: Duration::from_secs(60),
            ..Config::default()
        };
        let stream = config.to_stream().unwrap();
        assert_eq!(
            (stream.name.as_str(), stream.subjects),
            ("KV_b", vec!["$KV.b.>".to_owned()])
        );
        assert_eq!((stream.max_msgs_per_subject, stream.max_bytes), (1, -1));
        assert_eq!(stream.duplicate_window, Nanos::from_secs(60));
        assert!(stream.allow_rollup_hdrs && stream.deny_delete && stream.allow_direct);
        let long = Config {
            history: 65,
            ..config.clone()
        };
        assert!(matches!(long.to_stream(), Err(BucketError::History(65))));
        let dotted = Config {
            bucket: "a.b".into(),
            ..config
        };
        assert!(matches!(dotted.to_stream(), Err(BucketError::InvalidName(_))));
    }

    #[test]
    fn source_buckets_get_a_subject_transform() {
        let from = StreamSource {
            name: "a".into(),
            ..StreamSource::default()
        };
        let config = Config {
            bucket: "b".into(),
            sources: vec![from.clone()],
            ..Config::default()
        };
        let source = config.to_stream().unwrap().sources.remove(0);
        assert_eq!(
            (source.name.as_str(), source.subject_transforms[0].dest.as_str()),
            ("KV_a", "$KV.b.>")
        );
        let mirror = Config {
            bucket: "b".into(),
            mirror: Some(from),
            ..Config::default()
        };
        let stream = mirror.to_stream().unwrap();
        assert!(stream.subjects.is_empty() && stream.mirror.unwrap().subject_transforms.is_empty());
    }
}
