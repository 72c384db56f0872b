//! Maps flags to configuration fields, with one table per kind of configuration. Only flags given on the command line
//! change a field.

use anyhow::{Context as _, anyhow, bail};
pub(crate) use natterjack_changes::strip_server_metadata;
use serde_json::Value;

use crate::files;
use crate::input::args::Args;
use crate::input::values;

/// How a flag's value is converted to a field value.
#[derive(Debug, Clone, Copy)]
pub(crate) enum FieldType {
    /// An unmodified string.
    Text,
    /// An integer.
    Number,
    /// A size in bytes.
    Size,
    /// A duration in nanoseconds; negative values become 0.
    Duration,
    /// A boolean.
    Switch,
    /// A boolean, negated.
    NegatedSwitch,
    /// One of several keywords, as pairs of CLI value and API value.
    Keyword(&'static [(&'static str, &'static str)]),
    /// An array of strings.
    List,
    /// An object with string values.
    Pairs,
}

/// The fields of streams and consumers that take a keyword.
const KEYWORDS: &[(&str, &[&str])] = &[
    ("retention", &["limits", "interest", "workqueue"]),
    ("discard", &["old", "new"]),
    ("storage", &["file", "memory"]),
    ("compression", &["none", "s2"]),
    ("persist_mode", &["default", "async"]),
    (
        "deliver_policy",
        &[
            "all",
            "last",
            "new",
            "by_start_sequence",
            "by_start_time",
            "last_per_subject",
        ],
    ),
    ("ack_policy", &["none", "all", "explicit", "flow_control"]),
    ("replay_policy", &["instant", "original"]),
    (
        "priority_policy",
        &["none", "overflow", "pinned_client", "prioritized"],
    ),
];

/// A flag and the field it sets.
pub(crate) type Field = (&'static str, &'static str, FieldType);

/// Sets the fields of `config` whose flags were given.
pub(crate) fn apply(config: &mut Value, args: &Args, fields: &[Field]) -> anyhow::Result<()> {
    for (flag, key, kind) in fields {
        let no = format!("no-{flag}");
        let value = match kind {
            FieldType::Switch | FieldType::NegatedSwitch if args.given(flag) || args.given(&no) => {
                Value::from(args.is_on(flag) != matches!(kind, FieldType::NegatedSwitch))
            }
            _ if !args.given(flag) => continue,
            FieldType::List => args.list(flag).into(),
            FieldType::Pairs => args.pairs(flag)?.into(),
            _ => {
                let text = args.text(flag).unwrap_or_default();
                value(*kind, text).map_err(|error| anyhow!("--{flag} {text:?}: {error}"))?
            }
        };
        config[*key] = value;
    }
    Ok(())
}

/// Parses `text` as a field value.
pub(crate) fn value(kind: FieldType, text: &str) -> Result<Value, String> {
    Ok(match kind {
        FieldType::Number => values::number(text)?.into(),
        FieldType::Size => values::size(text)?.into(),
        FieldType::Duration => values::duration(text)?.0.max(0).into(),
        FieldType::Keyword(words) => {
            let known = words.iter().find(|(word, _)| word.eq_ignore_ascii_case(text));
            known
                .map(|(_, word)| Value::from(*word))
                .ok_or_else(|| choices(words))?
        }
        FieldType::List => values::split(text).into(),
        FieldType::Text | FieldType::Switch | FieldType::NegatedSwitch | FieldType::Pairs => text.into(),
    })
}

fn choices(words: &[(&str, &str)]) -> String {
    let words: Vec<&str> = words.iter().map(|(word, _)| *word).collect();
    format!("expected one of {}", words.join(", "))
}

/// Parses a configuration. Whole numbers that other tools write as `1000.0` or `1e9` become integers, which servers
/// require.
pub(crate) fn parse_json(text: &[u8]) -> serde_json::Result<Value> {
    let mut value = serde_json::from_slice(text)?;
    convert_whole_numbers(&mut value);
    Ok(value)
}

fn convert_whole_numbers(value: &mut Value) {
    match value {
        Value::Array(list) => list.iter_mut().for_each(convert_whole_numbers),
        Value::Object(fields) => fields.values_mut().for_each(convert_whole_numbers),
        Value::Number(number) if number.is_f64() => {
            // A whole number is displayed without a fraction or an exponent.
            if let Some(whole) = number
                .as_f64()
                .and_then(|float| float.to_string().parse::<i64>().ok())
            {
                *value = whole.into();
            }
        }
        _ => {}
    }
}

/// Reads a configuration from a JSON file that holds either the configuration itself or a stream or consumer info.
pub(crate) fn from_file(path: &str) -> anyhow::Result<Value> {
    let text = files::read_text(path)?;
    let mut value = parse_json(text.as_bytes()).with_context(|| format!("{path} is not valid JSON"))?;
    if value["config"].is_object() {
        value = value["config"].take();
    }
    if !value.is_object() {
        return Err(anyhow!("{path} does not contain a configuration"));
    }
    check_keywords(&value).with_context(|| path.to_owned())?;
    strip_server_metadata(&mut value);
    Ok(value)
}

/// Fails if a field of a stream's or consumer's configuration has an unknown keyword. A server would not name the field.
pub(crate) fn check_keywords(config: &Value) -> anyhow::Result<()> {
    for (key, value) in config.as_object().into_iter().flatten() {
        let Some((_, words)) = KEYWORDS.iter().find(|(name, _)| name.eq_ignore_ascii_case(key)) else {
            continue;
        };
        if !value.is_null() && value != "" && words.iter().all(|word| value != word) {
            bail!("{key} is {value}: expected one of {}", words.join(", "));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn whole_numbers_become_integers() {
        let parsed =
            parse_json(br#"{"a": 1000.0, "b": [{"c": 1e9}], "d": -1.0, "e": 0.5, "f": 1e30}"#).unwrap();
        assert_eq!(
            parsed,
            json!({"a": 1000, "b": [{"c": 1_000_000_000}], "d": -1, "e": 0.5, "f": 1e30})
        );
    }

    #[test]
    fn values_of_fields() {
        assert_eq!(value(FieldType::Duration, "1m"), Ok(json!(60_000_000_000u64)));
        assert_eq!(value(FieldType::Duration, "-1"), Ok(json!(0)));
        let words = FieldType::Keyword(&[("work", "workqueue"), ("limits", "limits")]);
        assert_eq!(value(words, "Work"), Ok(json!("workqueue")));
        assert_eq!(value(words, "x"), Err("expected one of work, limits".into()));
        let mut config = json!({"metadata": {"_nats.ver": "1", "mine": "2"}});
        strip_server_metadata(&mut config);
        assert_eq!(config, json!({"metadata": {"mine": "2"}}));
    }
}
