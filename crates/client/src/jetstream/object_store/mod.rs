//! Object stores: objects of any size, stored as chunks in a stream. Compatible with all other NATS clients. Only a few
//! chunks are held in memory at a time, and every read verifies the digest.
//!
//! ```no_run
//! # async fn walk(js: natterjack_client::JetStream) -> Result<(), Box<dyn std::error::Error>> {
//! use natterjack_client::jetstream::object_store::{Config, ObjectMeta};
//!
//! let store = js.create_object_store(&Config { bucket: "pictures".into(), ..Default::default() }).await?;
//! store.put(ObjectMeta::named("toad"), &mut &b"(..)"[..]).await?;
//! assert_eq!(store.get("toad").await?.bytes().await?, b"(..)");
//! # Ok(())
//! # }
//! ```

mod error;
mod info;
mod read;
mod write;

use std::collections::BTreeMap;
use std::time::Duration;

use natterjack_jsapi::consumer::{ConsumerConfig, DeliverPolicy};
use natterjack_jsapi::request::{MsgGet, Purge};
use natterjack_jsapi::stream::{Compression, Discard, Placement, Storage, StreamConfig, StreamInfo};

use super::direct::ReadFrom;
use super::error::StreamInfoError;
use super::kv::is_valid_bucket_name;
use super::ordered::Ordered;
use super::{ConsumeOptions, JetStream, nanos};

pub use error::{
    DeleteObjectError, GetObjectError, ObjectInfoError, ObjectStoreError, PutObjectError, WatchObjectsError,
};
pub use info::{Link, ObjectInfo, ObjectMeta, ObjectOptions, Unreadable};
pub use read::Object;

/// Configuration of an object store.
#[derive(Debug, Clone, Default)]
pub struct Config {
    /// Bucket name: letters, digits, `-` and `_`.
    pub bucket: String,
    /// Free-form description.
    pub description: String,
    /// Maximum age of an object; zero is unlimited.
    pub max_age: Duration,
    /// Maximum store size in bytes; 0 is unlimited.
    pub max_bytes: i64,
    /// File or memory storage.
    pub storage: Storage,
    /// Number of replicas; 0 means 1.
    pub num_replicas: i64,
    /// Whether chunks are compressed.
    pub compression: bool,
    /// Placement constraints in a cluster.
    pub placement: Option<Placement>,
    /// User-defined metadata.
    pub metadata: BTreeMap<String, String>,
}

/// An object store. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ObjectStore {
    js: JetStream,
    bucket: String,
    stream: String,
    read_from: ReadFrom,
}

/// Yields changes to objects in order, across reconnects and server restarts. Dropping it stops the watch.
#[derive(Debug)]
pub struct Watch(Ordered);

fn stream_name(bucket: &str) -> Result<String, ObjectStoreError> {
    if is_valid_bucket_name(bucket) {
        Ok(format!("OBJ_{bucket}"))
    } else {
        Err(ObjectStoreError::InvalidName(bucket.to_owned()))
    }
}

impl Config {
    /// Returns the configuration of the backing stream.
    ///
    /// # Errors
    /// [`ObjectStoreError::InvalidName`].
    pub fn to_stream(&self) -> Result<StreamConfig, ObjectStoreError> {
        Ok(StreamConfig {
            name: stream_name(&self.bucket)?,
            description: self.description.clone(),
            subjects: vec![
                format!("$O.{}.C.>", self.bucket),
                format!("$O.{}.M.>", self.bucket),
            ],
            max_consumers: -1,
            max_msgs: -1,
            max_msgs_per_subject: -1,
            max_bytes: if self.max_bytes == 0 { -1 } else { self.max_bytes },
            max_age: nanos(self.max_age),
            max_msg_size: -1,
            storage: self.storage,
            num_replicas: self.num_replicas.max(1),
            discard: Discard::New,
            allow_rollup_hdrs: true,
            allow_direct: true,
            compression: if self.compression {
                Compression::S2
            } else {
                Compression::None
            },
            placement: self.placement.clone(),
            metadata: self.metadata.clone(),
            ..StreamConfig::default()
        })
    }
}

