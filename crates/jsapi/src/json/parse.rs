//! JSON values and a non-recursive parser for them, with bounded size and depth and the error texts of nats-server's
//! decoder.

use std::borrow::Cow;

use natterjack_text::go::quote;

use super::token::{Reader, eof};
use super::{DEPTH_MAX, JsonError, NESTING_MAX};

/// A JSON value, borrowed from its text where it can be.
#[derive(Debug, Clone, PartialEq)]
pub enum Json<'a> {
    /// `null`.
    Null,
    /// `true` or `false`.
    Bool(bool),
    /// A number as written.
    Number(&'a str),
    /// A string.
    Text {
        /// Its characters.
        value: Cow<'a, str>,
        /// As written, with quotes.
        raw: &'a [u8],
    },
    /// An array and its source text. Empty if it is nested deeper than [`DEPTH_MAX`].
    List(Vec<Self>, &'a [u8]),
    /// An object's fields in order, and its source text. Empty if it is nested deeper than [`DEPTH_MAX`].
    Object(Vec<(Cow<'a, str>, Self)>, &'a [u8]),
}

impl Json<'_> {
    /// Go's name for this kind of value.
    #[must_use]
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::Bool(_) => "bool",
            Self::Number(_) => "number",
            Self::Text { .. } => "string",
            Self::List(..) => "array",
            Self::Object(..) => "object",
        }
    }

    fn raw(&self) -> &[u8] {
        match self {
            Self::Null => b"null",
            Self::Bool(true) => b"true",
            Self::Bool(false) => b"false",
            Self::Number(written) => written.as_bytes(),
            Self::Text { raw, .. } | Self::List(_, raw) | Self::Object(_, raw) => raw,
        }
    }

    /// The value as written.
    #[must_use]
    pub fn written(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(self.raw())
    }
}

/// nats-server's error for a value that matches no variant of an enum.
pub(crate) fn cannot_unmarshal(json: &Json<'_>) -> String {
    format!("can not unmarshal {}", quote(json.raw()))
}

/// Parses one value. It may be followed by white space or further values, which are validated and dropped.
///
/// # Errors
/// [`JsonError`] with nats-server's text.
pub fn parse(text: &[u8]) -> Result<Json<'_>, JsonError> {
    let mut all = values(text)?;
    let first = all.next().unwrap_or_else(|| Err(eof()))?;
    for further in all {
        further?;
    }
    Ok(first)
}

/// Parses consecutive values, up to and including the first error.
///
/// # Errors
/// [`JsonError`] if the input is too large.
pub fn values(text: &[u8]) -> Result<impl Iterator<Item = Result<Json<'_>, JsonError>>, JsonError> {
    let mut reader = Reader::new(text)?;
    Ok(std::iter::from_fn(move || {
        reader.skip_whitespace();
        if reader.at == text.len() {
            return None;
        }
        let value = reader.value();
        if value.is_err() {
            reader.at = text.len();
        }
        Some(value)
    }))
}

/// Parses `text` as exactly one value.
///
/// # Errors
/// [`JsonError`] with the text that nats-server gives when it unmarshals in one piece.
pub fn parse_whole(text: &[u8]) -> Result<Json<'_>, JsonError> {
    let mut reader = Reader::new(text)?;
    let value = reader.value().and_then(|value| {
        reader.skip_whitespace();
        match reader.text.get(reader.at) {
            Some(_) => Err(reader.unexpected("after top-level value")),
            None => Ok(value),
        }
    });
    value.map_err(|JsonError(text)| match text.rsplit_once(" at offset ") {
        _ if text == "unexpected EOF" => JsonError("unexpected end of JSON input".into()),
        Some((what, _)) => JsonError(what.to_owned()),
        None => JsonError(text),
    })
}

/// An array or object that is not closed yet.
struct OpenContainer<'a> {
    begin: usize,
    /// The key of the next value.
    name: Cow<'a, str>,
    contents: Contents<'a>,
}

enum Contents<'a> {
    List(Vec<Json<'a>>),
    Object(Vec<(Cow<'a, str>, Json<'a>)>),
}

impl<'a> OpenContainer<'a> {
    const fn closing(&self) -> u8 {
        match self.contents {
            Contents::List(_) => b']',
            Contents::Object(_) => b'}',
        }
    }

    fn push(&mut self, value: Json<'a>) {
        match &mut self.contents {
            Contents::List(items) => items.push(value),
            Contents::Object(fields) => fields.push((std::mem::take(&mut self.name), value)),
        }
    }

    fn close(self, raw: &'a [u8]) -> Json<'a> {
        match self.contents {
            Contents::List(items) => Json::List(items, raw),
            Contents::Object(fields) => Json::Object(fields, raw),
        }
    }
}

impl<'a> Reader<'a> {
    fn value(&mut self) -> Result<Json<'a>, JsonError> {
        let mut open = Vec::new();
        loop {
            natterjack_subject::effort::spend(1);
            let first = self.next()?;
            let value = if matches!(first, b'{' | b'[') {
                open.push(self.open(first, open.len())?);
                None
            } else {
                Some(self.scalar(first)?)
            };
            if let Some(complete) = self.advance(&mut open, value)? {
                return Ok(complete);
            }
        }
    }

    /// Consumes the opening bracket of an array or object that is nested in `depth` others.
    fn open(&mut self, bracket: u8, depth: usize) -> Result<OpenContainer<'a>, JsonError> {
        let begin = self.at;
        self.at += 1;
        if depth == NESTING_MAX {
            return Err(JsonError(format!("exceeded max depth at offset {}", self.at)));
        }
        let contents = if bracket == b'{' {
            Contents::Object(Vec::new())
        } else {
            Contents::List(Vec::new())
        };
        let name = Cow::Borrowed("");
        Ok(OpenContainer {
            begin,
            name,
            contents,
        })
    }

    /// Adds `value` to the innermost open container (`None` right after an opening bracket), and advances to the next
    /// value. Returns the outermost value once it is complete.
    fn advance(
        &mut self,
        open: &mut Vec<OpenContainer<'a>>,
        mut value: Option<Json<'a>>,
    ) -> Result<Option<Json<'a>>, JsonError> {
        loop {
            let depth = open.len();
            let Some(container) = open.last_mut() else {
                return Ok(value);
            };
            let is_first = value.is_none();
            if let Some(value) = value.filter(|_| depth <= DEPTH_MAX) {
                container.push(value);
            }
            match self.next()? {
                byte if byte == container.closing() => self.at += 1,
                b',' if !is_first => {
                    self.at += 1;
                    return self.name(container).map(|()| None);
                }
                _ if is_first => return self.name(container).map(|()| None),
                _ => {
                    return Err(self.unexpected(match container.contents {
                        Contents::List(_) => "after array element",
                        Contents::Object(_) => "after object key:value pair",
                    }));
                }
            }
            let raw = &self.text[container.begin..self.at];
            value = open.pop().map(|closed| closed.close(raw));
        }
    }

    /// In an object, parses the next key and its colon.
    fn name(&mut self, container: &mut OpenContainer<'a>) -> Result<(), JsonError> {
        if matches!(container.contents, Contents::List(_)) {
            return Ok(());
        }
        if self.next()? != b'"' {
            return Err(self.unexpected("looking for beginning of object key string"));
        }
        container.name = self.string()?;
        if self.next()? != b':' {
            return Err(self.unexpected("after object key"));
        }
        self.at += 1;
        Ok(())
    }
}
