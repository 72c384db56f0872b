//! Encryption. Each stream has a random key, which is stored wrapped by the tier's key, and each object a key derived from it.

use std::fmt;

use aes_gcm::Aes256Gcm;
use aes_gcm::aead::{AeadInOut as _, KeyInit as _};
use hkdf::Hkdf;
use sha2::Sha256;
use zeroize::Zeroizing;

const KEY_BYTES: usize = 32;
const TAG_BYTES: usize = 16;
const CHECKSUM_BYTES: usize = 4;
const WRAP_INFO: &[u8] = b"natterjack tier key 1";
const OBJECT_INFO: &[u8] = b"natterjack tier object 1";

fn cipher(secret: &[u8], salt: &[u8], info: &[u8]) -> Box<Aes256Gcm> {
    let mut key = Zeroizing::new([0; KEY_BYTES]);
    // Expanding a single block of output cannot fail.
    let _fits = Hkdf::<Sha256>::new(Some(salt), secret).expand(info, key.as_mut_slice());
    Box::new(Aes256Gcm::new((&*key).into()))
}

/// The `key` and `prev_key` of a tier.
#[derive(Clone, Default)]
pub struct Keys {
    current: Option<Zeroizing<Vec<u8>>>,
    previous: Option<Zeroizing<Vec<u8>>>,
}

/// The key of one stream.
#[derive(Clone)]
pub struct StreamKey(Zeroizing<Vec<u8>>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the stream is encrypted, and neither the tier's key nor its prev_key fits")]
pub struct WrongKey;

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Keys")
    }
}

impl fmt::Debug for StreamKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StreamKey")
    }
}

fn unwrap_with(secret: Option<&Zeroizing<Vec<u8>>>, wrapped: &[u8]) -> Option<StreamKey> {
    let (salt, sealed) = wrapped.split_at_checked(KEY_BYTES)?;
    let key = Sealer::Encrypted(cipher(secret?, salt, WRAP_INFO)).open(0, sealed.to_vec())?;
    Some(StreamKey(Zeroizing::new(key)))
}

impl Keys {
    #[must_use]
    pub fn new(key: Option<&[u8]>, prev_key: Option<&[u8]>) -> Self {
        let own = |key: &[u8]| Zeroizing::new(key.to_vec());
        Self {
            current: key.map(own),
            previous: prev_key.map(own),
        }
    }

    /// Unwraps a stream's key. `wrapped` is empty if the stream is not encrypted.
    ///
    /// # Errors
    /// Neither key fits.
    pub fn unwrap(&self, wrapped: &[u8]) -> Result<Option<StreamKey>, WrongKey> {
        if wrapped.is_empty() {
            return Ok(None);
        }
        let key = unwrap_with(self.current.as_ref(), wrapped);
        key.or_else(|| unwrap_with(self.previous.as_ref(), wrapped))
            .map(Some)
            .ok_or(WrongKey)
    }

    /// Returns a new wrapped key if `wrapped` does not open with the tier's current key. A stream without a key gets one.
    pub(crate) fn rewrap(
        &self,
        wrapped: &[u8],
        random: impl Fn() -> u64,
    ) -> Result<Option<Vec<u8>>, WrongKey> {
        let known = self.unwrap(wrapped)?;
        let current = self.current.as_ref();
        let Some(secret) = current.filter(|_| unwrap_with(current, wrapped).is_none()) else {
            return Ok(None);
        };
        let random_key = || {
            (0..KEY_BYTES / 8)
                .flat_map(|_| random().to_le_bytes())
                .collect::<Vec<u8>>()
        };
        let key = known.map_or_else(|| Zeroizing::new(random_key()), |key| key.0);
        let mut out = random_key();
        let sealer = Sealer::Encrypted(cipher(secret, &out, WRAP_INFO));
        out.extend_from_slice(&key);
        sealer.seal(0, &mut out, KEY_BYTES);
        Ok(Some(out))
    }
}

/// Encrypts or checksums the units of one object, such as its blocks. The tag or checksum also covers the object's name and
/// the unit's offset.
pub(crate) enum Sealer {
    Encrypted(Box<Aes256Gcm>),
    Plain(crc32fast::Hasher),
}

fn nonce(offset: u64) -> [u8; 12] {
    let mut nonce = [0; 12];
    nonce[..8].copy_from_slice(&offset.to_le_bytes());
    nonce
}

fn checksum(seed: &crc32fast::Hasher, offset: u64, content: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let mut hasher = seed.clone();
    hasher.update(&offset.to_le_bytes());
    hasher.update(content);
    hasher.finalize().to_le_bytes()
}

impl Sealer {
    /// `name` must never be used for other content, since the offsets are the nonces.
    pub(crate) fn new(key: Option<&StreamKey>, name: &[u8]) -> Self {
        let Some(key) = key else {
            let mut hasher = crc32fast::Hasher::new();
            hasher.update(name);
            return Self::Plain(hasher);
        };
        Self::Encrypted(cipher(&key.0, name, OBJECT_INFO))
    }

    /// Seals the bytes of `out` from `start` on, in place.
    pub(crate) fn seal(&self, offset: u64, out: &mut Vec<u8>, start: usize) {
        let content = &mut out[start..];
        match self {
            Self::Plain(seed) => {
                let checksum = checksum(seed, offset, content);
                out.extend_from_slice(&checksum);
            }
            Self::Encrypted(aead) => {
                // It fails only beyond 64 GiB, and the unit then cannot be opened.
                match aead.encrypt_inout_detached(&nonce(offset).into(), &[], content.into()) {
                    Ok(tag) => out.extend_from_slice(&tag),
                    Err(_) => out.truncate(start),
                }
            }
        }
    }

    /// Returns the content of an intact unit.
    pub(crate) fn open(&self, offset: u64, mut unit: Vec<u8>) -> Option<Vec<u8>> {
        let len = match self {
            Self::Plain(seed) => {
                let (content, found) = unit.split_last_chunk()?;
                (checksum(seed, offset, content) == *found).then_some(content.len())?
            }
            Self::Encrypted(aead) => {
                let (content, tag) = unit.split_last_chunk_mut::<TAG_BYTES>()?;
                let len = content.len();
                aead.decrypt_inout_detached(&nonce(offset).into(), &[], content.into(), (&*tag).into())
                    .ok()?;
                len
            }
        };
        unit.truncate(len);
        Some(unit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotation_keeps_the_key_of_the_stream() {
        let (old, new) = (Some(&b"old"[..]), Some(&b"new"[..]));
        let first = Keys::new(old, None).rewrap(&[], || 7).unwrap().unwrap();
        assert_eq!(Keys::new(old, None).rewrap(&first, || 8), Ok(None));
        assert_eq!(Keys::new(new, None).rewrap(&first, || 8), Err(WrongKey));
        assert!(Keys::default().unwrap(&first).is_err());
        let second = Keys::new(new, old).rewrap(&first, || 8).unwrap().unwrap();
        let key = |secret, wrapped| Keys::new(secret, None).unwrap(wrapped).unwrap().unwrap().0;
        assert_eq!(key(old, &first), key(new, &second));
    }
}
