//! Serialises the creation and update of consumers. Each request sees the result of the previous one, so that the
//! checks of names, limits and filters hold for concurrent requests.

use std::collections::VecDeque;

use natterjack_jetstream::{Command, Outcome};

use super::StreamTask;
use crate::stream::inbox::Call;

/// Queue of requests that create or update consumers.
#[derive(Default)]
pub(super) struct CreationQueue {
    /// Whether a proposal is in flight.
    in_flight: bool,
    /// Requests that wait for that proposal.
    waiting: VecDeque<Call>,
}

impl StreamTask {
    /// Runs `request` once no other creation is in flight.
    pub(crate) fn enqueue_creation(&mut self, request: Call) {
        if self.creations.in_flight {
            self.creations.waiting.push_back(request);
        } else {
            request(self);
        }
    }

    /// Proposes a consumer, passes the outcome to `continuation`, and then runs the next queued requests.
    pub(crate) fn propose_consumer(
        &mut self,
        command: Command,
        continuation: impl FnOnce(&mut Self, Outcome) + Send + 'static,
    ) {
        self.creations.in_flight = true;
        self.propose(command, move |task, outcome| {
            task.creations.in_flight = false;
            continuation(task, outcome);
            // Flush the response before this round delivers messages, since clients set up limits and names between the
            // response and the first message.
            task.outbox.dispatcher.flush();
            while !task.creations.in_flight
                && let Some(next) = task.creations.waiting.pop_front()
            {
                next(task);
            }
        });
    }
}
