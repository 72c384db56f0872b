//! The log of a busy day, line by line: what clients do is in `busy-day/script.txt`, and `busy-day/log.txt` holds what
//! nats-server logged, recorded by this test with `UPDATE=1` and `NATTERJACK_SERVER` naming nats-server.
//! Never looks at the order of lines that several tasks write: lines are compared client by client.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt::Write as _;
use std::path::Path;
use std::time::Duration;

use natterjack_tests::{Options, Outcome, RawConnection, Server, eventually, is_original, run_within};
use rustix::process::Signal;

const SOON: Duration = Duration::from_secs(30);
/// The whole day; logins that time out take a second each.
const DAY: Duration = Duration::from_secs(120);
/// Lines about the parts of nats-server that speak to each other as clients.
const INNER_CLIENTS: [&str; 3] = [" ACCOUNT - ", " SYSTEM - ", " JETSTREAM - "];
/// Lines that depend on time.
const UNSTEADY: [&str; 6] = [
    "Client Ping Timer",
    "Error flushing",
    "[PING]",
    "[PONG]",
    "producer stall",
    "Producer was stalled",
];

/// A day at a server: its clients by name.
struct Day {
    server: Server,
    config: String,
    clients: HashMap<String, RawConnection>,
}

impl Day {
    async fn client(&mut self, name: &str) -> Outcome<&mut RawConnection> {
        if !self.clients.contains_key(name) {
            let client = RawConnection::open(self.server.address()).await?;
            self.clients.insert(name.to_owned(), client);
        }
        Ok(self.clients.get_mut(name).ok_or("no client")?)
    }

    /// Waits until the log holds `text` more than `before` times.
    async fn logged(&self, text: &str, before: usize) -> Outcome {
        eventually(text, SOON, || async {
            Ok((self.server.log()?.matches(text).count() > before).then_some(()))
        })
        .await
    }

    async fn reload(&mut self, from: &str, to: &str) -> Outcome {
        assert!(self.config.contains(from), "no {from:?} in the configuration");
        self.config = self.config.replace(from, to);
        let ended = |log: &str| log.matches("Reloaded server").count() + log.matches("Failed to re").count();
        let before = ended(&self.server.log()?);
        std::fs::write(self.server.dir().join("server.conf"), &self.config)?;
        self.server.signal(Signal::HUP)?;
        eventually("the reload", SOON, || async {
            Ok((ended(&self.server.log()?) > before).then_some(()))
        })
        .await
    }

    /// Carries out a step that begins with a client's name.
    async fn step(&mut self, name: &str, step: &str) -> Outcome {
        let mut words = step.splitn(4, ' ');
        let verb = words.next().unwrap_or_default();
        let rest: Vec<&str> = words.collect();
        match (verb, rest.as_slice()) {
            ("closed", []) => {
                let mut client = self.clients.remove(name).ok_or("no such client")?;
                client.until_closed().await?;
            }
            ("goes", []) => drop(self.clients.remove(name)),
            ("leaves", []) => {
                let closed = "Client connection closed";
                let before = self.server.log()?.matches(closed).count();
                drop(self.clients.remove(name));
                self.logged(closed, before).await?;
            }
            ("pub", [subject, reply, body @ ..]) => {
                let body = body.first().copied().unwrap_or_default();
                let reply = if *reply == "-" {
                    String::new()
                } else {
                    format!("{reply} ")
                };
                let text = format!("PUB {subject} {reply}{}\r\n{body}\r\n", body.len());
                self.client(name).await?.send(text.as_bytes()).await?;
            }
            ("floods", [count, size, subject]) => {
                let size: usize = size.parse()?;
                let one = format!("PUB {subject} {size}\r\n{}\r\n", "x".repeat(size));
                let client = self.client(name).await?;
                for _ in 0..count.parse()? {
                    client.send(one.as_bytes()).await?;
                }
            }
            _ => return Err(format!("no such step: {name} {step}").into()),
        }
        Ok(())
    }

