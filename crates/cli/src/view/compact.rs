//! Shortens server names by removing their common domain suffix, to keep tables narrow.

use std::net::IpAddr;

use super::Cell;

/// The domain that several host names share.
#[derive(Debug, Default)]
pub(crate) struct NameShortener {
    /// The common suffix, such as `.example.net`; empty if there is none.
    suffix: String,
}

impl NameShortener {
    /// Finds the common suffix of `names`. Every name keeps at least its first label, and IP addresses stay whole.
    pub(crate) fn new<'a>(names: impl IntoIterator<Item = &'a str>) -> Self {
        let mut names = names
            .into_iter()
            .filter(|name| name.parse::<IpAddr>().is_err())
            .map(|name| name.split('.').rev().collect::<Vec<_>>());
        let Some(mut shared) = names.next() else {
            return Self::default();
        };
        shared.pop();
        for name in names {
            let max = name.len().saturating_sub(1);
            let same = shared
                .iter()
                .zip(&name)
                .take(max)
                .take_while(|(a, b)| a == b)
                .count();
            shared.truncate(same);
        }
        let parts = shared.iter().rev().map(|part| format!(".{part}"));
        Self {
            suffix: parts.collect(),
        }
    }

    /// A cell that displays the short name and serializes the full name.
    pub(crate) fn cell(&self, name: &str) -> Cell {
        Cell::new(name.strip_suffix(self.suffix.as_str()).unwrap_or(name), name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn short(names: &[&str]) -> Vec<String> {
        let compact = NameShortener::new(names.iter().copied());
        names.iter().map(|name| compact.cell(name).text).collect()
    }

    #[test]
    fn a_shared_domain_is_left_out() {
        assert_eq!(short(&["n1.a.net", "n2.a.net"]), ["n1", "n2"]);
        assert_eq!(short(&["n1.a.net", "n2.b.net"]), ["n1.a", "n2.b"]);
        assert_eq!(short(&["n1.a.net"]), ["n1"]);
        assert_eq!(short(&["n1", "n2"]), ["n1", "n2"]);
        assert_eq!(short(&["a.net", "n1.a.net"]), ["a", "n1.a"]);
        assert_eq!(short(&["127.0.0.1", "127.0.0.1"]), ["127.0.0.1"; 2]);
        assert_eq!(short(&[]), Vec::<String>::new());
    }
}
