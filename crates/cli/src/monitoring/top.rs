//! `top`: a live view of a server's connections.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::Context as _;
use serde_json::{Value, json};

use crate::input::values::truncate;
use crate::server::system::{empty_body, request_one};
use crate::session::{Session, sleep};
use crate::view::output::{clear, terminal_size};
use crate::view::{Cell, Table, csv, human, outln};

/// Counters that are shown as rates.
const COUNTERS: [&str; 4] = ["in_msgs", "out_msgs", "in_bytes", "out_bytes"];

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or(0)
}

/// Runs the command.
pub(crate) async fn run(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    let server = args.require("name")?;
    let interval = args.count("interval")?.unwrap_or(1).max(1);
    let max_polls = args
        .number("max-refresh")?
        .filter(|max_polls| *max_polls > 0)
        .unwrap_or(i64::MAX);
    let mut before: HashMap<u64, [u64; 4]> = HashMap::new();
    let mut totals: Option<[u64; 4]> = None;
    let mut hosts = HashMap::new();
    for poll in 0..max_polls {
        if poll > 0 {
            sleep(Duration::from_secs(interval)).await;
        }
        let varz = request_one(session, server, "VARZ", empty_body()).await?;
        let limit = args.count("conns")?.unwrap_or(1024);
        let request = json!({"limit": limit, "sort": args.text("sort").unwrap_or("cid"), "subscriptions": args.is_on("subs")});
        let connz = request_one(session, server, "CONNZ", request).await?;
        let (varz, connections) = (&varz["data"], &connz["data"]["connections"]);
        let now = COUNTERS.map(|key| number(&varz[key]));
        let server_rates = rates(totals.replace(now), now, interval);
        if args.is_on("lookup") {
            resolve_hosts(connections, &mut hosts).await;
        }
        let table = table(session, connections, &hosts, &mut before, interval);
        let text = summary(varz, server_rates);
        if let Some(file) = args.non_empty("output") {
            let delimiter = args.non_empty("delimiter").unwrap_or(",");
            let delimiter = match delimiter {
                "\\t" => '\t',
                text => text.parse().context("--delimiter must be a single character")?,
            };
            // The summary contains the server name, so escape its lines as CSV cells too.
            let summary: String = text.lines().map(|line| csv::line([line], delimiter)).collect();
            return std::fs::write(file, summary + &table.delimited(delimiter))
                .with_context(|| file.to_owned());
        }
        clear(&session.out)?;
        if !session.out.json {
            outln!(session, "{text}")?;
        }
        session.out.table(&table)?;
        session.out.flush()?;
    }
    Ok(())
}

/// Resolves addresses that are not yet in `hosts` by reverse DNS. An unresolved address maps to itself.
async fn resolve_hosts(connections: &Value, hosts: &mut HashMap<String, String>) {
    for connection in connections.as_array().into_iter().flatten() {
        let ip = connection["ip"].as_str().unwrap_or_default();
        if hosts.contains_key(ip) {
            continue;
        }
        let name = match ip.parse() {
            Ok(address) => tokio::task::spawn_blocking(move || dns_lookup::lookup_addr(&address)).await,
            Err(_) => continue,
        };
        let name = name.ok().and_then(Result::ok).unwrap_or_else(|| ip.to_owned());
        hosts.insert(ip.to_owned(), name);
    }
}

/// Per-second rates since the previous poll; zero on the first poll.
fn rates(before: Option<[u64; 4]>, now: [u64; 4], interval: u64) -> [u64; 4] {
    let before = before.unwrap_or(now);
    std::array::from_fn(|index| now[index].saturating_sub(before[index]) / interval)
}

fn summary(varz: &Value, [in_msgs, out_msgs, in_bytes, out_bytes]: [u64; 4]) -> String {
    let text = |name: &str| varz[name].as_str().unwrap_or_default();
    let cpu = truncate(varz["cpu"].as_f64().unwrap_or(0.0));
    let (name, version, uptime) = (text("server_name"), text("version"), text("uptime"));
    let memory = human::bytes(number(&varz["mem"]));
    let (connections, slow) = (number(&varz["connections"]), number(&varz["slow_consumers"]));
    let [msgs_in, msgs_out] = [in_msgs, out_msgs].map(|count| human::count(count.into()));
    let [data_in, data_out] = [in_bytes, out_bytes].map(human::bytes);
    format!(
        "NATS server {name} version {version} (uptime: {uptime})\n\
         Server: Load: CPU: {cpu}%  Memory: {memory}  Slow Consumers: {slow}\n\
         In:   Msgs/Sec: {msgs_in}  Bytes/Sec: {data_in}\n\
         Out:  Msgs/Sec: {msgs_out}  Bytes/Sec: {data_out}\n\n\
         Connections Polled: {connections}"
    )
}

fn table(
    session: &Session,
    connections: &Value,
    hosts: &HashMap<String, String>,
    before: &mut HashMap<u64, [u64; 4]>,
    interval: u64,
) -> Table {
    let args = &session.args;
    let mut headers = vec![
        "Host",
        "CID",
        "Name",
        "Subs",
        "Pending",
        "Msgs To/s",
        "Msgs From/s",
        "Bytes To/s",
        "Bytes From/s",
        "Lang",
        "Version",
        "Uptime",
    ];
    headers.extend(args.is_on("subs").then_some("Subscriptions"));
    let mut table = Table::new("", &headers);
    let rows = terminal_size().1.saturating_sub(12).max(5);
    let mut seen = HashMap::new();
    for (index, connection) in connections.as_array().into_iter().flatten().enumerate() {
        let text = |name: &str| connection[name].as_str().unwrap_or_default();
        let cid = number(&connection["cid"]);
        let now = COUNTERS.map(|key| number(&connection[key]));
        let [from, to, bytes_from, bytes_to] = rates(before.get(&cid).copied(), now, interval);
        seen.insert(cid, now);
        if index >= rows && !session.out.json && !args.given("output") {
            continue;
        }
        let size = |bytes: u64| {
            if args.is_on("raw") {
                Cell::from(bytes)
            } else {
                Cell::bytes(bytes)
            }
        };
        let mut row = vec![
            Cell::from(format!(
                "{}:{}",
                hosts.get(text("ip")).map_or_else(|| text("ip"), String::as_str),
                connection["port"]
            )),
            Cell::from(cid),
            Cell::from(text("name")),
            Cell::from(number(&connection["subscriptions"])),
            size(number(&connection["pending_bytes"])),
            Cell::from(to),
            Cell::from(from),
            size(bytes_to),
            size(bytes_from),
            Cell::from(text("lang")),
            Cell::from(text("version")),
            Cell::from(text("uptime")),
        ];
        if args.is_on("subs") {
            let list = connection["subscriptions_list"]
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(Value::as_str);
            row.push(list.collect::<Vec<_>>().join(", ").into());
        }
        table.row(row);
    }
    *before = seen;
    table
}
