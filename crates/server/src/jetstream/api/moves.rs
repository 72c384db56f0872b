//! ACCOUNT.STREAM.MOVE and ACCOUNT.STREAM.CANCEL_MOVE. The system account may send them for any stream, other accounts
//! only for their own. Only the meta leader responds.

use std::sync::Arc;

use natterjack_cluster::assignment::moves;
use natterjack_jsapi::request::Move;
use natterjack_jsapi::{ApiError, errors};

use super::Request;
use super::clustered::Later;
use crate::jetstream::account::JsAccount;
use crate::jetstream::meta::{Changed, MetaGroup};

/// A call that moves a stream off a server, or cancels a move.
#[derive(Debug, Clone, Copy)]
pub(super) struct MoveCall<'a> {
    account: &'a str,
    stream: &'a str,
    cancels: bool,
}

impl<'a> MoveCall<'a> {
    /// Parses a subject without the API prefix. Returns `None` for other calls.
    pub(super) fn parse(rest: &'a str) -> Option<Self> {
        let (verb, names) = rest.strip_prefix("ACCOUNT.STREAM.")?.split_once('.')?;
        let (account, stream) = names.split_once('.')?;
        let cancels = verb == "CANCEL_MOVE";
        ((cancels || verb == "MOVE") && !stream.contains('.')).then_some(Self {
            account,
            stream,
            cancels,
        })
    }

    /// The `type` suffix of the response.
    pub(super) const fn response(self) -> &'static str {
        if self.cancels {
            "stream_cancel_move_response"
        } else {
            "stream_update_response"
        }
    }

    /// The change that the stream's leader reports.
    pub(super) const fn change(self) -> Changed {
        if self.cancels {
            Changed::Returned
        } else {
            Changed::Updated
        }
    }

    /// Commits the change to the meta group. Returns the stream's group id.
    ///
    /// # Errors
    /// nats-server's error for why the placement cannot change.
    pub(super) async fn commit(
        self,
        group: &MetaGroup,
        request: &Request,
        strict: bool,
    ) -> Result<u64, ApiError> {
        if self.cancels {
            let assigned = group.stream_to_move(self.account, self.stream)?;
            moves::cancel(group, &assigned).await?;
            return Ok(assigned.group);
        }
        let wanted: Move = request.parse("JSApiMetaServerStreamMoveRequest", strict)?;
        let assigned = group.stream_to_move(self.account, self.stream)?;
        group.take_off(&assigned, &wanted).await?;
        Ok(assigned.group)
    }
}

/// Handles `request` if it moves one of the streams of `account` or cancels such a move.
pub(super) async fn move_own(account: &Arc<JsAccount>, request: &Request) {
    let call = MoveCall::parse(&request.rest).filter(|call| call.account == &*account.account.name);
    let group = account.jetstream.group().filter(|group| group.leads());
    let (Some(call), Some(group)) = (call, group.map(Arc::clone)) else {
        return;
    };
    let later = Later::new(account, &group, request, call.response());
    if !request.has_level {
        return later.refuse(&errors::REQUIRED_API_LEVEL);
    }
    let number = match call.commit(&group, request, account.strict()).await {
        Ok(number) => number,
        Err(error) => return later.refuse(&error),
    };
    let change = call.change();
    tokio::spawn(async move {
        match group.info_after(number, change).await {
            Ok(info) => later.answer(info.as_bytes()),
            Err(error) => later.refuse(&error),
        }
    });
}
