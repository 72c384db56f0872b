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

use super::ANSWER_BYTES_MAX;
use super::message::{Answer, Status};
use crate::clock;

/// Maximum number of cached responses. Only certificates from trusted CAs get an entry.
const ANSWERS_MAX: usize = 16 * 1024;
const FILE: &str = "cache.json";

/// The cache key of a certificate.
pub(super) fn fingerprint(certificate: &CertificateDer<'_>) -> String {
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
struct Written {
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
pub(super) struct Cache {
    options: Options,
    entries: HashMap<String, Entry>,
    /// Whether the file was read.
    is_loaded: bool,
    hits: u64,
    misses: u64,
    is_changed: bool,
}

fn pack(response: &[u8]) -> String {
    let mut writer = minlz::Writer::new(Vec::new());
    let _infallible = writer.write_all(response).and_then(|()| writer.flush());
    BASE64.encode(writer.get_ref())
}

fn unpack(text: &str) -> Option<Vec<u8>> {
    let packed = BASE64.decode(text.as_bytes()).ok()?;
    let mut response = Vec::new();
    let limit = u64::try_from(ANSWER_BYTES_MAX).unwrap_or(u64::MAX);
    let mut reader = minlz::Reader::new(&packed[..]).take(limit);
    reader.read_to_end(&mut response).ok()?;
    Some(response)
}

fn status(name: &str) -> Status {
    match name {
        "good" => Status::Good,
        "revoked" => Status::Revoked,
        _ => Status::Unknown,
    }
}

impl Cache {
    /// Applies `options`. Loads the cache file on the first call, and whenever the options change.
    pub(super) fn configure(&mut self, options: &Options) {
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
        match serde_json::from_slice::<HashMap<String, Written>>(&file) {
            Ok(written) => {
                for (fingerprint, written) in written.into_iter().take(ANSWERS_MAX) {
                    if let Some(entry) = read(written) {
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
    pub(super) fn get(&mut self, fingerprint: &str) -> Option<Vec<u8>> {
        let found = self.entries.get(fingerprint).map(|entry| entry.response.clone());
        match &found {
            Some(_) => self.hits += 1,
            None => self.misses += 1,
        }
        found
    }

    /// Removes a stale response, unless it is a revocation that `preserve_revoked` keeps.
    pub(super) fn drop_stale(&mut self, fingerprint: &str) {
        self.hits = self.hits.saturating_sub(1);
        self.misses += 1;
        let entry = self.entries.get(fingerprint);
        if entry.is_some_and(|entry| !(self.options.preserve_revoked && entry.status == Status::Revoked)) {
            self.entries.remove(fingerprint);
            self.is_changed = true;
        }
    }

    /// Caches a response, unless the cache is off or full.
    pub(super) fn put(&mut self, fingerprint: String, subject: String, response: Vec<u8>, answer: Answer) {
        if !self.options.is_on || self.entries.len() >= ANSWERS_MAX {
            return;
        }
        let second = |s: i64| GoTime(s.saturating_mul(1_000_000_000));
        let entry = Entry {
            subject,
            cached_at: second(clock::unix_s()),
            expires: answer.next_s.map(|next_s| second(next_s).to_string()),
            status: answer.status,
            response,
        };
        self.entries.insert(fingerprint, entry);
        self.is_changed = true;
    }

    /// Returns the file's path and new content if the cache has changed, and clears the dirty flag.
    pub(super) fn unsaved(&mut self) -> Option<(PathBuf, String)> {
        if !self.options.is_on || !std::mem::take(&mut self.is_changed) {
            return None;
        }
        let written = self.entries.iter().map(|(fingerprint, entry)| {
            let written = Written {
                subject: entry.subject.clone(),
                cached_at: entry.cached_at.to_string(),
                resp_status: entry.status.name().to_owned(),
                // Go's zero time.
                resp_expires: entry
                    .expires
                    .clone()
                    .unwrap_or_else(|| "0001-01-01T00:00:00Z".into()),
                resp: pack(&entry.response),
            };
            (fingerprint, written)
        });
        let written: std::collections::BTreeMap<_, _> = written.collect();
        Some((self.path(), serde_json::to_string_pretty(&written).ok()?))
    }

    pub(super) const fn options(&self) -> &Options {
        &self.options
    }

    /// Statistics for `/varz`; zero counts are omitted.
    pub(super) fn page(&self) -> Value {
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

fn read(written: Written) -> Option<Entry> {
    Some(Entry {
        subject: written.subject,
        cached_at: GoTime::parse(&written.cached_at).ok()?,
        expires: Some(written.resp_expires).filter(|time| !time.starts_with("0001")),
        status: status(&written.resp_status),
        response: unpack(&written.resp)?,
    })
}

/// Writes a file atomically.
pub(super) fn write(path: &Path, content: &[u8]) -> std::io::Result<()> {
    if let Some(folder) = path.parent() {
        std::fs::create_dir_all(folder)?;
    }
    let fresh = path.with_extension("new");
    let mut file = std::fs::File::create(&fresh)?;
    file.write_all(content)?;
    file.sync_all()?;
    std::fs::rename(fresh, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(status: Status) -> Answer {
        Answer {
            status,
            since_s: 1_700_000_000,
            next_s: Some(1_700_086_400),
            signer_expires_s: None,
        }
    }

    #[test]
    fn answers_outlive_the_server() {
        let folder = tempfile::tempdir().unwrap();
        let mut options = Options::default();
        options.folder = folder.path().join("rc").display().to_string();
        options.preserve_revoked = true;
        let mut cache = Cache::default();
        cache.configure(&options);
        assert_eq!(cache.get("a"), None);
        cache.put("a".into(), "CN=a".into(), vec![7; 900], answer(Status::Good));
        cache.put("b".into(), "CN=b".into(), vec![8; 900], answer(Status::Revoked));
        let (path, text) = cache.unsaved().unwrap();
        write(&path, text.as_bytes()).unwrap();
        assert!(cache.unsaved().is_none());

        let mut again = Cache::default();
        again.configure(&options);
        assert_eq!(again.get("a"), Some(vec![7; 900]));
        again.drop_stale("a");
        again.drop_stale("b");
        assert_eq!((again.get("a"), again.get("b")), (None, Some(vec![8; 900])));
        let page = again.page();
        assert_eq!(
            (&page["cached_revoked_responses"], &page["cached_responses"]),
            (&1.into(), &1.into())
        );
    }

    #[test]
    fn files_of_nats_server_are_read() {
        // Written by nats-server 2.15.1, with another response.
        let packed = pack(b"response");
        let text = format!(
            r#"{{"6TRLhDwW9WabeTKcYOcMsmS53X1bAvE4+Wnr4OHfcUo=": {{"subject": "CN=revoked,O=Test", "cached_at": "2026-12-23T01:43:36Z",
            "resp_status": "revoked", "resp_expires": "2026-12-24T01:43:36Z", "resp": "{packed}"}}}}"#
        );
        let written: HashMap<String, Written> = serde_json::from_str(&text).unwrap();
        let entry = read(written.into_values().next().unwrap()).unwrap();
        assert_eq!(
            (entry.status, &entry.response[..]),
            (Status::Revoked, &b"response"[..])
        );
    }
}
