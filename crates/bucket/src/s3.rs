//! An S3 bucket. `object_store` builds and signs the requests, and [`crate::http`] sends them.

use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use natterjack_config::TierOptions;
use natterjack_config::options::Secret;
use natterjack_tier::{BucketError, Condition, Listing, Version};
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::path::Path;
use object_store::{GetOptions, ObjectStore as _, ObjectStoreExt as _, PutMode, RetryConfig, UpdateVersion};

use crate::http::{Failure, Purpose, Transport, causes};

/// Timeout for all pages of a listing together.
const LIST_TIMEOUT: Duration = Duration::from_secs(10 * 60);

#[derive(Debug)]
pub(crate) struct S3 {
    bucket: String,
    prefix: String,
    options: Arc<TierOptions>,
    store: OnceLock<Result<AmazonS3, BucketError>>,
}

fn failure(error: &object_store::Error) -> Failure {
    let ours = causes(error).find_map(|cause| cause.downcast_ref::<Failure>());
    ours.cloned().unwrap_or_else(|| {
        let cause = causes(error).last().unwrap_or(error).to_string();
        let text = format!("unexpected response from the bucket: {cause:.200}");
        Failure::Bucket(BucketError::Unavailable(text))
    })
}

fn bucket_error(error: object_store::Error) -> BucketError {
    match failure(&error) {
        Failure::Bucket(error) => error,
        other @ Failure::BeyondEnd => BucketError::Unavailable(other.to_string()),
    }
}

impl S3 {
    pub(crate) fn new(bucket: &str, prefix: &str, options: Arc<TierOptions>) -> Self {
        Self {
            bucket: bucket.to_owned(),
            prefix: prefix.to_owned(),
            options,
            store: OnceLock::new(),
        }
    }

    fn build(&self) -> object_store::Result<AmazonS3> {
        let options = &self.options;
        let common = |builder: AmazonS3Builder, purpose| {
            // No retries here: the callers have their own, with deadlines.
            let retry = RetryConfig {
                max_retries: 0,
                ..RetryConfig::default()
            };
            builder
                .with_bucket_name(&self.bucket)
                .with_region(options.region.as_deref().unwrap_or("us-east-1"))
                .with_retry(retry)
                .with_http_connector(Transport::new(Arc::clone(options), purpose))
        };
        let mut builder = common(AmazonS3Builder::new(), Purpose::Bucket).with_disable_bulk_delete(true);
        if let Some(endpoint) = &options.endpoint {
            builder = builder.with_endpoint(endpoint).with_allow_http(true);
        }
        if options.credentials_from_environment {
            // Build a separate store for the credentials, so that environment variables cannot change any other setting.
            let chain = common(AmazonS3Builder::from_env(), Purpose::Credentials).build()?;
            return builder.with_credentials(Arc::clone(chain.credentials())).build();
        }
        // Both are always set, since the builder would otherwise fall back on the instance's metadata service.
        let text = |secret: &Option<Secret>| secret.as_ref().map_or("", Secret::expose).to_owned();
        builder
            .with_access_key_id(text(&options.access_key_id))
            .with_secret_access_key(text(&options.secret_access_key))
            .build()
    }

    fn store(&self) -> Result<&AmazonS3, BucketError> {
        let refused = |error| BucketError::Refused(format!("invalid S3 settings: {error}"));
        let store = self.store.get_or_init(|| self.build().map_err(refused));
        store.as_ref().map_err(Clone::clone)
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
        let response = match self.store()?.get_opts(&self.path(key)?, options).await {
            Err(error) if failure(&error) == Failure::BeyondEnd => {
                return Ok((Bytes::new(), Version(String::new())));
            }
            other => other.map_err(bucket_error)?,
        };
        let version = Version(response.meta.e_tag.clone().unwrap_or_default());
        Ok((response.bytes().await.map_err(bucket_error)?, version))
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
            Condition::Matches(version) => PutMode::Update(UpdateVersion {
                e_tag: Some(version.0),
                version: None,
            }),
        };
        let (store, path) = (self.store()?, self.path(key)?);
        match store
            .put_opts(&path, content.into(), mode.into())
            .await
            .map_err(bucket_error)
        {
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
}
