//! Responses to requests about missing streams. As in nats-server, errors in the request itself take precedence.

use natterjack_jsapi::request::{ConsumerList, MsgDelete, Pause, StreamInfoRequest};
use natterjack_jsapi::response::{self, Page};
use natterjack_jsapi::{ApiCall, ApiError, errors, json};

use super::calls::{StreamCall, stream_of};
use super::{Request, consumer, message, stream};

fn parsed<T: json::GoFields + Default>(
    request: &Request,
    root: &'static str,
    strict: bool,
) -> Result<(), ApiError> {
    request.parse::<T>(root, strict).map(drop)
}

/// The error for `call` if its stream does not exist; `None` if it gets no response.
pub(super) fn answer(request: &Request, call: &ApiCall<'_>, strict: bool) -> Option<ApiError> {
    if let (Some(stream), Some(StreamCall::CreateConsumer(names))) = (stream_of(call), StreamCall::new(call))
    {
        return Some(consumer::check_without_stream(request, stream, &names, strict));
    }
    let checked = match call {
        ApiCall::ConsumerReset { .. } => return None,
        ApiCall::StreamInfo { .. } => parsed::<StreamInfoRequest>(request, "JSApiStreamInfoRequest", strict),
        ApiCall::StreamPurge { .. } => stream::wanted_purge(request, strict).map(drop),
        ApiCall::StreamMsgGet { .. } => message::wanted_message(request, strict).map(drop),
        ApiCall::StreamMsgDelete { .. } => parsed::<MsgDelete>(request, "JSApiMsgDeleteRequest", strict),
        ApiCall::ConsumerNames { .. } | ApiCall::ConsumerList { .. } => {
            parsed::<ConsumerList>(request, "JSApiConsumersRequest", strict)
        }
        ApiCall::ConsumerPause { .. } => parsed::<Pause>(request, "JSApiConsumerPauseRequest", strict),
        ApiCall::ConsumerUnpin { .. } => consumer::wanted_unpin(request).map(drop),
        _ => Ok(()),
    };
    Some(checked.err().unwrap_or(errors::STREAM_NOT_FOUND))
}

/// The CONSUMER.LIST response in clustered mode, where nats-server does not report a missing stream.
pub(super) fn empty_consumer_list(kind: &str) -> Vec<u8> {
    let at = Page {
        total: 0,
        offset: 0,
        limit: consumer::CONSUMERS_MAX,
    };
    let mut out = Vec::new();
    response::gathered(&mut out, kind, &at, "consumers", &[], &[]);
    out
}
