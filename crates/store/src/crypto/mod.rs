//! Encryption at rest. The operator's key decrypts the store's key (`keys`), from which each file's key is derived
//! (`vault`). Changing the operator's key therefore rewrites only the `KEYS` file.
//!
//! To encrypt a new file, call [`Vault::new_file_key`], store the [`FileKey`] in the clear, and pass each unit (such as
//! a block of a few kilobytes) through [`Sealer::seal`] with its position as associated data. The unit then decrypts
//! only at that position, with the sealer that [`Vault::open`] derives from the [`FileKey`]. Small files that are
//! written in one piece use [`encode_file`] and [`decode_file`]. Without a key the vault is `None`, and those two
//! functions only add and check the envelope.

mod keys;
mod vault;

use std::fmt;
use std::io;
use std::path::Path;

use bytes::Bytes;
use zeroize::Zeroizing;

use crate::codec;

pub(crate) use keys::{exist as keys_exist, open as open_vault, open_read_only as open_vault_read_only};
pub(crate) use vault::{AEAD_OVERHEAD, FILE_KEY_BYTES, FileKey, Sealer, Vault};

/// First bytes of an encrypted small file.
const ENCRYPTED_MAGIC: [u8; 8] = *b"NJSEAL01";

/// The same for a later format of the content, so that earlier versions refuse it instead of taking it for damage.
const LATER_ENCRYPTED_MAGIC: [u8; 8] = *b"NJSEAL02";
/// The same for the checkpoint of a stream with stubs.
const STUBS_ENCRYPTED_MAGIC: [u8; 8] = *b"NJSEAL03";

/// First bytes of an encrypted file whose content has the format `magic`.
fn encrypted_magic(magic: [u8; 8]) -> [u8; 8] {
    match magic {
        crate::log::BITMAPS_MAGIC => LATER_ENCRYPTED_MAGIC,
        crate::log::STUBS_MAGIC => STUBS_ENCRYPTED_MAGIC,
        _ => ENCRYPTED_MAGIC,
    }
}

/// Cipher of new data. Data of either cipher can be read at any time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Cipher {
    /// ChaCha20-Poly1305.
    #[default]
    ChaCha20Poly1305,
    /// AES-256-GCM.
    Aes256Gcm,
}

impl Cipher {
    pub(crate) const fn to_byte(self) -> u8 {
        match self {
            Self::ChaCha20Poly1305 => 1,
            Self::Aes256Gcm => 2,
        }
    }

    pub(crate) const fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            1 => Some(Self::ChaCha20Poly1305),
            2 => Some(Self::Aes256Gcm),
            _ => None,
        }
    }
}

/// The operator's key: a text of any length. Zeroed when dropped, and never printed.
#[derive(Clone, PartialEq, Eq)]
pub struct Key(Zeroizing<Vec<u8>>);

impl Key {
    /// Creates a key from its text.
    #[must_use]
    pub fn new(text: &str) -> Self {
        Self(Zeroizing::new(text.as_bytes().to_vec()))
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key")
    }
}

/// Settings of encryption.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Encryption {
    /// The current key, or the new key during a rotation.
    pub key: Key,
    /// The old key, during a rotation.
    pub previous: Option<Key>,
    /// The cipher for new files.
    pub cipher: Cipher,
}

/// Returns a file's purpose for key derivation: its magic, its folder's name, and its name without extension. Both
/// copies of a file have the same purpose.
pub(crate) fn purpose(magic: [u8; 8], path: &Path) -> Vec<u8> {
    let folder = path.parent().and_then(Path::file_name).unwrap_or_default();
    let name = path.file_stem().unwrap_or_default();
    let parts = [
        &magic[..],
        folder.as_encoded_bytes(),
        b"/",
        name.as_encoded_bytes(),
    ];
    parts.concat()
}

/// Encodes `content` as the small file at `path`. With a vault it is encrypted, and decrypts only at that path.
///
/// # Errors
/// When the system's random number generator fails.
pub(crate) fn encode_file(
    vault: Option<&Vault>,
    magic: [u8; 8],
    path: &Path,
    content: &[u8],
) -> io::Result<Vec<u8>> {
    let Some(vault) = vault else {
        return Ok(codec::wrap_envelope(magic, content));
    };
    let (key, sealer) = vault.new_file_key(&purpose(magic, path))?;
    let mut out = key.to_bytes().to_vec();
    sealer.seal(&[], content, &mut out)?;
    Ok(codec::wrap_envelope(encrypted_magic(magic), &out))
}

/// Returns the content of the small file at `path`, if it is intact and belongs at that path. An unencrypted file is
/// accepted even with a vault, and is not copied.
pub(crate) fn decode_file(vault: Option<&Vault>, magic: [u8; 8], path: &Path, file: &Bytes) -> Option<Bytes> {
    if let Some(content) = codec::open_envelope(magic, file) {
        return Some(file.slice_ref(content));
    }
    let (head, sealed) =
        codec::open_envelope(encrypted_magic(magic), file)?.split_first_chunk::<FILE_KEY_BYTES>()?;
    let sealer = vault?.open(&FileKey::from_bytes(head)?, &purpose(magic, path))?;
    sealer.open(&[], sealed).map(Bytes::from)
}

/// Checks that the small file at `path`, which should start with `magic`, is not from an unknown version.
///
/// # Errors
/// If the file is intact but has a format that this build does not know.
pub(crate) fn reject_unknown_format(magic: [u8; 8], path: &Path, file: &[u8]) -> io::Result<()> {
    let unknown = codec::unknown_magic(&[magic, encrypted_magic(magic)], file);
    unknown.map_or(Ok(()), |found| Err(codec::unknown_format(path, found)))
}

/// Whether a small file is encrypted, by its first bytes.
pub(crate) fn is_encrypted(file: &[u8]) -> bool {
    [ENCRYPTED_MAGIC, LATER_ENCRYPTED_MAGIC, STUBS_ENCRYPTED_MAGIC]
        .iter()
        .any(|magic| file.starts_with(magic))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAGIC: [u8; 8] = *b"NJTEST01";

    #[test]
    fn small_file_decrypts_only_at_its_path() {
        let vault = Vault::new(Zeroizing::new([7; 32]), Cipher::default());
        let path = Path::new("/s/streams/00000001/CHECKPOINT");
        let file = Bytes::from(encode_file(Some(&vault), MAGIC, path, b"content").unwrap());
        assert!(is_encrypted(&file) && !file.windows(7).any(|w| w == b"content"));
        let open = |path: &str, vault| decode_file(vault, MAGIC, Path::new(path), &file);
        let content = Some(Bytes::from_static(b"content"));
        assert_eq!(open("/s/streams/00000001/CHECKPOINT", Some(&vault)), content);
        assert_eq!(open("/s/streams/00000001/CHECKPOINT.copy", Some(&vault)), content);
        assert_eq!(open("/s/streams/00000002/CHECKPOINT", Some(&vault)), None);
        assert_eq!(open("/s/streams/00000001/CHECKPOINT", None), None);
        let plain = Bytes::from(encode_file(None, MAGIC, path, b"content").unwrap());
        assert_eq!(decode_file(Some(&vault), MAGIC, path, &plain), content);
    }
}
