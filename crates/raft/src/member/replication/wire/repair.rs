//! The messages with which a member fetches damaged entries. The query travels in a
//! [`QueryLogEnd`](super::Call::QueryLogEnd).

use std::io;

use natterjack_store::{DamagedRun, LogIndex};
use prost::Message;

use super::{Entry, body_to_entry, entry_to_body};
use crate::member::{Position, Record};

/// A [`Request`](super::Request) for the end of a log, and for some of its entries.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Query {
    #[prost(bool, tag = "5")]
    asks_for_log_end: bool,
    #[prost(message, repeated, tag = "16")]
    runs: Vec<Run>,
}

/// A [`DamagedRun`].
#[derive(Clone, PartialEq, Eq, Message)]
struct Run {
    #[prost(uint64, tag = "1")]
    first: u64,
    #[prost(uint64, tag = "2")]
    last: u64,
    #[prost(uint64, tag = "3")]
    anchor_term: u64,
    #[prost(uint64, tag = "4")]
    anchor_index: u64,
}

impl Query {
    pub(crate) fn new(runs: &[DamagedRun]) -> Self {
        let run = |run: &DamagedRun| Run {
            first: run.first.0,
            last: run.last.0,
            anchor_term: run.anchor.term,
            anchor_index: run.anchor.index.0,
        };
        Self {
            asks_for_log_end: true,
            runs: runs.iter().map(run).collect(),
        }
    }

    pub(crate) fn runs(&self) -> impl Iterator<Item = DamagedRun> {
        self.runs.iter().map(|run| DamagedRun {
            first: LogIndex(run.first),
            last: LogIndex(run.last),
            anchor: natterjack_store::LogId {
                term: run.anchor_term,
                index: LogIndex(run.anchor_index),
            },
        })
    }
}

/// What a member has of the entries in a [`Query`].
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Supply {
    #[prost(message, repeated, tag = "1")]
    entries: Vec<Entry>,
    /// Whether the member's own log is damaged.
    #[prost(bool, tag = "2")]
    pub(crate) is_damaged: bool,
    /// The index of its last purged entry.
    #[prost(uint64, tag = "3")]
    pub(crate) purged: u64,
}

impl Supply {
    pub(crate) fn push(&mut self, record: &Record) {
        self.entries.push(Entry {
            term: record.at.term,
            index: record.at.index.0,
            ..body_to_entry(&record.body)
        });
    }

    pub(crate) fn take_records(&mut self) -> io::Result<Vec<Record>> {
        let record = |entry: Entry| {
            let at = Position {
                term: entry.term,
                index: LogIndex(entry.index),
            };
            Ok(Record {
                at,
                body: entry_to_body(entry)?,
            })
        };
        self.entries.drain(..).map(record).collect()
    }
}
