//! Direct get, which responds with the stored messages themselves instead of JSON.

use natterjack_broker::router::message::no_responders;
use natterjack_jetstream::Effects as _;
use natterjack_jetstream::direct::{self, Answer, Many};
use natterjack_jsapi::consumer::AckPolicy;
use natterjack_jsapi::json;
use natterjack_jsapi::request::MsgGet;
use natterjack_store::Message;

use super::StreamTask;

impl StreamTask {
    /// Rejects a request that requires a higher API level than this server has.
    pub(crate) fn refuse_api_level(&mut self, reply: &[u8]) {
        send_status(self, reply, "412 Required Api Level");
    }

    /// Sends "no responders" for a request on `subject`, if this server leads the stream and `consumer` does not exist.
    /// For an ack, a consumer that expects no acks counts as missing.
    pub(crate) fn send_no_responders(&mut self, subject: &[u8], reply: &[u8], consumer: &str, is_ack: bool) {
        let consumers = self.group.consumers();
        let config = consumers.lookup(consumer).and_then(|id| consumers.config(id));
        let is_handled = config.is_some_and(|config| !is_ack || config.ack_policy != AckPolicy::None);
        if !self.is_follower && !is_handled {
            self.outbox.send(reply, None, &no_responders(subject), &[]);
        }
    }

    /// Handles a direct get. `subject` is the part of the request's subject after the stream's name, and may be empty.
    pub(crate) fn direct_get(&mut self, reply: &[u8], subject: &[u8], body: &[u8]) {
        match lookup(self, subject, body) {
            Ok((Answer::One(message), no_headers)) => send_message(self, reply, &message, None, no_headers),
            Ok((Answer::Many(many), no_headers)) => send_batch(self, reply, &many, no_headers),
            Err(line) => send_status(self, reply, line),
        }
    }
}

fn send_status(task: &mut StreamTask, reply: &[u8], line: &str) {
    let block = format!("NATS/1.0 {line}\r\n\r\n");
    task.outbox.send(reply, None, block.as_bytes(), &[]);
}

fn lookup(task: &mut StreamTask, subject: &[u8], body: &[u8]) -> Result<(Answer, bool), direct::Status> {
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
    let max_bytes = task.outbox.host.options().limits.max_pending_bytes as u64 / 2;
    let found = direct::answer(task.group.store(), &params, max_bytes)?;
    // Responses to a `multi_last` request always have headers.
    Ok((found, params.no_hdr && params.multi_last.is_empty()))
}

fn send_message(
    task: &mut StreamTask,
    reply: &[u8],
    message: &Message,
    batch: Option<(u64, u64)>,
    no_headers: bool,
) {
    let name = task.stream.name.clone();
    let headers = if no_headers {
        Vec::new()
    } else {
        direct::headers(&name, message, batch)
    };
    task.outbox.send(reply, None, &headers, message.payload());
}

fn send_batch(task: &mut StreamTask, reply: &[u8], many: &Many, no_headers: bool) {
    // As in nats-server, each message's header counts the messages that remain.
    let total = many.pending + many.messages.len() as u64;
    let mut remaining = total;
    let mut last = 0;
    for message in &many.messages {
        remaining -= 1;
        send_message(task, reply, message, Some((remaining, last)), no_headers);
        last = message.seq().0;
    }
    let pending = if no_headers { total } else { remaining };
    let end = direct::end_of_batch(many, pending);
    task.outbox.send(reply, None, end.as_bytes(), &[]);
}
