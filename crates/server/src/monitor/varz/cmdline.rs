//! The command line for monitoring endpoints, with secrets redacted as in nats-server.

use std::sync::LazyLock;

const REDACTED: &str = "[REDACTED]";
/// Flags with secret values.
const SECRET_FLAGS: [&str; 3] = ["user", "pass", "auth"];
/// Flags whose value is one URL, which needs no scheme. `routes` has a list of them.
const URL_FLAGS: [&str; 6] = [
    "cluster",
    "cluster_listen",
    "cluster_advertise",
    "client_advertise",
    "r",
    "remote_syslog",
];

/// The command line of this process.
pub(crate) fn cmdline() -> &'static [String] {
    static CMDLINE: LazyLock<Vec<String>> = LazyLock::new(|| redact_args(std::env::args()));
    &CMDLINE
}

fn redact_args(args: impl Iterator<Item = String>) -> Vec<String> {
    // The flag that this argument may be the value of.
    let mut before = String::new();
    args.map(|arg| {
        let name = |flag: &str| flag.trim_start_matches('-').to_owned();
        let flag = std::mem::take(&mut before);
        match arg.split_once('=') {
            _ if !arg.starts_with('-') => redact(&flag, &arg),
            Some((own, value)) if !SECRET_FLAGS.contains(&&*flag) => {
                format!("{own}={}", redact(&name(own), value))
            }
            _ => {
                before = name(&arg);
                redact(&flag, &arg)
            }
        }
    })
    .collect()
}

fn redact(flag: &str, value: &str) -> String {
    if SECRET_FLAGS.contains(&flag) {
        REDACTED.to_owned()
    } else if flag == "routes" {
        redact_urls(value)
    } else if URL_FLAGS.contains(&flag) || value.contains("://") {
        redact_url(value)
    } else {
        value.to_owned()
    }
}

/// Redacts the user name, the password and the query of a URL.
fn redact_url(url: &str) -> String {
    let is_scheme = |text: &str| {
        text.trim_start()
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
    };
    let start = url
        .find("://")
        .filter(|at| is_scheme(&url[..*at]))
        .map_or(0, |at| at + "://".len());
    let (scheme, rest) = url.split_at(start);
    let (address, query) = rest.split_at(rest.find(['?', '#']).unwrap_or(rest.len()));
    // Either a password has a `?`, or the query has an `@`.
    if query.contains('@') {
        return format!("{scheme}{REDACTED}");
    }
    let address = address
        .rsplit_once('@')
        .map_or_else(|| address.to_owned(), |(_, host)| format!("{REDACTED}@{host}"));
    match query.get(..1) {
        Some(mark) => format!("{scheme}{address}{mark}{REDACTED}"),
        None => format!("{scheme}{address}"),
    }
}

/// Redacts a comma-separated list of URLs. A comma that no scheme follows may be part of a password.
fn redact_urls(list: &str) -> String {
    let mut urls = Vec::<String>::new();
    for part in list.split(',') {
        match urls.last_mut() {
            Some(url) if !part.contains("://") => *url = format!("{url},{part}"),
            _ => urls.push(part.to_owned()),
        }
    }
    urls.iter()
        .map(|url| redact_url(url))
        .collect::<Vec<_>>()
        .join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_and_tokens_are_redacted() {
        let args = "server -m 8222 --user bob -pass s3cret --auth=t0ken -user=bob --routes nats://u:p@h:1,nats://h:2 \
            --cluster=nats://c:d@h:3 --pass";
        let expected = "server -m 8222 --user [REDACTED] -pass [REDACTED] --auth=[REDACTED] -user=[REDACTED] \
            --routes nats://[REDACTED]@h:1,nats://h:2 --cluster=nats://[REDACTED]@h:3 --pass";
        let given = args.split_ascii_whitespace().map(str::to_owned);
        assert_eq!(
            redact_args(given).join(" "),
            expected.split_ascii_whitespace().collect::<Vec<_>>().join(" ")
        );
    }

    #[test]
    fn no_form_of_a_url_keeps_its_secret() {
        for (url, expected) in [
            ("nats://u:se,cret@h:1", "nats://[REDACTED]@h:1"),
            ("nats://u:se@cr=et@h:1", "nats://[REDACTED]@h:1"),
            ("u:secret@h:1", "[REDACTED]@h:1"),
            ("u:se,cret@h:1", "[REDACTED]@h:1"),
            ("nats://h:1/?token=se,cret", "nats://h:1/?[REDACTED]"),
            ("nats://u:se?cret@h:1", "nats://[REDACTED]"),
            ("nats://h:1", "nats://h:1"),
        ] {
            for flag in ["-cluster", "--cluster_listen", "--routes", "-r"] {
                let redacted = |args: &[&str]| redact_args(args.iter().map(|arg| (*arg).to_owned()));
                assert_eq!(redacted(&[flag, url]), [flag, expected]);
                assert_eq!(
                    redacted(&[&format!("{flag}={url}")]),
                    [format!("{flag}={expected}")]
                );
            }
        }
    }
}
