//! `--explain-config`: lists each option with its effective value, its origin, and whether a reload can change it.
//! Never shows passwords, tokens or keys.

use std::collections::BTreeMap;

use natterjack_conf::{Kind, Source, Value};

use crate::flags::Flags;
use crate::table::{Reload, Section, jetstream, operator, presentation, server, tls, websocket};

/// Substrings of key names whose values are secret.
const SECRETS: [&str; 6] = ["pass", "token", "key", "seed", "secret", "jwt"];
/// Keys that contain such a substring but are not secret.
const NOT_SECRET: [&str; 3] = ["key_file", "verify_and_map", "trusted_keys"];
const HIDDEN: &str = "(not shown)";

type Map = BTreeMap<String, Value>;

/// One row of the output.
struct Line {
    key: String,
    value: String,
    origin: String,
    reload: &'static str,
}

/// Formats a value on one line. Blocks and lists are summarized.
fn format_value(key: &str, value: &Value) -> String {
    let is_secret = SECRETS.iter().any(|word| key.contains(word)) && !NOT_SECRET.contains(&key);
    match &value.kind {
        _ if is_secret => HIDDEN.to_owned(),
        Kind::Map(map) => format!("{{ {} }}", map.keys().cloned().collect::<Vec<_>>().join(", ")),
        Kind::List(list) => format!("[ {} entries ]", list.len()),
        // A URL may hold a user and a password.
        Kind::Text(text) if text.contains("://") && text.contains('@') => HIDDEN.to_owned(),
        Kind::Text(text) => format!("{text:?}"),
        _ => value.go_value(),
    }
}

/// The block at `path` in the file.
fn block<'a>(tree: &'a Map, path: &[&str]) -> Option<&'a Map> {
    path.iter().try_fold(tree, |map, name| {
        let found = map.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
        found.and_then(|(_, value)| value.as_map())
    })
}

/// Explains the keys of one section.
fn explain_section<T>(lines: &mut Vec<Line>, section: &Section<T>, tree: &Map, flags: &Flags) {
    let path: Vec<&str> = section
        .place
        .split(" { ")
        .filter(|name| !name.is_empty() && !name.starts_with('…'))
        .collect();
    let block_in_file = block(tree, &path);
    for key in section.keys {
        let reload = match key.reload {
            Reload::Live | Reload::Logged(_) => "at once",
            Reload::Restart(..) => "restart",
            Reload::Custom(when) => when,
            Reload::Unsupported => continue,
        };
        let name = path
            .iter()
            .chain(&key.names[..1])
            .copied()
            .collect::<Vec<_>>()
            .join(".");
        let found = block_in_file.and_then(|map| {
            map.iter()
                .find(|(given, _)| key.names.iter().any(|name| given.eq_ignore_ascii_case(name)))
        });
        let (value, origin) = match (flags.flag_for_key(&name), found) {
            (Some((flag, value)), _) => {
                let value = if SECRETS.iter().any(|word| name.contains(word)) {
                    HIDDEN
                } else {
                    value
                };
                (value.to_owned(), format!("flag -{flag}"))
            }
            (None, Some((_, value))) => (
                format_value(key.names[0], value),
                format!("{}:{}", value.at.file, value.at.line),
            ),
            (None, None) => {
                let default = if key.default.is_empty() { "-" } else { key.default };
                (default.to_owned(), "default".to_owned())
            }
        };
        lines.push(Line {
            key: name,
            value,
            origin,
            reload,
        });
    }
}

/// Explains the configuration in `text`, which came from `file`, with `flags` applied: one line per option.
///
/// # Errors
/// The parse error.
pub fn explain(text: &str, file: &str, source: &mut dyn Source, flags: &Flags) -> Result<String, String> {
    let tree = match natterjack_conf::parse(text, file, source) {
        Ok(tree) => tree,
        Err(natterjack_conf::Error::Empty { .. }) => Map::new(),
        Err(error) => return Err(error.to_string()),
    };
    let mut lines = vec![Line {
        key: "OPTION".to_owned(),
        value: "VALUE".to_owned(),
        origin: "FROM".to_owned(),
        reload: "CHANGE APPLIES",
    }];
    for section in &server::SECTIONS {
        explain_section(&mut lines, section, &tree, flags);
    }
    explain_section(&mut lines, &presentation::TOP, &tree, flags);
    explain_section(&mut lines, &presentation::SYSLOG, &tree, flags);
    explain_section(&mut lines, &presentation::REPORTS, &tree, flags);
    explain_section(&mut lines, &tls::TOP, &tree, flags);
    explain_section(&mut lines, &tls::BLOCK, &tree, flags);
    explain_section(&mut lines, &operator::TOP, &tree, flags);
    explain_section(&mut lines, &websocket::BLOCK, &tree, flags);
    explain_section(&mut lines, &websocket::LOGIN, &tree, flags);
    explain_section(&mut lines, &jetstream::BLOCK, &tree, flags);
    explain_section(&mut lines, &jetstream::LIMITS, &tree, flags);
    explain_section(&mut lines, &jetstream::BATCH, &tree, flags);
    let widest = |width: fn(&Line) -> usize| lines.iter().map(width).max().unwrap_or(0);
    let (keys, values) = (widest(|l| l.key.len()), widest(|l| l.value.chars().count()));
    let origins = widest(|l| l.origin.len());
    let line = |l: &Line| {
        format!(
            "{:keys$}  {:values$}  {:origins$}  {}",
            l.key, l.value, l.origin, l.reload
        )
        .trim_end()
        .to_owned()
    };
    Ok(lines.iter().map(line).collect::<Vec<_>>().join("\n"))
}

#[cfg(test)]
mod tests {
    use natterjack_conf::NoSource;

    use super::*;
    use crate::flags::{Command, parse};

    #[test]
    fn each_value_has_its_origin() {
        let args = ["--explain-config", "-c", "a.conf", "-p", "5222"].map(String::from);
        let Command::Check(flags) = parse(&args) else {
            panic!("--explain-config must not start a server");
        };
        assert!(flags.explains());
        let text = "port: 4333\nmax_payload: 2MB\njetstream {\n  store_dir: /data\n  key: s3cret\n}\n";
        let page = explain(text, "a.conf", &mut NoSource, &flags).unwrap();
        let line = |key: &str| {
            let found = page.lines().find(|line| line.starts_with(&format!("{key} ")));
            found
                .unwrap_or_else(|| panic!("no {key} in {page}"))
                .split_whitespace()
                .collect::<Vec<_>>()
                .join(" ")
        };
        assert_eq!(line("port"), "port 5222 flag -p restart");
        assert_eq!(line("max_payload"), "max_payload 2097152 a.conf:2 at once");
        assert!(line("jetstream.store_dir").starts_with("jetstream.store_dir \"/data\" a.conf:4"));
        assert!(line("jetstream.key").contains("(not shown)") && !page.contains("s3cret"));
        assert!(line("ping_interval").contains("default"));
    }
}
