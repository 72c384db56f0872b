//! Parses and encodes the files of nats-server's file store. Works on byte buffers and does no I/O.
//!
//! ```text
//! jetstream/<account>/streams/<stream>/
//!     meta.inf  meta.sum                    configuration, and its checksum     StreamMeta, Checksums
//!     sources.db                            positions in its sources            SourcesState
//!     msgs/1.blk  2.blk …                   messages in order                   Block, BlockWriter, Walk
//!     msgs/index.db                         which of them are deleted           Index
//!     obs/<consumer>/meta.inf  meta.sum     configuration, and its checksum     ConsumerMeta, Checksums
//!     obs/<consumer>/o.dat                  deliveries and acknowledgements     ConsumerState
//! ```
//! An encrypted store also has key files such as `meta.key` and `1.key`. [`Keys`] decrypts these, and the resulting
//! [`FileKey`] decrypts the data. No input causes a panic: damage yields an error or a [`Record::Damaged`].

mod block;
mod checksum;
mod cipher;
mod compression;
mod consumer;
mod fields;
mod index;
mod meta;
pub mod raft;
mod sources;
mod walk;
mod write;

pub use block::{BadBlock, Block, Message, Record, Records};
pub use checksum::Checksums;
pub use cipher::{FileKey, Keys};
pub use consumer::{ConsumerState, Delivery, Sequences};
pub use index::{Index, IndexedBlock, Removed};
pub use meta::{ConsumerMeta, StreamMeta};
pub use sources::{Position, SourcesState};
pub use walk::{Found, Layout, Walk};
pub use write::BlockWriter;

#[cfg(test)]
mod tests;
