//! Renders JSON values as YAML for display. Ambiguous strings are quoted as in JSON.

use serde_json::Value;

/// Renders `value` as a YAML document.
pub(super) fn text(value: &Value) -> String {
    let mut text = String::new();
    write(value, 0, &mut text);
    text
}

fn write(value: &Value, depth: usize, text: &mut String) {
    let indent = "  ".repeat(depth);
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                *text += &format!("{indent}{}:", scalar(name));
                write_nested(value, depth + 1, text);
            }
        }
        Value::Array(items) => {
            for item in items {
                *text += &format!("{indent}-");
                if let Value::Object(fields) = item
                    && !fields.is_empty()
                {
                    let mut inner = String::new();
                    write(item, depth + 1, &mut inner);
                    // The first field goes on the same line as the dash.
                    *text += &format!(" {}", inner.trim_start());
                } else {
                    write_nested(item, depth + 1, text);
                }
            }
        }
        other => *text += &format!("{indent}{}\n", plain(other)),
    }
}

/// Writes the value after a key or dash. Scalars and empty collections stay on the same line.
fn write_nested(value: &Value, depth: usize, text: &mut String) {
    let is_empty = match value {
        Value::Object(fields) => fields.is_empty(),
        Value::Array(items) => items.is_empty(),
        _ => true,
    };
    if is_empty {
        *text += &format!(" {}\n", plain(value));
    } else {
        text.push('\n');
        write(value, depth, text);
    }
}

fn plain(value: &Value) -> String {
    match value {
        Value::String(text) => scalar(text),
        other => other.to_string(),
    }
}

fn scalar(text: &str) -> String {
    let is_word = |c: char| c.is_ascii_alphanumeric() || "_./ ()-".contains(c);
    let is_plain = text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
        && !text.ends_with(' ')
        && text.chars().all(is_word)
        && !["true", "false", "null", "yes", "no", "on", "off", "y", "n"]
            .contains(&text.to_ascii_lowercase().as_str());
    if is_plain {
        text.to_owned()
    } else {
        Value::from(text).to_string()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn documents() {
        let value =
            json!({"a": {"b": [1, {"c": "x: y", "d": true}, []]}, "no": "yes", "e": {}, "f": "plain text"});
        let wanted = "a:\n  b:\n    - 1\n    - c: \"x: y\"\n      d: true\n    - []\n\"no\": \"yes\"\ne: {}\nf: plain text\n";
        assert_eq!(text(&value), wanted);
    }
}
