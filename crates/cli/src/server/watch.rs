//! `server watch`: live views of servers, accounts, `JetStream` and its API, refreshed every second.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use anyhow::{Context as _, bail};
use regex::Regex;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::list;
use super::system::gather;
use crate::session::{Session, sleep};
use crate::view::compact::NameShortener;
use crate::view::output::{clear, log, terminal_size};
use crate::view::{Cell, Table, human};

/// Screen lines used by a table in addition to its rows.
const TABLE_OVERHEAD_LINES: usize = 9;
/// Maximum number of distinct (type, account, asset) keys counted.
const REQUESTS_MAX: usize = 10_000;
/// Maximum number of timestamps kept per key.
const TIMESTAMPS_MAX: usize = 100_000;

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or(0)
}

/// Runs the command until it is interrupted.
pub(super) async fn run(session: &Session, path: &str) -> anyhow::Result<()> {
    if path == "server watch api requests" {
        return requests(session).await;
    }
    loop {
        let mut rows = match path {
            "server watch servers" => servers(session).await?,
            "server watch accounts" => accounts(session).await?,
            "server watch jetstream" => jetstream(session).await?,
            _ => bail!("{path} is not implemented"),
        };
        rows.sort(session);
        clear(&session.out)?;
        session.out.table(&rows.table(session)?)?;
        session.out.flush()?;
        sleep(Duration::from_secs(1)).await;
    }
}

/// Table contents. Each row has a name and numeric columns, some of which are byte sizes.
struct Rows {
    title: &'static str,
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
        let fitting = terminal_size().1.saturating_sub(TABLE_OVERHEAD_LINES).max(1);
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
        let mut table = Table::new(format!("{} {}", self.rows.len(), self.title), &self.headers);
        // Account names are not shortened: that command has no `--compact`.
        let plain = |name: &'_ str| name.trim_end_matches('*').to_owned();
        let plains: Vec<String> = self.rows.iter().map(|(name, _)| plain(name)).collect();
        let names = if session.args.is_on("compact") {
            NameShortener::new(plains.iter().map(String::as_str))
        } else {
            NameShortener::default()
        };
        for ((name, numbers), plain) in self.rows.iter().zip(&plains).take(max) {
            let mut cell = names.cell(plain);
            cell.text += &name[plain.len()..];
            table.row(std::iter::once(cell).chain(cells(numbers)));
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
        title: "Servers",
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
        title: "Accounts",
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
        let is_leader = meta["leader"].as_str() == Some(name);
        let numbers = vec![
            number(&stats["ha_assets"]),
            number(&stats["memory"]),
            number(&stats["storage"]),
            number(&stats["api"]["total"]),
            number(&stats["api"]["errors"]),
            number(&meta["pending"]),
        ];
        (format!("{name}{}", if is_leader { "*" } else { "" }), numbers)
    };
    let servers = list::all(session).await?;
    let with_jetstream = servers
        .iter()
        .filter(|response| response["statsz"]["jetstream"].is_object());
    Ok(Rows {
        title: "Servers with JetStream",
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

/// Request count and recent timestamps for one (type, account, asset) key.
#[derive(Default)]
struct RequestStats {
    count: u64,
    timestamps: VecDeque<Instant>,
}

/// Subscribes to the `JetStream` API subjects and counts the requests.
async fn requests(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    let wanted = args.non_empty("account").map(Regex::new).transpose()?;
    let rate = args
        .duration("rate")?
        .map_or(60_000_000_000, |rate| rate.as_u64().max(1));
    let client = session.client().await?;
    let mut messages = client.subscribe("$JS.API.>").await?;
    client.flush().await?;
    log("Listening for requests");
    let mut kinds: HashMap<[String; 3], RequestStats> = HashMap::new();
    let mut due = Instant::now() + Duration::from_secs(1);
    loop {
        if let Ok(next) = tokio::time::timeout_at(due, messages.next()).await {
            let message = next.context("the connection was lost")?;
            let info = message.headers().get("Nats-Request-Info").map(<[u8]>::to_vec);
            let info: Value = serde_json::from_slice(&info.unwrap_or_default()).unwrap_or_default();
            let account = info["acc"].as_str().unwrap_or_default().to_owned();
            if wanted.as_ref().is_some_and(|wanted| !wanted.is_match(&account)) {
                continue;
            }
            let (kind, asset) = classify_request(&message.subject(), args.is_on("record-consumer"));
            let key = [kind, account, asset];
            if kinds.len() < REQUESTS_MAX || kinds.contains_key(&key) {
                let kind = kinds.entry(key).or_default();
                kind.count += 1;
                kind.timestamps.push_back(Instant::now());
                kind.timestamps.truncate(TIMESTAMPS_MAX);
            }
            continue;
        }
        due = Instant::now() + Duration::from_secs(1);
        clear(&session.out)?;
        session
            .out
            .table(&activity(session, &mut kinds, Duration::from_nanos(rate))?)?;
        session.out.flush()?;
    }
}

/// Splits an API subject into the request type and the asset (stream and consumer).
fn classify_request(subject: &str, with_consumer: bool) -> (String, String) {
    let call = subject.strip_prefix("$JS.API.").unwrap_or(subject);
    let is_word =
        |token: &&str| ["STREAM", "CONSUMER", "DIRECT", "META", "SERVER", "ACCOUNT"].contains(token);
    let tokens: Vec<&str> = call.split('.').collect();
    let words = match tokens.as_slice() {
        [first, "MSG" | "LEADER" | "PEER" | "DURABLE", ..] if is_word(first) => 3,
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
        kind.timestamps
            .retain(|timestamp| now.duration_since(*timestamp) < rate);
    }
    let mut sorted: Vec<(&[String; 3], &RequestStats)> = kinds.iter().collect();
    sorted
        .sort_by(|a, b| (b.1.timestamps.len(), b.1.count, a.0).cmp(&(a.1.timestamps.len(), a.1.count, b.0)));
    if args.is_on("reverse") {
        sorted.reverse();
    }
    let rate_header = format!(
        "Events / {}",
        human::duration(crate::monitoring::account::nanos(rate))
    );
    let headers = ["Type", "Account", "Count", rate_header.as_str(), "Asset"];
    let mut table = Table::new(format!("Top {top} JS API activity"), &headers);
    for ([kind, account, asset], counts) in sorted.into_iter().take(usize::try_from(top)?) {
        table.row([
            Cell::from(kind),
            Cell::from(account),
            Cell::from(counts.count),
            Cell::from(counts.timestamps.len()),
            Cell::from(asset),
        ]);
    }
    Ok(table)
}

#[cfg(test)]
mod tests {
    use super::classify_request;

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
