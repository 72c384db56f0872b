//! Creates and updates consumers one at a time: each request sees the result of the one before, so that names, limits
//! and filters hold for concurrent requests.

use std::collections::VecDeque;

use natterjack_jetstream::{Command, Outcome};

use super::StreamTask;
use crate::jetstream::inbox::Call;

/// Queue of requests that create or update consumers.
#[derive(Default)]
pub(super) struct Creations {
    /// Whether one is in flight.
    under_way: bool,
    /// Requests that came since.
    waiting: VecDeque<Call>,
}

impl StreamTask {
    /// Runs `request` once no other is in flight.
    pub(in crate::jetstream) fn create_in_turn(&mut self, request: Call) {
        if self.creations.under_way {
            self.creations.waiting.push_back(request);
        } else {
            request(self);
        }
    }

    /// Proposes a consumer; `then` gets the outcome, and the next request runs.
    pub(in crate::jetstream) fn propose_consumer(
        &mut self,
        command: Command,
        then: impl FnOnce(&mut Self, Outcome) + Send + 'static,
    ) {
        self.creations.under_way = true;
        self.propose(command, move |task, outcome| {
            task.creations.under_way = false;
            then(task, outcome);
            // The answer is flushed before the round sends messages: clients set limits and names between the answer
            // and the first message.
            task.wire.lane.flush();
            while !task.creations.under_way
                && let Some(next) = task.creations.waiting.pop_front()
            {
                next(task);
            }
        });
    }
}
