//! The keys of objects: `<account>/<stream>/<id>/head`, and the pieces beside it.

use std::fmt::Write as _;

use sha2::{Digest as _, Sha256};

/// Longest name of a folder, bytes. File systems allow 255.
const NAME_BYTES_MAX: usize = 200;

/// The folder name of an account or a stream. Bytes other than letters, digits, `$`, `-` and `_` become `=XX`.
pub(crate) fn escape(name: &str) -> String {
    let mut out = String::new();
    for byte in name.bytes() {
        if byte.is_ascii_alphanumeric() || b"$-_".contains(&byte) {
            out.push(char::from(byte));
        } else {
            let _infallible = write!(out, "={byte:02X}");
        }
    }
    if out.len() > NAME_BYTES_MAX {
        out.truncate(NAME_BYTES_MAX - 33);
        out.push('.');
        for byte in &Sha256::digest(name)[..16] {
            let _infallible = write!(out, "{byte:02x}");
        }
    }
    out
}

/// Decodes the `=XX` in a folder's name.
#[must_use]
pub fn unescape(folder: &str) -> String {
    let mut parts = folder.split('=');
    let mut name = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        let (code, rest) = part.split_at_checked(2).unwrap_or(("", part));
        name.extend(u8::from_str_radix(code, 16));
        name.extend(rest.as_bytes());
    }
    String::from_utf8_lossy(&name).into_owned()
}

/// The folder of the stream with this `id`.
#[must_use]
pub fn folder(account: &str, stream: &str, id: &str) -> String {
    format!("{}/{}/{}", escape(account), escape(stream), escape(id))
}

pub(crate) fn head(folder: &str) -> String {
    format!("{folder}/head")
}

/// Returns the first and last sequence and the writer's number, if `name` is that of a piece.
pub(crate) fn parse_piece(name: &str) -> Option<(u64, u64, u64)> {
    let fields: Vec<&str> = name.strip_suffix(".piece")?.split('-').collect();
    let [first, last, writer, random] = fields[..] else {
        return None;
    };
    u64::from_str_radix(random, 16)
        .ok()
        .filter(|_| random.len() == 16)?;
    Some((first.parse().ok()?, last.parse().ok()?, writer.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stay_in_their_folder() {
        assert_eq!(folder("$G", "a/../ü", "1f"), "$G/a=2F=2E=2E=2F=C3=BC/1f");
        let (long, longer) = (escape(&"ü".repeat(100)), escape(&"ü".repeat(101)));
        assert!(long.len() == NAME_BYTES_MAX && long != longer);
    }
}
