//! Reconciles the lines of options that set the same thing, such as `listen` with `host` and `port`.

use natterjack_conf::Kind;

use super::{Line, Origin};
use crate::loader::walk::listen;

/// Keys that hold a whole address, with the keys of its host and its port.
const ADDRESSES: [(&str, Option<&str>, &str); 3] = [
    ("listen", Some("host"), "port"),
    ("http", None, "http_port"),
    ("https", None, "https_port"),
];

/// Makes the `lines` of the block with the prefix `prefix` show the addresses that the server uses.
pub(super) fn reconcile(lines: &mut [Line<'_>], prefix: &str) {
    for (whole, host, port) in ADDRESSES {
        let find = |key: &str| {
            lines
                .iter()
                .position(|line| line.key.strip_prefix(prefix) == Some(key))
        };
        if let (Some(whole), host, Some(port)) = (find(whole), host.and_then(find), find(port)) {
            reconcile_address(lines, whole, host, port);
        }
    }
}

fn reconcile_address(lines: &mut [Line<'_>], whole: usize, host: Option<usize>, port: usize) {
    let origin = lines[whole].origin;
    let (mut named, number) = match origin {
        Origin::File(_, value) => match listen(value) {
            Ok((host, port)) => (host, Some(port.to_string())),
            Err(_) => return,
        },
        Origin::Flag(_) => {
            let parts = lines[whole].value.rsplit_once(':');
            let Some((host, port)) = parts.filter(|(_, port)| port.parse::<i32>().is_ok()) else {
                return;
            };
            let host = host.rsplit(['@', '/']).next().unwrap_or_default();
            (host.trim_matches(['[', ']']).to_owned(), Some(port.to_owned()))
        }
        Origin::Default => (String::new(), None),
    };
    let parts = [
        (host, (!named.is_empty()).then(|| format!("{named:?}"))),
        (Some(port), number),
    ];
    let mut winner = origin;
    for (at, value) in parts {
        let Some(line) = at.map(|at| &mut lines[at]) else {
            continue;
        };
        match value {
            Some(value) if origin.rank() > line.origin.rank() => (line.value, line.origin) = (value, origin),
            _ if line.origin.rank() > winner.rank() => winner = line.origin,
            _ => {}
        }
    }
    if winner.rank() == origin.rank() {
        return;
    }
    if let Some(host) = host {
        lines[host].value.trim_matches('"').clone_into(&mut named);
    }
    let number = &lines[port].value;
    lines[whole].value = match named.as_str() {
        "" => number.clone(),
        named if named.contains(':') => format!("\"[{named}]:{number}\""),
        named => format!("\"{named}:{number}\""),
    };
    lines[whole].origin = winner;
}

/// Copies the line of `from` to that of `to` if its origin wins, for two names of one option.
pub(super) fn share(lines: &mut [Line<'_>], from: &str, to: &str) {
    let Some(source) = lines.iter().find(|line| line.key == from) else {
        return;
    };
    let (value, origin) = (source.value.clone(), source.origin);
    let is_set = !matches!(origin, Origin::File(_, value) if value.kind == Kind::Text(String::new()));
    let target = lines.iter_mut().find(|line| line.key == to);
    if let Some(line) = target.filter(|line| is_set && origin.rank() > line.origin.rank()) {
        (line.value, line.origin) = (value, origin);
    }
}
