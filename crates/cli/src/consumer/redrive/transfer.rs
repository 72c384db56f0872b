//! Hands dead letters to the consumer, and deletes those that it has finished.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use natterjack_changes::redrive::{self, Answer, Api};
use natterjack_jsapi::extensions::redrive::{
    DONE, FULL, Location, ORIGINAL, QUEUED, REDRIVE, Redrive, Redriven,
};
use natterjack_jsapi::json;

use super::letters::{self, Letter};
use super::plan::Plan;
use crate::session::{Session, is_api_error, sleep};
use crate::typed::from_value;

/// How long a run waits for the workers to finish the next message.
const WORKER_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a request is repeated, which outlasts an election.
const RETRY_TIMEOUT: Duration = Duration::from_secs(15);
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

#[derive(Clone, Copy)]
pub(super) struct Transfer<'a> {
    pub(super) session: &'a Session,
    pub(super) plan: &'a Plan,
}

impl Api for Transfer<'_> {
    type Error = anyhow::Error;

    async fn redrive(&mut self, request: &Redrive) -> anyhow::Result<Answer> {
        let state = self.call(request).await.map(Answer::State);
        state.or_else(|error| error.downcast_ref().and_then(Answer::refusal).ok_or(error))
    }

    async fn delete(&mut self, seq: u64) -> anyhow::Result<()> {
        letters::delete(self.plan, seq).await
    }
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

    async fn send(mut self, letter: &Letter, max_payload: usize) -> anyhow::Result<Answer> {
        let letter = redrive::Letter {
            location: self.location(letter),
            headers: letter.message.headers().as_bytes(),
            payload: &letter.message.payload,
            seq: letter.origin.seq,
            subject: &letter.origin.subject,
            time: letter.origin.time,
        };
        redrive::send(&mut self, letter, max_payload).await
    }

    /// Hands `batch` to the consumer in order. Returns `false` if that stays full.
    pub(super) async fn send_batch(&self, batch: &[Letter], tally: &mut Tally) -> anyhow::Result<bool> {
        let max_payload = usize::try_from(self.session.client().await?.server_info().max_payload)?;
        let part_bytes = redrive::part_bytes(max_payload);
        // The consumer collects the parts of one message at a time.
        for group in batch.chunk_by(|one, next| one.size().max(next.size()) <= part_bytes as u64) {
            let (mut open, mut progress_at): (Vec<&Letter>, _) = (group.iter().collect(), Instant::now());
            while !open.is_empty() {
                let answers = join_all(open.iter().map(|letter| self.send(letter, max_payload))).await;
                let mut full = Vec::new();
                for (letter, answer) in open.iter().copied().zip(answers) {
                    match answer? {
                        answer if answer.is(FULL) => full.push(letter),
                        answer => self.count(letter, &answer, tally),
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

    fn count(&self, letter: &Letter, answer: &Answer, tally: &mut Tally) {
        let state = match answer {
            Answer::State(state) => state.as_str(),
            Answer::Refused(error) => {
                tally.refused += 1;
                tally.last_refusal = format!("; sequence {} was refused: {error}", letter.message.seq);
                return;
            }
        };
        match state {
            QUEUED => tally.returned += 1,
            ORIGINAL => tally.originals += 1,
            _ => tally.already_returned += 1,
        }
        if !matches!(state, DONE | ORIGINAL) && self.plan.location.stream.is_empty() {
            tally.undeleted.push(self.location(letter));
        }
    }

    /// Deletes the oldest dead letters whose messages are finished, until one stays unfinished for `patience`.
    async fn delete_finished(&self, tally: &mut Tally, patience: Duration) -> anyhow::Result<()> {
        let (mut request, mut progress_at) = (Redrive::default(), Instant::now());
        while let Some(oldest) = tally.undeleted.first() {
            request.letter = oldest.clone();
            if self.call(&request).await? == DONE {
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
