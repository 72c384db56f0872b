//! Buckets as streams: converts their configuration, and creates, finds, lists and deletes them.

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

/// Most values of a key that a bucket keeps.
const HISTORY_MAX: i64 = 64;
/// How long message ids are remembered, unless values live shorter.
const DUPLICATES: Duration = Duration::from_secs(120);

/// How a bucket is set up.
#[derive(Debug, Clone, Default)]
pub struct Config {
    /// Its name: letters, digits, `-` and `_`.
    pub bucket: String,
    /// Free text.
    pub description: String,
    /// Largest value, bytes; 0 is unlimited.
    pub max_value_size: i32,
    /// Values kept of each key, up to 64; 0 counts as 1.
    pub history: i64,
    /// How long values live; zero is for ever.
    pub max_age: Duration,
    /// Most bytes of the bucket; 0 is unlimited.
    pub max_bytes: i64,
    /// File or memory.
    pub storage: Storage,
    /// Copies; 0 counts as 1.
    pub num_replicas: i64,
    /// Whether values are compressed.
    pub compression: bool,
    /// Where it may live.
    pub placement: Option<Placement>,
    /// Publishes changes again.
    pub republish: Option<Republish>,
    /// Bucket it mirrors, by its own name or that of its stream.
    pub mirror: Option<StreamSource>,
    /// Whether it answers gets of the bucket it mirrors.
    pub mirror_direct: bool,
    /// Buckets it copies from.
    pub sources: Vec<StreamSource>,
    /// Lets single values expire, and leaves a note of expired ones for so long.
    pub limit_markers: Option<Duration>,
    /// Free key-value pairs.
    pub metadata: BTreeMap<String, String>,
}

/// Configuration and state of a bucket.
#[derive(Debug, Clone)]
pub struct Status {
    /// Its name.
    pub bucket: String,
    /// All about its stream.
    pub info: StreamInfo,
}

impl Status {
    pub(super) const fn new(bucket: String, info: StreamInfo) -> Self {
        Self { bucket, info }
    }

    /// Values it holds, older ones and notes of deletions included.
    #[must_use]
    pub const fn values(&self) -> u64 {
        self.info.state.messages
    }

    /// Bytes it holds.
    #[must_use]
    pub const fn bytes(&self) -> u64 {
        self.info.state.bytes
    }

    /// Values kept of each key.
    #[must_use]
    pub const fn history(&self) -> i64 {
        self.info.config.max_msgs_per_subject
    }

    /// How long values live; zero is for ever.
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

/// Whether a bucket can be called that.
pub(crate) fn is_bucket(name: &str) -> bool {
    !name.is_empty()
        && name
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
}

fn stream_name(bucket: &str) -> Result<String, BucketError> {
    if is_bucket(bucket) {
        Ok(format!("KV_{bucket}"))
    } else {
        Err(BucketError::InvalidName(bucket.to_owned()))
    }
}

const fn unlimited(n: i64) -> i64 {
    if n == 0 { -1 } else { n }
}

/// A source given as a bucket or as the stream of one; the keys of a bucket with another name move to this one's subjects.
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
    /// The stream that keeps such a bucket.
    ///
    /// # Errors
    /// [`BucketError`]: the name or the history cannot be.
    pub fn to_stream(&self) -> Result<StreamConfig, BucketError> {
        let name = stream_name(&self.bucket)?;
        if !(0..=HISTORY_MAX).contains(&self.history) {
            return Err(BucketError::History(self.history));
        }
        let window = match self.max_age {
            Duration::ZERO => DUPLICATES,
            age => age.min(DUPLICATES),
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
            max_bytes: unlimited(self.max_bytes),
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
            sources: self.sources.iter().map(|one| source(one, &self.bucket)).collect(),
            mirror,
            allow_msg_ttl: self.limit_markers.is_some(),
            subject_delete_marker_ttl: self.limit_markers.map_or(Nanos(0), nanos),
            metadata: self.metadata.clone(),
            ..StreamConfig::default()
        })
    }
}

impl JetStream {
    /// Makes a bucket, or finds the one that is there with the same configuration.
    ///
    /// # Errors
    /// [`BucketError`].
    pub async fn create_key_value(&self, config: &Config) -> Result<Store, BucketError> {
        let info = self.create_stream(&config.to_stream()?).await?;
        Ok(self.key_value(&config.bucket, &info))
    }

    /// Changes a bucket.
    ///
    /// # Errors
    /// [`BucketError`].
    pub async fn update_key_value(&self, config: &Config) -> Result<Store, BucketError> {
        let info = self.update_stream(&config.to_stream()?).await?;
        Ok(self.key_value(&config.bucket, &info))
    }

    /// Changes a bucket, or makes it if it is not there.
    ///
    /// # Errors
    /// [`BucketError`].
    pub async fn create_or_update_key_value(&self, config: &Config) -> Result<Store, BucketError> {
        let info = self.create_or_update_stream(&config.to_stream()?).await?;
        Ok(self.key_value(&config.bucket, &info))
    }

    /// A bucket that exists.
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

    /// Configuration and state of all buckets.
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
    fn sources_are_buckets_whose_keys_move() {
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
