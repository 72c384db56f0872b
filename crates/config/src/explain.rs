//! `--explain-config`: lists each option with its effective value, its origin, and whether a reload can change it.
//! Never shows passwords, tokens or keys.

mod addresses;
mod keys;

use std::collections::BTreeMap;

use natterjack_conf::{Kind, Source, Value};

use self::keys::Known;
use crate::flags::Flags;
use crate::redact::redact_url;
use crate::sections::tiers;

/// Substrings of key names whose values are secret.
const SECRETS: [&str; 7] = ["pass", "token", "key", "seed", "secret", "jwt", "sentinel"];
/// Endings of key names that contain such a substring but are not secret.
const NOT_SECRET: [&str; 5] = ["key_file", "trusted_keys", "_tokens", "_cookie", "token_position"];
const HIDDEN: &str = "(not shown)";
/// Longer values do not widen their column.
const VALUE_WIDTH_MAX: usize = 40;

type Map = BTreeMap<String, Value>;

/// Where a value comes from.
#[derive(Clone, Copy)]
enum Origin<'a> {
    Default,
    /// The key as it is spelt in the file, and its value.
    File(&'a str, &'a Value),
    Flag(&'static str),
}

impl<'a> Origin<'a> {
    /// Of two origins of one setting, that with the higher rank wins. The keys of a block are read in sorted order.
    const fn rank(self) -> (u8, &'a str) {
        match self {
            Self::Default => (0, ""),
            Self::File(key, _) => (1, key),
            Self::Flag(_) => (2, ""),
        }
    }

    fn describe(self) -> String {
        match self {
            Self::Default => "default".to_owned(),
            Self::File(_, value) => format!("{}:{}", value.at.file, value.at.line),
            Self::Flag(flag) => format!("flag -{flag}"),
        }
    }
}

/// One row of the output.
struct Line<'a> {
    key: String,
    value: String,
    origin: Origin<'a>,
    reload: &'static str,
}

fn is_secret(key: &str) -> bool {
    SECRETS.iter().any(|word| key.contains(word)) && !NOT_SECRET.iter().any(|end| key.ends_with(end))
}

/// Hides the login and the query of `text` if it may be a URL.
fn without_secrets(key: &str, text: &str) -> String {
    if text.contains(':') || ["url", "route"].iter().any(|word| key.contains(word)) {
        redact_url(text, "***")
    } else {
        text.to_owned()
    }
}

/// Formats a value on one line. Of a block, only the keys are shown.
fn format_value(key: &str, value: &Value) -> String {
    match &value.kind {
        _ if is_secret(key) => HIDDEN.to_owned(),
        Kind::Map(map) => format!("{{ {} }}", map.keys().cloned().collect::<Vec<_>>().join(", ")),
        Kind::List(list) if list.iter().any(|item| item.as_map().is_some()) => {
            format!("[ {} entries ]", list.len())
        }
        Kind::List(list) => {
            let items: Vec<String> = list.iter().map(|item| format_value(key, item)).collect();
            format!("[{}]", items.join(", "))
        }
        Kind::Text(text) => format!("{:?}", without_secrets(key, text)),
        _ => value.go_value(),
    }
}

/// A block of the file.
struct Block<'a, 'p> {
    /// The keys that lead to it, without the indexes of lists.
    path: &'p [&'a str],
    /// What precedes its keys in the output, such as `leafnodes.remotes[0].`.
    prefix: &'p str,
    /// Its content, if the file has it.
    map: Option<&'a Map>,
    /// When a change applies, for a block that shares its table with others, such as `cluster.tls`.
    reload: Option<&'static str>,
}

/// Adds a line for each key of `block`, and for those of the blocks within it.
fn explain_block<'a>(lines: &mut Vec<Line<'a>>, block: &Block<'a, '_>, flags: &Flags) {
    let start = lines.len();
    for key in keys::at(block.path) {
        let name = format!("{}{}", block.prefix, key.names[0]);
        // The last spelling of a key is the one that counts.
        let mut entries = block.map.into_iter().flatten().rev();
        let found = entries.find(|(given, _)| key.names.iter().any(|name| given.eq_ignore_ascii_case(name)));
        let (value, origin) = match (flags.flag_for_key(&name), found) {
            (Some((flag, _)), _) if is_secret(key.names[0]) => (HIDDEN.to_owned(), Origin::Flag(flag)),
            (Some((flag, value)), _) => (without_secrets(key.names[0], value), Origin::Flag(flag)),
            (None, Some((given, value))) => (format_value(key.names[0], value), Origin::File(given, value)),
            (None, None) if key.default.is_empty() => ("-".to_owned(), Origin::Default),
            (None, None) => (key.default.to_owned(), Origin::Default),
        };
        let is_listed = keys::lists_defaults(block.path) || !matches!(origin, Origin::Default);
        if let Some(reload) = block.reload.or(key.reload).filter(|_| is_listed) {
            lines.push(Line {
                key: name,
                value,
                origin,
                reload,
            });
        }
        explain_nested(lines, block, &key, found.map(|(_, value)| value), flags);
    }
    addresses::reconcile(&mut lines[start..], block.prefix);
}

