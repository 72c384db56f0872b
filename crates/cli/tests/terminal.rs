//! Prompts and keys, on a pseudo-terminal that Python provides.

use std::io::{Read as _, Write as _};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use crate::support::Server;
use crate::tool::{json, ok};

pub(crate) struct Terminal {
    child: Child,
    output: Receiver<Vec<u8>>,
}

impl Terminal {
    pub(crate) fn start(server: &Server, line: &str) -> Self {
        let mut child = Command::new("python3")
            .args([
                "-c",
                "import pty, signal, sys; signal.signal(signal.SIGHUP, signal.SIG_IGN); pty.spawn(sys.argv[1:])",
                env!("CARGO_BIN_EXE_natterjack"),
            ])
            .args(["--no-context", "--server", &server.url()])
            .args(line.split(' '))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let (mut screen, (sender, output)) = (child.stdout.take().unwrap(), channel());
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(length @ 1..) = screen.read(&mut buffer) {
                drop(sender.send(buffer[..length].to_vec()));
            }
        });
        Self { child, output }
    }

    /// Waits for `text`, types `keys`, and returns what was printed since the last call.
    pub(crate) fn answer(&mut self, text: &str, keys: &str) -> String {
        let (mut screen, deadline) = (String::new(), Instant::now() + Duration::from_secs(30));
        while !screen.contains(text) {
            let more = self
                .output
                .recv_timeout(deadline.saturating_duration_since(Instant::now()));
            screen += &String::from_utf8_lossy(&more.unwrap_or_else(|_| panic!("no {text:?} in {screen}")));
        }
        self.child
            .stdin
            .as_mut()
            .unwrap()
            .write_all(keys.as_bytes())
            .unwrap();
        screen
    }
}

/// Closing the terminal ends the command too.
impl Drop for Terminal {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

#[test]
#[ignore = "needs python3"]
fn edits_show_the_differences_before_they_ask() {
    let server = Server::start();
    for line in [
        "str add S --defaults",
        "con add S C --pull --defaults",
        "kv add B --history 5",
        "kv put B k 1",
        "kv put B k 2",
    ] {
        ok(&server, line);
    }
    for (line, difference) in [
        ("str edit S --max-msgs 7", "+ max_msgs: 7"),
        ("con edit S C --max-deliver 7 --json", "+ max_deliver: 7"),
        ("kv edit B --history 1", "+ max_msgs_per_subject: 1"),
    ] {
        let mut terminal = Terminal::start(&server, line);
        let screen = terminal.answer("Really", "no\n");
        assert!(screen.contains(difference), "{screen}");
        terminal.answer("nothing was changed", "");
    }
    assert_eq!(json(&server, "str info KV_B -j")["state"]["messages"], 2);
}

#[test]
#[ignore = "needs python3"]
fn progress_bars_end_at_their_total() {
    let server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    let at = dir.path().display();
    ok(&server, "str add S --subjects s --defaults");
    ok(&server, "bench js pub async s --stream S --msgs 300 --size 10KB");
    for (line, end, total) in [
        (
            format!("str backup S {at}/S"),
            "compressed data",
            "2.9 MiB of 2.9 MiB",
        ),
        (format!("backup validate {at}/S"), "OK", " of "),
        ("bench pub x --msgs 300".to_owned(), "msgs/sec", "300 of 300"),
    ] {
        let screen = Terminal::start(&server, &line).answer(end, "");
        let last = screen
            .split('\r')
            .rfind(|part| part.contains("/s\x1b[K"))
            .unwrap();
        assert!(!last.contains('░') && last.contains(total), "{line}: {last}");
    }
}

#[test]
#[ignore = "needs python3"]
fn keys_choose_a_stream_and_control_top() {
    let server = Server::configured(
        "server_name: one\nsystem_account: SYS\nno_auth_user: a\n\
         accounts { SYS { users: [{user: s, password: s}] }, A { jetstream: enabled, users: [{user: a, password: a}] } }",
    );
    for name in ["AUDIT", "ORDERS_EU", "ORDERS_US"] {
        ok(&server, &format!("str add {name} --defaults"));
    }
    let mut terminal = Terminal::start(&server, "str info");
    terminal.answer("Which stream", "ord\x1b[B\r");
    terminal.answer("Information for Stream ORDERS_US", "");

    let mut terminal = Terminal::start(&server, "top one --user s --password s --interval 3600");
    terminal.answer("q quit", "s");
    terminal.answer("Subscriptions", "osub");
    terminal.answer("Sort by [cid]: sub", "");

    // It ends with its terminal, even where SIGHUP is ignored.
    let python = terminal.child.id();
    let top = std::fs::read_to_string(format!("/proc/{python}/task/{python}/children")).unwrap();
    let program = format!("/proc/{}/exe", top.trim());
    assert!(std::fs::read_link(&program).is_ok());
    drop(terminal);
    let deadline = Instant::now() + Duration::from_secs(30);
    while std::fs::read_link(&program).is_ok() {
        assert!(Instant::now() < deadline, "top is still running");
        // Only its parent could wait for it.
        std::thread::sleep(Duration::from_millis(10));
    }
}
