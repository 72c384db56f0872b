//! `kv`: key-value commands. A bucket is a stream with one subject per key.

pub(crate) mod bucket;

use std::io::{IsTerminal, Read};
use std::time::Duration;

use anyhow::{Context as _, bail};
use natterjack_changes::Count;
use natterjack_client::{HeaderBlock, Message};
use natterjack_jsapi::GoTime;
use natterjack_jsapi::headers::{EXPECTED_LAST_SUBJECT_SEQ, KV_OPERATION, MARKER_REASON, ROLLUP, TTL};
use serde_json::{Value, json};

use crate::input::values::now;
use crate::jetstream::pull::{self, Pull, parse_metadata};
use crate::jetstream::stored;
use crate::permissions::Violation;
use crate::preview;
use crate::session::{Session, is_api_error, parse_response};
use crate::view::{Cell, Table, human, outln};
use bucket::Kind;

const BATCH: u64 = 500;
const WRONG_SEQUENCE: [u16; 2] = [10071, 10164];
/// Compaction keeps delete markers younger than this many nanoseconds, so that watchers see them.
const MARKER_RETENTION_NS: i64 = 30 * 60 * 1_000_000_000;

/// One revision of a key.
#[derive(Debug, Clone, Default)]
struct Entry {
    key: String,
    value: Vec<u8>,
    revision: u64,
    time: GoTime,
    /// `PUT`, `DELETE` or `PURGE`.
    operation: &'static str,
    pending: u64,
}

pub(crate) fn operation(operation: Option<&str>, reason: Option<&str>) -> &'static str {
    match (operation, reason) {
        (Some("DEL"), _) | (_, Some("Remove")) => "DELETE",
        (Some("PURGE"), _) | (_, Some("MaxAge" | "Purge")) => "PURGE",
        _ => "PUT",
    }
}

/// Runs the command `path`.
pub(crate) async fn run(session: &Session, path: &str) -> anyhow::Result<()> {
    let args = &session.args;
    match path {
        "kv add" => return bucket::add(session, Kind::KeyValue).await,
        "kv edit" => return bucket::edit(session, Kind::KeyValue).await,
        "kv info" | "kv ls" if !args.given("bucket") => return bucket::list(session, Kind::KeyValue).await,
        _ => {}
    }
    let name = args.require("bucket")?;
    let bucket = Bucket {
        session,
        name,
        stream: Kind::KeyValue.stream(name)?,
    };
    let result = match path {
        "kv info" => bucket::print(
            session,
            &bucket::info(session, Kind::KeyValue, name).await?,
            Kind::KeyValue,
        ),
        "kv ls" => bucket.list().await,
        "kv put" => bucket.put(None).await,
        "kv create" => bucket.create().await,
        "kv update" => bucket.put(Some(args.count("revision")?.unwrap_or(0))).await,
        "kv get" => bucket.print().await,
        // An empty key, as from an unset shell variable, must not delete the bucket.
        "kv del" if !args.given("key") => bucket::delete(session, Kind::KeyValue, name).await,
        "kv del" => bucket.remove("DEL").await,
        "kv purge" => bucket.remove("PURGE").await,
        "kv history" => bucket.history().await,
        "kv revert" => bucket.revert().await,
        "kv watch" => bucket.watch().await,
        "kv compact" => bucket.compact().await,
        _ => bail!("{path} is not implemented"),
    };
    result.map_err(|error| bucket::name_if_missing(error, name))
}

/// A bucket that a command works on.
#[derive(Debug)]
struct Bucket<'a> {
    session: &'a Session,
    name: &'a str,
    stream: String,
}

