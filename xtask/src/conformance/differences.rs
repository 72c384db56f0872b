//! Intended differences from nats-server, each with its reason.

use std::cell::Cell;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

/// The list in `tests/conformance/differences.toml`.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Differences {
    #[serde(default)]
    difference: Vec<Difference>,
}

/// Our `ours` replaces nats-server's `theirs`. An empty `theirs` means a line that only we send. An empty `ours` for a whole
/// line means one that only nats-server sends.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Difference {
    /// `file`, `file/case`, or `*` for all.
    transcript: String,
    theirs: String,
    ours: String,
    reason: String,
    #[serde(skip)]
    used: Cell<bool>,
}

impl Differences {
    /// Reads the list.
    pub(super) fn parse(text: &str) -> Result<Self> {
        let list: Self = toml::from_str(text).context("differences.toml")?;
        for d in &list.difference {
            let complete = !d.reason.trim().is_empty() && d.theirs != d.ours;
            ensure!(
                complete,
                "differences.toml: {:?} has no reason or no difference",
                d.transcript
            );
        }
        Ok(list)
    }

    /// Whether the answers of one step agree, listed differences aside.
    pub(super) fn agree(&self, file: &str, case: &str, theirs: &[String], ours: &[String]) -> bool {
        if theirs == ours {
            return true;
        }
        let place = format!("{file}/{case}");
        let (mut theirs, mut ours) = (theirs.to_vec(), ours.to_vec());
        let mut applied = Vec::new();
        for d in &self.difference {
            if ["*", file, &place].contains(&d.transcript.as_str()) && d.apply(&mut theirs, &mut ours) {
                applied.push(d);
            }
        }
        let agree = theirs == ours;
        if agree {
            applied.iter().for_each(|d| d.used.set(true));
        }
        agree
    }

    /// Entries that matched no difference.
    pub(super) fn unused(&self) -> Vec<String> {
        let unused = self.difference.iter().filter(|d| !d.used.get());
        unused
            .map(|d| format!("{}: {:?} -> {:?}", d.transcript, d.theirs, d.ours))
            .collect()
    }
}

impl Difference {
    /// Applies the listed differences to nats-server's lines. Returns whether anything changed.
    fn apply(&self, theirs: &mut Vec<String>, ours: &mut Vec<String>) -> bool {
        if self.theirs.is_empty() {
            let before = ours.len();
            ours.retain(|line| *line != self.ours);
            return ours.len() != before;
        }
        let mut changed = false;
        for line in theirs.iter_mut().filter(|l| l.contains(&self.theirs)) {
            *line = line.replace(&self.theirs, &self.ours);
            changed = true;
        }
        theirs.retain(|line| !line.is_empty());
        changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(text: &str) -> Vec<String> {
        text.lines().map(str::to_owned).collect()
    }

    fn one(theirs: &str, ours: &str) -> Differences {
        let text = format!(
            "[[difference]]\ntranscript = \"f/c\"\ntheirs = \"{theirs}\"\nours = \"{ours}\"\nreason = \"because\"\n"
        );
        Differences::parse(&text).unwrap()
    }

    #[test]
    fn excuses_listed_differences_only() {
        let list = one("go1", "rust");
        assert!(!list.agree("f", "other", &lines("a go1 b"), &lines("a rust b")));
        assert!(!list.agree("f", "c", &lines("a go1 b\nx"), &lines("a rust b\ny")));
        assert_eq!(list.unused().len(), 1);
        assert!(list.agree("f", "c", &lines("a go1 b\nx"), &lines("a rust b\nx")));
        assert_eq!(list.unused().len(), 0);
    }

    #[test]
    fn whole_lines() {
        assert!(one("gone", "").agree("f", "c", &lines("gone\nx"), &lines("x")));
        assert!(one("", "new").agree("f", "c", &lines("x"), &lines("new\nx")));
    }

    #[test]
    fn an_entry_has_a_reason() {
        let text = "[[difference]]\ntranscript = \"*\"\ntheirs = \"a\"\nours = \"b\"\nreason = \"\"\n";
        assert!(Differences::parse(text).is_err());
        assert!(Differences::parse("").unwrap().unused().is_empty());
    }
}
