//! `server report`: tables that compare servers.

use std::time::Duration;

use anyhow::bail;
use natterjack_jsapi::GoTime;
use natterjack_jsapi::account::AccountInfo;
use serde_json::{Value, json};

use super::meta::{self, MetaGroup};
use super::system::{gather, with_server_filters};
use super::{accounts, connections, jsz, list};
use crate::input::values::{now, to_f64, truncate};
use crate::session::{Session, sleep};
use crate::typed::lenient;
use crate::view::output::{clear, terminal_size};
use crate::view::{Cell, Table, human, plot};

fn number(value: &Value) -> u64 {
    value
        .as_u64()
        .unwrap_or_else(|| value.as_f64().map_or(0, |n| truncate(n).unsigned_abs()))
}

fn text(value: &Value) -> Cell {
    value.as_str().unwrap_or_default().into()
}

/// Runs the report once, or repeatedly with `--watch`.
pub(super) async fn run(session: &Session, path: &str) -> anyhow::Result<()> {
    let Some(seconds) = session.args.count("watch")?.filter(|seconds| *seconds > 0) else {
        return Box::pin(report_once(session, path)).await;
    };
    loop {
        clear(&session.out)?;
        Box::pin(report_once(session, path)).await?;
        session.out.flush()?;
        sleep(Duration::from_secs(seconds)).await;
    }
}

async fn report_once(session: &Session, path: &str) -> anyhow::Result<()> {
    match path {
        "server report connections" => connections::report(session, "$SYS.REQ.SERVER.PING.CONNZ").await,
        "server report accounts" => accounts::report(session, limit(session)?).await,
        "server report cpu" => bars(session, "CPU Usage", "cpu", human::float).await,
        "server report mem" => {
            bars(session, "Memory Usage", "mem", |bytes| {
                human::bytes(truncate(bytes).unsigned_abs())
            })
            .await
        }
        "server report jetstream" => jetstream(session).await,
        "server report health" => health(session).await,
        "server report routes" => {
            let columns = [
                ("Remote", "remote_name"),
                ("Account", "account"),
                ("Address", "ip"),
                ("ID", "rid"),
            ];
            server_connections(session, "Cluster Report", "ROUTEZ", "routes", &columns).await
        }
        "server report leafnodes" => {
            let columns = [("Name", "name"), ("Account", "account"), ("Address", "ip")];
            server_connections(session, "Leafnode Report", "LEAFZ", "leafs", &columns).await
        }
        "server report gateways" => gateways(session).await,
        _ => bail!("{path} is not implemented"),
    }
}

fn limit(session: &Session) -> anyhow::Result<usize> {
    Ok(usize::try_from(session.args.count("limit")?.unwrap_or(u64::MAX)).unwrap_or(usize::MAX))
}

async fn bars(session: &Session, title: &str, key: &str, show: fn(f64) -> String) -> anyhow::Result<()> {
    let servers = list::all(session).await?;
    meta::warn_of_offline(&servers);
    let value = |response: &Value| {
        let name = response["server"]["name"].as_str().unwrap_or_default().to_owned();
        (name, response["statsz"][key].as_f64().unwrap_or(0.0))
    };
    let mut data: Vec<(String, f64)> = servers.iter().map(value).collect();
    data.sort_by(|a, b| b.1.total_cmp(&a.1));
    data.truncate(limit(session)?);
    if session.out.json {
        return session.out.json(&Value::Object(
            data.into_iter()
                .map(|(name, value)| (name, value.into()))
                .collect(),
        ));
    }
    Ok(session.out.line(format_args!(
        "{}",
        plot::bars(title, &data, (terminal_size().0 / 2).min(60), show)
    ))?)
}

