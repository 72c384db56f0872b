//! Obfuscates backups for sharing: replaces names with keyed hashes, and keeps a key file that maps the hashes back.
//! Both are compatible with the official `nats` CLI.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use data_encoding::BASE32HEX_NOPAD;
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
/// Headers whose values are preserved: they control message handling and contain no names.
const PRESERVED_HEADERS: [&str; 10] = [
    "KV-Operation",
    known::MARKER_REASON,
    known::TTL,
    known::ROLLUP,
    known::EXPECTED_LAST_SUBJECT_SEQ,
    known::SCHEDULE,
    known::SCHEDULE_TTL,
    known::SCHEDULE_TIME_ZONE,
    known::SCHEDULE_ROLLUP,
    known::INCREMENT,
];
/// Headers whose values are subjects.
const SUBJECT_HEADERS: [&str; 3] = [
    known::EXPECTED_LAST_SUBJECT_SEQ_SUBJECT,
    known::SCHEDULE_TARGET,
    known::SCHEDULE_SOURCE,
];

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
        let text = std::fs::read(file).with_context(shown)?;
        let value: Value = serde_json::from_slice(&text).with_context(shown)?;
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
        let mut options = std::fs::OpenOptions::new();
        options.write(true).create_new(!is_same).truncate(is_same);
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let out = options.open(&file).with_context(|| file.display().to_string())?;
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

    /// Hashes a subject token by token. Wildcards, `$KV`, `$O` and mapping functions are preserved.
    fn subject(&mut self, subject: &str) -> String {
        let tokens = subject.split('.').map(|token| match token {
            "*" | ">" | "$KV" | "$O" => token.to_owned(),
            token if token.starts_with("{{") && token.ends_with("}}") => token.to_owned(),
            token => self.token(token),
        });
        tokens.collect::<Vec<_>>().join(".")
    }

    fn stream(&mut self, name: &str) -> String {
        let prefix = PREFIXES.into_iter().find(|prefix| name.starts_with(prefix));
        let prefix = prefix.unwrap_or_default();
        format!("{prefix}{}", self.token(&name[prefix.len()..]))
    }

    /// Hashes the string, or array of strings, at `key`.
    fn replace(&mut self, value: &mut Value, key: &str, hash: fn(&mut Self, &str) -> String) {
        match value.get_mut(key) {
            Some(Value::String(text)) => *text = hash(self, text),
            Some(Value::Array(all)) => {
                for text in all {
                    if let Value::String(text) = text {
                        *text = hash(self, text);
                    }
                }
            }
            _ => {}
        }
    }

    /// Hashes the subjects of a transform or republish configuration.
    fn mapping(&mut self, value: &mut Value) {
        for key in ["src", "dest"] {
            self.replace(value, key, Self::subject);
        }
    }

    fn origin(&mut self, origin: &mut Value) {
        self.replace(origin, "name", Self::stream);
        self.replace(origin, "filter_subject", Self::subject);
        for transform in origin["subject_transforms"].as_array_mut().into_iter().flatten() {
            self.mapping(transform);
        }
        if let Some(external) = origin.get_mut("external") {
            for key in ["api", "deliver"] {
                self.replace(external, key, Self::subject);
            }
        }
        if let Some(consumer) = origin.get_mut("consumer") {
            self.replace(consumer, "name", Self::token);
            self.replace(consumer, "deliver_subject", Self::subject);
        }
    }

    /// Hashes the names in `backup.json`.
    pub(super) fn meta(&mut self, meta: &mut Value) {
        let config = &mut meta["config"];
        self.replace(config, "name", Self::stream);
        self.replace(config, "subjects", Self::subject);
        for key in ["subject_transform", "republish"] {
            if let Some(mapping) = config.get_mut(key) {
                self.mapping(mapping);
            }
        }
        if let Some(mirror) = config.get_mut("mirror") {
            self.origin(mirror);
        }
        for source in config["sources"].as_array_mut().into_iter().flatten() {
            self.origin(source);
        }
        remove_keys(config, &["description", "metadata", "placement"]);
        if let Some(source) = meta.get_mut("source") {
            self.replace(source, "stream", Self::stream);
            self.replace(source, "subjects", Self::subject);
        }
    }

    pub(super) fn consumer(&mut self, mut entry: Entry) -> anyhow::Result<Entry> {
        let mut value: Value = serde_json::from_slice(&entry.payload)?;
        let config = &mut value["config"];
        for key in ["durable_name", "name", "deliver_group", "priority_groups"] {
            self.replace(config, key, Self::token);
        }
        for key in ["filter_subject", "filter_subjects", "deliver_subject"] {
            self.replace(config, key, Self::subject);
        }
        remove_keys(config, &["description", "metadata"]);
        let name = String::from_utf8_lossy(&entry.name).into_owned();
        let name = name.strip_prefix(CONSUMERS).unwrap_or(&name);
        entry.name = format!("{CONSUMERS}{}", self.token(name)).into_bytes();
        entry.payload = serde_json::to_vec(&value)?;
        Ok(entry)
    }

    /// Hashes a message's subject and header values, and fills its payload with `0` digits. Counter payloads are
    /// preserved.
    pub(super) fn message(&mut self, mut entry: Entry, is_counter: bool) -> Entry {
        entry.name = self.subject(&String::from_utf8_lossy(&entry.name)).into_bytes();
        if !entry.headers.is_empty() {
            let mut block = "NATS/1.0\r\n".to_owned();
            for (name, value) in headers(&entry.headers) {
                let is_one_of = |names: &[&str]| names.iter().any(|known| known.eq_ignore_ascii_case(name));
                let value = match () {
                    () if is_one_of(&PRESERVED_HEADERS) => value.to_owned(),
                    () if is_one_of(&SUBJECT_HEADERS) => self.subject(value),
                    () => self.token(value),
                };
                block += &format!("{name}: {value}\r\n");
            }
            block += "\r\n";
            entry.headers = block.into_bytes();
        }
        if !is_counter {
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

fn remove_keys(value: &mut Value, keys: &[&str]) {
    if let Some(map) = value.as_object_mut() {
        map.retain(|key, _| !keys.contains(&key.as_str()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
