//! Contexts: saved, chosen, and used by commands.

use crate::support::Server;
use crate::tool::{Said, command, said, words};

/// A user with contexts, and without `NATS_URL`.
struct Home {
    server: Server,
    dir: tempfile::TempDir,
}

impl Home {
    /// Starts a server with the users `prod` and `test`, and the nkey in `key.seed`, each in an account of its own.
    fn new() -> Self {
        let (dir, key) = (tempfile::tempdir().unwrap(), nkeys::KeyPair::new_user());
        std::fs::write(dir.path().join("key.seed"), key.seed().unwrap()).unwrap();
        let server = Server::configured(&format!(
            "accounts {{ PROD {{ users: [{{user: prod, password: hunter2}}] }}, TEST {{ users: [{{user: test, password: t}}] }}, \
             KEY {{ users: [{{nkey: {}}}] }} }}",
            key.public_key()
        ));
        Self { server, dir }
    }

    /// Runs a line, which may begin with `NAME=value` words. `HOST` stands for the server's address.
    fn run(&self, line: &str) -> Said {
        let words = words(&line.replace("HOST", self.server.url().trim_start_matches("nats://")));
        let (variables, line) =
            words.split_at(words.iter().take_while(|word| word.starts_with("NATS_")).count());
        let mut command = command(&self.server, &line.iter().map(String::as_str).collect::<Vec<_>>());
        command
            .env("XDG_CONFIG_HOME", self.dir.path())
            .env_remove("NATS_URL");
        command.envs(variables.iter().filter_map(|word| word.split_once('=')));
        command.current_dir(self.dir.path());
        said(command)
    }

    fn ok(&self, line: &str) -> String {
        let said = self.run(line);
        assert_eq!(said.code, 0, "{line}: {said:?}");
        said.out
    }

    #[track_caller]
    fn refuses(&self, line: &str, reason: &str) {
        let said = self.run(line);
        assert!(said.code == 1 && said.err.contains(reason), "{line}: {said:?}");
        assert!(!said.err.contains("hunter2"), "{line}: {said:?}");
    }

    fn file(&self, name: &str) -> std::path::PathBuf {
        self.dir.path().join("nats").join(name)
    }
}

