//! JSON as nats-server reads and writes it: Go's escapes, case-insensitive field names, and Go's error texts.
//!
//! Decoding is strict about types and, optionally, about unknown fields. Encoding keeps the declared field order and
//! omits empty optional fields.

mod macros;
pub mod parse;
mod token;
mod types;
pub mod write;

pub(crate) use macros::{go_enum, go_struct};
pub use parse::Json;
pub use types::Base64;

use std::fmt::Display;

/// Maximum input size in bytes: the largest message that a server can be configured to accept, and the largest JSON
/// document in an archive.
pub const TEXT_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Maximum nesting depth, as in nats-server.
pub const NESTING_MAX: usize = 10_000;
/// Depth beyond which the contents of arrays and objects are discarded. No API type is nested that deeply.
pub const DEPTH_MAX: usize = 64;

/// A JSON error with nats-server's text, without the `invalid JSON: ` prefix that API errors add.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct JsonError(pub String);

/// A type that is encoded and decoded as Go would.
pub trait GoJson {
    /// Its name in Go's error texts.
    const GO_TYPE: &'static str;
    /// Whether `omitempty` leaves it out.
    fn is_empty(&self) -> bool;
    /// Appends its JSON.
    fn encode(&self, out: &mut Vec<u8>);
    /// Decodes `json` into `self`. Errors are recorded in `cx`, which keeps the first.
    fn decode(&mut self, json: &Json<'_>, cx: &mut Decoding);
}

/// A type whose fields can be flattened into another object, like Go's embedded structs.
pub trait GoFields {
    /// Appends its fields to an object.
    fn encode_fields(&self, object: &mut write::ObjectWriter<'_>);
    /// Decodes the field `name`. Returns `false` if there is no such field.
    fn decode_field(&mut self, name: &str, json: &Json<'_>, cx: &mut Decoding) -> bool;
}

/// The state of decoding one document, including its first error.
#[derive(Debug)]
pub struct Decoding {
    root: &'static str,
    strict: bool,
    error: Option<DecodeError>,
    /// Unknown fields that were ignored.
    pub unknown: Vec<String>,
}

/// A decoding error.
#[derive(Debug)]
enum DecodeError {
    Message(String),
    Mismatch(Mismatch),
}

/// A value whose JSON type does not match its field.
#[derive(Debug)]
struct Mismatch {
    found: String,
    go_type: &'static str,
    /// The field names and array indexes leading to the value, outermost first. Filled in as decoding unwinds.
    path: Vec<String>,
    in_list: bool,
}

impl Mismatch {
    fn text(&self, root: &str) -> String {
        let Self { found, go_type, .. } = self;
        if self.path.is_empty() {
            return format!("json: cannot unmarshal {found} into Go value of type server.{root}");
        }
        let kind = if self.in_list { "" } else { "Go struct field " };
        let path = self.path.join(".");
        format!("json: cannot unmarshal {found} into {kind}{root}.{path} of type {go_type}")
    }
}

impl Decoding {
    fn fail(&mut self, error: DecodeError) {
        self.error.get_or_insert(error);
    }

    /// Records that `json` cannot be decoded as a `go_type`.
    pub fn mismatch(&mut self, json: &Json<'_>, go_type: &'static str) {
        self.mismatch_as(json.kind().to_owned(), go_type);
    }

    /// Records that `number` is out of range for `go_type`.
    pub fn out_of_range(&mut self, number: &str, go_type: &'static str) {
        self.mismatch_as(format!("number {number}"), go_type);
    }

    fn mismatch_as(&mut self, found: String, go_type: &'static str) {
        self.fail(DecodeError::Mismatch(Mismatch {
            found,
            go_type,
            path: Vec::new(),
            in_list: false,
        }));
    }

    /// Records a type-specific error message.
    pub fn custom(&mut self, text: String) {
        self.fail(DecodeError::Message(text));
    }

    fn unknown_field(&mut self, name: &str) {
        if self.strict {
            self.custom(format!(
                "json: unknown field {}",
                natterjack_text::go::quote(name)
            ));
        } else {
            self.unknown.push(name.to_owned());
        }
    }

    /// Decodes a value at `place`, a field name or array index. If that produces a mismatch, prepends `place` to its
    /// path and returns it.
    fn within(
        &mut self,
        place: impl Display,
        in_list: bool,
        read: impl FnOnce(&mut Self),
    ) -> Option<&mut Mismatch> {
        let had_error = self.error.is_some();
        read(self);
        match &mut self.error {
            Some(DecodeError::Mismatch(found)) if !had_error => {
                found.in_list |= in_list && found.path.is_empty();
                found.path.insert(0, place.to_string());
                Some(found)
            }
            _ => None,
        }
    }
}

/// Whether the key `written` matches the field `name`. As in Go, case is ignored, and U+017F and U+212A fold to `s` and
/// `k`.
#[must_use]
pub fn is_name(written: &str, name: &str) -> bool {
    let fold = |c| match c {
        '\u{17f}' => 's',
        '\u{212a}' => 'k',
        c => c.to_ascii_lowercase(),
    };
    written.eq_ignore_ascii_case(name)
        || !written.is_ascii() && written.chars().map(fold).eq(name.chars().map(fold))
}

/// Decodes the object `json` into `value`.
pub fn decode_object<T: GoFields + ?Sized>(
    value: &mut T,
    json: &Json<'_>,
    cx: &mut Decoding,
    go_type: &'static str,
) {
    match json {
        Json::Null => {}
        Json::Object(fields, _) => {
            for (name, field) in fields {
                if !value.decode_field(name, field, cx) {
                    cx.unknown_field(name);
                }
            }
        }
        other => cx.mismatch(other, go_type),
    }
}

/// Decodes a request body into a `T`, which errors call `root`. An empty body gives a default `T`, and consecutive
/// values are merged.
///
/// # Errors
/// [`JsonError`] with nats-server's text.
pub fn from_request<T: GoFields + Default>(
    body: &[u8],
    root: &'static str,
    strict: bool,
) -> Result<T, JsonError> {
    let mut value = T::default();
    for json in parse::values(body)? {
        decode_into(&mut value, &json?, root, strict)?;
    }
    Ok(value)
}

/// Decodes a request body that nats-server unmarshals in one piece: errors have no offset, nothing may follow the
/// value, and unknown fields are ignored.
///
/// # Errors
/// [`JsonError`] with nats-server's text.
pub fn from_whole<T: GoFields + Default>(body: &[u8], root: &'static str) -> Result<T, JsonError> {
    let mut value = T::default();
    decode_into(&mut value, &parse::parse_whole(body)?, root, false)?;
    Ok(value)
}

fn decode_into<T: GoFields>(
    value: &mut T,
    json: &Json<'_>,
    root: &'static str,
    strict: bool,
) -> Result<(), JsonError> {
    let mut cx = Decoding {
        root,
        strict,
        error: None,
        unknown: Vec::new(),
    };
    decode_object(value, json, &mut cx, root);
    match cx.error {
        None => Ok(()),
        Some(DecodeError::Message(text)) => Err(JsonError(text)),
        Some(DecodeError::Mismatch(found)) => Err(JsonError(found.text(cx.root))),
    }
}

/// Decodes JSON that this crate or a server produced, ignoring unknown fields.
///
/// # Errors
/// [`JsonError`] with nats-server's text.
pub fn from_slice<T: GoFields + Default>(text: &[u8]) -> Result<T, JsonError> {
    from_request(text, "value", false)
}

/// The JSON of `value` as an object.
#[must_use]
pub fn to_vec<T: GoFields>(value: &T) -> Vec<u8> {
    let mut out = Vec::with_capacity(256);
    let mut object = write::ObjectWriter::new(&mut out);
    value.encode_fields(&mut object);
    object.end();
    out
}
