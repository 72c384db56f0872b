//! Exports: which accounts may import a subject.

use natterjack_subject::{is_subset, is_valid_subject};

use super::Kind;

/// The response type of a service export.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Responses {
    /// A single response.
    #[default]
    Single,
    /// Any number of responses, as long as they keep coming.
    Stream,
    /// Any number of responses, ended by an empty message.
    Chunked,
}

impl Responses {
    /// The name shown by monitoring endpoints.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Single => "Singleton",
            Self::Stream => "Streamed",
            Self::Chunked => "Chunked",
        }
    }
}

/// Latency tracking of a service export: where results are published, and the sampling rate.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Latency {
    /// Subject of the results, in the exporting account.
    pub subject: String,
    /// Percentage of requests that are sampled; 0 lets the request headers decide.
    pub sampling: u8,
}

impl Latency {
    /// Measures `sampling` percent of the requests.
    #[must_use]
    pub const fn new(subject: String, sampling: u8) -> Self {
        Self { subject, sampling }
    }
}

/// A subject that an account exports to other accounts.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Export {
    /// Stream or service.
    pub kind: Kind,
    /// The subject.
    pub subject: String,
    /// Accounts that may import it; all if empty.
    pub accounts: Vec<String>,
    /// The token of an imported subject that must be the importer's name, counted from 1; 0 means none.
    pub token_position: usize,
    /// The response type.
    pub responses: Responses,
    /// Response threshold in nanoseconds; 0 means the default.
    pub threshold_ns: u64,
    /// Latency tracking.
    pub latency: Option<Latency>,
    /// Whether message traces continue into this account.
    pub allow_trace: bool,
}

impl Export {
    /// A public stream export.
    #[must_use]
    pub fn stream(subject: &str) -> Self {
        Self {
            subject: subject.to_owned(),
            ..Self::default()
        }
    }

    /// A public service export.
    #[must_use]
    pub fn service(subject: &str) -> Self {
        Self {
            kind: Kind::Service,
            ..Self::stream(subject)
        }
    }

    /// Whether `token_position`, if set, points at a `*` in the subject.
    pub(super) fn has_valid_position(&self) -> bool {
        let Some(index) = self.token_position.checked_sub(1) else {
            return true;
        };
        self.subject.split('.').nth(index) == Some("*")
    }

    /// Whether `account` may import `subject`, which this export covers. With a token position, importing the export's
    /// own wildcard subject is refused, because it names no account.
    fn allows(&self, account: &str, subject: &str) -> bool {
        if let Some(index) = self.token_position.checked_sub(1) {
            return *subject != *self.subject && subject.split('.').nth(index) == Some(account);
        }
        self.accounts.is_empty() || self.accounts.iter().any(|allowed| allowed == account)
    }
}

/// Finds the export that lets `account` import `subject`. An export of exactly that subject decides; otherwise any that
/// covers it will do.
pub(super) fn find_export<'a>(
    exports: &'a [Export],
    kind: Kind,
    account: &str,
    subject: &str,
) -> Option<&'a Export> {
    if !is_valid_subject(subject.as_bytes()) {
        return None;
    }
    let mut candidates = exports.iter().filter(|export| export.kind == kind);
    if let Some(same) = candidates.clone().find(|export| export.subject == subject) {
        return Some(same).filter(|export| export.allows(account, subject));
    }
    candidates.find(|export| {
        is_subset(subject.as_bytes(), export.subject.as_bytes()) && export.allows(account, subject)
    })
}
