//! Imports: subjects of other accounts, optionally under a local name.

use std::borrow::Cow;

use natterjack_subject::transform::Transform;

use super::transform::intersection;
use super::{Kind, Latency, Responses};

/// An import as configured, before validation.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Import {
    /// Stream or service.
    pub kind: Kind,
    /// The account that exports the subject.
    pub account: String,
    /// The subject in the exporting account.
    pub subject: String,
    /// The subject in the importing account, with placeholders such as `$1` for wildcards; empty means `subject`.
    pub to: String,
    /// Prefix of the subject in the importing account.
    pub prefix: String,
    /// Whether the requester's connection info is shared with the service.
    pub share: bool,
    /// Whether message traces continue into the importing account.
    pub allow_trace: bool,
}

impl Import {
    /// Imports the stream `subject` from `account` as `to`.
    #[must_use]
    pub fn stream(account: &str, subject: &str, to: &str) -> Self {
        Self {
            account: account.to_owned(),
            subject: subject.to_owned(),
            to: to.to_owned(),
            ..Self::default()
        }
    }

    /// Imports the service `subject` from `account` as `to`.
    #[must_use]
    pub fn service(account: &str, subject: &str, to: &str) -> Self {
        Self {
            kind: Kind::Service,
            ..Self::stream(account, subject, to)
        }
    }
}

/// A validated stream import.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct StreamImport {
    /// The exporting account.
    pub account: String,
    /// The subject in the exporting account.
    pub subject: String,
    /// The subject in the importing account.
    pub local: String,
    /// Whether message traces continue into the importing account.
    pub allow_trace: bool,
    /// Transforms from the exporter's subject to the local one and back, if the subjects differ and have wildcards.
    pub(super) transforms: Option<(Transform, Transform)>,
}

impl StreamImport {
    /// Translates a subscription to `filter` in the importing account into a filter in the exporting account. Returns
    /// `None` if `filter` does not overlap the import.
    #[must_use]
    pub fn wanted(&self, filter: &[u8]) -> Option<Vec<u8>> {
        let overlap = intersection(filter, self.local.as_bytes())?;
        match &self.transforms {
            Some((_, to_exporter)) => to_exporter.apply(&overlap, &mut || 0),
            None if self.local == self.subject => Some(overlap),
            None => Some(self.subject.as_bytes().to_vec()),
        }
    }

    /// Translates the exporter's `subject` of a message into the importer's.
    #[must_use]
    pub fn local_subject<'a>(&'a self, subject: &'a [u8]) -> Cow<'a, [u8]> {
        match &self.transforms {
            Some((to_local, _)) => match to_local.apply(subject, &mut || 0) {
                Some(local) => local.into(),
                None => subject.into(),
            },
            None if self.local == self.subject => subject.into(),
            None => self.local.as_bytes().into(),
        }
    }
}

/// A validated service import.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct ServiceImport {
    /// The exporting account.
    pub account: String,
    /// The subject in the exporting account.
    pub subject: String,
    /// The subject in the importing account.
    pub local: String,
    /// The subject of the export that allows this import.
    pub export: String,
    /// Whether the requester's connection info is shared with the service.
    pub share: bool,
    /// The response type.
    pub responses: Responses,
    /// Response threshold in nanoseconds; 0 means the default.
    pub threshold_ns: u64,
    /// Latency tracking.
    pub latency: Option<Latency>,
    /// Whether message traces continue into the exporting account.
    pub allow_trace: bool,
    /// Transform from the local subject to the exporter's, if the subjects differ and have wildcards.
    pub(super) transform: Option<Transform>,
}

impl ServiceImport {
    /// Imports the service `subject` of `account` under the same subject, with streamed responses and `share` set.
    #[must_use]
    pub fn open(account: &str, subject: &str) -> Self {
        Self {
            account: account.to_owned(),
            subject: subject.to_owned(),
            local: subject.to_owned(),
            export: subject.to_owned(),
            share: true,
            responses: Responses::Stream,
            threshold_ns: 0,
            latency: None,
            allow_trace: false,
            transform: None,
        }
    }

    /// Translates the importer's `subject` of a request into the exporter's.
    #[must_use]
    pub fn target<'a>(&'a self, subject: &'a [u8]) -> Cow<'a, [u8]> {
        match &self.transform {
            Some(transform) => match transform.apply(subject, &mut || 0) {
                Some(mapped) => mapped.into(),
                None => subject.into(),
            },
            None if self.local == self.subject => subject.into(),
            None => self.subject.as_bytes().into(),
        }
    }
}
