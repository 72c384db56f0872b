//! Serialises the creation and update of consumers. Each request sees the result of the previous one, so that the
//! checks of names, limits and filters hold for concurrent requests.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;

use natterjack_jetstream::{Command, Outcome};
use natterjack_jsapi::consumer::ConsumerConfig;

use super::StreamTask;
use crate::api::ConsumerCreation;
use crate::stream::requests::Reply;
use crate::time;

/// A request that creates or updates a consumer.
pub(crate) enum Creation {
    /// A client's request.
    Requested(Box<ConsumerCreation>),
    /// Recreates a durable consumer that the stream's only replica has lost, unless it exists.
    Lost {
        name: String,
        config: Box<ConsumerConfig>,
        reply: Reply<Outcome>,
    },
    /// Updates the next consumer that differs from the server's policies.
    Policy,
}

impl Creation {
    /// Starts once no other creation is in flight.
    pub(crate) fn enqueue(self, task: &mut StreamTask) {
        if task.creations.in_flight {
            task.creations.waiting.push_back(self);
        } else {
            self.start(task);
        }
    }

    fn start(self, task: &mut StreamTask) {
        match self {
            Self::Requested(creation) => creation.start(task),
            Self::Lost { name, config, reply } => recreate(task, name, *config, reply),
            Self::Policy => task.propose_policy_update(),
        }
    }
}

/// Queue of requests that create or update consumers.
#[derive(Default)]
pub(super) struct CreationQueue {
    /// Whether a proposal is in flight.
    in_flight: bool,
    /// Requests that wait for that proposal.
    waiting: VecDeque<Creation>,
}

/// Proposes a consumer, passes the outcome to `continuation`, and then starts the next queued creations. An unlogged
/// consumer is created at once.
pub(crate) fn propose_consumer(
    task: &mut StreamTask,
    command: Command,
    continuation: impl FnOnce(&mut StreamTask, Outcome) + Send + 'static,
) {
    let command = match task
        .cx
        .group
        .apply_unlogged(command, time::now(), &mut task.cx.outbox)
    {
        Ok(outcome) => return respond(task, outcome, continuation),
        Err(command) => command,
    };
    task.creations.in_flight = true;
    task.proposals
        .propose(&mut task.cx, command, move |task, outcome| {
            task.creations.in_flight = false;
            respond(task, outcome, continuation);
            while !task.creations.in_flight
                && let Some(next) = task.creations.waiting.pop_front()
            {
                next.start(task);
            }
        });
}

/// Like [`propose_consumer`], but creates a reader at once, unless the stream is being handed over. Needs a lease.
pub(crate) fn start_reader(
    task: &mut StreamTask,
    command: Command,
    continuation: impl FnOnce(&mut StreamTask, Outcome) + Send + 'static,
) {
    let cx = &mut task.cx;
    if !cx.stream.is_draining.load(Ordering::Acquire)
        && let Some(id) = cx.group.start_reader(&command, time::now(), &mut cx.outbox)
    {
        return respond(task, Outcome::Consumer(id), continuation);
    }
    propose_consumer(task, command, continuation);
}

fn respond(task: &mut StreamTask, outcome: Outcome, continuation: impl FnOnce(&mut StreamTask, Outcome)) {
    continuation(task, outcome);
    // Flush the response before this round delivers messages, since clients set up limits and names between the
    // response and the first message.
    task.cx.outbox.dispatcher.flush();
}

fn recreate(task: &mut StreamTask, name: String, config: ConsumerConfig, reply: Reply<Outcome>) {
    let cx = &mut task.cx;
    match cx.group.consumers().lookup(&name) {
        _ if cx.is_follower => {}
        Some(_) => reply.send(Outcome::Done),
        None => {
            let (account, stream) = (&cx.outbox.dispatcher.account.name, &cx.stream.name);
            tracing::warn!(
                "Consumer '{account} > {stream} > {name}' was lost with its replica, and is recreated"
            );
            let command = cx.group.prepare_consumer(name, config, time::now());
            propose_consumer(task, command, |_, outcome| reply.send(outcome));
        }
    }
}
