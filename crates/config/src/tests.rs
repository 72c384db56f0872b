//! Configuration files against nats-server's `-t`: the verdicts and texts recorded in `testdata`.

use natterjack_conf::{NoSource, Source};

use super::*;

/// Loads `text` on top of the defaults, and ignores warnings.
pub(crate) fn parse(text: &str, file: &str, source: &mut dyn Source) -> Result<Options, Vec<String>> {
    load(text, file, source, Options::default()).map(|loaded| loaded.options)
}

/// Runs the cases in `testdata/check.txt`, as written by `testdata/record.py`: a configuration on one line (`\n` for
/// newlines), ` => `, then `ok` or nats-server's lines joined by ` | `. Lines that begin with `~` differ on purpose:
/// there nats-server prints addresses, panics, or accepts a value that is not a map.
#[test]
fn results_match_nats_server() {
    let text = include_str!("../testdata/check.txt");
    let (mut cases, mut mismatches) = (0, Vec::new());
    let sorted = |text: &str| {
        // Our explanation follows nats-server's text for a wrong type.
        let lines = text
            .split(" | ")
            .map(|line| match line.split_once(" (expected ") {
                Some((go, _)) if go.contains("interface conversion") => go,
                _ => line,
            });
        let mut lines: Vec<&str> = lines.collect();
        lines.sort_unstable();
        lines.join(" | ")
    };
    for (config, expected) in text
        .lines()
        .filter(|l| !l.starts_with('~'))
        .filter_map(|l| l.split_once(" => "))
    {
        let outcome = load(
            &config.replace("\\n", "\n"),
            "m.conf",
            &mut NoSource,
            Options::default(),
        );
        let got = match outcome {
            Ok(loaded) if loaded.warnings.is_empty() => "ok".into(),
            Ok(loaded) => sorted(&loaded.warnings.join(" | ")),
            Err(errors) => sorted(&errors.join(" | ")),
        };
        cases += 1;
        if got != sorted(expected) {
            mismatches.push(format!("{config}\n  nats-server: {expected}\n  ours: {got}"));
        }
    }
    assert!(cases > 60, "{cases} cases");
    assert!(
        mismatches.is_empty(),
        "{} of {cases} differ:\n{}",
        mismatches.len(),
        mismatches.join("\n")
    );
}

#[test]
fn a_wrong_type_is_explained() {
    for (config, explanation) in [
        ("port: abc", "an integer in \"port\" on line 1, found a string"),
        (
            "\nmax_payload: \"1MB\"",
            "an integer in \"max_payload\" on line 2, found a string: write numbers and sizes such as 1MB without quotes",
        ),
        (
            "jetstream {\n  store_dir: 5\n}",
            "a string in \"store_dir\" on line 2, found an integer: put it in quotes",
        ),
    ] {
        let errors = load(config, "m.conf", &mut NoSource, Options::default()).unwrap_err();
        assert!(
            errors[0].ends_with(&format!(" (expected {explanation})")),
            "{errors:?}"
        );
    }
}

#[test]
fn start_checks() {
    let text = |config: &str| {
        let loaded = load(config, "m.conf", &mut NoSource, Options::default()).unwrap();
        check(&loaded.options).unwrap_err().to_string()
    };
    assert_eq!(
        text("lame_duck_duration: \"30s\"\nlame_duck_grace_period: \"30s\""),
        "lame duck grace period (30s) should be strictly lower than lame duck duration (30s)"
    );
    assert_eq!(
        text("max_payload: 2MB\nmax_pending: 1MB"),
        "max_payload (2097152) cannot be higher than max_pending (1048576)"
    );
    // Set as a flag would set it: in a file, the parser already rejects it.
    let spaced = Options {
        server_name: "a b".into(),
        ..Options::default()
    };
    assert_eq!(
        check(&spaced).unwrap_err().to_string(),
        "server name cannot contain spaces"
    );
    assert_eq!(
        text("no_auth_user: x"),
        "no_auth_user: \"x\" present, but users/nkeys are not defined"
    );
    assert!(text("jetstream { tpm { keys_file: k } }").contains("\"jetstream.tpm\" is not supported"));
}

