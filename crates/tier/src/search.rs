//! Finds the streams in a bucket.

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use crate::bucket::Bucket;
use crate::head::{Found, Head, read};
use crate::{Error, names};

/// Requests at a time while a tier is listed.
const LISTING_REQUESTS: usize = 16;

/// The subfolders of all `parents`, or only those called `name`.
async fn children(
    bucket: &impl Bucket,
    parents: Vec<String>,
    name: Option<&str>,
) -> Result<Vec<String>, Error> {
    let of = |parent: String| async move {
        let names = match name {
            Some(name) => vec![names::escape(name)],
            None => bucket.list(&parent).await?.folders,
        };
        let join = |name: String| {
            if parent.is_empty() {
                name
            } else {
                format!("{parent}/{name}")
            }
        };
        Ok::<Vec<String>, Error>(names.into_iter().map(join).collect())
    };
    stream::iter(parents)
        .map(of)
        .buffered(LISTING_REQUESTS)
        .try_concat()
        .await
}

/// The streams that can be restored, ordered by folder. `account` and `name` narrow the search.
///
/// # Errors
/// The bucket fails.
pub async fn list(
    bucket: &impl Bucket,
    account: Option<&str>,
    name: Option<&str>,
) -> Result<Vec<Found>, Error> {
    let accounts = children(bucket, vec![String::new()], account).await?;
    let mut folders = children(bucket, children(bucket, accounts, name).await?, None).await?;
    folders.sort_unstable();
    let find = |folder: String| async move {
        // A file system may ignore case, and a folder may have been copied.
        let is_wanted = |head: &Head| {
            let parent = names::folder(&head.account, &head.stream, "");
            head.is_restorable() && folder.starts_with(&parent)
        };
        let head = match read(bucket, &folder).await {
            Ok(Some((head, _))) if is_wanted(&head) => Ok(head.without_content()),
            Ok(_) => return Ok(None),
            Err(Error::CorruptHead) => Err(Error::CorruptHead),
            Err(error) => return Err(error),
        };
        Ok(Some(Found { folder, head }))
    };
    let found = stream::iter(folders).map(find).buffered(LISTING_REQUESTS);
    found
        .try_filter_map(|found| async { Ok(found) })
        .try_collect()
        .await
}
