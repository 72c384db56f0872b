//! The session of one writer: it takes over the head, replaces the head, and deletes garbage.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use natterjack_store::seeded;

use crate::bucket::{Bucket, BucketError, Condition, Version};
use crate::deletion::{delete_all, is_known};
use crate::head::{self, Head};
use crate::host::{Applied, Host, Tier, commit};
use crate::manifest::{Change, Garbage, Manifest, Names, Writer};
use crate::{Error, names};

/// Time between two listings of the stream's folder.
const SWEEP_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// Longest time that the removal of a tier waits for uploads with an unknown outcome.
const UPLOAD_TIME_MAX: Duration = Duration::from_secs(15);
/// Maximum number of object names in one log entry.
const NAMES_MAX: usize = 1024;

pub(super) struct Session {
    pub(super) writer: Writer,
    pub(super) name: String,
    /// The version of the head, while it is known to name this writer.
    version: Option<Version>,
    /// Whether the operator has accepted that the stream's head or pieces are gone.
    pub(super) may_start_over: bool,
    /// How much of the stream's log this writer's last head includes.
    pub(super) saved: Option<Applied>,
    /// Whether the last round left out a rewrite because a piece was broken.
    pub(super) has_skipped: bool,
    /// When the folder is listed next, monotonic.
    sweep_at_ns: u64,
    /// When all uploads with an unknown outcome, including those of earlier writers, are assumed to have ended, monotonic.
    pub(super) quiet_at_ns: u64,
    /// No head lists a piece that begins after this sequence, including heads whose write has an unknown outcome.
    listed_seq: u64,
    /// The pieces that were uploaded since this writer last tried to write a head.
    pub(super) new_pieces: BTreeSet<String>,
}

/// The monotonic time by which an upload that is in progress now has either taken effect or failed.
pub(super) fn quiet_at_ns<H: Host>(host: &H, tier: &Tier<H::Bucket>) -> u64 {
    host.now().after(tier.delete_delay.min(UPLOAD_TIME_MAX))
}

impl Session {
    /// Commits a new writer, which makes the entries of earlier ones void.
    pub(super) async fn begin<H: Host>(
        host: &H,
        tier: &Tier<H::Bucket>,
        name: &str,
        manifest: &Manifest,
    ) -> Result<(Self, Arc<Manifest>), Error> {
        let writer = Writer {
            number: manifest
                .writers
                .last()
                .map_or(0, |last| last.number)
                .saturating_add(1),
            token: host.random().max(1),
            revision: 0,
        };
        let manifest = commit(host, 0, Change::Writer(writer)).await?;
        let session = Self {
            writer,
            name: name.to_owned(),
            version: None,
            may_start_over: false,
            saved: None,
            has_skipped: false,
            // After this delay, no upload of an earlier writer is still in progress.
            sweep_at_ns: host.now().after(tier.delete_delay),
            quiet_at_ns: if writer.number > 1 {
                quiet_at_ns(host, tier)
            } else {
                0
            },
            listed_seq: manifest.saved.seq,
            new_pieces: BTreeSet::new(),
        };
        session
            .is_current(&manifest)
            .then_some((session, manifest))
            .ok_or(Error::Interrupted)
    }

    pub(super) fn is_current(&self, manifest: &Manifest) -> bool {
        manifest.writers.last() == Some(&self.writer)
    }

    /// Schedules a sweep after a failed upload, whose object may exist nevertheless.
    pub(super) fn expect_orphan<H: Host>(&mut self, host: &H, tier: &Tier<H::Bucket>) {
        self.sweep_at_ns = host.now().after(tier.delete_delay).min(self.sweep_at_ns);
        self.quiet_at_ns = quiet_at_ns(host, tier);
    }

    pub(super) async fn commit(&self, host: &impl Host, change: Change) -> Result<Arc<Manifest>, Error> {
        commit(host, self.writer.token, change).await
    }

