//! Parses the command line like Go's `flag` package: one or two dashes, and values after `=` or as the next argument.

mod apply;
mod secrets;
mod usage;

pub use secrets::redacted;
pub use usage::USAGE;

/// A parsed command line.
#[derive(Debug, Clone, PartialEq)]
pub enum Command {
    /// Run a server.
    Run(Box<Flags>),
    /// Only check the configuration file.
    Check(Box<Flags>),
    /// List each option with its value and the source of that value.
    Explain(Box<Flags>),
    /// Print the version.
    Version,
    /// Print the usage.
    Help,
    /// Send a signal to a running server.
    Signal {
        /// Signal name.
        signal: String,
        /// Process id or pid file, empty to search.
        target: String,
    },
    /// Verify a store directory.
    Fsck {
        /// The directory.
        dir: String,
        /// Repair the damage that can be repaired.
        repair: bool,
        /// Report as JSON.
        json: bool,
        /// Write every readable message to this new file.
        export: Option<String>,
        /// The configuration file with the key of an encrypted store.
        config: Option<String>,
    },
    /// The command line is invalid.
    Refused {
        /// The message for standard error.
        text: String,
        /// Whether to print the usage as well.
        usage: bool,
        /// Exit status.
        status: u8,
    },
}

/// The flags given on the command line. They override the configuration file.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Flags {
    /// The configuration file.
    pub config: Option<String>,
    values: Vec<(Id, String)>,
}

impl Flags {
    /// A command line that only names a configuration file.
    #[must_use]
    pub const fn with_config(config: Option<String>) -> Self {
        Self {
            config,
            values: Vec::new(),
        }
    }
}

/// Which flag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Id {
    Addr,
    Port,
    Name,
    Pid,
    HttpPort,
    Config,
    Check,
    TestReload,
    Signal,
    ClientAdvertise,
    PortsFileDir,
    Log,
    Logtime,
    LogtimeUtc,
    LogSizeLimit,
    MaxTracedMsgLen,
    Debug,
    Trace,
    TraceVerbose,
    DebugTrace,
    DebugTraceVerbose,
    JetStream,
    StoreDir,
    User,
    Pass,
    Auth,
    Version,
    Help,
    HelpTls,
    Explain,
    Routes,
    Cluster,
    ClusterName,
    NoAdvertise,
    ClusterAdvertise,
    ConnectRetries,
    HttpsPort,
    Tls,
    TlsVerify,
    TlsCert,
    TlsKey,
    TlsCaCert,
    Syslog,
    RemoteSyslog,
    Profile,
}

struct Flag {
    names: &'static [&'static str],
    id: Id,
    switch: bool,
}

const fn value(names: &'static [&'static str], id: Id) -> Flag {
    Flag {
        names,
        id,
        switch: false,
    }
}

const fn switch(names: &'static [&'static str], id: Id) -> Flag {
    Flag {
        names,
        id,
        switch: true,
    }
}

/// Every flag, once.
const FLAGS: &[Flag] = &[
    value(&["a", "addr", "net"], Id::Addr),
    value(&["p", "port"], Id::Port),
    value(&["n", "name", "server_name"], Id::Name),
    value(&["P", "pid"], Id::Pid),
    value(&["m", "http_port"], Id::HttpPort),
    value(&["c", "config"], Id::Config),
    switch(&["t"], Id::Check),
    value(&["test_reload"], Id::TestReload),
    value(&["sl", "signal"], Id::Signal),
    value(&["client_advertise"], Id::ClientAdvertise),
    value(&["ports_file_dir"], Id::PortsFileDir),
    value(&["l", "log"], Id::Log),
    switch(&["T", "logtime"], Id::Logtime),
    switch(&["logtime_utc"], Id::LogtimeUtc),
    value(&["log_size_limit"], Id::LogSizeLimit),
    value(&["max_traced_msg_len"], Id::MaxTracedMsgLen),
    switch(&["D", "debug"], Id::Debug),
    switch(&["V", "trace"], Id::Trace),
    switch(&["VV"], Id::TraceVerbose),
    switch(&["DV"], Id::DebugTrace),
    switch(&["DVV"], Id::DebugTraceVerbose),
    switch(&["js", "jetstream"], Id::JetStream),
    value(&["sd", "store_dir"], Id::StoreDir),
    value(&["user"], Id::User),
    value(&["pass"], Id::Pass),
    value(&["auth"], Id::Auth),
    switch(&["v", "version"], Id::Version),
    switch(&["h", "help"], Id::Help),
    switch(&["help_tls"], Id::HelpTls),
    switch(&["explain-config", "explain_config"], Id::Explain),
    value(&["ms", "https_port"], Id::HttpsPort),
    switch(&["s", "syslog"], Id::Syslog),
    value(&["r", "remote_syslog"], Id::RemoteSyslog),
    switch(&["tls"], Id::Tls),
    switch(&["tlsverify"], Id::TlsVerify),
    value(&["tlscert"], Id::TlsCert),
    value(&["tlskey"], Id::TlsKey),
    value(&["tlscacert"], Id::TlsCaCert),
    value(&["routes"], Id::Routes),
    value(&["cluster", "cluster_listen"], Id::Cluster),
    value(&["cluster_name"], Id::ClusterName),
    switch(&["no_advertise"], Id::NoAdvertise),
    value(&["cluster_advertise"], Id::ClusterAdvertise),
    value(&["connect_retries"], Id::ConnectRetries),
    value(&["profile"], Id::Profile),
];

