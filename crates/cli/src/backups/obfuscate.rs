//! Obfuscates backups for sharing: replaces names with keyed hashes, and keeps a key file that maps the hashes back.
//! Both are compatible with the official `nats` CLI.
//!
//! Only the fields that are listed here are copied, so that a new one cannot carry real data into the copy.

use crate::files;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use data_encoding::BASE32HEX_NOPAD;
use natterjack_files::private;
use natterjack_formats::archive::{CONSUMERS, Entry};
use natterjack_jsapi::headers as known;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::directory::headers;

const VERSION: u64 = 1;
const SECRET_BYTES: usize = 32;
/// Minimum hash length. Longer names get a hash of their own length.
const HASH_CHARS_MIN: usize = 16;
const BLOCK_BYTES: usize = 64;
/// Stream name prefixes that are preserved, because tools recognize buckets by them.
const PREFIXES: [&str; 2] = ["KV_", "OBJ_"];
/// Headers whose values are preserved: the server has checked that they are numbers, times or keywords.
const PRESERVED_HEADERS: [&str; 7] = [
    known::TTL,
    known::ROLLUP,
    known::EXPECTED_LAST_SUBJECT_SEQ,
    known::SCHEDULE,
    known::SCHEDULE_TTL,
    known::SCHEDULE_TIME_ZONE,
    known::SCHEDULE_ROLLUP,
];
/// Headers that any publisher can set to any value. Only [`MARKERS`] are preserved.
const MARKER_HEADERS: [&str; 2] = [known::KV_OPERATION, known::MARKER_REASON];
const MARKERS: [&str; 6] = ["PUT", "DEL", "PURGE", "MaxAge", "Purge", "Remove"];
/// Headers whose names are preserved, and whose values are hashed. Of all others, the name is hashed too.
const NAMED_HEADERS: [&str; 9] = [
    known::MSG_ID,
    known::EXPECTED_STREAM,
    known::EXPECTED_LAST_MSG_ID,
    known::STREAM_SOURCE,
    known::BATCH_ID,
    known::BATCH_SEQ,
    known::BATCH_COMMIT,
    known::SCHEDULER,
    known::SCHEDULE_NEXT,
];
/// Headers whose values are subjects.
const SUBJECT_HEADERS: [&str; 3] = [
    known::EXPECTED_LAST_SUBJECT_SEQ_SUBJECT,
    known::SCHEDULE_TARGET,
    known::SCHEDULE_SOURCE,
];

/// The fields of a stream's configuration that are numbers, switches, times or keywords.
const STREAM_SETTINGS: &str = "retention max_consumers max_msgs max_bytes max_age max_msgs_per_subject max_msg_size discard \
    storage num_replicas no_ack duplicate_window compression first_seq allow_direct mirror_direct discard_new_per_subject \
    sealed deny_delete deny_purge allow_rollup_hdrs allow_msg_ttl subject_delete_marker_ttl allow_msg_counter allow_atomic \
    allow_msg_schedules persist_mode allow_batched";
/// The same for a consumer.
const CONSUMER_SETTINGS: &str = "deliver_policy opt_start_seq opt_start_time ack_policy ack_wait max_deliver backoff \
    replay_policy rate_limit_bps sample_freq max_waiting max_ack_pending flow_control headers_only max_batch max_expires \
    max_bytes idle_heartbeat inactive_threshold num_replicas mem_storage direct sourcing pause_until priority_policy \
    priority_timeout";
/// The fields of a consumer's state that nats-server has too. They hold only sequences, counts and times.
const CONSUMER_STATE: &str = "delivered ack_floor pending redelivered";
const ZERO_COUNTER: &[u8] = br#"{"val":"0"}"#;

/// Hashes names with a secret key, and remembers the name behind each hash.
pub(super) struct Obfuscator {
    secret: [u8; SECRET_BYTES],
    by_hash: BTreeMap<String, String>,
}

/// HMAC-SHA256 of the concatenated `parts`.
fn hmac_sha256(secret: &[u8; SECRET_BYTES], parts: &[&[u8]]) -> [u8; 32] {
    let pad = |with: u8| {
        let mut block = [with; BLOCK_BYTES];
        block.iter_mut().zip(secret).for_each(|(byte, key)| *byte ^= key);
        block
    };
    let mut inner = Sha256::new().chain_update(pad(0x36));
    parts.iter().for_each(|part| inner.update(part));
    let outer = Sha256::new()
        .chain_update(pad(0x5c))
        .chain_update(inner.finalize());
    outer.finalize().into()
}

