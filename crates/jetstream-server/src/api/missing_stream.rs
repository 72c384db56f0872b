//! Responses to requests about missing streams. As in nats-server, errors in the request itself take precedence.

use natterjack_jsapi::request::{ConsumerList, MsgDelete, Pause, StreamInfoRequest};
use natterjack_jsapi::response::{self, Page};
use natterjack_jsapi::{ApiCall, ApiError, errors, json};

use super::{Request, consumer, message, stream};

fn check_parses<T: json::GoFields + Default>(
    request: &Request,
    go_type: &'static str,
    strict: bool,
) -> Result<(), ApiError> {
    request.parse::<T>(go_type, strict).map(drop)
}

/// The error for `call` if its stream does not exist; `None` if it gets no response.
pub(super) fn error_for(request: &Request, call: &ApiCall<'_>, strict: bool) -> Option<ApiError> {
    let checked = match call {
        ApiCall::ConsumerReset { .. } => return None,
        ApiCall::StreamInfo { .. } | ApiCall::StreamExplain { .. } => {
            check_parses::<StreamInfoRequest>(request, "JSApiStreamInfoRequest", strict)
        }
        ApiCall::StreamPurge { .. } => stream::parse_purge(request, strict).map(drop),
        ApiCall::StreamMsgGet { .. } => message::parse_msg_get(request, strict).map(drop),
        ApiCall::StreamMsgDelete { .. } => {
            check_parses::<MsgDelete>(request, "JSApiMsgDeleteRequest", strict)
        }
        ApiCall::ConsumerNames { .. } | ApiCall::ConsumerList { .. } => {
            check_parses::<ConsumerList>(request, "JSApiConsumersRequest", strict)
        }
        ApiCall::ConsumerPause { .. } => check_parses::<Pause>(request, "JSApiConsumerPauseRequest", strict),
        ApiCall::ConsumerUnpin { .. } => consumer::parse_unpin(request).map(drop),
        _ => Ok(()),
    };
    Some(checked.err().unwrap_or(errors::STREAM_NOT_FOUND))
}

/// The CONSUMER.LIST response in clustered mode, where nats-server does not report a missing stream.
pub(super) fn empty_consumer_list(kind: &str) -> Vec<u8> {
    let paging = Page {
        total: 0,
        offset: 0,
        limit: consumer::CONSUMERS_MAX,
    };
    let mut out = Vec::new();
    response::gathered(&mut out, kind, &paging, "consumers", &[], &[]);
    out
}
