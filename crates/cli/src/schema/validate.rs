//! A validator for the subset of JSON Schema that the NATS schemas use. References are not supported.

use natterjack_jsapi::GoTime;
use regex::Regex;
use serde_json::{Map, Value};

/// Returns all violations of `schema` in `data`, each with its path.
pub(super) fn errors(schema: &Value, data: &Value) -> Vec<String> {
    let mut errors = Vec::new();
    check(schema, data, "", &mut errors);
    errors
}

fn check(schema: &Value, data: &Value, path: &str, errors: &mut Vec<String>) {
    let Some(rules) = schema.as_object() else {
        return;
    };
    let location = if path.is_empty() { "the document" } else { path };
    if !has_type(rules.get("type"), data) {
        errors.push(format!(
            "{location}: {data} is not of type {}",
            format_choices(&schema["type"])
        ));
        return;
    }
    if let Some(wanted) = rules.get("const").filter(|wanted| *wanted != data) {
        errors.push(format!("{location}: {data} must be {wanted}"));
    }
    if let Some(Value::Array(choices)) = rules.get("enum")
        && !choices.contains(data)
    {
        errors.push(format!(
            "{location}: {data} is not one of {}",
            format_choices(&schema["enum"])
        ));
    }
    match data {
        Value::Number(number) => range(rules, number.as_f64().unwrap_or(0.0), location, errors),
        Value::String(text) => string(rules, text, location, errors),
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                check(&schema["items"], item, &format!("{path}/{index}"), errors);
            }
        }
        Value::Object(fields) => object(rules, fields, path, errors),
        Value::Null | Value::Bool(_) => {}
    }
    combinators(rules, data, path, errors);
}

/// Checks `type`, which may be a name, a list of names, or absent.
fn has_type(wanted: Option<&Value>, data: &Value) -> bool {
    let is = |name: &str| match data {
        Value::Null => name == "null",
        Value::Bool(_) => name == "boolean",
        Value::Number(number) => {
            name == "number"
                || (name == "integer"
                    && (!number.is_f64() || number.as_f64().is_some_and(|n| n.fract() == 0.0)))
        }
        Value::String(_) => name == "string",
        Value::Array(_) => name == "array",
        Value::Object(_) => name == "object",
    };
    match wanted {
        Some(Value::String(name)) => is(name),
        Some(Value::Array(names)) => names.iter().filter_map(Value::as_str).any(is),
        _ => true,
    }
}

fn format_choices(names: &Value) -> String {
    match names {
        Value::String(name) => name.clone(),
        Value::Array(names) => names.iter().map(format_choices).collect::<Vec<_>>().join(" or "),
        other => other.to_string(),
    }
}

fn range(rules: &Map<String, Value>, number: f64, location: &str, errors: &mut Vec<String>) {
    let limit = |name: &str| rules.get(name).and_then(Value::as_f64);
    if limit("minimum").is_some_and(|min| number < min) {
        errors.push(format!("{location}: {number} is less than {}", rules["minimum"]));
    }
    if limit("maximum").is_some_and(|max| number > max) {
        errors.push(format!("{location}: {number} is more than {}", rules["maximum"]));
    }
}

fn string(rules: &Map<String, Value>, text: &str, location: &str, errors: &mut Vec<String>) {
    let length = text.chars().count() as u64;
    let limit = |name: &str| rules.get(name).and_then(Value::as_u64);
    if limit("minLength").is_some_and(|min| length < min) {
        errors.push(format!(
            "{location}: {text:?} is shorter than {} characters",
            rules["minLength"]
        ));
    }
    if limit("maxLength").is_some_and(|max| length > max) {
        errors.push(format!(
            "{location}: {text:?} is longer than {} characters",
            rules["maxLength"]
        ));
    }
    let pattern = rules.get("pattern").and_then(Value::as_str);
    // Patterns that `regex` cannot compile are ignored.
    if let Some(Ok(pattern)) = pattern.map(Regex::new)
        && !pattern.is_match(text)
    {
        errors.push(format!("{location}: {text:?} does not match {pattern}"));
    }
    if rules.get("format").is_some_and(|format| format == "date-time") && GoTime::parse(text).is_err() {
        errors.push(format!("{location}: {text:?} is not a valid time"));
    }
}