impl Obfuscator {
    /// Creates an obfuscator with a random key.
    pub(super) fn new() -> Self {
        Self {
            secret: rand::random(),
            by_hash: BTreeMap::new(),
        }
    }

    /// Loads and verifies the key file of an earlier copy.
    pub(super) fn load(file: &Path) -> anyhow::Result<Self> {
        let shown = || file.display().to_string();
        let text = files::read_text(file)?;
        let value: Value = serde_json::from_str(&text).with_context(shown)?;
        if value["version"] != VERSION {
            bail!("{}: version {} is not supported", shown(), value["version"]);
        }
        let secret = STANDARD.decode(value["secret"].as_str().unwrap_or_default());
        let secret = secret.ok().and_then(|secret| secret.try_into().ok());
        let mut names = Self {
            secret: secret.with_context(|| format!("{}: the secret is invalid", shown()))?,
            by_hash: BTreeMap::new(),
        };
        for (hash, name) in value["map"].as_object().into_iter().flatten() {
            let name = name.as_str().unwrap_or_default();
            if names.token(name) != *hash {
                bail!("{}: {hash:?} is not the hash of its name", shown());
            }
        }
        Ok(names)
    }

    /// Path of the key file for the copy in `dir`.
    pub(super) fn key_file(dir: &Path) -> PathBuf {
        let mut name = dir.components().collect::<PathBuf>().into_os_string();
        name.push(".keys.json");
        name.into()
    }

    /// Writes the key file for the copy in `dir`. An existing file is overwritten only if it is `loaded_from`.
    pub(super) fn save(&self, dir: &Path, loaded_from: Option<&str>) -> anyhow::Result<()> {
        let file = Self::key_file(dir);
        let is_same = loaded_from.is_some_and(|loaded_from| {
            std::path::absolute(loaded_from).ok() == std::path::absolute(&file).ok()
        });
        let out = if is_same {
            private::create(&file)
        } else {
            private::create_new(&file)
        };
        let out = out.with_context(|| file.display().to_string())?;
        let all = json!({"version": VERSION, "secret": STANDARD.encode(self.secret), "map": self.by_hash});
        Ok(serde_json::to_writer_pretty(out, &all)?)
    }

    /// Hashes one token, and records the mapping.
    fn token(&mut self, name: &str) -> String {
        if name.is_empty() {
            return String::new();
        }
        let chars = HASH_CHARS_MIN.max(name.len());
        let mut bytes = hmac_sha256(&self.secret, &[name.as_bytes()]).to_vec();
        let mut count = 1u32;
        while bytes.len() * 8 / 5 < chars {
            let last = &bytes[bytes.len() - 32..];
            let next = hmac_sha256(&self.secret, &[last, name.as_bytes(), &count.to_be_bytes()]);
            bytes.extend_from_slice(&next);
            count += 1;
        }
        bytes.truncate((chars * 5).div_ceil(8));
        let mut hash = BASE32HEX_NOPAD.encode(&bytes).to_lowercase();
        hash.truncate(chars);
        self.by_hash.insert(hash.clone(), name.to_owned());
        hash
    }

    /// Hashes a subject token by token. Wildcards, `$KV` and `$O` are preserved.
    fn subject(&mut self, subject: &str) -> String {
        let tokens = subject.split('.').map(|token| match token {
            "*" | ">" | "$KV" | "$O" => token.to_owned(),
            token => self.token(token),
        });
        tokens.collect::<Vec<_>>().join(".")
    }

    /// Like `subject`, but also preserves mapping functions and references such as `$1`.
    fn destination(&mut self, subject: &str) -> String {
        let tokens = subject.split('.').map(|token| {
            let is_reference = token.strip_prefix('$').is_some_and(|n| n.parse::<u8>().is_ok());
            if is_reference || token.starts_with("{{") && token.ends_with("}}") {
                token.to_owned()
            } else {
                self.subject(token)
            }
        });
        tokens.collect::<Vec<_>>().join(".")
    }

    fn stream(&mut self, name: &str) -> String {
        let prefix = PREFIXES.into_iter().find(|prefix| name.starts_with(prefix));
        let prefix = prefix.unwrap_or_default();
        format!("{prefix}{}", self.token(&name[prefix.len()..]))
    }

    /// Copies the strings, or arrays of strings, at `keys` as their hashes.
    fn hash(&mut self, from: &Value, to: &mut Value, keys: &str, hash: fn(&mut Self, &str) -> String) {
        for key in keys.split(' ') {
            match &from[key] {
                Value::String(text) => to[key] = hash(self, text).into(),
                Value::Array(all) => {
                    to[key] = all
                        .iter()
                        .filter_map(Value::as_str)
                        .map(|text| hash(self, text))
                        .collect()
                }
                _ => {}
            }
        }
    }

