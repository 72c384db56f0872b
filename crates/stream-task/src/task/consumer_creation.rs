//! Orders the creation and update of consumers. A request sees the result of the earlier ones that could affect its
//! checks of names, limits and filters. Independent requests run concurrently, and share their syncs.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;

use natterjack_jetstream::consumer::Consumer;
use natterjack_jetstream::limits::IN_FLIGHT_ENTRIES_MAX;
use natterjack_jetstream::{Command, Effects as _, Outcome, StreamGroup};
use natterjack_jsapi::consumer::ConsumerConfig;
use natterjack_jsapi::errors;

use super::{StreamContext, StreamTask};
use crate::{Host, Job, Output as _, Reply};

/// Maximum number of concurrent proposals, which leaves room for messages and acks.
const IN_FLIGHT_MAX: usize = IN_FLIGHT_ENTRIES_MAX / 2;

/// A client's request to create or update a consumer.
pub trait ConsumerRequest<H: Host>: Job<H> {
    /// Whether the outcome for the consumers `in_flight` cannot affect it.
    fn is_independent(&self, group: &StreamGroup, in_flight: &[String]) -> bool;
}

/// A request that creates or updates a consumer.
pub enum Creation<H: Host> {
    /// A client's request.
    Requested(Box<dyn ConsumerRequest<H>>),
    /// Recreates a durable consumer that the stream's only replica has lost, unless it exists.
    Lost {
        name: String,
        config: Box<ConsumerConfig>,
        reply: Reply<Outcome>,
    },
    /// Updates the next consumer that differs from the server's policies.
    Policy,
}

impl<H: Host> Creation<H> {
    /// Starts the creation, or queues it if others are waiting or it depends on one in flight.
    pub fn enqueue(self, task: &mut StreamTask<H>) {
        let queue = &mut task.creations;
        if queue.waiting.is_empty() && self.may_start(&task.cx.group, &queue.in_flight) {
            self.start(task);
        } else {
            queue.waiting.push_back(self);
        }
    }

    fn may_start(&self, group: &StreamGroup, in_flight: &[String]) -> bool {
        match self {
            _ if in_flight.is_empty() => true,
            Self::Requested(creation) => {
                in_flight.len() < IN_FLIGHT_MAX && creation.is_independent(group, in_flight)
            }
            Self::Lost { .. } | Self::Policy => false,
        }
    }

    /// Sends a temporary error to a client whose request has not started.
    pub(super) fn refuse(self, cx: &mut StreamContext<H>) {
        if let Self::Requested(creation) = self {
            creation.refuse(cx, errors::CLUSTER_NOT_AVAIL);
        }
    }

    fn start(self, task: &mut StreamTask<H>) {
        match self {
            // A follower's proposal would never end, and would block the queue after the next election.
            _ if task.cx.is_follower => self.refuse(&mut task.cx),
            Self::Requested(creation) => creation.run(task),
            Self::Lost { name, config, reply } => recreate(task, name, *config, reply),
            Self::Policy => task.propose_policy_update(),
        }
    }
}

/// Queue of requests that create or update consumers.
#[derive(Default)]
pub(super) struct CreationQueue<H: Host> {
    /// Names of the consumers with a proposal in flight.
    in_flight: Vec<String>,
    /// Requests that wait for those proposals.
    waiting: VecDeque<Creation<H>>,
}

impl<H: Host> CreationQueue<H> {
    /// Forgets the proposals in flight, and refuses the waiting requests.
    pub(super) fn abandon(&mut self, cx: &mut StreamContext<H>) {
        for creation in std::mem::take(self).waiting {
            creation.refuse(cx);
        }
    }

    fn pop_ready(&mut self, group: &StreamGroup) -> Option<Creation<H>> {
        self.waiting
            .pop_front_if(|next| next.may_start(group, &self.in_flight))
    }
}

/// Proposes a consumer, passes the outcome to `continuation`, and then starts the next queued creations. An unlogged
/// consumer is created at once.
pub fn propose_consumer<H: Host>(
    task: &mut StreamTask<H>,
    command: Command,
    continuation: impl FnOnce(&mut StreamTask<H>, Outcome) + Send + 'static,
) {
    let command = match task
        .cx
        .group
        .apply_unlogged(command, task.cx.outbox.now(), &mut task.cx.outbox)
    {
        Ok(outcome) => return respond(task, outcome, continuation),
        Err(command) => command,
    };
    let name = match &command {
        Command::ConsumerCreate(created) => Some(created.name.as_str()),
        Command::ConsumerUpdate { id, .. } => task.cx.group.consumers().get(*id).map(Consumer::name),
        _ => None,
    };
    let name = name.unwrap_or_default().to_owned();
    task.creations.in_flight.push(name.clone());
    task.proposals
        .propose(&mut task.cx, command, move |task, outcome| {
            task.creations.in_flight.retain(|other| *other != name);
            respond(task, outcome, continuation);
            while let Some(next) = task.creations.pop_ready(&task.cx.group) {
                next.start(task);
            }
        });
}

/// Like [`propose_consumer`], but creates a reader at once, unless the stream is being handed over. The request must
/// have waited for a read index.
pub fn start_reader<H: Host>(
    task: &mut StreamTask<H>,
    command: Command,
    continuation: impl FnOnce(&mut StreamTask<H>, Outcome) + Send + 'static,
) {
    let cx = &mut task.cx;
    if !cx.stream.is_draining.load(Ordering::Acquire)
        && let Some(id) = cx.group.start_reader(&command, cx.outbox.now(), &mut cx.outbox)
    {
        return respond(task, Outcome::Consumer(id), continuation);
    }
    propose_consumer(task, command, continuation);
}

fn respond<H: Host>(
    task: &mut StreamTask<H>,
    outcome: Outcome,
    continuation: impl FnOnce(&mut StreamTask<H>, Outcome),
) {
    continuation(task, outcome);
    // Flush the response before this round delivers messages, since clients set up limits and names between the
    // response and the first message.
    task.cx.outbox.flush();
}

fn recreate<H: Host>(task: &mut StreamTask<H>, name: String, config: ConsumerConfig, reply: Reply<Outcome>) {
    let cx = &mut task.cx;
    match cx.group.consumers().lookup(&name) {
        Some(_) => reply.send(Outcome::Done),
        None => {
            let (account, stream) = (&cx.stream.account, &cx.stream.name);
            tracing::warn!(
                "Consumer '{account} > {stream} > {name}' was lost with its replica, and is recreated"
            );
            let command = cx.group.prepare_consumer(name, config, cx.outbox.now());
            propose_consumer(task, command, |_, outcome| reply.send(outcome));
        }
    }
}
