//! Keys of what an account exports and imports.

use natterjack_auth::account::{Export, Import, Kind, Responses};
use natterjack_conf::Value;

use super::{Key, Reload, Section};
use crate::loader::walk::{Diagnostics, position};
use crate::sections::links as read;

/// An export or import being read. Like nats-server, it rejects service keys on a stream and the reverse.
#[derive(Debug, Default)]
pub(crate) struct Draft<T> {
    pub(crate) value: T,
    /// Stream or service, once that is known.
    pub(crate) kind: Option<Kind>,
    /// Errors to report, with their positions, if the entry turns out to be of the kind that does not allow their keys.
    pub(crate) wrong_kind_errors: Vec<String>,
    /// Whether the entry is invalid and must be dropped.
    pub(crate) is_invalid: bool,
}

impl<T> Draft<T> {
    /// Reports an error at `value` and marks the entry as invalid.
    pub(crate) fn refuse(&mut self, value: &Value, text: impl AsRef<str>, f: &mut Diagnostics) {
        f.error(value, text);
        self.is_invalid = true;
    }

    /// Records a key that only one kind allows; `text` is the error for the other kind.
    fn note_kind_specific(&mut self, value: &Value, text: &str) {
        self.wrong_kind_errors
            .push(format!("{}: {text}", position(value)));
    }
}

fn token_position(value: &Value, draft: &mut Draft<Export>, f: &mut Diagnostics) {
    match f.integer(value) {
        // An out-of-range position is rejected when the export is validated.
        Some(n) => draft.value.token_position = usize::try_from(n).unwrap_or(usize::MAX),
        None => draft.is_invalid = true,
    }
}

pub(crate) static EXPORT: Section<Draft<Export>> = Section {
    title: "accounts.exports",
    place: "accounts { NAME { exports: [ { … } ] } }",
    about: "Subjects that other accounts may import. Each entry has a stream or a service.",
    keys: &[
        Key {
            names: &["stream"],
            default: "",
            example: "\"news.>\"",
            reload: Reload::Live,
            about: "Subject whose messages other accounts may receive.",
            read: |_, value, draft, f| read::export_subject(Kind::Stream, value, draft, f),
        },
        Key {
            names: &["service"],
            default: "",
            example: "\"orders.*\"",
            reload: Reload::Live,
            about: "Subject to which others may send requests.",
            read: |_, value, draft, f| read::export_subject(Kind::Service, value, draft, f),
        },
        Key {
            names: &["accounts"],
            default: "",
            example: "[ WEB ]",
            reload: Reload::Live,
            about: "Accounts that may import it; all without it.",
            read: |_, value, draft, f| read::accounts(value, draft, f),
        },
        Key {
            names: &["account_token_position"],
            default: "",
            example: "2",
            reload: Reload::Live,
            about: "Position, from 1, of the wildcard token that each importer must fill with its own name.",
            read: |_, value, draft, f| token_position(value, draft, f),
        },
        Key {
            names: &["response_type", "response"],
            default: "single",
            example: "stream",
            reload: Reload::Live,
            about: "Answers to a request: `single`, `stream` for any number, `chunked` for any number up to an empty one.",
            read: |_, value, draft, f| {
                draft.note_kind_specific(value, "Detected response directive on non-service");
                match read::responses(value) {
                    Ok(responses) => draft.value.responses = responses,
                    Err(text) => draft.refuse(value, text, f),
                }
            },
        },
        Key {
            names: &[
                "response_threshold",
                "threshold",
                "response_max_time",
                "response_time",
            ],
            default: "\"2m\"",
            example: "\"10s\"",
            reload: Reload::Live,
            about: "How long a service may take to answer, and between two answers.",
            read: |_, value, draft, f| {
                draft.note_kind_specific(value, "Detected response directive on non-service");
                match read::threshold(value) {
                    Ok(ns) => draft.value.threshold_ns = ns,
                    Err(text) => draft.refuse(value, text, f),
                }
            },
        },
        Key {
            names: &["latency"],
            default: "",
            example: "{ subject: latency.orders, sampling: 10 }",
            reload: Reload::Live,
            about: "Subject for latency measurements, and their sampling: a percentage, or `headers` for traced \
                    requests.",
            read: |_, value, draft, f| {
                draft.note_kind_specific(value, "Detected latency directive on non-service");
                draft.value.latency = read::latency(value, f);
                draft.is_invalid |= draft.value.latency.is_none();
            },
        },
        Key {
            names: &["allow_trace"],
            default: "false",
            example: "true",
            reload: Reload::Live,
            about: "Lets message traces of requests continue in this account.",
            read: |_, value, draft, f| {
                draft.note_kind_specific(value, "Detected allow_trace directive on non-service");
                match f.flag(value) {
                    Some(on) => draft.value.allow_trace = on,
                    None => draft.is_invalid = true,
                }
            },
        },
    ],
};

pub(crate) static IMPORT: Section<Draft<Import>> = Section {
    title: "accounts.imports",
    place: "accounts { NAME { imports: [ { … } ] } }",
    about: "Subjects of other accounts, which must export them. Each entry has a stream or a service.",
    keys: &[
        Key {
            names: &["stream"],
            default: "",
            example: "{ account: SHOP, subject: \"news.>\" }",
            reload: Reload::Live,
            about: "Stream export to import.",
            read: |_, value, draft, f| read::import_source(Kind::Stream, value, draft, f),
        },
        Key {
            names: &["service"],
            default: "",
            example: "{ account: SHOP, subject: \"orders.*\" }",
            reload: Reload::Live,
            about: "Service export to import.",
            read: |_, value, draft, f| read::import_source(Kind::Service, value, draft, f),
        },
        Key {
            names: &["to"],
            default: "",
            example: "\"shop.orders.$1\"",
            reload: Reload::Live,
            about: "Subject in this account, with `$1` for the first wildcard and so on; the same without it.",
            read: |_, value, draft, f| match f.text(value) {
                Some(to) => draft.value.to = to,
                None => draft.is_invalid = true,
            },
        },
        Key {
            names: &["prefix"],
            default: "",
            example: "shop",
            reload: Reload::Live,
            about: "Prefix for the subjects of an imported stream.",
            read: |_, value, draft, f| match f.text(value) {
                Some(prefix) => draft.value.prefix = prefix,
                None => draft.is_invalid = true,
            },
        },
        Key {
            names: &["share"],
            default: "false",
            example: "true",
            reload: Reload::Live,
            about: "Shares the requesting client's details with the service.",
            read: |_, value, draft, f| match f.flag(value) {
                Some(on) => draft.value.share = on,
                None => draft.is_invalid = true,
            },
        },
        Key {
            names: &["allow_trace"],
            default: "false",
            example: "true",
            reload: Reload::Live,
            about: "Lets message traces of an imported stream continue in this account.",
            read: |_, value, draft, f| {
                draft.note_kind_specific(value, "Detected allow_trace directive on a non-stream");
                match f.flag(value) {
                    Some(on) => draft.value.allow_trace = on,
                    None => draft.is_invalid = true,
                }
            },
        },
    ],
};

/// Parses the name of a response type.
pub(crate) fn parse_response_type(name: &str) -> Option<Responses> {
    match name.to_lowercase().as_str() {
        "single" | "singleton" => Some(Responses::Single),
        "stream" => Some(Responses::Stream),
        "chunk" | "chunked" => Some(Responses::Chunked),
        _ => None,
    }
}
