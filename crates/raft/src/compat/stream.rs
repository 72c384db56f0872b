//! Deprecated names of the items that need the feature `jetstream`.

use natterjack_jetstream::{Now, StreamGroup};
use natterjack_store::{MsgStore, Seq};

use crate::Checkpoints;
use crate::member::AppliedState;
use crate::snapshot::{self, CHUNK_BYTES, Chunk, Head};

/// Former name of [`snapshot`].
#[deprecated(note = "renamed to `snapshot`")]
pub use crate::snapshot as copy;

/// Former name of [`Chunk`].
#[deprecated(note = "renamed to `Chunk`")]
pub type Piece = Chunk;

/// Former name of [`CHUNK_BYTES`].
#[deprecated(note = "renamed to `CHUNK_BYTES`")]
pub const PIECE_BYTES: usize = CHUNK_BYTES;

/// Former name of [`snapshot::last_intact_seq`].
#[deprecated(note = "renamed to `last_intact_seq`")]
#[must_use]
pub fn whole(store: &dyn MsgStore) -> Seq {
    snapshot::last_intact_seq(store)
}

/// Former name of [`snapshot::install_state`].
///
/// # Errors
/// As [`snapshot::install_state`].
#[deprecated(note = "renamed to `install_state`")]
pub fn take_over(group: &mut StreamGroup, head: &Head, now: Now) -> Result<AppliedState, String> {
    snapshot::install_state(group, head, now)
}

impl Checkpoints {
    /// Former name of [`Self::has_durable_checkpoint`].
    #[deprecated(note = "renamed to `has_durable_checkpoint`")]
    #[must_use]
    pub const fn is_marked(&self) -> bool {
        self.has_durable_checkpoint()
    }
}
