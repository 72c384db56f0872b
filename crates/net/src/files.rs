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

/// Reads a file.
///
/// # Errors
/// The I/O error, formatted as Go does.
pub fn read_bytes(path: &str) -> Result<Vec<u8>, String> {
    std::fs::read(path).map_err(|error| {
        let verb = match error.kind() {
            io::ErrorKind::IsADirectory => "read",
            _ => "open",
        };
        format!("{verb} {path}: {}", file_error(&error))
    })
}
