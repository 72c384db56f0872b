//! Pieces that are missing or corrupt. They are uploaded again if this disk has their messages. The other messages are
//! *lost*: readers wait for them until the piece is back, or the operator drops them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{ControlFlow, Range};
use std::time::Duration;

use bytes::Bytes;
use natterjack_store::{LogIndex, Message, Seq, Snapshot};

use super::session::list;
use crate::bucket::{Bucket, BucketError};
use crate::host::{Host, Stream, Tier};
use crate::manifest::Manifest;
use crate::piece::Piece;
use crate::{Error, IDLE};

/// Interval of the checks whether broken pieces have been restored.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of damaged messages that one check reads from the store.
const DAMAGED_MAX: usize = 1 << 20;
/// Number of pieces that one step verifies, so that saving goes on in between.
const VERIFIED_MAX: usize = 4;
/// Interval of the checks whether a removal is applied, and their number.
const REMOVAL_POLLS: (Duration, usize) = (Duration::from_millis(10), 300);

#[derive(Default)]
pub(super) struct Losses {
    /// The broken pieces by name, each with its lost messages.
    broken: BTreeMap<String, Vec<Range<Seq>>>,
    recheck_ns: u64,
}

fn push(runs: &mut Vec<Range<Seq>>, seq: Seq) {
    match runs.last_mut() {
        Some(run) if run.end == seq => run.end = seq.next(),
        _ => runs.push(seq..seq.next()),
    }
}

/// The messages of `piece` that are offloaded or damaged on this disk, and are not among the ascending `copies`.
fn lost_in(snapshot: &Snapshot, piece: &Piece, copies: &[Message]) -> Vec<Range<Seq>> {
    let mut runs = Vec::new();
    snapshot.scan_stored(Seq(piece.first), &mut |seq, found| {
        if seq.0 > piece.last {
            return ControlFlow::Break(());
        }
        if found.map_or(true, |found| found.record().is_stub())
            && copies.binary_search_by_key(&seq, Message::seq).is_err()
        {
            push(&mut runs, seq);
        }
        ControlFlow::Continue(())
    });
    runs
}

/// The damaged messages within `seqs`.
fn damaged(stream: &mut dyn Stream, seqs: &Range<Seq>) -> Vec<Range<Seq>> {
    let (store, mut runs) = (stream.store(), Vec::new());
    let seqs = seqs.start.max(store.state().first_seq)..seqs.end;
    store
        .lost(DAMAGED_MAX)
        .into_iter()
        .filter(|seq| seqs.contains(seq))
        .for_each(|seq| push(&mut runs, seq));
    runs
}

/// Removes the messages of `runs` and the damaged ones that were never saved. Returns when the removal is applied.
async fn give_up(host: &impl Host, manifest: &Manifest, mut runs: Vec<Range<Seq>>) -> Result<(), Error> {
    let unsaved = Seq(manifest.uploaded_seq).next()..Seq::LIMIT;
    let remove = move |stream: &mut dyn Stream, _| {
        runs.extend(damaged(stream, &unsaved));
        stream.remove(&runs);
        runs.last().map(|run| run.start)
    };
    let Some(seq) = host.with(remove).await.ok_or(Error::Interrupted)? else {
        return Ok(());
    };
    for _ in 0..REMOVAL_POLLS.1 {
        let is_gone = move |stream: &mut dyn Stream, _| {
            stream
                .store()
                .meta(seq)
                .is_err_and(|error| error != natterjack_store::LoadError::Lost)
        };
        if host.with(is_gone).await == Some(true) {
            return Ok(());
        }
        host.sleep(REMOVAL_POLLS.0).await;
    }
    Err(Error::Interrupted)
}

/// Downloads `piece`. A missing object is returned as empty, so that it counts as corrupt.
async fn fetch(tier: &Tier<impl Bucket>, manifest: &Manifest, piece: &Piece) -> Result<Bytes, Error> {
    match tier.bucket.get(&manifest.object(piece), None).await {
        Err(BucketError::NotFound) => Ok(Bytes::new()),
        found => Ok(found?.0),
    }
}

/// Reads the next restored pieces `after` that sequence, and suspects the broken ones. Returns how far it has got, or
/// `u64::MAX` at the end.
async fn verify<H: Host>(
    host: &H,
    tier: &Tier<H::Bucket>,
    manifest: &Manifest,
    after: u64,
) -> Result<u64, Error> {
    let (key, mut reached) = (tier.keys.unwrap(&manifest.key)?, u64::MAX);
    let is_unread = |piece: &&Piece| piece.last > after && Some(piece.first) <= manifest.restored_seq;
    for piece in manifest.pieces.iter().filter(is_unread).take(VERIFIED_MAX) {
        let _turn = host.turn(None).await;
        let object = fetch(tier, manifest, piece).await?;
        if !host.compute(|| piece.is_intact(key.as_ref(), &object)) {
            host.shared().0.lock().suspects.insert(piece.name());
        }
        reached = piece.last;
    }
    Ok(reached)
}

