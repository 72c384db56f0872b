//! `server list`, `server info` and `server ping`.

use std::time::Duration;

use anyhow::bail;
use natterjack_jsapi::{GoTime, Nanos};
use serde_json::{Value, json};

use super::system::{self, empty_body, gather_timed, request_one};
use crate::input::values::{now, to_f64, truncate};
use crate::monitoring::account::nanos;
use crate::session::Session;
use crate::view::compact::NameShortener;
use crate::view::{Cell, Sheet, Table, human, outln, plot};

const PING: &str = "$SYS.REQ.SERVER.PING";

fn number(value: &Value) -> u64 {
    value
        .as_u64()
        .unwrap_or_else(|| value.as_f64().map_or(0, |n| truncate(n).unsigned_abs()))
}

fn text<'a>(value: &'a Value, name: &str) -> &'a str {
    value[name].as_str().unwrap_or_default()
}

/// Fails if fewer servers responded than the `expect` argument requires.
fn check_expected(session: &Session, found: usize) -> anyhow::Result<()> {
    match session.args.count("expect")? {
        Some(expected) if expected > found as u64 => {
            bail!("only {found} of {expected} servers responded")
        }
        _ => Ok(()),
    }
}

/// Returns a name shortener, which does nothing with `--no-compact`.
pub(super) fn compact<'a>(session: &Session, names: impl Iterator<Item = &'a str>) -> NameShortener {
    if session.args.switch("compact") == Some(false) {
        NameShortener::default()
    } else {
        NameShortener::new(names)
    }
}

/// A server's response and its round-trip time.
type TimedResponse = (Value, Duration);

/// Length of the array `key` in a server's statistics.
fn count(value: &Value, key: &str) -> usize {
    value["statsz"][key].as_array().map_or(0, Vec::len)
}

/// Compares two servers by the `--sort` key.
fn compare((a, rtt_a): &TimedResponse, (b, rtt_b): &TimedResponse, key: &str) -> std::cmp::Ordering {
    let by = |key: &str| number(&b["statsz"][key]).cmp(&number(&a["statsz"][key]));
    match key {
        "name" => text(&a["server"], "name").cmp(text(&b["server"], "name")),
        "cluster" => text(&a["server"], "cluster").cmp(text(&b["server"], "cluster")),
        "conns" | "conn" => by("connections"),
        "subs" | "sub" => by("subscriptions"),
        "routes" | "route" => count(b, "routes").cmp(&count(a, "routes")),
        "gw" => count(b, "gateways").cmp(&count(a, "gateways")),
        "mem" => by("mem"),
        "cpu" => by("cpu"),
        "slow" => by("slow_consumers"),
        "uptime" => text(&a["statsz"], "start").cmp(text(&b["statsz"], "start")),
        _ => rtt_a.cmp(rtt_b),
    }
}

async fn ping_all(session: &Session) -> anyhow::Result<Vec<TimedResponse>> {
    let servers = gather_timed(session, PING, &empty_body()).await?;
    let responses: Vec<Value> = servers.iter().map(|(response, _)| response.clone()).collect();
    super::meta::warn_of_offline(&responses);
    Ok(servers)
}

pub(super) async fn run(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    let mut servers = ping_all(session).await?;
    let key = args.text("sort").unwrap_or("rtt");
    servers.sort_by(|a, b| compare(a, b, key));
    if args.is_on("reverse") {
        servers.reverse();
    }
    add_builds(session, &mut servers).await;
    if session.out.json {
        session
            .out
            .json(&servers.iter().map(|(server, _)| server.clone()).collect())?;
        return check_expected(session, servers.len());
    }
    session.out.table(&table(session, &servers))?;
    check_expected(session, servers.len())
}

/// The program that a server runs. Its `version` is that of the nats-server whose protocol it speaks.
fn build(varz: &Value) -> String {
    let program = match text(varz, "natterjack") {
        "" => format!("nats-server {}", text(varz, "version")),
        version => format!("Natterjack {version}"),
    };
    match text(varz, "git_commit") {
        "" => program,
        commit => format!("{program} ({commit})"),
    }
}

/// Adds `build` to each response, since only VARZ tells it. It is null if the server does not answer that.
async fn add_builds(session: &Session, servers: &mut [TimedResponse]) {
    let (subject, count) = (format!("{PING}.VARZ"), servers.len());
    let all = if session.args.given("archive") {
        system::gather(session, &subject, &empty_body()).await
    } else {
        system::gather_until(session, &subject, &empty_body(), |all| all.len() >= count).await
    };
    let all = all.unwrap_or_default();
    for (response, _) in servers.iter_mut().filter(|(response, _)| response.is_object()) {
        let own = all
            .iter()
            .find(|varz| varz["server"]["id"] == response["server"]["id"]);
        let varz = own.map(|varz| &varz["data"]).filter(|varz| varz.is_object());
        response["build"] = varz.map(build).into();
    }
}

