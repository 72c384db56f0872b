//! An S3 bucket. `object_store` builds and signs the requests, and [`crate::http`] sends them.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use hyper::StatusCode;
use natterjack_config::TierOptions;
use natterjack_config::options::Secret;
use natterjack_tier::{BucketError, Condition, Listing, Version};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::list::{PaginatedListOptions, PaginatedListStore as _};
use object_store::path::Path;
use object_store::{
    BackoffConfig, GetOptions, ObjectMeta, ObjectStore as _, ObjectStoreExt as _, PutMode, RetryConfig,
    UpdateVersion,
};

use crate::http::{Connector, Failure, Purpose, causes};

/// Timeout for all pages of a listing together.
const LIST_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// About two seconds of retries. Longer failures are reported, and the callers try again.
const RETRIES: RetryConfig = RetryConfig {
    backoff: BackoffConfig {
        init_backoff: Duration::from_millis(100),
        max_backoff: Duration::from_secs(1),
        base: 3.0,
    },
    max_retries: 5,
    retry_timeout: Duration::from_secs(15),
};

#[derive(Debug)]
struct Stores {
    plain: AmazonS3,
    /// Adds `x-amz-checksum-sha256` to writes. AWS demands a checksum in a bucket with a default retention, and some
    /// services refuse the header. The signature covers the content's SHA-256 either way.
    with_checksums: AmazonS3,
}

#[derive(Debug)]
pub(crate) struct S3 {
    bucket: String,
    prefix: String,
    options: Arc<TierOptions>,
    stores: OnceLock<Result<Stores, BucketError>>,
    needs_checksums: AtomicBool,
    needs_bare_etags: AtomicBool,
}

fn failure(error: object_store::Error) -> Failure {
    let ours = causes(&error).find_map(|cause| cause.downcast_ref::<Failure>());
    ours.cloned().unwrap_or_else(|| {
        let cause = causes(&error).last().unwrap_or(&error).to_string();
        BucketError::Unavailable(format!("unexpected response from the bucket: {cause:.200}")).into()
    })
}

fn bucket_error(error: object_store::Error) -> BucketError {
    failure(error).error
}

/// Configures the client of `bucket`. With `credentials: environment`, `environment` supplies the `AWS_*` variables.
pub(crate) fn configure(
    bucket: &str,
    options: &Arc<TierOptions>,
    environment: impl FnOnce() -> AmazonS3Builder,
) -> object_store::Result<AmazonS3Builder> {
    let environment = options.credentials_from_environment.then(environment);
    let ambient_region = || environment.as_ref()?.get_config_value(&AmazonS3ConfigKey::Region);
    let region = options.region.clone().or_else(ambient_region);
    let region = region.filter(|region| !region.is_empty());
    let common = |builder: AmazonS3Builder, purpose| {
        builder
            .with_bucket_name(bucket)
            .with_region(region.as_deref().unwrap_or("us-east-1"))
            .with_retry(RETRIES)
            .with_http_connector(Connector::new(Arc::clone(options), purpose))
    };
    let mut builder = common(AmazonS3Builder::new(), Purpose::Bucket)
        .with_disable_bulk_delete(true)
        .with_virtual_hosted_style_request(options.virtual_hosted);
    if let Some(mut endpoint) = options.endpoint.clone() {
        if options.virtual_hosted {
            endpoint = endpoint.replacen("://", &format!("://{bucket}."), 1);
        }
        builder = builder.with_endpoint(endpoint).with_allow_http(true);
    }
    if let Some(environment) = environment {
        // Build a separate store for the credentials, so that environment variables cannot change any other setting.
        let chain = common(environment, Purpose::Credentials).build()?;
        return Ok(builder.with_credentials(Arc::clone(chain.credentials())));
    }
    // Both are always set, since the builder would otherwise fall back on the instance's metadata service.
    let text = |secret: &Option<Secret>| secret.as_ref().map_or("", Secret::expose).to_owned();
    Ok(builder
        .with_access_key_id(text(&options.access_key_id))
        .with_secret_access_key(text(&options.secret_access_key)))
}

impl S3 {
    pub(crate) fn new(bucket: &str, prefix: &str, options: Arc<TierOptions>) -> Self {
        Self {
            bucket: bucket.to_owned(),
            prefix: prefix.to_owned(),
            options,
            stores: OnceLock::new(),
            needs_checksums: AtomicBool::new(false),
            needs_bare_etags: AtomicBool::new(false),
        }
    }

    fn build(&self) -> object_store::Result<Stores> {
        let builder = configure(&self.bucket, &self.options, AmazonS3Builder::from_env)?;
        Ok(Stores {
            plain: builder.clone().build()?,
            with_checksums: builder.with_checksum_algorithm(Checksum::SHA256).build()?,
        })
    }

    fn stores(&self) -> Result<&Stores, BucketError> {
        let refused = |error| BucketError::Refused(format!("invalid S3 settings: {error}"));
        let stores = self.stores.get_or_init(|| self.build().map_err(refused));
        stores.as_ref().map_err(Clone::clone)
    }

    fn store(&self) -> Result<&AmazonS3, BucketError> {
        Ok(&self.stores()?.plain)
    }

    /// Sets whether `If-Match` has the ETag without its quotes, as Ceph expects. Only the probe may decide that, since
    /// another service could ignore such a header.
    pub(crate) fn set_bare_etags(&self, are_bare: bool) {
        self.needs_bare_etags.store(are_bare, Ordering::Relaxed);
    }

