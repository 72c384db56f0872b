//! The configured tiers.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use bytes::Bytes;
use natterjack_config::options::Secret;
use natterjack_config::{TierOptions, TierUrl};
use natterjack_tier::{Bucket, BucketError, Condition, Keys, Listing, Version};
use parking_lot::Mutex;

use crate::cold::{Cache, Disk};
use crate::folder::Folder;
use crate::s3::S3;
use crate::shares::Shares;

/// The tiers of one server. Dropping it stops their threads.
#[derive(Debug)]
pub struct Tiers {
    cache_dir: PathBuf,
    cache: OnceLock<Arc<Cache>>,
    /// Includes removed tiers, since streams still refer to them and a later reload may configure them again.
    tiers: Mutex<BTreeMap<String, Arc<Tier>>>,
}

impl Tiers {
    #[must_use]
    pub fn new(cache_dir: PathBuf) -> Self {
        Self {
            cache_dir,
            cache: OnceLock::new(),
            tiers: Mutex::default(),
        }
    }

    /// Applies the configuration, at the start and on reload. Waits for no I/O.
    pub fn configure(&self, configured: &[TierOptions]) {
        let mut tiers = self.tiers.lock();
        for options in configured {
            let cache = self.cache.get_or_init(|| Arc::new(Cache::new(&self.cache_dir)));
            let new = || Arc::new(Tier::new(options, Arc::clone(cache)));
            tiers.entry(options.name.clone()).or_insert_with(new);
        }
        for tier in tiers.values() {
            tier.configure(configured.iter().find(|options| options.name == tier.name));
        }
    }

    #[must_use]
    pub fn get(&self, name: &str) -> Option<Arc<Tier>> {
        let tiers = self.tiers.lock();
        tiers.get(name).filter(|tier| tier.is_configured()).cloned()
    }

    /// The tiers in the order of their names.
    #[must_use]
    pub fn all(&self) -> Vec<Arc<Tier>> {
        let tiers = self.tiers.lock();
        let configured = tiers.values().filter(|tier| tier.is_configured());
        configured.cloned().collect()
    }
}

impl Drop for Tiers {
    fn drop(&mut self) {
        if let Some(cache) = self.cache.get() {
            cache.worker.stop();
        }
    }
}

/// A tier's requests since the server started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RequestCounts {
    pub gets: u64,
    pub puts: u64,
    pub deletes: u64,
    pub lists: u64,
    /// Requests that were refused or unanswered. A missing object and a failed precondition do not count.
    pub failures: u64,
    pub bytes_up: u64,
    pub bytes_down: u64,
    /// Current size of the cached ranges on disk.
    pub cache_bytes: u64,
}

#[derive(Debug)]
enum Backend {
    S3(S3),
    Folder(Folder),
    /// No backend, for this reason. Every request fails with it.
    None(String),
}

/// A tier with one version of its settings. Its requests must run on the worker.
#[derive(Debug)]
struct Connection {
    options: Arc<TierOptions>,
    is_removed: bool,
    backend: Backend,
    counts: Arc<Mutex<RequestCounts>>,
    /// When the latest probe ended, and its result.
    probed: tokio::sync::Mutex<Option<(Instant, Result<(), BucketError>)>>,
}

/// One tier. It stays the same object across reloads.
///
/// A range that extends beyond an object's end is cut short. The version returned with a range cannot be used as a
/// precondition.
#[derive(Debug)]
pub struct Tier {
    name: String,
    connection: Mutex<Arc<Connection>>,
    pub(crate) cache: Arc<Cache>,
    pub(crate) disk: Arc<Disk>,
    pub(crate) shares: Shares,
}

impl Tier {
    fn new(options: &TierOptions, cache: Arc<Cache>) -> Self {
        Self {
            name: options.name.clone(),
            connection: Mutex::new(Arc::new(Connection::new(options, false, Arc::default()))),
            disk: Arc::new(Disk::new(cache.ranges_dir.clone())),
            shares: Shares::default(),
            cache,
        }
    }

