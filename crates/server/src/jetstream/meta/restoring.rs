//! Restores a stream from an archive in clustered mode.
//!
//! The meta leader receives the archive. It creates the stream without subjects, mirror or sources, so that no other
//! message gets in, and sends the content in chunks to the stream's leader. Then it commits the real config. If a step
//! fails, or the stream's leader changes, the stream is deleted. A crash of the meta leader leaves the partly filled
//! stream with its placeholder config.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use natterjack_cluster::assignment::{by_importance, placement};
use natterjack_jetstream::archive;
use natterjack_jetstream::meta::{Assigned, Entry};
use natterjack_jsapi::stream::{ApiErrorJson, StreamConfig};
use natterjack_jsapi::{ApiError, errors, json};
use natterjack_raft::member::ServerId;
use parking_lot::Mutex;
use prost::Message;

use super::super::account::JsAccount;
use super::super::restore::{Filled, fill};
use super::group::MetaGroup;
use super::held::Replica;
use super::requests::{self, Changed};
use crate::clock;
use crate::peers::{Ask, Topic};

/// Timeout for the new stream to have a leader.
const LEADER_MAX: Duration = Duration::from_secs(10);
/// Delay between attempts to reach that leader.
const AGAIN: Duration = Duration::from_millis(20);
/// Bytes of messages after which a chunk is sent.
const PART_BYTES: usize = 4 << 20;

/// An archive entry on the wire.
#[derive(Clone, PartialEq, Eq, Message)]
struct Item {
    #[prost(bytes = "vec", tag = "1")]
    name: Vec<u8>,
    #[prost(int64, tag = "2")]
    ts_ns: i64,
    #[prost(uint64, tag = "3")]
    seq: u64,
    #[prost(bytes = "vec", tag = "4")]
    headers: Vec<u8>,
    #[prost(bytes = "vec", tag = "5")]
    payload: Vec<u8>,
}

/// A chunk of an archive, sent to the stream's leader.
#[derive(Clone, PartialEq, Eq, Message)]
struct Part {
    #[prost(uint64, tag = "1")]
    group: u64,
    /// Messages, or consumers if `is_end` is set.
    #[prost(message, repeated, tag = "2")]
    items: Vec<Item>,
    #[prost(bool, tag = "3")]
    is_end: bool,
    /// With `is_end`: the stream's last sequence.
    #[prost(uint64, tag = "4")]
    last: u64,
}

/// The reply to an [`ArchiveChunk`].
#[derive(Clone, PartialEq, Eq, Message)]
struct Taken {
    /// The API error as JSON; empty on success.
    #[prost(string, tag = "1")]
    error: String,
}

/// The stream being restored, on whichever server leads it.
struct Elsewhere<'a> {
    group: &'a MetaGroup,
    assigned: Arc<Assigned>,
    leader: Mutex<Option<ServerId>>,
}

impl Elsewhere<'_> {
    /// Sends a chunk to the stream's leader. Fails if the leader has changed, since the new one may lack earlier
    /// chunks.
    async fn give(&self, part: Part) -> Result<(), ApiError> {
        let body = Bytes::from(part.encode_to_vec());
        let since = Instant::now();
        loop {
            let known = *self.leader.lock();
            let servers: Vec<ServerId> = match known {
                Some(leader) => vec![leader],
                None => by_importance(self.group, &self.assigned, self.assigned.preferred),
            };
            for server in servers {
                let ask = Ask {
                    topic: Topic::Stream,
                    body: body.clone(),
                };
                let Ok(answer) = self.group.peers.ask(server, ask).await else {
                    continue;
                };
                *self.leader.lock() = Some(server);
                let taken = Taken::decode(answer).map_err(errors::stream_restore)?;
                if taken.error.is_empty() {
                    return Ok(());
                }
                let error: Result<ApiErrorJson, _> = json::from_slice(taken.error.as_bytes());
                return Err(error.map_or(errors::BAD_REQUEST, ApiError::from));
            }
            if known.is_some() || since.elapsed() > LEADER_MAX {
                return Err(errors::stream_restore("the stream has lost its leader"));
            }
            clock::pause(AGAIN).await;
        }
    }
}

