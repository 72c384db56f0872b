//! Both sides of sourcing: stores pages copied from the origins of a mirror or source, and reads pages for streams that
//! copy from this one. The protocol is described in [`crate::source`].

use std::ops::ControlFlow;

use natterjack_jsapi::{ApiError, GoTime};
use natterjack_store::{EntryBody, Message, Seq, seeded};
use natterjack_subject::FilterSet;
use natterjack_subject::names::name_hash;

use super::publish::interest_in;
use super::{StreamGroup, Ticket, Waiters};
use crate::clock::Now;
use crate::command::Command;
use crate::consumer::starting_point;
use crate::history::Note;
use crate::source::lineage;
use crate::source::{Mirrored, Next, Page, PageRequest, Start, Upstream, consumer_start};
use crate::stream::CopyResult;
use crate::stream::config::tier::check_complete;

/// Maximum number of messages in a page.
const PAGE_MESSAGES_MAX: usize = 256;
/// Size at which a page is closed, bytes.
const PAGE_BYTES_MAX: usize = 1024 * 1024;
/// Retry delay while the open batch is full or the stream is sealed, nanoseconds.
const BUSY_RETRY_DELAY_NS: u64 = 5_000_000;

/// The [identity](StreamGroup::identity) of a stream that was `created` then.
pub(super) fn identity_of(created: GoTime) -> String {
    name_hash(&created.to_string(), 8)
}

impl StreamGroup {
    /// Keys of the origins that this stream copies.
    pub fn upstream_keys(&self) -> impl Iterator<Item = &str> {
        self.stream.upstreams.iter().map(|u| u.key.as_str())
    }

    /// Returns the next step for copying from the origin `key`.
    #[must_use]
    pub fn next_upstream_step(&self, key: &str, now: Now) -> Next {
        let Some(upstream) = self.stream.upstreams.iter().find(|u| u.key == key) else {
            return Next::Gone;
        };
        if self.batch_is_full() || self.stream.config.sealed || self.stream.is_closed {
            return Next::Wait(BUSY_RETRY_DELAY_NS);
        }
        let mut next = upstream.next_step(now);
        if let Next::Read(request) = &mut next
            && upstream.is_mirror
        {
            let (seq, ts_ns) = (upstream.position.seq, self.stream.overlay.last_ts_ns);
            // An empty mirror takes any origin.
            request.mirrored = (seq > 0).then_some(Mirrored { seq, ts_ns });
            request.identity = request
                .mirrored
                .map_or("", |_| self.mirrored_identity(upstream))
                .to_owned();
        }
        next
    }

    /// The identity of the stream that a mirror has copied; empty if it is not known.
    fn mirrored_identity<'a>(&'a self, mirror: &'a Upstream) -> &'a str {
        match mirror.position.identity.as_str() {
            "" => &self.history().origin,
            proposed => proposed,
        }
    }

    /// Whether this is a mirror whose origin was created again, so that it copies nothing.
    #[must_use]
    pub fn has_replaced_origin(&self) -> bool {
        self.stream.upstreams.iter().any(|u| u.is_replaced)
    }

    /// Records that the origin `key` does not exist.
    pub fn upstream_missing(&mut self, key: &str, now: Now) {
        if let Some(upstream) = self.stream.upstreams.iter_mut().find(|u| u.key == key) {
            upstream.on_missing(now);
        }
    }

    /// Whether a mirror has caught up with its origin.
    #[must_use]
    pub fn is_caught_up(&self) -> bool {
        self.stream
            .upstreams
            .iter()
            .any(|u| u.is_mirror && u.is_caught_up())
    }

    /// Stores a page of messages from the origin `key`.
    pub fn take_page(&mut self, key: &str, now: Now, page: &Page) {
        // A page may arrive after a step-down, or after the stream was sealed.
        if self.is_following() || self.stream.config.sealed || self.stream.is_closed {
            return;
        }
        let Some(n) = self.stream.upstreams.iter().position(|u| u.key == key) else {
            return;
        };
        // Take the upstream out temporarily, so that it and `self` can both be borrowed.
        let mut upstream = self.stream.upstreams.swap_remove(n);
        let known = upstream
            .is_mirror
            .then(|| self.mirrored_identity(&upstream).to_owned());
        if let Some(known) = &known {
            upstream.position.identity.clone_from(known);
        }
        if upstream.on_page(now, page) {
            if let Some(known) = known {
                if known != page.identity && !page.identity.is_empty() && !seeded::has("origin-unlogged") {
                    self.propose_note(&Note::Origin(page.identity.clone()));
                }
                self.skip_removed_prefix(&mut upstream, page);
            }
            // An origin that was restored along with this stream has a new identity, but its old messages were copied.
            let may_repeat = upstream.position.seq < upstream.replaced_at;
            let copied_until_ns = may_repeat.then(|| self.last_restored_ts_ns()).flatten();
            for message in &page.messages {
                if message.seq().0 <= upstream.position.seq {
                    continue;
                }
                if message.seq().0 <= upstream.replaced_at
                    && copied_until_ns.is_some_and(|until| message.ts_ns() <= until)
                {
                    upstream.advance(message.seq().0, false);
                    continue;
                }
                match self.copy_message(now, &upstream, message) {
                    CopyResult::Blocked(error) => {
                        upstream.fail(now, error);
                        break;
                    }
                    done => upstream.advance(message.seq().0, done == CopyResult::Done),
                }
            }
        }
        self.stream.upstreams.push(upstream);
        let last = self.stream.upstreams.len().saturating_sub(1);
        self.stream.upstreams.swap(n, last);
    }

