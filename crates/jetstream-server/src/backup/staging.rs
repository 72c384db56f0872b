//! The temporary files of a restore. They are in the store's folder, which may be encrypted, so they are too: with
//! AES-256 in counter mode, under a key that is only in memory. Their content has checksums of its own.

use std::fmt;
use std::fs::File;
use std::io::{self, Read, Seek as _, SeekFrom, Write};
use std::path::Path;

use aes_gcm::aes::Aes256;
use ctr::cipher::{KeyIvInit as _, StreamCipher as _, StreamCipherSeek as _};
use natterjack_files::private;

/// A file starts with its random initial counter.
const IV_BYTES: usize = 16;

/// The key for the files of one restore.
pub(super) struct StagingKey([u8; 32]);

impl fmt::Debug for StagingKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StagingKey")
    }
}

impl StagingKey {
    pub(super) fn random() -> Self {
        Self(rand::random())
    }

    pub(super) fn create(&self, path: &Path) -> io::Result<StagingFile> {
        let (mut file, iv) = (private::create_new(path)?, rand::random::<[u8; IV_BYTES]>());
        file.write_all(&iv)?;
        Ok(self.wrap(file, iv))
    }

    pub(super) fn open(&self, path: &Path) -> io::Result<StagingFile> {
        let (mut file, mut iv) = (File::open(path)?, [0; IV_BYTES]);
        file.read_exact(&mut iv)?;
        Ok(self.wrap(file, iv))
    }

    fn wrap(&self, file: File, iv: [u8; IV_BYTES]) -> StagingFile {
        let cipher = Box::new(ctr::Ctr128BE::new(&self.0.into(), &iv.into()));
        StagingFile { file, cipher }
    }
}

/// A file that is written once from start to end, and then read.
pub(super) struct StagingFile {
    file: File,
    cipher: Box<ctr::Ctr128BE<Aes256>>,
}

impl StagingFile {
    /// Continues reading at this `offset` of the content.
    pub(super) fn seek(&mut self, offset: u64) -> io::Result<()> {
        self.file.seek(SeekFrom::Start(offset + IV_BYTES as u64))?;
        self.cipher.seek(offset);
        Ok(())
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}

impl Read for StagingFile {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read(out)?;
        self.cipher.apply_keystream(&mut out[..count]);
        Ok(count)
    }
}

impl Write for StagingFile {
    fn write(&mut self, content: &[u8]) -> io::Result<usize> {
        let mut encrypted = content.to_vec();
        self.cipher.apply_keystream(&mut encrypted);
        self.file.write_all(&encrypted).map(|()| content.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_key_reads_a_file_and_no_two_files_are_alike() {
        let (folder, key) = (tempfile::tempdir().unwrap(), StagingKey::random());
        let [first, second] = ["first", "second"].map(|name| {
            let path = folder.path().join(name);
            let mut file = key.create(&path).unwrap();
            file.write_all(b"one pair").unwrap();
            file.write_all(b" of boots, and two of socks").unwrap();
            std::fs::read(path).unwrap().split_off(IV_BYTES)
        });
        assert!(first != second && !String::from_utf8_lossy(&first).contains("boots"));
        let read = |key: &StagingKey| {
            let (mut file, mut text) = (key.open(&folder.path().join("first")).unwrap(), Vec::new());
            file.seek(19).unwrap();
            file.read_to_end(&mut text).unwrap();
            text
        };
        assert_eq!(read(&key), b"and two of socks");
        assert_ne!(read(&StagingKey::random()), b"and two of socks");
    }
}
