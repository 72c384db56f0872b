//! Direct get: looks up the messages for a request and builds the response headers. Does no I/O.

use std::ops::ControlFlow;

use natterjack_jsapi::GoTime;
use natterjack_jsapi::request::MsgGet;
use natterjack_store::{Message, MsgStore, Seq};
use natterjack_subject::{Filter, FilterSet};

use crate::limits::MULTI_LAST_MAX;
use crate::stream::push_header;

/// Status line of an answer without messages.
pub type Status = &'static str;

/// The request combines options that exclude each other.
pub const BAD_REQUEST: Status = "408 Bad Request";
/// The request selects no message.
pub const EMPTY_REQUEST: Status = "408 Empty Request";
/// The request is not valid JSON.
pub const MALFORMED_REQUEST: Status = "408 Malformed Request";
/// No such message.
pub const NOT_FOUND: Status = "404 Message Not Found";
#[doc(hidden)]
pub const DAMAGED: Status = "500 Message Is Damaged";
/// No subject of a `multi_last` request has a message.
pub const NO_RESULTS: Status = "404 No Results";
/// A `multi_last` request matches too many subjects.
pub const TOO_MANY: Status = "413 Too Many Results";

/// The result of a direct get.
#[derive(Debug)]
pub enum Answer {
    /// One message.
    One(Message),
    /// Several messages.
    Many(Many),
}

/// Several messages with the fields of the final status.
#[derive(Debug, Default)]
pub struct Many {
    /// The messages.
    pub messages: Vec<Message>,
    /// Number of matching messages after the last one.
    pub pending: u64,
    /// Last sequence considered, for requests with several subjects.
    pub up_to: Option<Seq>,
}

/// Checks the request.
///
/// # Errors
/// The status to answer.
pub fn check(request: &MsgGet) -> Result<(), Status> {
    let seq = request.seq > 0;
    let (last, next) = (!request.last_by_subj.is_empty(), !request.next_by_subj.is_empty());
    let (time, multi) = (request.start_time.is_some(), !request.multi_last.is_empty());
    let batch = request.batch > 0;
    if !(seq || last || next || time || multi) {
        return Err(EMPTY_REQUEST);
    }
    let batch_or_multi = batch || multi;
    let clash = [
        seq && (last || time),
        time && last,
        last && (next || batch_or_multi),
        next && multi,
        request.up_to_seq > 0 && request.up_to_time.is_some(),
    ];
    if clash.contains(&true) {
        Err(BAD_REQUEST)
    } else {
        Ok(())
    }
}

/// Filter for `subject`: everything if it is empty, `None` if it is invalid.
fn filter_of(subject: &str) -> Option<FilterSet> {
    if subject.is_empty() {
        return Some(FilterSet::all());
    }
    let filter = Filter::parse(subject.as_bytes()).ok()?;
    Some(FilterSet::new(vec![filter]))
}

/// The last message of `subject`, which may be a filter.
pub fn last_of(store: &mut dyn MsgStore, subject: &str) -> Option<Message> {
    let up_to = store.state().last_seq;
    let seq = if natterjack_subject::is_literal(subject.as_bytes()) {
        store.last_for(subject.as_bytes())?
    } else {
        store.last_passing(&filter_of(subject)?, up_to)?
    };
    store.load(seq).ok()
}

/// Sequence at which a request starts.
fn start(store: &dyn MsgStore, request: &MsgGet) -> Seq {
    request
        .start_time
        .map_or_else(|| Seq(request.seq.max(1)), |time| store.seq_at_time(time.0))
}

/// Finds the message for STREAM.MSG.GET.
pub fn find(store: &mut dyn MsgStore, request: &MsgGet) -> Option<Message> {
    if !request.last_by_subj.is_empty() {
        return last_of(store, &request.last_by_subj);
    }
    if request.next_by_subj.is_empty() && request.start_time.is_none() {
        return store.load(Seq(request.seq)).ok();
    }
    let from = start(store, request);
    store.next(&filter_of(&request.next_by_subj)?, from)
}

/// Whether a request for which [`find`] returns nothing names a damaged message. A client must not mistake that for a
/// missing one.
#[doc(hidden)]
pub fn is_damaged(store: &mut dyn MsgStore, request: &MsgGet) -> bool {
    let seq = match request.last_by_subj.as_bytes() {
        [] => Some(Seq(request.seq)),
        subject => store.last_for(subject),
    };
    seq.is_some_and(|seq| matches!(store.load(seq), Err(natterjack_store::LoadError::Lost)))
}

