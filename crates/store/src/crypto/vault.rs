//! The store's key, and the per-file keys derived from it.
//!
//! A file's key is derived from the store's key, a random salt stored in the file, and the file's purpose. Each
//! ciphertext carries its nonce. The writer that created the file uses a counter for nonces. A writer that opens the
//! file later uses random nonces, outside the counter's range. So no nonce is used twice under one key, even when a
//! crash or a failed write causes a rewrite.

use std::fmt;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use aes_gcm::Aes256Gcm;
use chacha20poly1305::ChaCha20Poly1305;
use chacha20poly1305::aead::{AeadInOut, KeyInit};
use hkdf::Hkdf;
use sha2::Sha256;
use zeroize::Zeroizing;

use super::Cipher;

/// Key size of either cipher, bytes.
pub(super) const KEY_BYTES: usize = 32;
/// Nonce size, bytes.
const NONCE_BYTES: usize = 12;
/// Size of the authentication tag after a ciphertext, bytes.
const TAG_BYTES: usize = 16;
/// Bytes that encryption adds to a plaintext.
pub(crate) const AEAD_OVERHEAD: usize = NONCE_BYTES + TAG_BYTES;
/// Bytes of a [`FileKey`].
pub(crate) const FILE_KEY_BYTES: usize = 24;
/// Bit that is set in random nonces, so that they never collide with counter nonces.
const RANDOM_NONCE_BIT: u8 = 0x80;

const FILE_INFO: &[u8] = b"natterjack file 1";
const ID_INFO: &[u8] = b"natterjack store id 1";

/// Returns `N` bytes from the system's random number generator.
pub(super) fn random<const N: usize>() -> io::Result<[u8; N]> {
    let mut out = [0; N];
    getrandom::fill(&mut out).map_err(io::Error::other)?;
    Ok(out)
}

/// Derives a key with HKDF-SHA256.
pub(super) fn derive(secret: &[u8], salt: &[u8], info: &[&[u8]]) -> Zeroizing<[u8; KEY_BYTES]> {
    let mut out = Zeroizing::new([0; KEY_BYTES]);
    // Expanding a single block of output cannot fail.
    let _fits = Hkdf::<Sha256>::new(Some(salt), secret).expand_multi_info(info, out.as_mut_slice());
    out
}

/// Encryption parameters of a file: cipher, id of the store's key, and salt. Stored in the clear.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileKey {
    cipher: Cipher,
    store: u32,
    pub(crate) salt: [u8; 16],
}

impl FileKey {
    /// Returns the key field of an unencrypted file, which has only a random salt.
    pub(crate) fn salt_only() -> io::Result<[u8; FILE_KEY_BYTES]> {
        let mut out = [0; FILE_KEY_BYTES];
        out[8..].copy_from_slice(&random::<16>()?);
        Ok(out)
    }

    /// Cipher (1), zeros (3), id of the store's key (4), salt (16).
    pub(crate) fn to_bytes(self) -> [u8; FILE_KEY_BYTES] {
        let mut out = [0; FILE_KEY_BYTES];
        out[0] = self.cipher.to_byte();
        out[4..8].copy_from_slice(&self.store.to_le_bytes());
        out[8..].copy_from_slice(&self.salt);
        out
    }

    /// Decodes a key. Returns `None` if `bytes` are not one, as in an unencrypted file.
    pub(crate) fn from_bytes(bytes: &[u8; FILE_KEY_BYTES]) -> Option<Self> {
        let [cipher, 0, 0, 0, rest @ ..] = bytes else {
            return None;
        };
        let (store, salt) = rest.split_first_chunk()?;
        Some(Self {
            cipher: Cipher::from_byte(*cipher)?,
            store: u32::from_le_bytes(*store),
            salt: salt.try_into().ok()?,
        })
    }
}

