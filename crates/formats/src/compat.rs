//! Deprecated aliases for released items that were renamed.

use crate::archive::Packer;
use crate::filestore::{Block, Layout};

/// Former name of [`Checksums`](crate::filestore::Checksums).
#[deprecated(note = "renamed to `Checksums`")]
pub use crate::filestore::Checksums as Sums;

impl Packer {
    /// Former name of [`Self::resume`].
    #[deprecated(note = "renamed to `resume`")]
    #[must_use]
    pub fn behind() -> Self {
        Self::resume()
    }
}

impl Layout {
    /// Former name of [`Self::scan_block`].
    #[deprecated(note = "renamed to `scan_block`")]
    pub fn look(&mut self, block: &Block) {
        self.scan_block(block);
    }
}
