//! `subscribe --backup`: records received messages as a restorable stream backup.

use std::path::Path;

use anyhow::{Context as _, bail};
use natterjack_jsapi::stream::{Storage, StreamConfig};

use natterjack_formats::archive::Entry;
use natterjack_jsapi::GoTime;
use serde_json::{Value, json};

use super::directory::{BackupWriter, stored_size};
use crate::input::values::now;
use crate::messaging::received::Received;
use crate::session::validate_name;
use crate::typed::lenient;

/// Appends received messages to a new backup.
#[derive(Debug)]
pub(crate) struct Recorder {
    target: BackupWriter,
    config: Value,
    storage: Storage,
    source: Value,
    /// Whether the messages come from a stream, whose sequences are then preserved.
    is_from_stream: bool,
    started: GoTime,
    first: u64,
    last: u64,
    count: u64,
    bytes: u64,
}

impl Recorder {
    /// Starts recording messages on `subjects` into `dir`. `stream` is the configuration of the source stream, if any.
    pub(crate) fn new(dir: &Path, subjects: &[String], stream: Option<Value>) -> anyhow::Result<Self> {
        let is_from_stream = stream.is_some();
        let config = match stream {
            Some(config) => config,
            None => {
                let name = dir.file_name().and_then(|name| name.to_str());
                let name = validate_name(name.context("the --backup directory has no name")?)
                    .context("the --backup directory name is used as the stream name")?;
                json!({
                    "name": name, "subjects": subjects, "retention": "limits", "storage": "file", "num_replicas": 1,
                    "max_consumers": -1, "max_msgs": -1, "max_bytes": -1, "max_age": 0, "max_msgs_per_subject": -1, "max_msg_size": -1,
                    "discard": "old",
                })
            }
        };
        let subjects = match subjects {
            [] => config["subjects"].clone(),
            subjects => subjects.into(),
        };
        let started = now();
        let mut source = json!({"subjects": subjects, "started": started.to_string()});
        if is_from_stream {
            source["stream"] = config["name"].clone();
        }
        Ok(Self {
            target: BackupWriter::new(dir)?,
            storage: lenient::<StreamConfig>(&config).storage,
            config,
            source,
            is_from_stream,
            started,
            first: 0,
            last: 0,
            count: 0,
            bytes: 0,
        })
    }

    pub(crate) fn add(&mut self, message: &Received<'_>) -> anyhow::Result<()> {
        let metadata = message.metadata.as_ref();
        let seq = match metadata {
            Some(metadata) if self.is_from_stream => metadata.stream_seq,
            None if self.is_from_stream => bail!("a message on {} has no stream sequence", message.subject),
            _ => self.last + 1,
        };
        // Skip redeliveries.
        if seq <= self.last {
            return Ok(());
        }
        let entry = Entry {
            name: message.subject.as_bytes().to_vec(),
            ts_ns: metadata.map_or_else(now, |metadata| metadata.time).0,
            seq,
            headers: message.header_block.to_vec(),
            payload: message.payload.to_vec(),
        };
        self.target.add(&entry)?;
        if self.count == 0 {
            self.first = seq;
        }
        (self.last, self.count) = (seq, self.count + 1);
        self.bytes += stored_size(self.storage, &entry);
        Ok(())
    }

    /// Completes the backup and returns its message count.
    pub(crate) fn finish(mut self) -> anyhow::Result<u64> {
        self.source["ended"] = now().to_string().into();
        let state = json!({
            "messages": self.count, "bytes": self.bytes, "first_seq": self.first.max(1), "last_seq": self.last, "consumer_count": 0,
        });
        let meta = json!({"config": self.config, "state": state, "source": self.source});
        self.target.finish(&state, self.started.0, &meta)?;
        Ok(self.count)
    }
}
