//! The loop of every replica: it offloads saved messages, downloads them again, and repairs damaged ones from the bucket.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use natterjack_store::{Batch, Message, MsgStore, Seq, seeded};

use crate::bucket::{Bucket as _, BucketError};
use crate::host::{Host, Now, Progress, Stream, Tier};
use crate::manifest::{Manifest, Phase};
use crate::piece::{Piece, Table};
use crate::{Error, IDLE, ROOM_BYTES_MIN, Steps};

/// Interval of the checks whether the store has written what was downloaded.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// For this long after uploading a piece, a server may offload its messages without reading its table first.
const FRESH_UPLOAD_NS: u64 = 10_000_000_000;
/// Most pieces that one step verifies before it offloads them.
const VERIFIED_MAX: usize = 16;
/// At least half of the largest segment.
const HALF_SEGMENT_BYTES: u64 = 32 << 20;
/// Time until a piece that has not repaired its damaged messages is downloaded again.
const REPAIR_RETRY_DELAY: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct Local {
    /// The stream's folder in the bucket when `verified` was set.
    folder: String,
    /// This server has read the tables of the pieces before this sequence.
    verified: Seq,
    /// The damaged messages whose pieces were downloaded recently.
    attempted: BTreeSet<Seq>,
    /// When the repair of `attempted` is retried, monotonic.
    retry_at_ns: u64,
}

/// The replica at the start of a step.
struct View {
    manifest: Arc<Manifest>,
    first_local: Seq,
    first_stub: Option<Seq>,
    /// Messages before this sequence are saved and exceed a local limit, so they may be offloaded.
    boundary: Seq,
    damaged: Vec<Seq>,
    is_restoring: bool,
    awaits_checkpoint: bool,
}

/// The sequence before which messages exceed the byte `limit`. The store offloads part of a segment only if that is at
/// least half of it, so it may keep more than the limit. When storage is short, the boundary is advanced to make up for
/// that.
fn boundary_by_bytes(store: &dyn MsgStore, limit: u64, is_short_of_room: bool) -> Seq {
    let boundary = store.start_of_newest(limit);
    if is_short_of_room && boundary > store.first_local() {
        store.start_of_newest(limit - HALF_SEGMENT_BYTES.min(limit / 2))
    } else {
        boundary
    }
}

fn view(stream: &mut dyn Stream, now: Now) -> Option<View> {
    let (manifest, damaged) = (Arc::clone(stream.manifest()?), stream.awaiting_repair());
    let is_short_of_room = !stream.has_room(ROOM_BYTES_MIN);
    let (store, limits) = (stream.store(), manifest.limits);
    let oldest_ns = now.wall_ns.saturating_sub_unsigned(limits.age_ns);
    let by_age = (limits.age_ns > 0).then(|| store.seq_at_time(oldest_ns));
    let by_bytes = (limits.bytes > 0).then(|| boundary_by_bytes(store, limits.bytes, is_short_of_room));
    let saved = if seeded::has("tier-unsaved-offloaded") {
        Seq::LIMIT
    } else {
        Seq(manifest.saved.seq).next()
    };
    let first_seq = store.state().first_seq;
    Some(View {
        first_local: store.first_local(),
        first_stub: (!manifest.offloads())
            .then(|| store.next_stub(first_seq))
            .flatten(),
        boundary: by_age.max(by_bytes).unwrap_or_default().min(saved),
        damaged,
        is_restoring: store.is_restoring(),
        awaits_checkpoint: store.has_obsolete_files() || store.first_local() > first_seq,
        manifest,
    })
}

/// Reports a piece that is missing or corrupt to the leader's loop.
pub(crate) fn suspect(host: &impl Host, piece: &Piece) -> Error {
    let name = piece.name();
    let mut progress = host.shared().0.lock();
    if progress.suspects.insert(name.clone()) {
        progress.has_new_suspects = true;
        progress.leader.take().into_iter().for_each(Waker::wake);
    }
    Error::Other(format!("the object {name} is missing or corrupt"))
}

