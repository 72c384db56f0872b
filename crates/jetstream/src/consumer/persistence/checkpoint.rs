//! Encodes consumers for checkpoints. Decoding never panics on malformed input.

use natterjack_jsapi::consumer::ConsumerConfig;
use natterjack_jsapi::{GoTime, json};
use natterjack_store::MsgStore;

use super::delta::Change;
use crate::clock::Now;
use crate::codec::{put, put_bytes, take, take_bytes, take_text};
use crate::consumer::start::LastPerSubject;
use crate::consumer::{Consumer, Consumers, Created, Owner, State};

/// Precedes the extras of a consumer, where an earlier format has a number of skipped messages.
const EXTRAS: u64 = u64::MAX;

/// One consumer in a checkpoint.
pub(crate) struct CheckpointEntry<'a> {
    pub(crate) id: u32,
    pub(crate) name: &'a str,
    pub(crate) config: &'a ConsumerConfig,
    pub(crate) created: GoTime,
    pub(crate) state: &'a State,
    pub(crate) last_list: &'a LastPerSubject,
    pub(crate) replay_end: u64,
}

impl CheckpointEntry<'_> {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put(out, u64::from(self.id));
        put_bytes(out, self.name.as_bytes());
        put_bytes(out, &json::to_vec(self.config));
        put(out, self.created.0.cast_unsigned());
        put_bytes(out, &encode_state(self.state, self.last_list, self.replay_end));
    }
}

/// Encodes [`Created::state`].
pub(super) fn encode_state(state: &State, last_list: &LastPerSubject, replay_end: u64) -> Vec<u8> {
    let mut out = Vec::new();
    state.encode(&mut out);
    encode_list(last_list, replay_end, &mut out);
    encode_tail(state, &mut out);
    out
}

/// Reads what [`encode_state`] wrote.
pub(crate) fn decode_state(mut bytes: &[u8]) -> (State, LastPerSubject, u64) {
    let mut state = State::decode(&mut bytes).unwrap_or_else(|| State::starting_at(1));
    let (last_list, replay_end) = decode_list(&mut bytes).unwrap_or_default();
    decode_tail(&mut bytes, &mut state);
    (state, last_list, replay_end)
}

/// Appends the optional tail of a consumer's state: its [`Owner`], the number of messages delayed by a NAK, then the
/// stream sequence and the end of the delay of each, then its extras and the messages that it holds back. Empty
/// trailing parts are omitted, so that a state without them keeps its earlier encoding.
pub(crate) fn encode_tail(state: &State, out: &mut Vec<u8>) {
    let delayed: Vec<_> = state.pending.iter().filter(|p| p.delayed_until != 0).collect();
    let extras = state.encode_extras();
    let has_lists = !delayed.is_empty() || !extras.is_empty() || state.held.is_some();
    if state.owner != Owner::default() || has_lists {
        state.owner.encode(out);
    }
    if has_lists {
        put(out, delayed.len() as u64);
        for pending in delayed {
            put(out, pending.sseq);
            put(out, pending.delayed_until);
        }
    }
    if !extras.is_empty() {
        put(out, EXTRAS);
        put_bytes(out, &extras);
    }
    if let Some(held) = &state.held {
        held.encode(out);
    }
}

/// Reads what [`encode_tail`] wrote into `state`.
pub(crate) fn decode_tail(bytes: &mut &[u8], state: &mut State) {
    state.owner = Owner::decode(bytes);
    for _ in 0..take(bytes).unwrap_or(0) {
        let (Some(sseq), Some(until)) = (take(bytes), take(bytes)) else {
            return;
        };
        state.delay(sseq, until);
    }
    if let Some(rest) = bytes.strip_prefix(&EXTRAS.to_le_bytes()) {
        *bytes = rest;
        state.decode_extras(take_bytes(bytes).unwrap_or_default());
    }
    if !bytes.is_empty() {
        state.held = state.new_held().decode(bytes).map(Box::new);
    }
}

/// Reads what [`CheckpointEntry::encode`] wrote.
pub(crate) fn take_created(bytes: &mut &[u8]) -> Option<Created> {
    Some(Created {
        id: u32::try_from(take(bytes)?).ok()?,
        name: take_text(bytes)?,
        config: json::from_slice(take_bytes(bytes)?).ok()?,
        created: GoTime(take(bytes)?.cast_signed()),
        state: take_bytes(bytes)?.to_vec(),
    })
}

/// Splits off what [`Consumers::encode`] wrote, without decoding it.
pub(crate) fn take_encoded<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (all, _next_id) = (*bytes, take(bytes)?);
    for _ in 0..take(bytes)? {
        let _fields = (
            take(bytes)?,
            take_bytes(bytes)?,
            take_bytes(bytes)?,
            take(bytes)?,
            take_bytes(bytes)?,
        );
    }
    all.get(..all.len().checked_sub(bytes.len())?)
}

impl Consumers {
    /// Marks an unlogged consumer as logged, and returns its current state for the log entry.
    pub(crate) fn start_logging(&mut self, id: u32) -> Option<Created> {
        let consumer = self.get_mut(id).filter(|c| c.is_unlogged)?;
        consumer.is_unlogged = false;
        Some(Created {
            id,
            name: consumer.name.clone(),
            config: consumer.config.clone(),
            created: consumer.created,
            state: encode_state(&consumer.state, &consumer.last_list, consumer.replay_end),
        })
    }

    /// Encodes one change that stands for all changes of consumer `id` so far.
    pub(crate) fn replacement(&self, id: u32) -> Option<Vec<u8>> {
        let consumer = self.get(id)?;
        let state = encode_state(&consumer.state, &consumer.last_list, consumer.replay_end);
        let mut out = Vec::new();
        Change::Replace { state: &state }.encode(&mut out);
        Some(out)
    }

    /// Appends all logged consumers for a checkpoint.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.encode_where(out, |consumer| !consumer.is_unlogged);
    }

    pub(crate) fn encode_where(&self, out: &mut Vec<u8>, is_wanted: impl Fn(&Consumer) -> bool) {
        put(out, u64::from(self.next_id.0));
        let wanted = || self.ids().filter_map(|id| self.get(id)).filter(|c| is_wanted(c));
        put(out, wanted().count() as u64);
        for consumer in wanted() {
            let entry = CheckpointEntry {
                id: consumer.id,
                name: &consumer.name,
                config: &consumer.config,
                created: consumer.created,
                state: &consumer.state,
                last_list: &consumer.last_list,
                replay_end: consumer.replay_end,
            };
            entry.encode(out);
        }
    }

    /// Reads what [`Self::encode`] wrote.
    pub fn decode(&mut self, bytes: &mut &[u8], store: &mut dyn MsgStore, now: Now) -> Option<()> {
        self.next_id.0 = u32::try_from(take(bytes)?).ok()?;
        for _ in 0..take(bytes)? {
            let created = take_created(bytes)?;
            self.load(&created, store, now);
        }
        Some(())
    }
}

pub(crate) fn encode_list(list: &LastPerSubject, replay_end: u64, out: &mut Vec<u8>) {
    put(out, replay_end);
    put(out, list.resume);
    put(out, list.seqs.len() as u64);
    for seq in &list.seqs {
        put(out, *seq);
    }
}

pub(super) fn decode_list(bytes: &mut &[u8]) -> Option<(LastPerSubject, u64)> {
    let replay_end = take(bytes)?;
    let mut list = LastPerSubject {
        resume: take(bytes)?,
        ..LastPerSubject::default()
    };
    for _ in 0..take(bytes)? {
        list.seqs.push_back(take(bytes)?);
    }
    Some((list, replay_end))
}