    /// Writes this writer's token into the head, which fences all other writers. Skipped if the head is known to have it.
    /// If the head has a history that the log lacks, this stream is fenced instead.
    pub(super) async fn take_head<H: Host>(
        &mut self,
        host: &H,
        tier: &Tier<H::Bucket>,
        manifest: &Arc<Manifest>,
    ) -> Result<(), Error> {
        if self.version.is_some() {
            return Ok(());
        }
        host.check_bucket(&manifest.tier).await?;
        host.record_writer(manifest).await?;
        let (head, condition) = self.read_head(tier, manifest).await?;
        let forgotten = head.as_ref().filter(|head| has_forgotten_writer(head, manifest));
        // An old copy of the bucket is no reason to fence the stream, even if it has all the pieces. A cluster that had
        // really taken over would have started from the latest head, so its revision could not be lower.
        let is_old_copy = forgotten.is_some_and(|head| is_behind(head, manifest));
        if forgotten.is_some() {
            self.check_folder(host, tier, manifest, true).await?;
        }
        if is_old_copy && !self.may_start_over {
            return Err(Error::WrongFolder);
        }
        if let Some((head, Condition::Matches(version))) = head.as_ref().map(|head| (head, &condition)) {
            let is_foreign = !is_old_copy && !is_known(&manifest.writers, head.writer);
            if head.is_deleted || is_foreign && !seeded::has("tier-unfenced") {
                // If the head names a successor from this same log, that writer has made this entry void, so the stream is
                // not fenced.
                self.commit(host, Change::Fenced(why_fenced(head, manifest).to_owned()))
                    .await?;
                return Err(Error::Interrupted);
            }
            // The head still names this writer, whether or not the write that failed has taken effect.
            if head.writer.token == self.writer.token && !is_behind(head, manifest) {
                self.version = Some(version.clone());
                return Ok(());
            }
        }
        if head
            .as_ref()
            .map_or_else(|| manifest.has_objects(), |head| is_behind(head, manifest))
        {
            self.check_folder(host, tier, manifest, head.is_some()).await?;
        }
        let head = head.unwrap_or_else(|| Head::new(host.account(), &self.name));
        self.put(host, tier, manifest, head, condition).await
    }

    /// Returns the head and the precondition for replacing it. The head is `None` if it is missing, or is corrupt and the
    /// operator has accepted its loss.
    async fn read_head(
        &self,
        tier: &Tier<impl Bucket>,
        manifest: &Manifest,
    ) -> Result<(Option<Head>, Condition), Error> {
        let (object, version) = match tier.bucket.get(&names::head(&manifest.folder), None).await {
            Err(BucketError::NotFound) => return Ok((None, Condition::Absent)),
            found => found?,
        };
        match Head::from_object(&object) {
            Err(error) if !self.may_start_over => Err(Error::Other(format!(
                "{error}. Unless another cluster has taken over the stream, drop what is lost to replace the head"
            ))),
            head => Ok((head.ok(), Condition::Matches(version))),
        }
    }

    /// Checks a folder that lacks the latest head. If it also lacks pieces, the tier may name the wrong bucket or an old
    /// copy, and saving there would make the pieces in the right one garbage.
    async fn check_folder<H: Host>(
        &mut self,
        host: &H,
        tier: &Tier<H::Bucket>,
        manifest: &Manifest,
        has_head: bool,
    ) -> Result<(), Error> {
        let missing = missing_pieces(manifest, &mut list(tier, manifest).await?);
        let is_wrong = !missing.is_empty() || !has_head && manifest.pieces.is_empty();
        host.shared().0.lock().suspects.extend(missing);
        if is_wrong && !self.may_start_over && !seeded::has("tier-wrong-url-written") {
            return Err(Error::WrongFolder);
        }
        self.saved = None;
        Ok(())
    }

