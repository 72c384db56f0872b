//! Fills an incoming stream from its head and its pieces. Everything goes through the stream's log, so a new leader
//! continues after the last message.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use natterjack_store::{Message, Seq};

use super::plan::count_within;
use super::session::Session;
use crate::bucket::{Bucket as _, BucketError};
use crate::head::{self, Content, StreamState};
use crate::host::{Host, Tier, commit};
use crate::manifest::{Change, Limits, Manifest, Phase};
use crate::piece::{Piece, Table};
use crate::{Error, names};

/// Maximum numbers of concurrent requests: for the listings of pieces, and for entire pieces.
const REQUESTS: (usize, usize) = (16, 2);
/// Interval of the checks whether the log has caught up.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
pub(crate) const READ_ONLY: &str = "the stream was restored from a read-only tier";

/// The value of the metadata key `RESTORING` for the stream with this `id`.
#[must_use]
pub fn marker(tier: &str, id: &str) -> String {
    format!("{id}@{tier}")
}

/// Restores the stream that `marker` names. With `gives_up`, leaves out the messages that the bucket has lost.
pub(super) async fn run<H: Host>(host: &H, name: &str, marker: &str, gives_up: bool) -> Result<(), Error> {
    let (id, tier_name) = marker.split_once('@').ok_or(Error::NoHead)?;
    let (tier, folder) = (host.tier(tier_name)?, names::folder(host.account(), name, id));
    let (after, manifest, stored) = settled(host).await?;
    let head = head::read_restorable(&*tier.bucket, &folder).await?;
    let mut content = host.compute(|| head.content(&tier.keys))?;
    let mut manifest = match manifest {
        Some(manifest) if stored > 0 && !tier.is_read_only => manifest,
        // The old cluster may still be saving, so the head is read again until it is taken over.
        _ => {
            commit(
                host,
                0,
                Change::Begin(Box::new(adopted(&content, &head, tier_name, &folder, &tier))),
            )
            .await?
        }
    };
    if !tier.is_read_only {
        if !manifest.fenced.is_empty() {
            return Err(Error::Other(manifest.fenced.clone()));
        }
        let mut session;
        (session, manifest) = Session::begin(host, &tier, name, &manifest).await?;
        session.take_head(host, &tier, &manifest).await?;
        // Read the head again: before the takeover, the old cluster may have saved later consumer states.
        let head = head::read_restorable(&*tier.bucket, &folder).await?;
        if head.writer.token != session.writer.token {
            return Err(Error::Interrupted);
        }
        content = host.compute(|| head.content(&tier.keys))?;
    }
    let runs = host.compute(|| content.restored_runs());
    let last = fill(host, &tier, &manifest, &runs, after, gives_up).await?;
    let (stored_last, _, stored) = settled(host).await?;
    // If the log has refused the last messages, completing the stream would skip them.
    if stored_last != last {
        return Err(Error::Interrupted);
    }
    let absent = count_absent(&content, &runs, stored);
    let missing = if gives_up || may_lack_erased(&content.manifest) {
        0
    } else {
        absent
    };
    host.shared().0.lock().lost = missing;
    if missing > 0 {
        return Err(Error::Other(format!(
            "{missing} saved messages are in none of the stream's objects. Drop the lost messages to go on without them"
        )));
    }
    complete(host, content.state, if gives_up { absent } else { 0 }).await
}

/// The number of messages in `runs` that a stream with `stored` messages lacks, although they were saved.
fn count_absent(content: &Content, runs: &[Range<Seq>], stored: u64) -> u64 {
    let expected = count_within(runs, &(Seq::ZERO..Seq::LIMIT.next())).saturating_sub(content.state.damaged);
    expected.saturating_sub(stored)
}

/// A message that was erased while the head was written is live in it, and in no piece.
fn may_lack_erased(manifest: &Manifest) -> bool {
    manifest.pieces.iter().any(|piece| piece.erased_at > 0) || manifest.tail_erased_at > 0
}

/// Waits until nothing is in flight. Returns the last sequence, the manifest, and the number of messages.
async fn settled(host: &impl Host) -> Result<(Seq, Option<Arc<Manifest>>, u64), Error> {
    loop {
        let view = host.with(|stream, _| {
            let stored = stream.store().state().msgs;
            stream
                .leads()
                .then(|| Some((stream.settled_seq()?, stream.manifest().cloned(), stored)))
        });
        match view.await.flatten().ok_or(Error::Interrupted)? {
            Some(view) => return Ok(view),
            None => host.sleep(POLL_INTERVAL).await,
        }
    }
}