fn table(session: &Session, servers: &[TimedResponse]) -> Table {
    let headers = [
        "Name", "Cluster", "Host", "Version", "Build", "JS", "Conns", "Subs", "Routes", "GWs", "Mem",
        "CPU %", "Cores", "Slow", "Uptime", "RTT",
    ];
    let mut table = Table::new("Server Overview", &headers);
    let [names, hosts] = ["name", "host"].map(|key| {
        compact(
            session,
            servers.iter().map(|(response, _)| text(&response["server"], key)),
        )
    });
    let mut sums = [0; 4];
    for (response, rtt) in servers {
        let (server, stats) = (&response["server"], &response["statsz"]);
        let counts = ["connections", "subscriptions", "mem", "slow_consumers"].map(|key| number(&stats[key]));
        for (sum, count) in sums.iter_mut().zip(counts) {
            *sum += count;
        }
        let start = GoTime::parse(text(stats, "start")).unwrap_or_default();
        table.row([
            names.cell(text(server, "name")),
            Cell::from(text(server, "cluster")),
            hosts.cell(text(server, "host")),
            Cell::from(text(server, "ver")),
            Cell::from(response["build"].as_str().unwrap_or("unknown")),
            Cell::from(if server["jetstream"] == true { "yes" } else { "no" }),
            Cell::from(counts[0]),
            Cell::from(counts[1]),
            Cell::from(count(response, "routes")),
            Cell::from(count(response, "gateways")),
            Cell::bytes(counts[2]),
            Cell::from(number(&stats["cpu"])),
            Cell::from(number(&stats["cores"])),
            Cell::from(counts[3]),
            Cell::since(start, now()),
            Cell::from(nanos(*rtt)),
        ]);
    }
    let mut footer = vec![
        Cell::default(),
        Cell::default(),
        Cell::from(servers.len()),
        Cell::default(),
        Cell::default(),
        Cell::default(),
    ];
    footer.extend([
        sums[0].into(),
        sums[1].into(),
        Cell::default(),
        Cell::default(),
        Cell::bytes(sums[2]),
    ]);
    footer.extend([Cell::default(), Cell::default(), sums[3].into()]);
    table.footer(footer);
    table
}

pub(super) async fn ping(session: &Session) -> anyhow::Result<()> {
    let servers = ping_all(session).await?;
    let millis = |nanos: Nanos| to_f64(nanos.0.unsigned_abs()) / 1e6;
    let times: Vec<f64> = servers.iter().map(|(_, rtt)| millis(nanos(*rtt))).collect();
    if session.out.json {
        let to_json =
            |(response, rtt): &(Value, Duration)| json!({"server": response["server"], "rtt": nanos(*rtt).0});
        session.out.json(&servers.iter().map(to_json).collect())?;
        return check_expected(session, servers.len());
    }
    for (response, rtt) in &servers {
        let id = if session.args.is_on("id") {
            format!(" {}", text(&response["server"], "id"))
        } else {
            String::new()
        };
        outln!(
            session,
            "{:<60}{id} rtt={rtt:?}",
            text(&response["server"], "name")
        )?;
    }
    let max = times.iter().copied().fold(0.0, f64::max);
    let min = times.iter().copied().fold(f64::INFINITY, f64::min);
    let average = times.iter().sum::<f64>() / to_f64(times.len() as u64);
    let count = times.len();
    outln!(
        session,
        "\n---- ping statistics ----\n{} max: {max:.2} min: {min:.2} avg: {average:.2}",
        human::plural(count, "reply")
    )?;
    if session.args.is_on("graph") {
        let bars = plot::histogram(&times, 10, |time| format!("{time:.2}ms"));
        session.out.line(format_args!(
            "\n{}",
            plot::bars("Responses by time", &bars, 40, human::float)
        ))?;
    }
    check_expected(session, count)
}