/// Explains the blocks in the `value` of `key`, which belongs to `outer`.
fn explain_nested<'a>(
    lines: &mut Vec<Line<'a>>,
    outer: &Block<'a, '_>,
    key: &Known,
    value: Option<&'a Value>,
    flags: &Flags,
) {
    let name = key.names[0];
    let path = [outer.path, &[name]].concat();
    let shares_table = matches!(
        path[..],
        [_, .., "tls"] | ["resolver_tls"] | ["mqtt" | "cluster" | "gateway" | "leafnodes", "authorization"]
    );
    let mut explain = |path: &[&'a str], step: &str, map| {
        let block = Block {
            path,
            prefix: &format!("{}{name}{step}.", outer.prefix),
            map,
            reload: outer.reload.or_else(|| key.reload.filter(|_| shares_table)),
        };
        explain_block(lines, &block, flags);
    };
    match value.map(|value| &value.kind) {
        Some(Kind::Map(blocks)) if matches!(path[..], ["accounts"] | ["jetstream", "tiers"]) => {
            for (name, value) in blocks {
                let path = [&path[..], &[name.as_str()]].concat();
                explain(&path, &format!(".{name}"), value.as_map());
            }
        }
        Some(Kind::Map(map)) => explain(&path, "", Some(map)),
        Some(Kind::List(items)) => {
            for (index, item) in items.iter().enumerate() {
                explain(&path, &format!("[{index}]"), item.as_map());
            }
        }
        _ if keys::lists_defaults(&path) => explain(&path, "", None),
        _ => {}
    }
}

/// Explains the configuration in `text`, which came from `file`, with `flags` applied: one line per option.
///
/// # Errors
/// The parse error.
pub fn explain(text: &str, file: &str, source: &mut dyn Source, flags: &Flags) -> Result<String, String> {
    let (tree, _) = natterjack_conf::parse_for_server(text, file, source, tiers::is_secret)
        .map_err(|error| error.to_string())?;
    let top = Block {
        path: &[],
        prefix: "",
        map: Some(&tree),
        reload: None,
    };
    let mut lines = Vec::new();
    explain_block(&mut lines, &top, flags);
    addresses::share(&mut lines, "store_dir", "jetstream.store_dir");
    addresses::share(&mut lines, "jetstream.store_dir", "store_dir");
    let head = ["OPTION", "VALUE", "FROM", "CHANGE APPLIES"].map(str::to_owned);
    let cells = |line: Line<'_>| {
        [
            line.key,
            line.value,
            line.origin.describe(),
            line.reload.to_owned(),
        ]
    };
    let rows: Vec<[String; 4]> = std::iter::once(head)
        .chain(lines.into_iter().map(cells))
        .collect();
    let widest = |column: usize| rows.iter().map(|row| row[column].chars().count()).max();
    let [keys, values, origins] = [0, 1, 2].map(|column| widest(column).unwrap_or(0).min(u16::MAX.into()));
    let values = values.min(VALUE_WIDTH_MAX);
    let format = |[key, value, origin, reload]: &[String; 4]| {
        format!("{key:keys$}  {value:values$}  {origin:origins$}  {reload}")
    };
    Ok(rows.iter().map(format).collect::<Vec<_>>().join("\n"))
}

#[cfg(test)]
mod tests {
    use natterjack_conf::NoSource;

    use super::*;
    use crate::flags::{Command, parse};

    /// Checks that the output has a line that begins with each of `expected`, and returns it.
    fn check(text: &str, args: &str, expected: &[&str]) -> String {
        let args = format!("--explain-config -c a.conf {args}");
        let args: Vec<String> = args.split_whitespace().map(String::from).collect();
        let Command::Explain(flags) = parse(&args) else {
            panic!("--explain-config must not start a server");
        };
        let page = explain(text, "a.conf", &mut NoSource, &flags).unwrap();
        let squeezed = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
        let lines: Vec<String> = page.lines().map(squeezed).collect();
        for start in expected {
            assert!(
                lines.iter().any(|line| line.starts_with(start)),
                "no {start} in\n{page}"
            );
        }
        page
    }