#[test]
fn a_broken_context_fails_what_connects_and_can_be_repaired() {
    let home = Home::new();
    let add = "context add work -s HOST --user prod --password hunter2 --select";
    home.ok(add);
    let file = home.file("context/work.json");
    // With `-s`, no fault of the tool can send this to a server that is not the test's.
    let rtt = "rtt -s HOST";
    for (text, reason) in [
        ("", "not a valid context"),
        ("[]", "not a JSON object"),
        (r#"{"url": "a",}"#, "trailing comma"),
        (r#"{"url": "a", "url": "b"}"#, "twice"),
        (r#"{"tls_first": "hunter2"}"#, "\"tls_first\" has the wrong type"),
        (r#"{"user": ["a"]}"#, "\"user\" has the wrong type"),
    ] {
        std::fs::write(&file, text).unwrap();
        for line in [
            rtt,
            "account info -s HOST --context work",
            add,
            "context copy work other",
        ] {
            home.refuses(line, reason);
        }
        assert_eq!(std::fs::read_to_string(&file).unwrap(), text);
        assert!(home.ok("context ls --json").contains("\"error\""));
    }
    for field in ["nsc", "windows_cert_store", "URL"] {
        std::fs::write(&file, format!(r#"{{"later": "", "{field}": "x"}}"#)).unwrap();
        home.refuses(rtt, &format!("field \"{field}\""));
        assert_eq!(home.run("context validate").code, 1);
    }
    std::fs::write(&file, "{").unwrap();
    home.ok("auth nuid gen");
    home.ok("rtt --no-context -s test:t@HOST");
    home.ok("context rm work -f");
    home.refuses(rtt, "unknown context \"work\"");
    home.ok(add);
    for repair in ["context unselect", "context select work"] {
        std::fs::write(home.file("context.txt"), b"\xff").unwrap();
        home.refuses(rtt, "context.txt");
        home.ok("context ls");
        home.ok(repair);
        home.ok("rtt -s test:t@HOST");
    }
}

#[test]
fn a_login_comes_whole_from_one_place() {
    let home = Home::new();
    home.ok("context add url -s nats://prod:hunter2@HOST");
    home.ok("context add key -s HOST --nkey key.seed");
    home.ok("context add work -s HOST --user prod --password hunter2 --select");
    for (line, account) in [
        ("", "PROD"),
        ("--user prod", "PROD"),
        ("--password hunter2", "PROD"),
        ("--nkey key.seed", "KEY"),
        ("-s test:t@HOST", "TEST"),
        ("--context url --nkey key.seed", "KEY"),
        ("--context url --user test --password t", "TEST"),
        ("--context key -s test:t@HOST", "TEST"),
        ("--context url -s HOST", "PROD"),
        ("NATS_URL=nats://HOST --context key", "KEY"),
        ("NATS_URL= NATS_USER= --context key", "KEY"),
        ("NATS_TOKEN= NATS_NKEY=key.seed", "KEY"),
        ("NATS_NKEY=key.seed", "KEY"),
        ("NATS_PASSWORD=t --user test", "TEST"),
        ("NATS_URL=HOST --context key", "KEY"),
        ("NATS_URL=prod:hunter2@HOST --user test --password t", "TEST"),
        ("NATS_USER=test NATS_PASSWORD=t --nkey key.seed", "KEY"),
    ] {
        let info = home.ok(&format!("{line} account info"));
        assert!(info.contains(&format!("Account: {account}")), "{line}: {info}");
    }
    for (line, reason) in [
        ("--token wrong", "Authorization"),
        ("--user wrong", "Authorization"),
        ("--creds missing.creds", "missing.creds"),
        ("--jwt missing.jwt --seed key.seed", "missing.jwt"),
        ("--jwt eyJ.a.b --seed missing.seed", "missing.seed"),
        ("--nkey key.seed --token t", "more than one login"),
        ("-s prod:hunter2@HOST --nkey key.seed", "more than one login"),
        ("-s nats://prod:hunter2,x@HOST", "%2C"),
        ("--context key --password t", "needs a user"),
        ("NATS_EMPTY= --token env://NATS_EMPTY", "is empty"),
        ("-s nats://:@HOST", "is empty"),
        ("-s nats://@HOST", "is empty"),
        ("NATS_URL=", "NATS_URL is empty"),
        ("NATS_CONTEXT=", "NATS_CONTEXT is empty"),
        ("NATS_CREDS=", "NATS_CREDS is empty"),
        ("NATS_USER= NATS_PASSWORD= -s HOST", "NATS_USER is empty"),
        ("NATS_URL=tls://HOST NATS_CONTEXT=key", "different servers"),
        ("NATS_URL=tls://HOST --context key", "different servers"),
        (
            "NATS_USER=prod NATS_PASSWORD=hunter2 --context key",
            "different logins",
        ),
    ] {
        home.refuses(&format!("{line} rtt"), reason);
    }
    for flag in ["server", "context", "creds", "user", "token", "nkey", "js-domain"] {
        home.refuses(&format!("--{flag} '' rtt"), &format!("--{flag} is empty"));
    }
    home.ok("context add work --nkey key.seed");
    assert!(home.ok("account info").contains("Account: KEY"));
}

#[test]
fn the_sides_of_a_migration_are_beyond_doubt() {
    let home = Home::new();
    home.ok("context add old -s test:t@HOST");
    // A name with a space is no host, so nothing is looked up even if this fails.
    home.refuses(
        "migrate --plan --from 'o ld' --to HOST --token t",
        "unknown context",
    );
    home.refuses("migrate --plan --from old --to old --token t", "apply to no side");
    std::fs::write(home.file("context/old.json"), "{").unwrap();
    home.refuses("migrate --plan --from old --to HOST", "not a valid context");
}

#[test]
fn secrets_are_shown_only_on_request() {
    let home = Home::new();
    let seed = std::fs::read_to_string(home.dir.path().join("key.seed")).unwrap();
    for (name, login) in [
        ("a", "-s HOST --user prod --password hunter2".to_owned()),
        (
            "b",
            "-s HOST --token hunter2 --socks-proxy socks5://u:hunter2@HOST".to_owned(),
        ),
        ("c", "-s nats://prod:hunter2@HOST".to_owned()),
        ("d", format!("-s HOST --jwt eyJ.a.b --seed {seed}")),
        ("e", format!("-s HOST --nkey {seed}")),
        ("f", "-s HOST --nkey key.seed --embed".to_owned()),
    ] {
        let mut shown = home.ok(&format!("context add {name} {login}"));
        for line in [
            format!("context info {name} --json"),
            "context ls --json".to_owned(),
        ] {
            shown += &home.ok(&line);
        }
        assert!(
            !["hunter2", &seed, "base64"]
                .iter()
                .any(|secret| shown.contains(secret)),
            "{shown}"
        );
    }
    assert!(home.ok("context ls --json --show-secrets").contains("hunter2"));
}

#[test]
fn contexts_hold_server_and_login() {
    let server = Server::start_with(&["--user", "joe", "--pass", "secret"]);
    let dir = tempfile::tempdir().unwrap();
    let run = |line: &str| {
        let mut command = command(&server, &line.split(' ').collect::<Vec<_>>());
        command.env("XDG_CONFIG_HOME", dir.path()).env_remove("NATS_URL");
        said(command)
    };
    let url = server.url();
    let added = run(&format!(
        "context add work --server {url} --user joe --password secret --select"
    ));
    assert!(
        added.code == 0 && added.out.contains("Connection: OK") && !added.out.contains("secret"),
        "{added:?}"
    );
    assert_eq!(run("context add wrong --server nats://127.0.0.1:1").code, 0);
    assert!(run("account info").out.contains("Connected URL"));
    assert!(run("account info --context work").out.contains("Connected URL"));
    assert_eq!(run("account info --no-context").code, 1);
    assert!(
        run("account info --context nothing")
            .err
            .contains("unknown context")
    );
    assert!(run("context ls").out.contains("work*"));
    assert_eq!(run("context ls --names").out, "work\nwrong\n");
    run("context select wrong");
    assert_eq!(run("pub a b").code, 1);
    assert!(run("context previous").out.contains("\"work\""));
    assert_eq!(run("context validate --connect").code, 1);
    assert!(run("context rm work -f").err.contains("in use"));
    assert_eq!(run("context rm wrong -f").code, 0);
    let file = std::fs::read_to_string(dir.path().join("nats/context/work.json")).unwrap();
    assert!(file.contains("\"user\": \"joe\""), "{file}");
}