pub(super) async fn info(session: &Session) -> anyhow::Result<()> {
    let name = match session.args.non_empty("name") {
        Some(name) => name.to_owned(),
        None => session.client().await?.server_info().server_id.clone(),
    };
    let response = request_one(session, &name, "VARZ", empty_body()).await?;
    if session.out.json {
        return session.out.json(&response);
    }
    let varz = &response["data"];
    let mut sheet = Sheet::new(format!("Server information for {}", text(varz, "server_name")));
    let time = |name: &str| Cell::time(GoTime::parse(text(varz, name)).unwrap_or_default());
    sheet.section("Process Details");
    sheet.row("Version", text(varz, "version"));
    sheet.row("Build", build(varz));
    sheet.text("Git Commit", text(varz, "git_commit"));
    sheet.text("Go Version", text(varz, "go"));
    sheet.row("Start Time", time("start"));
    sheet.row("Configuration Load Time", time("config_load_time"));
    sheet.text("Configuration Digest", text(varz, "config_digest"));
    sheet.row("Uptime", text(varz, "uptime"));
    sheet.section("Connection Details");
    sheet.row("Auth Required", varz["auth_required"] == true);
    sheet.row("TLS Required", varz["tls_required"] == true);
    sheet.row("Host", format!("{}:{}", text(varz, "host"), varz["port"]));
    for url in varz["connect_urls"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
    {
        sheet.row("Client URL", url);
    }
    jetstream(&mut sheet, &varz["jetstream"]);
    cluster(&mut sheet, &varz["cluster"]);
    limits(&mut sheet, varz);
    session.out.sheet(&sheet)
}

fn limits(sheet: &mut Sheet, varz: &Value) {
    sheet.section("Limits");
    sheet.row("Maximum Connections", number(&varz["max_connections"]));
    sheet.row("Maximum Subscriptions", number(&varz["max_subscriptions"]));
    sheet.row("Maximum Payload", Cell::bytes(number(&varz["max_payload"])));
    sheet.row(
        "TLS Timeout",
        format!("{:.2}s", varz["tls_timeout"].as_f64().unwrap_or(0.0)),
    );
    sheet.row(
        "Write Deadline",
        Nanos(varz["write_deadline"].as_i64().unwrap_or(0)),
    );
    sheet.section("Statistics");
    let cpu = varz["cpu"].as_f64().unwrap_or(0.0);
    sheet.row("CPU Cores", format!("{} {cpu:.2}%", number(&varz["cores"])));
    sheet.row("Memory", Cell::bytes(number(&varz["mem"])));
    sheet.row("Connections", number(&varz["connections"]));
    sheet.row("Subscriptions", number(&varz["subscriptions"]));
    let both = |kind: &str| {
        (
            number(&varz[&format!("in_{kind}")]),
            number(&varz[&format!("out_{kind}")]),
        )
    };
    let (received, sent) = both("msgs");
    sheet.row(
        "Messages",
        format!(
            "{} in {} out",
            human::count(received.into()),
            human::count(sent.into())
        ),
    );
    let (received, sent) = both("bytes");
    sheet.row(
        "Bytes",
        format!("{} in {} out", human::bytes(received), human::bytes(sent)),
    );
    sheet.row("Slow Consumers", number(&varz["slow_consumers"]));
}

fn jetstream(sheet: &mut Sheet, varz: &Value) {
    let (config, stats) = (&varz["config"], &varz["stats"]);
    if !config.is_object() {
        return;
    }
    sheet.section("JetStream");
    sheet.row("Domain", text(config, "domain"));
    sheet.row("API Support Level", number(&stats["api"]["level"]));
    sheet.row("Storage Directory", text(config, "store_dir"));
    sheet.row("Active Accounts", number(&stats["accounts"]));
    sheet.row("Memory In Use", Cell::bytes(number(&stats["memory"])));
    sheet.row("File In Use", Cell::bytes(number(&stats["storage"])));
    sheet.row("API Requests", number(&stats["api"]["total"]));
    sheet.row("API Errors", number(&stats["api"]["errors"]));
    sheet.row("Always sync writes to disk", config["sync_always"] == true);
    sheet.row(
        "Write sync Frequency",
        Nanos(config["sync_interval"].as_i64().unwrap_or(0)),
    );
    sheet.row(
        "Maximum Memory Storage",
        Cell::bytes(number(&config["max_memory"])),
    );
    sheet.row(
        "Maximum File Storage",
        Cell::bytes(number(&config["max_storage"])),
    );
    sheet.row("Strict API Parsing", config["strict"] == true);
}

fn cluster(sheet: &mut Sheet, varz: &Value) {
    if text(varz, "name").is_empty() {
        return;
    }
    sheet.section("Cluster");
    sheet.row("Name", text(varz, "name"));
    sheet.row("Host", format!("{}:{}", text(varz, "addr"), varz["cluster_port"]));
    for url in varz["urls"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
    {
        sheet.row("URL", url);
    }
}

/// Collects the statistics of all servers that match the filter flags.
pub(crate) async fn all(session: &Session) -> anyhow::Result<Vec<Value>> {
    system::gather(session, PING, &system::with_server_filters(session, empty_body())).await
}