/// Looks up the messages of a request that passed [`check`]; `bytes_max` bounds a batch on the wire, whatever it asks for.
///
/// # Errors
/// The status to answer.
pub fn answer(store: &mut dyn MsgStore, request: &MsgGet, bytes_max: u64) -> Result<Answer, Status> {
    if !request.multi_last.is_empty() {
        return multi_last(store, request, bytes_max).map(Answer::Many);
    }
    if request.batch == 0 {
        let found = find(store, request).map(Answer::One);
        return found.ok_or_else(|| {
            if is_damaged(store, request) {
                DAMAGED
            } else {
                NOT_FOUND
            }
        });
    }
    // A negative number counts as zero, as in nats-server.
    let count = usize::try_from(request.batch).unwrap_or(0);
    let Some(filter) = filter_of(&request.next_by_subj) else {
        let none = Answer::Many(Many::default());
        return if count > 0 { Err(NOT_FOUND) } else { Ok(none) };
    };
    let mut from = start(store, request);
    let mut budget = budget(request, bytes_max);
    let mut messages = Vec::new();
    if count > 0 {
        store.scan(&filter, from, &mut |passing| {
            let message = passing.message();
            from = message.seq().next();
            let is_exhausted = budget.charge(&message);
            messages.push(message);
            if is_exhausted || messages.len() == count {
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        });
    }
    if messages.is_empty() && count > 0 {
        return Err(NOT_FOUND);
    }
    Ok(Answer::Many(Many {
        pending: store.num_pending(&filter, from, false).count,
        messages,
        up_to: None,
    }))
}

/// Upper estimate of the protocol line and headers that an answer adds to a message, bytes.
const OVERHEAD_BYTES: u64 = 512;

/// Remaining byte budget of a batch.
struct Budget {
    /// Rest of the request's `max_bytes`, which counts stored bytes.
    requested: u64,
    /// Rest of the server's limit, which counts bytes on the wire.
    allowed: u64,
}

impl Budget {
    /// Subtracts a message from the budget; returns whether it was the last that fits.
    fn charge(&mut self, message: &Message) -> bool {
        let size = message.subject().len().saturating_add(message.body().len()) as u64;
        self.requested = self.requested.saturating_sub(size);
        self.allowed = self.allowed.saturating_sub(size.saturating_add(OVERHEAD_BYTES));
        self.requested == 0 || self.allowed == 0
    }
}

/// A negative size allows one message, as in nats-server.
fn budget(request: &MsgGet, bytes_max: u64) -> Budget {
    let requested = match u64::try_from(request.max_bytes) {
        Ok(0) => u64::MAX,
        Ok(bytes) => bytes,
        Err(_) => 0,
    };
    Budget {
        requested,
        allowed: bytes_max,
    }
}

fn multi_last(store: &mut dyn MsgStore, request: &MsgGet, bytes_max: u64) -> Result<Many, Status> {
    let state = store.state();
    let up_to = match (request.up_to_seq, request.up_to_time) {
        (0, None) => state.last_seq,
        (0, Some(time)) => store.seq_at_time(time.0).previous(),
        (seq, _) => Seq(seq),
    };
    let parsed = request.multi_last.iter();
    let filters: Vec<_> = parsed.filter_map(|f| Filter::parse(f.as_bytes()).ok()).collect();
    if filters.is_empty() {
        return Err(NO_RESULTS);
    }
    let found = store
        .multi_last(
            &FilterSet::new(filters),
            up_to.min(state.last_seq),
            MULTI_LAST_MAX,
        )
        .map_err(|_| TOO_MANY)?;
    if found.is_empty() {
        return Err(NO_RESULTS);
    }
    let from = Seq(request.seq);
    let wanted: Vec<Seq> = found.into_iter().filter(|s| *s >= from).collect();
    let count = usize::try_from(request.batch)
        .ok()
        .filter(|n| *n > 0)
        .unwrap_or(usize::MAX);
    let mut budget = budget(request, bytes_max);
    let mut messages = Vec::new();
    for seq in wanted.iter().take(count) {
        let message = match store.load(*seq) {
            Ok(message) => message,
            Err(natterjack_store::LoadError::Lost) => return Err(DAMAGED),
            Err(_) => continue,
        };
        let is_exhausted = budget.charge(&message);
        messages.push(message);
        if is_exhausted {
            break;
        }
    }
    Ok(Many {
        pending: wanted.len().saturating_sub(messages.len()) as u64,
        messages,
        up_to: Some(up_to),
    })
}

/// Headers of an answer: the stored ones and the message's position. `batch` adds the number of pending messages and
/// the previous sequence.
#[must_use]
pub fn headers(stream: &str, message: &Message, batch: Option<(u64, u64)>) -> Vec<u8> {
    let own = message.headers();
    let mut block = own
        .strip_suffix(b"\r\n")
        .map_or_else(|| b"NATS/1.0\r\n".to_vec(), <[u8]>::to_vec);
    push_header(&mut block, "Nats-Stream", stream.as_bytes());
    push_header(&mut block, "Nats-Subject", message.subject());
    push_header(
        &mut block,
        "Nats-Sequence",
        message.seq().0.to_string().as_bytes(),
    );
    let time = GoTime(message.ts_ns()).to_string();
    push_header(&mut block, "Nats-Time-Stamp", time.as_bytes());
    if let Some((pending, last)) = batch {
        push_header(&mut block, "Nats-Num-Pending", pending.to_string().as_bytes());
        push_header(&mut block, "Nats-Last-Sequence", last.to_string().as_bytes());
    }
    block.extend_from_slice(b"\r\n");
    block
}

/// Builds the `204 EOB` status that ends a batch.
#[must_use]
pub fn end_of_batch(many: &Many, pending: u64) -> String {
    let last = many.messages.last().map_or(0, |m| m.seq().0);
    let up_to = many
        .up_to
        .map_or_else(String::new, |s| format!("Nats-UpTo-Sequence: {}\r\n", s.0));
    format!("NATS/1.0 204 EOB\r\nNats-Num-Pending: {pending}\r\nNats-Last-Sequence: {last}\r\n{up_to}\r\n")
}
