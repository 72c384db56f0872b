//! The durable state of a consumer's settings beyond its skipped messages: locks, redriven messages and copies of expired
//! ones. A checkpoint has it as the changes that build it up.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use natterjack_jsapi::consumer::AckPolicy;
use natterjack_ordering::REDRIVEN_MIN;
use natterjack_store::Message;

use super::delta::{self, Change};
use super::state::State;

/// Redriven messages that a consumer takes at a time. It remembers as many finished ones.
pub(crate) const REDRIVEN_MAX: usize = 10_000;

/// A superseded delivery that a worker still holds.
#[derive(Debug, Clone)]
pub(crate) struct Hold {
    pub(crate) worker: u64,
    pub(crate) key: Box<[u8]>,
}

/// A message that the consumer keeps itself, because the stream may have removed the original.
#[derive(Debug, Clone)]
pub(crate) struct Redriven {
    pub(crate) id: u64,
    /// Where its dead letter is, as JSON.
    pub(crate) location: Box<[u8]>,
    pub(crate) message: Message,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Extras {
    /// By consumer sequence.
    pub(crate) holds: BTreeMap<u64, Hold>,
    /// The names of the blocked keys, by the sequence of the original.
    pub(crate) blocks: BTreeMap<u64, Box<[u8]>>,
    /// By the number under which they are skipped or pending, see [`REDRIVEN_MIN`].
    pub(crate) redriven: BTreeMap<u64, Redriven>,
    pub(crate) redriven_bytes: usize,
    pub(crate) finished: VecDeque<u64>,
    pub(crate) copied: BTreeSet<u64>,
    pub(crate) filters: Box<[u8]>,
    pub(crate) domain: Box<[u8]>,
    pub(crate) round: u64,
}

/// The state of a consumer without any.
static EMPTY: std::sync::LazyLock<Extras> = std::sync::LazyLock::new(Extras::default);

impl Extras {
    /// Adds a redriven message, and returns its number.
    fn redrive(&mut self, id: u64, location_len: u64, bytes: &[u8]) -> Option<u64> {
        let (location, record) = bytes.split_at_checked(usize::try_from(location_len).ok()?)?;
        let message = Message::check(Bytes::copy_from_slice(record))?;
        let number = Some(message.seq().0).filter(|number| *number >= REDRIVEN_MIN)?;
        self.redriven_bytes = self.redriven_bytes.saturating_add(message.body().len());
        let location = location.into();
        self.redriven.insert(
            number,
            Redriven {
                id,
                location,
                message,
            },
        );
        Some(number)
    }

    fn finish(&mut self, id: u64) {
        self.finished.push_back(id);
        if self.finished.len() > REDRIVEN_MAX {
            self.finished.pop_front();
        }
    }

    /// Follows a change of the pending and skipped messages.
    pub(super) fn follow(&mut self, change: Change<'_>) {
        match change {
            Change::Ack { sseq } | Change::Removed { sseq } | Change::MaxDeliverReached { sseq, .. } => {
                if let Some(redriven) = self.redriven.remove(&sseq) {
                    self.redriven_bytes = self.redriven_bytes.saturating_sub(redriven.message.body().len());
                    if matches!(change, Change::Ack { .. }) {
                        self.finish(redriven.id);
                    }
                }
                if matches!(change, Change::Removed { .. }) {
                    self.copied.remove(&sseq);
                }
            }
            Change::Purged { first } => self.copied = self.copied.split_off(&first),
            _ => {}
        }
    }

    /// What outlasts a reset of the consumer.
    pub(super) fn after_reset(&mut self) -> Self {
        Self {
            finished: std::mem::take(&mut self.finished),
            domain: std::mem::take(&mut self.domain),
            ..Self::default()
        }
    }
}

impl State {
    pub(crate) fn extras(&self) -> &Extras {
        self.extras.as_deref().unwrap_or_else(|| &EMPTY)
    }

    pub(crate) fn redriven(&self, number: u64) -> Option<&Redriven> {
        self.extras.as_ref()?.redriven.get(&number)
    }

    pub(crate) fn is_redriven(&self, number: u64) -> bool {
        number >= REDRIVEN_MIN && self.redriven(number).is_some()
    }

    /// The stream sequence that clients see for a message.
    pub(crate) fn original(&self, number: u64) -> u64 {
        if self.is_redriven(number) {
            number ^ REDRIVEN_MIN
        } else {
            number
        }
    }

