//! Detects changes of certificate, key and CA files by their content.

use natterjack_config::Tls;
use sha2::{Digest as _, Sha256};

use crate::files::{FileError, read_bytes, regular};

/// Polls between attempts with the same files: the cause of a failure may be an OCSP responder that is down.
const RETRY_POLLS: u64 = 30;

/// A hash of the content of a block's files.
pub type Fingerprint = [u8; 32];

pub fn paths(tls: &Tls) -> impl Iterator<Item = &str> {
    let pairs = tls.certificates.iter();
    let files = pairs.flat_map(|pair| [&pair.cert_file, &pair.key_file]);
    files.chain(&tls.ca_file).map(String::as_str)
}

pub fn read_regular(path: &str) -> Result<Vec<u8>, FileError> {
    read_bytes(regular(path)?)
}

pub fn fingerprint(tls: &Tls) -> Fingerprint {
    let mut all = Sha256::new();
    for path in paths(tls) {
        all.update(Sha256::digest(read_regular(path).unwrap_or_default()));
    }
    all.finalize().into()
}

/// Decides when changed files are loaded.
#[derive(Debug, Default)]
pub struct ChangeDetector {
    seen: Fingerprint,
    /// Polls since `seen` changed.
    polls: u64,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Attempt {
    First,
    Retry,
}

impl ChangeDetector {
    /// Files are loaded once two polls agree, so that a writer can finish all of them.
    pub fn poll(&mut self, loaded: Fingerprint, current: Fingerprint) -> Option<Attempt> {
        self.polls = if current == self.seen { self.polls + 1 } else { 0 };
        self.seen = current;
        match self.polls {
            _ if current == loaded => None,
            1 => Some(Attempt::First),
            polls => (polls % RETRY_POLLS == 1).then_some(Attempt::Retry),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_loaded_once_they_have_settled() {
        let mut changes = ChangeDetector::default();
        let mut poll = |current| changes.poll([1; 32], [current; 32]);
        assert_eq!([1, 1, 2, 3].map(&mut poll), [None, None, None, None]);
        assert_eq!(poll(3), Some(Attempt::First));
        let later: Vec<_> = (0..RETRY_POLLS).filter_map(|_| poll(3)).collect();
        assert_eq!(later, [Attempt::Retry]);
    }
}