/// Downloads a piece, and returns its intact messages. A missing piece has none.
pub(crate) async fn download<H: Host>(
    host: &H,
    tier: &Tier<H::Bucket>,
    manifest: &Manifest,
    piece: &Piece,
) -> Result<Vec<Message>, Error> {
    let key = tier.keys.unwrap(&manifest.key)?;
    match tier.bucket.get(&manifest.object(piece), None).await {
        Ok((object, _)) => Ok(host.compute(|| piece.decode(key.as_ref(), &object))),
        Err(BucketError::NotFound) => Ok(Vec::new()),
        Err(error) => Err(error.into()),
    }
}

/// Downloads `piece`, and replaces stubs and damaged messages with its messages. Returns their sequences, and whether the
/// store accepted all of them.
async fn bring_back(host: &impl Host, manifest: &Manifest, piece: &Piece) -> Result<(Vec<Seq>, bool), Error> {
    let (tier, _turn) = (host.tier(&manifest.tier)?, host.turn(Some(&manifest.tier)).await);
    let messages = download(host, &tier, manifest, piece).await?;
    let batch = |message: &Message| Batch::received(message.encoded(), message.seq(), 1);
    let copies: Vec<Batch> = host.compute(|| messages.iter().filter_map(batch).collect());
    let folder = manifest.folder.clone();
    let restore = move |stream: &mut dyn Stream, _| {
        // A snapshot from a peer may have replaced the manifest during the download.
        stream.manifest().is_none_or(|manifest| manifest.folder != folder) || stream.store().restore(&copies)
    };
    let are_taken = host.with(restore).await.ok_or(Error::Interrupted)?;
    Ok((messages.iter().map(Message::seq).collect(), are_taken))
}

impl Local {
    /// Reads the table of a piece, which proves that this server can read its messages.
    async fn verify(host: &impl Host, manifest: &Manifest, piece: &Piece) -> Result<(), Error> {
        let now_ns = host.now().mono_ns;
        let is_fresh = |(random, at_ns): &(u64, u64)| {
            *random == piece.random && now_ns.saturating_sub(*at_ns) < FRESH_UPLOAD_NS
        };
        if host.shared().0.lock().uploads.iter().any(is_fresh) {
            return Ok(());
        }
        let tier = host.tier(&manifest.tier)?;
        let key = tier.keys.unwrap(&manifest.key)?;
        match tier
            .bucket
            .get(&manifest.object(piece), Some(piece.table_range()))
            .await
        {
            Ok((table, _)) if Table::decode(piece, key.as_ref(), &table).is_some() => {
                host.keep_table(piece, table);
                Ok(())
            }
            Ok(_) | Err(BucketError::NotFound) => Err(suspect(host, piece)),
            Err(error) => Err(error.into()),
        }
    }

    async fn offload(&mut self, host: &impl Host, view: &View) -> Result<Duration, Error> {
        let manifest = &view.manifest;
        let is_owner = manifest.fenced.is_empty() && !host.tier(&manifest.tier)?.is_read_only;
        let boundary = if is_owner { view.boundary } else { Seq::ZERO };
        self.verified = self.verified.max(view.first_local);
        let mut outcome = Ok(());
        let pieces = &manifest.pieces[manifest.within(self.verified.min(boundary)..boundary)];
        for piece in pieces
            .iter()
            .take(VERIFIED_MAX)
            .filter(|_| self.verified < boundary)
            .collect::<Vec<_>>()
        {
            outcome = Self::verify(host, manifest, piece).await;
            if outcome.is_err() {
                break;
            }
            self.verified = piece.seqs().end;
        }
        // Never below `first_local`, so that the store also packs the stubs that came from a restore or a peer.
        let (before, folder) = (
            boundary.min(self.verified).max(view.first_local),
            manifest.folder.clone(),
        );
        let offload = move |stream: &mut dyn Stream, _| {
            if stream
                .manifest()
                .is_some_and(|manifest| manifest.offloads() && manifest.folder == folder)
            {
                stream.store().offload(before);
            }
        };
        host.with(offload).await.ok_or(Error::Interrupted)?;
        outcome?;
        let will_age = is_owner && manifest.limits.age_ns > 0 && boundary.0 <= manifest.saved.seq;
        Ok(match Duration::from_nanos(manifest.limits.age_ns / 16) {
            _ if pieces.len() > VERIFIED_MAX => Duration::ZERO,
            wait if will_age => wait.clamp(Duration::from_millis(250), Duration::from_secs(60)),
            _ => IDLE,
        })
    }

