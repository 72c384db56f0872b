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

fn with_path<T>(path: &str, read: io::Result<T>) -> Result<T, FileError> {
    read.map_err(|error| FileError::Io {
        path: path.to_owned(),
        error,
    })
}

/// Reads a file.
pub fn read_bytes(path: &str) -> Result<Vec<u8>, FileError> {
    with_path(path, std::fs::read(path))
}

/// Reads a user's text file.
pub fn read_text(path: &str) -> Result<String, FileError> {
    with_path(path, natterjack_files::read_text(path))
}

/// Returns `path` unless it is a pipe or the like, which would block, or lose its content.
pub fn regular(path: &str) -> Result<&str, FileError> {
    if std::fs::metadata(path).is_ok_and(|file| !file.is_file()) {
        return Err(FileError::NotRegular {
            path: path.to_owned(),
        });
    }
    Ok(path)
}