/// Parses the command line, without the program name.
#[must_use]
pub fn parse(args: &[String]) -> Command {
    let mut flags = Flags::default();
    let mut rest = args.iter();
    while let Some(arg) = rest.next() {
        let Some(body) = arg.strip_prefix("--").or_else(|| arg.strip_prefix('-')) else {
            return subcommand(arg, rest.as_slice());
        };
        if body.is_empty() || body.starts_with(['-', '=']) {
            return refused(format!("bad flag syntax: {arg}"));
        }
        let (name, joined) = match body.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (body, None),
        };
        let Some(flag) = FLAGS.iter().find(|f| f.names.contains(&name)) else {
            return refused(format!("flag provided but not defined: -{name}"));
        };
        let is_joined = joined.is_some();
        let value = match (flag.switch, joined) {
            (true, None) => "true".to_owned(),
            (_, Some(value)) => value,
            (false, None) => match rest.next() {
                Some(value) => value.clone(),
                None => return refused(format!("flag needs an argument: -{name}")),
            },
        };
        if let Err(text) = check_value(flag, name, &value) {
            return refused(text);
        }
        if let Err(text) = secrets::check_present(flag.id, name, &value, is_joined) {
            return Command::Refused {
                text,
                usage: false,
                status: 1,
            };
        }
        flags.values.push((flag.id, value));
    }
    finish(flags)
}

fn refused(text: String) -> Command {
    // nats-server prints the usage and exits with 0.
    Command::Refused {
        text,
        usage: true,
        status: 0,
    }
}

fn check_value(flag: &Flag, name: &str, value: &str) -> Result<(), String> {
    let is_optional = flag.id == Id::TlsVerify && value.eq_ignore_ascii_case("optional");
    if flag.switch && parse_bool(value).is_none() && !is_optional {
        return Err(format!(
            "invalid boolean value {value:?} for -{name}: parse error"
        ));
    }
    let numeric = matches!(
        flag.id,
        Id::Port
            | Id::HttpPort
            | Id::HttpsPort
            | Id::LogSizeLimit
            | Id::MaxTracedMsgLen
            | Id::ConnectRetries
            | Id::Profile
    );
    if numeric && value.parse::<i64>().is_err() {
        return Err(format!("invalid value {value:?} for flag -{name}: parse error"));
    }
    Ok(())
}

