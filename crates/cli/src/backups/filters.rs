//! Decides which messages of a backup an edit keeps.

use anyhow::{Context as _, bail};
use natterjack_formats::archive::Entry;
use natterjack_jsapi::GoTime;
use natterjack_subject::matches;
use regex::bytes::Regex;

use super::directory::headers;
use crate::input::args::Args;

/// Why a message is dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DropReason {
    Sequence,
    Time,
    Subject,
    Header,
    Payload,
    /// Superseded by newer messages on the same subject.
    Superseded,
}

impl DropReason {
    pub(super) const fn label(self) -> &'static str {
        match self {
            Self::Sequence => "Dropped by Sequence Filter",
            Self::Time => "Dropped by Time Filter",
            Self::Subject => "Dropped by Subject Filter",
            Self::Header => "Dropped by Header Filter",
            Self::Payload => "Dropped by Payload Filter",
            Self::Superseded => "Dropped for Newer Messages",
        }
    }
}

/// Message filters from the command line.
pub(super) struct Filters {
    subjects: Vec<String>,
    exclude_subjects: Vec<String>,
    after: Option<GoTime>,
    before: Option<GoTime>,
    first: u64,
    last: u64,
    /// Header names to match, each with an optional required value.
    headers: Vec<(String, Option<String>)>,
    exclude_headers: Vec<String>,
    payloads: Vec<Regex>,
    exclude_payloads: Vec<Regex>,
}

fn regexes(args: &Args, flag: &str) -> anyhow::Result<Vec<Regex>> {
    let all = args.all(flag).iter();
    all.map(|text| Regex::new(text).with_context(|| format!("--{flag} {text:?}")))
        .collect()
}

impl Filters {
    pub(super) fn new(args: &Args) -> anyhow::Result<Self> {
        let pair = |text: &String| match text.split_once(':') {
            Some((name, value)) => (name.to_owned(), Some(value.to_owned())),
            None => (text.clone(), None),
        };
        let filters = Self {
            subjects: args.all("subject").to_vec(),
            exclude_subjects: args.all("exclude-subject").to_vec(),
            after: args.time("after")?,
            before: args.time("before")?,
            first: args.count("first-seq")?.unwrap_or(0),
            last: args.count("last-seq")?.unwrap_or(u64::MAX),
            headers: args.all("header").iter().map(pair).collect(),
            exclude_headers: args.all("exclude-header").to_vec(),
            payloads: regexes(args, "payload-match")?,
            exclude_payloads: regexes(args, "exclude-payload-match")?,
        };
        if filters.first > filters.last {
            bail!("--first-seq is greater than --last-seq");
        }
        if let (Some(after), Some(before)) = (filters.after, filters.before)
            && after.0 >= before.0
        {
            bail!("--after is not earlier than --before");
        }
        for subject in filters.subjects.iter().chain(&filters.exclude_subjects) {
            if !natterjack_subject::is_valid_subject(subject.as_bytes()) {
                bail!("{subject:?} is not a valid subject");
            }
        }
        Ok(filters)
    }

    /// Why `message` is dropped; `None` if it is kept.
    pub(super) fn drop_reason(&self, message: &Entry) -> Option<DropReason> {
        if !(self.first..=self.last).contains(&message.seq) {
            return Some(DropReason::Sequence);
        }
        let is_early = self.after.is_some_and(|after| message.ts_ns < after.0);
        if is_early || self.before.is_some_and(|before| message.ts_ns >= before.0) {
            return Some(DropReason::Time);
        }
        let subject = String::from_utf8_lossy(&message.name);
        let is_in = |filters: &[String]| {
            filters
                .iter()
                .any(|filter| matches(subject.as_bytes(), filter.as_bytes()))
        };
        if is_in(&self.exclude_subjects) || !(self.subjects.is_empty() || is_in(&self.subjects)) {
            return Some(DropReason::Subject);
        }
        let has = |name: &str, value: Option<&str>| {
            headers(&message.headers).any(|(known, given)| {
                known.eq_ignore_ascii_case(name) && value.is_none_or(|value| value == given)
            })
        };
        let is_wanted = |(name, value): &(String, Option<String>)| has(name, value.as_deref());
        if self.exclude_headers.iter().any(|name| has(name, None))
            || !(self.headers.is_empty() || self.headers.iter().any(is_wanted))
        {
            return Some(DropReason::Header);
        }
        let any_matches = |all: &[Regex]| all.iter().any(|regex| regex.is_match(&message.payload));
        (any_matches(&self.exclude_payloads) || !(self.payloads.is_empty() || any_matches(&self.payloads)))
            .then_some(DropReason::Payload)
    }
}
