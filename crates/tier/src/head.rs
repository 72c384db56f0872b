//! The head: the one mutable object of a stream. It names its writer, and has the stream's state at the recovery point.

use std::ops::Range;

use bytes::Bytes;
use natterjack_store::Seq;
use prost::Message as _;

use crate::bucket::{Bucket, BucketError, Version};
use crate::keys::{Keys, Sealer, StreamKey};
use crate::manifest::{Manifest, Writer};
use crate::{Error, names};

const MAGIC: &[u8; 8] = b"NJHEAD01";

/// A head's object. Everything but `content` can be read without the key.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Head {
    #[prost(string, tag = "1")]
    pub account: String,
    #[prost(string, tag = "2")]
    pub stream: String,
    #[prost(message, required, tag = "3")]
    pub writer: Writer,
    /// Random, so that every write changes the object's content and therefore its version.
    #[prost(fixed64, tag = "4")]
    pub nonce: u64,
    /// A deleted stream keeps its head, which fences its last writer.
    #[prost(bool, tag = "5")]
    pub is_deleted: bool,
    #[prost(uint64, tag = "6")]
    pub saved_seq: u64,
    #[prost(int64, tag = "7")]
    pub saved_ns: i64,
    /// The stream's key, wrapped by the tier's.
    #[prost(bytes = "vec", tag = "8")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "9")]
    salt: Vec<u8>,
    /// A sealed [`Content`]; empty until the stream is first saved.
    #[prost(bytes = "bytes", tag = "10")]
    content: Bytes,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Content {
    #[prost(message, required, tag = "1")]
    pub manifest: Manifest,
    #[prost(message, required, tag = "2")]
    pub state: StreamState,
    /// The live messages, as alternating lengths of gaps and runs from sequence 0 on.
    #[prost(uint64, repeated, tag = "3")]
    pub(crate) live: Vec<u64>,
}

/// A stream without its messages, as heads, backups and the log entry that ends a restore have it.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct StreamState {
    /// The configuration, as JSON.
    #[prost(bytes = "vec", tag = "1")]
    pub config: Vec<u8>,
    #[prost(int64, tag = "2")]
    pub created_ns: i64,
    #[prost(uint64, tag = "3")]
    pub last_seq: u64,
    #[prost(int64, tag = "4")]
    pub last_ts_ns: i64,
    #[prost(message, repeated, tag = "5")]
    pub consumers: Vec<SavedConsumer>,
    #[prost(message, repeated, tag = "6")]
    pub sources: Vec<SourcePosition>,
    /// The ids in the duplicate window that a restore cannot read from the messages, oldest first.
    #[prost(message, repeated, tag = "7")]
    pub ids: Vec<MessageId>,
    /// `None` from an earlier version: every stored schedule then counts as active.
    #[prost(message, optional, tag = "8")]
    pub schedules: Option<ActiveSchedules>,
    /// The last message whose TTL header is from before the stream allowed TTLs.
    #[prost(uint64, tag = "9")]
    pub late_ttl_seq: u64,
    #[prost(bool, tag = "10")]
    pub starts_at_one: bool,
    /// The stream's gaps and the identity of a mirror's origin, as in a checkpoint.
    #[prost(string, tag = "11")]
    pub history: String,
    /// Stored messages that the saved consumers have finished, and whose removal was not committed yet: the first and last
    /// sequence of ascending ranges.
    #[prost(uint64, repeated, tag = "12")]
    pub released: Vec<u64>,
    /// Number of live messages that were damaged, and may be in no piece. In the entry that ends a restore from a tier, of
    /// those that were dropped as lost.
    #[prost(uint64, tag = "13")]
    pub damaged: u64,
    /// Whether the stream had messages that were only in its tier.
    #[prost(bool, tag = "14")]
    pub has_offloaded: bool,
    /// When a restore from a tier ended, in its log entry; otherwise 0.
    #[prost(int64, tag = "15")]
    pub restored_ns: i64,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct MessageId {
    #[prost(bytes = "vec", tag = "1")]
    pub id: Vec<u8>,
    #[prost(uint64, tag = "2")]
    pub seq: u64,
    #[prost(int64, tag = "3")]
    pub ts_ns: i64,
}

/// The sequences of the schedules that have not ended, and when each is due.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ActiveSchedules {
    #[prost(uint64, repeated, tag = "1")]
    pub seqs: Vec<u64>,
    #[prost(int64, repeated, tag = "2")]
    pub due_ns: Vec<i64>,
}

impl StreamState {
    /// The part that the last log entry of a restore applies; earlier entries have the rest. With `has_earlier_peers`, it
    /// lacks what those servers would skip although replicas compare it.
    #[must_use]
    pub fn into_entry(self, has_earlier_peers: bool) -> Self {
        let Self {
            config: _,
            created_ns: _,
            last_seq,
            last_ts_ns,
            consumers: _,
            sources,
            ids,
            schedules,
            late_ttl_seq,
            starts_at_one,
            history,
            released: _,
            damaged: _,
            has_offloaded: _,
            restored_ns,
        } = self;
        let common = Self {
            last_seq,
            last_ts_ns,
            sources,
            history,
            restored_ns,
            ..Self::default()
        };
        if has_earlier_peers {
            return common;
        }
        Self {
            ids,
            schedules,
            late_ttl_seq,
            starts_at_one,
            ..common
        }
    }
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SavedConsumer {
    #[prost(string, tag = "1")]
    pub name: String,
    /// Its configuration and state, as in a backup.
    #[prost(bytes = "vec", tag = "2")]
    pub json: Vec<u8>,
}

/// The last message that the stream has copied from one of its sources.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SourcePosition {
    #[prost(string, tag = "1")]
    pub key: String,
    #[prost(uint64, tag = "2")]
    pub seq: u64,
    #[prost(string, tag = "3")]
    pub identity: String,
}