impl Bucket<'_> {
    fn subject(&self, key: &str) -> anyhow::Result<String> {
        let is_valid = |c: char| c.is_ascii_alphanumeric() || "-/_=.".contains(c);
        if key.is_empty() || !key.chars().all(is_valid) || key.starts_with('.') || key.ends_with('.') {
            bail!(
                "{key:?} is not a valid key: use only letters, digits and -/_=. with no leading or trailing dot"
            );
        }
        Ok(format!("$KV.{}.{key}", self.name))
    }

    fn key(&self) -> anyhow::Result<&str> {
        self.session.args.require("key")
    }

    /// Stores a message and returns its revision.
    async fn store(&self, key: &str, headers: &HeaderBlock, value: &[u8]) -> anyhow::Result<u64> {
        let subject = self.subject(key)?;
        let api = self.session.context.api_prefix();
        // Buckets in other domains are written through that domain's API prefix.
        let subject = if api == "$JS.API." {
            subject
        } else {
            format!("{api}{subject}")
        };
        let reply = crate::jetstream::publish::request(self.session, &subject, headers, value).await;
        let reply = match reply {
            Err(error) if error.is::<Violation>() => return Err(error),
            reply => reply.with_context(|| format!("bucket {:?} did not respond", self.name))?,
        };
        Ok(parse_response(reply.payload())?["seq"].as_u64().unwrap_or(0))
    }

    fn reads_stdin(&self) -> bool {
        !self.session.args.given("value") && !std::io::stdin().is_terminal()
    }

    /// The value from the command line or standard input.
    fn value(&self) -> anyhow::Result<Vec<u8>> {
        if !self.reads_stdin() {
            return Ok(self.session.args.string("value").into_bytes());
        }
        let mut value = Vec::new();
        std::io::stdin().read_to_end(&mut value)?;
        Ok(value)
    }

    async fn put(&self, revision: Option<u64>) -> anyhow::Result<()> {
        let value = self.value()?;
        let mut headers = HeaderBlock::new();
        if let Some(revision) = revision {
            headers.push(EXPECTED_LAST_SUBJECT_SEQ, &revision.to_string())?;
        }
        self.store(self.key()?, &headers, &value).await?;
        self.print_stored(&value).await
    }

    async fn create(&self) -> anyhow::Result<()> {
        let (key, value) = (self.key()?, self.value()?);
        let ttl = self.session.args.duration("ttl")?;
        let headers = |revision: u64| -> anyhow::Result<HeaderBlock> {
            let mut headers = HeaderBlock::new().with(EXPECTED_LAST_SUBJECT_SEQ, &revision.to_string())?;
            if let Some(ttl) = ttl {
                headers.push(TTL, &ttl.to_string())?;
            }
            Ok(headers)
        };
        let first = self.store(key, &headers(0)?, &value).await;
        if let Err(error) = first {
            if !WRONG_SEQUENCE.iter().any(|code| is_api_error(&error, *code)) {
                return Err(error);
            }
            // A key that was deleted may be created again.
            match self.get(json!({"last_by_subj": self.subject(key)?})).await? {
                Some(entry) if entry.operation != "PUT" => {
                    self.store(key, &headers(entry.revision)?, &value).await?;
                }
                _ => bail!("key {key:?} already exists"),
            }
        }
        self.print_stored(&value).await
    }

    /// Prints a stored value, unless it came from standard input: scripts pass secrets that way.
    async fn print_stored(&self, value: &[u8]) -> anyhow::Result<()> {
        if self.session.out.json {
            let mut entry = self.entry_json(&self.current(self.key()?, None).await?);
            if let Some(fields) = entry.as_object_mut().filter(|_| self.reads_stdin()) {
                fields.shift_remove("value");
            }
            return self.session.out.json(&entry);
        }
        if self.reads_stdin() {
            return Ok(());
        }
        self.session.out.payload(value)?;
        Ok(outln!(self.session, "")?)
    }

    /// Fetches the entry that `request` selects.
    async fn get(&self, request: Value) -> anyhow::Result<Option<Entry>> {
        let message = stored::get(self.session, &self.stream, &request).await?;
        Ok(message.map(|message| Entry {
            key: self.key_of(&message.subject),
            revision: message.seq,
            time: message.time,
            operation: operation(message.header(KV_OPERATION), message.header(MARKER_REASON)),
            value: message.payload,
            pending: 0,
        }))
    }

    fn key_of(&self, subject: &str) -> String {
        subject
            .strip_prefix(&format!("$KV.{}.", self.name))
            .unwrap_or(subject)
            .to_owned()
    }

    fn entry(&self, message: &Message) -> Entry {
        let metadata = parse_metadata(message).unwrap_or_default();
        Entry {
            key: self.key_of(&message.subject()),
            value: message.payload().to_vec(),
            revision: metadata.stream_seq,
            time: metadata.time,
            operation: operation(message.header(KV_OPERATION), message.header(MARKER_REASON)),
            pending: metadata.pending,
        }
    }

    /// The entry of `key` at `revision`, or its latest entry. Fails for a delete marker.
    async fn current(&self, key: &str, revision: Option<u64>) -> anyhow::Result<Entry> {
        let subject = self.subject(key)?;
        let request = revision.map_or_else(|| json!({"last_by_subj": subject}), |seq| json!({"seq": seq}));
        match self.get(request).await? {
            Some(entry) if entry.key == key && entry.operation == "PUT" => Ok(entry),
            _ => bail!("key not found"),
        }
    }

    fn entry_json(&self, entry: &Entry) -> Value {
        json!({
            "bucket": self.name, "key": entry.key, "revision": entry.revision,
            "created": entry.time.to_string(), "value": human::payload(&entry.value),
        })
    }

    async fn print(&self) -> anyhow::Result<()> {
        let args = &self.session.args;
        let entry = self.current(self.key()?, args.count("revision")?).await?;
        if args.is_on("raw") {
            return Ok(self.session.out.raw(&entry.value)?);
        }
        if self.session.out.json {
            return self.session.out.json(&self.entry_json(&entry));
        }
        let (key, revision, time) = (&entry.key, entry.revision, human::time(entry.time));
        outln!(
            self.session,
            "{} > {key} revision: {revision} created @ {time}\n",
            self.name
        )?;
        self.session.out.payload(&entry.value)?;
        Ok(outln!(self.session, "\n")?)
    }

    async fn remove(&self, operation: &str) -> anyhow::Result<()> {
        let key = self.key()?;
        let (what, request) = (
            format!("delete key {key} of bucket {}", self.name),
            json!({"filter": self.subject(key)?}),
        );
        if operation == "PURGE" {
            let lookup = preview::purge(self.session, &self.stream, &request);
            preview::confirm_lookup(self.session, &what, lookup).await?;
        } else {
            let effect =
                "deletes the key's value, if it has one, which remains only if the bucket keeps a history";
            preview::confirm(self.session, &what, effect)?;
        }
        let mut headers = HeaderBlock::new().with(KV_OPERATION, operation)?;
        if operation == "PURGE" {
            headers.push(ROLLUP, "sub")?;
        }
        if let Some(ttl) = self.session.args.duration("ttl")? {
            headers.push(TTL, &ttl.to_string())?;
        }
        self.store(key, &headers, b"").await?;
        Ok(())
    }

    /// Reads the entries of the keys that match `filter`, oldest first.
    async fn read(&self, filter: &str, mut config: Value) -> anyhow::Result<Vec<Entry>> {
        config["filter_subject"] = format!("$KV.{}.{filter}", self.name).into();
        let (consumer, mut pending) = pull::create_ephemeral(self.session, &self.stream, config).await?;
        let mut pull = Pull::new(self.session, &self.stream, &consumer).await?;
        let mut entries = Vec::new();
        while pending > 0 {
            pull.request(BATCH, None).await?;
            let before = entries.len();
            while let Some(message) = pull.next().await? {
                entries.push(self.entry(&message));
            }
            pending = if entries.len() == before {
                0
            } else {
                entries.last().map_or(0, |entry| entry.pending)
            };
        }
        pull::delete_ephemeral(self.session, &self.stream, &consumer).await;
        Ok(entries)
    }

    async fn history(&self) -> anyhow::Result<()> {
        let key = self.key()?;
        let entries = self.read(key, json!({"deliver_policy": "all"})).await?;
        if entries.is_empty() {
            bail!("key not found");
        }
        let headers = ["Key", "Revision", "Op", "Created", "Length", "Value"];
        let mut table = Table::new(format!("History for {} > {key}", self.name), &headers);
        for entry in &entries {
            table.row([
                Cell::from(&entry.key),
                Cell::from(entry.revision),
                Cell::from(entry.operation),
                Cell::time(entry.time),
                Cell::from(entry.value.len()),
                Cell::from(human::payload(&entry.value)),
            ]);
        }
        self.session.out.table(&table)
    }

    async fn revert(&self) -> anyhow::Result<()> {
        let (key, revision) = (self.key()?, self.session.args.count("revision")?);
        let old = self.current(key, revision).await?;
        let what = format!("set key {key} to its value at revision {}", old.revision);
        preview::confirm(self.session, &what, "replaces 1 value")?;
        self.store(key, &HeaderBlock::new(), &old.value).await?;
        self.history().await
    }

    async fn list(&self) -> anyhow::Result<()> {
        let args = &self.session.args;
        bucket::info(self.session, Kind::KeyValue, self.name).await?;
        let shows_values = args.is_on("verbose") && args.is_on("display-value");
        let config = json!({"deliver_policy": "last_per_subject", "headers_only": !shows_values});
        let mut entries = self.read(args.non_empty("key").unwrap_or(">"), config).await?;
        entries.retain(|entry| entry.operation == "PUT");
        if !args.is_on("verbose") {
            if self.session.out.json {
                return self
                    .session
                    .out
                    .json(&entries.into_iter().map(|entry| entry.key).collect());
            }
            if entries.is_empty() {
                outln!(self.session, "No keys found in bucket")?;
            }
            for entry in entries {
                outln!(self.session, "{}", entry.key)?;
            }
            return Ok(());
        }
        let mut headers = vec!["Key", "Created", "Revision"];
        headers.extend(shows_values.then_some("Value"));
        let mut table = Table::new(format!("Contents for bucket '{}'", self.name), &headers);
        for entry in &entries {
            let value = shows_values.then(|| Cell::from(human::payload(&entry.value)));
            let cells = [
                Cell::from(&entry.key),
                Cell::time(entry.time),
                Cell::from(entry.revision),
            ];
            table.row(cells.into_iter().chain(value));
        }
        self.session.out.table(&table)
    }

    async fn watch(&self) -> anyhow::Result<()> {
        let args = &self.session.args;
        let mut config = match args.count("revision")? {
            Some(revision) => json!({"deliver_policy": "by_start_sequence", "opt_start_seq": revision}),
            None if args.is_on("history") => json!({"deliver_policy": "all"}),
            None if args.is_on("updates") => json!({"deliver_policy": "new"}),
            None => json!({"deliver_policy": "last_per_subject"}),
        };
        config["filter_subject"] =
            format!("$KV.{}.{}", self.name, args.non_empty("key").unwrap_or(">")).into();
        bucket::info(self.session, Kind::KeyValue, self.name).await?;
        let (consumer, _) = pull::create_ephemeral(self.session, &self.stream, config).await?;
        let mut pull = Pull::new(self.session, &self.stream, &consumer).await?;
        loop {
            pull.request(BATCH, Some(Duration::from_secs(30))).await?;
            while let Some(message) = pull.next().await? {
                let entry = self.entry(&message);
                let (time, key, name) = (human::time(entry.time), &entry.key, self.name);
                match entry.operation {
                    "PUT" => self.session.out.line(format_args!(
                        "[{time}] PUT {name} > {key}: {}",
                        human::payload(&entry.value)
                    ))?,
                    _ if args.switch("deletes") == Some(false) => {}
                    "DEL" => outln!(self.session, "[{time}] DELETE {name} > {key}")?,
                    other => outln!(self.session, "[{time}] {other} {name} > {key}")?,
                }
                self.session.out.flush()?;
            }
        }
    }

    async fn compact(&self) -> anyhow::Result<()> {
        let config = json!({"deliver_policy": "last_per_subject", "headers_only": true});
        let mut deleted = self.read(">", config).await?;
        deleted.retain(|entry| entry.operation != "PUT");
        let started = now();
        let keeps_marker = |entry: &Entry| started.0 - entry.time.0 < MARKER_RETENTION_NS;
        let lookup = async {
            let counts = crate::stream::messages::subject_counts(self.session, &self.stream, ">").await?;
            let purged = |entry: &Entry| {
                let stored = counts
                    .get(&format!("$KV.{}.{}", self.name, entry.key))?
                    .as_u64()?;
                Some(stored.saturating_sub(keeps_marker(entry).into()))
            };
            let count = Count::Exactly(deleted.iter().filter_map(purged).sum());
            Ok(format!(
                "deletes {count} of {}",
                human::plural(deleted.len(), "deleted key")
            ))
        };
        let what = format!("purge the deleted keys of bucket {}", self.name);
        preview::confirm_lookup(self.session, &what, lookup).await?;
        for entry in &deleted {
            // The key may have been written again while the question was open.
            let end = entry.revision.saturating_add((!keeps_marker(entry)).into());
            let request = json!({"filter": self.subject(&entry.key)?, "seq": end});
            if end > 1 {
                self.session
                    .api(&format!("STREAM.PURGE.{}", self.stream), &request)
                    .await?;
            }
        }
        Ok(())
    }
}
