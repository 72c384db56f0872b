//! ACCOUNT.STREAM.MOVE and ACCOUNT.STREAM.CANCEL_MOVE. The system account may send them for any stream, other accounts
//! only for their own. Only the meta leader responds.

use std::sync::Arc;

use natterjack_cluster::assignment::moves;
use natterjack_jsapi::request::Move;
use natterjack_jsapi::{ApiError, errors};

use super::clustered::PendingResponse;
use crate::account::JsAccount;
use crate::api::Request;
use crate::meta::StreamChange;
use crate::reconcile::node::ClusterNode;

/// A call that moves a stream off a server, or cancels a move.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MoveCall<'a> {
    account: &'a str,
    stream: &'a str,
    is_cancel: bool,
}

impl<'a> MoveCall<'a> {
    /// Parses a subject without the API prefix. Returns `None` for other calls.
    pub(super) fn parse(suffix: &'a str) -> Option<Self> {
        let (verb, names) = suffix.strip_prefix("ACCOUNT.STREAM.")?.split_once('.')?;
        let (account, stream) = names.split_once('.')?;
        let is_cancel = verb == "CANCEL_MOVE";
        ((is_cancel || verb == "MOVE") && !stream.contains('.')).then_some(Self {
            account,
            stream,
            is_cancel,
        })
    }

    /// The `type` suffix of the response.
    pub(super) const fn response(self) -> &'static str {
        if self.is_cancel {
            "stream_cancel_move_response"
        } else {
            "stream_update_response"
        }
    }

    /// The change that the stream's leader reports.
    pub(super) const fn change(self) -> StreamChange {
        if self.is_cancel {
            StreamChange::MoveCancelled
        } else {
            StreamChange::Updated
        }
    }

    /// Commits the change to the meta group. Returns the stream's group id.
    ///
    /// # Errors
    /// nats-server's error for why the placement cannot change.
    pub(super) async fn commit(
        self,
        node: &ClusterNode,
        request: &Request,
        strict: bool,
    ) -> Result<u64, ApiError> {
        if self.is_cancel {
            let assigned = node.assignments().stream_to_move(self.account, self.stream)?;
            moves::cancel(node, &assigned).await?;
            return Ok(assigned.group);
        }
        let params: Move = request.parse("JSApiMetaServerStreamMoveRequest", strict)?;
        let assigned = node.assignments().stream_to_move(self.account, self.stream)?;
        node.assignments().move_off_server(&assigned, &params).await?;
        Ok(assigned.group)
    }
}

/// Handles `request` if it moves one of the streams of `account` or cancels such a move.
pub(crate) async fn handle_account_move(account: &Arc<JsAccount>, request: &Request) {
    let call = MoveCall::parse(&request.suffix).filter(|call| call.account == &*account.account.name);
    let node = account
        .jetstream
        .cluster_node()
        .filter(|node| node.meta.is_leader());
    let (Some(call), Some(node)) = (call, node.map(Arc::clone)) else {
        return;
    };
    let pending = PendingResponse::new(account, &node, request, call.response());
    if !request.is_level_supported {
        return pending.respond_error(&errors::REQUIRED_API_LEVEL);
    }
    let group_id = match call.commit(&node, request, account.is_strict()).await {
        Ok(group_id) => group_id,
        Err(error) => return pending.respond_error(&error),
    };
    let change = call.change();
    tokio::spawn(async move {
        match node.assignments().info_after_change(group_id, change).await {
            Ok(info) => pending.respond(info.as_bytes()),
            Err(error) => pending.respond_error(&error),
        }
    });
}