    async fn line(&mut self, line: &str) -> Outcome {
        let (first, rest) = line.split_once(' ').unwrap_or((line, ""));
        match first {
            "log" => self.logged(rest, 0).await,
            "lame" => {
                self.server.signal(Signal::USR2)?;
                self.server.ended(SOON).await?;
                Ok(())
            }
            "reload" => {
                let (from, to) = rest.split_once(" => ").ok_or("reload a => b")?;
                self.reload(from, to).await
            }
            _ => match (first.strip_suffix('>'), first.strip_suffix('<')) {
                (Some(name), _) => {
                    self.client(name)
                        .await?
                        .send(format!("{rest}\r\n").as_bytes())
                        .await
                }
                (_, Some(name)) => {
                    let client = self.client(name).await?;
                    while rest != "INFO" && !client.line().await?.starts_with(rest) {}
                    Ok(())
                }
                _ => self.step(first, rest).await,
            },
        }
    }
}

/// A line without what differs from run to run, and the number of its client if it has one.
fn normal(line: &str, dir: &str) -> Option<(Option<u64>, String)> {
    // `[pid] date time [INF] text`
    let text = line.splitn(4, ' ').nth(3)?.replace(dir, "DIR");
    if INNER_CLIENTS.iter().any(|inner| text.contains(inner)) || UNSTEADY.iter().any(|u| text.contains(u)) {
        return None;
    }
    let text = match text.split_once(" (sha256:") {
        Some((text, _)) => text.to_owned(),
        None => text,
    };
    let Some((level, rest)) = text.split_once(" 127.0.0.1:") else {
        return Some((None, text));
    };
    let rest = rest.split_once(" - cid:")?.1;
    let digits = rest.bytes().take_while(u8::is_ascii_digit).count();
    let (cid, rest) = rest.split_at(digits);
    // Answers of the API hold times and names, so their length differs.
    let rest = match rest.split_once("[MSG inbox 6 ") {
        Some((start, _)) => format!("{start}[MSG inbox 6 <n>]"),
        None => rest.to_owned(),
    };
    Some((cid.parse().ok(), format!("{level}{rest}")))
}

/// The log from the moment the server is ready: sorted lines of each client, in the order they came, then the server's.
fn by_client(log: &str, dir: &Path) -> Outcome<String> {
    let (_, log) = log
        .split_once("Server is ready\n")
        .ok_or("the server was never ready")?;
    let dir = dir.to_string_lossy();
    let mut clients: BTreeMap<u64, BTreeSet<String>> = BTreeMap::new();
    let mut server = BTreeSet::new();
    for (cid, text) in log.lines().filter_map(|line| normal(line, &dir)) {
        match cid {
            Some(cid) => clients.entry(cid).or_default().insert(text),
            None => server.insert(text),
        };
    }
    let mut out = String::new();
    let names = (1..).map(|n| format!("client {n}"));
    let groups = names
        .zip(clients.into_values())
        .chain([("server".to_owned(), server)]);
    for (name, lines) in groups {
        writeln!(out, "{name}")?;
        for line in lines {
            writeln!(out, "  {line}")?;
        }
    }
    Ok(out)
}

#[test]
fn the_log_of_a_busy_day_is_that_of_nats_server() -> Outcome {
    run_within(DAY, async {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("busy-day");
        let config = std::fs::read_to_string(folder.join("server.conf"))?;
        let server = Server::launch(Options {
            args: vec!["-DV".into()],
            config: Some(config.clone()),
            ..Options::default()
        })
        .await?;
        let mut day = Day {
            server,
            config,
            clients: HashMap::new(),
        };
        let script = std::fs::read_to_string(folder.join("script.txt"))?;
        for line in script.lines().filter(|l| !l.is_empty() && !l.starts_with('#')) {
            day.line(line).await.map_err(|error| format!("{line}: {error}"))?;
        }
        let log = by_client(&day.server.log()?, day.server.dir())?;
        let recorded = folder.join("log.txt");
        if std::env::var_os("UPDATE").is_some() && is_original().await? {
            std::fs::write(&recorded, &log)?;
        }
        let wanted = std::fs::read_to_string(recorded)?;
        let (ours, theirs): (Vec<_>, Vec<_>) = (log.lines().collect(), wanted.lines().collect());
        let missing: Vec<_> = theirs.iter().filter(|line| !ours.contains(line)).collect();
        let more: Vec<_> = ours.iter().filter(|line| !theirs.contains(line)).collect();
        assert!(
            missing.is_empty() && more.is_empty(),
            "missing: {missing:#?}\nmore: {more:#?}"
        );
        assert_eq!(log, wanted);
        Ok(())
    })
}
