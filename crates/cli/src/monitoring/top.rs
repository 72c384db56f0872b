//! `top`: a live view of a server's connections.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use serde_json::{Value, json};

use super::top_keys::{Action, Settings, Toggle};
use crate::files;
use crate::input::keyboard::Keyboard;
use crate::input::prompt;
use crate::input::values::truncate;
use crate::server::system::{empty_body, request_one};
use crate::session::{Session, sleep};
use crate::view::output::{clear, terminal_size};
use crate::view::{Cell, Table, csv, human, outln};

/// Counters that are shown as rates.
const COUNTERS: [&str; 4] = ["in_msgs", "out_msgs", "in_bytes", "out_bytes"];
const RATE_HEADERS: [&str; 4] = ["Msgs To/s", "Msgs From/s", "Bytes To/s", "Bytes From/s"];
const TOTAL_HEADERS: [&str; 4] = ["Msgs To", "Msgs From", "Bytes To", "Bytes From"];
const KEY_POLL_INTERVAL: Duration = Duration::from_millis(50);

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or(0)
}

/// The previous poll, from which rates are computed.
#[derive(Default)]
struct History {
    time: Option<Instant>,
    totals: Option<[u64; 4]>,
    connections: HashMap<u64, [u64; 4]>,
    hosts: HashMap<String, String>,
}

/// Runs the command.
pub(crate) async fn run(session: &Session) -> anyhow::Result<()> {
    let is_live = prompt::is_interactive() && !session.out.json && !session.args.given("output");
    let keyboard = is_live.then(Keyboard::polling).and_then(Result::ok);
    let has_keyboard = keyboard.is_some();
    // A signal must not end the process while the keyboard has changed the terminal.
    tokio::select! {
        result = refresh_loop(session, keyboard) => result,
        () = crate::subscribe::interrupted(), if has_keyboard => Ok(()),
    }
}

async fn refresh_loop(session: &Session, mut keyboard: Option<Keyboard>) -> anyhow::Result<()> {
    let args = &session.args;
    let interval = Duration::from_secs(args.count("interval")?.unwrap_or(1).max(1));
    let max_polls = args.count("max-refresh")?.filter(|max| *max > 0);
    let (mut settings, mut history) = (Settings::new(args)?, History::default());
    for poll in 1.. {
        let (text, table) = fetch(session, &settings, &mut history).await?;
        if let Some(file) = args.non_empty("output") {
            return save(session, file, &text, &table);
        }
        let draw = |status: Option<String>| {
            clear(&session.out)?;
            if !session.out.json {
                session.out.line(format_args!("{text}"))?;
            }
            session.out.table(&table)?;
            session.out.text(&status.unwrap_or_default())?;
            anyhow::Ok(session.out.flush()?)
        };
        let is_last = max_polls == Some(poll);
        draw((keyboard.is_some() && !is_last).then(|| settings.status_line()))?;
        match &mut keyboard {
            _ if is_last => break,
            None => sleep(interval).await,
            Some(keyboard) => {
                if handle_keys(keyboard, &mut settings, interval, draw).await? == Action::Quit {
                    return Ok(outln!(session, "")?);
                }
            }
        }
    }
    Ok(())
}

/// Applies key presses until `interval` has passed, or a key needs new data or quits.
async fn handle_keys(
    keyboard: &mut Keyboard,
    settings: &mut Settings,
    interval: Duration,
    draw: impl Fn(Option<String>) -> anyhow::Result<()>,
) -> anyhow::Result<Action> {
    let started = Instant::now();
    while started.elapsed() < interval {
        match keyboard.read()?.map(|key| settings.press(key)) {
            Some(Action::Redraw) => draw(Some(settings.status_line()))?,
            Some(action) => return Ok(action),
            None => sleep(KEY_POLL_INTERVAL).await,
        }
    }
    Ok(Action::Refresh)
}

/// Polls the server, and returns its summary and the table of its connections.
async fn fetch(
    session: &Session,
    settings: &Settings,
    history: &mut History,
) -> anyhow::Result<(String, Table)> {
    let server = session.args.require("name")?;
    let varz = request_one(session, server, "VARZ", empty_body()).await?;
    let request = json!({"limit": settings.limit, "sort": settings.sort, "subscriptions": settings.is_on(Toggle::Subscriptions)});
    let connz = request_one(session, server, "CONNZ", request).await?;
    let (varz, connections) = (&varz["data"], &connz["data"]["connections"]);
    let elapsed = history
        .time
        .replace(Instant::now())
        .map_or(Duration::ZERO, |before| before.elapsed());
    let now = COUNTERS.map(|key| number(&varz[key]));
    let server_rates = rates(history.totals.replace(now), now, elapsed);
    if settings.is_on(Toggle::Lookup) {
        resolve_hosts(connections, &mut history.hosts).await;
    } else {
        history.hosts.clear();
    }
    Ok((
        summary(varz, server_rates),
        table(session, settings, connections, history, elapsed),
    ))
}

fn save(session: &Session, file: &str, summary: &str, table: &Table) -> anyhow::Result<()> {
    let delimiter = match session.args.non_empty("delimiter").unwrap_or(",") {
        "\\t" => '\t',
        text => text.parse().context("--delimiter must be a single character")?,
    };
    // The summary contains the server name, so escape its lines as CSV cells too.
    let summary: String = summary.lines().map(|line| csv::line([line], delimiter)).collect();
    files::write(file, summary + &table.delimited(delimiter))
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
fn rates(before: Option<[u64; 4]>, now: [u64; 4], elapsed: Duration) -> [u64; 4] {
    let before = before.unwrap_or(now);
    let millis = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX).max(1);
    std::array::from_fn(|index| now[index].saturating_sub(before[index]).saturating_mul(1000) / millis)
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
    settings: &Settings,
    connections: &Value,
    history: &mut History,
    elapsed: Duration,
) -> Table {
    let args = &session.args;
    let History {
        connections: before,
        hosts,
        ..
    } = history;
    let shows_totals = settings.is_on(Toggle::Totals);
    let mut headers = vec!["Host", "CID", "Name", "Subs", "Pending"];
    headers.extend(if shows_totals { TOTAL_HEADERS } else { RATE_HEADERS });
    headers.extend(["Lang", "Version", "Uptime"]);
    headers.extend(settings.is_on(Toggle::Subscriptions).then_some("Subscriptions"));
    let mut table = Table::new("", &headers);
    let rows = terminal_size().1.saturating_sub(13).max(5);
    let mut seen = HashMap::new();
    for (index, connection) in connections.as_array().into_iter().flatten().enumerate() {
        let text = |name: &str| connection[name].as_str().unwrap_or_default();
        let cid = number(&connection["cid"]);
        let now = COUNTERS.map(|key| number(&connection[key]));
        let [from, to, bytes_from, bytes_to] = if shows_totals {
            now
        } else {
            rates(before.get(&cid).copied(), now, elapsed)
        };
        seen.insert(cid, now);
        if index >= rows && !session.out.json && !args.given("output") {
            continue;
        }
        let size = |bytes: u64| {
            if settings.is_on(Toggle::RawBytes) {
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
        if settings.is_on(Toggle::Subscriptions) {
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