    /// Copies the objects, or arrays of objects, at `keys` with `copy`.
    fn nested(&mut self, from: &Value, to: &mut Value, keys: &str, copy: fn(&mut Self, &Value) -> Value) {
        for key in keys.split(' ') {
            match &from[key] {
                object @ Value::Object(_) => to[key] = copy(self, object),
                Value::Array(all) => to[key] = all.iter().map(|object| copy(self, object)).collect(),
                _ => {}
            }
        }
    }

    /// Copies a transform or republish configuration.
    fn mapping(&mut self, from: &Value) -> Value {
        let mut to = pick(from, "headers_only");
        self.hash(from, &mut to, "src", Self::subject);
        self.hash(from, &mut to, "dest", Self::destination);
        to
    }

    /// Copies a mirror or source.
    fn origin(&mut self, from: &Value) -> Value {
        let mut to = pick(from, "opt_start_seq opt_start_time");
        self.hash(from, &mut to, "name", Self::stream);
        self.hash(from, &mut to, "filter_subject", Self::subject);
        self.nested(from, &mut to, "subject_transforms", Self::mapping);
        self.nested(from, &mut to, "external", |names, from| {
            let mut to = json!({});
            names.hash(from, &mut to, "api deliver", Self::subject);
            to
        });
        self.nested(from, &mut to, "consumer", Self::consumer_config);
        to
    }

    pub(super) fn stream_config(&mut self, from: &Value) -> Value {
        let mut to = pick(from, STREAM_SETTINGS);
        to["consumer_limits"] = pick(&from["consumer_limits"], "inactive_threshold max_ack_pending");
        self.hash(from, &mut to, "name", Self::stream);
        self.hash(from, &mut to, "subjects", Self::subject);
        self.nested(from, &mut to, "subject_transform republish", Self::mapping);
        self.nested(from, &mut to, "mirror sources", Self::origin);
        to
    }

    /// Copies what `subscribe --backup` records about its subscription.
    pub(super) fn recording(&mut self, from: &Value) -> Value {
        let mut to = pick(from, "started ended");
        self.hash(from, &mut to, "stream", Self::stream);
        self.hash(from, &mut to, "subjects", Self::subject);
        to
    }

    fn consumer_config(&mut self, from: &Value) -> Value {
        let mut to = pick(from, CONSUMER_SETTINGS);
        self.hash(
            from,
            &mut to,
            "durable_name name deliver_group priority_groups",
            Self::token,
        );
        self.hash(
            from,
            &mut to,
            "filter_subject filter_subjects deliver_subject",
            Self::subject,
        );
        to
    }

    pub(super) fn consumer(&mut self, mut entry: Entry) -> anyhow::Result<Entry> {
        let (from, mut to): (Value, _) = (serde_json::from_slice(&entry.payload)?, json!({}));
        self.nested(&from, &mut to, "config", Self::consumer_config);
        self.nested(&from, &mut to, "state", |_, state| pick(state, CONSUMER_STATE));
        let name = String::from_utf8_lossy(&entry.name).into_owned();
        let name = name.strip_prefix(CONSUMERS).unwrap_or(&name);
        entry.name = format!("{CONSUMERS}{}", self.token(name)).into_bytes();
        entry.headers.clear();
        entry.payload = serde_json::to_vec(&to)?;
        Ok(entry)
    }

    /// Returns the line of a header, without its end.
    fn header(&mut self, name: &str, value: &str) -> String {
        let is_one_of = |names: &[&str]| names.iter().any(|known| known.eq_ignore_ascii_case(name));
        let value = match () {
            () if is_one_of(&PRESERVED_HEADERS) => value.to_owned(),
            () if is_one_of(&MARKER_HEADERS) && MARKERS.contains(&value) => value.to_owned(),
            () if is_one_of(&SUBJECT_HEADERS) => self.subject(value),
            () if is_one_of(&[known::INCREMENT]) => "+0".to_owned(),
            () if is_one_of(&NAMED_HEADERS) => self.token(value),
            () => return format!("{}: {}", self.token(name), self.token(value)),
        };
        format!("{name}: {value}")
    }