impl Losses {
    pub(super) fn is_broken(&self, piece: &Piece) -> bool {
        !self.broken.is_empty() && self.broken.contains_key(&piece.name())
    }

    /// Whether `piece` has lost messages, and so cannot be rewritten.
    pub(super) fn blocks(&self, piece: &Piece) -> bool {
        self.broken
            .get(&piece.name())
            .is_some_and(|lost| !lost.is_empty())
    }

    /// Whether a round can upload a broken piece again.
    pub(super) fn has_repairs(&self) -> bool {
        self.broken.values().any(Vec::is_empty)
    }

    fn count(&self) -> u64 {
        self.broken
            .values()
            .flatten()
            .map(|run| run.end.0 - run.start.0)
            .sum()
    }

    pub(super) fn error(&self) -> Option<Error> {
        let (name, _) = self.broken.iter().find(|(_, lost)| !lost.is_empty())?;
        let count = self.count();
        Some(Error::Other(format!(
            "{count} messages are lost, since objects such as {name} are missing or corrupt. Bring those back, or drop the lost messages"
        )))
    }

    /// Fails while a message in `seqs` waits for its repair. If it were skipped, it would later be offloaded unsaved.
    pub(super) async fn check_unsaved(
        &self,
        host: &impl Host,
        seqs: &Range<Seq>,
        has_peers: bool,
    ) -> Result<(), Error> {
        let seqs = seqs.clone();
        let runs = host
            .with(move |stream, _| damaged(stream, &seqs))
            .await
            .ok_or(Error::Interrupted)?;
        let Some(first) = runs.first().filter(|_| has_peers) else {
            return Ok(());
        };
        host.shared().0.lock().lost =
            self.count() + runs.iter().map(|run| run.end.0 - run.start.0).sum::<u64>();
        Err(Error::Other(format!(
            "saving waits for the repair of the damaged message {}",
            first.start
        )))
    }

    /// Examines the suspected pieces, and periodically the broken ones. With `gives_up`, removes the lost messages. Returns
    /// the time until the next check.
    pub(super) async fn check<H: Host>(
        &mut self,
        host: &H,
        tier: &Tier<H::Bucket>,
        manifest: &Manifest,
        gives_up: bool,
    ) -> Result<Duration, Error> {
        let had_lost = self.count() > 0;
        let verified_seq = host.shared().0.lock().verified_seq;
        let verified_seq = match verified_seq {
            Some(after) if after < u64::MAX => Some(verify(host, tier, manifest, after).await?),
            _ => None,
        };
        let mut names = std::mem::take(&mut host.shared().0.lock().suspects);
        names.extend(host.take_suspects());
        if !self.broken.is_empty() {
            let listed: BTreeSet<String> = manifest.pieces.iter().map(Piece::name).collect();
            self.broken.retain(|name, _| listed.contains(name));
        }
        if gives_up || self.recheck_ns <= host.now().mono_ns {
            names.extend(self.broken.keys().cloned());
        } else {
            names.retain(|name| !self.broken.contains_key(name));
        }
        if gives_up || !names.is_empty() {
            let examined = self.examine(host, tier, manifest, &names).await;
            if examined.is_err() {
                host.shared().0.lock().suspects.extend(names);
            }
            examined?;
        }
        if gives_up {
            give_up(host, manifest, self.broken.values().flatten().cloned().collect()).await?;
            self.broken.values_mut().for_each(Vec::clear);
        }
        let mut progress = host.shared().0.lock();
        (progress.lost, progress.verified_seq) = (self.count(), verified_seq.or(progress.verified_seq));
        Ok(if had_lost && self.count() == 0 || verified_seq.is_some() {
            Duration::ZERO
        } else if self.broken.is_empty() {
            IDLE
        } else {
            RECHECK_INTERVAL
        })
    }

    /// Finds all missing pieces, and the corrupt ones among `suspects`.
    async fn examine<H: Host>(
        &mut self,
        host: &H,
        tier: &Tier<H::Bucket>,
        manifest: &Manifest,
        suspects: &BTreeSet<String>,
    ) -> Result<(), Error> {
        let key = tier.keys.unwrap(&manifest.key)?;
        let objects = list(tier, manifest).await?;
        let snapshot = host.with(|stream, _| stream.store().snapshot(LogIndex(0), Bytes::new()));
        let snapshot = snapshot.await.ok_or(Error::Interrupted)?;
        for piece in &manifest.pieces {
            let (name, mut copies) = (piece.name(), Vec::new());
            if objects.contains(&name) {
                if !suspects.contains(&name) {
                    continue;
                }
                let _turn = host.turn(Some(&manifest.tier)).await;
                let object = fetch(tier, manifest, piece).await?;
                if host.compute(|| piece.is_intact(key.as_ref(), &object)) {
                    self.broken.remove(&name);
                    continue;
                }
                copies = host.compute(|| piece.decode(key.as_ref(), &object));
            }
            self.broken
                .insert(name, host.compute(|| lost_in(&snapshot, piece, &copies)));
        }
        self.recheck_ns = host.now().after(RECHECK_INTERVAL);
        Ok(())
    }
}