    fn configure(&self, options: Option<&TierOptions>) {
        let old = self.connection();
        let (is_removed, options) = (options.is_none(), options.unwrap_or(&old.options));
        if is_removed != old.is_removed || *options != *old.options {
            let new = Connection::new(options, is_removed, Arc::clone(&old.counts));
            *self.connection.lock() = Arc::new(new);
        }
        let capacity = if is_removed { 0 } else { options.cache_size };
        self.disk.resize(capacity, &self.cache);
        let connection = self.connection();
        if matches!(connection.backend, Backend::Folder(_)) {
            self.cache
                .worker
                .spawn(async move { connection.close_to_others().await });
        }
    }

    fn connection(&self) -> Arc<Connection> {
        Arc::clone(&self.connection.lock())
    }

    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether the configuration still has the tier. Otherwise its requests fail.
    #[must_use]
    pub fn is_configured(&self) -> bool {
        !self.connection().is_removed
    }

    /// The current settings, or the last ones of a removed tier.
    #[must_use]
    pub fn options(&self) -> Arc<TierOptions> {
        Arc::clone(&self.connection().options)
    }

    #[must_use]
    pub fn keys(&self) -> Keys {
        fn bytes(key: Option<&Secret>) -> Option<&[u8]> {
            key.map(|key| key.expose().as_bytes())
        }
        let options = self.options();
        Keys::new(bytes(options.key.as_ref()), bytes(options.prev_key.as_ref()))
    }

    #[must_use]
    pub fn requests(&self) -> RequestCounts {
        let counts = *self.connection().counts.lock();
        RequestCounts {
            cache_bytes: self.disk.used(),
            ..counts
        }
    }

    /// Checks that the bucket exists, accepts the credentials and honours conditional writes. Success is remembered
    /// until the settings change. A read-only tier is only listed.
    ///
    /// Creates the folder of a `file://` tier, unless it `has_objects`. If its disk is not mounted, those would seem
    /// deleted rather than unavailable.
    ///
    /// # Errors
    /// `Refused` with the cause if a setting is wrong or the bucket is unfit, and otherwise `Unavailable`.
    pub async fn check(&self, has_objects: bool) -> Result<(), BucketError> {
        let connection = self.connection();
        let check = async move { connection.check(has_objects).await };
        self.cache.worker.run(check).await
    }

    /// Waits until a stream of `account` may try again after the bucket has failed it. However many streams wait, a bucket
    /// that is down gets only a few requests a second. A successful write ends every wait.
    pub async fn retry_turn(&self, account: &str) {
        self.shares.retry_turn(account).await;
    }
}

impl Bucket for Tier {
    async fn get(&self, key: &str, range: Option<Range<u64>>) -> Result<(Bytes, Version), BucketError> {
        let (connection, key) = (self.connection(), key.to_owned());
        let request = async move { connection.get(&key, range).await };
        self.cache.worker.run(request).await
    }

    async fn put(&self, key: &str, content: Bytes, condition: Condition) -> Result<Version, BucketError> {
        let (connection, key) = (self.connection(), key.to_owned());
        let request = async move {
            // The probe finds out which form of the version the service expects.
            if let (Backend::S3(_), Condition::Matches(_)) = (&connection.backend, &condition) {
                connection.check(true).await?;
            }
            connection.put(&key, content, condition).await
        };
        let version = self.cache.worker.run(request).await?;
        self.shares.on_written();
        Ok(version)
    }

    async fn delete(&self, key: &str) -> Result<(), BucketError> {
        let (connection, key) = (self.connection(), key.to_owned());
        let request = async move { connection.delete(&key).await };
        self.cache.worker.run(request).await
    }

