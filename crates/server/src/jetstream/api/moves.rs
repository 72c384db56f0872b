//! ACCOUNT.STREAM.MOVE and ACCOUNT.STREAM.CANCEL_MOVE. The system account may send them for any stream, and other accounts
//! for their own. Only the leader of the meta group answers.

use std::sync::Arc;

use natterjack_cluster::assignment::moves;
use natterjack_jsapi::request::Move;
use natterjack_jsapi::{ApiError, errors};

use super::Request;
use super::clustered::Later;
use crate::jetstream::account::JsAccount;
use crate::jetstream::meta::{Changed, MetaGroup};

/// A call that moves a stream off a server, or cancels that.
#[derive(Debug, Clone, Copy)]
pub(super) struct MoveCall<'a> {
    account: &'a str,
    stream: &'a str,
    cancels: bool,
}

impl<'a> MoveCall<'a> {
    /// Reads a subject without the API prefix; `None` for other calls.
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

    /// The `type` suffix of its response.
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

    /// Has the meta group commit the change. Gives the number of the stream's group.
    ///
    /// # Errors
    /// Reason why the stream keeps its servers, in nats-server's words.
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

/// Answers a request if it is about the move of one of the streams of `account`.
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