    /// Hashes a message's subject and headers, and fills its payload with `0` digits. A counter becomes zero.
    pub(super) fn message(&mut self, mut entry: Entry, is_counter: bool) -> Entry {
        entry.name = self.subject(&String::from_utf8_lossy(&entry.name)).into_bytes();
        if !entry.headers.is_empty() {
            let mut block = "NATS/1.0\r\n".to_owned();
            for (name, value) in headers(&entry.headers) {
                block += &(self.header(name, value) + "\r\n");
            }
            block += "\r\n";
            entry.headers = block.into_bytes();
        }
        if is_counter && !entry.payload.is_empty() {
            entry.payload = ZERO_COUNTER.to_vec();
        } else {
            entry.payload.fill(b'0');
        }
        entry
    }

    /// Replaces the known hashes in `value` with their names.
    pub(super) fn reveal(&self, value: &str) -> String {
        let name = |token: &str| self.by_hash.get(token).cloned();
        let tokens = value.split('.').map(|token| {
            let of_stream = || {
                let mut prefixes = PREFIXES.into_iter();
                prefixes.find_map(|prefix| Some(format!("{prefix}{}", name(token.strip_prefix(prefix)?)?)))
            };
            name(token).or_else(of_stream).unwrap_or_else(|| token.to_owned())
        });
        tokens.collect::<Vec<_>>().join(".")
    }
}

/// Copies the fields `keys`, which are separated by spaces, as they are.
fn pick(from: &Value, keys: &str) -> Value {
    let fields = keys
        .split(' ')
        .filter_map(|key| Some((key, from.get(key)?.clone())));
    fields.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_field_or_header_keeps_a_real_name() {
        let mapping = json!({"src": "real.*", "dest": "real.{{wildcard(1)}}.$1", "later": "real"});
        let origin = json!({
            "name": "real", "filter_subject": "real", "subject_transforms": [mapping], "later": "real",
            "external": {"api": "real", "later": "real"}, "consumer": {"name": "real", "later": "real"},
        });
        let config = json!({
            "name": "real", "subjects": ["real.{{real}}"], "description": "real", "metadata": {"real": "real"},
            "placement": {"cluster": "real"}, "template_owner": "real", "republish": mapping, "mirror": origin,
            "sources": [origin], "consumer_limits": {"later": "real"}, "filter_subjects": ["real"], "max_bytes": 7,
        });
        let entry = |headers: &str, payload: String| Entry {
            name: b"real.{{real}}".to_vec(),
            ts_ns: 1,
            seq: 1,
            headers: headers.into(),
            payload: payload.into(),
        };
        let consumer = json!({"config": config, "state": {"pending": {}, "later": "real"}, "later": "real"});
        let headers = "NATS/1.0 100 real\r\nreal: real\r\nKV-Operation: real\r\nNats-Incr: real\r\nKV-Operation: DEL\r\n\r\n";
        let mut names = Obfuscator::new();
        // With a random key, a hash could contain the word.
        names.secret = [0; SECRET_BYTES];
        let mut copy = names.stream_config(&config).to_string();
        for entry in [
            names.consumer(entry("", consumer.to_string())).unwrap(),
            names.message(entry(headers, "real".into()), false),
            names.message(entry(headers, "real".into()), true),
        ] {
            copy += &String::from_utf8([entry.name, entry.headers, entry.payload].concat()).unwrap();
        }
        assert!(!copy.contains("real"), "{copy}");
        for kept in [
            r#""max_bytes":7"#,
            ".{{wildcard(1)}}.$1",
            r#""pending":{}"#,
            "KV-Operation: DEL",
        ] {
            assert!(copy.contains(kept), "{kept}: {copy}");
        }
    }

    #[test]
    fn hashes_are_keyed_and_can_be_revealed() {
        // RFC 4231, test case 2, with the key zero-padded.
        let mut secret = [0; SECRET_BYTES];
        secret[..4].copy_from_slice(b"Jefe");
        let mac = hmac_sha256(&secret, &[b"what do ya want ", b"for nothing?"]);
        assert_eq!(mac[..4], [0x5b, 0xdc, 0xc1, 0x46]);
        let mut names = Obfuscator::new();
        let (short, long) = (names.subject("$KV.a.*.>"), names.token(&"long".repeat(40)));
        assert_eq!(
            (short.len(), long.len()),
            ("$KV..*.>".len() + HASH_CHARS_MIN, 160)
        );
        assert_eq!(names.reveal(&short), "$KV.a.*.>");
        let stream = names.stream("KV_a");
        assert!(stream.starts_with("KV_") && names.reveal(&stream) == "KV_a");
        assert_eq!(names.reveal("other"), "other");
    }
}
