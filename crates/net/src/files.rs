//! Reads files, with error messages worded as Go words them.

use std::io;

/// Formats a file error as Go does.
pub fn file_error(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::NotFound => "no such file or directory".to_owned(),
        io::ErrorKind::PermissionDenied => "permission denied".to_owned(),
        io::ErrorKind::IsADirectory => "is a directory".to_owned(),
        io::ErrorKind::NotADirectory => "not a directory".to_owned(),
        _ => error.to_string(),
    }
}

/// Why a file cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error("{} {path}: {}", failed_call(.error), file_error(.error))]
    Io { path: String, error: io::Error },
    #[error("{path} is not a regular file")]
    NotRegular { path: String },
}

/// The system call that fails with `error` in Go.
fn failed_call(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::IsADirectory => "read",
        _ => "open",
    }
}

/// Reads a file.
pub fn read_bytes(path: &str) -> Result<Vec<u8>, FileError> {
    std::fs::read(path).map_err(|error| FileError::Io {
        path: path.to_owned(),
        error,
    })
}
