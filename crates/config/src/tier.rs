//! Tiered storage: the buckets that streams can be saved to.

use std::path::PathBuf;
use std::time::Duration;

use crate::options::Secret;

/// An entry of `jetstream { tiers { … } }`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TierOptions {
    /// The name by which streams refer to the tier.
    pub name: String,
    /// Where the objects are.
    pub url: TierUrl,
    /// The bucket's region.
    pub region: Option<String>,
    /// The URL of the S3 service, without a trailing slash. Without one it is AWS.
    pub endpoint: Option<String>,
    /// Whether requests name the bucket in the host instead of the path.
    pub virtual_hosted: bool,
    /// PEM file with the authorities that the endpoint's certificate may come from.
    pub ca_file: Option<String>,
    /// Static credentials, together with `secret_access_key`.
    pub access_key_id: Option<Secret>,
    /// Static credentials, together with `access_key_id`.
    pub secret_access_key: Option<Secret>,
    /// Whether credentials are looked up as AWS's tools do: `credentials: environment`.
    pub credentials_from_environment: bool,
    /// Key for the encryption of the objects.
    pub key: Option<Secret>,
    /// The previous key, during a key rotation.
    pub prev_key: Option<Secret>,
    /// The longest time that a change waits to be saved.
    pub upload_interval: Duration,
    /// How long an object stays after it has become obsolete.
    pub delete_delay: Duration,
    /// Disk for data that was fetched from the tier, in bytes.
    pub cache_size: u64,
    /// Whether nothing is written to the tier.
    pub read_only: bool,
    /// The accounts that may use the tier; all if it is empty.
    pub accounts: Vec<String>,
    /// Bytes that each account may keep in the tier.
    pub max_account_bytes: Option<u64>,
}

impl TierOptions {
    /// A tier with the default settings.
    #[must_use]
    pub fn new(name: &str, url: TierUrl) -> Self {
        Self {
            name: name.to_owned(),
            url,
            region: None,
            endpoint: None,
            virtual_hosted: false,
            ca_file: None,
            access_key_id: None,
            secret_access_key: None,
            credentials_from_environment: false,
            key: None,
            prev_key: None,
            upload_interval: Duration::from_secs(5 * 60),
            delete_delay: Duration::from_secs(60 * 60),
            cache_size: 1 << 30,
            read_only: false,
            accounts: Vec::new(),
            max_account_bytes: None,
        }
    }

    /// Whether `account` may use the tier.
    #[must_use]
    pub fn admits(&self, account: &str) -> bool {
        self.accounts.is_empty() || self.accounts.iter().any(|name| name == account)
    }
}

/// Where a tier keeps its objects.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum TierUrl {
    /// `s3://bucket/prefix`.
    S3 {
        /// The bucket's name.
        bucket: String,
        /// The folder in the bucket, without slashes at its ends; may be empty.
        prefix: String,
    },
    /// `file:///folder`.
    File(PathBuf),
}

impl TierUrl {
    /// Parses `s3://bucket/prefix` or `file:///folder`.
    ///
    /// # Errors
    /// The problem, without the URL, which may contain a secret.
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        if let Some(path) = text.strip_prefix("file://") {
            // Windows has `file:///C:/folder`.
            let drive = path.strip_prefix('/').filter(|_| cfg!(windows));
            let path = PathBuf::from(drive.unwrap_or(path));
            if !path.is_absolute() || path.parent().is_none() {
                return Err("must name a folder by its absolute path, such as \"file:///mnt/archive\"");
            }
            return Ok(Self::File(path));
        }
        let rest = text
            .strip_prefix("s3://")
            .ok_or("must begin with \"s3://\" or \"file://\"")?;
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let prefix = prefix.trim_end_matches('/');
        let is_name = |name: &str, marks: &str| {
            !name.trim_matches('.').is_empty()
                && name
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || marks.contains(c))
        };
        if !is_name(bucket, "-_.") {
            return Err(
                "must name a bucket, such as \"s3://archive\"; a host and port belong in \"endpoint\"",
            );
        }
        if !prefix.is_empty() && !prefix.split('/').all(|name| is_name(name, "$-_.=")) {
            return Err("may have only folder names of letters, digits and \"$-_.=\" after the bucket");
        }
        Ok(Self::S3 {
            bucket: bucket.to_owned(),
            prefix: prefix.to_owned(),
        })
    }
}

impl std::fmt::Display for TierUrl {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::S3 { bucket, prefix } if prefix.is_empty() => write!(f, "s3://{bucket}"),
            Self::S3 { bucket, prefix } => write!(f, "s3://{bucket}/{prefix}"),
            Self::File(path) => write!(f, "file://{}", path.display()),
        }
    }
}