/// The store's key.
pub(crate) struct Vault {
    secret: Zeroizing<[u8; KEY_BYTES]>,
    /// Id that distinguishes the keys of different stores, and reveals nothing about the key.
    store: u32,
    cipher: Cipher,
}

impl fmt::Debug for Vault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Vault")
            .field("cipher", &self.cipher)
            .finish_non_exhaustive()
    }
}

impl Vault {
    pub(crate) fn new(secret: Zeroizing<[u8; KEY_BYTES]>, cipher: Cipher) -> Self {
        let id = derive(secret.as_slice(), &[], &[ID_INFO]);
        let store = u32::from_le_bytes([id[0], id[1], id[2], id[3]]);
        Self {
            secret,
            store,
            cipher,
        }
    }

    fn file_key(&self, key: &FileKey, purpose: &[u8]) -> Zeroizing<[u8; KEY_BYTES]> {
        derive(self.secret.as_slice(), &key.salt, &[FILE_INFO, purpose])
    }

    /// Creates the key for a new file. `purpose` identifies the file, which decrypts only under the same purpose.
    pub(crate) fn new_file_key(&self, purpose: &[u8]) -> io::Result<(FileKey, Sealer)> {
        let key = FileKey {
            cipher: self.cipher,
            store: self.store,
            salt: random()?,
        };
        let sealer = Sealer::new(key.cipher, &self.file_key(&key, purpose), Some(AtomicU64::new(0)));
        Ok((key, sealer))
    }

    /// Derives the key of an existing file. Returns `None` if the file was encrypted with another store's key.
    pub(crate) fn open(&self, key: &FileKey, purpose: &[u8]) -> Option<Sealer> {
        let known = key.store == self.store;
        known.then(|| Sealer::new(key.cipher, &self.file_key(key, purpose), None))
    }

    #[cfg(test)]
    pub(super) fn secret(&self) -> &[u8; KEY_BYTES] {
        &self.secret
    }
}

enum Aead {
    ChaCha(Box<ChaCha20Poly1305>),
    Aes(Box<Aes256Gcm>),
}

/// Encrypts and decrypts the contents of one file with an AEAD.
pub(crate) struct Sealer {
    aead: Aead,
    /// Nonce counter, for the writer that created the file; `None` for random nonces.
    counter: Option<AtomicU64>,
}

impl fmt::Debug for Sealer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Sealer")
    }
}

impl Sealer {
    fn new(cipher: Cipher, key: &[u8; KEY_BYTES], counter: Option<AtomicU64>) -> Self {
        let aead = match cipher {
            Cipher::ChaCha20Poly1305 => Aead::ChaCha(Box::new(ChaCha20Poly1305::new(key.into()))),
            Cipher::Aes256Gcm => Aead::Aes(Box::new(Aes256Gcm::new(key.into()))),
        };
        Self { aead, counter }
    }

    /// Creates a sealer for a key that was derived from a fresh salt for a single use.
    pub(super) fn once(cipher: Cipher, key: &[u8; KEY_BYTES]) -> Self {
        Self::new(cipher, key, Some(AtomicU64::new(0)))
    }

    /// Returns a nonce that has not been used with this key.
    fn nonce(&self) -> io::Result<[u8; NONCE_BYTES]> {
        let mut nonce = [0; NONCE_BYTES];
        match &self.counter {
            Some(counter) => {
                let n = counter.fetch_add(1, Ordering::Relaxed);
                nonce[..8].copy_from_slice(&n.to_le_bytes());
            }
            None => {
                nonce = random()?;
                nonce[NONCE_BYTES - 1] |= RANDOM_NONCE_BIT;
            }
        }
        Ok(nonce)
    }