#[test]
fn only_missing_features_are_unsupported() {
    let text = "tls { cert_file: x, key_file: y }, leafnodes { port: 1 }, gateway { name: G, port: 2 }
        accounts { A { imports: [], users: [ { user: a, limits { connections: 1 } } ] } }";
    let options = parse(text, "m.conf", &mut NoSource).unwrap();
    assert_eq!(options.unsupported, []);
    assert!(options.encryption.tls.is_some() && options.gateways.is_some());
    assert_eq!((options.leafnodes.port, options.logins.user_limits.len()), (1, 1));
}

#[test]
fn options_carry_imports() {
    let text = "accounts {\nA { exports: [ {service: \"q.*\", response_type: stream} ] }\n\
                B { imports: [ {service: {account: A, subject: \"q.*\"}, to: \"a.$1\"} ] }\n}";
    let settings = parse(text, "m.conf", &mut NoSource).unwrap();
    check(&settings).unwrap();
    let import = &settings.links.of("B").unwrap().services[0];
    assert_eq!((&*import.local, &*import.target(b"a.x")), ("a.*", &b"q.x"[..]));
    assert_eq!(import.responses, natterjack_auth::account::Responses::Stream);
}

#[test]
fn a_file_without_values_is_only_worth_a_warning() {
    for text in ["", "# nothing\n", "{}"] {
        let loaded = load(text, "m.conf", &mut NoSource, Options::default()).unwrap();
        assert_eq!(loaded.warnings, ["m.conf: config has no values or is empty"]);
        assert_eq!(loaded.options.port, Options::default().port);
    }
}

#[test]
fn only_the_system_account_leaves_the_server_open() {
    let open = |text: &str| {
        let loaded = load(text, "m.conf", &mut NoSource, Options::default()).unwrap();
        loaded.options.names_only_the_system_account()
    };
    let users = "users: [ {user: a, password: b} ]";
    assert!(open(&format!("accounts {{ $SYS {{ {users} }} }}")));
    assert!(open(&format!(
        "accounts {{ S {{ {users} }} }}, system_account: S"
    )));
    assert!(open("accounts { S {} }, system_account: S"));
    for closed in [
        "port: 4222",
        "accounts { A { users: [ {user: a, password: b} ] } }",
        "accounts { $SYS {}, A {} }",
        "accounts { $SYS {} }, authorization { timeout: 2 }",
        "accounts { $SYS { users: [ {user: a, password: b} ] } }, no_auth_user: a",
    ] {
        assert!(!open(closed), "{closed}");
    }
}

#[test]
fn zero_selects_the_default() {
    let text = "max_payload: 0, max_pending: 0, max_control_line: 0, ping_interval: \"0s\", ping_max: 0
        write_deadline: \"0s\", max_closed_clients: 0";
    let options = load(text, "m.conf", &mut NoSource, Options::default())
        .unwrap()
        .options;
    assert_eq!(
        format!("{:?}", options.limits),
        format!("{:?}", Options::default().limits)
    );
}

