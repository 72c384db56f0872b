//! `server watch`: live views of servers, accounts, `JetStream` and its API, refreshed every second.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::io::IsTerminal as _;
use std::time::Duration;

use anyhow::{Context as _, bail};
use natterjack_jsapi::account::AccountInfo;
use natterjack_jsapi::cluster::ClusterInfo;
use regex::Regex;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::list;
use super::system::gather;
use crate::session::{Session, sleep, take_server_error};
use crate::typed::lenient;

use crate::view::output::{clear, log, terminal_size};
use crate::view::{Cell, Table, human};

/// Screen lines used by a table in addition to its rows.
const TABLE_OVERHEAD_LINES: usize = 9;
/// Maximum number of distinct (type, account, asset) keys counted.
const REQUESTS_MAX: usize = 10_000;
/// Number of slices into which the `--rate` window is divided.
const SLICES_MAX: u32 = 60;
/// Characters of a name that `--compact` keeps.
const NAME_MAX: usize = 40;
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or(0)
}

/// Runs the command until it is interrupted.
pub(super) async fn run(session: &Session, path: &str) -> anyhow::Result<()> {
    if path == "server watch api requests" {
        return requests(session).await;
    }
    let mut has_drawn = false;
    loop {
        let rows = match path {
            "server watch servers" => servers(session).await,
            "server watch accounts" => accounts(session).await,
            "server watch jetstream" => jetstream(session).await,
            _ => bail!("{path} is not implemented"),
        };
        match rows {
            Ok(mut rows) => {
                rows.sort(session);
                clear(&session.out)?;
                session.out.table(&rows.table(session)?)?;
                session.out.flush()?;
                has_drawn = true;
            }
            // The view outlasts a restart of its server.
            Err(error) if has_drawn => log(format_args!("The table is out of date: {error:#}")),
            Err(error) => return Err(error),
        }
        sleep(REFRESH_INTERVAL).await;
    }
}

/// Table contents. Each row has a name and numeric columns, some of which are byte sizes.
struct Rows {
    /// What a row is, in the singular.
    noun: &'static str,
    headers: Vec<&'static str>,
    /// `--sort` values, each with the index of its column.
    keys: &'static [(&'static str, usize)],
    rows: Vec<(String, Vec<u64>)>,
    bytes: &'static [usize],
}

impl Rows {
    /// Sorts by the `--sort` column in descending order, then by name.
    fn sort(&mut self, session: &Session) {
        self.rows.sort_by(|a, b| a.0.cmp(&b.0));
        let wanted = session.args.text("sort").unwrap_or_default();
        if let Some((_, column)) = self.keys.iter().find(|(key, _)| *key == wanted) {
            self.rows
                .sort_by_key(|(_, numbers)| std::cmp::Reverse(numbers[*column]));
        }
    }

    fn table(&self, session: &Session) -> anyhow::Result<Table> {
        let fitting = if std::io::stdout().is_terminal() {
            terminal_size().1.saturating_sub(TABLE_OVERHEAD_LINES).max(1)
        } else {
            usize::MAX
        };
        let wanted = session.args.count("number")?.filter(|wanted| *wanted > 0);
        let max = wanted.map_or(fitting, |wanted| usize::try_from(wanted).unwrap_or(fitting));
        let cells = |numbers: &[u64]| -> Vec<Cell> {
            let cell = |(column, number): (usize, &u64)| {
                if self.bytes.contains(&column) {
                    Cell::bytes(*number)
                } else {
                    Cell::from(*number)
                }
            };
            numbers.iter().enumerate().map(cell).collect()
        };
        let mut table = Table::new(human::plural(self.rows.len(), self.noun), &self.headers);
        for (name, numbers) in self.rows.iter().take(max) {
            // The meta leader's mark is not part of its name.
            let name = Cell::new(name, name.strip_suffix('*').unwrap_or(name));
            table.row(std::iter::once(name).chain(cells(numbers)));
        }
        let mut sums = vec![0; self.headers.len() - 1];
        for (_, numbers) in &self.rows {
            for (sum, number) in sums.iter_mut().zip(numbers) {
                *sum += number;
            }
        }
        table.footer(std::iter::once(Cell::from("Totals")).chain(cells(&sums)));
        Ok(table)
    }
}