    /// Encrypts `plain` with `associated_data`, and appends nonce, ciphertext and tag to `out`: [`AEAD_OVERHEAD`] more
    /// bytes than `plain`.
    pub(crate) fn seal(&self, associated_data: &[u8], plain: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
        let nonce = self.nonce()?;
        out.reserve(plain.len() + AEAD_OVERHEAD);
        out.extend_from_slice(&nonce);
        let start = out.len();
        out.extend_from_slice(plain);
        let text = &mut out[start..];
        let tag: Result<[u8; TAG_BYTES], _> = match &self.aead {
            Aead::ChaCha(aead) => aead
                .encrypt_inout_detached(&nonce.into(), associated_data, text.into())
                .map(Into::into),
            Aead::Aes(aead) => aead
                .encrypt_inout_detached(&nonce.into(), associated_data, text.into())
                .map(Into::into),
        };
        let tag = tag.map_err(|_| io::Error::other("too large to be encrypted"))?;
        out.extend_from_slice(&tag);
        Ok(())
    }

    /// Decrypts `sealed`. Returns `None` if it is damaged, or was encrypted with other associated data.
    pub(crate) fn open(&self, associated_data: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, rest) = sealed.split_first_chunk::<NONCE_BYTES>()?;
        let (text, tag) = rest.split_last_chunk::<TAG_BYTES>()?;
        let mut plain = text.to_vec();
        let buffer = plain.as_mut_slice().into();
        let opened = match &self.aead {
            Aead::ChaCha(aead) => {
                aead.decrypt_inout_detached(nonce.into(), associated_data, buffer, tag.into())
            }
            Aead::Aes(aead) => aead.decrypt_inout_detached(nonce.into(), associated_data, buffer, tag.into()),
        };
        opened.is_ok().then_some(plain)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use proptest::prelude::*;

    use super::*;

    fn vault(cipher: Cipher) -> Vault {
        Vault::new(Zeroizing::new([7; KEY_BYTES]), cipher)
    }

    fn ciphers() -> impl Strategy<Value = Cipher> {
        prop_oneof![Just(Cipher::ChaCha20Poly1305), Just(Cipher::Aes256Gcm)]
    }

    proptest! {
        #[test]
        fn decryption_needs_the_same_purpose_data_and_bytes(
            cipher in ciphers(), plain in proptest::collection::vec(any::<u8>(), 0..200), bit in any::<prop::sample::Index>(),
        ) {
            let vault = vault(cipher);
            let (key, sealer) = vault.new_file_key(b"file 1").unwrap();
            let mut sealed = Vec::new();
            sealer.seal(b"here", &plain, &mut sealed).unwrap();
            prop_assert_eq!(sealed.len(), plain.len() + AEAD_OVERHEAD);
            let found = FileKey::from_bytes(&key.to_bytes()).unwrap();
            let again = vault.open(&found, b"file 1").unwrap();
            prop_assert_eq!(again.open(b"here", &sealed), Some(plain));
            prop_assert_eq!(again.open(b"there", &sealed), None);
            prop_assert_eq!(vault.open(&found, b"file 2").unwrap().open(b"here", &sealed), None);
            let bit = bit.index(sealed.len() * 8);
            sealed[bit / 8] ^= 1 << (bit % 8);
            prop_assert_eq!(again.open(b"here", &sealed), None);
        }
    }

    #[test]
    fn no_nonce_is_used_twice() {
        let vault = vault(Cipher::Aes256Gcm);
        let (key, made) = vault.new_file_key(b"file").unwrap();
        let opened = vault.open(&key, b"file").unwrap();
        let mut seen = HashSet::new();
        for _ in 0..1000 {
            assert!(seen.insert(made.nonce().unwrap()));
            assert!(seen.insert(opened.nonce().unwrap()));
        }
    }

    #[test]
    fn files_of_another_store_are_no_damage() {
        let (key, _) = vault(Cipher::Aes256Gcm).new_file_key(b"file").unwrap();
        let other = Vault::new(Zeroizing::new([8; KEY_BYTES]), Cipher::Aes256Gcm);
        assert!(other.open(&key, b"file").is_none());
    }
}
