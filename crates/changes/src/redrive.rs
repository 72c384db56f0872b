//! Hands a dead letter back to its consumer. The caller selects the dead letters, and decides whether to wait for a consumer
//! that is full.

use natterjack_jsapi::extensions::dead_letter::original_headers;
use natterjack_jsapi::extensions::redrive::{DONE, Location, PARTIAL, Redrive};
use natterjack_jsapi::json::Base64;
use natterjack_jsapi::stream::StreamConfig;
use natterjack_jsapi::{ApiError, GoTime};

/// The `err_code` for a message that the consumer cannot take.
const REFUSED: u16 = 10094;

/// Access to one consumer and to the stream of its dead letters, with the user's permissions.
pub trait Api {
    /// A failure that ends the redrive.
    type Error;

    /// Sends `request` to `STREAM.REDRIVE`. Returns the state in the response, or [`Answer::refusal`] of its error.
    fn redrive(&mut self, request: &Redrive) -> impl Future<Output = Result<Answer, Self::Error>>;

    /// Deletes the dead letter `seq`. The consumer's server may have done so already, which is no error.
    fn delete(&mut self, seq: u64) -> impl Future<Output = Result<(), Self::Error>>;
}

/// What a consumer says to a dead letter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// One of the states in [`natterjack_jsapi::extensions::redrive`].
    State(String),
    /// It cannot take this message, but may take others.
    Refused(ApiError),
}

impl Answer {
    /// The answer that `error` amounts to, if it concerns only one message.
    #[must_use]
    pub fn refusal(error: &ApiError) -> Option<Self> {
        (error.err_code == REFUSED).then(|| Self::Refused(error.clone()))
    }

    /// Whether the dead letter is in `state`.
    #[must_use]
    pub fn is(&self, state: &str) -> bool {
        matches!(self, Self::State(own) if own == state)
    }
}

/// A stored dead letter.
#[derive(Debug)]
pub struct Letter<'a> {
    /// Where it is stored.
    pub location: Location,
    /// Its header block.
    pub headers: &'a [u8],
    /// Its payload.
    pub payload: &'a [u8],
    /// The original's stream sequence.
    pub seq: u64,
    /// The original's subject.
    pub subject: &'a str,
    /// When the original was stored.
    pub time: GoTime,
}

/// The subjects that dead letters published to `subject` may have in the stream with this `config`.
#[must_use]
pub fn filter(config: &StreamConfig, subject: &str) -> String {
    if config.subject_transform.is_some() {
        ">"
    } else {
        subject
    }
    .to_owned()
}

/// Whether dead letters can be deleted from the stream with this `config`, as a redrive requires.
#[must_use]
pub const fn allows_deletes(config: &StreamConfig) -> bool {
    !config.deny_delete && !config.sealed
}

/// The most bytes of a message that one request carries. Base64 and the other fields need the second half.
#[must_use]
pub fn part_bytes(max_payload: usize) -> usize {
    (max_payload / 2).max(1)
}

/// Sends the original of `letter` in parts that fit `max_payload`, and deletes the dead letter if its message is finished.
/// Safe to repeat.
///
/// # Errors
/// Those of `api`.
pub async fn send<A: Api>(api: &mut A, letter: Letter<'_>, max_payload: usize) -> Result<Answer, A::Error> {
    let (mut request, mut body) = (Redrive::default(), original_headers(letter.headers));
    (request.letter, request.headers_len) = (letter.location, body.len() as u64);
    (request.seq, request.time) = (letter.seq, letter.time);
    letter.subject.clone_into(&mut request.subject);
    body.extend_from_slice(letter.payload);
    let mut rest = &body[..];
    loop {
        let part;
        (part, rest) = rest.split_at(rest.len().min(part_bytes(max_payload)));
        (request.body, request.more) = (Base64(part.to_vec()), !rest.is_empty());
        let answer = api.redrive(&request).await?;
        if answer.is(DONE) {
            api.delete(request.letter.seq).await?;
        }
        if !answer.is(PARTIAL) || rest.is_empty() {
            return Ok(answer);
        }
        request.offset += part.len() as u64;
    }
}