async fn servers(session: &Session) -> anyhow::Result<Rows> {
    let row = |response: &Value| {
        let stats = &response["statsz"];
        let count = |list: &Value| list.as_array().map_or(0, |list| list.len() as u64);
        let numbers = vec![
            number(&stats["connections"]),
            number(&stats["subscriptions"]),
            number(&stats["slow_consumers"]),
            number(&stats["mem"]),
            stats["cpu"]
                .as_f64()
                .map_or(0, |cpu| crate::input::values::truncate(cpu).unsigned_abs()),
            count(&stats["routes"]),
            count(&stats["gateways"]),
            number(&stats["sent"]["msgs"]),
            number(&stats["sent"]["bytes"]),
            number(&stats["received"]["msgs"]),
            number(&stats["received"]["bytes"]),
        ];
        (
            response["server"]["name"].as_str().unwrap_or_default().to_owned(),
            numbers,
        )
    };
    Ok(Rows {
        noun: "Server",
        headers: vec![
            "Server",
            "Connections",
            "Subscriptions",
            "Slow",
            "Memory",
            "CPU",
            "Routes",
            "Gateways",
            "Sent",
            "Sent Bytes",
            "Received",
            "Received Bytes",
        ],
        keys: &[
            ("conns", 0),
            ("subs", 1),
            ("slow", 2),
            ("mem", 3),
            ("cpu", 4),
            ("route", 5),
            ("gway", 6),
            ("sentm", 7),
            ("sentb", 8),
            ("recvm", 9),
            ("recvb", 10),
        ],
        rows: list::all(session).await?.iter().map(row).collect(),
        bytes: &[3, 8, 10],
    })
}

async fn accounts(session: &Session) -> anyhow::Result<Rows> {
    let responses = gather(session, "$SYS.REQ.ACCOUNT.PING.STATZ", &json!({})).await?;
    let mut sums: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for account in responses
        .iter()
        .flat_map(|response| response["data"]["account_statz"].as_array().into_iter().flatten())
    {
        let (sent, received) = (&account["sent"], &account["received"]);
        let numbers = [
            1,
            number(&account["conns"]),
            number(&account["leafnodes"]),
            number(&account["num_subscriptions"]),
            number(&account["slow_consumers"]),
            number(&sent["msgs"]),
            number(&sent["bytes"]),
            number(&received["msgs"]),
            number(&received["bytes"]),
        ];
        let name = account["acc"].as_str().unwrap_or_default().to_owned();
        let sum = sums.entry(name).or_insert_with(|| vec![0; numbers.len()]);
        for (sum, number) in sum.iter_mut().zip(numbers) {
            *sum += number;
        }
    }
    Ok(Rows {
        noun: "Account",
        headers: vec![
            "Account",
            "Servers",
            "Connections",
            "Leafnodes",
            "Subscriptions",
            "Slow",
            "Sent",
            "Sent Bytes",
            "Received",
            "Received Bytes",
        ],
        keys: &[
            ("conns", 1),
            ("subs", 3),
            ("slow", 4),
            ("sentm", 5),
            ("sentb", 6),
            ("recvm", 7),
            ("recvb", 8),
        ],
        rows: sums.into_iter().collect(),
        bytes: &[6, 8],
    })
}

