//! Decrypts nats-server's files. Each has its own key, stored in a key file that is encrypted with the server's key.
//!
//! ```text
//! key file, configuration, index, state:  nonce | encrypted | tag
//! block:                                  encrypted as a stream with the key file's nonce; its records have checksums
//! ```

use aes_gcm::AesGcm;
use aes_gcm::aead::consts::U16;
use aes_gcm::aead::{Aead, KeyInit, Nonce};
use aes_gcm::aes::Aes256;
use chacha20::XChaCha20;
use chacha20::cipher::{KeyIvInit, StreamCipher};
use chacha20poly1305::XChaCha20Poly1305;
use hmac::{Hmac, Mac as _};
use sha2::Sha256;
use zeroize::Zeroizing;

/// AES-GCM with 16-byte nonces.
type Aes = AesGcm<Aes256, U16>;
type AesStream = ctr::Ctr128BE<Aes256>;

#[derive(Debug, Clone, Copy)]
enum Cipher {
    ChaCha,
    Aes,
}

impl Cipher {
    /// Decrypts a file that starts with its nonce.
    fn open(self, key: &[u8], file: &[u8]) -> Option<Vec<u8>> {
        match self {
            Self::ChaCha => open::<XChaCha20Poly1305>(key, file, 24),
            Self::Aes => open::<Aes>(key, file, 16),
        }
    }
}

fn open<C: Aead + KeyInit>(key: &[u8], file: &[u8], nonce_len: usize) -> Option<Vec<u8>> {
    let (nonce, sealed) = file.split_at_checked(nonce_len)?;
    let nonce = Nonce::<C>::try_from(nonce).ok()?;
    C::new_from_slice(key).ok()?.decrypt(&nonce, sealed).ok()
}

fn apply<C: KeyIvInit + StreamCipher>(key: &[u8], nonce: &[u8], bytes: &mut [u8]) -> Option<()> {
    C::new_from_slices(key, nonce)
        .ok()?
        .try_apply_keystream(bytes)
        .ok()
}

/// The server's keys, for the files of one account.
#[derive(Clone)]
pub struct Keys {
    account: String,
    secrets: Vec<Zeroizing<String>>,
}

impl std::fmt::Debug for Keys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Keys")
            .field("account", &self.account)
            .finish_non_exhaustive()
    }
}

/// The key of a file.
pub struct FileKey {
    cipher: Cipher,
    key: Zeroizing<Vec<u8>>,
    nonce: Vec<u8>,
}

impl std::fmt::Debug for FileKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FileKey")
            .field("cipher", &self.cipher)
            .finish_non_exhaustive()
    }
}

impl Keys {
    /// `secrets` are the configured keys: the current and the previous one.
    #[must_use]
    pub fn new(account: &str, secrets: &[&str]) -> Self {
        Self {
            account: account.to_owned(),
            secrets: secrets
                .iter()
                .map(|key| Zeroizing::new((*key).to_owned()))
                .collect(),
        }
    }

    /// Decrypts a key file. `name` is `<stream>` for a stream, `<stream>:<number>` for a block, and
    /// `<stream>.<consumer>` for a consumer. Returns `None` if no key matches.
    #[must_use]
    pub fn open(&self, name: &str, key_file: &[u8]) -> Option<FileKey> {
        self.secrets.iter().find_map(|secret| {
            let mut mac = <Hmac<Sha256> as KeyInit>::new_from_slice(secret.as_bytes()).ok()?;
            mac.update(self.account.as_bytes());
            mac.update(name.as_bytes());
            let own = Zeroizing::new(mac.finalize().into_bytes().to_vec());
            [(Cipher::ChaCha, 24), (Cipher::Aes, 16)]
                .into_iter()
                .find_map(|(cipher, nonce_len)| {
                    Some(FileKey {
                        cipher,
                        key: Zeroizing::new(cipher.open(&own, key_file)?),
                        nonce: key_file.get(..nonce_len)?.to_vec(),
                    })
                })
        })
    }
}

impl FileKey {
    /// Decrypts a configuration, an index or a state; `None` when it is damaged.
    #[must_use]
    pub fn open(&self, file: &[u8]) -> Option<Vec<u8>> {
        self.cipher.open(&self.key, file)
    }

    /// Decrypts a block. Blocks are not authenticated; damage shows in the record checksums.
    #[must_use]
    pub fn open_block(&self, mut file: Vec<u8>) -> Option<Vec<u8>> {
        match self.cipher {
            Cipher::ChaCha => apply::<XChaCha20>(&self.key, &self.nonce, &mut file)?,
            Cipher::Aes => apply::<AesStream>(&self.key, &self.nonce, &mut file)?,
        }
        Some(file)
    }
}
