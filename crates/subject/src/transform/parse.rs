//! Parses the destination of a transform, accepting exactly what nats-server does.

use super::apply::fnv1a;
use super::{DestinationToken, TransformError};
use crate::effort;

/// The function names. As in nats-server, the first letter of each word may be in either case.
const NAMES: &[&str] = &[
    "wildcard",
    "partition",
    "random",
    "split",
    "splitFromLeft",
    "splitFromRight",
    "sliceFromLeft",
    "sliceFromRight",
    "left",
    "right",
];

/// Parses `destination` for a source with `wildcards` partial wildcards.
pub(super) fn destination(
    destination: &str,
    wildcards: usize,
) -> Result<Vec<DestinationToken>, TransformError> {
    let tokens = split_tokens(destination);
    let mut after_rest = false;
    for token in &tokens {
        if token.is_empty() {
            return Err(TransformError::Destination);
        }
        if after_rest {
            return Err(TransformError::AfterRest((*token).into()));
        }
        after_rest = *token == ">";
    }
    tokens.into_iter().map(|token| part(token, wildcards)).collect()
}

/// Splits at dots, except inside `{{…}}`, where a separator argument may be a dot.
fn split_tokens(destination: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    let (mut start, mut at, mut inside) = (0, 0, false);
    let bytes = destination.as_bytes();
    let last_closing = destination.rfind("}}");
    effort::spend(bytes.len());
    while at < bytes.len() {
        if bytes[at..].starts_with(b"{{") && last_closing.is_some_and(|closing| closing > at) {
            inside = true;
        } else if bytes[at..].starts_with(b"}}") {
            inside = false;
        } else if bytes[at] == b'.' && !inside {
            tokens.push(&destination[start..at]);
            start = at + 1;
        }
        at += 1;
    }
    tokens.push(&destination[start..]);
    tokens
}

fn part(token: &str, wildcards: usize) -> Result<DestinationToken, TransformError> {
    if token == ">" {
        return Ok(DestinationToken::Rest);
    }
    if token == "*" {
        return Err(TransformError::Subject);
    }
    if let Some(digits) = token.strip_prefix('$')
        && let Ok(n) = digits.parse::<usize>()
    {
        return match n {
            // If the source has no wildcards, nats-server omits the index from the error.
            _ if wildcards == 0 => Err(TransformError::IndexOutOfRange(token.to_owned())),
            n if n > wildcards => Err(TransformError::IndexOutOfRange(format!("{token}: [{n}]"))),
            n => Ok(DestinationToken::Wildcard(n)),
        };
    }
    let Some(inner) = token.strip_prefix("{{").and_then(|t| t.strip_suffix("}}")) else {
        if token.chars().any(char::is_whitespace) {
            return Err(TransformError::Destination);
        }
        return Ok(DestinationToken::Literal(token.as_bytes().into()));
    };
    function(token, inner.trim(), wildcards)
}

fn function(token: &str, inner: &str, wildcards: usize) -> Result<DestinationToken, TransformError> {
    let unknown = || TransformError::UnknownFunction(token.into());
    let (name, rest) = inner.split_once('(').ok_or_else(unknown)?;
    let args = rest.strip_suffix(')').ok_or_else(unknown)?;
    let name = NAMES
        .iter()
        .find(|known| same_name(name.trim_end(), known))
        .ok_or_else(unknown)?;
    let args: Vec<&str> = args.split(',').collect();
    let call = Call {
        token,
        args: &args,
        wildcards,
    };
    match *name {
        "wildcard" => call.wildcard(),
        "partition" => call.partition(),
        "random" => call.random(),
        "split" => call.split(),
        "splitFromLeft" => call.pair(DestinationToken::SplitFromLeft),
        "splitFromRight" => call.pair(DestinationToken::SplitFromRight),
        "sliceFromLeft" => call.pair(DestinationToken::SliceFromLeft),
        "sliceFromRight" => call.pair(DestinationToken::SliceFromRight),
        "left" => call.pair(DestinationToken::Left),
        _ => call.pair(DestinationToken::Right),
    }
}