async fn jetstream(session: &Session) -> anyhow::Result<Rows> {
    let row = |response: &Value| {
        let jetstream = &response["statsz"]["jetstream"];
        let (stats, meta) = (&jetstream["stats"], &jetstream["meta"]);
        let name = response["server"]["name"].as_str().unwrap_or_default();
        let is_leader = !name.is_empty() && lenient::<ClusterInfo>(meta).leader == name;
        let usage: AccountInfo = lenient(stats);
        let numbers = vec![
            number(&stats["ha_assets"]),
            usage.memory,
            usage.storage,
            usage.api.total,
            usage.api.errors,
            number(&meta["pending"]),
        ];
        (format!("{name}{}", if is_leader { "*" } else { "" }), numbers)
    };
    let servers = list::all(session).await?;
    let with_jetstream = servers
        .iter()
        .filter(|response| response["statsz"]["jetstream"].is_object());
    Ok(Rows {
        noun: "JetStream Server",
        headers: vec![
            "Server",
            "HA Assets",
            "Memory",
            "File",
            "API",
            "API Errors",
            "Pending",
        ],
        keys: &[("assets", 0), ("mem", 1), ("file", 2), ("api", 3)],
        rows: with_jetstream.map(row).collect(),
        bytes: &[1, 2],
    })
}

/// Request counts for one (type, account, asset) key.
#[derive(Default)]
struct RequestStats {
    count: u64,
    /// The recent requests in time slices, each with its start, oldest first.
    slices: VecDeque<(Instant, u64)>,
}

impl RequestStats {
    fn add(&mut self, now: Instant, window: Duration) {
        self.count += 1;
        match self.slices.back_mut() {
            Some((start, count)) if now - *start < window / SLICES_MAX => *count += 1,
            _ => self.slices.push_back((now, 1)),
        }
        self.expire(now, window);
    }

    fn expire(&mut self, now: Instant, window: Duration) {
        while self
            .slices
            .front()
            .is_some_and(|(start, _)| now - *start >= window)
        {
            self.slices.pop_front();
        }
    }

    fn recent(&self) -> u64 {
        self.slices.iter().map(|(_, count)| count).sum()
    }
}

/// Subscribes to the `JetStream` API subjects and counts the requests.
async fn requests(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    let wanted = args.non_empty("account").map(Regex::new).transpose()?;
    let rate = args
        .duration("rate")?
        .map_or(60_000_000_000, |rate| rate.as_u64());
    let rate = Duration::from_nanos(rate).max(REFRESH_INTERVAL);
    let client = session.client().await?;
    let mut events = client.events();
    let mut messages = client.subscribe("$JS.API.>").await?;
    client.flush().await?;
    if let Some(error) = take_server_error(&mut events) {
        bail!("the server rejected the subscription: {error}");
    }
    log("Listening for requests");
    let mut kinds: HashMap<[String; 3], RequestStats> = HashMap::new();
    let mut due = Instant::now() + REFRESH_INTERVAL;
    loop {
        // Checked first, because under load the wait below never times out.
        if Instant::now() >= due {
            clear(&session.out)?;
            session.out.table(&activity(session, &mut kinds, rate)?)?;
            session.out.flush()?;
            due = Instant::now() + REFRESH_INTERVAL;
        }
        let Ok(next) = tokio::time::timeout_at(due, messages.next()).await else {
            continue;
        };
        let message = next.context("the connection was lost")?;
        let info = message.headers().get("Nats-Request-Info").unwrap_or_default();
        let info: Value = serde_json::from_slice(info).unwrap_or_default();
        let account = info["acc"].as_str().unwrap_or_default().to_owned();
        if wanted.as_ref().is_some_and(|wanted| !wanted.is_match(&account)) {
            continue;
        }
        let (kind, asset) = classify_request(&message.subject(), args.is_on("record-consumer"));
        let key = [kind, account, asset];
        if kinds.len() < REQUESTS_MAX || kinds.contains_key(&key) {
            kinds.entry(key).or_default().add(Instant::now(), rate);
        }
    }
}