#[test]
fn values_are_loaded() {
    let config = "
        port: -1, max_payload: 2MB, write_deadline: \"5s\", ping_interval: \"20s\", server_tags: [a, b]
        authorization { users: [ {user: u, password: p, permissions: {publish: a.>, subscribe: {deny: \"b q\"}, allow_responses: {max: 2, expires: \"1m\"}}} ], timeout: 1.5 }
        jetstream { max_mem: 1G, max_file: \"2T\", domain: hub, sync_interval: \"2m\", limits {max_ack_pending: 5, batch {max_msgs: 9}} }
        mappings { foo: [ {destination: bar, weight: 50%}, {destination: baz, weight: 50} ] }
    ";
    let options = load(config, "m.conf", &mut NoSource, Options::default())
        .unwrap()
        .options;
    assert_eq!((options.port, options.limits.max_payload_bytes), (-1, 2 << 20));
    assert_eq!(options.auth_timeout_ns(), 1_500_000_000);
    let user = &options.authorization.users[0];
    let permissions = user.permissions.as_ref().unwrap();
    assert!(permissions.can_publish(b"a.b") && !permissions.can_publish(b"c"));
    assert_eq!(permissions.responses.unwrap().max, 2);
    assert_eq!(options.jetstream.max_store_bytes, Some(2 << 40));
    assert_eq!(options.jetstream.max_memory_bytes, Some(1_000_000_000));
    assert_eq!(
        (options.jetstream.sync, options.jetstream.max_batch_size),
        (Sync::Interval(120_000_000_000), 9)
    );
    assert_eq!(options.mappings.len(), 1);
}

#[test]
fn the_election_timeout_has_bounds() {
    let read = |value: &str| {
        let text = format!("cluster {{ port: 6222, election_timeout: \"{value}\" }}");
        let settings = parse(&text, "m.conf", &mut NoSource).ok()?;
        Some(settings.cluster?.election_timeout_ns)
    };
    assert_eq!(read("1s"), Some(1_000_000_000));
    assert_eq!(read("1m"), Some(60_000_000_000));
    for refused in ["999ms", "61s", "-5s", "soon"] {
        assert_eq!(read(refused), None, "{refused}");
    }
}

#[test]
fn cluster_sections() {
    let read = |text: &str| {
        load(text, "m.conf", &mut NoSource, Options::default())
            .map(|loaded| (loaded.options, loaded.warnings))
    };
    let text = "server_name: a
        cluster { name: C, listen: \"127.0.0.1:-1\", pool_size: -1, no_advertise: true, ping_interval: \"60s\"
            authorization { user: u, password: p, timeout: 3 }, routes: [ \"nats://u:p@h:1\" ]
            permissions { import: \"a.*\", export: { deny: b } } }
        accounts { A {} }";
    let (settings, warnings) = read(text).unwrap();
    assert_eq!(
        warnings,
        ["m.conf:2:87: Cluster 'ping_interval' will reset to 30s which is the max for routes"]
    );
    assert_eq!(check(&settings), Ok(()));
    let cluster = settings.cluster.unwrap();
    assert_eq!(
        (cluster.port, cluster.pool_size, cluster.ping_interval_ns),
        (-1, 0, 30_000_000_000)
    );
    assert_eq!(
        (cluster.user.as_deref(), cluster.auth_timeout_ns),
        (Some("u"), 3_000_000_000)
    );
    assert!(cluster.import.allow.is_some() && cluster.export.deny.len() == 1);

    let refused = |text: &str| read(text).unwrap_err().join("|");
    assert_eq!(
        refused("cluster { authorization { token: a } }"),
        "m.conf:1:10: Cluster authorization does not support tokens"
    );
    assert_eq!(
        refused("cluster { nam: a }"),
        "m.conf:1:10: unknown field \"nam\""
    );
    let message = refused("cluster { routes: [ \"nats://u:hidden@h:x\" ] }");
    assert!(
        message.contains("error parsing route url") && !message.contains("hidden"),
        "{message}"
    );

    let start_error = |text: &str| check(&read(text).unwrap().0).unwrap_err().to_string();
    assert!(
        start_error("cluster { name: C, routes: [ \"h:1\" ] }")
            .starts_with("solicited routes require cluster")
    );
    assert!(start_error("cluster { port: 6222 }, jetstream: true").contains("`server_name`"));
    assert!(
        start_error("server_name: n, cluster { port: 6222 }, jetstream: true").contains("`cluster.name`")
    );
    assert!(start_error("cluster { port: 70000 }").contains("70000"));
    assert!(
        start_error("cluster { port: 6222, pool_size: -1, accounts: [A] }")
            .starts_with("pool_size cannot be negative")
    );
    assert!(start_error("cluster { port: 6222, accounts: [A, A] }").contains("duplicate account name \"A\""));
}

#[test]
fn safely_ignorable_keys_give_a_warning() {
    let tls = |list: &str| format!("tls {{ cert_file: a, key_file: b, curve_preferences: [{list}] }}");
    for (text, warnings, starts) in [
        ("prof_port: 6060".to_owned(), 1, true),
        ("remote_syslog: \"\"".to_owned(), 0, true),
        (tls("CurveP521, X25519"), 1, true),
        (tls("CurveP521"), 0, false),
    ] {
        let loaded = load(&text, "a.conf", &mut NoSource, Options::default()).unwrap();
        let (settings, found) = (loaded.options, loaded.warnings);
        assert!(found.is_empty(), "{found:?}");
        assert_eq!(
            (settings.remarks.len(), check(&settings).is_ok()),
            (warnings, starts),
            "{text}"
        );
    }
}

fn checked(text: &str) -> Result<Options, String> {
    let settings = parse(text, "a.conf", &mut NoSource).map_err(|lines| lines.join("\n"))?;
    check(&settings).map_err(|error| error.0)?;
    Ok(settings)
}

#[test]
fn advertised_addresses_are_checked_in_every_block() {
    for block in [
        "client_advertise: ADDRESS",
        "cluster { port: 1, advertise: ADDRESS }",
        "gateway { name: G, port: 1, advertise: ADDRESS }",
        "leafnodes { port: 1, advertise: ADDRESS }",
        "websocket { port: 1, no_tls: true, advertise: ADDRESS }",
    ] {
        let with = |address: &str| checked(&block.replace("ADDRESS", &format!("{address:?}")));
        for address in ["h", "h:1", "h:-1", ":1", "[::1]", "[::1]:1"] {
            assert!(with(address).is_ok(), "{block} {address}");
        }
        for address in ["h:::1", "h:", "h:x", "::1", "[::1", "[::1]1", "h]:1"] {
            assert!(
                with(address).unwrap_err().contains("Advertise value"),
                "{block} {address}"
            );
        }
    }
}

#[test]
fn routes_have_no_rules_for_queue_groups() {
    assert_eq!(
        checked("cluster { port: 1\npermissions { export { deny: \"a q\" } } }")
            .unwrap_err()
            .split_once(": ")
            .unwrap()
            .1,
        "cluster export deny: subject \"a q\" is not a valid subject"
    );
}

#[test]
fn remote_syslog_wins_and_needs_a_known_scheme() {
    use presentation::SyslogAddress::{Local, Tcp, Unix};
    let address = |text: &str| checked(text).and_then(|settings| settings.presentation.syslog_address());
    assert_eq!(address("syslog: true"), Ok(Some(Local)));
    assert_eq!(
        address("syslog: true, remote_syslog: \"tcp://h:1/\""),
        Ok(Some(Tcp("h:1".into())))
    );
    assert_eq!(
        address("remote_syslog: \"unix:///a/b\""),
        Ok(Some(Unix("/a/b".into())))
    );
    assert!(address("remote_syslog: \"h:514\"").is_err());
}

#[test]
fn the_login_of_a_route_url_is_percent_decoded() {
    for (written, expected) in [
        ("a%40b%C3%A9", "a@bé"),
        ("%zz%4", "%zz%4"),
        ("%+1+", "%+1+"),
        ("%ff", "\u{fffd}"),
    ] {
        let url = cluster::RouteUrl::parse(&format!("nats://{written}:{written}@h:1")).unwrap();
        assert_eq!(url.user.as_deref(), Some(expected));
        assert_eq!(url.password.unwrap().expose(), expected);
    }
}