fn object(rules: &Map<String, Value>, fields: &Map<String, Value>, path: &str, errors: &mut Vec<String>) {
    let location = if path.is_empty() { "the document" } else { path };
    for name in rules
        .get("required")
        .and_then(Value::as_array)
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
    {
        if !fields.contains_key(name) {
            errors.push(format!("{location}: {name} is missing"));
        }
    }
    let patterns: Vec<(Regex, &Value)> = rules
        .get("patternProperties")
        .and_then(Value::as_object)
        .into_iter()
        .flatten()
        .filter_map(|(pattern, schema)| Some((Regex::new(pattern).ok()?, schema)))
        .collect();
    for (name, value) in fields {
        let child_path = format!("{path}/{name}");
        let own = rules
            .get("properties")
            .and_then(|properties| properties.get(name));
        let matched = patterns.iter().find(|(pattern, _)| pattern.is_match(name));
        match (
            own.or_else(|| matched.map(|(_, schema)| *schema)),
            rules.get("additionalProperties"),
        ) {
            (Some(schema), _) => check(schema, value, &child_path, errors),
            (None, Some(Value::Bool(false))) => errors.push(format!("{location}: {name} is not allowed")),
            (None, Some(schema)) => check(schema, value, &child_path, errors),
            (None, None) => {}
        }
    }
}

/// Checks `allOf`, `anyOf`, `oneOf` and `not`.
fn combinators(rules: &Map<String, Value>, data: &Value, path: &str, errors: &mut Vec<String>) {
    let location = if path.is_empty() { "the document" } else { path };
    let list = |name: &str| rules.get(name).and_then(Value::as_array);
    for schema in list("allOf").into_iter().flatten() {
        check(schema, data, path, errors);
    }
    let fits = |schema: &Value| {
        let mut inner = Vec::new();
        check(schema, data, path, &mut inner);
        inner.is_empty()
    };
    let count = |schemas: &Vec<Value>| schemas.iter().filter(|schema| fits(schema)).count();
    if list("anyOf").is_some_and(|schemas| count(schemas) == 0) {
        errors.push(format!("{location}: matches none of the allowed schemas"));
    }
    if list("oneOf").is_some_and(|schemas| count(schemas) != 1) {
        errors.push(format!(
            "{location}: not exactly one of the allowed schemas matches"
        ));
    }
    if rules.get("not").is_some_and(fits) {
        errors.push(format!("{location}: matches a forbidden schema"));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn schema_errors_name_their_path() {
        let schema = json!({
            "type": "object", "required": ["name"], "additionalProperties": false,
            "properties": {
                "name": {"type": "string", "minLength": 1, "pattern": "^[a-z]+$"},
                "size": {"type": "integer", "minimum": 1, "maximum": 5},
                "kind": {"enum": ["a", "b"]}, "at": {"type": "string", "format": "date-time"},
                "list": {"type": "array", "items": {"oneOf": [{"const": 1}, {"const": "x"}]}},
            },
        });
        let good =
            json!({"name": "n", "size": 5, "kind": "a", "at": "2026-01-02T03:04:05Z", "list": [1, "x"]});
        assert_eq!(errors(&schema, &good), Vec::<String>::new());
        let bad = json!({"size": 6.5, "kind": "c", "at": "soon", "list": [2], "more": 1});
        let output = errors(&schema, &bad).join("\n");
        for part in [
            "the document: name is missing",
            "/size: 6.5 is not of type integer",
            "/kind: \"c\" is not one of a or b",
            "/at: \"soon\" is not a valid time",
            "/list/0: not exactly one",
            "more is not allowed",
        ] {
            assert!(output.contains(part), "{part}: {output}");
        }
        assert!(errors(&schema, &json!({"name": "N"}))[0].contains("does not match"));
        assert!(errors(&schema, &json!([]))[0].contains("is not of type object"));
    }
}
