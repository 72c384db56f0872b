//! Gathers starting inputs from the project's own tests and sources. Short ones double as the dictionary.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// Longer texts are left out: they slow every mutation, and add little.
const TEXT_BYTES_MAX: usize = 2048;

/// The starting inputs of a target. Paths are relative to the workspace, and one that yields nothing is an error.
#[derive(Debug, Default)]
pub(crate) struct Seeds {
    pub(crate) inputs: BTreeSet<Vec<u8>>,
}

impl Seeds {
    /// The seeds of `target`, with the inputs of its earlier findings.
    #[cfg(any(fuzzing, test))]
    pub(crate) fn of(target: &crate::Target) -> Self {
        let mut seeds = Self::default();
        (target.seeds)(&mut seeds);
        let regressions = format!("tests/fuzz/regressions/{}", target.name);
        if root().join(&regressions).exists() {
            seeds.add_files(&regressions, "");
        }
        seeds
    }

    pub(crate) fn add(&mut self, input: impl Into<Vec<u8>>) {
        self.inputs.insert(input.into());
    }

    pub(crate) fn add_texts(&mut self, texts: impl IntoIterator<Item = Vec<u8>>) {
        let mut texts = texts
            .into_iter()
            .filter(|text| text.len() <= TEXT_BYTES_MAX)
            .peekable();
        assert!(texts.peek().is_some(), "a source of seeds has become empty");
        self.inputs.extend(texts);
    }

    /// Adds the files below `path` whose names end with `suffix`.
    pub(crate) fn add_files(&mut self, path: &str, suffix: &str) {
        self.inputs.extend(files(path, suffix));
    }

    /// Adds the string literals of the Rust files below `path`.
    pub(crate) fn add_literals(&mut self, path: &str) {
        self.add_texts(files(path, ".rs").iter().flat_map(|file| literals(file)));
    }

    /// Adds what `pick` takes from each line of the text files below `path`, with escapes resolved.
    pub(crate) fn add_lines(&mut self, path: &str, pick: fn(&str) -> Option<&str>) {
        let texts = texts(path);
        let picked = texts.iter().flat_map(|text| text.lines()).filter_map(pick);
        self.add_texts(picked.map(|line| unescape(line.as_bytes())));
    }
}

pub(crate) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// The contents of the files at or below `path` whose names end with `suffix`.
pub(crate) fn files(path: &str, suffix: &str) -> Vec<Vec<u8>> {
    let (mut found, mut open) = (Vec::new(), vec![root().join(path)]);
    while let Some(path) = open.pop() {
        if let Ok(entries) = fs::read_dir(&path) {
            open.extend(entries.flatten().map(|entry| entry.path()));
        } else if path.to_string_lossy().ends_with(suffix) {
            found.push(fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display())));
        }
    }
    assert!(!found.is_empty(), "{path} has no files *{suffix}");
    found
}

/// The `.txt` files below `path`.
pub(crate) fn texts(path: &str) -> Vec<String> {
    let files = files(path, ".txt");
    files
        .iter()
        .map(|file| String::from_utf8_lossy(file).into_owned())
        .collect()
}

/// The string literals in Rust source, including those in comments.
pub(crate) fn literals(mut source: &[u8]) -> Vec<Vec<u8>> {
    let mut found = Vec::new();
    loop {
        source = match source {
            [] => return found,
            [b'\'', b'"', b'\'', rest @ ..] => rest,
            [b'r', b'#', b'"', rest @ ..] => {
                let len = rest
                    .windows(2)
                    .position(|end| end == b"\"#")
                    .unwrap_or(rest.len());
                found.push(rest[..len].to_vec());
                rest.get(len + 2..).unwrap_or_default()
            }
            [b'"', rest @ ..] => {
                let mut is_escaped = false;
                let len = rest.iter().position(|byte| {
                    let is_end = !is_escaped && *byte == b'"';
                    is_escaped = !is_escaped && *byte == b'\\';
                    is_end
                });
                let len = len.unwrap_or(rest.len());
                found.push(unescape(&rest[..len]));
                rest.get(len + 1..).unwrap_or_default()
            }
            [_, rest @ ..] => rest,
        };
    }
}

/// Resolves the escapes of Rust and of the conformance transcripts.
pub(crate) fn unescape(mut text: &[u8]) -> Vec<u8> {
    let hex = |digits: [u8; 2]| u8::from_str_radix(str::from_utf8(&digits).ok()?, 16).ok();
    let mut out = Vec::new();
    loop {
        let (byte, rest) = match text {
            [] => return out,
            [b'\\', b'\n', rest @ ..] => (None, rest.trim_ascii_start()),
            [b'\\', b'x', high, low, rest @ ..] => (hex([*high, *low]), rest),
            [b'\\', b'r', rest @ ..] => (Some(b'\r'), rest),
            [b'\\', b'n', rest @ ..] => (Some(b'\n'), rest),
            [b'\\', b't', rest @ ..] => (Some(b'\t'), rest),
            [b'\\', b'0', rest @ ..] => (Some(0), rest),
            [b'\\', byte @ (b'\\' | b'"'), rest @ ..] | [byte, rest @ ..] => (Some(*byte), rest),
        };
        out.extend(byte);
        text = rest;
    }
}