impl JetStream {
    fn object_store(&self, bucket: &str, info: &StreamInfo) -> ObjectStore {
        ObjectStore {
            js: self.clone(),
            bucket: bucket.to_owned(),
            stream: info.config.name.clone(),
            read_from: ReadFrom::of(&info.config),
        }
    }

    /// Returns a handle to an object store without looking it up, for users who may not read its stream's info. It reads
    /// metadata as [`get_message_or_direct`](Self::get_message_or_direct) does.
    ///
    /// # Errors
    /// [`ObjectStoreError::InvalidName`] if no stream can have that name.
    pub fn bind_object_store(&self, bucket: &str) -> Result<ObjectStore, ObjectStoreError> {
        super::api::validate_name(bucket).map_err(|_| ObjectStoreError::InvalidName(bucket.to_owned()))?;
        Ok(ObjectStore {
            js: self.clone(),
            bucket: bucket.to_owned(),
            stream: format!("OBJ_{bucket}"),
            read_from: ReadFrom::LeaderIfPermitted,
        })
    }

    /// Creates an object store. Succeeds if it already exists with the same configuration.
    ///
    /// # Errors
    /// [`ObjectStoreError`].
    pub async fn create_object_store(&self, config: &Config) -> Result<ObjectStore, ObjectStoreError> {
        let info = self.create_stream(&config.to_stream()?).await?;
        Ok(self.object_store(&config.bucket, &info))
    }

    /// Returns a handle to an existing object store.
    ///
    /// # Errors
    /// [`ObjectStoreError`].
    pub async fn get_object_store(&self, bucket: impl AsRef<str>) -> Result<ObjectStore, ObjectStoreError> {
        let bucket = bucket.as_ref();
        let info = self.stream_info(&stream_name(bucket)?).await?;
        Ok(self.object_store(bucket, &info))
    }

    /// Deletes an object store with all its objects.
    ///
    /// # Errors
    /// [`ObjectStoreError`].
    pub async fn delete_object_store(&self, bucket: impl AsRef<str>) -> Result<(), ObjectStoreError> {
        Ok(self.delete_stream(&stream_name(bucket.as_ref())?).await?)
    }

    /// Returns the stream info of all object stores. Their streams are named `OBJ_<bucket>`.
    ///
    /// # Errors
    /// [`ObjectStoreError`].
    pub async fn object_stores(&self) -> Result<Vec<StreamInfo>, ObjectStoreError> {
        let mut streams = self.streams(None).await?;
        streams.retain(|info| info.config.name.starts_with("OBJ_"));
        Ok(streams)
    }
}