/// Shortens a long account key or generated name for display, unless `--no-compact` is given.
fn compact(session: &Session, name: &str) -> Cell {
    match name.char_indices().nth(NAME_MAX) {
        Some((end, _)) if session.args.is_on("compact") => Cell::new(format!("{}…", &name[..end]), name),
        _ => name.into(),
    }
}

/// Splits an API subject into the request type and the asset (stream and consumer).
fn classify_request(subject: &str, with_consumer: bool) -> (String, String) {
    let call = subject.strip_prefix("$JS.API.").unwrap_or(subject);
    let is_word =
        |token: &&str| ["STREAM", "CONSUMER", "DIRECT", "META", "SERVER", "ACCOUNT"].contains(token);
    let tokens: Vec<&str> = call.split('.').collect();
    let words = match tokens.as_slice() {
        [first, "MSG" | "LEADER" | "PEER" | "DURABLE" | "TEMPLATE", ..] if is_word(first) => 3,
        [first, ..] if is_word(first) => 2,
        _ => 1,
    };
    let (kind, asset) = tokens.split_at(words.min(tokens.len()));
    let asset = if with_consumer {
        asset.get(..2)
    } else {
        asset.get(..1)
    }
    .unwrap_or(asset);
    (kind.join("."), asset.join(" > "))
}

fn activity(
    session: &Session,
    kinds: &mut HashMap<[String; 3], RequestStats>,
    rate: Duration,
) -> anyhow::Result<Table> {
    let args = &session.args;
    let top = args.count("top")?.unwrap_or(10);
    let now = Instant::now();
    for kind in kinds.values_mut() {
        kind.expire(now, rate);
    }
    let mut sorted: Vec<(&[String; 3], &RequestStats)> = kinds.iter().collect();
    sorted.sort_by_cached_key(|(key, stats)| (std::cmp::Reverse((stats.recent(), stats.count)), *key));
    sorted.truncate(usize::try_from(top)?);
    if args.is_on("reverse") {
        sorted.reverse();
    }
    let rate_header = format!(
        "Events / {}",
        human::duration(crate::monitoring::account::nanos(rate))
    );
    let headers = ["Type", "Account", "Count", rate_header.as_str(), "Asset"];
    let mut table = Table::new(format!("Top {top} JS API activity"), &headers);
    for ([kind, account, asset], counts) in sorted {
        table.row([
            Cell::from(kind),
            compact(session, account),
            Cell::from(counts.count),
            Cell::from(counts.recent()),
            compact(session, asset),
        ]);
    }
    Ok(table)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_key_is_counted_in_full_in_bounded_memory() {
        let (start, window) = (Instant::now(), Duration::from_secs(60));
        let mut stats = RequestStats::default();
        for n in 0..300_000 {
            stats.add(start + Duration::from_micros(n * 400), window);
        }
        assert_eq!(
            (stats.count, stats.recent(), stats.slices.len()),
            (300_000, 150_000, 60)
        );
        stats.expire(start + window * 3, window);
        assert_eq!(stats.recent(), 0);
    }

    #[test]
    fn requests_have_a_kind_and_an_asset() {
        let read = |subject: &str| classify_request(subject, true);
        let pair = |kind: &str, asset: &str| (kind.to_owned(), asset.to_owned());
        assert_eq!(read("$JS.API.STREAM.INFO.S"), pair("STREAM.INFO", "S"));
        assert_eq!(
            read("$JS.API.CONSUMER.MSG.NEXT.S.C"),
            pair("CONSUMER.MSG.NEXT", "S > C")
        );
        assert_eq!(
            read("$JS.API.CONSUMER.CREATE.S.C.a.>"),
            pair("CONSUMER.CREATE", "S > C")
        );
        assert_eq!(read("$JS.API.INFO"), pair("INFO", ""));
        assert_eq!(
            classify_request("$JS.API.CONSUMER.INFO.S.C", false),
            pair("CONSUMER.INFO", "S")
        );
    }
}
