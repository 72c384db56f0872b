//! Subject mappings and transforms, such as `foo.*` to `bar.{{partition(3,1)}}`. The caller supplies the randomness.
//!
//! The functions, accepted syntax and error texts match what `nats-server -t` reports for `mappings`.

pub mod account;
mod apply;
mod parse;

use crate::subject::SubjectError;
use crate::token::{is_literal, is_valid_subject};

/// Why a transform is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransformError {
    /// The source or destination is not a valid subject, or their wildcards do not match.
    #[error("invalid subject")]
    Subject,
    /// An empty token in the destination, or one with white space.
    #[error("invalid mapping destination: invalid transform")]
    Destination,
    /// A token of the destination after `>`.
    #[error("invalid mapping destination: invalid transform in {0}")]
    AfterRest(String),
    /// No function of that name.
    #[error("invalid mapping destination: unknown function in {0}")]
    UnknownFunction(String),
    /// A wildcard that the source does not have.
    #[error("invalid mapping destination: wildcard index out of range in {0}")]
    IndexOutOfRange(String),
    /// Too few arguments.
    #[error("invalid mapping destination: not enough arguments passed to the function in {0}")]
    NotEnoughArguments(String),
    /// Too many arguments.
    #[error("invalid mapping destination: too many arguments passed to the function in {0}")]
    TooManyArguments(String),
    /// An argument of the wrong form.
    #[error("invalid mapping destination: function argument is invalid or in the wrong format in {0}")]
    InvalidArgument(String),
}

impl From<SubjectError> for TransformError {
    fn from(_: SubjectError) -> Self {
        Self::Subject
    }
}

/// How one token of the destination is produced.
#[derive(Debug, Clone, PartialEq, Eq)]
enum DestinationToken {
    Literal(Box<[u8]>),
    /// The token matched by a source wildcard, counted from 1. Here and below, 0 is the subject's first token, as in
    /// nats-server.
    Wildcard(usize),
    /// Hash of source wildcards (all of the subject, when empty) modulo a count.
    Partition(u32, Vec<usize>),
    Random(u32),
    Split(usize, Box<[u8]>),
    SplitFromLeft(usize, usize),
    SplitFromRight(usize, usize),
    SliceFromLeft(usize, usize),
    SliceFromRight(usize, usize),
    Left(usize, usize),
    Right(usize, usize),
    /// The tokens that `>` of the source matched.
    Rest,
}

/// A rule that rewrites the subjects matching a source filter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transform {
    source: Box<[u8]>,
    destination: Box<[u8]>,
    /// Token index of each `*` of the source.
    wildcards: Vec<usize>,
    /// Token index of the source's `>`, if it ends in one.
    full: Option<usize>,
    parts: Vec<DestinationToken>,
}

impl Transform {
    /// A transform from `source` (`>` if empty) to `destination`.
    ///
    /// # Errors
    /// [`TransformError`] with nats-server's text.
    pub fn new(source: &str, destination: &str) -> Result<Self, TransformError> {
        let source = if source.is_empty() { ">" } else { source };
        if !is_valid_subject(source.as_bytes()) || destination.is_empty() {
            return Err(TransformError::Subject);
        }
        let mut wildcards = Vec::new();
        let mut full = None;
        for (n, token) in source.split('.').enumerate() {
            match token {
                "*" => wildcards.push(n),
                ">" => full = Some(n),
                _ => {}
            }
        }
        let parts = parse::destination(destination, wildcards.len())?;
        let rest = parts.last() == Some(&DestinationToken::Rest);
        if rest != full.is_some() || parts.iter().rev().skip(1).any(|p| *p == DestinationToken::Rest) {
            return Err(TransformError::Subject);
        }
        Ok(Self {
            source: source.as_bytes().into(),
            destination: destination.as_bytes().into(),
            wildcards,
            full,
            parts,
        })
    }

    /// The source filter.
    #[must_use]
    pub fn source(&self) -> &[u8] {
        &self.source
    }

    /// The destination as written.
    #[must_use]
    pub fn destination(&self) -> &[u8] {
        &self.destination
    }

    /// Whether the result is random, and so must not be cached.
    #[must_use]
    pub fn is_random(&self) -> bool {
        self.parts
            .iter()
            .any(|p| matches!(p, DestinationToken::Random(_)))
    }
}

