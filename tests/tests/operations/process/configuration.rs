//! Configuration files as people write them: with includes, saved by any editor, and with the mistakes that would lock
//! users out. Never tests what single keys do.

use std::path::Path;

use natterjack_tests::{
    Finished, Outcome, RawConnection, Server, eventually, finish, is_original, run, server_binary,
};
use rustix::process::Signal;
use std::time::Duration;

/// Names and contents of the files in a folder.
type Files<'a> = &'a [(&'a str, &'a [u8])];

const SOON: Duration = Duration::from_secs(10);

/// Writes the files into a folder and runs the binary there with `-c main.conf`.
async fn checked(files: &[(&str, &[u8])], flags: &[&str]) -> Outcome<(Finished, String)> {
    let dir = tempfile::tempdir()?;
    write(dir.path(), files)?;
    let path = dir.path().join("main.conf").to_string_lossy().into_owned();
    let args = [flags, &["-c", &path]].concat();
    let done = finish(&server_binary()?, &args).await?;
    let folder = dir.path().to_string_lossy().into_owned();
    let said = format!("{}{}", done.stdout, done.stderr).replace(&folder, "DIR");
    Ok((done, said.trim_end().to_owned()))
}

fn write(folder: &Path, files: &[(&str, &[u8])]) -> Outcome {
    for (name, text) in files {
        let path = folder.join(name);
        std::fs::create_dir_all(path.parent().ok_or("no folder")?)?;
        std::fs::write(path, text)?;
    }
    Ok(())
}

