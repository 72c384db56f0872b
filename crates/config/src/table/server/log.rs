//! Keys of the log and of the monitoring port.

use super::file;
use crate::loader::walk::listen;
use crate::options::Options;
use crate::table::{Key, Reload, set, value_line};

pub(super) const KEYS: &[Key<Options>] = &[
    Key {
        names: &["log_file", "logfile"],
        default: "",
        example: "\"/var/log/nats.log\"",
        reload: Reload::Logged(|a, b| value_line("log_file", &file(&a.logging.file), &file(&b.logging.file))),
        about: "File for the log; without one it goes to standard error.",
        read: |_, value, o, f| o.logging.file = f.text(value).filter(|path| !path.is_empty()),
    },
    Key {
        names: &["log_size_limit", "logfile_size_limit"],
        default: "0",
        example: "100MB",
        reload: Reload::Restart("LogSizeLimit", |o| o.logging.size_limit_bytes.to_string()),
        about: "Size at which the log file is rotated; 0 is never.",
        read: |_, value, o, f| set(&mut o.logging.size_limit_bytes, f.count(value)),
    },
    Key {
        names: &["log_max_num", "logfile_max_num"],
        default: "0",
        example: "10",
        reload: Reload::Restart("LogMaxFiles", |o| o.logging.max_files.to_string()),
        about: "Log files to keep, including the current one; 0 keeps all.",
        read: |_, value, o, f| set(&mut o.logging.max_files, f.count(value)),
    },
    Key {
        names: &["logtime"],
        default: "true",
        example: "false",
        reload: Reload::Logged(|a, b| value_line("logtime", &a.logging.time, &b.logging.time)),
        about: "Adds timestamps to the log.",
        read: |_, value, o, f| set(&mut o.logging.time, f.flag(value)),
    },
    Key {
        names: &["logtime_utc"],
        default: "false",
        example: "true",
        reload: Reload::Logged(|a, b| value_line("logtime_utc", &a.logging.time_utc, &b.logging.time_utc)),
        about: "Writes the time in UTC.",
        read: |_, value, o, f| set(&mut o.logging.time_utc, f.flag(value)),
    },
    Key {
        names: &["debug"],
        default: "false",
        example: "true",
        reload: Reload::Logged(|a, b| value_line("debug", &a.logging.debug, &b.logging.debug)),
        about: "Enables debug logging.",
        read: |_, value, o, f| set(&mut o.logging.debug, f.flag(value)),
    },
    Key {
        names: &["trace"],
        default: "false",
        example: "true",
        reload: Reload::Logged(|a, b| value_line("trace", &a.logging.trace, &b.logging.trace)),
        about: "Logs each operation and message.",
        read: |_, value, o, f| set(&mut o.logging.trace, f.flag(value)),
    },
    Key {
        names: &["trace_verbose"],
        default: "false",
        example: "true",
        reload: Reload::Logged(|a, b| {
            value_line(
                "trace_verbose",
                &a.logging.trace_verbose,
                &b.logging.trace_verbose,
            )
        }),
        about: "Like `trace`, including the system account.",
        read: |_, value, o, f| {
            set(&mut o.logging.trace_verbose, f.flag(value));
            o.logging.trace |= o.logging.trace_verbose;
        },
    },
    Key {
        names: &["trace_headers"],
        default: "false",
        example: "true",
        reload: Reload::Logged(|a, b| {
            value_line(
                "trace_headers",
                &a.logging.trace_headers,
                &b.logging.trace_headers,
            )
        }),
        about: "Like `trace`, with headers instead of payloads.",
        read: |_, value, o, f| {
            set(&mut o.logging.trace_headers, f.flag(value));
            o.logging.trace |= o.logging.trace_headers;
        },
    },
    Key {
        names: &["max_traced_msg_len"],
        default: "0",
        example: "100",
        reload: Reload::Logged(|a, b| {
            let max = |o: &Options| o.logging.max_traced_message_bytes;
            value_line("max_traced_msg_len", &max(a), &max(b))
        }),
        about: "Bytes of a payload that traces show; 0 shows all.",
        read: |_, value, o, f| set(&mut o.logging.max_traced_message_bytes, f.size(value)),
    },
    Key {
        names: &["http"],
        default: "",
        example: "\"127.0.0.1:8222\"",
        reload: Reload::Restart("HTTPHost", |o| o.http_host.clone()),
        about: "Address and port for monitoring, or the port alone.",
        read: |_, value, o, f| match listen(value) {
            Ok((host, port)) => (o.http_host, o.http_port) = (host, port),
            Err(text) => f.error(value, text),
        },
    },
    Key {
        names: &["http_port", "monitor_port"],
        default: "0",
        example: "8222",
        reload: Reload::Restart("HTTPPort", |o| o.http_port.to_string()),
        about: "Port for monitoring; 0 disables it, -1 picks a free one.",
        read: |_, value, o, f| set(&mut o.http_port, f.port(value)),
    },
    Key {
        names: &["http_base_path"],
        default: "/",
        example: "/nats",
        reload: Reload::Restart("HTTPBasePath", |o| {
            o.http_base_path.trim_end_matches('/').to_owned()
        }),
        about: "Path prefix of the monitoring endpoints.",
        read: |_, value, o, f| set(&mut o.http_base_path, f.text(value)),
    },
];
