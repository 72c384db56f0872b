//! Object metadata, in the JSON format shared by all NATS clients.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE;
use natterjack_jsapi::GoTime;
use serde::{Deserialize, Serialize};

/// Prefix of a digest string.
const DIGEST_PREFIX: &str = "SHA-256=";

/// A link to another object or to a bucket.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// Name of the target bucket.
    pub bucket: String,
    /// Name of the target object; `None` links to the bucket itself.
    #[serde(
        default,
        deserialize_with = "non_empty",
        skip_serializing_if = "Option::is_none"
    )]
    pub name: Option<String>,
}

/// Storage options of an object.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectOptions {
    /// The target if the object is a link, which has no data of its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link: Option<Link>,
    /// Maximum chunk size in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_chunk_size: Option<usize>,
}

/// The user-supplied metadata of an object.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObjectMeta {
    /// Object name.
    pub name: String,
    /// Free-form description.
    pub description: Option<String>,
    /// User-defined metadata.
    pub metadata: BTreeMap<String, String>,
    /// Headers, each with its values.
    pub headers: BTreeMap<String, Vec<String>>,
    /// Maximum chunk size in bytes; 128 KiB by default, and at most the server's `max_payload`.
    pub chunk_size: Option<usize>,
}

impl ObjectMeta {
    /// Creates metadata with only a name.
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

/// The stored metadata of an object.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectInfo {
    /// Object name.
    pub name: String,
    /// Free-form description.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub description: Option<String>,
    /// Headers, each with its values.
    #[serde(
        default,
        deserialize_with = "or_default",
        skip_serializing_if = "BTreeMap::is_empty"
    )]
    pub headers: BTreeMap<String, Vec<String>>,
    /// User-defined metadata.
    #[serde(
        default,
        deserialize_with = "or_default",
        skip_serializing_if = "BTreeMap::is_empty"
    )]
    pub metadata: BTreeMap<String, String>,
    /// Storage options.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub options: Option<ObjectOptions>,
    /// Name of the bucket.
    #[serde(default)]
    pub bucket: String,
    /// Unique ID of this version of the object, used in the subject of its chunks.
    #[serde(default)]
    pub nuid: String,
    /// Size in bytes.
    #[serde(default)]
    pub size: u64,
    /// Time of the last modification.
    #[serde(default, rename = "mtime", with = "time")]
    pub modified: GoTime,
    /// Number of chunks.
    #[serde(default)]
    pub chunks: u64,
    /// SHA-256 digest of the contents.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub digest: String,
    /// Whether the object was deleted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deleted: bool,
    /// Fields that another client has written and this one does not know. Updates keep them.
    #[serde(flatten)]
    pub other: serde_json::Map<String, serde_json::Value>,
}

/// Deserializes `null` as the default, because some clients write it for empty values.
fn or_default<'de, D: serde::Deserializer<'de>, T: Default + Deserialize<'de>>(
    json: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(json)?.unwrap_or_default())
}

fn non_empty<'de, D: serde::Deserializer<'de>>(json: D) -> Result<Option<String>, D::Error> {
    Ok(Option::<String>::deserialize(json)?.filter(|text| !text.is_empty()))
}

mod time {
    use natterjack_jsapi::GoTime;
    use serde::{Deserialize, Deserializer, Serializer};

    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde hands out references")]
    pub(super) fn serialize<S: Serializer>(time: &GoTime, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&time.to_string())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<GoTime, D::Error> {
        // Parse leniently: the message timestamp is authoritative, and this field is only for older clients.
        let text = Option::<String>::deserialize(from)?.unwrap_or_default();
        Ok(GoTime::parse(&text).unwrap_or(GoTime::ZERO))
    }
}

/// An object's stored metadata could not be parsed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unreadable object information: {0}")]
pub struct Unreadable(String);

impl ObjectInfo {
    /// Parses a metadata message that was stored at `time`.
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

/// URL-safe base64, as used in subjects and digests.
pub(super) fn encoded(bytes: &[u8]) -> String {
    URL_SAFE.encode(bytes)
}

/// Formats a hash as a digest string.
pub(super) fn digest_text(hash: &[u8]) -> String {
    format!("{DIGEST_PREFIX}{}", encoded(hash))
}

/// Whether the digest string `written` matches `hash`. Padding is ignored, because clients differ.
pub(super) fn digest_matches(written: &str, hash: &[u8]) -> bool {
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
    fn unknown_fields_are_kept_and_an_empty_target_is_the_bucket() {
        let json = br#"{"name":"a","options":{"link":{"bucket":"b","name":""}},"future":[1]}"#;
        let info = ObjectInfo::read(json, GoTime(5)).unwrap();
        assert_eq!(info.link().unwrap().name, None);
        assert!(serde_json::to_string(&info).unwrap().contains(r#""future":[1]"#));
    }

    #[test]
    fn digests() {
        use sha2::{Digest, Sha256};
        let hash = Sha256::digest(b"abc");
        let written = "SHA-256=ungWv48Bz-pBQUDeXa4iI7ADYaOWF3qctBD_YfIAFa0=";
        assert_eq!(digest_text(&hash), written);
        assert!(digest_matches(written, &hash) && digest_matches(written.trim_end_matches('='), &hash));
        assert!(!digest_matches("SHA-256=", &hash));
    }
}
