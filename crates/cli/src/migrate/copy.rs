//! The life of one copy on the new side: it is created, brought up to date pass by pass, and opened.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{bail, ensure};
use natterjack_jsapi::extensions::incoming::{INCOMING, SOURCE_POSITIONS, is_incoming};
use natterjack_jsapi::stream::{StreamConfig, StreamInfo, StreamState};
use natterjack_jsapi::{errors, json};

use super::consumers::{self, Consumers, Given, acks, pause};
use super::continuity::{Continuity, LAST_SEQ, SERVER};
use super::original::{Original, stream_info};
use super::side::{Side, Temporary, found, retry};
use super::tally::Tally;
use super::transfer::{Pass, Transfer};
use super::writer::Writer;
use crate::session::{is_api_error, sleep};
use crate::view::human::plural;
use crate::view::output::log;

/// Time for a new leader on the old side to apply its log.
const LEADER_DELAY: Duration = Duration::from_secs(2);

/// The two sides of an account.
#[derive(Debug)]
pub(super) struct Sides {
    pub(super) old: Side,
    pub(super) new: Side,
    pub(super) continuity: Continuity,
}

impl Sides {
    /// Must precede the deletion of a copy.
    pub(super) async fn check_continuity(&self) -> anyhow::Result<()> {
        retry(async || self.continuity.check(&self.old, &self.new).await).await
    }
}

/// What this run knows about a copy. It only saves requests.
#[derive(Debug, Default)]
pub(super) struct StreamCopy {
    /// The configuration that was last sent to the new side.
    config: Option<StreamConfig>,
    /// The copy's state; `None` while a request may have changed it.
    state: Option<StreamState>,
    /// The original's state at the last complete pass.
    copied: Option<StreamState>,
    /// Whether the last attempt has found another history in the original. A new leader may only have been behind.
    is_suspect: bool,
    consumers: Consumers,
    /// Where its consumers were put, by name.
    pub(super) positions: BTreeMap<String, Given>,
    /// Whether a cutover has opened it.
    pub(super) is_open: bool,
}

fn incoming_config(original: &StreamInfo) -> StreamConfig {
    // The update that opens the copy sets these.
    let mut config = StreamConfig {
        sealed: false,
        first_seq: 0,
        ..original.config.clone()
    };
    config
        .metadata
        .insert(INCOMING.into(), original.created.to_string());
    config
}

impl StreamCopy {
    /// Creates the copy or updates its configuration, and returns about how many messages it lacks.
    pub(super) async fn prepare(&mut self, sides: &Sides, original: &Original) -> anyhow::Result<u64> {
        let (new, name, mut config) = (&sides.new, original.name(), incoming_config(&original.info));
        let at_start = self
            .config
            .as_ref()
            .and_then(|sent| sent.metadata.get(LAST_SEQ).cloned());
        let last_seq = at_start.unwrap_or_else(|| original.info.state.last_seq.to_string());
        config.metadata.extend([
            (LAST_SEQ.into(), last_seq),
            (SERVER.into(), sides.continuity.server()),
        ]);
        if self.state.is_none() {
            match stream_info(new, name, "").await? {
                Some((info, _)) => {
                    self.is_open = !is_incoming(&info.config);
                    self.state = Some(info.state);
                }
                None => {
                    let info: StreamInfo = new
                        .call(&format!("STREAM.CREATE.{name}"), &json::to_vec(&config))
                        .await?;
                    *self = Self {
                        config: Some(config.clone()),
                        state: Some(info.state),
                        ..Self::default()
                    };
                }
            }
        }
        let (copied, state) = (
            self.state.as_ref().map_or(0, |copy| copy.last_seq),
            &original.info.state,
        );
        if self.is_open && original.is_writable() {
            bail!("it exists on the new side, and is not a copy in progress");
        }
        if !self.is_open && self.config.as_ref() != Some(&config) {
            let refusals = [
                errors::stream_invalid_config(""),
                errors::STREAM_MIRROR_NOT_UPDATABLE,
            ];
            match update(new, &config).await {
                Err(error)
                    if refusals
                        .iter()
                        .any(|refusal| is_api_error(&error, refusal.err_code)) =>
                {
                    return self.discard(sides, name, "was created again").await;
                }
                result => result?,
            }
            self.config = Some(config);
        }
        Ok(state.last_seq.saturating_sub(copied).min(state.messages))
    }

    /// Deletes the copy, and fails so that the next attempt starts a new one.
    async fn discard<T>(&mut self, sides: &Sides, name: &str, reason: &str) -> anyhow::Result<T> {
        sides.check_continuity().await?;
        *self = Self::default();
        delete(&sides.new, name).await?;
        Err(Temporary(format!("stream {name} {reason}, so it is copied from its start")).into())
    }

    /// Whether a pass has anything to do for an original in this `state`.
    pub(super) fn needs(&self, pass: Pass, state: &StreamState) -> bool {
        let has_changed = self.copied.as_ref() != Some(state);
        !self.is_open
            && match pass {
                Pass::Live => has_changed,
                Pass::Positions => has_changed || state.consumer_count > 0,
                Pass::Verify | Pass::Final => true,
            }
    }

