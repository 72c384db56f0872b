//! Description of an object, as all clients write it.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE;
use natterjack_jsapi::GoTime;
use serde::{Deserialize, Serialize};

/// Begins a digest.
const DIGEST: &str = "SHA-256=";

/// Another object, or a whole store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// Name of its store.
    pub bucket: String,
    /// Name of the object; `None` links to the whole store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
}

/// How an object is kept.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectOptions {
    /// Target of a link, which has no bytes of its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link: Option<Link>,
    /// Largest chunk, bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_chunk_size: Option<usize>,
}

/// A user's description of an object.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObjectMeta {
    /// Its name.
    pub name: String,
    /// Free text.
    pub description: Option<String>,
    /// Free key-value pairs.
    pub metadata: BTreeMap<String, String>,
    /// Headers, each with its values.
    pub headers: BTreeMap<String, Vec<String>>,
    /// Largest chunk, bytes; 128 KiB without.
    pub chunk_size: Option<usize>,
}

impl ObjectMeta {
    /// Only a name.
    #[must_use]
    pub fn named(name: impl Into<String>) -> Self {
        let name = name.into();
        Self {
            name,
            ..Self::default()
        }
    }
}

impl From<&str> for ObjectMeta {
    fn from(name: &str) -> Self {
        Self::named(name)
    }
}

impl From<String> for ObjectMeta {
    fn from(name: String) -> Self {
        Self::named(name)
    }
}

/// Description of an object.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectInfo {
    /// Its name.
    pub name: String,
    /// Free text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub description: Option<String>,
    /// Headers, each with its values.
    #[serde(
        default,
        deserialize_with = "or_default",
        skip_serializing_if = "BTreeMap::is_empty"
    )]
    pub headers: BTreeMap<String, Vec<String>>,
    /// Free key-value pairs.
    #[serde(
        default,
        deserialize_with = "or_default",
        skip_serializing_if = "BTreeMap::is_empty"
    )]
    pub metadata: BTreeMap<String, String>,
    /// How it is kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub options: Option<ObjectOptions>,
    /// Its store.
    pub bucket: String,
    /// Which life of its name it is; its chunks are called after it.
    #[serde(default)]
    pub nuid: String,
    /// Bytes.
    #[serde(default)]
    pub size: u64,
    /// When it was last changed.
    #[serde(default, rename = "mtime", with = "time")]
    pub modified: GoTime,
    /// Chunks.
    #[serde(default)]
    pub chunks: u64,
    /// Digest of its bytes.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub digest: String,
    /// Whether it was deleted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deleted: bool,
}

/// Some clients write `null` where there is nothing.
fn or_default<'de, D: serde::Deserializer<'de>, T: Default + Deserialize<'de>>(
    json: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(json)?.unwrap_or_default())
}

mod time {
    use natterjack_jsapi::GoTime;
    use serde::{Deserialize, Deserializer, Serializer};

    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde hands out references")]
    pub(super) fn serialize<S: Serializer>(time: &GoTime, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&time.to_string())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<GoTime, D::Error> {
        // The time of the message counts; this field is for older clients.
        let text = Option::<String>::deserialize(from)?.unwrap_or_default();
        Ok(GoTime::parse(&text).unwrap_or(GoTime::ZERO))
    }
}

/// The stored description of an object is not one that clients write.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unreadable object information: {0}")]
pub struct Unreadable(String);

impl ObjectInfo {
    /// Reads a message that was stored at `time`.
    pub(super) fn read(json: &[u8], time: GoTime) -> Result<Self, Unreadable> {
        let mut info: Self = serde_json::from_slice(json).map_err(|error| Unreadable(error.to_string()))?;
        info.modified = time;
        Ok(info)
    }

    /// Target of the object, if it is a link.
    #[must_use]
    pub fn link(&self) -> Option<&Link> {
        self.options.as_ref()?.link.as_ref()
    }
}

/// Bytes as they stand in subjects and digests.
pub(super) fn encoded(bytes: &[u8]) -> String {
    URL_SAFE.encode(bytes)
}

/// A digest as it is written.
pub(super) fn digest_text(hash: &[u8]) -> String {
    format!("{DIGEST}{}", encoded(hash))
}

/// Whether `written` is the digest of something with this hash; clients write it with and without padding.
pub(super) fn is_digest(written: &str, hash: &[u8]) -> bool {
    let (written, own) = (written.trim_end_matches('='), digest_text(hash));
    written == own.trim_end_matches('=')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_clients_objects_are_read() {
        let json = br#"{"name":"a","headers":null,"options":{"max_chunk_size":131072},"bucket":"b","nuid":"N","size":3,"mtime":"0001-01-01T00:00:00Z","chunks":1,"digest":"SHA-256=ungWv48Bz-pBQUDeXa4iI7ADYaOWF3qctBD_YfIAFa0="}"#;
        let info = ObjectInfo::read(json, GoTime(5)).unwrap();
        assert_eq!((info.size, info.modified, info.deleted), (3, GoTime(5), false));
        let written = serde_json::to_string(&info).unwrap();
        assert!(
            written.contains(r#""mtime":"1970-01-01T00:00:00.000000005Z""#),
            "{written}"
        );
        assert!(!written.contains("deleted") && !written.contains("description"));
        assert!(ObjectInfo::read(b"{}", GoTime(5)).is_err());
    }

    #[test]
    fn digests() {
        use sha2::{Digest, Sha256};
        let hash = Sha256::digest(b"abc");
        let written = "SHA-256=ungWv48Bz-pBQUDeXa4iI7ADYaOWF3qctBD_YfIAFa0=";
        assert_eq!(digest_text(&hash), written);
        assert!(is_digest(written, &hash) && is_digest(written.trim_end_matches('='), &hash));
        assert!(!is_digest("SHA-256=", &hash));
    }
}
