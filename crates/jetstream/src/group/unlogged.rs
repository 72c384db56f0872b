//! Unlogged consumers. A consumer with `mem_storage` ends with a standalone server, so it needs no place in the log or
//! in checkpoints: its commands are applied at once, and its deliveries and acks are not recorded. Only the removal of
//! messages that it acknowledges in a work queue is logged.
//!
//! Such a consumer is logged nevertheless, though without a sync, in two cases:
//!
//! - The stream has interest retention, where a replay must know which consumers retained messages. A change to that
//!   retention first logs the consumers that exist.
//! - A publish without a reply subject, or a removal, is not applied yet. The client expects the new consumer to see
//!   its result, so the creation is ordered after it through the log.
//!
//! Replicas log all consumers, since the next leader continues them. They only [defer](super::readers) that for
//! readers.

use natterjack_jsapi::stream::{Retention, StreamConfig};

use super::log::reset_of;
use super::{Outcome, StreamGroup};
use crate::clock::Now;
use crate::command::Command;
use crate::effect::Effects;

impl StreamGroup {
    /// Applies `command` at once, if it creates or changes an unlogged consumer, or deletes a replica's reader.
    ///
    /// # Errors
    /// Returns any other command, which the caller must [propose](Self::propose).
    pub fn apply_unlogged(
        &mut self,
        command: Command,
        now: Now,
        fx: &mut dyn Effects,
    ) -> Result<Outcome, Command> {
        if self.replica.is_some() {
            return self.delete_reader(&command, fx).ok_or(command);
        }
        let id = match &command {
            Command::ConsumerCreate(created) if created.config.mem_storage && self.may_add_unlogged() => {
                created.id
            }
            Command::ConsumerUpdate { id, .. }
            | Command::ConsumerPause { id, .. }
            | Command::ConsumerDelete { id }
                if self.consumers.is_unlogged(*id) =>
            {
                *id
            }
            _ => return Err(command),
        };
        let outcome = self.apply_command(command, now, fx);
        if let Some(consumer) = self.consumers.get_mut(id) {
            consumer.is_unlogged = true;
        }
        Ok(outcome)
    }

    fn may_add_unlogged(&self) -> bool {
        self.stream.config.retention != Retention::Interest
            && self.interest_proposals == 0
            && self.awaited_message().is_none()
            && self.awaited_removal().is_none()
    }

    /// If `config` has interest retention, first proposes the consumers that are not in the log yet.
    pub(super) fn begin_config_change(&mut self, config: &StreamConfig) {
        if config.retention == Retention::Interest {
            self.interest_proposals = self.interest_proposals.saturating_add(1);
            for id in self.consumers.memory_consumers() {
                self.log_consumer(id);
            }
        }
    }

    /// Records that `config` was committed or rejected. Followers and replays have not proposed it.
    pub(super) fn end_config_change(&mut self, config: &StreamConfig) {
        if config.retention == Retention::Interest {
            self.interest_proposals = self.interest_proposals.saturating_sub(1);
        }
    }

    /// Proposes consumer `id`, if it is unlogged.
    pub(super) fn log_consumer(&mut self, id: u32) {
        if let Some(created) = self.consumers.start_logging(id) {
            self.commands
                .push_back((Command::ConsumerCreate(Box::new(created)), None));
        }
    }

    /// Whether `command` concerns only a consumer that ends with this server, so that its entry needs no sync.
    pub(super) fn is_about_memory_consumer(&self, command: &Command) -> bool {
        let config = match command {
            Command::ConsumerCreate(created) => Some(&created.config),
            Command::ConsumerUpdate { id, .. }
            | Command::ConsumerPause { id, .. }
            | Command::ConsumerDelete { id } => self.consumers.config(*id),
            _ => reset_of(command).and_then(|(id, _)| self.consumers.config(id)),
        };
        self.replica.is_none() && config.is_some_and(|config| config.mem_storage)
    }
}