impl Content {
    pub(crate) fn new(manifest: Manifest, state: StreamState, runs: &[Range<Seq>]) -> Self {
        let ends = std::iter::once(0).chain(runs.iter().map(|run| run.end.0));
        let lengths = |(run, before): (&Range<Seq>, u64)| [run.start.0 - before, run.end.0 - run.start.0];
        let live = runs.iter().zip(ends).flat_map(lengths).collect();
        Self {
            manifest,
            state,
            live,
        }
    }

    /// The ascending runs of live messages.
    #[must_use]
    pub fn live_runs(&self) -> Vec<Range<Seq>> {
        let mut end = 0_u64;
        let run = |lengths: &[u64; 2]| {
            let start = end.saturating_add(lengths[0]);
            end = start.saturating_add(lengths[1]);
            Seq(start)..Seq(end)
        };
        self.live.as_chunks().0.iter().map(run).collect()
    }

    /// The runs that a restore brings back: the live messages without the released ones.
    #[must_use]
    pub fn restored_runs(&self) -> Vec<Range<Seq>> {
        let (mut released, mut runs) = (self.state.released.as_chunks().0.iter().peekable(), Vec::new());
        for mut run in self.live_runs() {
            while let Some(&&[first, last]) = released.peek().filter(|range| range[0] < run.end.0) {
                runs.push(run.start..Seq(first));
                run.start = run.start.max(Seq(last.saturating_add(1)));
                if last >= run.end.0 {
                    break;
                }
                released.next();
            }
            runs.push(run);
        }
        runs.retain(|run| !run.is_empty());
        runs
    }
}

impl Head {
    pub(crate) fn new(account: &str, stream: &str) -> Self {
        Self {
            account: account.to_owned(),
            stream: stream.to_owned(),
            ..Self::default()
        }
    }

    /// Whether a restore can begin from it.
    #[must_use]
    pub const fn is_restorable(&self) -> bool {
        !self.is_deleted && !self.content.is_empty()
    }

    pub(crate) fn without_content(mut self) -> Self {
        self.content = Bytes::new();
        self
    }

    pub(crate) fn set_content(&mut self, content: &Content, key: Option<&StreamKey>, salt: [u64; 2]) {
        let manifest = &content.manifest;
        (self.saved_seq, self.saved_ns) = (manifest.saved.seq, manifest.saved.time_ns);
        self.key.clone_from(&manifest.key);
        self.salt = salt.map(u64::to_le_bytes).concat();
        let mut sealed = minlz::s2::encode(&content.encode_to_vec());
        Sealer::new(key, &self.salt).seal(0, &mut sealed, 0);
        self.content = sealed.into();
    }

    /// Decrypts the stream's state.
    ///
    /// # Errors
    /// The key is wrong, or the content is corrupt.
    pub fn content(&self, keys: &Keys) -> Result<Content, Error> {
        let sealer = Sealer::new(keys.unwrap(&self.key)?.as_ref(), &self.salt);
        let packed = sealer.open(0, self.content.to_vec());
        let plain = packed.and_then(|packed| minlz::s2::decode(&packed).ok());
        let content = plain.and_then(|plain| Content::decode(plain.as_slice()).ok());
        let is_ordered = |content: &Content| {
            let pieces = &content.manifest.pieces;
            pieces
                .iter()
                .all(|piece| piece.first <= piece.last && piece.last <= Seq::LIMIT.0)
                && pieces.windows(2).all(|pair| pair[0].last < pair[1].first)
        };
        content.filter(is_ordered).ok_or(Error::CorruptHead)
    }

    #[must_use]
    pub fn to_object(&self) -> Bytes {
        let mut object = [&MAGIC[..], &self.encode_to_vec()].concat();
        Sealer::new(None, MAGIC).seal(0, &mut object, 0);
        object.into()
    }

    /// Decodes a head's object.
    ///
    /// # Errors
    /// It is corrupt, or of a later format.
    pub fn from_object(object: &[u8]) -> Result<Self, Error> {
        let checked = Sealer::new(None, MAGIC).open(0, object.to_vec());
        let head = checked.and_then(|bytes| Self::decode(bytes.strip_prefix(MAGIC)?).ok());
        head.ok_or(Error::CorruptHead)
    }
}

/// Reads the head in `folder`, if there is one.
pub(crate) async fn read(bucket: &impl Bucket, folder: &str) -> Result<Option<(Head, Version)>, Error> {
    match bucket.get(&names::head(folder), None).await {
        Ok((object, version)) => Ok(Some((Head::from_object(&object)?, version))),
        Err(BucketError::NotFound) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// A stream that [`crate::list`] has found.
#[derive(Debug)]
pub struct Found {
    pub folder: String,
    /// Its head, without the content. An error means that it is corrupt or missing.
    pub head: Result<Head, Error>,
}

impl Found {
    #[must_use]
    pub fn id(&self) -> &str {
        self.folder.rsplit('/').next().unwrap_or_default()
    }

    /// Reads the stream's state.
    ///
    /// # Errors
    /// The bucket fails, the key is wrong, or the head is corrupt or gone.
    pub async fn content(&self, bucket: &impl Bucket, keys: &Keys) -> Result<Content, Error> {
        read_restorable(bucket, &self.folder).await?.content(keys)
    }
}

pub(crate) async fn read_restorable(bucket: &impl Bucket, folder: &str) -> Result<Head, Error> {
    let head = read(bucket, folder).await?.map(|(head, _)| head);
    head.filter(Head::is_restorable).ok_or(Error::NoHead)
}