    /// The timestamp of the last restored message. Only restored messages are older than the stream's creation time.
    fn last_restored_ts_ns(&self) -> Option<i64> {
        if self.history().restored_ts_ns > 0 {
            return Some(self.history().restored_ts_ns);
        }
        let store = &self.stream.store;
        let first_own = store.seq_at_time(self.stream.created.0);
        let last = store.last_matching(&FilterSet::all(), first_own.previous())?;
        Some(store.meta(last).ok()?.ts_ns())
    }

    /// Skips sequences that the origin of a mirror no longer has.
    fn skip_removed_prefix(&mut self, upstream: &mut Upstream, page: &Page) {
        if let Some(before_start) = page
            .behind
            .filter(|before_start| *before_start > self.stream.overlay.last_seq)
        {
            self.skip_sequences(before_start, self.stream.overlay.last_ts_ns);
            upstream.position.seq = before_start.0;
        }
    }

    fn copy_message(&mut self, now: Now, upstream: &Upstream, message: &Message) -> CopyResult {
        let transformed = upstream.transform_subject(message.subject(), now.mono_ns);
        let done = self.try_copy_message(now, upstream, message, transformed.as_deref());
        let CopyResult::Gap(last) = done else {
            return done;
        };
        self.skip_sequences(last, message.ts_ns());
        self.try_copy_message(now, upstream, message, transformed.as_deref())
    }

    fn try_copy_message(
        &mut self,
        now: Now,
        upstream: &Upstream,
        message: &Message,
        transformed: Option<&[u8]>,
    ) -> CopyResult {
        let interest = &mut interest_in(self.stream.config.retention, &mut self.consumers);
        let batch = &mut self.batch;
        if upstream.is_mirror {
            self.stream
                .store_mirrored(now, message, transformed, interest, batch)
        } else {
            self.stream
                .store_sourced(now, upstream, message, transformed, interest, batch)
        }
    }

    /// Proposes to skip the sequences up to `last`, after the open batch.
    pub(super) fn skip_sequences(&mut self, last: Seq, ts_ns: i64) {
        let command = Command::Skip { last: last.0, ts_ns };
        self.propose_in_order(&command, None);
        self.stream.mark_assigned(last, ts_ns);
    }

    /// Proposes `command` after all messages decided so far and before all later ones.
    pub(super) fn propose_in_order(&mut self, command: &Command, ticket: Option<Ticket>) {
        self.close_batch();
        let waiters = Waiters {
            ticket,
            ..Waiters::default()
        };
        self.closed
            .push_back((EntryBody::Command(command.encode()), waiters));
    }

    /// Closes the open batch, so that the next message starts a new entry.
    pub(super) fn close_batch(&mut self) {
        if let Some(gap) = self.gap_before_batch() {
            self.closed
                .push_back((EntryBody::Command(Note::Gap(gap).encode()), Waiters::default()));
        }
        if !self.batch.is_empty() {
            let body = EntryBody::Messages(self.batch.finish());
            self.closed
                .push_back((body, std::mem::take(&mut self.open_waiters)));
        }
    }

    /// The stream's identity, which differs for a recreated stream of the same name. Uses nats-server's hash, so that
    /// sources recognize their origin after an import or export.
    #[must_use]
    pub fn identity(&self) -> String {
        identity_of(self.stream.created)
    }

    /// The identity for a source that has stored `known`. Earlier versions used another hash; a source that stored it
    /// keeps it, or it would copy everything again. A restored stream adds its [ancestor](lineage).
    #[must_use]
    pub fn identity_for(&self, known: &str) -> String {
        let (own, history) = (self.identity(), self.history());
        let former = || name_hash(&format!("{} {}", self.names.stream, self.stream.created.0), 8);
        if lineage::own(known) == own || !known.is_empty() && known == former() {
            known.to_owned()
        } else if history.restored_from.is_empty() {
            own
        } else {
            lineage::identity(&own, &history.restored_from, history.restored_seq)
        }
    }