async fn jetstream(session: &Session) -> anyhow::Result<()> {
    let mut request = json!({});
    if let Some(account) = session.args.non_empty("account") {
        request["account"] = account.into();
    }
    let responses = gather_endpoint(session, "JSZ", &with_server_filters(session, request)).await?;
    let headers = [
        "Server",
        "Cluster",
        "Domain",
        "Streams",
        "Consumers",
        "Messages",
        "Bytes",
        "Memory",
        "File",
        "API Req",
        "API Err",
        "Pending",
    ];
    let mut table = Table::new("JetStream Summary", &headers);
    let names = responses
        .iter()
        .map(|response| response["server"]["name"].as_str().unwrap_or_default());
    let names = list::compact(session, names);
    let mut sums = [0; 9];
    for response in &responses {
        let data = &response["data"];
        // A server reports its usage in the same fields as an account.
        let usage: AccountInfo = lenient(data);
        let counts = [
            usage.streams,
            usage.consumers,
            number(&data["messages"]),
            number(&data["bytes"]),
            usage.memory,
            usage.storage,
            usage.api.total,
            usage.api.errors,
            number(&data["meta_cluster"]["pending"]),
        ];
        for (sum, count) in sums.iter_mut().zip(counts) {
            *sum += count;
        }
        let name = response["server"]["name"].as_str().unwrap_or_default();
        let is_leader = !name.is_empty() && jsz::meta_group(data).is_some_and(|group| group.leader == name);
        let name = names.cell(name).marked(if is_leader { "*" } else { "" });
        let head = [
            name,
            text(&response["server"]["cluster"]),
            text(&data["config"]["domain"]),
        ];
        table.row(head.into_iter().chain(count_cells(counts)));
    }
    table.footer(
        [Cell::default(), Cell::default(), Cell::default()]
            .into_iter()
            .chain(count_cells(sums)),
    );
    session.out.table(&table)?;
    if session.out.json {
        meta::warn_of_offline(&responses);
        return Ok(());
    }
    MetaGroup::all(&responses)
        .iter()
        .try_for_each(|group| session.out.table(&group.table()))
}

fn count_cells(counts: [u64; 9]) -> impl Iterator<Item = Cell> {
    counts.into_iter().enumerate().map(|(index, count)| {
        if (3..6).contains(&index) {
            Cell::bytes(count)
        } else {
            count.into()
        }
    })
}

fn health_request(session: &Session) -> Value {
    let args = &session.args;
    let mut request = json!({"details": true});
    for (flag, key) in [
        ("js-enabled", "js-enabled-only"),
        ("server-only", "js-server-only"),
    ] {
        if args.is_on(flag) {
            request[key] = true.into();
        }
    }
    for key in ["account", "stream", "consumer"] {
        if let Some(value) = args.non_empty(key) {
            request[key] = value.into();
        }
    }
    request
}

async fn health(session: &Session) -> anyhow::Result<()> {
    let request = health_request(session);
    let responses = gather(
        session,
        "$SYS.REQ.SERVER.PING.HEALTHZ",
        &with_server_filters(session, request),
    )
    .await?;
    let mut table = Table::new(
        "Health Report",
        &["Server", "Cluster", "Domain", "Status", "Type", "Error"],
    );
    let mut failed = 0;
    for response in &responses {
        let (server, data) = (&response["server"], &response["data"]);
        let status = data["status"].as_str().unwrap_or_default();
        failed += usize::from(status != "ok");
        let code = data["status_code"].as_u64().unwrap_or(200);
        let errors: Vec<&Value> = data["errors"].as_array().into_iter().flatten().collect();
        let first = errors.first().map_or(&Value::Null, |error| *error);
        let first_error = if errors.is_empty() {
            &data["error"]
        } else {
            &first["error"]
        };
        let state = format!("{status} ({code})");
        table.row([
            text(&server["name"]),
            text(&server["cluster"]),
            text(&server["domain"]),
            state.into(),
            text(&first["type"]),
            text(first_error),
        ]);
        for error in errors.iter().skip(1) {
            let empty = Cell::default;
            table.row([
                empty(),
                empty(),
                empty(),
                empty(),
                text(&error["type"]),
                text(&error["error"]),
            ]);
        }
    }
    let offline = add_offline_servers(session, &mut table).await;
    let sum = format!("ok: {} / err: {}", responses.len() - failed, failed + offline);
    table.footer([
        (responses.len() + offline).into(),
        Cell::default(),
        Cell::default(),
        sum.into(),
    ]);
    session.out.table(&table)
}

/// Adds a row for each offline member of the meta group, which cannot report its own health. Returns their number.
async fn add_offline_servers(session: &Session, table: &mut Table) -> usize {
    // The tags and host of an offline server are unknown, so filters cannot be applied.
    if session.args.given("archive") || with_server_filters(session, json!({})) != json!({}) {
        return 0;
    }
    let responses = meta::gather_members(session).await.unwrap_or_default();
    let mut count = 0;
    for group in MetaGroup::all(&responses) {
        for name in [group.offline(), group.unresponsive()].concat() {
            table.row(
                [
                    name,
                    "",
                    &group.domain,
                    "offline",
                    "",
                    "the server does not respond",
                ]
                .map(Cell::from),
            );
            count += 1;
        }
    }
    count
}

