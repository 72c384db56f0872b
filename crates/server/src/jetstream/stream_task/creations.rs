//! Serialises the creation and update of consumers. Each request sees the result of the previous one, so that the
//! checks of names, limits and filters hold for concurrent requests.

use std::collections::VecDeque;

use natterjack_jetstream::{Command, Outcome};

use super::StreamTask;
use crate::jetstream::inbox::Call;

/// Queue of requests that create or update consumers.
#[derive(Default)]
pub(super) struct Creations {
    /// Whether a proposal is in flight.
    under_way: bool,
    /// Requests that wait for that proposal.
    waiting: VecDeque<Call>,
}

impl StreamTask {
    /// Runs `request` once no other creation is in flight.
    pub(in crate::jetstream) fn create_in_turn(&mut self, request: Call) {
        if self.creations.under_way {
            self.creations.waiting.push_back(request);
        } else {
            request(self);
        }
    }

    /// Proposes a consumer, passes the outcome to `continuation`, and then runs the next queued requests.
    pub(in crate::jetstream) fn propose_consumer(
        &mut self,
        command: Command,
        then: impl FnOnce(&mut Self, Outcome) + Send + 'static,
    ) {
        self.creations.under_way = true;
        self.propose(command, move |task, outcome| {
            task.creations.under_way = false;
            then(task, outcome);
            // Flush the response before this round delivers messages, since clients set up limits and names between the
            // response and the first message.
            task.wire.lane.flush();
            while !task.creations.under_way
                && let Some(next) = task.creations.waiting.pop_front()
            {
                next(task);
            }
        });
    }
}
