//! Direct get, which responds with the stored messages themselves instead of JSON.

use natterjack_jetstream::Effects as _;
use natterjack_jetstream::direct::{self, Answer, Many};
use natterjack_jsapi::json;
use natterjack_jsapi::request::MsgGet;
use natterjack_net::mailbox::ByteReservation;
use natterjack_store::Message;

use super::context::StreamContext;

/// A direct get. `subject` is the part of the request's subject after the stream's name, and may be empty.
pub(crate) struct DirectGet {
    pub(crate) reply: Vec<u8>,
    pub(crate) subject: Vec<u8>,
    pub(crate) body: Vec<u8>,
    pub(crate) is_level_supported: bool,
    /// Counts the request against the inbox until it is answered.
    pub(crate) claim: ByteReservation,
}

impl DirectGet {
    pub(super) fn answer(self, cx: &mut StreamContext) {
        if self.is_level_supported {
            direct_get(cx, &self.reply, &self.subject, &self.body);
        } else {
            refuse_api_level(cx, &self.reply);
        }
        drop(self.claim);
    }
}

/// Rejects a request that requires a higher API level than this server has.
pub(super) fn refuse_api_level(cx: &mut StreamContext, reply: &[u8]) {
    send_status(cx, reply, "412 Required Api Level");
}

fn direct_get(cx: &mut StreamContext, reply: &[u8], subject: &[u8], body: &[u8]) {
    match lookup(cx, subject, body) {
        Ok((Answer::One(message), no_headers)) => send_message(cx, reply, &message, None, no_headers),
        Ok((Answer::Many(many), no_headers)) => send_batch(cx, reply, &many, no_headers),
        Err(line) => send_status(cx, reply, line),
    }
}

fn send_status(cx: &mut StreamContext, reply: &[u8], line: &str) {
    let block = format!("NATS/1.0 {line}\r\n\r\n");
    cx.outbox.send(reply, None, block.as_bytes(), &[]);
}

fn lookup(cx: &mut StreamContext, subject: &[u8], body: &[u8]) -> Result<(Answer, bool), direct::Status> {
    let mut params: MsgGet = if body.is_empty() {
        if subject.is_empty() {
            return Err(direct::EMPTY_REQUEST);
        }
        MsgGet::default()
    } else {
        json::from_whole(body, "JSApiMsgGetRequest").map_err(|_| direct::MALFORMED_REQUEST)?
    };
    if !subject.is_empty() {
        let allowed = MsgGet {
            no_hdr: params.no_hdr,
            max_bytes: params.max_bytes,
            ..MsgGet::default()
        };
        if params != allowed {
            return Err(direct::BAD_REQUEST);
        }
        params.last_by_subj = String::from_utf8_lossy(subject).into_owned();
    }
    direct::check(&params)?;
    // The whole batch is queued at once, and must not turn its reader into a slow consumer.
    let max_bytes = cx.outbox.host.options().limits.max_pending_bytes as u64 / 2;
    cx.group.check_last_get(&params).map_err(|_| direct::DAMAGED)?;
    let found = direct::answer(cx.group.store(), &params, max_bytes)?;
    // Responses to a `multi_last` request always have headers.
    Ok((found, params.no_hdr && params.multi_last.is_empty()))
}

fn send_message(
    cx: &mut StreamContext,
    reply: &[u8],
    message: &Message,
    batch: Option<(u64, u64)>,
    no_headers: bool,
) {
    natterjack_subject::effort::spend_on(message.payload().len());
    let name = cx.stream.name.clone();
    let headers = if no_headers {
        Vec::new()
    } else {
        direct::headers(&name, message, batch)
    };
    cx.outbox.send(reply, None, &headers, message.payload());
}

fn send_batch(cx: &mut StreamContext, reply: &[u8], many: &Many, no_headers: bool) {
    // As in nats-server, each message's header counts the messages that remain.
    let total = many.pending + many.messages.len() as u64;
    let mut remaining = total;
    let mut last = 0;
    for message in &many.messages {
        remaining -= 1;
        send_message(cx, reply, message, Some((remaining, last)), no_headers);
        last = message.seq().0;
    }
    let pending = if no_headers { total } else { remaining };
    let end = direct::end_of_batch(many, pending);
    cx.outbox.send(reply, None, end.as_bytes(), &[]);
}
