//! `/ui/api/…`: answers the browser's queries from a snapshot.

use serde_json::{Value, json};

use crate::Failure;
use crate::snapshot::Snapshot;
use crate::table::{self, Row};

/// Looks up a query parameter, unless it is missing or empty.
pub type Params<'a> = &'a dyn Fn(&str) -> Option<String>;

#[derive(Debug)]
pub enum Answer {
    Json(Value),
    Csv(String),
}

/// The last part of each path.
pub const ENDPOINTS: [&str; 11] = [
    "overview",
    "stream",
    "server",
    "capacity",
    "closed",
    "servers",
    "streams",
    "consumers",
    "clients",
    "links",
    "mqtt",
];

/// Answers a request for one of [`ENDPOINTS`].
///
/// # Errors
/// A parameter is invalid, or names no stream or server.
pub fn answer(snapshot: &Snapshot, endpoint: &str, params: Params<'_>) -> Result<Answer, Failure> {
    let finding = params("finding");
    let has = |names: [&str; 4]| finding.as_ref().is_none_or(|id| snapshot.has_finding(id, names));
    match endpoint {
        "overview" => Ok(Answer::Json(overview(snapshot))),
        "stream" => stream(snapshot, params).map(Answer::Json),
        "server" => server(snapshot, params).map(Answer::Json),
        "capacity" => list(&snapshot.capacity, params),
        "closed" => list(&snapshot.closed_clients, params),
        "servers" => list(
            snapshot.servers.iter().filter(|row| has(["", "", "", &row.name])),
            params,
        ),
        "streams" => list(
            snapshot
                .streams
                .iter()
                .filter(|row| has([&row.site, &row.account, &row.name, ""])),
            params,
        ),
        "consumers" => list(snapshot.consumers.iter().filter(|row| has(row.key())), params),
        "clients" => list(&snapshot.clients, params),
        "links" => list(&snapshot.links, params),
        "mqtt" => list(&snapshot.mqtt, params),
        _ => Err(Failure::new(404, "There is no such page.")),
    }
}

fn list<'a, R: Row>(rows: impl IntoIterator<Item = &'a R>, params: Params<'_>) -> Result<Answer, Failure> {
    let selected = table::select(rows, params)?;
    match params("format").as_deref() {
        None | Some("json") => table::page(&selected, params).map(Answer::Json),
        Some("csv") => Ok(Answer::Csv(table::csv(&selected))),
        Some(_) => Err(Failure::new(400, "The format must be json or csv.")),
    }
}

fn overview(snapshot: &Snapshot) -> Value {
    let of_kind = |kind| {
        snapshot
            .streams
            .iter()
            .filter(|stream| stream.kind == kind)
            .count()
    };
    let states = || {
        snapshot
            .streams
            .iter()
            .filter_map(|stream| stream.stored.as_ref())
    };
    json!({
        "now": snapshot.now_ms,
        "server": snapshot.collector.server_name,
        "cluster": snapshot.collector.cluster_name,
        "domain": snapshot.collector.domain,
        "is_restricted": snapshot.is_restricted,
        "findings": snapshot.findings,
        "history": snapshot.history,
        "totals": {
            "servers": snapshot.servers.len(),
            "reporting": snapshot.servers.iter().filter(|server| server.info.is_some()).count(),
            "streams": snapshot.streams.len(),
            "buckets": of_kind("bucket"),
            "objects": of_kind("objects"),
            "consumers": snapshot.consumers.len(),
            "clients": snapshot.clients.len(),
            "mqtt": snapshot.mqtt.len(),
            "messages": states().map(|state| state.messages).fold(0, u64::saturating_add),
            "bytes": states().map(|state| state.bytes).fold(0, u64::saturating_add),
        },
    })
}

/// Says that something does not exist, or may be hidden.
pub fn missing(snapshot: &Snapshot, text: &str) -> Failure {
    let unless = if snapshot.is_restricted {
        ", or it needs a login that may see it"
    } else {
        ""
    };
    Failure::new(404, format!("{text}{unless}."))
}

fn server(snapshot: &Snapshot, params: Params<'_>) -> Result<Value, Failure> {
    let name = params("name").unwrap_or_default();
    let server = snapshot.servers.iter().find(|server| server.name == name);
    let server = server.ok_or_else(|| missing(snapshot, &format!("There is no server {name:?}")))?;
    Ok(json!({"server": server, "history": server.history}))
}

fn stream(snapshot: &Snapshot, params: Params<'_>) -> Result<Value, Failure> {
    let [account, name] = ["account", "name"].map(|name| params(name).unwrap_or_default());
    let site = params("site");
    let mut matching = snapshot.streams.iter().filter(|stream| {
        stream.account == account
            && stream.name == name
            && site.as_ref().is_none_or(|site| *site == stream.site)
    });
    let stream = matching.next().ok_or_else(|| {
        missing(
            snapshot,
            &format!("The account {account:?} has no stream {name:?}"),
        )
    })?;
    let is_shadowed = snapshot.is_shadowed(stream);
    Ok(json!({"stream": stream, "history": stream.history, "is_shadowed": is_shadowed}))
}
