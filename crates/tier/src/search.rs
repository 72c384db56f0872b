//! Finds the streams in a bucket.
//!
//! Deleted streams keep their heads for good, and listing the ids of each name and reading each head would take two requests
//! for every one. So a scan comes first, which gets up to 1,000 keys with one request, and saves most of those.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use crate::bucket::Bucket;
use crate::head::{Found, Head, read};
use crate::manifest::Writer;
use crate::{Error, names};

/// Requests at a time while a tier is listed.
const LISTING_REQUESTS: usize = 64;
/// Pages that any scan may read. Its requests follow one another, so it gets one more only for each [`STREAMS_PER_PAGE`]
/// streams, which take as long without it.
const PAGES_MIN: usize = 4;
const STREAMS_PER_PAGE: usize = LISTING_REQUESTS / 2;

fn parent(key: &str) -> &str {
    key.rsplit_once('/').map_or("", |(parent, _)| parent)
}

fn is_piece(object: &str) -> bool {
    names::parse_piece(object).is_some()
}

/// The start `<account>/<stream>` of `key`.
fn name_folder(key: &str) -> &str {
    key.match_indices('/').nth(1).map_or(key, |(at, _)| &key[..at])
}

/// Whether the object `key` is a head, and has the size of one without content. A saved state takes much more than the
/// few bytes by which those differ.
fn is_empty_head(key: &str, size: u64) -> bool {
    let [account, stream, _, "head"] = key.split('/').collect::<Vec<_>>()[..] else {
        return false;
    };
    let mut head = Head::new(&names::unescape(account), &names::unescape(stream));
    let least = head.to_object().len() as u64;
    head.is_deleted = true;
    head.writer = Writer {
        number: u64::MAX,
        token: u64::MAX,
        revision: u64::MAX,
    };
    // A name with a point was shortened, so the head has a longer one.
    !key.contains('.') && (least..=head.to_object().len() as u64).contains(&size)
}

/// What scans have shown. It is silent about whatever they have not seen in full.
#[derive(Default)]
struct Survey {
    /// The folders with a head or a piece, by their [`name_folder`].
    folders: BTreeMap<String, Vec<String>>,
    /// The folders with nothing but an empty head.
    deleted: BTreeSet<String>,
}

impl Survey {
    /// Adds the `page` that follows the key `after`.
    fn add(&mut self, after: &str, page: &[(String, u64)]) {
        let mut previous = after;
        for (key, size) in page {
            let is_alone = parent(std::mem::replace(&mut previous, key)) != parent(key);
            if is_alone && is_empty_head(key, *size) {
                self.deleted.insert(parent(key).to_owned());
            }
        }
        for objects in page.chunk_by(|a, b| name_folder(&a.0) == name_folder(&b.0)) {
            let name = name_folder(&objects[0].0);
            // Either end of the page may have cut through a name.
            if name != name_folder(after) && name != name_folder(previous) {
                let own = objects.iter().filter_map(|(key, _)| key.rsplit_once('/'));
                let own = own.filter(|(folder, object)| {
                    parent(folder) == name && (*object == "head" || is_piece(object))
                });
                let folders = BTreeSet::from_iter(own.map(|(folder, _)| folder))
                    .into_iter()
                    .map(str::to_owned);
                self.folders.entry(name.to_owned()).or_default().extend(folders);
            }
        }
    }
}

/// Scans `root`, which has about this many `streams`.
async fn survey(bucket: &impl Bucket, root: &str, streams: usize) -> Survey {
    let (mut survey, mut after, mut pages) = (Survey::default(), String::new(), 0);
    while pages < PAGES_MIN + streams.max(survey.deleted.len()) / STREAMS_PER_PAGE {
        // If the bucket is down, the next request reports that.
        let page = bucket.scan(root, &after).await.unwrap_or_default();
        let Some((last, _)) = page.last() else { break };
        survey.add(&after, &page);
        // Skip the remaining pieces: their names begin with a digit, and so precede `g` and `head`.
        let next = match last.rsplit_once('/') {
            Some((folder, name)) if is_piece(name) => format!("{folder}/g"),
            _ => last.clone(),
        };
        if next == after {
            break;
        }
        (after, pages) = (next, pages + 1);
    }
    survey
}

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
    let mut streams = children(bucket, accounts, name).await?;
    let roots = match name {
        Some(_) => streams.clone(),
        None => vec![account.map(names::escape).unwrap_or_default()],
    };
    let count = streams.len() / roots.len().max(1);
    let scan = |root: String| async move { survey(bucket, &root, count).await };
    let surveys: Vec<Survey> = stream::iter(roots)
        .map(scan)
        .buffered(LISTING_REQUESTS)
        .collect()
        .await;
    let (mut known, mut deleted) = (BTreeMap::new(), BTreeSet::new());
    for survey in surveys {
        known.extend(survey.folders);
        deleted.extend(survey.deleted);
    }
    streams.retain(|name| !known.contains_key(name));
    let mut folders = children(bucket, streams, None).await?;
    folders.extend(known.into_values().flatten());
    folders.retain(|folder| !deleted.contains(folder));
    folders.sort_unstable();
    folders.dedup();
    let find = |folder: String| async move {
        // A file system may ignore case, and a folder may have been copied.
        let is_wanted = |head: &Head| {
            let parent = names::folder(&head.account, &head.stream, "");
            head.is_restorable() && folder.starts_with(&parent)
        };
        let head = match read(bucket, &folder).await {
            Ok(Some((head, _))) if is_wanted(&head) => Ok(head.without_content()),
            // A head is written before the first piece, and stays for good.
            Ok(None)
                if bucket
                    .list(&folder)
                    .await?
                    .objects
                    .iter()
                    .any(|object| is_piece(object)) =>
            {
                Err(Error::NoHead)
            }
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
