//! Creates files and folders that only their owner can use, and reads the text files that users write.

pub mod private;

use std::io;
use std::path::Path;

/// Reads a file that a user wrote, with or without a byte-order mark. See [`natterjack_text::decode`].
///
/// # Errors
/// The file cannot be read, or is neither UTF-8 nor UTF-16 with a byte-order mark.
pub fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    natterjack_text::decode(&std::fs::read(path)?)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}
