//! The JSON field types of each system request, and Go's error texts for type mismatches.

use natterjack_jsapi::json::{Json, is_name};

/// Type of a field.
#[derive(Clone, Copy)]
enum Kind {
    Text,
    Texts,
    Bool,
    /// An integer, with the name of its Go type.
    Number(&'static str),
    /// A string, with the name of its Go type.
    Named(&'static str),
}
use Kind::{Bool, Named, Number, Text, Texts};

/// A field's name and kind.
type Field = (&'static str, Kind);

const INT: Kind = Number("int");
/// The server filter fields, which every request accepts.
const FILTER: &[Field] = &[
    ("server_name", Text),
    ("cluster", Text),
    ("host", Text),
    ("exact_match", Bool),
    ("tags", Texts),
    ("domain", Text),
];

/// Each endpoint with the Go type of its request, and that type's fields.
const PAGES: &[(&str, &str, &[Field])] = &[
    (
        "CONNZ",
        "ConnzEventOptions",
        &[
            ("sort", Named("server.SortOpt")),
            ("auth", Bool),
            ("subscriptions", Bool),
            ("subscriptions_detail", Bool),
            ("offset", INT),
            ("limit", INT),
            ("cid", Number("uint64")),
            ("mqtt_client", Text),
            ("state", Number("server.ConnState")),
            ("user", Text),
            ("acc", Text),
            ("filter_subject", Text),
        ],
    ),
    (
        "SUBSZ",
        "SubszEventOptions",
        &[
            ("offset", INT),
            ("limit", INT),
            ("subscriptions", Bool),
            ("account", Text),
            ("test", Text),
        ],
    ),
    (
        "JSZ",
        "JszEventOptions",
        &[
            ("account", Text),
            ("accounts", Bool),
            ("streams", Bool),
            ("consumer", Bool),
            ("direct_consumer", Bool),
            ("config", Bool),
            ("leader_only", Bool),
            ("offset", INT),
            ("limit", INT),
            ("raft", Bool),
            ("stream_leader_only", Bool),
        ],
    ),
    (
        "HEALTHZ",
        "HealthzEventOptions",
        &[
            ("js-enabled", Bool),
            ("js-enabled-only", Bool),
            ("js-server-only", Bool),
            ("js-meta-only", Bool),
            ("leaf-remotes-connected", Bool),
            ("account", Text),
            ("stream", Text),
            ("consumer", Text),
            ("details", Bool),
        ],
    ),
    (
        "GATEWAYZ",
        "GatewayzEventOptions",
        &[
            ("name", Text),
            ("accounts", Bool),
            ("account_name", Text),
            ("subscriptions", Bool),
            ("subscriptions_detail", Bool),
        ],
    ),
    (
        "PROFILEZ",
        "ProfilezEventOptions",
        &[
            ("name", Text),
            ("debug", INT),
            ("duration", Number("time.Duration")),
        ],
    ),
    (
        "ROUTEZ",
        "RoutezEventOptions",
        &[("subscriptions", Bool), ("subscriptions_detail", Bool)],
    ),
    (
        "STATZ",
        "AccountStatzEventOptions",
        &[("accounts", Texts), ("include_unused", Bool)],
    ),
    (
        "LEAFZ",
        "LeafzEventOptions",
        &[("subscriptions", Bool), ("account", Text)],
    ),
    (
        "RAFTZ",
        "RaftzEventOptions",
        &[("account", Text), ("group", Text)],
    ),
    (
        "IPQUEUESZ",
        "IpqueueszEventOptions",
        &[("all", Bool), ("filter", Text)],
    ),
    ("ACCOUNTZ", "AccountzEventOptions", &[("account", Text)]),
    ("KICK", "KickClientReq", &[("cid", Number("uint64"))]),
    ("LDM", "KickClientReq", &[("cid", Number("uint64"))]),
    ("CONNS", "accNumConnsReq", &[("acc", Text)]),
    ("INFO", "AccInfoEventOptions", &[]),
    ("VARZ", "VarzEventOptions", &[]),
    ("STATSZ", "StatszEventOptions", &[]),
    ("EXPVARZ", "ExpvarzEventOptions", &[]),
];

/// The Go type name and the fields of an endpoint's request.
fn fields(page: &str) -> Option<(&'static str, &'static [Field])> {
    let found = PAGES.iter().find(|(name, ..)| *name == page);
    found.map(|(_, go_type, fields)| (*go_type, *fields))
}

/// Canonical name of the field `name`: Go ignores its case.
pub(super) fn canonical(page: &str, name: &str) -> Option<&'static str> {
    let (_, page_fields) = fields(page)?;
    let all = page_fields.iter().chain(FILTER);
    all.map(|(field, _)| *field).find(|field| is_name(name, field))
}

/// Checks the types of all fields.
///
/// # Errors
/// Go's error text for the first mismatch.
pub(super) fn check(page: &str, body: &Json<'_>) -> Result<(), String> {
    let Some((name, page_fields)) = fields(page) else {
        return Ok(());
    };
    let object = match body {
        Json::Null => return Ok(()),
        Json::Object(object, _) => object,
        _ => {
            let kind = body.kind();
            return Err(format!(
                "json: cannot unmarshal {kind} into Go value of type server.{name}"
            ));
        }
    };
    for (key, value) in object {
        let mut all = page_fields.iter().chain(FILTER);
        if let Some((_, wanted)) = all.find(|(field, _)| is_name(key, field)) {
            check_type(*wanted, value).map_err(|mismatch| match mismatch {
                TypeMismatch::Value(got, kind) => {
                    format!("json: cannot unmarshal {got} into Go struct field {name}.{key} of type {kind}")
                }
                TypeMismatch::Element(at, got) => {
                    format!("json: cannot unmarshal {got} into {name}.{key}.{at} of type string")
                }
            })?;
        }
    }
    Ok(())
}

/// Which part has the wrong type: the value, or an item of a list.
enum TypeMismatch {
    Value(String, &'static str),
    Element(usize, &'static str),
}

fn check_type(wanted: Kind, value: &Json<'_>) -> Result<(), TypeMismatch> {
    let mismatch = |name| Err(TypeMismatch::Value(value.kind().to_owned(), name));
    match (wanted, value) {
        (_, Json::Null) | (Text | Named(_), Json::Text { .. }) | (Bool, Json::Bool(_)) => Ok(()),
        (Number(name), Json::Number(written)) => {
            let is_integer = match name {
                "uint64" => written.parse::<u64>().is_ok(),
                _ => written.parse::<i64>().is_ok(),
            };
            if is_integer {
                return Ok(());
            }
            Err(TypeMismatch::Value(format!("number {written}"), name))
        }
        (Texts, Json::List(items, _)) => {
            let invalid = items
                .iter()
                .position(|item| !matches!(item, Json::Text { .. } | Json::Null));
            invalid.map_or(Ok(()), |at| Err(TypeMismatch::Element(at, items[at].kind())))
        }
        (Text, _) => mismatch("string"),
        (Texts, _) => mismatch("[]string"),
        (Bool, _) => mismatch("bool"),
        (Number(name) | Named(name), _) => mismatch(name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use natterjack_jsapi::json::parse::parse;

    fn error_text(page: &str, body: &str) -> String {
        check(page, &parse(body.as_bytes()).unwrap())
            .err()
            .unwrap_or_default()
    }

    #[test]
    fn type_errors_match_go() {
        for (page, body, expected) in [
            (
                "CONNZ",
                "[]",
                "array into Go value of type server.ConnzEventOptions",
            ),
            (
                "CONNZ",
                r#"{"limit":"x"}"#,
                "string into Go struct field ConnzEventOptions.limit of type int",
            ),
            (
                "CONNZ",
                r#"{"limit":1e2}"#,
                "number 1e2 into Go struct field ConnzEventOptions.limit of type int",
            ),
            (
                "CONNZ",
                r#"{"cid":-1}"#,
                "number -1 into Go struct field ConnzEventOptions.cid of type uint64",
            ),
            (
                "CONNZ",
                r#"{"AUTH":1}"#,
                "number into Go struct field ConnzEventOptions.AUTH of type bool",
            ),
            (
                "VARZ",
                r#"{"host":5}"#,
                "number into Go struct field VarzEventOptions.host of type string",
            ),
            (
                "VARZ",
                r#"{"tags":"a"}"#,
                "string into Go struct field VarzEventOptions.tags of type []string",
            ),
            (
                "VARZ",
                r#"{"tags":["a",5]}"#,
                "number into VarzEventOptions.tags.1 of type string",
            ),
        ] {
            assert_eq!(
                error_text(page, body),
                format!("json: cannot unmarshal {expected}"),
                "{page} {body}"
            );
        }
    }

    #[test]
    fn valid_and_unknown_fields_are_accepted() {
        for body in [
            "null",
            "{}",
            r#"{"limit":-5,"state":7,"other":[],"auth":null,"tags":["a"]}"#,
        ] {
            assert_eq!(error_text("CONNZ", body), "");
        }
        assert_eq!(error_text("IDZ", "[]"), "");
        assert_eq!(canonical("CONNZ", "Limit"), Some("limit"));
    }
}
