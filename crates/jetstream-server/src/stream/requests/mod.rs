//! The requests that other tasks send to a stream's task, grouped by job. They are handled in order with the
//! stream's messages. Publishes, pulls and acks are not requests: they have their own [`Item`]s, which need no
//! allocation.

mod archive;
mod control;
mod handover;
mod query;
mod replica;
mod sourcing;

use tokio::sync::oneshot;

pub(crate) use self::archive::ArchiveRequest;
pub(crate) use self::control::{Control, Ending};
pub(crate) use self::handover::HandoverStep;
pub(crate) use self::query::Query;
pub(crate) use self::replica::{ReconcilerStep, ReplicaRequest};
pub(crate) use self::sourcing::SourcingRequest;
use super::Stream;
use super::dead_letters::DeadLetterReply;
use super::inbox::Item;
use super::message_trace::TracedMessage;
use super::subscriptions::UnmatchedRequest;
use super::task::StreamTask;
use super::task::consumer_creation::Creation;
use super::task::consumer_groups::GroupRequest;
use super::task::pulls::PullEvent;
use super::task::reads::{Consistency, Read};
use super::task::tiering::TierRequest;
use crate::api::ApiEvent;

/// Returns the result of a request to its sender. If it is dropped instead, the sender gets `None`.
pub(crate) struct Reply<T>(oneshot::Sender<T>);

impl<T> Reply<T> {
    pub(crate) fn send(self, result: T) {
        let _receiver_dropped = self.0.send(result);
    }
}

impl Reply<()> {
    pub(crate) fn done(self) {
        self.send(());
    }
}

/// A request to a stream's task.
pub(crate) enum TaskRequest {
    Api(ApiEvent),
    Archive(ArchiveRequest),
    Control(Control),
    Creation(Creation),
    DeadLetter(DeadLetterReply),
    Group(GroupRequest),
    Handover(HandoverStep),
    Pulls(PullEvent),
    Query(Query),
    Read(Read, Consistency),
    Replica(ReplicaRequest),
    Sourcing(SourcingRequest),
    Tier(TierRequest),
    Traced(TracedMessage),
    Unmatched(UnmatchedRequest),
}

/// Converts the request type of each job into its variant.
macro_rules! from_jobs {
    ($($variant:ident($job:ty)),* $(,)?) => {$(
        impl From<$job> for TaskRequest {
            fn from(request: $job) -> Self {
                Self::$variant(request)
            }
        }
    )*};
}

from_jobs!(
    Api(ApiEvent),
    Archive(ArchiveRequest),
    Control(Control),
    Creation(Creation),
    DeadLetter(DeadLetterReply),
    Group(GroupRequest),
    Handover(HandoverStep),
    Pulls(PullEvent),
    Query(Query),
    Replica(ReplicaRequest),
    Sourcing(SourcingRequest),
    Tier(TierRequest),
    Traced(TracedMessage),
    Unmatched(UnmatchedRequest),
);

impl TaskRequest {
    // Keeps the handlers out of the loop over publishes, pulls and acks.
    #[inline(never)]
    pub(super) fn handle(self, task: &mut StreamTask) {
        match self {
            Self::Api(event) => event.handle(task),
            Self::Archive(request) => request.handle(&mut task.cx),
            Self::Control(request) => request.handle(task),
            Self::Creation(creation) => creation.enqueue(task),
            Self::DeadLetter(reply) => reply.handle(&mut task.cx),
            Self::Group(request) => task.consumer_groups.handle(&mut task.cx, request),
            Self::Handover(step) => step.handle(task),
            Self::Pulls(event) => task.pulls.handle(&mut task.cx, event),
            Self::Query(query) => query.answer(&mut task.cx),
            Self::Read(read, consistency) => task.read(read, consistency),
            Self::Replica(request) => request.handle(task),
            Self::Sourcing(request) => request.handle(&mut task.cx),
            Self::Tier(request) => request.handle(task),
            Self::Traced(message) => message.publish(&mut task.cx),
            Self::Unmatched(request) => request.answer(&mut task.cx),
        }
    }
}

impl Stream {
    /// Queues `request` for the stream's task. It is dropped if that task has ended.
    pub(crate) fn send(&self, request: impl Into<TaskRequest>) {
        let item = Item::Request(Box::new(request.into()));
        self.inbox.push(0, |inbox| inbox.items.push(item));
    }

    /// Sends the request that `build` makes from a [`Reply`], and waits for the result. Returns `None` if the task has
    /// ended or has dropped the request.
    pub(crate) async fn ask<T, R: Into<TaskRequest>>(&self, build: impl FnOnce(Reply<T>) -> R) -> Option<T> {
        self.ask_now(build).await.ok()
    }

    /// Like [`Self::ask`], but queues the request before the result is awaited.
    pub(crate) fn ask_now<T, R: Into<TaskRequest>>(
        &self,
        build: impl FnOnce(Reply<T>) -> R,
    ) -> oneshot::Receiver<T> {
        let (sender, receiver) = oneshot::channel();
        self.send(build(Reply(sender)));
        receiver
    }
}
