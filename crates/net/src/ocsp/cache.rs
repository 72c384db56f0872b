//! The cache of OCSP responses for peer certificates, in memory and in nats-server's file format. Does not validate
//! responses.

use std::collections::HashMap;
use std::io::{ErrorKind, Read as _, Write as _};
use std::path::{Path, PathBuf};

use data_encoding::BASE64;
use natterjack_config::ocsp::Cache as Options;
use natterjack_jsapi::GoTime;
use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};

use super::message::{RESPONSE_BYTES_MAX, Response, Status};
use crate::clock;

/// Maximum number of cached responses. Only certificates from trusted CAs get an entry.
const ENTRIES_MAX: usize = 16 * 1024;
const FILE: &str = "cache.json";

/// The cache key of a certificate.
pub fn fingerprint(certificate: &CertificateDer<'_>) -> String {
    BASE64.encode(&Sha256::digest(certificate))
}

/// A cached response.
#[derive(Debug, Clone)]
struct Entry {
    subject: String,
    cached_at: GoTime,
    expires: Option<String>,
    status: Status,
    /// The response as the responder sent it.
    response: Vec<u8>,
}

/// A response in the cache file.
#[derive(Serialize, Deserialize)]
struct StoredEntry {
    #[serde(default, skip_serializing_if = "String::is_empty")]
    subject: String,
    cached_at: String,
    resp_status: String,
    #[serde(default)]
    resp_expires: String,
    /// An S2 stream in base64.
    resp: String,
}

/// Cached responses by certificate fingerprint.
#[derive(Debug, Default)]
pub struct Cache {
    options: Options,
    entries: HashMap<String, Entry>,
    /// Whether the file was read.
    is_loaded: bool,
    hits: u64,
    misses: u64,
    is_dirty: bool,
}

fn compress(response: &[u8]) -> String {
    let mut writer = minlz::Writer::new(Vec::new());
    let _infallible = writer.write_all(response).and_then(|()| writer.flush());
    BASE64.encode(writer.get_ref())
}

fn decompress(text: &str) -> Option<Vec<u8>> {
    let compressed = BASE64.decode(text.as_bytes()).ok()?;
    let mut response = Vec::new();
    let limit = u64::try_from(RESPONSE_BYTES_MAX).unwrap_or(u64::MAX);
    let mut reader = minlz::Reader::new(&compressed[..]).take(limit);
    reader.read_to_end(&mut response).ok()?;
    Some(response)
}

fn parse_status(name: &str) -> Status {
    match name {
        "good" => Status::Good,
        "revoked" => Status::Revoked,
        _ => Status::Unknown,
    }
}

impl Cache {
    /// Applies `options`. Loads the cache file on the first call, and whenever the options change.
    pub fn configure(&mut self, options: &Options) {
        if self.options == *options && self.is_loaded {
            return;
        }
        self.is_loaded = true;
        self.options = options.clone();
        if !options.is_on {
            self.entries.clear();
            return;
        }
        let path = self.path();
        let file = match std::fs::read(&path) {
            Ok(file) => file,
            Err(error) if error.kind() == ErrorKind::NotFound => return,
            Err(error) => {
                tracing::warn!("Unable to load OCSP peer cache: {}: {error}", path.display());
                return;
            }
        };
        match serde_json::from_slice::<HashMap<String, StoredEntry>>(&file) {
            Ok(stored) => {
                for (fingerprint, stored) in stored.into_iter().take(ENTRIES_MAX) {
                    if let Some(entry) = decode_entry(stored) {
                        self.entries.entry(fingerprint).or_insert(entry);
                    }
                }
            }
            Err(error) => tracing::warn!("Unable to load OCSP peer cache: {}: {error}", path.display()),
        }
    }

    fn path(&self) -> PathBuf {
        Path::new(&self.options.folder).join(FILE)
    }

