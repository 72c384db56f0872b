//! The label file, which identifies a stream if everything else is lost. It holds the owner's text and whether the
//! stream was disowned. The text need not be synced. The disowned flag is synced before the owner reports a stream with
//! other files as deleted.

use std::io::{self, IoSlice};
use std::path::Path;

use bytes::Bytes;

use crate::codec::{Decoder, Encoder};
use crate::crypto::{Vault, decode_file, encode_file, is_encrypted};
use crate::disk::stored::read_if_found;
use crate::disk::{Disk, read_file, replace_file};

const MAGIC: [u8; 8] = *b"NJLABL01";
/// File name in the stream's folder.
const NAME: &str = "LABEL";

/// Reads the owner's text from the label in a stream's `folder`, without opening the stream, which would apply the journal
/// to the folder. `None` if the label is missing, damaged or encrypted.
#[must_use]
pub fn read_plain_label(disk: &dyn Disk, folder: &Path) -> Option<Bytes> {
    Label::read(disk, None, folder).ok()?.map(|label| label.text)
}

/// Whether `dir` is known to hold no other file than a label.
#[must_use]
pub fn has_only_label(disk: &dyn Disk, dir: &Path) -> bool {
    disk.list(dir)
        .is_ok_and(|names| names.iter().all(|name| name == NAME))
}

/// Content of the file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Label {
    /// Whether the owner deleted the stream, or never announced it.
    pub(crate) is_disowned: bool,
    pub(crate) text: Bytes,
}

impl Label {
    pub(crate) const DISOWNED: Self = Self {
        is_disowned: true,
        text: Bytes::new(),
    };

    /// Reads the label in `dir`; `None` if it is missing or damaged.
    pub(crate) fn read(disk: &dyn Disk, vault: Option<&Vault>, dir: &Path) -> io::Result<Option<Self>> {
        Self::read_as(disk, vault, dir, dir)
    }

    /// Like [`Self::read`] for a folder that was renamed from `original_dir`, the only path under which it decrypts.
    pub(crate) fn read_as(
        disk: &dyn Disk,
        vault: Option<&Vault>,
        dir: &Path,
        original_dir: &Path,
    ) -> io::Result<Option<Self>> {
        let file = read_if_found(disk, &dir.join(NAME))?;
        Ok(file.and_then(|file| Self::decode(vault, &original_dir.join(NAME), &file.bytes.into())))
    }

    fn decode(vault: Option<&Vault>, path: &Path, file: &Bytes) -> Option<Self> {
        let content = decode_file(vault, MAGIC, path, file)?;
        let mut fields = Decoder(&content);
        Some(Self {
            is_disowned: fields.u8()? != 0,
            text: Bytes::copy_from_slice(fields.bytes()?),
        })
    }

    /// Whether the label in `dir` is unencrypted.
    pub(crate) fn is_plain(disk: &dyn Disk, dir: &Path) -> bool {
        read_file(disk, &dir.join(NAME)).is_ok_and(|file| !is_encrypted(&file))
    }

    /// Writes the label; with `durable`, atomically and with a sync.
    pub(crate) fn write(
        &self,
        disk: &dyn Disk,
        vault: Option<&Vault>,
        dir: &Path,
        durable: bool,
    ) -> io::Result<()> {
        let mut out = Encoder::default();
        out.u8(u8::from(self.is_disowned));
        out.bytes(&self.text);
        let path = dir.join(NAME);
        let file = encode_file(vault, MAGIC, &path, &out.0)?;
        if durable {
            return replace_file(disk, &path, &file);
        }
        // A partial file is invalid and counts as missing.
        match disk.remove(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        disk.open(&path)?.write_at(&mut [IoSlice::new(&file)], 0)
    }
}