/// The manifest of a stream that is restored from `head`.
fn adopted<B>(
    content: &Content,
    head: &head::Head,
    tier_name: &str,
    folder: &str,
    tier: &Tier<B>,
) -> Manifest {
    let mut manifest = content.manifest.clone();
    if tier.is_read_only {
        manifest.inherited_writer = 0;
    } else if manifest.offloads() || content.state.has_offloaded {
        // The other cluster may still run, and has no other copy of its offloaded messages.
        manifest.inherited_writer = head.writer.number;
    }
    if !manifest.offloads() {
        manifest.limits = Limits::default();
    }
    manifest.set_phase(Phase::Restoring);
    (manifest.tier, manifest.folder) = (tier_name.to_owned(), folder.to_owned());
    manifest.writers = vec![head.writer];
    manifest.fenced = if tier.is_read_only { READ_ONLY } else { "" }.to_owned();
    manifest
}

/// The intact stubs or messages of a piece.
fn decode(piece: &Piece, manifest: &Manifest, key: Option<&crate::StreamKey>, bytes: &[u8]) -> Vec<Message> {
    if manifest.offloads() {
        piece.decode_listing(key, bytes).unwrap_or_default()
    } else {
        piece.decode(key, bytes)
    }
}

/// Appends the `live` messages after `after`: as stubs if the stream has a local limit. Returns the last sequence.
async fn fill<H: Host>(
    host: &H,
    tier: &Tier<H::Bucket>,
    manifest: &Manifest,
    live: &[Range<Seq>],
    mut after: Seq,
    gives_up: bool,
) -> Result<Seq, Error> {
    let key = tier.keys.unwrap(&manifest.key)?;
    let mut pieces = manifest.pieces.clone();
    pieces.retain(|piece| piece.last > after.0 && count_within(live, &piece.seqs()) > 0);
    let fetch = |piece: Piece| async move {
        // The table follows the listing in the object. Fetching both now saves the first cold get a request.
        let range = manifest
            .offloads()
            .then(|| piece.listing_range().start..piece.table_range().end);
        match tier.bucket.get(&manifest.object(&piece), range).await {
            Err(BucketError::NotFound) => Ok((piece, Bytes::new())),
            found => found.map(|(bytes, _)| (piece, bytes)),
        }
    };
    let _turn = host.turn(None).await;
    let requests = if manifest.offloads() {
        REQUESTS.0
    } else {
        REQUESTS.1
    };
    let mut fetched = stream::iter(pieces).map(fetch).buffered(requests);
    while let Some(found) = fetched.next().await {
        let (piece, mut bytes) = found?;
        let listing_bytes = piece.table_at.saturating_sub(piece.listing_at) as usize;
        if manifest.offloads() && bytes.len() > listing_bytes {
            let table = bytes.split_off(listing_bytes);
            if Table::decode(&piece, key.as_ref(), &table).is_some() {
                host.keep_table(&piece, table);
            }
        }
        let mut messages = host.compute(|| decode(&piece, manifest, key.as_ref(), &bytes));
        if !piece.is_complete(&messages) && !gives_up {
            host.shared().0.lock().lost =
                count_within(live, &piece.seqs()).saturating_sub(messages.len() as u64);
            let text = format!(
                "the object {} is missing or corrupt. Bring it back, or drop the lost messages with `stream tier --drop-lost`",
                piece.name()
            );
            return Err(Error::Other(text));
        }
        messages.retain(|message| {
            message.seq() > after && count_within(live, &(message.seq()..message.seq().next())) > 0
        });
        after = append(host, after, messages).await?;
        let mut progress = host.shared().0.lock();
        (progress.saving_error, progress.lost) = (None, 0);
    }
    Ok(after)
}

/// Appends `messages`, and returns the last sequence.
async fn append(host: &impl Host, mut after: Seq, messages: Vec<Message>) -> Result<Seq, Error> {
    let (messages, mut done) = (Arc::new(messages), 0);
    while done < messages.len() {
        let all = Arc::clone(&messages);
        let taken = host
            .with(move |stream, _| stream.append(after, &all[done..]))
            .await;
        match taken.ok_or(Error::Interrupted)?? {
            0 => host.sleep(POLL_INTERVAL).await,
            taken => {
                done += taken;
                after = messages[done - 1].seq();
            }
        }
    }
    Ok(after)
}

async fn complete(host: &impl Host, state: StreamState, dropped: u64) -> Result<(), Error> {
    let mut restored = Box::new(state.clone().into_entry(host.has_earlier_peers()));
    restored.damaged = dropped;
    let state = Arc::new(state);
    loop {
        let state = Arc::clone(&state);
        if host
            .with(move |stream, now| stream.complete(&state, now))
            .await
            .ok_or(Error::Interrupted)??
        {
            restored.restored_ns = host.now().wall_ns.max(1);
            return commit(host, 0, Change::Restored(restored)).await.map(drop);
        }
        host.sleep(POLL_INTERVAL).await;
    }
}
