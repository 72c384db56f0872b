//! One round of saving: take a snapshot of the stream, upload and commit each piece, replace the head, and commit the new
//! recovery point.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use natterjack_store::{Message, Seq, seeded};

use super::losses::Losses;
use super::plan::{count_within, plan};
use super::session::Session;
use crate::Error;
use crate::bucket::{Bucket as _, Condition};
use crate::deletion::delete_all;
use crate::head::{Content, Head};
use crate::host::{Host, Pinned, Tier};
use crate::keys::StreamKey;
use crate::local::{download, suspect};
use crate::manifest::{Change, Manifest, Replacement, Saved, Written};
use crate::piece::{Builder, Piece};

/// Number of recent uploads that are remembered. Their pieces need no verification before they are offloaded.
const UPLOADS_KEPT: usize = 32;

struct Round<'a, H: Host> {
    host: &'a H,
    tier: &'a Tier<H::Bucket>,
    session: &'a mut Session,
    pinned: Pinned,
    key: Option<StreamKey>,
    /// The manifest after this round's last commit.
    manifest: Arc<Manifest>,
}

/// The sequence of a message that a piece needs, and whose body is not available.
struct Absent(Seq);

pub(super) async fn run<H: Host>(
    host: &H,
    tier: &Tier<H::Bucket>,
    session: &mut Session,
    losses: &Losses,
) -> Result<(), Error> {
    let started_ns = host.now().mono_ns;
    let pinned = host.with(|stream, now| stream.pin(now)).await.flatten();
    let pinned = pinned
        .filter(|pinned| session.is_current(&pinned.manifest))
        .ok_or(Error::Interrupted)?;
    let (manifest, applied) = (Arc::clone(&pinned.manifest), pinned.applied);
    let mut round = Round {
        key: tier.keys.unwrap(&manifest.key)?,
        manifest: Arc::clone(&manifest),
        host,
        tier,
        session,
        pinned,
    };
    let live = host.compute(|| {
        round
            .pinned
            .messages
            .live_runs(Seq(1)..Seq(round.pinned.state.last_seq).next())
    });
    let (ranges, has_more) = plan(&manifest.pieces, &live, round.key.is_some(), |piece| {
        losses.is_broken(piece)
    });
    while round.manifest.uploaded_seq < round.pinned.state.last_seq {
        let added = round.add(losses).await;
        if matches!(added, Err(Error::Quota(_))) && !seeded::has("tier-quota-stuck") {
            round.shrink(&live, losses).await?;
        }
        added?;
    }
    round.session.has_skipped = false;
    for range in ranges {
        let old = &manifest.pieces[range];
        if old
            .iter()
            .any(|piece| losses.blocks(piece) && count_within(&live, &piece.seqs()) > 0)
        {
            round.session.has_skipped = true;
        } else {
            round.replace(old, &live).await?;
        }
    }
    round.write_head(&live).await?;
    session.saved = (!has_more).then_some(applied);
    let is_current = host.with(move |stream, _| stream.applied() == applied).await == Some(true);
    host.shared().0.lock().unsaved_since = (!is_current).then_some(started_ns);
    Ok(())
}