    async fn list(&self, folder: &str) -> Result<Listing, BucketError> {
        let (connection, folder) = (self.connection(), folder.to_owned());
        let request = async move { connection.list(&folder).await };
        self.cache.worker.run(request).await
    }

    async fn scan(&self, folder: &str, after: &str) -> Result<Vec<(String, u64)>, BucketError> {
        let (connection, folder, after) = (self.connection(), folder.to_owned(), after.to_owned());
        let request = async move { connection.scan(&folder, &after).await };
        self.cache.worker.run(request).await
    }
}

/// Refuses a key that could lead out of the tier's prefix. Keys are untrusted, since they also come from heads in the
/// bucket.
fn check_key(key: &str) -> Result<(), BucketError> {
    if crate::is_valid_key(key) {
        return Ok(());
    }
    Err(BucketError::Refused(format!(
        "{key:?} is not a valid object name"
    )))
}

impl Connection {
    fn new(options: &TierOptions, is_removed: bool, counts: Arc<Mutex<RequestCounts>>) -> Self {
        let (options, name) = (Arc::new(options.clone()), &options.name);
        let backend = match &options.url {
            _ if is_removed => Backend::None(format!("the tier {name:?} is no longer configured")),
            TierUrl::S3 { bucket, prefix } => Backend::S3(S3::new(bucket, prefix, Arc::clone(&options))),
            TierUrl::File(root) => Backend::Folder(Folder::new(root)),
            other => Backend::None(format!("{other} is not supported")),
        };
        Self {
            options,
            is_removed,
            backend,
            counts,
            probed: tokio::sync::Mutex::default(),
        }
    }

    fn check_writable(&self, key: &str) -> Result<(), BucketError> {
        if self.options.read_only {
            let name = &self.options.name;
            return Err(BucketError::Refused(format!("the tier {name:?} is read-only")));
        }
        check_key(key)
    }

    fn count<T>(&self, result: &Result<T, BucketError>, add: impl FnOnce(&mut RequestCounts)) {
        let mut counts = self.counts.lock();
        let has_failed = matches!(result, Err(BucketError::Refused(_) | BucketError::Unavailable(_)));
        counts.failures += u64::from(has_failed);
        add(&mut counts);
    }

    async fn get(&self, key: &str, range: Option<Range<u64>>) -> Result<(Bytes, Version), BucketError> {
        check_key(key)?;
        let result = match &self.backend {
            Backend::S3(s3) => s3.get(key, range).await,
            Backend::Folder(folder) => folder.get(key, range).await,
            Backend::None(why) => return Err(BucketError::Refused(why.clone())),
        };
        self.count(&result, |counts| {
            counts.gets += 1;
            counts.bytes_down += result.as_ref().map_or(0, |(content, _)| content.len() as u64);
        });
        result
    }

    async fn put(&self, key: &str, content: Bytes, condition: Condition) -> Result<Version, BucketError> {
        self.check_writable(key)?;
        let bytes = content.len() as u64;
        let result = match &self.backend {
            Backend::S3(s3) => s3.put(key, content, condition).await,
            Backend::Folder(folder) => folder.put(key, content, condition).await,
            Backend::None(why) => return Err(BucketError::Refused(why.clone())),
        };
        self.count(&result, |counts| {
            counts.puts += 1;
            counts.bytes_up += result.as_ref().map_or(0, |_| bytes);
        });
        result
    }

    async fn delete(&self, key: &str) -> Result<(), BucketError> {
        self.check_writable(key)?;
        let result = match &self.backend {
            Backend::S3(s3) => s3.delete(key).await,
            Backend::Folder(folder) => folder.delete(key).await,
            Backend::None(why) => return Err(BucketError::Refused(why.clone())),
        };
        self.count(&result, |counts| counts.deletes += 1);
        result
    }

