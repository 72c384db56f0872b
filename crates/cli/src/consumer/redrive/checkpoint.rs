//! Lets a run find the copies that a crashed run has published, also after the stream's duplicate window has passed.
//!
//! Before each batch, the last sequence of the consumer's stream is saved in the metadata of a consumer on the
//! dead-letter stream, whose filter matches nothing. A run that ends between batches deletes that consumer. If the next
//! run finds it, it reads the stream from that sequence on, and deletes the dead letters whose copies are there.

use anyhow::Context as _;
use data_encoding::HEXLOWER;
use natterjack_jsapi::consumer::{AckPolicy, ConsumerConfig};
use natterjack_jsapi::headers::MSG_ID;
use natterjack_jsapi::stream::Retention;
use sha2::{Digest as _, Sha256};

use super::letters;
use super::plan::Plan;
use crate::view::output::log;

const SEQ_KEY: &str = "redrive.after_seq";
const COUNT_KEY: &str = "redrive.count";
const CONSUMER_NOT_FOUND: u16 = 10014;
/// A batch is sent at once, so the search for its copies ends after the messages of this time, in nanoseconds.
const SEARCH_NS: i64 = 60_000_000_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Unsaved,
    Saved,
    /// The dead-letter stream accepts no further consumer.
    Unavailable,
}

#[derive(Debug)]
pub(super) struct Checkpoint<'a> {
    plan: &'a Plan,
    name: String,
    state: State,
}

impl<'a> Checkpoint<'a> {
    pub(super) fn new(plan: &'a Plan) -> Self {
        // Both names together could be too long for one.
        let digest = Sha256::digest(format!("{}.{}", plan.consumer.stream_name, plan.consumer.name));
        Self {
            plan,
            name: format!("redrive-{}", HEXLOWER.encode(&digest[..8])),
            state: State::Unsaved,
        }
    }

    /// Completes the batch of a crashed run, if there is one. Returns the number of dead letters that it deleted.
    pub(super) async fn recover(&mut self) -> anyhow::Result<u64> {
        let plan = self.plan;
        let (source, dead) = (&plan.source.config.name, &plan.dead.config.name);
        let saved = match plan.js.consumer_info(dead, &self.name).await {
            Ok(info) => info.config.metadata,
            Err(error) if error.api().is_some_and(|api| api.err_code == CONSUMER_NOT_FOUND) => return Ok(0),
            Err(error) => return Err(error).context("cannot read the checkpoint"),
        };
        let number = |key: &str| saved.get(key).and_then(|text| text.parse::<u64>().ok());
        let (mut seq, mut missing) = (number(SEQ_KEY).unwrap_or(0), number(COUNT_KEY).unwrap_or(0));
        let (mut deleted, mut first_time, mut has_gaps) = (0, None, false);
        while missing > 0 && seq < plan.source.state.last_seq {
            let Some(copy) = letters::read_from(&plan.js, source, ">", seq + 1).await? else {
                has_gaps = true;
                break;
            };
            has_gaps |= copy.seq > seq + 1;
            seq = copy.seq;
            if copy.time.0.saturating_sub(*first_time.get_or_insert(copy.time.0)) > SEARCH_NS {
                break;
            }
            let id = String::from_utf8_lossy(copy.headers().get(MSG_ID).unwrap_or_default());
            if let Some(letter_seq) = letters::seq_in_id(&id)
                && let Some(letter) = letters::read(plan, letter_seq).await?
                && letters::copy_id(dead, &letter) == id
            {
                letters::delete(plan, letter_seq).await?;
                deleted += 1;
                missing -= 1;
            }
        }
        if has_gaps && missing > 0 {
            log(format_args!(
                "Warning: an earlier run crashed, and stream {source} has removed messages since. If its duplicate \
                 window has passed, up to {missing} of that run's messages are returned a second time"
            ));
        }
        self.state = State::Saved;
        self.remove().await?;
        Ok(deleted)
    }

    /// Records that `count` copies are about to be published.
    pub(super) async fn save(&mut self, count: usize) -> anyhow::Result<()> {
        if self.state == State::Unavailable {
            return Ok(());
        }
        let plan = self.plan;
        let last_seq = plan
            .js
            .stream_info(&plan.source.config.name)
            .await?
            .state
            .last_seq;
        let is_queue = plan.dead.config.retention == Retention::WorkQueue;
        let config = ConsumerConfig {
            durable_name: self.name.clone(),
            description: format!(
                "Checkpoint of consumer redrive {} {}",
                plan.consumer.stream_name, plan.consumer.name
            ),
            filter_subject: format!("_REDRIVE.{}", self.name),
            ack_policy: if is_queue {
                AckPolicy::Explicit
            } else {
                AckPolicy::None
            },
            metadata: [
                (SEQ_KEY.to_owned(), last_seq.to_string()),
                (COUNT_KEY.to_owned(), count.to_string()),
            ]
            .into(),
            ..ConsumerConfig::default()
        };
        match plan
            .js
            .create_or_update_consumer(&plan.dead.config.name, &config)
            .await
        {
            Ok(_) => self.state = State::Saved,
            Err(error) if self.state == State::Unsaved && error.api().is_some() => {
                self.state = State::Unavailable;
                log(format_args!(
                    "Warning: cannot save a checkpoint ({error}). If this run crashes, repeat it within {}, the \
                     stream's duplicate window",
                    plan.source.config.duplicate_window
                ));
            }
            Err(error) => return Err(error).context("cannot save the checkpoint"),
        }
        Ok(())
    }

    /// Records that no batch is under way.
    pub(super) async fn remove(&mut self) -> anyhow::Result<()> {
        if self.state != State::Saved {
            return Ok(());
        }
        self.state = State::Unsaved;
        match self
            .plan
            .js
            .delete_consumer(&self.plan.dead.config.name, &self.name)
            .await
        {
            Err(error) if error.api().is_some_and(|api| api.err_code == CONSUMER_NOT_FOUND) => Ok(()),
            deleted => deleted.context("cannot delete the checkpoint"),
        }
    }
}