    /// Deliveries of `sseq` that do not count against `max_deliver`.
    pub(crate) fn excused(&self, sseq: u64) -> u64 {
        self.pending.get(sseq).map_or(0, |pending| pending.excused.into())
    }

    /// Applies a change that concerns neither the position nor which messages are pending.
    pub(super) fn apply_extra(&mut self, change: Change<'_>) -> Option<()> {
        match change {
            Change::Sent { sseq, cseq, worker } => {
                let pending = self.pending.get_mut(sseq)?;
                (pending.worker, pending.last_cseq) = (worker, cseq);
                return Some(());
            }
            Change::Excused { sseq, count } => {
                let pending = self.pending.get_mut(sseq)?;
                (pending.worker, pending.excused) = (0, u32::try_from(count).unwrap_or(u32::MAX));
                return Some(());
            }
            _ => {}
        }
        let extras = self.extras.get_or_insert_default();
        match change {
            Change::Hold { cseq, worker, key } => drop(extras.holds.insert(
                cseq,
                Hold {
                    worker,
                    key: key.into(),
                },
            )),
            Change::Release { cseq } => drop(extras.holds.remove(&cseq)),
            Change::Filters { text } => extras.filters = text.into(),
            Change::Domain { name } => extras.domain = name.into(),
            Change::Round { n } => extras.round = n,
            Change::Block { sseq, key } => drop(extras.blocks.insert(sseq, key.into())),
            Change::Unblock { sseq } => drop(extras.blocks.remove(&sseq)),
            Change::Redrive {
                id,
                location_len,
                bytes,
            } => drop(extras.redrive(id, location_len, bytes)),
            Change::Finished { id } => extras.finish(id),
            Change::Copied { sseq } => drop(extras.copied.insert(sseq)),
            _ => {}
        }
        Some(())
    }

    /// Applies a [`Change::Redrive`]: the message waits like a skipped one.
    pub(super) fn apply_redrive(&mut self, policy: AckPolicy, id: u64, location_len: u64, bytes: &[u8]) {
        if let Some(sseq) = self
            .extras
            .get_or_insert_default()
            .redrive(id, location_len, bytes)
        {
            self.apply_held(policy, Change::Skip { sseq });
        }
    }

    /// Encodes the extras and the workers of the pending messages; empty if there are none.
    pub(super) fn encode_extras(&self) -> Vec<u8> {
        let (extras, mut out) = (self.extras(), Vec::new());
        let mut put = |change: Change<'_>| change.encode(&mut out);
        for pending in self.pending.iter() {
            let (sseq, cseq, worker) = (pending.sseq, pending.last_cseq, pending.worker);
            if pending.excused > 0 {
                put(Change::Excused {
                    sseq,
                    count: pending.excused.into(),
                });
            }
            if worker != 0 || cseq != pending.cseq {
                put(Change::Sent { sseq, cseq, worker });
            }
        }
        for (cseq, Hold { worker, key }) in &extras.holds {
            put(Change::Hold {
                cseq: *cseq,
                worker: *worker,
                key,
            });
        }
        for (sseq, key) in &extras.blocks {
            put(Change::Block { sseq: *sseq, key });
        }
        for Redriven {
            id,
            location,
            message,
        } in extras.redriven.values()
        {
            let bytes = &[&location[..], &message.encoded()].concat();
            put(Change::Redrive {
                id: *id,
                location_len: location.len() as u64,
                bytes,
            });
        }
        extras
            .finished
            .iter()
            .for_each(|id| put(Change::Finished { id: *id }));
        extras
            .copied
            .iter()
            .for_each(|sseq| put(Change::Copied { sseq: *sseq }));
        let singles = [
            (
                extras.filters.is_empty(),
                Change::Filters {
                    text: &extras.filters,
                },
            ),
            (extras.domain.is_empty(), Change::Domain { name: &extras.domain }),
            (extras.round == 0, Change::Round { n: extras.round }),
        ];
        for (_, change) in singles.into_iter().filter(|(is_unset, _)| !is_unset) {
            put(change);
        }
        out
    }

    /// Reads what [`Self::encode_extras`] wrote.
    pub(super) fn decode_extras(&mut self, bytes: &[u8]) {
        for change in delta::iterate(bytes) {
            self.apply_extra(change);
        }
    }
}