    /// Whether this stream continues a mirror that ends at `mirrored`, and has copied from the stream `known`, if it knows.
    pub(crate) fn continues(&self, known: &str, mirrored: Mirrored) -> bool {
        if known == self.identity_for(known) {
            return true;
        }
        let (store, all, seq) = (&self.stream.store, FilterSet::all(), Seq(mirrored.seq));
        let before = store
            .last_matching(&all, seq)
            .and_then(|seq| store.meta(seq).ok());
        let has_ts = mirrored.ts_ns > 0;
        if has_ts
            && before
                .as_ref()
                .is_some_and(|message| message.ts_ns() > mirrored.ts_ns)
        {
            return false;
        }
        let restored_seq = self.history().restored_seq;
        if known.is_empty() {
            // The mirror was restored too, or an earlier version has filled it. Only a contradiction counts.
            return restored_seq == 0 || seq <= store.state().last_seq;
        }
        let is_earlier = store
            .next_meta(&all, seq)
            .is_some_and(|message| message.ts_ns() < mirrored.ts_ns);
        let has_same = has_ts && before.is_some_and(|message| message.seq() == seq);
        !is_earlier && (has_same || mirrored.seq <= restored_seq)
    }

    /// Returns the last sequence copied from the origin `key`, and the last whose copy is durable. `None` if `key` is
    /// no longer an origin, or on a follower.
    #[must_use]
    pub fn upstream_progress(&self, key: &str) -> Option<(u64, u64)> {
        if self.is_following() {
            return None;
        }
        let upstream = self.stream.upstreams.iter().find(|u| u.key == key)?;
        // Skipped messages leave no position in the store, but with nothing in flight all copies are durable.
        let durable = if self.is_settled() {
            upstream.position.seq
        } else {
            self.stream.durable_origin_seq(upstream)
        };
        Some((upstream.position.seq, durable))
    }

    /// Acknowledges the messages up to `seq` for the consumer `id` of a mirror or source that has stored them. Call
    /// before resetting the consumer, which forgets its pending messages.
    pub fn confirm_copied(&mut self, id: u32, seq: u64, now: Now) {
        for (first, last) in self
            .consumers
            .ack_copied(id, seq, self.stream.store.as_mut(), now)
        {
            self.release_messages(first, last);
        }
    }

    /// Records an error from the origin `key`; copying is retried later.
    pub fn upstream_failed(&mut self, key: &str, error: ApiError, now: Now) {
        if let Some(upstream) = self.stream.upstreams.iter_mut().find(|u| u.key == key) {
            upstream.fail(now, error);
        }
    }

    /// Reads a page of messages for a stream that copies this one. It ends before a message that is being fetched, so
    /// it may be empty although messages are pending.
    ///
    /// Returns `None` if the copy must use a consumer instead: only that waits for the repair of damaged messages.
    pub fn read_page(&mut self, request: &PageRequest) -> Option<Page> {
        if check_complete(self.stream.config()).is_err() {
            return None;
        }
        let identity = self.identity_for(&request.identity);
        let continues = request
            .mirrored
            .map(|mirrored| self.continues(&request.identity, mirrored));
        if continues == Some(false) {
            return Some(Page {
                start: Some(request.start),
                identity,
                continues,
                pending: self.stream.store.state().msgs,
                ..Page::default()
            });
        }
        let mut from = match request.start {
            _ if continues.is_none() && !request.identity.is_empty() && request.identity != identity => {
                Seq(u64::MAX)
            }
            Start::Seq(seq) => Seq(seq),
            Start::Time(ts) => self.stream.store.seq_at_time(ts),
        };
        let before_start = request.begins.then(|| {
            let stream = &mut self.stream;
            let (state, _) = starting_point(&consumer_start(request), &stream.config, stream.store.as_mut());
            Seq(state.delivered().stream)
        });
        let mut page = Page {
            start: Some(request.start),
            identity,
            continues,
            behind: before_start,
            ..Page::default()
        };
        let last = self.stream.store.state().last_seq;
        let mut bytes = 0_usize;
        let mut is_full = false;
        let scanned = self
            .stream
            .store
            .try_scan(&request.filters, from, &mut |passing| {
                let message = passing.message();
                from = message.seq().next();
                bytes = bytes.saturating_add(message.body().len());
                page.messages.push(message);
                is_full = page.messages.len() >= PAGE_MESSAGES_MAX || bytes >= PAGE_BYTES_MAX;
                if is_full {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            });
        if (is_full || scanned.is_err()) && from <= last {
            page.pending = self.stream.store.num_pending(&request.filters, from, false).count;
        }
        // Checked last, since the store finds damage by reading.
        let is_repairable = self.stream.config.num_replicas > 1 || self.manifest().is_some();
        (self.stream.store.state().lost_msgs == 0 || !is_repairable).then_some(page)
    }
}