impl<H: Host> Round<'_, H> {
    /// Encodes the messages of `seqs` as a piece, taking those that are offloaded or damaged from `copies`. With
    /// `omits_damaged`, leaves out damaged messages that have no copy. A range of new messages ends early when the piece is
    /// full. Returns the builder and the last sequence that it covers.
    fn encode(
        &self,
        seqs: &Range<Seq>,
        copies: &[Message],
        omits_damaged: bool,
    ) -> Result<(Builder, Seq), Absent> {
        let splits = seqs.start.0 > self.manifest.uploaded_seq;
        let (number, random) = (self.session.writer.number, self.host.random());
        let mut builder = Builder::new(number, random, self.key.as_ref(), self.pinned.compresses);
        let mut outcome = Ok(seqs.end.previous());
        let mut each = |seq: Seq, message: Option<Message>| {
            if seq >= seqs.end || splits && builder.is_full() {
                outcome = Ok(seq.min(seqs.end).previous());
                return ControlFlow::Break(());
            }
            let copy = || copies.get(copies.binary_search_by_key(&seq, Message::seq).ok()?);
            match message
                .as_ref()
                .filter(|message| !message.is_stub())
                .or_else(copy)
            {
                Some(message) => builder.push(message),
                None if message.is_none() && omits_damaged => {}
                None => outcome = Err(Absent(seq)),
            }
            if outcome.is_ok() {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        };
        let messages = &self.pinned.messages;
        self.host.compute(|| {
            messages.scan_stored(seqs.start, &mut |seq, found| {
                each(seq, found.ok().map(|found| found.message()))
            })
        });
        outcome.map(|last| (builder, last))
    }

    /// Uploads the next piece of new messages.
    async fn add(&mut self, losses: &Losses) -> Result<(), Error> {
        let (host, name) = (self.host, self.manifest.tier.clone());
        let seqs = Seq(self.manifest.uploaded_seq).next()..Seq(self.pinned.state.last_seq).next();
        losses.check_unsaved(host, &seqs, self.pinned.has_peers).await?;
        host.check_quota(&name, 0).await?;
        let _turn = host.turn(Some(&name)).await;
        // Without peers, nothing can repair a damaged message that was never saved.
        match self.encode(&seqs, &[], !self.pinned.has_peers) {
            Ok((builder, last)) => self.upload(seqs.start..last.next(), builder, true).await,
            Err(Absent(seq)) => {
                // Reading it from the stream starts its repair.
                host.with(move |stream, _| drop(stream.store().meta(seq))).await;
                Err(Error::Other(format!(
                    "message {seq} is damaged, and cannot be saved"
                )))
            }
        }
    }

    /// Frees what it can at the account's quota, where no head can be written. Only dropping or shrinking sparse pieces gets
    /// the account below that. Those that the last head lists stay in the bucket until the next.
    async fn shrink(&mut self, live: &[Range<Seq>], losses: &Losses) -> Result<(), Error> {
        let (host, tier, pinned) = (self.host, self.tier, Arc::clone(&self.pinned.manifest));
        let is_sparse = |piece: &Piece| count_within(live, &piece.seqs()) * 2 < piece.messages.into();
        for piece in pinned
            .pieces
            .iter()
            .filter(|piece| is_sparse(piece) && !losses.blocks(piece))
        {
            self.replace(std::slice::from_ref(piece), live).await?;
        }
        self.session
            .delete_unsaved_garbage(host, tier, &self.manifest)
            .await?;
        self.session.tidy(host, tier, &self.manifest).await.map(drop)
    }

    /// Replaces the adjoining pieces `old` by one with their live messages, if there are any.
    async fn replace(&mut self, old: &[Piece], live: &[Range<Seq>]) -> Result<(), Error> {
        let (host, name) = (self.host, self.manifest.tier.clone());
        let (Some(first), Some(last)) = (old.first(), old.last()) else {
            return Ok(());
        };
        let (seqs, _turn) = (first.seqs().start..last.seqs().end, host.turn(Some(&name)).await);
        let mut encoded = self.encode(&seqs, &[], false);
        if encoded.is_err() {
            let (mut copies, mut are_intact) = (Vec::new(), true);
            for piece in old.iter().filter(|piece| count_within(live, &piece.seqs()) > 0) {
                let messages = download(host, self.tier, &self.manifest, piece).await?;
                are_intact &= piece.is_complete(&messages);
                copies.extend(messages);
            }
            // A damaged message that an intact piece lacks was never saved. Any other may still be repaired.
            encoded = self.encode(&seqs, &copies, are_intact);
        }
        match encoded {
            Ok((builder, _)) => self.upload(seqs, builder, false).await,
            // The round goes on without this change, and the next step reports the loss.
            Err(Absent(seq)) => {
                let _reported = self.manifest.piece_of(seq).map(|piece| suspect(host, piece));
                self.session.has_skipped = true;
                Ok(())
            }
        }
    }

    async fn upload(&mut self, seqs: Range<Seq>, builder: Builder, is_new: bool) -> Result<(), Error> {
        let (host, built) = (self.host, self.host.compute(|| builder.finish()));
        let mut table = None;
        if let Some((piece, object)) = &built {
            if is_new {
                host.check_quota(&self.manifest.tier, piece.bytes.into()).await?;
            }
            let put = self
                .tier
                .bucket
                .put(&self.manifest.object(piece), object.clone(), Condition::Always)
                .await;
            if put.is_err() {
                self.session.expect_orphan(host, self.tier);
            }
            put?;
            table = Some((
                *piece,
                bytes::Bytes::copy_from_slice(&object[piece.table_at as usize..]),
            ));
        }
        let replacement = Replacement {
            first: seqs.start.0,
            last: seqs.end.previous().0,
            pieces: built.into_iter().map(|(piece, _)| piece).collect(),
            as_of: self.pinned.manifest.revision,
        };
        self.manifest = self.session.commit(host, Change::Pieces(replacement)).await?;
        if let Some((piece, table)) = table {
            self.session.new_pieces.insert(piece.name());
            host.keep_table(&piece, table);
            let uploads = &mut host.shared().0.lock().uploads;
            uploads.truncate(UPLOADS_KEPT);
            uploads.push_front((piece.random, host.now().mono_ns));
        }
        Ok(())
    }

    async fn write_head(mut self, live: &[Range<Seq>]) -> Result<(), Error> {
        let (host, revision) = (self.host, self.manifest.revision);
        if seeded::has("tier-deleted-early") {
            let names: Vec<String> = self
                .manifest
                .garbage
                .iter()
                .map(|garbage| garbage.name.clone())
                .collect();
            delete_all(&*self.tier.bucket, &self.manifest.folder, &names).await?;
        }
        let saved = Saved {
            seq: self.pinned.state.last_seq,
            time_ns: self.pinned.time_ns.max(1),
            last_id: std::mem::take(&mut self.pinned.last_id),
            revision,
        };
        let manifest = Manifest {
            saved: saved.clone(),
            writers: Vec::new(),
            ..Manifest::clone(&self.manifest)
        };
        let content = Content::new(manifest, std::mem::take(&mut self.pinned.state), live);
        // Release the snapshot, so that its obsolete files can be deleted while the head is written.
        drop(self.pinned);
        let mut head = Head::new(host.account(), &self.session.name);
        head.writer.revision = revision;
        host.compute(|| head.set_content(&content, self.key.as_ref(), [host.random(), host.random()]));
        self.session
            .replace_head(host, self.tier, &self.manifest, head)
            .await?;
        let at_ns = host.now().wall_ns;
        self.session
            .commit(
                host,
                Change::Saved(Written {
                    saved,
                    revision,
                    at_ns,
                }),
            )
            .await
            .map(drop)
    }
}