    /// Runs a pass for the stream that was `known` a moment ago.
    pub(super) async fn run(
        &mut self,
        sides: &Sides,
        known: &Original,
        pass: Pass,
        tally: &Tally,
    ) -> anyhow::Result<()> {
        let name = known.name();
        // Positions are read first: a message that is acknowledged in between must not stay behind its consumer.
        let mut positions = None;
        if matches!(pass, Pass::Final | Pass::Positions) {
            let infos = consumers::list(&sides.old, name).await?;
            let states = match pass {
                Pass::Final => acks::states(&sides.old, &known.info, &infos).await?,
                _ => acks::Snapshot::default(),
            };
            positions = Some((
                consumers::moves_of(&sides.old, &known.info, &infos, states)?,
                infos,
            ));
        }
        let Some(original) = Original::get(&sides.old, name).await? else {
            return Ok(());
        };
        self.prepare(sides, &original).await?;
        let mut transfer = self.transfer(sides, &original, tally);
        transfer.begin(pass).await?;
        if !transfer.is_of_same_stream().await? {
            if std::mem::replace(&mut self.is_suspect, true) {
                return self
                    .discard(sides, name, "was created again or has lost messages")
                    .await;
            }
            sleep(LEADER_DELAY).await;
            return Err(Temporary(format!("stream {name} has gone back on the old side")).into());
        }
        self.is_suspect = false;
        if !transfer.run(pass).await? {
            return self.discard(sides, name, "differs from its copy").await;
        }
        if pass == Pass::Final {
            transfer.copy_saved_state().await?;
        }
        let count = |state: &StreamState| state.consumer_count;
        if let Some((moves, infos)) = positions {
            self.consumers.define(&sides.new, name, &infos).await?;
            // A replacement that fails halfway leaves the copy without the consumer.
            let defined = std::mem::take(&mut self.consumers);
            transfer.writer.move_consumers(moves.positions).await?;
            for (consumer, entry) in &moves.entries {
                transfer.writer.replace_consumer(consumer, entry).await?;
            }
            (self.consumers, self.positions) = (defined, moves.given);
        } else if self.copied.as_ref().map(count) != Some(count(&original.info.state)) {
            let infos = consumers::list(&sides.old, name).await?;
            self.consumers.define(&sides.new, name, &infos).await?;
            transfer.writer.state.consumer_count = infos.len() as u64;
        }
        (self.state, self.copied) = (Some(transfer.writer.state), Some(original.info.state.clone()));
        Ok(())
    }

    fn transfer<'a>(&mut self, sides: &'a Sides, original: &'a Original, tally: &'a Tally) -> Transfer<'a> {
        Transfer {
            old: &sides.old,
            original: &original.info,
            writer: Writer::new(
                &sides.new,
                original.config(),
                self.state.take().unwrap_or_default(),
            ),
            tally,
            before: None,
        }
    }

    /// Appends what the original `name`, which keeps growing, has got since the final pass.
    pub(super) async fn extend(&mut self, sides: &Sides, name: &str, tally: &Tally) -> anyhow::Result<()> {
        let Some(original) = Original::get(&sides.old, name).await?.filter(|_| !self.is_open) else {
            return Ok(());
        };
        self.prepare(sides, &original).await?;
        let mut transfer = self.transfer(sides, &original, tally);
        ensure!(
            transfer.extend().await?,
            "its copy has not stored the last messages as they were sent"
        );
        self.state = Some(transfer.writer.state);
        Ok(())
    }

    /// Deletes the copy on nats-server, unless it is open.
    pub(super) async fn clear(&mut self, new: &Side, original: &Original) -> anyhow::Result<()> {
        let existing = stream_info(new, original.name(), "").await?;
        self.is_open = existing.is_some_and(|(info, _)| !is_incoming(&info.config));
        ensure!(
            !self.is_open || !original.is_writable(),
            "it exists on the new side, and is not a copy in progress"
        );
        let deleted = async {
            let deleted = new
                .request(&format!("STREAM.DELETE.{}", original.name()), &[])
                .await;
            found(deleted, &errors::STREAM_NOT_FOUND).map(drop)
        };
        if self.is_open { Ok(()) } else { deleted.await }
    }

    /// Makes the next pass ask the new side for everything.
    pub(super) fn forget(&mut self) {
        (self.state, self.copied, self.consumers) = (None, None, Consumers::default());
    }

    pub(super) fn set_state(&mut self, state: StreamState) {
        self.state = Some(state);
    }

    /// Tells the copy where its sources continue.
    pub(super) async fn set_source_positions(&self, new: &Side, positions: &[u64]) -> anyhow::Result<()> {
        let Some(mut config) = self
            .config
            .clone()
            .filter(|_| !self.is_open && !positions.is_empty())
        else {
            return Ok(());
        };
        let list: Vec<String> = positions.iter().map(u64::to_string).collect();
        config.metadata.insert(SOURCE_POSITIONS.into(), list.join(","));
        update(new, &config).await
    }

    pub(super) async fn open(&mut self, new: &Side, original: &Original) -> anyhow::Result<()> {
        if self.is_open {
            return Ok(());
        }
        if new.is_nats_server {
            pause::resume(new, original.name()).await?;
            original.reopen(new).await?;
        } else {
            update(new, original.config()).await?;
        }
        self.is_open = true;
        Ok(())
    }

    pub(super) const fn state(&self) -> Option<&StreamState> {
        self.state.as_ref()
    }
}

pub(super) async fn update(new: &Side, config: &StreamConfig) -> anyhow::Result<()> {
    let call = format!("STREAM.UPDATE.{}", config.name);
    new.request(&call, &json::to_vec(config)).await.map(drop)
}

/// Deletes the stream `name` of the new side, if it is incoming.
pub(super) async fn delete(new: &Side, name: &str) -> anyhow::Result<()> {
    if let Some((info, _)) = stream_info(new, name, "").await?
        && is_incoming(&info.config)
    {
        let count = plural(info.state.messages, "message");
        log(format_args!(
            "Deleting the copy of {name} with {count}: it does not match a stream of the old side"
        ));
        let deleted = new.request(&format!("STREAM.DELETE.{name}"), &[]).await;
        found(deleted, &errors::STREAM_NOT_FOUND)?;
    }
    Ok(())
}
