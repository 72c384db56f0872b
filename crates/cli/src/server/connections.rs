//! Connection reports, for one account or for all.

use std::collections::BTreeMap;

use natterjack_jsapi::GoTime;
use serde_json::{Value, json};

use super::system;
use crate::input::expression::Expression;
use crate::input::values::now;
use crate::session::Session;
use crate::view::{Cell, Table, human};

/// `--sort` values that sort in descending order, with their CONNZ fields.
const SORT_KEYS: [(&str, &str); 5] = [
    ("in-bytes", "in_bytes"),
    ("out-bytes", "out_bytes"),
    ("in-msgs", "in_msgs"),
    ("out-msgs", "out_msgs"),
    ("subs", "subscriptions"),
];

/// Columns of a table of connections.
const HEADERS: [&str; 12] = [
    "CID",
    "Name",
    "Server",
    "Cluster",
    "IP",
    "Account",
    "Uptime",
    "In Msgs",
    "Out Msgs",
    "In Bytes",
    "Out Bytes",
    "Subs",
];

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or(0)
}

/// Requests all pages of connections from `subject`. Returns one response per server and page.
pub(crate) async fn all(session: &Session, subject: &str, request: Value) -> anyhow::Result<Vec<Value>> {
    system::gather_pages(session, subject, request, system::Paged::CONNECTIONS).await
}

/// Requests connections from `subject` and prints them.
pub(crate) async fn report(session: &Session, subject: &str) -> anyhow::Result<()> {
    let args = &session.args;
    let mut body =
        system::with_server_filters(session, json!({"auth": true, "state": state(args.text("state"))}));
    for (flag, key) in [
        ("account", "acc"),
        ("username", "user"),
        ("subject", "filter_subject"),
    ] {
        if let Some(value) = args.non_empty(flag) {
            body[key] = value.into();
        }
    }
    let responses = all(session, subject, body).await?;
    let mut all: Vec<(&Value, &Value)> = Vec::new();
    for response in &responses {
        let connections = response["data"]["connections"].as_array().into_iter().flatten();
        all.extend(connections.map(|connection| (&response["server"], connection)));
    }
    if let Some(reason) = args.non_empty("closed-reason") {
        let reason = reason.to_lowercase();
        all.retain(|(_, c)| {
            c["reason"]
                .as_str()
                .is_some_and(|r| r.to_lowercase().contains(&reason))
        });
    }
    if let Some(text) = args.non_empty("filter") {
        let filter = Expression::parse(text)?;
        all.retain(|(server, connection)| {
            filter.is_true(&json!({"server": server, "conn": connection, "conns": connection}))
        });
    }
    let sort = args.non_empty("sort").unwrap_or("subs");
    match SORT_KEYS.iter().find(|(flag, _)| *flag == sort) {
        Some((_, key)) => all.sort_by_key(|(_, connection)| std::cmp::Reverse(number(&connection[*key]))),
        None if sort == "uptime" => all.sort_by_key(|(_, c)| c["start"].as_str().map(str::to_owned)),
        None => all.sort_by_key(|(_, connection)| number(&connection["cid"])),
    }
    if args.is_on("reverse") {
        all.reverse();
    }
    let max = args.count("limit")?.or(args.count("top")?).unwrap_or(1000);
    let max = usize::try_from(max).unwrap_or(usize::MAX);
    session.out.table(&table(&all, max, sort))?;
    if !session.out.json {
        session.out.table(&by_server(&all))?;
    }
    Ok(())
}

fn state(state: Option<&str>) -> u8 {
    match state {
        Some("closed") => 1,
        Some("all") => 2,
        _ => 0,
    }
}

/// A table of the first `max` connections, with totals over all of them.
fn table(all: &[(&Value, &Value)], max: usize, sort: &str) -> Table {
    let mut headers = HEADERS.to_vec();
    let has_closed = all.iter().any(|(_, connection)| connection["reason"].is_string());
    headers.extend(has_closed.then_some("Reason"));
    let mut table = Table::new(
        format!(
            "Top {} out of {} by {sort}",
            human::plural(max.min(all.len()), "Connection"),
            all.len()
        ),
        &headers,
    );
    let mut sums = [0; 5];
    for (index, (server, connection)) in all.iter().enumerate() {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let counts = ["in_msgs", "out_msgs", "in_bytes", "out_bytes", "subscriptions"]
            .map(|key| number(&connection[key]));
        for (sum, count) in sums.iter_mut().zip(counts) {
            *sum += count;
        }
        if index >= max {
            continue;
        }
        let address = format!("{}:{}", text(&connection["ip"]), connection["port"]);
        let time = |key: &str| GoTime::parse(connection[key].as_str()?).ok();
        let mut row = vec![
            Cell::from(number(&connection["cid"])),
            Cell::from(text(&connection["name"])),
            Cell::from(text(&server["name"])),
            Cell::from(text(&server["cluster"])),
            Cell::from(address),
            Cell::from(text(&connection["account"])),
            Cell::since(
                time("start").unwrap_or_default(),
                time("stop").unwrap_or_else(now),
            ),
            Cell::from(counts[0]),
            Cell::from(counts[1]),
            Cell::bytes(counts[2]),
            Cell::bytes(counts[3]),
            Cell::from(counts[4]),
        ];
        row.extend(has_closed.then(|| Cell::from(text(&connection["reason"]))));
        table.row(row);
    }
    if all.len() > 1 {
        let mut footer = vec![
            Cell::default(),
            Cell::from(format!("Totals for {} connections", all.len())),
        ];
        footer.resize_with(7, Cell::default);
        footer.extend([
            sums[0].into(),
            sums[1].into(),
            Cell::bytes(sums[2]),
            Cell::bytes(sums[3]),
            sums[4].into(),
        ]);
        table.footer(footer);
    }
    table
}

fn by_server(all: &[(&Value, &Value)]) -> Table {
    let mut counts: BTreeMap<(&str, &str), u64> = BTreeMap::new();
    for (server, _) in all {
        let text = |name: &str| server[name].as_str().unwrap_or_default();
        *counts.entry((text("name"), text("cluster"))).or_default() += 1;
    }
    let mut table = Table::new("Connections per server", &["Server", "Cluster", "Connections"]);
    for ((server, cluster), count) in counts {
        table.row([server.into(), cluster.into(), count.into()]);
    }
    table
}
