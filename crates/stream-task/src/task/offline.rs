//! Confines a panic to its stream, which goes offline until the server restarts.
//!
//! The state in memory may be inconsistent after a panic, so an offline stream writes no entry and no checkpoint. Its log
//! and its last checkpoint stay as a crash would have left them, and a replica leaves its raft group. The task only
//! answers what is needed to inspect, export or delete the stream.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use natterjack_jetstream::Effects as _;
use natterjack_jsapi::{ApiError, errors};

use super::reads::Read;
use super::{Log, StreamTask, Wait};
use crate::inbox::Item;
use crate::requests::{Control, ReplicaRequest, TaskRequest};
use crate::{Handle, Host, Output as _};

/// Why a stream is offline.
#[derive(Debug)]
pub struct Failure {
    pub cause: String,
    /// Whether its files were opened. Otherwise an empty store stands in for them.
    pub has_store: bool,
}

impl<H: Host> Handle<H> {
    /// Records and logs the first failure. The stream's task goes offline after its current round.
    pub fn fail(&self, failure: Failure) {
        if self.failure.set(failure).is_ok() {
            tracing::error!(
                "Stream '{} > {}' is offline because it {}. Its data is kept; please report this",
                self.account,
                self.name,
                self.offline_cause().unwrap_or_default()
            );
            self.send(Control::UpkeepSoon);
        }
    }

    /// Like [`Self::fail`], for a stream whose files are open.
    pub fn fail_with(&self, cause: String) {
        self.fail(Failure {
            cause,
            has_store: true,
        });
    }

    /// The panic that has taken this replica offline.
    pub fn offline_cause(&self) -> Option<&str> {
        self.failure.get().map(|failure| failure.cause.as_str())
    }

    /// The error for requests while this replica is offline.
    pub fn offline_error(&self) -> Option<ApiError> {
        self.offline_cause().map(errors::stream_offline_reason)
    }
}

impl<H: Host> StreamTask<H> {
    /// Stops serving, and answers the queued requests.
    pub(super) fn step_offline(&mut self) -> Wait {
        if !self.is_disconnected {
            self.disconnect();
            self.is_disconnected = true;
        }
        let mut inbox = self.next_inbox();
        for item in inbox.items.drain(..) {
            if let Item::Request(request) = item {
                // The sender sees the dropped reply.
                let _may_panic_again = H::catch(|| self.answer_offline(*request));
            }
        }
        self.cx.outbox.flush();
        match self.ended {
            Some(_) => Wait::Ended,
            None if self.postponed.is_empty() => Wait::Items { until_ns: u64::MAX },
            None => Wait::Nothing,
        }
    }

    fn disconnect(&mut self) {
        let stream = Arc::clone(&self.cx.stream);
        self.cx.is_disabled = true;
        H::unsubscribe(&self.cx);
        // The items of the failed round are never released.
        stream.inbox.backpressure.lift();
        stream.backlog.release();
        self.routing.unwatch_all(&self.cx);
        self.proposals.abandon();
        self.fail_parked_gets();
        self.reads = super::Reads::default();
        self.creations.abandon(&mut self.cx);
        let members = stream.all_members();
        if let Log::Member(replication) = &mut self.cx.log {
            drop(replication.driver.suspend(None));
            replication.driver.raft.close();
            self.cx.is_follower = true;
        }
        *stream.member.lock() = None;
        *stream.pending_snapshot.lock() = None;
        stream.leader_term.store(0, Ordering::Release);
        self.consumer_groups = super::ConsumerGroups::new(&self.cx.log);
        for member in members {
            self.cx.outbox.spawn(async move { member.stop().await });
        }
        self.cx.outbox.flush();
    }

    fn answer_offline(&mut self, request: TaskRequest<H>) {
        let stream = Arc::clone(&self.cx.stream);
        let (Some(failure), Some(error)) = (stream.failure.get(), stream.offline_error()) else {
            return;
        };
        match request {
            TaskRequest::Control(Control::End(_, reply)) => self.ended = Some(reply),
            TaskRequest::Control(Control::UpdateConfig { reply, .. }) => reply.send(Err(error)),
            TaskRequest::Replica(ReplicaRequest::MemberStarted(Ok(started))) => {
                self.cx.outbox.spawn(async move { started.member.stop().await });
            }
            TaskRequest::Job(job) | TaskRequest::Read(Read::Job(job), _) => {
                if job.works_offline(failure.has_store) {
                    job.run(self);
                } else {
                    job.refuse(&mut self.cx, error);
                }
            }
            TaskRequest::Read(read @ Read::ListEntry(_), _) => read.answer(self),
            _ => {}
        }
    }
}