impl Filled for Elsewhere<'_> {
    async fn take(&self, messages: Vec<archive::Entry>) -> Result<(), ApiError> {
        let mut items = messages.into_iter().peekable();
        while items.peek().is_some() {
            let (mut some, mut bytes) = (Vec::new(), 0);
            while let Some(entry) = items.next_if(|_| bytes < PART_BYTES) {
                bytes += entry.headers.len() + entry.payload.len();
                some.push(Item {
                    name: entry.name,
                    ts_ns: entry.ts_ns,
                    seq: entry.seq,
                    headers: entry.headers,
                    payload: entry.payload,
                });
            }
            let part = Part {
                group: self.assigned.group,
                items: some,
                ..Part::default()
            };
            self.give(part).await?;
        }
        Ok(())
    }

    async fn end(&self, last: u64, consumers: Vec<(String, Vec<u8>)>) -> Result<(), ApiError> {
        let items = consumers.into_iter().map(|(name, payload)| Item {
            name: name.into_bytes(),
            payload,
            ..Item::default()
        });
        let part = Part {
            group: self.assigned.group,
            items: items.collect(),
            is_end: true,
            last,
        };
        self.give(part).await
    }
}

impl Part {
    async fn put_into(self, replica: &Replica) -> Result<(), ApiError> {
        if self.is_end {
            let consumers = self.items.into_iter();
            let consumers =
                consumers.map(|item| (String::from_utf8_lossy(&item.name).into_owned(), item.payload));
            return replica.stream.end(self.last, consumers.collect()).await;
        }
        let entries = self.items.into_iter().map(|item| archive::Entry {
            name: item.name,
            ts_ns: item.ts_ns,
            seq: item.seq,
            headers: item.headers,
            payload: item.payload,
        });
        replica.stream.take(entries.collect()).await
    }
}

impl MetaGroup {
    /// Registers the handler that stores archive chunks in the streams that this server leads.
    pub(super) fn take_archives(self: &Arc<Self>) {
        let group = Arc::downgrade(self);
        let handler = move |_from, body: Bytes| -> BoxFuture<'static, io::Result<Bytes>> {
            let group = Weak::clone(&group);
            Box::pin(async move {
                let part = Part::decode(body).map_err(io::Error::other)?;
                let group = group.upgrade();
                let led = group.and_then(|group| group.held.get(part.group).filter(Replica::leads));
                let led = led.ok_or_else(|| io::Error::other("this server is not the stream leader"))?;
                let mut error = Vec::new();
                if let Err(why) = part.put_into(&led).await {
                    why.encode(&mut error);
                }
                let error = String::from_utf8_lossy(&error).into_owned();
                Ok(Taken { error }.encode_to_vec().into())
            })
        };
        self.peers.answering(Topic::Stream, Box::new(handler));
    }

    /// Restores a stream from the archive in `path`. Returns the API response.
    ///
    /// # Errors
    /// Why the restore failed. The partly restored stream is deleted.
    pub(crate) async fn restore(
        &self,
        account: &JsAccount,
        config: StreamConfig,
        path: PathBuf,
    ) -> Result<Vec<u8>, ApiError> {
        let members = placement::choose_near(self, None, None, &config).await?;
        let silent = StreamConfig {
            subjects: Vec::new(),
            mirror: None,
            sources: Vec::new(),
            sealed: false,
            ..config.clone()
        };
        let assigned = Assigned::new(&account.account.name, clock::wall(), silent, &members);
        let create = Entry::Create(Box::new(assigned));
        let group = self
            .commit(&create, errors::STREAM_NAME_EXIST_RESTORE_FAILED)
            .await?;
        let done = self.fill_new(account, group, config, path).await;
        if done.is_err() {
            let _gone = self
                .commit(&Entry::Delete { group }, errors::STREAM_NOT_FOUND)
                .await;
        }
        done
    }

    async fn fill_new(
        &self,
        account: &JsAccount,
        number: u64,
        config: StreamConfig,
        path: PathBuf,
    ) -> Result<Vec<u8>, ApiError> {
        let assigned = self.read(|registry| registry.group(number).cloned());
        let assigned = assigned.ok_or(errors::STREAM_NOT_FOUND)?;
        let filled = Elsewhere {
            group: self,
            assigned: Arc::clone(&assigned),
            leader: Mutex::default(),
        };
        fill(&filled, path).await?;
        if account
            .configs()
            .streams()
            .overlaps(&config.subjects, &config.name)
        {
            return Err(errors::STREAM_SUBJECT_OVERLAP);
        }
        let configure = Entry::Configure {
            group: number,
            seen: assigned.version,
            config: Box::new(config),
        };
        let index = self.commit(&configure, errors::CLUSTER_NOT_AVAIL).await?;
        let question = requests::SendInfo {
            account: account.account.name.to_string(),
            reply: String::new(),
            group: number,
            index,
            change: Changed::Existing,
        };
        let leader = *filled.leader.lock();
        let told = match leader {
            Some(leader) => self.ask(leader, &question).await.flatten(),
            None => None,
        };
        told.map(String::into_bytes).ok_or(errors::CLUSTER_NOT_AVAIL)
    }
}