    async fn download(host: &impl Host, manifest: &Manifest, stub: Seq) -> Result<Duration, Error> {
        let missing = || Error::Other(format!("message {stub} is missing from the bucket"));
        let piece = manifest.piece_of(stub).ok_or_else(missing)?;
        let bytes = piece.record_bytes.into();
        if host.with(move |stream, _| stream.has_room(bytes)).await == Some(false) {
            return Err(Error::Other(
                "the storage limits leave no room to download the offloaded messages".into(),
            ));
        }
        let (found, _) = bring_back(host, manifest, piece).await?;
        if found.binary_search(&stub).is_err() {
            return Err(suspect(host, piece));
        }
        Ok(Duration::ZERO)
    }

    /// Downloads the piece of one damaged message. Returns whether there was one.
    async fn repair(&mut self, host: &impl Host, view: &View) -> Result<bool, Error> {
        let is_due = self.retry_at_ns <= host.now().mono_ns;
        let mut untried = view.damaged.iter().filter(|seq| !self.attempted.contains(seq));
        let Some(piece) = untried.find_map(|seq| view.manifest.piece_of(*seq)) else {
            if is_due {
                self.attempted.clear();
            }
            return Ok(is_due && !view.damaged.is_empty());
        };
        let (found, are_taken) = bring_back(host, &view.manifest, piece).await?;
        let mut seqs = view.damaged.clone();
        seqs.retain(|seq| piece.seqs().contains(seq));
        self.attempted.extend(&seqs);
        self.retry_at_ns = host.now().after(REPAIR_RETRY_DELAY);
        if !piece.is_complete(&found) {
            // The leader's loop reports the loss. Not an error here, so that the other pieces are still repaired.
            let _reported = suspect(host, piece);
            return Ok(true);
        }
        // Give up on messages that the piece cannot repair: those damaged before they were saved, and those lost in the
        // journal, for which the store has no slot.
        seqs.retain(|seq| !are_taken || found.binary_search(seq).is_err());
        let give_up = move |stream: &mut dyn Stream, _| stream.give_up_repair(&seqs);
        host.with(give_up).await.map(|()| true).ok_or(Error::Interrupted)
    }
}

impl<H: Host> Steps<H> for Local {
    async fn step(&mut self, host: &H) -> Result<Duration, Error> {
        let view = host.with(view).await.ok_or(Error::Interrupted)?;
        let Some(view) = view.filter(|view| view.manifest.phase() != Phase::Retired) else {
            host.shared().0.lock().is_local = false;
            return Ok(IDLE);
        };
        let manifest = &view.manifest;
        if self.folder != manifest.folder || !manifest.offloads() {
            self.verified = Seq::ZERO;
            self.folder.clone_from(&manifest.folder);
        }
        let is_downloaded =
            manifest.phase() == Phase::Leaving && view.first_stub.is_none() && !view.is_restoring;
        let is_local = {
            let is_local = &mut host.shared().0.lock().is_local;
            *is_local = is_downloaded && (*is_local || !view.awaits_checkpoint);
            *is_local
        };
        if view.is_restoring || is_downloaded && !is_local {
            return Ok(POLL_INTERVAL);
        }
        if self.repair(host, &view).await? {
            return Ok(POLL_INTERVAL);
        }
        let wait = match view.first_stub {
            Some(stub) => Self::download(host, manifest, stub).await?,
            None if manifest.offloads() => self.offload(host, &view).await?,
            // A running job may still turn messages into stubs.
            None if view.awaits_checkpoint => Duration::from_secs(1),
            None => IDLE,
        };
        Ok(if view.damaged.is_empty() {
            wait
        } else {
            wait.min(REPAIR_RETRY_DELAY)
        })
    }

    fn error(progress: &mut Progress) -> &mut Option<String> {
        &mut progress.local_error
    }
}
