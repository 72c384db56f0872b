//! Runs each step of a migration over all streams of one account.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context as _;

use super::continuity::Continuity;
use super::copy::{self, Sides, StreamCopy};
use super::original::{Original, Originals};
use super::origins::{copies_first, still_growing};
use super::side::{REQUESTS_MAX, Side, concurrently, retry};
use super::tally::Tally;
use super::transfer::Pass;
use crate::view::human::{self, plural};

/// Number of streams whose messages are copied at a time.
const TRANSFERS_MAX: usize = 16;

#[derive(Debug)]
pub(super) struct Account {
    pub(super) sides: Sides,
    pub(super) excluded: Vec<String>,
    /// Each original as the last [`Self::prepare`] saw it, with its copy.
    pub(super) streams: BTreeMap<String, (Original, StreamCopy)>,
}

impl Account {
    pub(super) fn new(old: Side, new: Side, excluded: Vec<String>) -> Self {
        Self {
            sides: Sides {
                old,
                new,
                continuity: Continuity::default(),
            },
            excluded,
            streams: BTreeMap::new(),
        }
    }

    pub(super) async fn originals(&self) -> anyhow::Result<Originals> {
        Original::get_all(&self.sides.old, &self.excluded).await
    }

    /// Takes `originals` as the streams to move, and deletes the copies of others.
    async fn select(&mut self, originals: Originals) -> anyhow::Result<()> {
        self.sides.check_continuity().await?;
        let new = &self.sides.new;
        let mut others = new.stream_names().await?;
        others.retain(|name| !originals.contains_key(name) && !self.excluded.contains(name));
        concurrently(
            REQUESTS_MAX,
            others
                .iter()
                .map(|name| retry(async || copy::delete(new, name).await)),
        )
        .await?;

        let mut known = std::mem::take(&mut self.streams);
        for (name, original) in originals {
            let copy = known.remove(&name).map(|(_, copy)| copy).unwrap_or_default();
            self.streams.insert(name, (original, copy));
        }
        Ok(())
    }

    /// Leaves only the copies on nats-server that a cutover has opened.
    pub(super) async fn clear(&mut self, originals: Originals) -> anyhow::Result<()> {
        self.select(originals).await?;
        let cleared = self.each(REQUESTS_MAX, async |sides, original, copy| {
            copy.clear(&sides.new, original).await
        });
        cleared.await.map(drop)
    }

    /// Gives the new side a copy for each of `originals` and no others. Returns about how many messages these lack.
    pub(super) async fn prepare(&mut self, originals: Originals) -> anyhow::Result<u64> {
        self.select(originals).await?;
        let lags = self.each(REQUESTS_MAX, async |sides, original, copy| {
            copy.prepare(sides, original).await
        });
        Ok(lags.await?.into_iter().sum())
    }

    pub(super) async fn copy(&mut self, pass: Pass, tally: &Tally) -> anyhow::Result<()> {
        let step = async |sides: &Sides, original: &Original, copy: &mut StreamCopy| {
            if copy.needs(pass, &original.info.state) {
                copy.run(sides, original, pass, tally).await?;
            }
            Ok(())
        };
        self.each(TRANSFERS_MAX, step).await.map(drop)
    }

    /// Appends the latest messages of the streams that keep growing, each before those of its origins.
    pub(super) async fn extend(&mut self, originals: &Originals, tally: &Tally) -> anyhow::Result<()> {
        let growing = still_growing(originals);
        for level in copies_first(originals) {
            let names: BTreeSet<&str> = level
                .into_iter()
                .map(Original::name)
                .filter(|name| growing.contains(name))
                .collect();
            let step = async |sides: &Sides, original: &Original, copy: &mut StreamCopy| {
                if names.contains(original.name()) {
                    copy.extend(sides, original.name(), tally).await?;
                }
                Ok(())
            };
            self.each(TRANSFERS_MAX, step).await?;
        }
        Ok(())
    }

    /// Runs `step` for up to `limit` streams at a time, and repeats it after temporary errors.
    pub(super) async fn each<T>(
        &mut self,
        limit: usize,
        step: impl AsyncFn(&Sides, &Original, &mut StreamCopy) -> anyhow::Result<T>,
    ) -> anyhow::Result<Vec<T>> {
        let sides = &self.sides;
        let steps = self.streams.iter_mut().map(async |(name, (original, copy))| {
            let result = retry(async || step(sides, original, copy).await).await;
            result.with_context(|| format!("stream {name}"))
        });
        concurrently(limit, steps).await
    }
}

/// Describes what the copies hold, e.g. `2 streams, 10 messages (1 KiB) and 1 consumer`.
pub(super) fn totals(accounts: &[Account]) -> String {
    let copies = || {
        accounts
            .iter()
            .flat_map(|account| account.streams.values())
            .map(|(_, copy)| copy)
    };
    let states = || copies().filter_map(StreamCopy::state);
    format!(
        "{}, {} ({}) and {}",
        plural(copies().count(), "stream"),
        plural(
            human::count(states().map(|state| i128::from(state.messages)).sum()),
            "message"
        ),
        human::bytes(states().map(|state| state.bytes).sum()),
        plural(
            states().map(|state| state.consumer_count).sum::<u64>(),
            "consumer"
        ),
    )
}
