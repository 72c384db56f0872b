//! Decides which messages of a backup an edit keeps.

use anyhow::{Context as _, bail};
use natterjack_jetstream::archive::Entry;
use natterjack_jsapi::GoTime;
use regex::bytes::Regex;

use super::folder::headers;
use crate::args::Args;
use crate::subscribe::matches;

/// Why a message is dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Dropped {
    Sequence,
    Time,
    Subject,
    Header,
    Payload,
    /// Superseded by newer messages on the same subject.
    Older,
}

impl Dropped {
    pub(super) const fn label(self) -> &'static str {
        match self {
            Self::Sequence => "Dropped by Sequence Filter",
            Self::Time => "Dropped by Time Filter",
            Self::Subject => "Dropped by Subject Filter",
            Self::Header => "Dropped by Header Filter",
            Self::Payload => "Dropped by Payload Filter",
            Self::Older => "Dropped for Newer Messages",
        }
    }
}

/// Message filters from the command line.
pub(super) struct Filters {
    subjects: Vec<String>,
    without_subjects: Vec<String>,
    after: Option<GoTime>,
    before: Option<GoTime>,
    first: u64,
    last: u64,
    /// Header names to match, each with an optional required value.
    headers: Vec<(String, Option<String>)>,
    without_headers: Vec<String>,
    payloads: Vec<Regex>,
    without_payloads: Vec<Regex>,
}

fn expressions(args: &Args, flag: &str) -> anyhow::Result<Vec<Regex>> {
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
            without_subjects: args.all("exclude-subject").to_vec(),
            after: args.when("after")?,
            before: args.when("before")?,
            first: args.count("first-seq")?.unwrap_or(0),
            last: args.count("last-seq")?.unwrap_or(u64::MAX),
            headers: args.all("header").iter().map(pair).collect(),
            without_headers: args.all("exclude-header").to_vec(),
            payloads: expressions(args, "payload-match")?,
            without_payloads: expressions(args, "exclude-payload-match")?,
        };
        if filters.first > filters.last {
            bail!("--first-seq is greater than --last-seq");
        }
        if let (Some(after), Some(before)) = (filters.after, filters.before)
            && after.0 >= before.0
        {
            bail!("--after is not earlier than --before");
        }
        for subject in filters.subjects.iter().chain(&filters.without_subjects) {
            if !natterjack_subject::is_valid_subject(subject.as_bytes()) {
                bail!("{subject:?} is not a valid subject");
            }
        }
        Ok(filters)
    }

    /// Why `message` is dropped; `None` if it is kept.
    pub(super) fn drops(&self, message: &Entry) -> Option<Dropped> {
        if !(self.first..=self.last).contains(&message.seq) {
            return Some(Dropped::Sequence);
        }
        let is_early = self.after.is_some_and(|after| message.ts_ns < after.0);
        if is_early || self.before.is_some_and(|before| message.ts_ns >= before.0) {
            return Some(Dropped::Time);
        }
        let subject = String::from_utf8_lossy(&message.name);
        let is_in = |filters: &[String]| filters.iter().any(|filter| matches(filter, &subject));
        if is_in(&self.without_subjects) || !(self.subjects.is_empty() || is_in(&self.subjects)) {
            return Some(Dropped::Subject);
        }
        let has = |name: &str, value: Option<&str>| {
            headers(&message.headers).any(|(known, given)| {
                known.eq_ignore_ascii_case(name) && value.is_none_or(|value| value == given)
            })
        };
        let is_wanted = |(name, value): &(String, Option<String>)| has(name, value.as_deref());
        if self.without_headers.iter().any(|name| has(name, None))
            || !(self.headers.is_empty() || self.headers.iter().any(is_wanted))
        {
            return Some(Dropped::Header);
        }
        let fits = |all: &[Regex]| all.iter().any(|one| one.is_match(&message.payload));
        (fits(&self.without_payloads) || !(self.payloads.is_empty() || fits(&self.payloads)))
            .then_some(Dropped::Payload)
    }
}