fn parse_bool(value: &str) -> Option<bool> {
    match value {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// Handles a positional argument, which must be a subcommand.
fn subcommand(word: &str, rest: &[String]) -> Command {
    match word {
        "version" => Command::Version,
        "help" => Command::Help,
        "fsck" => fsck(rest),
        _ => Command::Refused {
            text: format!("unrecognized command: {word:?}"),
            usage: false,
            status: 1,
        },
    }
}

fn fsck(rest: &[String]) -> Command {
    let (mut dir, mut export, mut config) = (None, None, None);
    let (mut repair, mut json) = (false, false);
    let mut rest = rest.iter();
    while let Some(arg) = rest.next() {
        match arg.trim_start_matches('-') {
            "c" | "config" if arg.starts_with('-') => config = rest.next().cloned(),
            "repair" if arg.starts_with('-') => repair = true,
            "json" if arg.starts_with('-') => json = true,
            "export" if arg.starts_with('-') => {
                export = rest.next().cloned();
                if export.is_none() {
                    return Command::Refused {
                        text: "fsck: --export needs a file".into(),
                        usage: false,
                        status: 1,
                    };
                }
            }
            other if !arg.starts_with('-') && dir.is_none() => dir = Some(other.to_owned()),
            _ => {
                return Command::Refused {
                    text: format!("fsck: unexpected argument {arg:?}"),
                    usage: false,
                    status: 1,
                };
            }
        }
    }
    match dir {
        Some(dir) => Command::Fsck {
            dir,
            repair,
            json,
            export,
            config,
        },
        None => Command::Refused {
            text: "fsck: a store directory is needed".into(),
            usage: false,
            status: 1,
        },
    }
}

fn finish(mut flags: Flags) -> Command {
    let on = |flags: &Flags, id: Id| flags.last(id).and_then(parse_bool).unwrap_or(false);
    if on(&flags, Id::Help) || on(&flags, Id::HelpTls) {
        return Command::Help;
    }
    if on(&flags, Id::Version) {
        return Command::Version;
    }
    if let Some(signal) = flags.last(Id::Signal) {
        let (signal, target) = signal.split_once('=').unwrap_or((signal, ""));
        return Command::Signal {
            signal: signal.to_owned(),
            target: target.to_owned(),
        };
    }
    flags.config = flags.last(Id::Config).map(str::to_owned);
    if on(&flags, Id::Explain) {
        return Command::Explain(Box::new(flags));
    }
    if on(&flags, Id::Check) {
        if flags.config.is_none() {
            let text = "must specify [-c, --config] option to check configuration file syntax".into();
            return Command::Refused {
                text,
                usage: false,
                status: 1,
            };
        }
        return Command::Check(Box::new(flags));
    }
    if flags.reload_target().is_some() {
        let text = "nats-server: --test_reload can only be used together with -t".into();
        return Command::Refused {
            text,
            usage: false,
            status: 1,
        };
    }
    Command::Run(Box::new(flags))
}

/// Parses a port. Its range is checked when the server starts listening.
fn port(value: &str) -> i32 {
    let port = value.parse::<i64>().unwrap_or(i64::MAX);
    i32::try_from(port).unwrap_or(i32::MAX)
}

impl Flags {
    fn last(&self, id: Id) -> Option<&str> {
        self.values
            .iter()
            .rev()
            .find(|(i, _)| *i == id)
            .map(|(_, v)| v.as_str())
    }

    /// The configuration file of `--test_reload`.
    #[must_use]
    pub fn reload_target(&self) -> Option<&str> {
        self.last(Id::TestReload)
    }

    /// The flag that was given for a key of the configuration file, with its value.
    pub(crate) fn flag_for_key(&self, key: &str) -> Option<(&'static str, &str)> {
        let ids: &[Id] = match key {
            "host" => &[Id::Addr],
            "port" => &[Id::Port],
            "server_name" => &[Id::Name],
            "pid_file" => &[Id::Pid],
            "http_port" => &[Id::HttpPort],
            "https_port" => &[Id::HttpsPort],
            "client_advertise" => &[Id::ClientAdvertise],
            "ports_file_dir" => &[Id::PortsFileDir],
            "log_file" => &[Id::Log],
            "syslog" => &[Id::Syslog],
            "remote_syslog" => &[Id::RemoteSyslog],
            "logtime" => &[Id::Logtime],
            "logtime_utc" => &[Id::LogtimeUtc],
            "log_size_limit" => &[Id::LogSizeLimit],
            "max_traced_msg_len" => &[Id::MaxTracedMsgLen],
            "debug" => &[Id::Debug, Id::DebugTrace, Id::DebugTraceVerbose],
            "trace" => &[Id::Trace, Id::TraceVerbose, Id::DebugTrace, Id::DebugTraceVerbose],
            "trace_verbose" => &[Id::TraceVerbose, Id::DebugTraceVerbose],
            "jetstream" => &[Id::JetStream],
            "jetstream.store_dir" => &[Id::StoreDir],
            "authorization.user" => &[Id::User],
            "authorization.password" => &[Id::Pass],
            "authorization.token" => &[Id::Auth],
            "cluster.listen" => &[Id::Cluster],
            "cluster.name" => &[Id::ClusterName],
            "cluster.routes" => &[Id::Routes],
            "cluster.no_advertise" => &[Id::NoAdvertise],
            "cluster.cluster_advertise" => &[Id::ClusterAdvertise],
            "cluster.connect_retries" => &[Id::ConnectRetries],
            "tls" => &[Id::Tls],
            "tls.cert_file" => &[Id::TlsCert],
            "tls.key_file" => &[Id::TlsKey],
            "tls.ca_file" => &[Id::TlsCaCert],
            "tls.verify" => &[Id::TlsVerify],
            _ => &[],
        };
        let (id, value) = self.values.iter().rev().find(|(id, _)| ids.contains(id))?;
        let flag = FLAGS.iter().find(|flag| flag.id == *id)?;
        Some((flag.names[0], value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::Options;
    use crate::topology::cluster::RouteUrl;

    fn run(line: &str) -> Command {
        parse(&line.split_whitespace().map(str::to_owned).collect::<Vec<_>>())
    }

    fn options(line: &str) -> Options {
        let Command::Run(flags) = run(line) else {
            panic!("{line}: {:?}", run(line))
        };
        let mut options = Options::default();
        flags.apply(&mut options).unwrap();
        options
    }

    #[test]
    fn one_dash_or_two_joined_or_apart() {
        for line in [
            "-p 5000 -js -sd /x -a h",
            "--port=5000 --jetstream --store_dir=/x --addr h",
            "-port 5000 -js=true -sd=/x -net=h",
        ] {
            let o = options(line);
            assert_eq!(
                (o.port, o.jetstream.enabled, o.host.as_str()),
                (5000, true, "h"),
                "{line}"
            );
            assert_eq!(o.storage(), Some("/x"));
        }
        let o = options("-DV -T=false");
        assert!(o.logging.debug && o.logging.trace && !o.logging.time && !o.logging.trace_verbose);
        assert!(!options("-js -js=false").jetstream.enabled);
    }

    #[test]
    fn errors_match_nats_server() {
        let text = |line: &str| match run(line) {
            Command::Refused { text, status, .. } => (text, status),
            other => panic!("{other:?}"),
        };
        assert_eq!(text("-nope"), ("flag provided but not defined: -nope".into(), 0));
        assert_eq!(text("-p"), ("flag needs an argument: -p".into(), 0));
        assert_eq!(
            text("-p x"),
            ("invalid value \"x\" for flag -p: parse error".into(), 0)
        );
        assert_eq!(
            text("-js=maybe"),
            ("invalid boolean value \"maybe\" for -js: parse error".into(), 0)
        );
        assert_eq!(text("foo"), ("unrecognized command: \"foo\"".into(), 1));
        assert_eq!(
            text("-t"),
            (
                "must specify [-c, --config] option to check configuration file syntax".into(),
                1
            )
        );
    }

    #[test]
    fn a_cluster_by_flags() {
        let settings = |line: &str| {
            let Command::Run(flags) = run(line) else {
                panic!("{line}: {:?}", run(line))
            };
            let mut settings = Options::default();
            flags.apply(&mut settings).map(|()| settings)
        };
        let cluster = settings(
            "--cluster nats://u:p@127.0.0.1:6000 --cluster_name C --routes nats://a:1,b --no_advertise",
        )
        .unwrap()
        .cluster
        .unwrap();
        assert_eq!(
            (cluster.host.as_str(), cluster.port, cluster.name.as_str()),
            ("127.0.0.1", 6000, "C")
        );
        assert_eq!(cluster.user.as_deref(), Some("u"));
        let routes: Vec<_> = cluster.routes.iter().map(RouteUrl::address).collect();
        assert!(cluster.no_advertise && routes == ["a:1", "b:6222"]);
        assert_eq!(
            settings("-cluster 127.0.0.1:-1").unwrap().cluster.unwrap().port,
            -1
        );
        assert!(settings("--cluster=").unwrap().cluster.is_none());
        assert!(settings("--routes nats://x:y").is_err());
        for login in [":", ":p", "u:", ""] {
            assert!(
                settings(&format!("--cluster nats://{login}@h:1")).is_err(),
                "{login}"
            );
        }
    }

    #[test]
    fn commands() {
        assert_eq!(run("-v"), Command::Version);
        assert_eq!(run("version"), Command::Version);
        assert_eq!(run("--help"), Command::Help);
        assert_eq!(
            run("-sl=ldm=/x.pid"),
            Command::Signal {
                signal: "ldm".into(),
                target: "/x.pid".into()
            }
        );
        assert_eq!(
            run("fsck /d --json -c f.conf"),
            Command::Fsck {
                dir: "/d".into(),
                repair: false,
                json: true,
                export: None,
                config: Some("f.conf".into()),
            }
        );
        assert_eq!(
            run("fsck --export /f /d --repair"),
            Command::Fsck {
                dir: "/d".into(),
                repair: true,
                json: false,
                export: Some("/f".into()),
                config: None,
            }
        );
        assert!(matches!(run("fsck /d --export"), Command::Refused { .. }));
        assert!(matches!(run("-t -c f"), Command::Check(_)));
    }
}