    /// Returns the cached response for the certificate with this fingerprint.
    pub fn get(&mut self, fingerprint: &str) -> Option<Vec<u8>> {
        let found = self.entries.get(fingerprint).map(|entry| entry.response.clone());
        match &found {
            Some(_) => self.hits += 1,
            None => self.misses += 1,
        }
        found
    }

    /// Removes a stale response, unless it is a revocation that `preserve_revoked` keeps.
    pub fn drop_stale(&mut self, fingerprint: &str) {
        self.hits = self.hits.saturating_sub(1);
        self.misses += 1;
        let entry = self.entries.get(fingerprint);
        if entry.is_some_and(|entry| !(self.options.preserve_revoked && entry.status == Status::Revoked)) {
            self.entries.remove(fingerprint);
            self.is_dirty = true;
        }
    }

    /// Evicts the oldest response, and returns whether it did. Revocations are evicted last, since they still reject a
    /// certificate while its responder is unreachable. With `preserve_revoked` they are never evicted.
    fn evict(&mut self) -> bool {
        let entries = self.entries.iter();
        let oldest = entries
            .filter(|(_, entry)| !(self.options.preserve_revoked && entry.status == Status::Revoked))
            .min_by_key(|(_, entry)| (entry.status == Status::Revoked, entry.cached_at.0))
            .map(|(fingerprint, _)| fingerprint.clone());
        oldest.is_some_and(|fingerprint| self.entries.remove(&fingerprint).is_some())
    }

    /// Caches a response, unless the cache is off. A full cache evicts another.
    pub fn put(&mut self, fingerprint: String, subject: String, response: Vec<u8>, parsed: Response) {
        let needs_room = self.entries.len() >= ENTRIES_MAX && !self.entries.contains_key(&fingerprint);
        if !self.options.is_on || (needs_room && !self.evict()) {
            return;
        }
        let second = |s: i64| GoTime(s.saturating_mul(1_000_000_000));
        let entry = Entry {
            subject,
            cached_at: second(clock::unix_s()),
            expires: parsed.next_update_s.map(|next_s| second(next_s).to_string()),
            status: parsed.status,
            response,
        };
        self.entries.insert(fingerprint, entry);
        self.is_dirty = true;
    }

    /// Returns the file's path and new content if the cache has changed, and clears the dirty flag.
    pub fn take_unsaved(&mut self) -> Option<(PathBuf, String)> {
        if !self.options.is_on || !std::mem::take(&mut self.is_dirty) {
            return None;
        }
        let stored = self.entries.iter().map(|(fingerprint, entry)| {
            let stored = StoredEntry {
                subject: entry.subject.clone(),
                cached_at: entry.cached_at.to_string(),
                resp_status: entry.status.name().to_owned(),
                // Go's zero time.
                resp_expires: entry
                    .expires
                    .clone()
                    .unwrap_or_else(|| "0001-01-01T00:00:00Z".into()),
                resp: compress(&entry.response),
            };
            (fingerprint, stored)
        });
        let stored: std::collections::BTreeMap<_, _> = stored.collect();
        Some((self.path(), serde_json::to_string_pretty(&stored).ok()?))
    }

    pub const fn options(&self) -> &Options {
        &self.options
    }

    /// Statistics for `/varz`; zero counts are omitted.
    pub fn varz(&self) -> Value {
        let count = |status| {
            self.entries
                .values()
                .filter(|entry| entry.status == status)
                .count()
        };
        let all = json!({
            "cache_hits": self.hits,
            "cache_misses": self.misses,
            "cached_responses": self.entries.len(),
            "cached_revoked_responses": count(Status::Revoked),
            "cached_good_responses": count(Status::Good),
            "cached_unknown_responses": count(Status::Unknown),
        });
        let mut page = Map::new();
        page.insert("cache_type".into(), "local".into());
        if let Value::Object(all) = all {
            page.extend(all.into_iter().filter(|(_, value)| *value != 0));
        }
        page.into()
    }
}

