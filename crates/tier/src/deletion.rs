//! Deletes the objects of a stream that is gone, or has left its tier.

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use crate::bucket::{Bucket, Condition};
use crate::head::{self, Head};
use crate::manifest::{Manifest, Phase, Writer};
use crate::{Error, names};

/// Maximum number of concurrent delete requests.
const REQUESTS: usize = 8;

/// Deletes the objects with these `names`.
pub(crate) async fn delete_all(bucket: &impl Bucket, folder: &str, names: &[String]) -> Result<(), Error> {
    let keys: Vec<String> = names.iter().map(|name| format!("{folder}/{name}")).collect();
    let deletions = stream::iter(keys).map(|key| async move { bucket.delete(&key).await });
    Ok(deletions.buffer_unordered(REQUESTS).try_collect().await?)
}

/// What a server must remember of a deleted stream until its objects are gone.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Remains {
    #[prost(string, tag = "1")]
    pub tier: String,
    #[prost(string, tag = "2")]
    pub folder: String,
    #[prost(message, repeated, tag = "3")]
    writers: Vec<Writer>,
}

impl Remains {
    /// Returns `None` if deleting the stream must leave the bucket as it is: the objects belong to another cluster, may still
    /// be read by one, or are the only complete copy of a stream that is being restored.
    #[must_use]
    pub fn of(manifest: &Manifest) -> Option<Self> {
        let is_owner = manifest.fenced.is_empty()
            && manifest.inherited_writer == 0
            && manifest.phase() != Phase::Restoring;
        (is_owner && !manifest.writers.is_empty()).then(|| Self {
            tier: manifest.tier.clone(),
            folder: manifest.folder.clone(),
            writers: manifest.writers.clone(),
        })
    }

    /// Marks the head as deleted, which fences the last writer. Returns `false` if another cluster has taken it over.
    ///
    /// # Errors
    /// The bucket fails, or the head has changed meanwhile.
    pub async fn mark(&self, bucket: &impl Bucket) -> Result<bool, Error> {
        let (old, condition) = match head::read(bucket, &self.folder).await? {
            Some((head, _)) if head.is_deleted => return Ok(true),
            Some((head, version)) if is_known(&self.writers, head.writer) => {
                (head, Condition::Matches(version))
            }
            Some(_) => return Ok(false),
            None => (Head::default(), Condition::Absent),
        };
        let mut head = Head::new(&old.account, &old.stream);
        (head.writer, head.is_deleted) = (old.writer, true);
        bucket
            .put(&names::head(&self.folder), head.to_object(), condition)
            .await?;
        Ok(true)
    }

    /// Deletes the pieces, after [`Self::mark`] has returned `true`.
    ///
    /// # Errors
    /// The bucket fails.
    pub async fn delete(&self, bucket: &impl Bucket) -> Result<(), Error> {
        let mut names = bucket.list(&self.folder).await?.objects;
        names.retain(|name| names::parse_piece(name).is_some());
        delete_all(bucket, &self.folder, &names).await
    }
}

/// Whether the writer `found` in a head is among a manifest's `writers`, and has saved no revision that the manifest lacks.
pub(crate) fn is_known(writers: &[Writer], found: Writer) -> bool {
    let is_last = |writer: &Writer| writers.last() == Some(writer);
    writers.iter().any(|writer| {
        (writer.number, writer.token) == (found.number, found.token)
            && (is_last(writer) || found.revision <= writer.revision)
    })
}