impl ObjectStore {
    /// The bucket name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.bucket
    }

    /// Name of the backing stream.
    #[must_use]
    pub fn stream_name(&self) -> &str {
        &self.stream
    }

    /// Returns the configuration and state of the object store.
    ///
    /// # Errors
    /// [`StreamInfoError`].
    pub async fn status(&self) -> Result<StreamInfo, StreamInfoError> {
        self.js.stream_info(&self.stream).await
    }

    /// Subject of an object's metadata.
    fn meta_subject(&self, name: &str) -> String {
        format!("$O.{}.M.{}", self.bucket, info::encoded(name.as_bytes()))
    }

    /// Subject of an object's chunks.
    fn chunk_subject(&self, nuid: &str) -> String {
        format!("$O.{}.C.{nuid}", self.bucket)
    }

    /// Returns the metadata of an object.
    ///
    /// # Errors
    /// [`ObjectInfoError::NotFound`] if it does not exist or was deleted.
    pub async fn info(&self, name: impl AsRef<str>) -> Result<ObjectInfo, ObjectInfoError> {
        match self.info_including_deleted(name.as_ref()).await? {
            Some(info) if !info.deleted => Ok(info),
            _ => Err(ObjectInfoError::NotFound),
        }
    }

    /// Like `info`, but also returns deleted objects.
    async fn info_including_deleted(&self, name: &str) -> Result<Option<ObjectInfo>, ObjectInfoError> {
        if name.is_empty() {
            return Err(ObjectInfoError::InvalidName);
        }
        let which = MsgGet {
            last_by_subj: self.meta_subject(name),
            ..MsgGet::default()
        };
        let message = match self.js.read(self.read_from, &self.stream, &which).await {
            Err(error) if self.read_from.is_absent(&error) => return Ok(None),
            other => other?,
        };
        Ok(Some(ObjectInfo::read(&message.payload, message.time)?))
    }

    /// Deletes an object.
    ///
    /// # Errors
    /// [`DeleteObjectError`].
    pub async fn delete(&self, name: impl AsRef<str>) -> Result<(), DeleteObjectError> {
        let mut info = self.info(name).await?;
        let chunks = info.nuid.clone();
        info.deleted = true;
        (info.size, info.chunks, info.digest) = (0, 0, String::new());
        self.publish_info(&info).await?;
        Ok(self.purge_chunks(&chunks).await?)
    }

    async fn purge_chunks(&self, nuid: &str) -> Result<(), super::error::PurgeStreamError> {
        let which = Purge {
            filter: self.chunk_subject(nuid),
            ..Purge::default()
        };
        self.js.purge_stream(&self.stream, &which).await.map(drop)
    }

    /// Seals the store, making it permanently read-only.
    ///
    /// # Errors
    /// [`ObjectStoreError`].
    pub async fn seal(&self) -> Result<(), ObjectStoreError> {
        let mut config = self.js.stream_info(&self.stream).await?.config;
        config.sealed = true;
        self.js.update_stream(&config).await?;
        Ok(())
    }

    /// Yields the info of every object, including deleted ones, then all changes.
    ///
    /// # Errors
    /// [`WatchObjectsError`].
    pub async fn watch_with_history(&self) -> Result<Watch, WatchObjectsError> {
        self.watch_from(DeliverPolicy::LastPerSubject).await
    }

    /// Watches for new changes to objects.
    ///
    /// # Errors
    /// [`WatchObjectsError`].
    pub async fn watch(&self) -> Result<Watch, WatchObjectsError> {
        self.watch_from(DeliverPolicy::New).await
    }

    async fn watch_from(&self, deliver_policy: DeliverPolicy) -> Result<Watch, WatchObjectsError> {
        let config = ConsumerConfig {
            deliver_policy,
            filter_subject: format!("$O.{}.M.>", self.bucket),
            ..ConsumerConfig::default()
        };
        let options = ConsumeOptions::default();
        Ok(Watch(self.js.ordered(&self.stream, &config, options).await?))
    }

    /// Returns the info of all objects that are not deleted.
    ///
    /// # Errors
    /// [`WatchObjectsError`].
    pub async fn list(&self) -> Result<Vec<ObjectInfo>, WatchObjectsError> {
        let mut watch = self.watch_with_history().await?;
        let mut objects = Vec::new();
        while let Some(delivery) = watch.0.next_stored().await {
            let info = Watch::read(&delivery?)?;
            if !info.deleted {
                objects.push(info);
            }
        }
        watch.0.finish().await;
        Ok(objects)
    }
}

impl Watch {
    /// Returns the next change, or `None` once the client is closed. The watcher recovers from errors automatically.
    pub async fn next(&mut self) -> Option<Result<ObjectInfo, WatchObjectsError>> {
        match self.0.next().await? {
            Ok(delivery) => Some(Self::read(&delivery).map_err(Into::into)),
            Err(error) => Some(Err(error.into())),
        }
    }

    fn read(delivery: &super::Delivery) -> Result<ObjectInfo, Unreadable> {
        let time = delivery.info().map_or(0, |info| info.timestamp_ns);
        ObjectInfo::read(delivery.payload(), natterjack_jsapi::GoTime(time))
    }
}
