//! nats-server's checksums: 64-bit `HighwayHash`, keyed by the name of the stream, block or consumer.

use highway::{HighwayHash as _, HighwayHasher, Key};
use sha2::{Digest as _, Sha256};

/// Length of a checksum, bytes.
pub(super) const LEN: usize = 8;

/// Computes the checksums of one stream, block or consumer.
#[derive(Debug, Clone)]
pub struct Checksums([u64; 4]);

impl Checksums {
    fn keyed_by(name: &str) -> Self {
        let digest: [u8; 32] = Sha256::digest(name.as_bytes()).into();
        let mut key = [0; 4];
        for (word, bytes) in key.iter_mut().zip(digest.as_chunks().0) {
            *word = u64::from_le_bytes(*bytes);
        }
        Self(key)
    }

    /// For the configuration and the index of a stream.
    #[must_use]
    pub fn of_stream(stream: &str) -> Self {
        Self::keyed_by(stream)
    }

    /// For the configuration of a consumer.
    #[must_use]
    pub fn of_consumer(stream: &str, consumer: &str) -> Self {
        Self::keyed_by(&format!("{stream}/{consumer}"))
    }

    /// For the messages of a block.
    #[must_use]
    pub fn of_block(stream: &str, index: u32) -> Self {
        Self::keyed_by(&format!("{stream}-{index}"))
    }

    /// Checksum of the concatenation of `parts`.
    #[must_use]
    pub fn sum(&self, parts: &[&[u8]]) -> [u8; LEN] {
        let mut hasher = HighwayHasher::new(Key(self.0));
        for part in parts {
            hasher.append(part);
        }
        hasher.finalize64().to_le_bytes()
    }

    /// Checksum of `file` in hex, as stored in `meta.sum`.
    #[must_use]
    pub fn written(&self, file: &[u8]) -> String {
        self.sum(&[file])
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect()
    }
}
