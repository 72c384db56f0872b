//! Confines a panic to its stream, which goes offline until the server restarts.
//!
//! The state in memory may be inconsistent after a panic, so an offline stream writes no entry and no checkpoint. Its log
//! and its last checkpoint stay as a crash would have left them, and a replica leaves its raft group. The task only
//! answers what is needed to inspect, export or delete the stream.

use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock};

use natterjack_jetstream::{Now, Silent, StreamGroup};
use natterjack_jsapi::{ApiError, errors};
use natterjack_net::panics::catch;
use natterjack_store::{Committed, IgnoreRemoved};

use super::reads::Read;
use super::{Log, StreamTask};
use crate::JetStream;
use crate::api::{ApiEvent, StreamCall};
use crate::stream::inbox::{Inbox, Item};
use crate::stream::requests::{ArchiveRequest, Control, Query, ReplicaRequest, TaskRequest};
use crate::stream::{Stream, subscriptions};

/// Why a stream is offline.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) cause: String,
    /// Whether its files were opened. Otherwise an empty store stands in for them.
    pub(crate) has_store: bool,
}

impl Stream {
    /// Records and logs the first failure. The stream's task goes offline after its current round.
    pub(crate) fn fail(&self, failure: Failure) {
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
    pub(crate) fn fail_with(&self, cause: String) {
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
    pub(crate) fn offline_error(&self) -> Option<ApiError> {
        self.offline_cause().map(errors::stream_offline_reason)
    }
}

impl JetStream {
    /// Account, name and cause of each stream that is offline on this server.
    pub fn offline_streams(&self) -> Vec<(String, String, String)> {
        let streams = self
            .accounts()
            .into_iter()
            .flat_map(|account| account.all_streams());
        let describe = |stream: Arc<Stream>| {
            let cause = stream.offline_cause()?.to_owned();
            Some((stream.account.clone(), stream.name.clone(), cause))
        };
        streams.filter_map(describe).collect()
    }
}

/// Replays a stream's log. After a panic it only stores the messages of the entries, so that an export has them all.
#[derive(Default)]
pub(crate) struct Replay {
    failure: Option<String>,
}

impl Replay {
    pub(crate) fn apply(&mut self, group: &mut StreamGroup, entry: &Committed, now: Now) {
        if self.failure.is_none() {
            self.failure = catch(|| {
                group.replay(entry, now, &mut Silent);
                panic_if_requested(group);
            })
            .err();
        }
        if self.failure.is_some() {
            let _first_cause_counts = catch(|| group.store().append(entry, &mut IgnoreRemoved));
        }
    }

    /// Runs the `last` step unless an entry has failed. Returns the cause of the first panic.
    pub(crate) fn finish(self, last: impl FnOnce()) -> Option<String> {
        self.failure.or_else(|| catch(last).err())
    }
}

impl StreamTask {
    /// Stops serving, and answers requests until the task is ended.
    pub(super) async fn run_offline(&mut self) {
        self.disconnect();
        let mut inbox = Inbox::default();
        while self.ended.is_none() {
            self.cx.stream.inbox.wait_for_items().await;
            self.cx.stream.inbox.take(&mut inbox);
            for item in inbox.items.drain(..) {
                if let Item::Request(request) = item {
                    // The sender sees the dropped reply.
                    let _may_panic_again = catch(|| self.answer_offline(*request));
                }
            }
            inbox.clear();
            self.cx.outbox.dispatcher.flush();
        }
    }

    fn disconnect(&mut self) {
        let stream = Arc::clone(&self.cx.stream);
        self.cx.is_disabled = true;
        subscriptions::unsubscribe_all(&stream, &self.cx.outbox.dispatcher.account);
        // The items of the failed round are never released.
        stream.inbox.backpressure.lift();
        stream.backlog.release();
        self.routing.unwatch_all(&self.cx);
        self.proposals.abandon();
        self.fail_parked_gets();
        self.reads = super::Reads::default();
        self.creations = super::CreationQueue::default();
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
            tokio::spawn(async move { member.stop().await });
        }
        self.cx.outbox.dispatcher.flush();
    }

    fn answer_offline(&mut self, request: TaskRequest) {
        let stream = Arc::clone(&self.cx.stream);
        let (Some(failure), Some(error)) = (stream.failure.get(), stream.offline_error()) else {
            return;
        };
        match request {
            TaskRequest::Control(Control::End(_, reply)) => self.ended = Some(reply),
            TaskRequest::Control(Control::UpdateConfig { reply, .. }) => reply.send(Err(error)),
            TaskRequest::Replica(ReplicaRequest::MemberStarted(Ok(started))) => {
                tokio::spawn(async move { started.member.stop().await });
            }
            // Tools ask for the info before they back up or delete a stream.
            TaskRequest::Read(Read::Api(request, call @ StreamCall::Info), _) if failure.has_store => {
                request.handle(call, self);
            }
            TaskRequest::Read(Read::Api(request, _), _) | TaskRequest::Api(ApiEvent::Call(request, _)) => {
                request.refuse(&mut self.cx, error);
            }
            TaskRequest::Api(ApiEvent::CreateConsumer(creation)) => creation.refuse(&mut self.cx, error),
            TaskRequest::Read(read @ Read::ListEntry(_), _) => read.answer(self),
            TaskRequest::Query(query @ (Query::Info(_) | Query::State(_))) => query.answer(&mut self.cx),
            TaskRequest::Archive(
                export @ (ArchiveRequest::StartSnapshot { .. } | ArchiveRequest::Export(_)),
            ) if failure.has_store => {
                export.handle(&mut self.cx);
            }
            _ => {}
        }
    }
}

/// Lets the tests of a debug build cause a panic, in a stream that has a message on `$NATTERJACK_PANIC_SUBJECT`.
pub(super) fn panic_if_requested(group: &mut StreamGroup) {
    static SUBJECT: LazyLock<Option<String>> =
        LazyLock::new(|| std::env::var("NATTERJACK_PANIC_SUBJECT").ok());
    if cfg!(debug_assertions)
        && let Some(subject) = &*SUBJECT
    {
        let found = group.store().last_for(subject.as_bytes());
        assert!(found.is_none(), "a test has asked for this");
    }
}