    async fn list(&self, name: &str) -> Result<Listing, BucketError> {
        if !name.is_empty() {
            check_key(name)?;
        }
        let result = match &self.backend {
            Backend::S3(s3) => s3.list(name).await,
            Backend::Folder(folder) => folder.list(name).await,
            Backend::None(why) => return Err(BucketError::Refused(why.clone())),
        };
        self.count(&result, |counts| counts.lists += 1);
        let mut listing = result?;
        // Skip names that this server cannot have written.
        for names in [&mut listing.folders, &mut listing.objects] {
            names.retain(|name| check_key(name).is_ok());
            names.sort_unstable();
        }
        Ok(listing)
    }

    async fn scan(&self, folder: &str, after: &str) -> Result<Vec<(String, u64)>, BucketError> {
        let Backend::S3(s3) = &self.backend else {
            // On a file system, a scan would cost as much as the requests that it saves.
            return Ok(Vec::new());
        };
        let result = s3.scan(folder, after).await;
        self.count(&result, |counts| counts.lists += 1);
        result
    }

    async fn close_to_others(&self) {
        if let (Backend::Folder(folder), false) = (&self.backend, self.options.read_only) {
            folder.close_to_others().await;
        }
    }

    async fn check(&self, has_objects: bool) -> Result<(), BucketError> {
        let asked = Instant::now();
        let mut probed = self.probed.lock().await;
        // Callers that have waited for a probe share its failure.
        if let Some((_, result)) = probed
            .as_ref()
            .filter(|(at, result)| result.is_ok() || *at > asked)
        {
            return result.clone();
        }
        let result = self.probe(has_objects).await;
        *probed = Some((Instant::now(), result.clone()));
        result
    }

    async fn probe(&self, has_objects: bool) -> Result<(), BucketError> {
        if let Backend::Folder(folder) = &self.backend {
            folder.open(!self.options.read_only && !has_objects).await?;
        }
        let key = format!("probe.{}", crate::random_name());
        // Listing comes first, because some services create a missing bucket for a write.
        self.list(&key).await?;
        // A stream's first save begins by finding no head.
        match self.get(&key, None).await {
            Ok(_) | Err(BucketError::NotFound) => {}
            Err(error) => return Err(error),
        }
        if self.options.read_only {
            return Ok(());
        }
        let honours_conditions = self.probe_conditions(&key).await;
        let deleted = self.delete(&key).await;
        match honours_conditions {
            Ok(true) => deleted,
            Ok(false) | Err(BucketError::Conflict | BucketError::NotFound) => {
                Err(BucketError::Refused(format!(
                    "{} does not honour conditional writes (If-None-Match and If-Match)",
                    self.options.url
                )))
            }
            Err(error) => Err(error),
        }
    }

    /// A write of the probe that must succeed. If it was repeated, it may conflict with its own first attempt.
    async fn probe_write(
        &self,
        key: &str,
        content: &'static str,
        condition: Condition,
    ) -> Result<Version, BucketError> {
        match self.put(key, content.into(), condition).await {
            Err(BucketError::Conflict) => {
                let (found, version) = self.get(key, None).await?;
                (found == content).then_some(version).ok_or(BucketError::Conflict)
            }
            written => written,
        }
    }

    async fn probe_conditions(&self, key: &str) -> Result<bool, BucketError> {
        let conflicts = async |condition| match self.put(key, "3".into(), condition).await {
            Err(BucketError::Conflict) => Ok(true),
            other => other.map(|_| false),
        };
        let first = Condition::Matches(self.probe_write(key, "1", Condition::Absent).await?);
        let replace = async |has_bare_etag: bool| {
            if let Backend::S3(s3) = &self.backend {
                s3.set_bare_etags(has_bare_etag);
            }
            self.probe_write(key, "2", first.clone()).await
        };
        match replace(false).await {
            Err(BucketError::Conflict) => replace(true).await?,
            replaced => replaced?,
        };
        Ok(conflicts(Condition::Absent).await?
            && conflicts(first).await?
            && self.get(key, None).await?.0 == "2")
    }
}
