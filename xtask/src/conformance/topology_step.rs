//! Parses the steps that start, reach and inspect named servers.

use anyhow::{Context, Result, bail};
use serde_json::Value;

use super::step::{Request, connection_letter, unescape};

/// A step of a case with several servers. `tests/conformance/README.md` has the syntax.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum TopologyAction {
    Start {
        server: String,
        config: String,
    },
    Reload {
        server: String,
        config: String,
    },
    Kill {
        server: String,
    },
    Logged {
        server: String,
        text: String,
    },
    Page {
        server: String,
        path: String,
        fields: Fields,
    },
    Connect {
        on: char,
        server: String,
        login: String,
    },
    Ask {
        request: Request,
        fields: Fields,
    },
    Sync {
        from: char,
        to: char,
        published: String,
        subscribed: String,
    },
}

/// The part of a JSON answer that a step looks at.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Fields {
    /// `/a/b,/c`: record the values at these JSON pointers.
    Record(Vec<String>),
    /// `/a/b=2`: repeat the step until the pointer has this value.
    Await(String, Value),
}

impl Fields {
    fn parse(text: &str) -> Result<Self> {
        Ok(match text.split_once('=') {
            Some((pointer, value)) => Self::Await(pointer.to_owned(), serde_json::from_str(value)?),
            None => Self::Record(text.split(',').map(str::to_owned).collect()),
        })
    }
}

/// The value at `pointer`, or null. The token `*` takes all items of a list, sorted, and `#` its length.
pub(super) fn select(json: &Value, pointer: &str) -> Value {
    if let Some((list, rest)) = pointer.split_once("/*") {
        let items = json.pointer(list).and_then(Value::as_array).into_iter().flatten();
        let mut values: Vec<Value> = items.map(|item| select(item, rest)).collect();
        values.sort_by_key(Value::to_string);
        return values.into();
    }
    match pointer.strip_suffix("/#") {
        Some(list) => json
            .pointer(list)
            .and_then(Value::as_array)
            .map_or(0, Vec::len)
            .into(),
        None => json.pointer(pointer).cloned().unwrap_or_default(),
    }
}

impl TopologyAction {
    /// None if `verb` is not one of these steps.
    pub(super) fn parse(verb: &str, rest: &str) -> Result<Option<Self>> {
        let (first, rest) = word(rest);
        let server = first.to_owned();
        let config = || anyhow::Ok(String::from_utf8(unescape(rest)?)?);
        Ok(Some(match verb {
            "server" => Self::Start {
                server,
                config: config()?,
            },
            "reload" => Self::Reload {
                server,
                config: config()?,
            },
            "kill" => Self::Kill { server },
            "logged" => Self::Logged {
                server,
                text: rest.to_owned(),
            },
            "page" => {
                let (path, fields) = rest.split_once(' ').context("a path and fields")?;
                let (path, fields) = (path.to_owned(), Fields::parse(fields)?);
                Self::Page { server, path, fields }
            }
            "connect" => {
                let (server, login) = word(rest);
                let (server, login) = (server.to_owned(), login.to_owned());
                Self::Connect {
                    on: connection_letter(first)?,
                    server,
                    login,
                }
            }
            "ask" => {
                let (fields, request) = word(rest);
                Self::Ask {
                    request: Request::parse(connection_letter(first)?, request, 1)?,
                    fields: Fields::parse(fields)?,
                }
            }
            "sync" => {
                let (to, published, subscribed) = match rest.split(' ').collect::<Vec<_>>()[..] {
                    [to] => (to, "_sync.*", "_sync.*"),
                    [to, published, subscribed] => (to, published, subscribed),
                    _ => bail!("`sync A B` or `sync A B published subscribed`"),
                };
                Self::Sync {
                    from: connection_letter(first)?,
                    to: connection_letter(to)?,
                    published: published.to_owned(),
                    subscribed: subscribed.to_owned(),
                }
            }
            _ => return Ok(None),
        }))
    }
}

fn word(text: &str) -> (&str, &str) {
    text.split_once(' ').unwrap_or((text, ""))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pointers_take_lists_and_lengths() {
        let page = json!({"leafs": [{"name": "b"}, {"name": "a"}]});
        assert_eq!(select(&page, "/leafs/*/name"), json!(["a", "b"]));
        assert_eq!(select(&page, "/leafs/#"), json!(2));
        assert_eq!(select(&page, "/routes/#"), json!(0));
        assert_eq!(select(&page, "/leafs/0/rtt"), Value::Null);
    }
}