/// Reports routes or leaf node connections.
async fn server_connections(
    session: &Session,
    title: &str,
    endpoint: &str,
    key: &str,
    columns: &[(&str, &str)],
) -> anyhow::Result<()> {
    let responses = gather(
        session,
        &format!("$SYS.REQ.SERVER.PING.{endpoint}"),
        &with_server_filters(session, json!({})),
    )
    .await?;
    let mut headers = vec!["Server", "Cluster"];
    headers.extend(columns.iter().map(|(header, _)| *header));
    headers.extend([
        "Uptime",
        "RTT",
        "Subs",
        "Msgs In",
        "Msgs Out",
        "Bytes In",
        "Bytes Out",
    ]);
    let mut table = Table::new(title, &headers);
    for response in &responses {
        for peer in response["data"][key].as_array().into_iter().flatten() {
            let mut row = vec![
                text(&response["server"]["name"]),
                text(&response["server"]["cluster"]),
            ];
            for (_, field) in columns {
                let value = &peer[*field];
                row.push(if value.is_string() || value.is_null() {
                    text(value)
                } else {
                    number(value).into()
                });
            }
            let start = GoTime::parse(peer["start"].as_str().unwrap_or_default()).unwrap_or_default();
            row.extend([Cell::since(start, now()), text(&peer["rtt"])]);
            row.extend(
                ["subscriptions", "in_msgs", "out_msgs"].map(|field| Cell::from(number(&peer[field]))),
            );
            row.extend(["in_bytes", "out_bytes"].map(|field| Cell::bytes(number(&peer[field]))));
            table.row(row);
        }
    }
    session.out.table(&table)
}

async fn gateways(session: &Session) -> anyhow::Result<()> {
    let responses = gather(
        session,
        "$SYS.REQ.SERVER.PING.GATEWAYZ",
        &with_server_filters(session, json!({})),
    )
    .await?;
    let mut table = Table::new(
        "Super Cluster Report",
        &[
            "Server",
            "Name",
            "Port",
            "Kind",
            "Connection",
            "Uptime",
            "RTT",
            "Bytes",
        ],
    );
    let wanted = session.args.non_empty("filter-name");
    for response in &responses {
        let data = &response["data"];
        let own = [
            text(&response["server"]["name"]),
            text(&data["name"]),
            Cell::from(number(&data["port"])),
        ];
        table.row(own);
        let outbound = data["outbound_gateways"]
            .as_object()
            .into_iter()
            .flatten()
            .map(|(name, gateway)| ("Outbound", name, gateway));
        let inbound = data["inbound_gateways"].as_object().into_iter().flatten();
        let inbound = inbound.flat_map(|(name, all)| {
            all.as_array()
                .into_iter()
                .flatten()
                .map(move |item| ("Inbound", name, item))
        });
        for (kind, name, gateway) in outbound
            .chain(inbound)
            .filter(|(_, name, _)| wanted.is_none_or(|w| w == *name))
        {
            let connection = &gateway["connection"];
            let start = GoTime::parse(connection["start"].as_str().unwrap_or_default()).unwrap_or_default();
            let bytes = number(&connection["in_bytes"]) + number(&connection["out_bytes"]);
            let empty = Cell::default;
            table.row([
                empty(),
                empty(),
                empty(),
                kind.into(),
                name.into(),
                Cell::since(start, now()),
                text(&connection["rtt"]),
                Cell::bytes(bytes),
            ]);
        }
    }
    session.out.table(&table)
}

/// `part` as a percentage of `total`; 0 if `total` is 0.
pub(crate) fn percent(part: u64, total: u64) -> i64 {
    if total == 0 {
        0
    } else {
        truncate(to_f64(part) / to_f64(total) * 100.0)
    }
}

/// Requests a monitoring endpoint from all servers.
pub(crate) async fn gather_endpoint(
    session: &Session,
    endpoint: &str,
    request: &Value,
) -> anyhow::Result<Vec<Value>> {
    gather(session, &format!("$SYS.REQ.SERVER.PING.{endpoint}"), request).await
}