    async fn put<H: Host>(
        &mut self,
        host: &H,
        tier: &Tier<H::Bucket>,
        manifest: &Manifest,
        mut head: Head,
        condition: Condition,
    ) -> Result<(), Error> {
        (head.writer.number, head.writer.token) = (self.writer.number, self.writer.token);
        head.nonce = host.random();
        self.listed_seq = self.listed_seq.max(head.saved_seq);
        self.new_pieces.clear();
        self.version = Some(
            tier.bucket
                .put(&names::head(&manifest.folder), head.to_object(), condition)
                .await?,
        );
        Ok(())
    }

    /// Replaces the head. After a failure, [`Self::take_head`] reads it again to learn which writer it names.
    pub(super) async fn replace_head<H: Host>(
        &mut self,
        host: &H,
        tier: &Tier<H::Bucket>,
        manifest: &Manifest,
        head: Head,
    ) -> Result<(), Error> {
        let version = self.version.take().ok_or(Error::Interrupted)?;
        self.put(host, tier, manifest, head, Condition::Matches(version))
            .await
    }

    /// Deletes the garbage that no head has listed. It need not wait for the next head, which a stream at its quota never
    /// reaches.
    pub(super) async fn delete_unsaved_garbage<H: Host>(
        &mut self,
        host: &H,
        tier: &Tier<H::Bucket>,
        manifest: &Manifest,
    ) -> Result<(), Error> {
        let is_unsaved = |name: &&String| {
            self.new_pieces.contains(*name)
                || names::parse_piece(name).is_some_and(|(first, ..)| first > self.listed_seq)
        };
        let garbage = manifest.garbage.iter().filter(|garbage| garbage.unlisted_ns == 0);
        let unsaved = garbage.map(|garbage| &garbage.name).filter(is_unsaved);
        let names: Vec<String> = unsaved.take(NAMES_MAX).cloned().collect();
        if names.is_empty() {
            return Ok(());
        }
        // A copy of this cluster's disks that has taken over the head may list them.
        let (_, condition) = self.read_head(tier, manifest).await?;
        if self.version.clone().map(Condition::Matches) != Some(condition) {
            self.version = None;
            return Ok(());
        }
        delete_all(&*tier.bucket, &manifest.folder, &names).await?;
        for name in &names {
            self.new_pieces.remove(name);
        }
        self.commit(host, Change::Deleted(Names { names }))
            .await
            .map(drop)
    }

    /// Deletes expired garbage, or else [sweeps](Self::sweep) the folder if that is due. Returns the time until either is
    /// due again.
    pub(super) async fn tidy<H: Host>(
        &mut self,
        host: &H,
        tier: &Tier<H::Bucket>,
        manifest: &Manifest,
    ) -> Result<Duration, Error> {
        let now = host.now();
        let wait = |garbage: &Garbage| {
            let age = u64::try_from(now.wall_ns.saturating_sub(garbage.unlisted_ns)).unwrap_or(0);
            let delay = if garbage.is_urgent {
                Duration::ZERO
            } else {
                tier.delete_delay
            };
            delay.saturating_sub(Duration::from_nanos(age))
        };
        let held = host.shared().held_pieces();
        let is_unused = |garbage: &&Garbage| garbage.unlisted_ns != 0 && !held.contains(&garbage.name);
        let unlisted = manifest.garbage.iter().filter(is_unused);
        let due = unlisted.clone().filter(|garbage| wait(garbage).is_zero());
        let names: Vec<String> = due.take(NAMES_MAX).map(|garbage| garbage.name.clone()).collect();
        let next = unlisted.map(wait).min().unwrap_or(Duration::MAX);
        if !names.is_empty() {
            // Inherited pieces stay as orphans, which the sweep after a takeover finds.
            let own = Vec::from_iter(names.iter().filter(|name| !manifest.is_inherited(name)).cloned());
            delete_all(&*tier.bucket, &manifest.folder, &own).await?;
            self.commit(host, Change::Deleted(Names { names })).await?;
        } else if self.sweep_at_ns <= now.mono_ns {
            self.sweep(host, tier, manifest).await?;
            // The next step examines the missing pieces.
            return Ok(Duration::ZERO);
        }
        Ok(next.min(Duration::from_nanos(self.sweep_at_ns.saturating_sub(now.mono_ns))))
    }

