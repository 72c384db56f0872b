//! Copies for servers whose logs do not bring everything any more: the state of a group at one moment and, of a stream, the
//! messages up to there. The receiver takes a copy piece by piece; the stream goes on meanwhile.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use natterjack_raft::copy::{PIECE_BYTES, Pinned, read};
use natterjack_store::{Seq, Snapshot};
use parking_lot::Mutex;
use prost::Message;

use super::group::{META, MetaGroup};
use crate::peers::Topic;
use crate::spawn::aside;

/// Copies that are given at a time: each keeps files from being removed.
const COPIES_MAX: usize = 16;
/// Time without a request after which a copy is dropped.
const IDLE_MAX: Duration = Duration::from_secs(30);

/// Asks for a copy, or for a piece of one.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Want {
    /// The copy that the piece is of; 0 begins one.
    #[prost(uint64, tag = "1")]
    pub(super) copy: u64,
    /// To begin: the group.
    #[prost(uint64, tag = "2")]
    pub(super) group: u64,
    /// To begin: the state is as of this entry or a later one.
    #[prost(uint64, tag = "3")]
    pub(super) at_least: u64,
    /// To begin: the last message that is there already.
    #[prost(uint64, tag = "4")]
    pub(super) have: u64,
    /// Where the piece begins: at this byte of the head, or with `of_messages` at this sequence.
    #[prost(uint64, tag = "5")]
    pub(super) from: u64,
    #[prost(bool, tag = "6")]
    pub(super) of_messages: bool,
    /// To begin: no message of it may be damaged.
    #[prost(bool, tag = "7")]
    pub(super) is_whole: bool,
}

/// Begins a copy.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Begun {
    #[prost(uint64, tag = "1")]
    pub(super) copy: u64,
    /// Length of its [`Head`], encoded.
    #[prost(uint64, tag = "2")]
    pub(super) head_bytes: u64,
}

#[derive(Debug)]
struct Copy {
    head: Bytes,
    messages: Option<Snapshot>,
    asked: Mutex<Instant>,
}

/// The copies that others are taking.
#[derive(Debug, Default)]
pub(super) struct Copies {
    open: Mutex<HashMap<u64, Arc<Copy>>>,
}

impl Copies {
    /// Drops copies that no server reads any more.
    pub(super) fn sweep(&self) {
        self.open
            .lock()
            .retain(|_, copy| copy.asked.lock().elapsed() < IDLE_MAX);
    }

    fn open(&self, pinned: Pinned) -> io::Result<Begun> {
        let copy = Copy {
            head: pinned.head.encode_to_vec().into(),
            messages: pinned.messages,
            asked: Mutex::new(Instant::now()),
        };
        let begun = Begun {
            copy: rand::random::<u64>().max(1),
            head_bytes: copy.head.len() as u64,
        };
        let mut open = self.open.lock();
        if open.len() >= COPIES_MAX {
            return Err(io::Error::other(
                "the server gives as many copies as it may already",
            ));
        }
        open.insert(begun.copy, Arc::new(copy));
        Ok(begun)
    }

    fn piece(&self, want: &Want) -> io::Result<Vec<u8>> {
        let copy = self.open.lock().get(&want.copy).cloned();
        let copy = copy.ok_or_else(|| io::Error::other("the copy was dropped"))?;
        *copy.asked.lock() = Instant::now();
        if !want.of_messages {
            let from = usize::try_from(want.from)
                .unwrap_or(usize::MAX)
                .min(copy.head.len());
            let end = copy.head.len().min(from + PIECE_BYTES);
            return Ok(copy.head[from..end].to_vec());
        }
        let snapshot = copy.messages.as_ref();
        let piece = snapshot.map(|snapshot| aside(true, || read(snapshot, Seq(want.from))));
        Ok(piece.unwrap_or_default().encode_to_vec())
    }
}

impl MetaGroup {
    /// Gives copies to other servers for as long as JetStream runs.
    pub(super) fn lend(self: &Arc<Self>) {
        let group = Arc::downgrade(self);
        let handler = move |_from, body: Bytes| -> BoxFuture<'static, io::Result<Bytes>> {
            let group = Weak::clone(&group);
            Box::pin(async move {
                let want = Want::decode(body).map_err(io::Error::other)?;
                let group = group.upgrade();
                let group = group.ok_or_else(|| io::Error::other("JetStream is not running"))?;
                if want.copy != 0 {
                    return Ok(group.copies.piece(&want)?.into());
                }
                let pinned = group.pin(&want).await;
                let pinned = pinned.filter(|pinned| pinned.at.0 >= want.at_least);
                let pinned = pinned.ok_or_else(|| io::Error::other("the server is behind itself"))?;
                Ok(group.copies.open(pinned)?.encode_to_vec().into())
            })
        };
        self.peers.answering(Topic::Copy, Box::new(handler));
    }

    async fn pin(&self, want: &Want) -> Option<Pinned> {
        if want.group == META {
            return self.pin_list();
        }
        let (replica, have, is_whole) = (self.held.get(want.group)?, Seq(want.have), want.is_whole);
        replica.stream.ask(move |task| task.pin(have, is_whole)).await?
    }
}
