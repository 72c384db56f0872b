//! OCSP: whether certificates are revoked. `staple.rs` shows the status of the server's own certificates, `peer.rs` checks
//! those of others, and this file asks responders.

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
/// A longer answer is refused, bytes.
const ANSWER_BYTES_MAX: usize = 64 * 1024;

/// `question` as the end of a path.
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

/// Gives the answer of the first responder in `urls` that has one, with the bytes it came in.
///
/// # Errors
/// Why there is none: `Unreachable` if nobody answered.
async fn ask(urls: &[HttpUrl], link: &Link, within: Duration) -> Result<(Vec<u8>, Answer), NoAnswer> {
    let unreadable = || NoAnswer::Useless("x509: malformed certificate".into());
    let own = certificate::read(&link.own).ok_or_else(unreadable)?;
    let issuer = certificate::read(&link.issuer).ok_or_else(unreadable)?;
    let question = message::request(&own, &issuer);
    let mut last = "no available ocsp servers".to_owned();
    for url in urls {
        let shown = url.shown("");
        tracing::debug!("Trying OCSP responder url [{}]", shown.trim_matches('"'));
        // Some responders take only GET, others only POST.
        let answer = async {
            match http::post(url, REQUEST, question.clone()).await {
                Ok(response) => Ok(response),
                Err(why) => http::get(url, None, &in_path(&question)).await.map_err(|_| why),
            }
        };
        match timeout(within, answer).await {
            Ok(Ok(response)) if response.len() <= ANSWER_BYTES_MAX => {
                let read = message::answer(&response, &own, &issuer);
                let answer = read.map_err(|why| NoAnswer::Useless(why.to_owned()))?;
                if answer.is_signer_expired(clock::unix_s()) {
                    return Err(NoAnswer::Useless(message::SIGNER_EXPIRED.to_owned()));
                }
                return Ok((response, answer));
            }
            Ok(Ok(_)) => last = format!("exhausted ocsp servers: {shown}: answer too long"),
            Ok(Err(why)) => last = format!("exhausted ocsp servers: {shown}: {why}"),
            Err(_) => last = format!("exhausted ocsp servers: {shown}: timeout"),
        }
    }
    Err(NoAnswer::Unreachable(last))
}

/// Reason why there is no answer about a certificate.
#[derive(Debug)]
enum NoAnswer {
    /// No responder has one.
    Unreachable(String),
    /// The answer is not valid.
    Useless(String),
}

impl NoAnswer {
    /// The reason.
    fn text(&self) -> &str {
        match self {
            Self::Unreachable(text) | Self::Useless(text) => text,
        }
    }
}
