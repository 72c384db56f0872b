//! Creations and deletions of standalone streams that wait for the disk. The API task continues meanwhile, so that they
//! share syncs and do not hold up readers of other streams. A later request waits only for those that it may depend on.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use natterjack_broker::conn::Conn;
use natterjack_jsapi::{ApiCall, ApiError};
use natterjack_net::panics::catch_async;

use super::{ApiTask, Request};
use crate::directory::{Action, Committed};

/// Maximum number of pending changes per account.
const PENDING_MAX: usize = 64;

/// A change that has ended, and is yet to be answered.
pub(super) struct Finished {
    request: Request,
    stream: String,
    action: Action,
    result: Result<Committed, ApiError>,
}

#[derive(Default)]
pub(super) struct PendingChanges {
    running: FuturesUnordered<BoxFuture<'static, Finished>>,
    /// The stream and the client of each change. A stream has at most one.
    owners: Vec<(String, Option<Arc<Conn>>)>,
}

impl PendingChanges {
    pub(super) const fn is_empty(&self) -> bool {
        self.owners.is_empty()
    }

    /// Adds a change of `stream`. `work` carries it out.
    pub(super) fn push(
        &mut self,
        request: &Request,
        stream: &str,
        action: Action,
        work: impl Future<Output = Result<Committed, ApiError>> + Send + 'static,
    ) {
        let (request, stream) = (request.clone(), stream.to_owned());
        self.owners.push((stream.clone(), request.conn().cloned()));
        let finished = catch_async(work).map(move |result| Finished {
            request,
            stream,
            action,
            result: result.unwrap_or_else(|cause| Err(super::report_panic(&cause))),
        });
        self.running.push(finished.boxed());
    }

    /// Runs the changes until one ends. Returns `None` if there is none. Cancel safe.
    pub(super) async fn next(&mut self) -> Option<Finished> {
        let finished = self.running.next().await?;
        self.owners.retain(|(stream, _)| *stream != finished.stream);
        Some(finished)
    }

    /// Whether `call` must wait for a pending change.
    fn blocks(&self, request: &Request, call: &ApiCall<'_>) -> bool {
        let has_stream = |name: &str| self.owners.iter().any(|(stream, _)| stream == name);
        match *call {
            ApiCall::StreamCreate { stream } | ApiCall::StreamDelete { stream } => {
                has_stream(stream) || self.owners.len() >= PENDING_MAX
            }
            // A client sees its own changes, even if it has not waited for their responses.
            ApiCall::Info
            | ApiCall::StreamNames
            | ApiCall::StreamList
            | ApiCall::TierList
            | ApiCall::TierSave
            | ApiCall::TierRestore => {
                let client = request.conn().map(Arc::as_ptr);
                self.owners
                    .iter()
                    .any(|(_, conn)| conn.as_ref().map(Arc::as_ptr) == client)
            }
            _ => call.responsible_stream().map_or(!self.is_empty(), has_stream),
        }
    }
}

impl ApiTask {
    /// Finishes pending changes until `call` depends on none.
    pub(super) async fn wait_for_turn(&mut self, request: &Request, call: &ApiCall<'_>) {
        while self.pending.blocks(request, call)
            && let Some(finished) = self.pending.next().await
        {
            self.respond_finished(finished);
        }
    }

    pub(super) async fn finish_pending(&mut self) {
        while let Some(finished) = self.pending.next().await {
            self.respond_finished(finished);
        }
    }

    /// Waits for the next requests, and finishes pending changes meanwhile.
    pub(super) async fn wait_for_requests(&mut self) {
        loop {
            tokio::select! {
                // Changes go first, so that a flood of requests does not starve them.
                biased;
                Some(finished) = self.pending.next() => self.respond_finished(finished),
                () = self.mailbox.wait_for_items() => return,
            }
        }
    }

    fn respond_finished(&mut self, finished: Finished) {
        self.finish_change(
            &finished.request,
            &finished.stream,
            finished.action,
            finished.result,
        );
        self.outbox.dispatcher.flush();
    }
}
