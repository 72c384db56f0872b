//! Closes the old side, and waits until it has come to rest.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use natterjack_jsapi::stream::StreamConfig;

use crate::migrate::account::Account;
use crate::migrate::consumers::pause::pause;
use crate::migrate::generated::writes_itself;
use crate::migrate::original::{Original, Originals, SETTLE_TIME};
use crate::migrate::origins::{next_to_close, still_growing, unconfirmed_sources};
use crate::migrate::side::{REQUESTS_MAX, concurrently, retry};
use crate::session::sleep;
use crate::view::human::first_few;

/// How long to wait for sources to show that they have caught up. Their origins send a heartbeat each second.
const SOURCES_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// What must not change during the cutover: a stream's configuration, that it is closed, and its last sequence.
type Mark<'a> = (&'a StreamConfig, bool, Option<u64>);

fn mark<'a>(original: &'a Original, growing: &BTreeSet<&str>) -> Mark<'a> {
    let last_seq = (!growing.contains(original.name())).then_some(original.info.state.last_seq);
    (original.config(), original.is_writable(), last_seq)
}

/// Follows the originals of all accounts from one poll to the next.
#[derive(Debug)]
pub(super) struct Watch {
    started: Instant,
    /// By position of the account: the closed streams that the server was seen to write to.
    restless: RefCell<BTreeSet<(usize, String)>>,
    /// The streams that have changed last.
    changed: RefCell<BTreeSet<String>>,
}

impl Watch {
    pub(super) fn new() -> Self {
        Self {
            started: Instant::now(),
            restless: RefCell::default(),
            changed: RefCell::default(),
        }
    }

    /// Names the streams that keep the cutover waiting, for an error.
    pub(super) fn describe(&self) -> String {
        match &*self.changed.borrow() {
            changed if changed.is_empty() => String::new(),
            changed => format!(
                "; the last changes were to {}",
                first_few(changed.iter().map(String::as_str))
            ),
        }
    }

    /// Gets the originals, and returns them with whether they are as they were `before`.
    pub(super) async fn poll(
        &self,
        accounts: &[Account],
        before: &[Originals],
    ) -> anyhow::Result<(Vec<Originals>, bool)> {
        let mut seen = try_join_all(accounts.iter().map(Account::originals)).await?;
        let mut changed = BTreeSet::new();
        for (account, (now, before)) in seen.iter_mut().zip(before).enumerate() {
            self.note_restless(account, now, before);
            let (growing, grown) = (still_growing(now), still_growing(before));
            let differs = |name: &&String| {
                now.get(*name).map(|original| mark(original, &growing))
                    != before.get(*name).map(|original| mark(original, &grown))
            };
            changed.extend(now.keys().chain(before.keys()).filter(differs).cloned());
        }
        let is_unchanged = changed.is_empty() && !before.is_empty();
        if !changed.is_empty() {
            self.changed.replace(changed);
        }
        Ok((seen, is_unchanged))
    }

    /// Stops waiting for streams whose delete markers or schedules keep coming. Only a quiet moment tells the position of
    /// a source, so its origin gets some time to have one.
    fn note_restless(&self, account: usize, now: &mut Originals, before: &Originals) {
        let sources = now.values().flat_map(|original| &original.config().sources);
        let awaited = sources.filter(|_| self.started.elapsed() < SOURCES_TIMEOUT * 2);
        let awaited: BTreeSet<String> = awaited.map(|source| source.name.clone()).collect();
        let mut restless = self.restless.borrow_mut();
        for (name, original) in now {
            let has_grown = |earlier: &Original| {
                !earlier.is_writable() && earlier.info.state.last_seq < original.info.state.last_seq
            };
            if writes_itself(original.config())
                && before.get(name).is_some_and(has_grown)
                && !awaited.contains(name)
            {
                restless.insert((account, name.clone()));
            }
            original.is_restless = restless.contains(&(account, name.clone()));
        }
    }

    /// Closes all originals, pauses their consumers, and waits until they have stopped changing. Returns them, and for how
    /// long they had.
    pub(super) async fn close_and_settle(
        &self,
        accounts: &[Account],
        mut previous: Vec<Originals>,
    ) -> anyhow::Result<(Vec<Originals>, Duration)> {
        let (mut since, mut is_paused) = (Instant::now(), false);
        loop {
            let quiet_for = since.elapsed();
            let (seen, is_unchanged) = self.poll(accounts, &previous).await?;
            let closes = accounts.iter().zip(&seen).flat_map(|(account, originals)| {
                let next = next_to_close(originals).into_iter();
                next.map(|original| original.close(&account.sides.old))
            });
            let closed = concurrently(REQUESTS_MAX, closes).await?.len();
            let all = seen.iter().flat_map(Originals::values);
            if closed < all.filter(|original| original.is_writable()).count() {
                // Republished messages are still on their way to the others.
                sleep(SETTLE_TIME).await;
            }
            // A closed stream shows that a cutover has begun, so it comes first.
            let pauses_now = closed == 0 && !std::mem::replace(&mut is_paused, true);
            if pauses_now {
                pause_all(accounts, &seen).await?;
            }
            previous = seen;
            if closed > 0 || pauses_now || !is_unchanged {
                since = Instant::now();
                continue;
            }
            let has_sources = previous
                .iter()
                .all(|all| unconfirmed_sources(all, quiet_for).next().is_none());
            if quiet_for >= if has_sources { SETTLE_TIME } else { SOURCES_TIMEOUT } {
                return Ok((previous, quiet_for));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

async fn pause_all(accounts: &[Account], seen: &[Originals]) -> anyhow::Result<()> {
    let steps = accounts.iter().zip(seen).flat_map(|(account, originals)| {
        let old = &account.sides.old;
        originals
            .values()
            .map(move |original| retry(async move || pause(old, original).await))
    });
    concurrently(REQUESTS_MAX, steps).await.map(drop)
}