    /// Unlike `Path::from`, parsing leaves every character as it is.
    fn path(&self, key: &str) -> Result<Path, BucketError> {
        Path::parse(format!("{}/{key}", self.prefix)).map_err(|error| BucketError::Refused(error.to_string()))
    }

    pub(crate) async fn get(
        &self,
        key: &str,
        range: Option<Range<u64>>,
    ) -> Result<(Bytes, Version), BucketError> {
        let options = GetOptions {
            range: range.map(Into::into),
            ..GetOptions::default()
        };
        let response = self.store()?.get_opts(&self.path(key)?, options).await;
        let response = match response.map_err(failure) {
            Ok(response) => response,
            Err(failure) if failure.status == Some(StatusCode::RANGE_NOT_SATISFIABLE) => {
                return Ok((Bytes::new(), Version(String::new())));
            }
            Err(failure) if failure.status == Some(StatusCode::FORBIDDEN) && self.is_missing(key).await? => {
                return Err(BucketError::NotFound);
            }
            Err(failure) => return Err(failure.error),
        };
        let version = Version(response.meta.e_tag.clone().unwrap_or_default());
        Ok((response.bytes().await.map_err(bucket_error)?, version))
    }

    /// Whether a listing shows that `key` does not exist. Ceph denies the read of a missing object to whoever may list only
    /// below a prefix.
    async fn is_missing(&self, key: &str) -> Result<bool, BucketError> {
        let (path, options) = (self.path(key)?, PaginatedListOptions::default());
        let page = self.store()?.list_paginated(Some(path.as_ref()), options).await;
        match page.map_err(bucket_error) {
            Ok(page) => {
                let is_listed = page.result.objects.iter().any(|object| object.location == path);
                Ok(!is_listed && page.page_token.is_none())
            }
            Err(error @ BucketError::Unavailable(_)) => Err(error),
            Err(_) => Ok(false),
        }
    }

    pub(crate) async fn put(
        &self,
        key: &str,
        content: Bytes,
        condition: Condition,
    ) -> Result<Version, BucketError> {
        let mode = match condition {
            Condition::Always => PutMode::Overwrite,
            Condition::Absent => PutMode::Create,
            Condition::Matches(Version(mut tag)) => {
                if self.needs_bare_etags.load(Ordering::Relaxed) {
                    tag.retain(|c| c != '"');
                }
                PutMode::Update(UpdateVersion {
                    e_tag: Some(tag),
                    version: None,
                })
            }
        };
        let (stores, path) = (self.stores()?, self.path(key)?);
        let write = async |has_checksum: bool| {
            let store = if has_checksum {
                &stores.with_checksums
            } else {
                &stores.plain
            };
            let written = store.put_opts(&path, content.clone().into(), mode.clone().into());
            written.await.map_err(failure)
        };
        let is_invalid = |failure: &Failure| {
            failure.status == Some(StatusCode::BAD_REQUEST)
                && matches!(failure.error, BucketError::Refused(_))
        };
        let has_checksum = self.needs_checksums.load(Ordering::Relaxed);
        let mut written = write(has_checksum).await;
        // A retention can be configured at any time, and the error's code does not name the missing header.
        if written.as_ref().is_err_and(is_invalid) {
            let other = write(!has_checksum).await;
            if other.is_ok() {
                self.needs_checksums.store(!has_checksum, Ordering::Relaxed);
            }
            if !other.as_ref().is_err_and(is_invalid) {
                written = other;
            }
        }
        match written.map_err(|failure| failure.error) {
            Ok(written) => Ok(Version(written.e_tag.unwrap_or_default())),
            // AWS answers `If-Match` on a missing object with 404.
            Err(BucketError::NotFound) => Err(BucketError::Conflict),
            Err(error) => Err(error),
        }
    }

    pub(crate) async fn delete(&self, key: &str) -> Result<(), BucketError> {
        match self.store()?.delete(&self.path(key)?).await.map_err(bucket_error) {
            Err(BucketError::NotFound) => Ok(()),
            other => other,
        }
    }

    pub(crate) async fn list(&self, folder: &str) -> Result<Listing, BucketError> {
        let folder = self.path(folder)?;
        let pages = tokio::time::timeout(LIST_TIMEOUT, self.store()?.list_with_delimiter(Some(&folder)));
        let endless = |_| BucketError::Unavailable("the bucket's listing does not end".into());
        let listed = pages.await.map_err(endless)?.map_err(bucket_error)?;
        let name = |path: &Path| Some(path.prefix_match(&folder)?.next()?.as_ref().to_owned());
        let objects = listed.objects.iter().map(|object| &object.location);
        Ok(Listing {
            folders: listed.common_prefixes.iter().filter_map(name).collect(),
            objects: objects.filter_map(name).collect(),
        })
    }

    pub(crate) async fn scan(&self, folder: &str, after: &str) -> Result<Vec<(String, u64)>, BucketError> {
        let root = self.path("")?;
        let full = |key: &str| format!("{root}/{key}").trim_start_matches('/').to_owned();
        let prefix = full(format!("{folder}/").trim_start_matches('/'));
        let options = PaginatedListOptions {
            offset: (!after.is_empty()).then(|| full(after)),
            ..PaginatedListOptions::default()
        };
        let prefix = Some(prefix.as_str()).filter(|prefix| !prefix.is_empty());
        let page = self.store()?.list_paginated(prefix, options).await;
        let (objects, root) = (page.map_err(bucket_error)?.result.objects, full(""));
        let entry = |object: &ObjectMeta| {
            Some((
                object.location.as_ref().strip_prefix(&root)?.to_owned(),
                object.size,
            ))
        };
        Ok(objects.iter().filter_map(entry).collect())
    }
}