    #[test]
    fn each_value_has_its_origin() {
        let text = "port: 4333\nmax_payload: 2MB\njetstream {\n  store_dir: /data\n}\n";
        let expected = [
            "port 5222 flag -p restart",
            "max_payload 2097152 a.conf:2 at once",
            "jetstream.store_dir \"/data\" a.conf:4",
            "store_dir \"/data\" a.conf:4",
            "ping_interval \"2m\" default",
            "mqtt.port 0 default",
        ];
        check(text, "-p 5222", &expected);
    }

    #[test]
    fn nested_blocks_are_listed_without_secrets() {
        let text = "cluster { name: C, routes: [\"nats://u:s3cret@a:1\", \"s3cret@b:2\"], authorization { password: s3cret } }
            Leaf { remotes: [ { urls: \"nats://s3cret@h\", seed: s3cret, tls { ca_file: ca } } ] }
            accounts { tls { users: [ { user: u, pass: s3cret } ], jetstream { max_streams: 3 } } }
            ws { authentication { token: s3cret }, jwt_cookie: c }
            jetstream { ek: s3cret }, default_sentinel: s3cret, gateway { port: 7222 }";
        let expected = [
            "cluster.name \"C\" a.conf:1",
            "cluster.routes [\"nats://***@a:1\", \"***@b:2\"] a.conf:1",
            "cluster.authorization.pass (not shown)",
            "leafnodes.remotes[0].url \"nats://***@h\" a.conf:2",
            "leafnodes.remotes[0].tls.ca_file \"ca\" a.conf:2",
            "accounts.tls.users[0].user \"u\" a.conf:3",
            "accounts.tls.jetstream.max_streams 3 a.conf:3",
            "websocket.authorization.token (not shown) a.conf:4",
            "websocket.jwt_cookie \"c\"",
            "jetstream.key (not shown) a.conf:5",
            "gateway.port 7222 a.conf:5",
            "authorization.token (not shown) flag -auth",
        ];
        let page = check(text, "--auth s3cret", &expected);
        assert!(!page.contains("s3cret"), "{page}");
        let flags = "--cluster nats://u:s3cret@c:6222 --routes nats://u:s3cret@a:1,nats://u:s3cret@b:1";
        let page = check(
            "",
            flags,
            &["cluster.host \"c\" flag", "cluster.port 6222 flag -cluster"],
        );
        assert!(!page.contains("s3cret"), "{page}");
    }

    #[test]
    fn the_queries_of_urls_are_hidden() {
        let text = "authorization { oidc: [ { jwks_url: \"https://h/keys?key=s3cret\" } ] }
            leafnodes { remotes: [ { url: \"wss://h/?token=s3cret\" }, { urls: [ \"h?a=b@s3cret\" ] } ] }
            resolver: \"URL(https://h/jwt?key=s3cret)\", ocsp { url: \"http://u:s3cret@h\" }";
        let page = check(
            text,
            "",
            &["authorization.oidc[0].jwks_url \"https://h/keys?***\""],
        );
        assert!(!page.contains("s3cret"), "{page}");
    }

    #[test]
    fn addresses_agree_with_the_loaded_settings() {
        for (text, flags, host, port) in [
            ("listen: \"a:1\"", "", "a", 1),
            ("listen: \"a:1\"", "-p 2", "a", 2),
            ("listen: \"a:1\", port: 3", "", "a", 3),
            ("listen: \"a:1\", host: b", "", "a", 1),
            ("listen: \"a:1\", net: b", "", "b", 1),
            ("host: b, port: 3", "", "b", 3),
        ] {
            let lines = [
                format!("host \"{host}\" "),
                format!("port {port} "),
                format!("listen \"{host}:{port}\" "),
            ];
            check(text, flags, &lines.each_ref().map(String::as_str));
            let loaded = crate::load(text, "a.conf", &mut NoSource, crate::Options::default()).unwrap();
            assert_eq!(loaded.options.host, host, "{text}");
            assert!(loaded.options.port == port || !flags.is_empty(), "{text}");
        }
        let text = "http: \"a:8222\"\nmqtt { listen: 1883 }";
        check(text, "", &["http_port 8222 a.conf:1", "mqtt.port 1883 a.conf:2"]);
    }
}
