//! Finds the objects of a stream that has lost its manifest with its checkpoints, and has no other replica to copy.
//!
//! The stream adopts the manifest from its head in the bucket, so that it can read its offloaded messages. It is fenced,
//! since saving would overwrite the consumers and deletions that only the head still has.

use std::ops::Range;

use natterjack_store::Seq;

use crate::Error;
use crate::head::Content;
use crate::host::{Host, Stream, commit};
use crate::manifest::{Change, Phase};

const FENCED: &str = "the stream has lost its checkpoints, and the bucket has a more complete state";

/// Whether the stream has stubs that are not abandoned.
pub(super) fn has_usable_stubs(stream: &mut dyn Stream) -> bool {
    let store = stream.store();
    store
        .next_stub(Seq::ZERO)
        .is_some_and(|seq| store.meta(seq).is_ok())
}

/// The sequences up to the recovery point that were deleted in the saved state.
fn deleted(content: &Content) -> Vec<Range<Seq>> {
    let (live, end) = (content.live_runs(), Seq(content.state.last_seq).next());
    let starts = std::iter::once(Seq(1)).chain(live.iter().map(|run| run.end));
    let ends = live.iter().map(|run| run.start).chain([end]);
    starts
        .zip(ends)
        .map(|(start, end)| start..end)
        .filter(|gap| !gap.is_empty())
        .collect()
}

/// Adopts the manifest of the stream's latest head. If the bucket has none, fails, or with `gives_up` marks the offloaded
/// messages as damaged.
pub(super) async fn run(host: &impl Host, tier_name: &str, name: &str, gives_up: bool) -> Result<(), Error> {
    let tier = host.tier(tier_name)?;
    let created_ns = host
        .with(|stream, _| stream.created_ns())
        .await
        .ok_or(Error::Interrupted)?;
    let mut own = Vec::new();
    for found in crate::list(&*tier.bucket, Some(host.account()), Some(name)).await? {
        if found.head.is_ok() {
            let mut content = found.content(&*tier.bucket, &tier.keys).await?;
            content.manifest.folder = found.folder;
            own.extend((content.state.created_ns == created_ns).then_some(content));
        }
    }
    let Some(content) = own
        .into_iter()
        .max_by_key(|content| content.manifest.saved.time_ns)
    else {
        if !gives_up {
            return Err(Error::WrongFolder);
        }
        return host
            .with(|stream, _| stream.store().abandon_stubs())
            .await
            .ok_or(Error::Interrupted);
    };
    // Without the checkpoints, deleted messages have reappeared. Remove them again, since their pieces may be gone.
    let deleted = deleted(&content);
    host.with(move |stream, _| stream.remove(&deleted))
        .await
        .ok_or(Error::Interrupted)?;
    let mut manifest = content.manifest;
    manifest.set_phase(Phase::Saving);
    (manifest.tier, manifest.fenced) = (tier_name.to_owned(), FENCED.to_owned());
    commit(host, 0, Change::Begin(Box::new(manifest))).await.map(drop)
}
