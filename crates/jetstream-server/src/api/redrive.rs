//! STREAM.REDRIVE and CONSUMER.UNBLOCK. They reach the server that serves the consumer as CONSUMER.INFO does, and are
//! answered once their changes are committed.

use std::time::Duration;

use natterjack_jsapi::extensions::redrive::{QUEUED, Redrive, Redriven, Unblock, Unblocked, WAITING};
use natterjack_jsapi::{ApiError, errors, response};
use tokio::time::timeout;

use super::StreamApiRequest;
use super::calls::DeadLetterCall;
use crate::stream::task::StreamContext;
use crate::time;

/// Timeout for the commit. It is shorter than the timeout of a server that has forwarded the request.
const COMMIT_TIMEOUT: Duration = Duration::from_millis(1500);

impl StreamApiRequest {
    /// Changes the consumer. Returns the response, and whether it must wait for the commit.
    fn change_dead_letters(
        &self,
        cx: &mut StreamContext,
        id: u32,
        call: DeadLetterCall,
    ) -> Result<(Vec<u8>, bool), ApiError> {
        let mut out = Vec::new();
        if matches!(call, DeadLetterCall::Redrive) {
            let request: Redrive = self.request.parse("Redrive", true)?;
            let state = cx
                .group
                .redrive(id, &request, time::now())
                .map_err(errors::consumer_invalid_policy)?;
            let mut redriven = Redriven::default();
            state.clone_into(&mut redriven.state);
            response::record(&mut out, self.kind, &redriven);
            return Ok((
                out,
                !request.subject.is_empty() && [QUEUED, WAITING].contains(&state),
            ));
        }
        let request: Unblock = self.request.parse("Unblock", true)?;
        if request.all == (request.seq != 0) {
            return Err(errors::BAD_REQUEST);
        }
        let mut unblocked = Unblocked::default();
        unblocked.count =
            cx.group
                .consumers()
                .unblock(id, (!request.all).then_some(request.seq), time::now());
        response::record(&mut out, self.kind, &unblocked);
        Ok((out, true))
    }

    /// Handles the request for consumer `name`, and passes it and its response to `respond`.
    pub(super) fn handle_dead_letter_call(
        self,
        cx: &mut StreamContext,
        name: &str,
        call: DeadLetterCall,
        respond: impl FnOnce(Self, Vec<u8>) + Send + 'static,
    ) {
        let id = cx
            .group
            .consumers()
            .lookup(name)
            .ok_or(errors::CONSUMER_NOT_FOUND);
        let served = id.and_then(|id| {
            cx.serves_consumer(id)
                .then_some(id)
                .ok_or(errors::CLUSTER_NOT_AVAIL)
        });
        match served.and_then(|id| Ok((id, self.change_dead_letters(cx, id, call)?))) {
            Ok((id, (response, true))) => {
                let (reply, committed) = cx.outbox.commits.add();
                cx.group.confirm_changes(id, &reply, &mut cx.outbox);
                tokio::spawn(async move {
                    let response = match timeout(COMMIT_TIMEOUT, committed).await {
                        Ok(Ok(())) => response,
                        _ => self.error_response(&errors::CLUSTER_NOT_AVAIL),
                    };
                    respond(self, response);
                });
            }
            Ok((_, (response, false))) => respond(self, response),
            Err(error) => {
                let response = self.error_response(&error);
                respond(self, response);
            }
        }
    }
}