fn decode_entry(stored: StoredEntry) -> Option<Entry> {
    Some(Entry {
        subject: stored.subject,
        cached_at: GoTime::parse(&stored.cached_at).ok()?,
        expires: Some(stored.resp_expires).filter(|time| !time.starts_with("0001")),
        status: parse_status(&stored.resp_status),
        response: decompress(&stored.resp)?,
    })
}

/// Writes a file atomically.
pub fn write_atomically(path: &Path, content: &[u8]) -> std::io::Result<()> {
    if let Some(folder) = path.parent() {
        natterjack_files::private::create_dir_all(folder)?;
    }
    let temp_path = path.with_extension("new");
    let mut file = natterjack_files::private::create(&temp_path)?;
    file.write_all(content)?;
    file.sync_all()?;
    std::fs::rename(temp_path, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(status: Status) -> Response {
        Response {
            status,
            this_update_s: 1_700_000_000,
            next_update_s: Some(1_700_086_400),
            signer_expires_s: None,
        }
    }

    #[test]
    fn responses_survive_a_restart() {
        let folder = tempfile::tempdir().unwrap();
        let mut options = Options::default();
        options.folder = folder.path().join("rc").display().to_string();
        options.preserve_revoked = true;
        let mut cache = Cache::default();
        cache.configure(&options);
        assert_eq!(cache.get("a"), None);
        cache.put("a".into(), "CN=a".into(), vec![7; 900], response(Status::Good));
        cache.put("b".into(), "CN=b".into(), vec![8; 900], response(Status::Revoked));
        let (path, text) = cache.take_unsaved().unwrap();
        write_atomically(&path, text.as_bytes()).unwrap();
        assert!(cache.take_unsaved().is_none());

        let mut reloaded = Cache::default();
        reloaded.configure(&options);
        assert_eq!(reloaded.get("a"), Some(vec![7; 900]));
        reloaded.drop_stale("a");
        reloaded.drop_stale("b");
        assert_eq!((reloaded.get("a"), reloaded.get("b")), (None, Some(vec![8; 900])));
        let page = reloaded.varz();
        assert_eq!(
            (&page["cached_revoked_responses"], &page["cached_responses"]),
            (&1.into(), &1.into())
        );
    }

    #[test]
    fn a_full_cache_evicts_the_oldest_response_that_is_no_revocation() {
        let mut cache = Cache::default();
        let put = |cache: &mut Cache, key: &str, status| {
            cache.put(key.into(), String::new(), vec![1], response(status));
        };
        put(&mut cache, "revoked", Status::Revoked);
        put(&mut cache, "old", Status::Good);
        cache
            .entries
            .values_mut()
            .for_each(|entry| entry.cached_at = GoTime(0));
        for n in 2..ENTRIES_MAX {
            put(&mut cache, &n.to_string(), Status::Good);
        }
        put(&mut cache, "2", Status::Revoked);
        assert_eq!(cache.entries["2"].status, Status::Revoked);
        assert!(cache.get("old").is_some(), "a replacement needs no room");
        put(&mut cache, "new", Status::Good);
        assert!(cache.get("new").is_some() && cache.get("revoked").is_some());
        assert_eq!((cache.get("old"), cache.entries.len()), (None, ENTRIES_MAX));
    }

    #[test]
    fn files_of_nats_server_are_read() {
        // Written by nats-server 2.15.1, with another response.
        let compressed = compress(b"response");
        let text = format!(
            r#"{{"6TRLhDwW9WabeTKcYOcMsmS53X1bAvE4+Wnr4OHfcUo=": {{"subject": "CN=revoked,O=Test", "cached_at": "2026-12-23T01:43:36Z",
            "resp_status": "revoked", "resp_expires": "2026-12-24T01:43:36Z", "resp": "{compressed}"}}}}"#
        );
        let stored: HashMap<String, StoredEntry> = serde_json::from_str(&text).unwrap();
        let entry = decode_entry(stored.into_values().next().unwrap()).unwrap();
        assert_eq!(
            (entry.status, &entry.response[..]),
            (Status::Revoked, &b"response"[..])
        );
    }
}
