//! One fetch of a provider's keys or endpoints, from the network or a file.

use std::time::Duration;

use natterjack_auth::oidc::{Discovery, DiscoveryError, KeySet, KeySetError, Url};
use natterjack_config::oidc::{KeySource, OidcProvider};
use natterjack_net::files::{FileError, read_text, regular};
use natterjack_net::http::{self, HttpError};
use natterjack_net::tls::{Endpoint, LoadError};
use tokio::task::{JoinError, spawn_blocking};
use tokio::time::timeout;

/// Time for discovery and the keys together.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest discovery document or key set.
const DOCUMENT_BYTES_MAX: usize = 1024 * 1024;

/// Why a provider's keys or endpoints are not available.
#[derive(Debug, thiserror::Error)]
pub(super) enum FetchError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Tls(#[from] LoadError),
    #[error("{0} does not contain a token")]
    Bearer(String),
    #[error("{0}: {1}")]
    Request(String, HttpError),
    #[error("{0}: {1}")]
    Discovery(String, DiscoveryError),
    #[error("{0}: {1}")]
    Keys(String, KeySetError),
    #[error("{0} has no usable key")]
    NoKeys(String),
    #[error("the issuer is not an https URL")]
    Issuer,
    #[error("no answer within {FETCH_TIMEOUT:?}")]
    Timeout,
    #[error(transparent)]
    Task(#[from] JoinError),
}

/// A file that a provider names cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("oidc provider {provider:?}: {cause}")]
pub struct FilesError {
    provider: String,
    cause: Box<FetchError>,
}

/// Reads the files of `providers`, so that a mistake fails the start or the reload instead of the logins.
///
/// # Errors
/// The first file that cannot be used.
pub fn check_files(providers: &[OidcProvider]) -> Result<(), FilesError> {
    let check = |provider: &OidcProvider| {
        Client::load(provider)?;
        match &provider.keys {
            KeySource::File(path) if read_keys(path)?.is_empty() => Err(FetchError::NoKeys(path.clone())),
            _ => Ok(()),
        }
    };
    providers.iter().try_for_each(|provider| {
        check(provider).map_err(|cause| FilesError {
            provider: provider.tokens.name.clone(),
            cause: Box::new(cause),
        })
    })
}

fn read_keys(path: &str) -> Result<KeySet, FetchError> {
    KeySet::parse(read_text(regular(path)?)?.as_bytes())
        .map_err(|error| FetchError::Keys(path.to_owned(), error))
}

fn read_bearer(path: &str) -> Result<String, FetchError> {
    let file = read_text(regular(path)?)?;
    let token = file.trim_ascii();
    if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(FetchError::Bearer(path.to_owned()));
    }
    Ok(token.to_owned())
}

/// The credentials for one fetch. They are read each time, since Kubernetes replaces their files.
struct Client {
    tls: Option<Endpoint>,
    bearer: Option<String>,
}

impl Client {
    fn load(provider: &OidcProvider) -> Result<Self, FetchError> {
        Ok(Self {
            tls: provider.tls.as_ref().map(Endpoint::for_outbound).transpose()?,
            bearer: provider.bearer_file.as_deref().map(read_bearer).transpose()?,
        })
    }

    async fn open(provider: &OidcProvider) -> Result<Self, FetchError> {
        let provider = provider.clone();
        spawn_blocking(move || Self::load(&provider)).await?
    }

    async fn get(&self, url: &Url) -> Result<Vec<u8>, FetchError> {
        let (tls, bearer) = (self.tls.as_ref(), self.bearer.as_deref());
        let document = http::get_securely(url.as_str(), tls, bearer, DOCUMENT_BYTES_MAX).await;
        document.map_err(|error| FetchError::Request(without_query(url), error))
    }

    async fn discover(&self, issuer: &str) -> Result<Discovery, FetchError> {
        let url = Discovery::url(issuer).ok_or(FetchError::Issuer)?;
        Discovery::parse(&self.get(&url).await?, issuer)
            .map_err(|error| FetchError::Discovery(without_query(&url), error))
    }

    async fn keys(&self, url: &Url) -> Result<KeySet, FetchError> {
        KeySet::parse(&self.get(url).await?).map_err(|error| FetchError::Keys(without_query(url), error))
    }
}

/// A URL for the log. Its query may hold a secret.
fn without_query(url: &Url) -> String {
    natterjack_config::redact_url(url.as_str(), "xxxxx")
}

async fn in_time<T>(fetch: impl Future<Output = Result<T, FetchError>>) -> Result<T, FetchError> {
    timeout(FETCH_TIMEOUT, fetch)
        .await
        .unwrap_or(Err(FetchError::Timeout))
}

/// Returns the keys of `provider`, and its endpoints if they were needed to find the keys.
pub(super) async fn keys(provider: &OidcProvider) -> Result<(KeySet, Option<Discovery>), FetchError> {
    in_time(async {
        match &provider.keys {
            KeySource::File(path) => {
                let path = path.clone();
                Ok((spawn_blocking(move || read_keys(&path)).await??, None))
            }
            KeySource::Url(url) => Ok((Client::open(provider).await?.keys(url).await?, None)),
            KeySource::Discovery => {
                let client = Client::open(provider).await?;
                let endpoints = client.discover(&provider.tokens.issuer).await?;
                Ok((client.keys(&endpoints.jwks_uri).await?, Some(endpoints)))
            }
        }
    })
    .await
}

pub(super) async fn endpoints(provider: &OidcProvider) -> Result<Discovery, FetchError> {
    in_time(async {
        Client::open(provider)
            .await?
            .discover(&provider.tokens.issuer)
            .await
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_may_have_a_byte_order_mark() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path().to_str().unwrap();
        let save = |text: &str| {
            let bytes: Vec<u8> = format!("\u{feff}{text}\r\n")
                .encode_utf16()
                .flat_map(u16::to_le_bytes)
                .collect();
            std::fs::write(path, bytes).unwrap();
        };
        save("t0ken");
        assert_eq!(read_bearer(path).unwrap(), "t0ken");
        save(r#"{"keys": []}"#);
        assert!(read_keys(path).unwrap().is_empty());
    }
}