    /// Lists the folder to find missing pieces and orphaned objects. This is safe because no upload of this writer is in
    /// progress, and earlier writers can no longer add pieces to the manifest.
    async fn sweep<H: Host>(
        &mut self,
        host: &H,
        tier: &Tier<H::Bucket>,
        manifest: &Manifest,
    ) -> Result<(), Error> {
        let mut objects = list(tier, manifest).await?;
        if !objects.remove("head") {
            self.version = None;
        }
        let missing = missing_pieces(manifest, &mut objects);
        host.shared().0.lock().suspects.extend(missing);
        for garbage in &manifest.garbage {
            objects.remove(&garbage.name);
        }
        objects.retain(|name| !manifest.is_inherited(name));
        // A later writer's objects belong to a cluster that has taken over.
        let is_orphan =
            |name: &String| names::parse_piece(name).is_some_and(|(.., writer)| writer <= self.writer.number);
        let names: Vec<String> = objects.into_iter().filter(is_orphan).take(NAMES_MAX).collect();
        let is_complete = names.len() < NAMES_MAX;
        if !names.is_empty() && !seeded::has("tier-unswept") {
            self.commit(host, Change::Discard(Names { names })).await?;
        }
        if is_complete {
            self.sweep_at_ns = host.now().after(SWEEP_INTERVAL);
        }
        Ok(())
    }
}

/// The names of the objects in the stream's folder.
pub(super) async fn list(tier: &Tier<impl Bucket>, manifest: &Manifest) -> Result<BTreeSet<String>, Error> {
    let listing = tier.bucket.list(&manifest.folder).await?;
    Ok(listing.objects.into_iter().collect())
}

/// Whether the folder of a retired manifest suggests a wrong URL: it is empty, or lacks both the latest head and a piece.
pub(super) async fn is_wrong_folder(tier: &Tier<impl Bucket>, manifest: &Manifest) -> Result<bool, Error> {
    if !manifest.has_objects() {
        return Ok(false);
    }
    let mut objects = list(tier, manifest).await?;
    if objects.is_empty() {
        return Ok(true);
    }
    if missing_pieces(manifest, &mut objects).is_empty() || seeded::has("tier-old-copy-retired") {
        return Ok(false);
    }
    // Missing pieces are expected if an earlier deletion was interrupted; the head is then marked as deleted.
    let head = head::read(&*tier.bucket, &manifest.folder).await?;
    Ok(head.is_none_or(|(head, _)| !head.is_deleted && is_behind(&head, manifest)))
}

/// Removes the manifest's pieces from `objects`, and returns those that were not among them.
fn missing_pieces(manifest: &Manifest, objects: &mut BTreeSet<String>) -> Vec<String> {
    let names = manifest.pieces.iter().map(crate::Piece::name);
    names.filter(|name| !objects.remove(name)).collect()
}

/// Whether `head` is older than the last one that the stream's log has recorded.
fn is_behind(head: &Head, manifest: &Manifest) -> bool {
    head.writer.revision < manifest.saved.revision && !seeded::has("tier-stale-head-used")
}

/// Whether `head` is from before all writers that the manifest remembers.
fn has_forgotten_writer(head: &Head, manifest: &Manifest) -> bool {
    let oldest = manifest.writers.first();
    !head.is_deleted && oldest.is_some_and(|oldest| head.writer.number < oldest.number)
}

fn why_fenced(head: &Head, manifest: &Manifest) -> &'static str {
    if head.is_deleted {
        "another cluster has deleted the stream from the bucket"
    } else if manifest
        .writers
        .iter()
        .any(|writer| writer.token == head.writer.token)
    {
        "the bucket has a later state of the stream than this cluster"
    } else {
        "another cluster has taken over the stream in the bucket, or this one has gone back to an earlier state"
    }
}
