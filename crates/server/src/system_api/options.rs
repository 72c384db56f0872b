//! The body of a system request: the options of a monitoring endpoint, and a server filter.

use natterjack_broker::broker::Broker;
use natterjack_jsapi::json::parse;
use serde_json::Value;

use super::fields;
use crate::monitor::connz;
use crate::monitor::query::Query;

/// Options whose JSON name differs from their HTTP query parameter.
const RENAMED: [(&str, &str); 7] = [
    ("subscriptions", "subs"),
    ("account", "acc"),
    ("consumer", "consumers"),
    ("direct_consumer", "direct-consumers"),
    ("leader_only", "leader-only"),
    ("stream_leader_only", "stream-leader-only"),
    ("filter_subject", connz::FILTER_SUBJECT),
];
/// Connection states, indexed by their number in JSON.
const STATES: [&str; 3] = ["open", "closed", "any"];
/// A request's body.
#[derive(Debug, Default)]
pub(super) struct Options(Value);

impl Options {
    /// Parses the `body` of a request for `page`. The body may be empty.
    ///
    /// # Errors
    /// Go's error text for invalid JSON.
    pub(super) fn parse(page: &str, body: &[u8]) -> Result<Self, String> {
        if body.is_empty() {
            return Ok(Self::default());
        }
        // Only JetStream responses include the error's offset, and their decoder has a different text for truncated
        // input.
        let message = |text: &str| match text.split(" at offset").next() {
            Some("unexpected EOF") => "unexpected end of JSON input".to_owned(),
            message => message.unwrap_or_default().to_owned(),
        };
        fields::check(page, &parse::parse(body).map_err(|e| message(&e.0))?)?;
        let parsed: Value = serde_json::from_slice(body).map_err(|e| e.to_string())?;
        let Value::Object(parsed) = parsed else {
            return Ok(Self::default());
        };
        let canonical = parsed.into_iter().map(|(name, value)| {
            let field = fields::canonical(page, &name).map(str::to_owned);
            (field.unwrap_or(name), value)
        });
        Ok(Self(Value::Object(canonical.collect())))
    }

    /// Returns a string field, or an empty string.
    pub(super) fn text(&self, name: &str) -> &str {
        self.0[name].as_str().unwrap_or_default()
    }

    /// Returns a boolean field, or `false`.
    pub(super) fn flag(&self, name: &str) -> bool {
        self.0[name].as_bool().unwrap_or(false)
    }

    /// Returns an integer field, or 0.
    pub(super) fn number(&self, name: &str) -> u64 {
        self.0[name].as_u64().unwrap_or(0)
    }

    /// Returns a list of strings, or an empty list.
    pub(super) fn texts(&self, name: &str) -> Vec<String> {
        let list = self.0[name].as_array().into_iter().flatten();
        list.filter_map(|v| v.as_str().map(str::to_owned)).collect()
    }

    /// Whether the request is for `server`.
    pub(super) fn is_for(&self, broker: &Broker) -> bool {
        let config = broker.config.load();
        let options = &config.options;
        let matches_filter = |name: &str, actual: &str| {
            let wanted = self.text(name);
            match self.flag("exact_match") {
                _ if wanted.is_empty() => true,
                true => wanted == actual,
                false => actual.contains(wanted),
            }
        };
        let domain = self.text("domain");
        matches_filter("server_name", &broker.name)
            && matches_filter("host", &broker.advertised().0)
            && matches_filter("cluster", &broker.cluster_name())
            && (domain.is_empty() || domain == options.jetstream.domain)
            && self
                .texts("tags")
                .iter()
                .all(|tag| options.tags.contains(&tag.trim().to_lowercase()))
    }

    /// Converts the options to the HTTP query of `page`. `account` overrides the requested account.
    pub(super) fn query(&self, page: &str, account: Option<&str>) -> Query {
        let mut pairs = Vec::new();
        if let Some(account) = account {
            pairs.push(("acc".to_owned(), account.to_owned()));
        }
        for (name, value) in self.0.as_object().into_iter().flatten() {
            let formatted = match value {
                Value::String(text) => text.clone(),
                Value::Bool(_) | Value::Number(_) => value.to_string(),
                _ => continue,
            };
            // HEALTHZ uses the same names in JSON and in the query.
            let renamed = RENAMED.iter().find(|(from, _)| from == name && page != "HEALTHZ");
            match (page, name.as_str()) {
                ("CONNZ", "state") => {
                    let state = value.as_u64().and_then(|n| STATES.get(usize::try_from(n).ok()?));
                    let (name, state) = state.map_or((connz::NO_STATE, "true"), |state| ("state", state));
                    pairs.push((name.to_owned(), state.to_owned()));
                }
                (_, "subscriptions_detail") if *value == Value::Bool(true) => {
                    pairs.insert(0, ("subs".to_owned(), "detail".to_owned()));
                }
                _ => pairs.push((renamed.map_or(name.as_str(), |r| r.1).to_owned(), formatted)),
            }
        }
        Query::from_pairs(pairs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bodies_become_queries() {
        let body = br#"{"subscriptions":true,"acc":"A","state":1,"Limit":5}"#;
        let options = Options::parse("CONNZ", body).unwrap();
        let query = options.query("CONNZ", None);
        assert_eq!(query.text("acc"), Some("A"));
        assert_eq!(query.text("state"), Some("closed"));
        assert_eq!(query.number("limit", 1).unwrap(), 5);
        assert!(query.flag("subs").unwrap());
        let options =
            Options::parse("CONNZ", br#"{"subscriptions_detail":true,"subscriptions":true}"#).unwrap();
        let query = options.query("CONNZ", Some("B"));
        assert_eq!(
            (query.text("subs"), query.text("acc")),
            (Some("detail"), Some("B"))
        );
    }

    #[test]
    fn parse_errors_match_go() {
        for (body, message) in [
            (
                "{bad",
                "invalid character 'b' looking for beginning of object key string",
            ),
            (" ", "unexpected end of JSON input"),
            (
                "[]",
                "json: cannot unmarshal array into Go value of type server.VarzEventOptions",
            ),
        ] {
            assert_eq!(Options::parse("VARZ", body.as_bytes()).unwrap_err(), message);
        }
    }
}
