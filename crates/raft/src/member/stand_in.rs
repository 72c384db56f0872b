//! Answers in place of permanently lost members, so that the remaining ones have a quorum. Only after an operator's
//! rescue or removal: entries that only lost members had are gone then.

use std::io;

use bytes::Bytes;
use prost::Message;

use super::wire::{Call, Here, Reply, Request, Response};

/// Agrees to `request` like a member without a log: grants the vote and accepts all entries.
///
/// # Errors
/// When the request cannot be read.
pub fn agree(request: Bytes) -> io::Result<Bytes> {
    let request = Request::decode(request).map_err(io::Error::other)?;
    let call = request
        .call
        .ok_or_else(|| io::Error::other("a request without content"))?;
    let reply = match call {
        Call::Append(_) => Reply::Whole(true),
        Call::Ask(ask) => Reply::granted(ask),
        Call::Hand(_) => Reply::Handed(false),
        Call::Lacks(_) => Reply::Has(true),
        Call::Where(_) => Reply::Here(Here::new(false, None)),
    };
    Ok(Response { reply: Some(reply) }.encode_to_vec().into())
}

/// Answers `request` if a recovering member asks for the end of a lost member's log, so that it stops waiting for that one.
#[must_use]
pub fn report_lost(request: Bytes) -> Option<Bytes> {
    let Call::Where(_) = Call::from_request(request).ok()? else {
        return None;
    };
    let mut here = Here::default();
    here.is_lost = true;
    let reply = Some(Reply::Here(here));
    Some(Response { reply }.encode_to_vec().into())
}
