//! Hands dead letters to the consumer, and deletes those that it has finished.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use natterjack_client::jetstream::ordering::original_headers;
use natterjack_jsapi::extensions::redrive::{self, Location, REDRIVE, Redrive, Redriven};
use natterjack_jsapi::json::{self, Base64};

use super::letters::{self, Letter};
use super::plan::Plan;
use crate::session::{Session, is_api_error, sleep};
use crate::typed::from_value;

/// How long a run waits for the workers to finish the next message.
const WORKER_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a request is repeated, which outlasts an election.
const RETRY_TIMEOUT: Duration = Duration::from_secs(15);
/// The error for a message that the consumer cannot take.
const REFUSED: u16 = 10094;
const UNAVAILABLE: u16 = 10008;

#[derive(Debug, Default)]
pub(super) struct Tally {
    pub(super) returned: u64,
    /// Dead letters that an earlier run had returned.
    pub(super) already_returned: u64,
    /// Dead letters whose originals the consumer has yet to process.
    pub(super) originals: u64,
    pub(super) refused: u64,
    pub(super) last_refusal: String,
    /// The returned dead letters that this command has to delete, because the server cannot.
    pub(super) undeleted: Vec<Location>,
}

pub(super) struct Transfer<'a> {
    pub(super) session: &'a Session,
    pub(super) plan: &'a Plan,
}

impl Transfer<'_> {
    /// Sends `request`, which is safe to repeat, and returns the state of its dead letter.
    async fn call(&self, request: &Redrive) -> anyhow::Result<String> {
        let consumer = &self.plan.consumer;
        let call = format!("{REDRIVE}.{}.{}", consumer.stream_name, consumer.name);
        let (body, began) = (serde_json::from_slice(&json::to_vec(request))?, Instant::now());
        loop {
            match self.session.api(&call, &body).await {
                Err(error) if is_api_error(&error, UNAVAILABLE) && began.elapsed() < RETRY_TIMEOUT => {
                    sleep(POLL_INTERVAL).await
                }
                response => return Ok(from_value::<Redriven>(&response?)?.state),
            }
        }
    }

    fn location(&self, letter: &Letter) -> Location {
        let mut location = self.plan.location.clone();
        (location.seq, location.time) = (letter.message.seq, letter.message.time);
        location
    }

    /// Sends the original of `letter` in parts of at most `part_bytes`.
    async fn send(&self, letter: &Letter, part_bytes: usize) -> anyhow::Result<String> {
        let mut request = Redrive::default();
        let mut body = original_headers(letter.message.headers().as_bytes());
        (request.letter, request.headers_len) = (self.location(letter), body.len() as u64);
        (request.seq, request.time) = (letter.origin.seq, letter.origin.time);
        request.subject.clone_from(&letter.origin.subject);
        body.extend_from_slice(&letter.message.payload);
        let mut rest = &body[..];
        loop {
            let part;
            (part, rest) = rest.split_at(rest.len().min(part_bytes));
            (request.body, request.more) = (Base64(part.to_vec()), !rest.is_empty());
            let state = self.call(&request).await?;
            if state != redrive::PARTIAL || rest.is_empty() {
                return Ok(state);
            }
            request.offset += part.len() as u64;
        }
    }

    /// Hands `batch` to the consumer in order. Returns `false` if that stays full.
    pub(super) async fn send_batch(&self, batch: &[Letter], tally: &mut Tally) -> anyhow::Result<bool> {
        // Base64 and the other fields need the second half.
        let max_payload = self.session.client().await?.server_info().max_payload;
        let part_bytes = (usize::try_from(max_payload)? / 2).max(1);
        // The consumer collects the parts of one message at a time.
        for group in batch.chunk_by(|one, next| one.size().max(next.size()) <= part_bytes as u64) {
            let (mut open, mut progress_at): (Vec<&Letter>, _) = (group.iter().collect(), Instant::now());
            while !open.is_empty() {
                let states = join_all(open.iter().map(|letter| self.send(letter, part_bytes))).await;
                let mut full = Vec::new();
                for (letter, state) in open.iter().copied().zip(states) {
                    match state {
                        Ok(state) if state == redrive::FULL => full.push(letter),
                        state => self.count(letter, state, tally).await?,
                    }
                }
                if full.len() < open.len() {
                    progress_at = Instant::now();
                } else if progress_at.elapsed() > WORKER_TIMEOUT {
                    return Ok(false);
                } else {
                    sleep(POLL_INTERVAL).await;
                }
                self.delete_finished(tally, Duration::ZERO).await?;
                open = full;
            }
        }
        Ok(true)
    }

    async fn count(
        &self,
        letter: &Letter,
        state: anyhow::Result<String>,
        tally: &mut Tally,
    ) -> anyhow::Result<()> {
        let state = match state {
            Err(error) if is_api_error(&error, REFUSED) => {
                tally.refused += 1;
                tally.last_refusal = format!("; sequence {} was refused: {error}", letter.message.seq);
                return Ok(());
            }
            state => state?,
        };
        match state.as_str() {
            redrive::QUEUED => tally.returned += 1,
            redrive::ORIGINAL => tally.originals += 1,
            _ => tally.already_returned += 1,
        }
        if state == redrive::DONE {
            letters::delete(self.plan, letter.message.seq).await?;
        } else if state != redrive::ORIGINAL && self.plan.location.stream.is_empty() {
            tally.undeleted.push(self.location(letter));
        }
        Ok(())
    }

    /// Deletes the oldest dead letters whose messages are finished, until one stays unfinished for `patience`.
    async fn delete_finished(&self, tally: &mut Tally, patience: Duration) -> anyhow::Result<()> {
        let (mut request, mut progress_at) = (Redrive::default(), Instant::now());
        while let Some(oldest) = tally.undeleted.first() {
            request.letter = oldest.clone();
            if self.call(&request).await? == redrive::DONE {
                letters::delete(self.plan, oldest.seq).await?;
                tally.undeleted.remove(0);
                progress_at = Instant::now();
            } else if progress_at.elapsed() >= patience {
                break;
            } else {
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Waits for the workers, and deletes what they finish.
    pub(super) async fn finish(&self, tally: &mut Tally) -> anyhow::Result<()> {
        self.delete_finished(tally, WORKER_TIMEOUT).await
    }
}
