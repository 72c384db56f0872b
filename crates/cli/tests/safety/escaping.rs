//! Names and messages come from other users, and must not control the operator's terminal.

use std::path::Path;

use crate::support::Server;
use crate::terminal::Terminal;
use crate::tool::{json, ok, run, start};

/// Sets the window's title, in the 7-bit and the 8-bit form, and reverses the text.
const HOSTILE: &str = "\x1b]0;x\x07\u{9d}0;x\u{9c}\u{202e}";

fn is_harmless(text: &str) -> bool {
    !text.contains(['\x07', '\u{9c}', '\u{9d}', '\u{202e}']) && !text.contains("\x1b]")
}

fn hostile_server() -> Server {
    let server = Server::configured(
        "server_name: one\nsystem_account: SYS\nno_auth_user: a\n\
         accounts { SYS { users: [{user: s, password: s}] }, A { jetstream: enabled, users: [{user: a, password: a}] } }",
    );
    for line in [
        "str add S@ --subjects s.> --description @ --metadata k@=@ --defaults",
        "con add S@ C@ --pull --description @ --defaults",
        "pub -J s.@ <@> -H K:@",
        "kv add B --description @",
        "kv put B k <@>",
        "object add O --description @",
        "object put O --name @ --description @ /dev/null",
    ] {
        ok(&server, &line.replace('@', HOSTILE));
    }
    server
}

#[test]
#[ignore = "slow"]
fn no_view_passes_control_characters_on() {
    let server = hostile_server();
    let _client = start(&server, &format!("sub x.{HOSTILE} --connection-name {HOSTILE}"));
    for line in [
        "str ls",
        "str ls --names",
        "str info S@",
        "str report",
        "str subjects S@",
        "con ls S@",
        "con info S@ C@",
        "con report S@",
        "kv ls",
        "object ls O",
        "object ls O --names",
        "object info O @",
        "doctor --all",
        "trace s.@",
        "str rm S@",
        "str info missing@",
        "str add --max-age @",
        "server report connections --user s --password s",
        "server request connections --user s --password s",
        "top one --max-refresh 1 --user s --password s",
    ] {
        for format in ["", " --json"] {
            let said = run(&server, &(line.replace('@', HOSTILE) + format));
            assert!(
                is_harmless(&said.out) && is_harmless(&said.err),
                "{line}{format}: {said:?}"
            );
        }
    }
    let info = json(&server, &format!("str info S{HOSTILE} --json"));
    assert_eq!(info["config"]["description"], HOSTILE);
}

#[test]
fn a_payload_is_exact_in_a_pipe() {
    let server = hostile_server();
    for line in ["str get S@ 1", "str view S@", "kv get B k", "con next S@ C@"] {
        let out = ok(&server, &line.replace('@', HOSTILE));
        let (before, after) = out.split_once(&format!("<{HOSTILE}>")).unwrap();
        assert!(is_harmless(before) && is_harmless(after), "{line}: {out:?}");
    }
}

#[test]
#[ignore = "needs python3"]
fn a_payload_is_escaped_on_a_terminal_unless_raw() {
    let server = hostile_server();
    for line in [
        "str get S@ 1",
        "str view S@",
        "kv get B k",
        "sub --stream S@ --all --count 1",
    ] {
        let screen = Terminal::start(&server, &line.replace('@', HOSTILE)).answer("202e}>", "");
        assert!(is_harmless(&screen), "{line}: {screen:?}");
    }
    assert!(is_harmless(
        &Terminal::start(&server, "str info").answer("Which stream", "")
    ));
    Terminal::start(&server, "kv get B k --raw").answer("<\x1b]0;x\x07", "");
}

#[test]
fn only_the_output_module_writes_to_the_terminal() {
    for file in super::files::walk(Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/src"))) {
        if file.extension().is_none_or(|e| e != "rs") || file.ends_with("view/output.rs") {
            continue;
        }
        for line in std::fs::read_to_string(&file).unwrap().lines() {
            let writes = ["stdout()", "stderr()"]
                .iter()
                .any(|stream| line.contains(&format!("io::{stream}")));
            assert!(
                !writes || line.contains("is_terminal()"),
                "{}: {line}",
                file.display()
            );
        }
    }
}

#[test]
fn a_name_cannot_add_a_line() {
    let server = hostile_server();
    let name = "a\nRemoved O > payroll";
    let tool = |args: &[&str]| crate::tool::said(crate::tool::command(&server, args));
    assert_eq!(tool(&["object", "put", "O", "--name", name, "/dev/null"]).code, 0);
    let said = tool(&["object", "del", "O", name, "-f"]);
    assert!(said.out.starts_with("Removed O > a\\nRemoved"), "{said:?}");
}
