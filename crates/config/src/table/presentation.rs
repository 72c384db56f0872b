//! Keys of the log format, syslog and the web console.

use super::{Key, Reload, Section, positive, set, value_line};
pub(crate) use crate::presentation::Presentation;

/// Top-level keys.
pub(crate) static TOP: Section<Presentation> = Section {
    title: "JSON log and console",
    place: "",
    about: "nats-server does not have these.",
    keys: &[
        Key {
            names: &["log_format"],
            default: "text",
            example: "json",
            reload: Reload::Logged(|a, b| {
                let name = |p: &Presentation| if p.json_log { "json" } else { "text" };
                value_line("log_format", &name(a), &name(b))
            }),
            about: "Form of the lines: `text` as of nats-server, or `json` with an [object](monitoring.md#log) a line.",
            read: |_, value, p, f| match f.text(value).as_deref() {
                Some(format @ ("text" | "json")) => p.json_log = format == "json",
                None => {}
                Some(_) => f.error(value, "log_format must be 'text' or 'json'"),
            },
        },
        Key {
            names: &["http_console"],
            default: "true",
            example: "false",
            reload: Reload::Logged(|a, b| value_line("http_console", &a.console, &b.console)),
            about: "Serves the [web console](console.md) at `/ui`. If it is off, the consoles of other servers get only this server's health.",
            read: |_, value, p, f| set(&mut p.console, f.flag(value)),
        },
        Key {
            names: &["http_console_messages"],
            default: "false",
            example: "true",
            reload: Reload::Logged(|a, b| {
                value_line("http_console_messages", &a.console_messages, &b.console_messages)
            }),
            about: "Lets the console's users read or follow the messages, values and objects that their permissions allow.",
            read: |_, value, p, f| set(&mut p.console_messages, f.flag(value)),
        },
        Key {
            names: &["http_console_actions"],
            default: "false",
            example: "true",
            reload: Reload::Logged(|a, b| {
                value_line("http_console_actions", &a.console_actions, &b.console_actions)
            }),
            about: "With `http_console_messages`, also lets them publish, create, edit, delete and redrive there, within their permissions.",
            read: |_, value, p, f| set(&mut p.console_actions, f.flag(value)),
        },
        Key {
            names: &["http_hosts"],
            default: "[]",
            example: "[\"nats.example.com\"]",
            reload: Reload::Logged(|a, b| {
                let list = |p: &Presentation| format!("{:?}", p.http_hosts);
                value_line("http_hosts", &list(a), &list(b))
            }),
            about: "The [host names](monitoring-reference.md#other-web-sites) under which `/ui`, `/metrics`, `/findingz` and `/slowz` may be opened, besides addresses and local names.",
            read: |name, value, p, f| {
                p.http_hosts = f.texts(name, value);
                let is_part = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
                let is_name = |host: &&String| !host.is_empty() && host.chars().all(is_part);
                if let Some(host) = p.http_hosts.iter().find(|host| !is_name(host)) {
                    let text =
                        format!("http_hosts takes names without a scheme, port or wildcard, not {host:?}");
                    f.error(value, text);
                }
            },
        },
    ],
};

/// Top-level keys of syslog.
pub(crate) static SYSLOG: Section<Presentation> = Section {
    title: "Syslog",
    place: "",
    about: "`log_file` wins over both, and `remote_syslog` over `syslog`. See [Syslog](monitoring.md#syslog).",
    keys: &[
        Key {
            names: &["syslog"],
            default: "false",
            example: "true",
            reload: Reload::Logged(|a, b| value_line("syslog", &a.syslog, &b.syslog)),
            about: "Logs to the syslog daemon of this machine.",
            read: |_, value, p, f| set(&mut p.syslog, f.flag(value)),
        },
        Key {
            names: &["remote_syslog"],
            default: "",
            example: "\"udp://127.0.0.1:514\"",
            reload: Reload::Logged(|a, b| value_line("remote_syslog", &a.remote_syslog, &b.remote_syslog)),
            about: "Logs to the syslog daemon at a `udp://`, `tcp://` or `unix://` URL.",
            read: |_, value, p, f| set(&mut p.remote_syslog, f.text(value)),
        },
    ],
};

/// Top-level keys that limit the log of failed connections.
pub(crate) static REPORTS: Section<Presentation> = Section {
    title: "Failed connections to other servers",
    place: "",
    about: "The first failed attempt of a route, gateway or leaf node is always logged.",
    keys: &[
        Key {
            names: &["connect_error_reports"],
            default: "3600",
            example: "10",
            reload: Reload::Logged(|a, b| {
                value_line("connect_error_reports", &a.connect_reports, &b.connect_reports)
            }),
            about: "Logs every nth failed attempt to reach a server for the first time.",
            read: |_, value, p, f| {
                set(
                    &mut p.connect_reports,
                    positive(f.integer(value).map(i64::unsigned_abs)),
                )
            },
        },
        Key {
            names: &["reconnect_error_reports"],
            default: "1",
            example: "10",
            reload: Reload::Logged(|a, b| {
                value_line(
                    "reconnect_error_reports",
                    &a.reconnect_reports,
                    &b.reconnect_reports,
                )
            }),
            about: "The same after a connection was lost.",
            read: |_, value, p, f| {
                set(
                    &mut p.reconnect_reports,
                    positive(f.integer(value).map(i64::unsigned_abs)),
                )
            },
        },
    ],
};