#[test]
fn includes_are_read_where_nats_server_looks() -> Outcome {
    run(async {
        let files: [(&str, &[u8]); 4] = [
            (
                "main.conf",
                b"include parts/server.conf\nauthorization {\n  include 'users.conf'\n}\n",
            ),
            ("users.conf", b"users: [ { user: a, password: secret } ]\n"),
            // Relative to the file that includes.
            (
                "parts/server.conf",
                b"server_tags: included\ninclude ./limits.conf\n",
            ),
            ("parts/limits.conf", b"max_payload: 1000\n"),
        ];
        let (done, said) = checked(&files, &["-t"]).await?;
        assert_eq!(done.status.code(), Some(0), "{said}");

        let mut server = Server::with_config("include own.conf\n").await;
        assert!(server.is_err(), "there is no such file yet");
        server = Server::with_config("max_payload: 2000\n").await;
        let server = server?;
        write(server.dir(), &files[1..])?;
        std::fs::write(server.dir().join("server.conf"), files[0].1)?;
        server.signal(Signal::HUP)?;
        eventually("the reload", SOON, || async {
            Ok(server
                .log()?
                .contains("Reloaded server configuration")
                .then_some(()))
        })
        .await?;
        let mut raw = RawConnection::connect(server.address(), r#"{"user":"a","pass":"secret"}"#).await?;
        assert_eq!(raw.line().await?, "+OK");
        Ok(())
    })
}

#[test]
fn errors_of_includes_name_the_file_and_quote_nothing() -> Outcome {
    run(async {
        let secret = b"authorization {\n  password: secret\n";
        let cases: [(Files<'_>, &str); 5] = [
            (
                &[("main.conf", b"include users.conf\n"), ("users.conf", secret)],
                "error parsing include file 'users.conf', Parse error on line 3: 'Unexpected EOF processing map.'",
            ),
            (
                &[("main.conf", b"include none.conf\n")],
                "error parsing include file 'none.conf', open DIR/none.conf: no such file or directory",
            ),
            (
                &[("main.conf", b"include a\n"), ("a/b.conf", b"")],
                "error parsing include file 'a', read DIR/a: is a directory",
            ),
            (
                &[
                    ("main.conf", b"include a.conf\n"),
                    ("a.conf", b"include ./main.conf\n"),
                ],
                "error parsing include file 'a.conf', error parsing include file './main.conf', DIR/main.conf includes itself",
            ),
            (
                &[
                    ("main.conf", b"accounts { A { include users.conf\n } }\n"),
                    ("users.conf", b"users: { user: a, password: secret }\n"),
                ],
                "Expected users field to be an array, got map[password:… user:…]",
            ),
        ];
        for (files, wanted) in cases {
            for flags in [&["-t"][..], &[]] {
                let (done, said) = checked(files, flags).await?;
                assert_eq!(
                    (done.status.code(), said),
                    (Some(1), format!("nats-server: {wanted}"))
                );
            }
        }
        Ok(())
    })
}

#[test]
fn an_explained_value_that_the_server_would_refuse_is_an_error() -> Outcome {
    run(async {
        if is_original().await? {
            return Ok(());
        }
        let (done, _) = checked(&[("main.conf", b"max_payload: \"2MB\"\n")], &["--explain-config"]).await?;
        assert_eq!(done.status.code(), Some(1));
        assert!(
            done.stdout.contains("\"2MB\"") && done.stderr.contains("without quotes"),
            "{}",
            done.stderr
        );
        Ok(())
    })
}

#[test]
fn files_of_any_editor_are_read() -> Outcome {
    run(async {
        let text = "# café\nserver_name: x\nauthorization {\n\tuser: a\n\tpassword: b\n}\n";
        let units = |order: fn(u16) -> [u8; 2]| -> Vec<u8> {
            let marked = format!("\u{feff}{text}");
            marked.encode_utf16().flat_map(order).collect()
        };
        let saved: [Vec<u8>; 5] = [
            format!("\u{feff}{text}").into_bytes(),
            text.replace('\n', "\r\n").into_bytes(),
            units(u16::to_le_bytes),
            units(u16::to_be_bytes),
            // Latin-1, in a comment.
            text.chars().map(|c| c as u8).collect(),
        ];
        for bytes in saved {
            let (done, said) = checked(&[("main.conf", &bytes)], &["-t"]).await?;
            assert_eq!(done.status.code(), Some(0), "{said}");
        }
        for (bytes, wanted) in [
            (
                &b"port: 1\nserver_name: caf\xe9\n"[..],
                "line 2: 'Found invalid UTF-8",
            ),
            (
                "port: 1\npid_file: “x”\n".as_bytes(),
                "line 2: 'Found the curly quote “",
            ),
        ] {
            let (done, said) = checked(&[("main.conf", bytes)], &["-t"]).await?;
            assert_eq!(done.status.code(), Some(1));
            assert!(said.contains(wanted), "{said}");
        }
        Ok(())
    })
}

#[test]
fn options_that_lock_users_out_are_refused() -> Outcome {
    run(async {
        let account = "accounts { A { users: [ { user: x, password: y } ] } }\n";
        for (authorization, wanted) in [
            ("token: secret", "Can not have a token and accounts"),
            (
                "user: a, password: b",
                "Can not have a single user/pass and accounts",
            ),
            (
                "users: [ { user: x, password: z } ]",
                "Duplicate user \"x\" detected",
            ),
        ] {
            let text = format!("authorization {{ {authorization} }}\n{account}");
            for flags in [&["-t"][..], &["-a", "127.0.0.1", "-p", "-1"]] {
                let (done, said) = checked(&[("main.conf", text.as_bytes())], flags).await?;
                let wanted = format!("nats-server: DIR/main.conf:2:16: {wanted}");
                assert_eq!((done.status.code(), said), (Some(1), wanted));
            }
        }
        Ok(())
    })
}

#[test]
fn a_flag_is_no_way_around_it() -> Outcome {
    run(async {
        let account = b"accounts { A { users: [ { user: x, password: y } ] } }\n";
        for (flags, wanted) in [
            (&["--auth", "t"][..], "Can not have a token and accounts"),
            (
                &["--user", "u", "--pass", "p"],
                "Can not have a single user/pass and accounts",
            ),
        ] {
            let flags = [&["-a", "127.0.0.1", "-p", "-1"], flags].concat();
            let (done, said) = checked(&[("main.conf", account)], &flags).await?;
            assert_eq!(done.status.code(), Some(1), "{said}");
            assert!(said.ends_with(wanted), "{said}");
        }
        let (done, said) = checked(
            &[("main.conf", b"system_account: B\n")],
            &["-a", "127.0.0.1", "-p", "-1"],
        )
        .await?;
        let wanted = "nats-server: error resolving system account: account missing";
        assert_eq!((done.status.code(), said.as_str()), (Some(1), wanted));
        Ok(())
    })
}

#[test]
fn ports_that_do_not_exist_are_not_replaced() -> Outcome {
    run(async {
        let clients = |port: &str| {
            format!(
                "[FTL] Error listening on port: 127.0.0.1:{port}, \"listen tcp: address {port}: invalid port\""
            )
        };
        let monitor = "[FTL] Can't start monitoring: can't listen to the monitor port: listen tcp: address 82222: invalid port";
        for (text, flags, wanted) in [
            ("listen: \"127.0.0.1:422222\"", &[][..], clients("422222")),
            ("host: 127.0.0.1", &["-p", "70000"], clients("70000")),
            ("host: 127.0.0.1", &["-p", "-2"], clients("-2")),
            (
                "listen: \"127.0.0.1:-1\"\nhttp: \"127.0.0.1:82222\"",
                &[],
                monitor.to_owned(),
            ),
            ("listen: \"127.0.0.1:-1\"", &["-m", "82222"], monitor.to_owned()),
        ] {
            let (done, said) = checked(&[("main.conf", text.as_bytes())], flags).await?;
            assert_eq!(done.status.code(), Some(1), "{text} {flags:?}");
            assert!(said.ends_with(&wanted), "{text} {flags:?}: {said}");
        }
        Ok(())
    })
}

#[test]
fn empty_names_and_lists_set_nothing() -> Outcome {
    run(async {
        let server =
            Server::with_config("no_auth_user: \"\"\nauthorization { user: \"\", token: \"\" }\n").await?;
        server.client().await?.flush().await?;
        let config = "authorization { users: [
            { user: a, password: x, permissions: { publish: [], subscribe: [] } }
            { user: b, password: x, permissions: { publish: [], allow_responses: true } }
            { user: c, password: x, permissions: { publish: { deny: other }, allow_responses: true } } ] }\n";
        let server = Server::with_config(config).await?;
        for (user, answer) in [
            ("a", "MSG any 1 0"),
            ("b", "-ERR 'Permissions Violation for Publish to \"any\"'"),
            ("c", "-ERR 'Permissions Violation for Publish to \"any\"'"),
        ] {
            let options = format!(r#"{{"verbose":false,"user":"{user}","pass":"x"}}"#);
            let mut raw = RawConnection::connect(server.address(), &options).await?;
            raw.send(b"SUB any 1\r\nPUB any 0\r\n\r\n").await?;
            assert_eq!(raw.line().await?, answer, "{user}");
        }
        Ok(())
    })
}

#[test]
fn notable_settings_are_logged_at_the_start() -> Outcome {
    run(async {
        let passwords = "[WRN] Plaintext passwords detected, use nkeys or bcrypt\n";
        let payloads = "[WRN] Maximum payloads over 8.00 MB are generally discouraged and could lead to poor performance\n";
        let log = Server::with_config("max_payload: 9MB\nauthorization { user: a, password: b }\n")
            .await?
            .log()?;
        assert!(log.contains(passwords) && log.contains(payloads), "{log}");
        let hash = "$2a$04$abcdefghijklmnopqrstuu5s5vHlD8rWBk9EGtKQ6pVyGzYB3fZ3W";
        let text = format!("authorization {{ users: [ {{ user: a, password: \"{hash}\" }} ] }}\n");
        let log = Server::with_config(&text).await?.log()?;
        assert!(!log.contains(passwords) && !log.contains(payloads), "{log}");
        Ok(())
    })
}

#[test]
fn test_reload_tells_whether_a_change_needs_a_restart() -> Outcome {
    run(async {
        let running = "port: 4222, cluster { name: C, port: 6222 }";
        for (change, status, text) in [
            ("debug: true", 0, "can be reloaded"),
            (
                "cluster { name: C, port: 6222, no_advertise: true }",
                0,
                "can be reloaded",
            ),
            ("port: 4333", 3, "not supported for Port"),
            ("cluster { name: C, port: 6333 }", 3, "not supported for cluster"),
            ("leafnodes { ping_max: 9 }", 3, "MaxPingsOut"),
            ("prot: 1", 1, "unknown field"),
        ] {
            let target = tempfile::NamedTempFile::new()?;
            std::fs::write(&target, format!("{running}\n{change}"))?;
            let flags = ["-t", "--test_reload", &target.path().to_string_lossy()];
            let (done, said) = checked(&[("main.conf", running.as_bytes())], &flags).await?;
            assert!(
                done.status.code() == Some(status) && said.contains(text),
                "{change}: {said}"
            );
        }
        Ok(())
    })
}