/// One weighted destination of a mapping.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Weighted {
    /// The transform.
    pub transform: Transform,
    /// Percentage of messages.
    pub weight: u8,
    /// Only in the cluster of this name, if not empty.
    pub cluster: String,
}

/// Why a mapping is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MappingError {
    /// A destination is invalid.
    #[error(transparent)]
    Transform(#[from] TransformError),
    /// The weights for a cluster add up to more than 100.
    #[error("total weight needs to be <= 100")]
    Weight,
    /// A destination is listed twice.
    #[error("duplicate entry for {0:?}")]
    Duplicate(String),
}

/// A subject mapping of an account. Messages on `source` go to one of the destinations, chosen by weight. If the
/// weights add up to less than 100, the remaining messages keep their subject.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mapping {
    source: Box<[u8]>,
    literal: bool,
    destinations: Vec<Weighted>,
}

impl Mapping {
    /// A mapping from `source` to destinations given as (destination, weight in percent, cluster).
    ///
    /// # Errors
    /// [`MappingError`] with nats-server's text.
    pub fn new(source: &str, destinations: &[(String, u8, String)]) -> Result<Self, MappingError> {
        let mut list: Vec<Weighted> = Vec::new();
        for (destination, weight, cluster) in destinations {
            if list
                .iter()
                .any(|w| *w.transform.destination == *destination.as_bytes())
            {
                return Err(MappingError::Duplicate(destination.clone()));
            }
            let transform = Transform::new(source, destination)?;
            list.push(Weighted {
                transform,
                weight: *weight,
                cluster: cluster.clone(),
            });
            let total: u32 = list
                .iter()
                .filter(|w| w.cluster == *cluster)
                .map(|w| u32::from(w.weight))
                .sum();
            if total > 100 {
                return Err(MappingError::Weight);
            }
        }
        // The share that the weights leave over needs no entry: `apply` returns `None` for it.
        Ok(Self {
            source: source.as_bytes().into(),
            literal: is_literal(source.as_bytes()),
            destinations: list,
        })
    }

    /// The source filter.
    #[must_use]
    pub fn source(&self) -> &[u8] {
        &self.source
    }

    /// Where it maps to.
    #[must_use]
    pub fn destinations(&self) -> &[Weighted] {
        &self.destinations
    }

    /// Whether the source matches `subject`.
    #[must_use]
    pub fn matches(&self, subject: &[u8]) -> bool {
        if self.literal {
            *self.source == *subject
        } else {
            crate::matches::matches(subject, &self.source)
        }
    }

    /// Whether a destination is for one cluster only.
    #[must_use]
    pub fn names_clusters(&self) -> bool {
        self.destinations.iter().any(|w| !w.cluster.is_empty())
    }

    /// Whether the result is random.
    #[must_use]
    pub fn is_random(&self) -> bool {
        match self.destinations.as_slice() {
            [only] => only.weight != 100 || only.transform.is_random(),
            _ => true,
        }
    }

    /// Whether messages that the weights leave over are dropped in `cluster`, because the source is a destination too.
    #[must_use]
    pub fn drops_rest(&self, cluster: &str) -> bool {
        self.destinations_in(cluster)
            .any(|w| *w.transform.destination == *self.source)
    }

    /// Destinations for `cluster` replace the general ones.
    fn destinations_in<'a>(&'a self, cluster: &'a str) -> impl Iterator<Item = &'a Weighted> {
        let own = !cluster.is_empty() && self.destinations.iter().any(|w| w.cluster == cluster);
        let scope = if own { cluster } else { "" };
        self.destinations.iter().filter(move |w| w.cluster == scope)
    }

    /// Maps `subject`. `None` means that the message keeps its subject, or is dropped if [`Self::drops_rest`].
    pub fn apply(&self, subject: &[u8], cluster: &str, random: &mut dyn FnMut() -> u64) -> Option<Vec<u8>> {
        let draw = random() % 100;
        let mut below = 0;
        for weighted in self.destinations_in(cluster) {
            below += u64::from(weighted.weight);
            if draw < below {
                return weighted.transform.apply(subject, random);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests;
