//! Reads what a clustered nats-server knows through raft: the streams and consumers that exist, and how far each of its
//! replicas has come.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use natterjack_config::options::Options;
use natterjack_formats::archive::s2;
use natterjack_formats::filestore::raft::{self, LogPosition};
use natterjack_jsapi::GoTime;
use natterjack_jsapi::consumer::ConsumerConfig;
use natterjack_jsapi::json::{self, GoFields};
use natterjack_jsapi::stream::StreamConfig;
use serde_json::Value;

use super::{messages, nats_store};

const META_GROUP: &str = "_meta_";
/// Maximum size of a decompressed entry of the meta log, bytes.
const ENTRY_BYTES_MAX: u64 = 16 << 20;

// The operations of the meta log.
const ASSIGN_STREAM: u8 = 0;
const ASSIGN_CONSUMER: u8 = 1;
const REMOVE_STREAM: u8 = 2;
const REMOVE_CONSUMER: u8 = 3;
const ASSIGN_COMPRESSED_CONSUMER: u8 = 9;
const UPDATE_STREAM: u8 = 11;

/// A stream or consumer in the meta state.
#[derive(Debug, Clone, Default)]
pub struct Assigned<C> {
    /// Tells it from an earlier one of the same name.
    pub created: GoTime,
    pub config: C,
    /// The name of its raft group.
    pub group: String,
}

/// A stream in the meta state, with its consumers by name.
#[derive(Debug, Clone, Default)]
pub struct AssignedStream {
    pub stream: Assigned<StreamConfig>,
    pub consumers: BTreeMap<String, Assigned<ConsumerConfig>>,
}

/// The streams of a cluster, by account and name.
pub type Streams = BTreeMap<(String, String), AssignedStream>;

/// The raft state in one server's store.
#[derive(Debug)]
pub struct RaftState {
    folder: PathBuf,
    /// The end of its meta log.
    pub position: LogPosition,
    pub streams: Streams,
    peers: BTreeSet<Vec<u8>>,
}

/// The content of a group's snapshot and log.
#[derive(Debug, Default)]
struct Log {
    position: LogPosition,
    state: Vec<u8>,
    changes: Vec<Vec<u8>>,
}

/// Reads the log of `group`, and keeps its changes only if that is the meta group. `None` if it is missing or has a gap.
fn read_log(folder: &Path, group: &str, options: &Options) -> Option<Log> {
    let folder = folder.join(group);
    let mut log = Log::default();
    for entry in fs::read_dir(folder.join("snapshots"))
        .into_iter()
        .flatten()
        .flatten()
    {
        let file = fs::read(entry.path()).ok()?;
        if let Some((position, state)) =
            raft::read_snapshot(group, &file).filter(|(at, _)| *at > log.position)
        {
            (log.position, log.state) = (position, state.to_vec());
        }
    }
    let read = messages::read_where(
        &folder,
        group,
        &nats_store::keys(options, group),
        |_| true,
        &mut |records| {
            for record in records {
                if record.seq <= log.position.index {
                    continue;
                }
                let parsed = raft::read_record(record.seq, &record.payload);
                let (position, changes) = parsed
                    .filter(|_| record.seq == log.position.index + 1)
                    .ok_or(io::ErrorKind::InvalidData)?;
                log.position = position;
                if group == META_GROUP {
                    log.changes.extend(changes.into_iter().map(<[u8]>::to_vec));
                }
            }
            Ok(())
        },
    );
    (read.ok()?.last_seq <= log.position.index).then_some(log)
}

fn assigned<C: GoFields + Default>(value: &Value, config: &str) -> Option<Assigned<C>> {
    Some(Assigned {
        created: GoTime::parse(value["created"].as_str()?).ok()?,
        config: json::from_slice(value[config].to_string().as_bytes()).ok()?,
        group: value["group"]["name"].as_str()?.to_owned(),
    })
}

/// The account and name of the stream in `value`, which is its assignment or that of one of its consumers.
fn key_of(value: &Value) -> Option<(String, String)> {
    let client = &value["client"];
    // A request that came through an import names the exporting account as the service.
    let account = client["svc"].as_str().or_else(|| client["acc"].as_str())?;
    let stream = value["stream"]
        .as_str()
        .or_else(|| value["stream"]["name"].as_str())?;
    Some((account.to_owned(), stream.to_owned()))
}

fn add_consumer(stream: &mut AssignedStream, value: &Value) -> Option<()> {
    stream
        .consumers
        .insert(value["name"].as_str()?.to_owned(), assigned(value, "consumer")?);
    Some(())
}

fn add_stream<'a>(streams: &'a mut Streams, value: &Value) -> Option<&'a mut AssignedStream> {
    let entry = streams.entry(key_of(value)?).or_default();
    entry.stream = assigned(value, "stream")?;
    Some(entry)
}

fn apply(streams: &mut Streams, change: &[u8]) -> Option<()> {
    let (&operation, data) = change.split_first()?;
    let value: Value = match operation {
        ASSIGN_COMPRESSED_CONSUMER => {
            serde_json::from_reader(s2::Reader::new(data).take(ENTRY_BYTES_MAX)).ok()?
        }
        _ => serde_json::from_slice(data).ok()?,
    };
    match (operation, streams.get_mut(&key_of(&value)?)) {
        (ASSIGN_STREAM, _) | (UPDATE_STREAM, Some(_)) => drop(add_stream(streams, &value)?),
        (REMOVE_STREAM, _) => drop(streams.remove(&key_of(&value)?)),
        (ASSIGN_CONSUMER | ASSIGN_COMPRESSED_CONSUMER, Some(stream)) => add_consumer(stream, &value)?,
        (REMOVE_CONSUMER, Some(stream)) => drop(stream.consumers.remove(value["name"].as_str()?)),
        (UPDATE_STREAM | ASSIGN_CONSUMER | ASSIGN_COMPRESSED_CONSUMER | REMOVE_CONSUMER, None) => {}
        _ => return None,
    }
    Some(())
}

fn replay(log: &Log) -> Option<Streams> {
    let mut streams = Streams::new();
    if !log.state.is_empty() {
        let state: Value = serde_json::from_slice(&raft::unpack_state(&log.state)?).ok()?;
        for value in state.as_array().into_iter().flatten() {
            let stream = add_stream(&mut streams, value)?;
            for consumer in value["Consumers"].as_array().into_iter().flatten() {
                add_consumer(stream, consumer)?;
            }
        }
    }
    log.changes
        .iter()
        .try_for_each(|change| apply(&mut streams, change))?;
    Some(streams)
}

impl RaftState {
    /// Reads the state under `root`; `None` if there is none, or any part of the meta state cannot be read.
    pub fn read(root: &Path, options: &Options) -> Option<Self> {
        let folder = nats_store::raft_folder(root)?;
        let log = read_log(&folder, META_GROUP, options)?;
        let peers = fs::read(folder.join(META_GROUP).join("peers.idx")).ok()?;
        Some(Self {
            position: log.position,
            streams: replay(&log)?,
            peers: raft::read_peers(&peers).map(<[u8]>::to_vec).collect(),
            folder,
        })
    }

    pub fn is_of_same_cluster(&self, other: &Self) -> bool {
        !self.peers.is_disjoint(&other.peers)
    }

    /// The end of this server's log of `group`; `None` if it has none on disk.
    pub fn position_in(&self, group: &str, options: &Options) -> Option<LogPosition> {
        // The name comes from a file, and must not lead out of the folder.
        let is_name = !group.is_empty() && !group.contains(['/', '.']);
        is_name
            .then(|| read_log(&self.folder, group, options))?
            .map(|log| log.position)
    }
}
