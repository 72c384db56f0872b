//! OCSP certificate revocation checks. [`staple`] staples the status of the server's own certificates, [`peer`] checks
//! the certificates of the other side, and this module queries responders. The encoding of requests and responses and
//! the response cache are in `natterjack_net::ocsp`.

pub mod peer;
pub mod staple;

use std::fmt::Write as _;
use std::time::Duration;

use data_encoding::BASE64;
use natterjack_config::HttpUrl;
use natterjack_net::clock;
use natterjack_net::http::{self, HttpError};
use natterjack_net::ocsp::certificate::{self, ChainLink};
use natterjack_net::ocsp::message::{self, RESPONSE_BYTES_MAX, Response};
use tokio::time::timeout;

const REQUEST_CONTENT_TYPE: &str = "application/ocsp-request";

/// Encodes `request` as the path suffix of a GET request.
fn encode_for_url(request: &[u8]) -> String {
    let mut path = String::new();
    for character in BASE64.encode(request).chars() {
        let _infallible = match character {
            '+' | '/' | '=' => write!(path, "%{:02X}", u32::from(character)),
            _ => write!(path, "{character}"),
        };
    }
    path
}

/// Queries the responders in `urls` in order, and returns the first response, both raw and parsed.
///
/// # Errors
/// No responder was reachable, or the response is invalid.
async fn fetch(
    urls: &[HttpUrl],
    link: &ChainLink,
    time_limit: Duration,
) -> Result<(Vec<u8>, Response), FetchError> {
    let unreadable = || FetchError::Invalid("x509: malformed certificate");
    let cert = certificate::parse(&link.certificate).ok_or_else(unreadable)?;
    let issuer = certificate::parse(&link.issuer).ok_or_else(unreadable)?;
    let request = message::request(&cert, &issuer);
    let mut last_error = FetchError::NoResponders;
    for url in urls {
        let display_url = url.redacted("");
        natterjack_net::debug!("Trying OCSP responder url [{}]", display_url.trim_matches('"'));
        let read = |response: Vec<u8>| {
            let answer = message::parse_response(&response, &cert, &issuer)?;
            if answer.is_signer_expired(clock::unix_s()) {
                return Err(message::SIGNER_EXPIRED);
            }
            Ok((response, answer))
        };
        // Try GET first, like nats-server, but some responders accept only POST.
        let answer = async {
            let first = http::get(url, None, &encode_for_url(&request), RESPONSE_BYTES_MAX)
                .await
                .map(read);
            if matches!(first, Ok(Ok(_))) {
                return first;
            }
            let second = http::post(url, REQUEST_CONTENT_TYPE, request.clone(), RESPONSE_BYTES_MAX).await;
            second.map(read).or(first)
        };
        match timeout(time_limit, answer).await {
            Ok(Ok(result)) => return result.map_err(FetchError::Invalid),
            Ok(Err(error)) => {
                last_error = FetchError::Http {
                    url: display_url,
                    error,
                }
            }
            Err(_) => last_error = FetchError::Timeout { url: display_url },
        }
    }
    Err(last_error)
}

/// Why no OCSP response was obtained. All but `Invalid` mean that no responder answered.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    #[error("no available ocsp servers")]
    NoResponders,
    #[error("exhausted ocsp servers: {url}: {error}")]
    Http { url: String, error: HttpError },
    #[error("exhausted ocsp servers: {url}: timeout")]
    Timeout { url: String },
    #[error("{0}")]
    Invalid(&'static str),
}
