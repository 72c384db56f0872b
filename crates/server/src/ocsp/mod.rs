//! OCSP certificate revocation checks. `staple.rs` staples the status of the server's own certificates, `peer.rs`
//! checks the certificates of the other side, and this file queries responders.

mod cache;
mod certificate;
mod message;
pub(crate) mod peer;
pub(crate) mod staple;

use std::fmt::Write as _;
use std::time::Duration;

use data_encoding::BASE64;
use natterjack_config::HttpUrl;
use tokio::time::timeout;

use self::certificate::Link;
use self::message::Answer;
use crate::{clock, http};

const REQUEST: &str = "application/ocsp-request";
/// Longer responses are rejected.
const ANSWER_BYTES_MAX: usize = 64 * 1024;

/// Encodes `request` as the path suffix of a GET request.
fn in_path(question: &[u8]) -> String {
    let mut path = String::new();
    for letter in BASE64.encode(question).chars() {
        let _infallible = match letter {
            '+' | '/' | '=' => write!(path, "%{:02X}", u32::from(letter)),
            _ => write!(path, "{letter}"),
        };
    }
    path
}

/// Queries the responders in `urls` in order, and returns the first response, both raw and parsed.
///
/// # Errors
/// No responder was reachable, or the response is invalid.
async fn ask(urls: &[HttpUrl], link: &Link, within: Duration) -> Result<(Vec<u8>, Answer), NoAnswer> {
    let unreadable = || NoAnswer::Useless("x509: malformed certificate".into());
    let own = certificate::read(&link.own).ok_or_else(unreadable)?;
    let issuer = certificate::read(&link.issuer).ok_or_else(unreadable)?;
    let question = message::request(&own, &issuer);
    let mut last = "no available ocsp servers".to_owned();
    for url in urls {
        let shown = url.shown("");
        tracing::debug!("Trying OCSP responder url [{}]", shown.trim_matches('"'));
        let read = |response: Vec<u8>| {
            let answer = message::answer(&response, &own, &issuer)?;
            if answer.is_signer_expired(clock::unix_s()) {
                return Err(message::SIGNER_EXPIRED);
            }
            Ok((response, answer))
        };
        // Try GET first, like nats-server, but some responders accept only POST.
        let answer = async {
            let first = http::get(url, None, &in_path(&question), ANSWER_BYTES_MAX)
                .await
                .map(read);
            if matches!(first, Ok(Ok(_))) {
                return first;
            }
            let second = http::post(url, REQUEST, question.clone(), ANSWER_BYTES_MAX).await;
            second.map(read).or(first)
        };
        match timeout(within, answer).await {
            Ok(Ok(answered)) => return answered.map_err(|why| NoAnswer::Useless(why.to_owned())),
            Ok(Err(why)) => last = format!("exhausted ocsp servers: {shown}: {why}"),
            Err(_) => last = format!("exhausted ocsp servers: {shown}: timeout"),
        }
    }
    Err(NoAnswer::Unreachable(last))
}

/// Why no OCSP response was obtained.
#[derive(Debug)]
enum NoAnswer {
    /// No responder answered.
    Unreachable(String),
    /// The response is invalid.
    Useless(String),
}

impl NoAnswer {
    fn text(&self) -> &str {
        match self {
            Self::Unreachable(text) | Self::Useless(text) => text,
        }
    }
}
