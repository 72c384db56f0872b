//! Rolls back entries that the log rejected, and sends errors to their publishers. Later messages are rolled back too,
//! so that the next message gets the sequence of the first rejected one.
//!
//! The log rejects all later messages until the driver resumes it, which it does once nothing is in flight. Nothing is
//! proposed until then.

use natterjack_jsapi::{errors, headers};
use natterjack_store::{EntryBody, LogIndex, seeded};

use super::{Outcome, Proposal, StreamGroup, Ticket, Waiters};
use crate::command::Command;
use crate::consumer::CONSUMER_DELETED;
use crate::consumer::outgoing::Outgoing;
use crate::effect::Effects;
use crate::stream::header;

/// Maximum memory of a standalone stream's rejected consumer changes, bytes. Its consumers keep delivering on a full
/// disk; beyond this, their whole state is logged instead.
pub(super) const RETRY_BYTES_MAX: usize = 1024 * 1024;

impl StreamGroup {
    /// Handles a proposal that the log rejected, and answers its waiting clients.
    pub fn refused(
        &mut self,
        proposal: Proposal,
        why: &str,
        fx: &mut dyn Effects,
    ) -> Option<(Ticket, Outcome)> {
        let Proposal { body, waiters, .. } = proposal;
        let outcome = self.fail(&body, waiters, why, fx);
        self.roll_back(fx);
        outcome
    }

    /// Handles entry `index`, which the log could not write.
    pub fn failed(&mut self, index: LogIndex, why: &str, fx: &mut dyn Effects) -> Option<(Ticket, Outcome)> {
        let at = self.in_flight.iter().position(|(i, ..)| *i == index)?;
        let (_, body, waiters) = self.in_flight.remove(at)?;
        if waiters.has_consumer_changes && self.replica.is_none() && !self.in_flight.is_empty() {
            // Stop proposing: the log accepts consumer changes again only once nothing is in flight.
            self.refusal.get_or_insert_with(|| why.to_owned());
        }
        let outcome = self.fail(&body, waiters, why, fx);
        self.roll_back(fx);
        outcome
    }

    fn fail(
        &mut self,
        body: &EntryBody,
        waiters: Waiters,
        why: &str,
        fx: &mut dyn Effects,
    ) -> Option<(Ticket, Outcome)> {
        self.unpacking.has_failed = true;
        self.removals_done = self.removals_done.max(waiters.removals);
        for reply in waiters.ack_replies {
            match (Outgoing::parse_barrier(&reply), &self.replica) {
                (None, _) => {}
                (Some(_), Some(_)) => self.retry_barriers.push(reply),
                // Workers must be able to empty a queue whose disk is full.
                (Some(_), None) => self.consumers.confirm_ack(&reply, fx),
            }
        }
        for (ticket, outcome) in waiters.deferred {
            // A reset that is not durable has failed. Other commands have already taken effect and only waited for
            // removals.
            let is_lost = outcome == Outcome::Done;
            let outcome = if is_lost {
                Outcome::Failed(why.to_owned())
            } else {
                outcome
            };
            self.completed.push((ticket, outcome));
        }
        match body {
            EntryBody::Messages(batch) => {
                for (_, record) in batch.records() {
                    if let Some(id) = header(record.headers(), headers::MSG_ID) {
                        self.stream.dedup.remove(id, record.seq());
                    }
                }
                self.refusal.get_or_insert_with(|| why.to_owned());
            }
            EntryBody::Command(bytes) => match Command::decode(bytes) {
                Some(Command::Config(config)) => self.end_config_change(&config),
                // The expiry stays due.
                Some(Command::Expire { .. }) => self.stream.expiring = false,
                // Later decisions rely on the skipped sequences, or on a note.
                Some(Command::Skip { .. } | Command::Purge { .. }) | None => {
                    self.refusal.get_or_insert_with(|| why.to_owned());
                }
                // Clients do not repeat these acks, so retry the removals.
                Some(Command::Consumers { changes, remove }) => {
                    self.retry_removals.extend(remove);
                    if waiters.reset.is_none() {
                        self.keep_for_retry(changes);
                    }
                }
                // The client recreates a lost reader.
                Some(Command::ConsumerCreate(created)) if self.readers.finish_creation(created.id) => {
                    self.consumers.apply_delete(created.id, CONSUMER_DELETED, fx);
                }
                // A reader's deletion is already confirmed, so retry it.
                Some(Command::ConsumerDelete { id })
                    if self.replica.is_some() && self.consumers.get(id).is_none() =>
                {
                    self.readers.add_deletion(id);
                }
                _ => {}
            },
        }
        let error = errors::stream_store_failed(why);
        let mut start = 0;
        for ack in &waiters.acks {
            self.refuse_publish(&waiters.replies[start..ack.reply_end], &error, fx);
            start = ack.reply_end;
        }
        waiters.ticket.map(|t| (t, Outcome::Failed(why.to_owned())))
    }

    fn keep_for_retry(&mut self, changes: Vec<(u32, Vec<u8>)>) {
        self.retry_changes.extend(changes);
        let sizes = self
            .retry_changes
            .iter()
            .map(|item| size_of_val(item).saturating_add(item.1.len()));
        if self.replica.is_none() && sizes.sum::<usize>() > RETRY_BYTES_MAX {
            self.drop_rejected_changes();
        }
    }

    /// Gives up retrying a standalone stream's rejected changes one by one.
    pub(super) fn drop_rejected_changes(&mut self) {
        let ids = self.retry_changes.drain(..).map(|(id, _)| id);
        self.incomplete
            .extend(ids.filter(|_| !seeded::has("rejected-changes-forgotten")));
    }

    /// Puts the rejected changes before the new `changes`, or the whole state in place of both.
    pub(super) fn add_rejected_changes(&mut self, changes: &mut Vec<(u32, Vec<u8>)>) {
        changes.splice(0..0, std::mem::take(&mut self.retry_changes));
        changes.retain(|(id, _)| !self.incomplete.contains(id));
        let ids = std::mem::take(&mut self.incomplete).into_iter();
        changes.extend(ids.filter_map(|id| Some((id, self.consumers.replacement(id)?))));
    }

    /// Once nothing is in flight, rejects the messages accepted after a rejected one and restores the applied state.
    /// Queued commands are proposed again.
    pub(super) fn roll_back(&mut self, fx: &mut dyn Effects) {
        if !self.in_flight.is_empty() {
            return;
        }
        let Some(why) = self.refusal.take() else { return };
        self.close_batch();
        let mut commands = Vec::new();
        for (body, waiters) in std::mem::take(&mut self.closed) {
            match &body {
                EntryBody::Messages(_) => drop(self.fail(&body, waiters, &why, fx)),
                EntryBody::Command(bytes) => {
                    commands.extend(Command::decode(bytes).map(|c| (c, waiters.ticket)))
                }
            }
        }
        self.refusal = None;
        self.stream.rewind();
        self.retry_gap();
        for (command, ticket) in commands {
            // A mirror skips its gaps again when it copies the messages again.
            if ticket.is_some() || !matches!(command, Command::Skip { .. }) {
                self.propose(command, ticket);
            }
        }
    }
}