/// Whether `name` equals `known`, ignoring the case of each word's first letter.
fn same_name(name: &str, known: &str) -> bool {
    let mut word_start = true;
    name.len() == known.len()
        && name.chars().zip(known.chars()).all(|(a, b)| {
            let free = word_start || b.is_uppercase();
            word_start = false;
            a == b || (free && a.eq_ignore_ascii_case(&b))
        })
}

struct Call<'a> {
    token: &'a str,
    args: &'a [&'a str],
    wildcards: usize,
}

impl Call<'_> {
    fn invalid(&self) -> TransformError {
        TransformError::InvalidArgument(self.token.into())
    }

    fn count(&self, n: usize) -> Result<(), TransformError> {
        match self.args.len() {
            len if len < n => Err(TransformError::NotEnoughArguments(self.token.into())),
            len if len > n => Err(TransformError::TooManyArguments(self.token.into())),
            _ => Ok(()),
        }
    }

    fn integer(&self, n: usize) -> Result<i64, TransformError> {
        self.args[n]
            .trim()
            .parse::<i32>()
            .map(i64::from)
            .map_err(|_| self.invalid())
    }

    /// Parses argument `n` as the index of a source wildcard. Negative values become 0, the subject's first token.
    fn index(&self, n: usize) -> Result<usize, TransformError> {
        let value: i64 = self.args[n].trim().parse().map_err(|_| self.invalid())?;
        if self.wildcards == 0 {
            return Err(TransformError::IndexOutOfRange(self.token.into()));
        }
        match usize::try_from(value.max(0)) {
            Ok(i) if i <= self.wildcards => Ok(i),
            _ => Err(TransformError::IndexOutOfRange(format!(
                "{}: [{value}]",
                self.token
            ))),
        }
    }

    fn wildcard(&self) -> Result<DestinationToken, TransformError> {
        if self.args == [""] {
            return Err(TransformError::NotEnoughArguments(self.token.into()));
        }
        self.count(1)?;
        Ok(DestinationToken::Wildcard(self.index(0)?))
    }

    fn partition(&self) -> Result<DestinationToken, TransformError> {
        let buckets = u32::try_from(self.integer(0)?.max(0)).unwrap_or(0);
        let arguments = 1..self.args.len();
        if self.wildcards == 0 && !arguments.is_empty() {
            for n in arguments {
                self.integer(n)?;
            }
            // Without wildcards, nats-server accepts any index and hashes the empty string.
            let constant = fnv1a([]).checked_rem(buckets).unwrap_or(0);
            return Ok(DestinationToken::Literal(constant.to_string().as_bytes().into()));
        }
        let indices: Result<Vec<usize>, _> = arguments.map(|n| self.index(n)).collect();
        Ok(DestinationToken::Partition(buckets, indices?))
    }

    fn random(&self) -> Result<DestinationToken, TransformError> {
        if self.args.len() != 1 {
            return Err(TransformError::NotEnoughArguments(self.token.into()));
        }
        Ok(DestinationToken::Random(
            u32::try_from(self.integer(0)?.max(0)).unwrap_or(0),
        ))
    }

    fn split(&self) -> Result<DestinationToken, TransformError> {
        self.count(2)?;
        let index = self.index(0)?;
        Ok(DestinationToken::Split(index, self.args[1].as_bytes().into()))
    }

    fn pair(&self, make: fn(usize, usize) -> DestinationToken) -> Result<DestinationToken, TransformError> {
        self.count(2)?;
        let size = self.integer(1);
        let index = match self.index(0) {
            // If both arguments are invalid, nats-server reports the malformed one.
            Err(TransformError::IndexOutOfRange(_)) if size.is_err() => return Err(self.invalid()),
            index => index?,
        };
        Ok(make(index, usize::try_from(size?.max(0)).unwrap_or(0)))
    }
}
