//! Metrics under the names that `prometheus-nats-exporter` uses for nats-server, for existing dashboards and alerts.
//! The values come from the same endpoints that the exporter reads.

use std::collections::{HashMap, HashSet};

use natterjack_broker::broker::Broker;
use natterjack_jsapi::{GoTime, Nanos};
use natterjack_net::spawn::run_blocking;
use serde_json::Value;

use super::text::{Labels, Metrics};
use super::{BLOCKING_ROWS_MIN, Consumers};
use crate::monitor::query::Query;
use crate::monitor::{HttpError, accountz, connz, healthz, json_page, jsz};
use crate::server::Server;

/// JSON fields that the exporter skips, with everything nested in them.
const SKIPPED: [&str; 9] = [
    "leaf",
    "trusted_operators_claim",
    "cluster_tls_timeout",
    "cluster_cluster_port",
    "cluster_auth_timeout",
    "gateway_port",
    "gateway_auth_timeout",
    "gateway_tls_timeout",
    "gateway_connect_retries",
];
/// String fields that become a label, or a number if they are a timestamp.
const STRING_FIELDS: [&str; 8] = [
    "server_id",
    "server_name",
    "version",
    "domain",
    "leader",
    "name",
    "start",
    "config_load_time",
];

/// Converts a JSON field to a metric value; `None` omits the sample.
type Convert = fn(&Value) -> Option<f64>;

/// A metric: its name after the prefix, the JSON pointer to its field, and the conversion.
type Metric = (&'static str, &'static str, Convert);

/// A JSON object to export, with its labels.
type Item<'a> = (Labels, &'a Value);

/// Converts a number or a boolean; a missing field is 0.
#[expect(clippy::unnecessary_wraps, reason = "other converters may return `None`")]
fn number(value: &Value) -> Option<f64> {
    Some(match value {
        Value::Bool(yes) => f64::from(u8::from(*yes)),
        other => other.as_f64().unwrap_or(0.0),
    })
}

/// Converts a number; a missing field omits the sample.
fn optional_number(value: &Value) -> Option<f64> {
    value.as_f64()
}

#[expect(clippy::unnecessary_wraps, reason = "other converters may return `None`")]
const fn one(_: &Value) -> Option<f64> {
    Some(1.0)
}

/// Milliseconds since 1970.
fn time_ms(value: &Value) -> Option<f64> {
    let time = GoTime::parse(value.as_str()?).ok()?;
    Some((time.0 / 1_000_000) as f64)
}

fn time_s(value: &Value) -> Option<f64> {
    time_ms(value).map(|ms| (ms / 1000.0).floor())
}

/// Converts a duration such as `2m3.5s`, optionally preceded by years and days, to seconds.
fn seconds(value: &Value) -> Option<f64> {
    let mut text = value.as_str().unwrap_or("0s");
    let mut days = 0.0;
    for (unit, length) in [('y', 365.0), ('d', 1.0)] {
        if let Some((count, rest)) = text.split_once(unit) {
            days += count.parse::<f64>().ok()? * length;
            text = rest;
        }
    }
    let rest = Nanos::parse(text).map_or(0.0, |nanos| nanos.0 as f64 / 1e9);
    Some(days * 86_400.0 + rest)
}

fn milliseconds(value: &Value) -> Option<f64> {
    seconds(value).map(|s| (s * 1e3).trunc())
}

fn microseconds(value: &Value) -> Option<f64> {
    value.as_str()?;
    seconds(value).map(|s| (s * 1e6).trunc())
}

const CONNECTIONS: &[Metric] = &[
    ("num_connections", "/num_connections", number),
    ("total", "/total", number),
    ("offset", "/offset", number),
    ("limit", "/limit", number),
];
/// Connection metrics that are exported as totals, and optionally per connection.
const TRAFFIC: [&str; 6] = [
    "pending_bytes",
    "subscriptions",
    "in_bytes",
    "out_bytes",
    "in_msgs",
    "out_msgs",
];
const CONNECTION: &[Metric] = &[
    ("start", "/start", time_ms),
    ("last_activity", "/last_activity", time_ms),
    ("rtt", "/rtt", microseconds),
    ("uptime", "/uptime", milliseconds),
    ("idle", "/idle", milliseconds),
];
const ACCOUNT_TRAFFIC: &[Metric] = &[
    ("current_connections", "/conns", number),
    ("total_connections", "/total_conns", number),
    ("subscriptions", "/num_subscriptions", number),
    ("leaf_nodes", "/leafnodes", number),
    ("sent_messages", "/sent/msgs", number),
    ("sent_bytes", "/sent/bytes", number),
    ("received_messages", "/received/msgs", number),
    ("received_bytes", "/received/bytes", number),
    ("slow_consumers", "/slow_consumers", number),
];
const ACCOUNT: &[Metric] = &[
    ("client_connections", "/client_connections", number),
    ("leafnode_connections", "/leafnode_connections", number),
    ("subscriptions", "/subscriptions", number),
    ("is_system", "/is_system", number),
    ("expired", "/expired", number),
    ("complete", "/complete", number),
    ("jetstream_enabled", "/jetstream_enabled", number),
    ("limit_subs", "/decoded_jwt/nats/limits/subs", number),
    ("limit_data", "/decoded_jwt/nats/limits/data", number),
    ("limit_payload", "/decoded_jwt/nats/limits/payload", number),
    ("limit_imports", "/decoded_jwt/nats/limits/imports", number),
    ("limit_exports", "/decoded_jwt/nats/limits/exports", number),
    ("limit_wildcards", "/decoded_jwt/nats/limits/wildcards", number),
    ("limit_conn", "/decoded_jwt/nats/limits/conn", number),
    ("limit_leaf", "/decoded_jwt/nats/limits/leaf", number),
];
const LEAF: &[Metric] = &[
    ("info", "", one),
    ("conn_rtt", "/rtt", seconds),
    ("conn_in_msgs", "/in_msgs", number),
    ("conn_out_msgs", "/out_msgs", number),
    ("conn_in_bytes", "/in_bytes", number),
    ("conn_out_bytes", "/out_bytes", number),
    ("conn_subscriptions_total", "/subscriptions", number),
];
const GATEWAY: &[Metric] = &[
    ("configured", "/configured", number),
    ("conn_start_time_seconds", "/connection/start", time_s),
    ("conn_last_activity_seconds", "/connection/last_activity", time_s),
    ("conn_uptime_seconds", "/connection/uptime", seconds),
    ("conn_idle_seconds", "/connection/idle", seconds),
    ("conn_rtt", "/connection/rtt", seconds),
    ("conn_pending_bytes", "/connection/pending_bytes", number),
    ("conn_in_msgs", "/connection/in_msgs", number),
    ("conn_out_msgs", "/connection/out_msgs", number),
    ("conn_in_bytes", "/connection/in_bytes", number),
    ("conn_out_bytes", "/connection/out_bytes", number),
    ("conn_subscriptions", "/connection/subscriptions", number),
];
const JETSTREAM: &[Metric] = &[
    ("jetstream_disabled", "/disabled", number),
    ("max_memory", "/config/max_memory", number),
    ("max_storage", "/config/max_storage", number),
    ("total_streams", "/streams", number),
    ("total_consumers", "/consumers", number),
    ("total_messages", "/messages", number),
    ("total_message_bytes", "/bytes", number),
];
const JETSTREAM_ACCOUNT: &[Metric] = &[
    ("max_storage", "/reserved_storage", number),
    ("max_memory", "/reserved_memory", number),
    ("storage_used", "/storage", number),
    ("memory_used", "/memory", number),
];
const STREAM: &[Metric] = &[
    ("total_messages", "/state/messages", number),
    ("total_bytes", "/state/bytes", number),
    ("first_seq", "/state/first_seq", number),
    ("last_seq", "/state/last_seq", number),
    ("consumer_count", "/state/consumer_count", number),
    ("subject_count", "/state/num_subjects", number),
    ("limit_bytes", "/config/max_bytes", optional_number),
    ("limit_messages", "/config/max_msgs", optional_number),
];
const SOURCE: &[Metric] = &[
    ("source_lag", "/lag", number),
    ("source_active_duration_ns", "/active", number),
];
const MIRROR: &[Metric] = &[
    ("mirror_lag", "/lag", number),
    ("mirror_active_duration_ns", "/active", number),
];
const CONSUMER: &[Metric] = &[
    ("delivered_consumer_seq", "/delivered/consumer_seq", number),
    ("delivered_stream_seq", "/delivered/stream_seq", number),
    ("num_ack_pending", "/num_ack_pending", number),
    ("num_redelivered", "/num_redelivered", number),
    ("num_waiting", "/num_waiting", number),
    ("num_pending", "/num_pending", number),
    ("ack_floor_stream_seq", "/ack_floor/stream_seq", number),
    ("ack_floor_consumer_seq", "/ack_floor/consumer_seq", number),
    ("last_delivery_seconds", "", |info| since(info, "delivered")),
    ("last_ack_seconds", "", |info| since(info, "ack_floor")),
];

/// Seconds between a consumer's last delivery or ack and the timestamp of its `info`.
fn since(info: &Value, field: &str) -> Option<f64> {
    let time = |value: &Value| Some(GoTime::parse(value.as_str()?).ok()?.0);
    let elapsed = time(&info["ts"])? - time(&info[field]["last_active"])?;
    Some(elapsed as f64 / 1e9)
}

fn text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Null => String::new(),
        other => other.to_string(),
    }
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// Adds the label `nth` to items that repeat the labels of an earlier one, such as two sources with the same origin.
/// Prometheus allows a series only once.
fn number_repeats<'a>(items: &[Item<'a>]) -> Vec<Item<'a>> {
    let mut counts: HashMap<&Labels, usize> = HashMap::new();
    let mut unique = Vec::with_capacity(items.len());
    for (labels, item) in items {
        let labels = match *counts.entry(labels).and_modify(|count| *count += 1).or_insert(1) {
            1 => labels.clone(),
            nth => labels.clone().with("nth", &nth.to_string()),
        };
        unique.push((labels, *item));
    }
    unique
}

impl Metrics {
    /// Writes each of `metrics` for all `items`.
    fn put_metrics(&mut self, prefix: &str, items: &[Item<'_>], metrics: &[Metric]) {
        let items = number_repeats(items);
        for (name, path, convert) in metrics {
            let values = items.iter().filter_map(|(labels, item)| {
                let value = item.pointer(path).unwrap_or(&Value::Null);
                Some((labels, convert(value)?))
            });
            let mut values = values.peekable();
            if values.peek().is_none() {
                continue;
            }
            let name = self.exporter_name(prefix, name);
            self.begin_unprefixed(&name, "gauge");
            for (labels, value) in values {
                self.row(&name, labels, value);
            }
        }
    }

    /// Writes every number in a JSON object, named after its path. Of two paths that give the same name, the first is used.
    fn put_fields(
        &mut self,
        prefix: &str,
        path: &str,
        page: &Value,
        id: &str,
        written: &mut HashSet<String>,
    ) {
        for (key, value) in page.as_object().into_iter().flatten() {
            let mut path = format!("{path}_{}", key.replace('/', "_"));
            while path.contains("__") {
                path = path.replace("__", "_");
            }
            let path = path.trim_matches('_');
            if SKIPPED.contains(&path) {
                continue;
            }
            let name = self.exporter_name(prefix, path);
            match value {
                Value::Object(_) => self.put_fields(prefix, path, value, id, written),
                _ if !written.insert(name.clone()) => {}
                Value::Number(number) => {
                    self.begin_unprefixed(&name, "gauge");
                    self.sample(&name, &[("server_id", id)], number);
                }
                Value::String(text) if STRING_FIELDS.contains(&key.as_str()) => {
                    self.begin_unprefixed(&name, "gauge");
                    match time_ms(value) {
                        Some(time) => self.sample(&name, &[("server_id", id)], time),
                        None => self.sample(&name, &[("server_id", id), ("value", text)], 1),
                    }
                }
                _ => {}
            }
        }
    }
}

/// Writes everything the exporter reports with all collectors enabled. Per-connection metrics need `each_connection`.
pub(super) async fn put(
    page: &mut Metrics,
    server: &Server,
    each_connection: bool,
    consumers: Consumers,
) -> Result<(), HttpError> {
    let broker = &server.broker;
    let id = broker.id.as_str();
    let none = Query::parse("");
    let read = |path: &str, query: &Query| json_page(server, path, query).unwrap_or(Ok(Value::Null));
    for name in ["varz", "subsz", "routez"] {
        let value = read(&format!("/{name}"), &none)?;
        page.put_fields(&format!("gnatsd_{name}"), "", &value, id, &mut HashSet::new());
    }
    for (name, query) in [
        ("healthz", ""),
        ("healthz_js_enabled_only", "js-enabled-only=true"),
        ("healthz_js_server_only", "js-server-only=true"),
    ] {
        let (_, health) = healthz::check(server, &Query::parse(query), false);
        let status = text(&health["status"]);
        let (is_ok, name) = (
            status == "ok",
            page.exporter_name(&format!("gnatsd_{name}"), "status"),
        );
        page.begin_unprefixed(&name, "gauge");
        page.sample(&name, &[("server_id", id)], u8::from(!is_ok));
        let name = format!("{name}_value");
        page.begin_unprefixed(&name, "gauge");
        page.sample(&name, &[("server_id", id), ("value", &status)], u8::from(is_ok));
    }
    put_connections(page, broker, each_connection)?;
    put_accounts(page, server)?;
    put_links(page, id, &read("/leafz", &none)?, &read("/gatewayz", &none)?);
    if broker.has_jetstream() {
        let query = Query::parse(&format!(
            "streams=true&consumers={}&config=true&raft=true",
            consumers != Consumers::None
        ));
        let jetstream = jsz::page(server, &query).await?;
        let rows: u64 = ["streams", "consumers"]
            .iter()
            .filter_map(|name| jetstream[name].as_u64())
            .sum();
        run_blocking(rows >= BLOCKING_ROWS_MIN as u64, move || {
            put_jetstream(page, broker, &jetstream, consumers)
        });
    }
    Ok(())
}

fn put_connections(page: &mut Metrics, broker: &Broker, each: bool) -> Result<(), HttpError> {
    const LABELS: [&str; 9] = [
        "cid", "kind", "type", "ip", "port", "name", "name_tag", "account", "lang",
    ];
    let connections = connz::page(broker, &Query::parse("auth=true"))?;
    let id = || ("server_id", broker.id.clone());
    page.put_metrics(
        "gnatsd_connz",
        &[(Labels::new(&[id()]), &connections)],
        CONNECTIONS,
    );
    let single = list(&connections["connections"]).filter(|_| each).map(|conn| {
        let mut labels = vec![id()];
        labels.extend(LABELS.map(|label| (label, text(&conn[label]))));
        labels.push(("account_id", text(&conn["account"])));
        let rest = ["version", "tls_version", "tls_cipher_suite"];
        labels.extend(rest.map(|label| (label, text(&conn[label]))));
        (Labels::new(&labels), conn)
    });
    let single: Vec<Item<'_>> = single.collect();
    for metric in TRAFFIC {
        let name = page.exporter_name("gnatsd_connz", metric);
        let kind = if metric.starts_with("in_") || metric.starts_with("out_") {
            "counter"
        } else {
            "gauge"
        };
        let of = |conn: &Value| conn[metric].as_f64().unwrap_or(0.0);
        page.begin_unprefixed(&name, kind);
        let sum: f64 = list(&connections["connections"]).map(of).sum();
        page.sample(&name, &[("server_id", &broker.id)], sum);
        for (labels, conn) in &single {
            page.row(&name, labels, of(conn));
        }
    }
    page.put_metrics("gnatsd_connz", &single, CONNECTION);
    Ok(())
}

fn put_accounts(page: &mut Metrics, server: &Server) -> Result<(), HttpError> {
    let id = || ("server_id", server.broker.id.clone());
    let traffic = accountz::stats(&server.broker, &Query::parse("unused=1"))?;
    let items = list(&traffic["account_statz"]).map(|account| {
        let (name, tag) = (text(&account["acc"]), text(&account["name"]));
        let labels = [
            id(),
            ("account", name.clone()),
            ("account_id", name),
            ("account_name", tag),
        ];
        (Labels::new(&labels), account)
    });
    let items: Vec<Item<'_>> = items.collect();
    page.put_metrics("gnatsd_accstatz", &items, ACCOUNT_TRAFFIC);
    let accounts = accountz::page(server, &Query::parse(""))?;
    let mut details = Vec::new();
    for name in list(&accounts["accounts"]) {
        details.push(accountz::detail(server, &text(name))?);
    }
    let items = details.iter().map(|detail| {
        let labels = [
            id(),
            ("account_id", text(&detail["account_name"])),
            ("account_name", text(&detail["name_tag"])),
        ];
        (Labels::new(&labels), detail)
    });
    page.put_metrics("gnatsd_accountz", &items.collect::<Vec<_>>(), ACCOUNT);
    Ok(())
}

/// Leaf nodes and gateways.
fn put_links(page: &mut Metrics, id: &str, leafs: &Value, gateways: &Value) {
    let server = || ("server_id", id.to_owned());
    let total = [("conn_nodes_total", "/leafnodes", number as Convert)];
    page.put_metrics("gnatsd_leafz", &[(Labels::new(&[server()]), leafs)], &total);
    let items = list(&leafs["leafs"]).map(|leaf| {
        let mut labels = vec![server(), ("account_id", text(&leaf["account"]))];
        labels.extend(["account", "ip", "port", "name"].map(|label| (label, text(&leaf[label]))));
        (Labels::new(&labels), leaf)
    });
    page.put_metrics("gnatsd_leafz", &items.collect::<Vec<_>>(), LEAF);
    for direction in ["outbound_gateway", "inbound_gateway"] {
        let remotes = gateways[format!("{direction}s")]
            .as_object()
            .into_iter()
            .flatten();
        let items = remotes.flat_map(|(name, remote)| {
            // An outbound gateway is a single object, while inbound gateways are an array.
            let each = remote
                .as_array()
                .map_or_else(|| std::slice::from_ref(remote), Vec::as_slice);
            each.iter().map(|remote| {
                let labels = [
                    ("gateway_name", text(&gateways["name"])),
                    ("cid", text(&remote["connection"]["cid"])),
                    ("remote_gateway_name", name.clone()),
                    server(),
                ];
                (Labels::new(&labels), remote)
            })
        });
        let prefix = format!("gnatsd_gatewayz_{direction}");
        page.put_metrics(&prefix, &items.collect::<Vec<_>>(), GATEWAY);
    }
}

/// Returns the leader's name, and whether that is this server, as label values.
fn leader(broker: &Broker, cluster: &Value) -> (String, String) {
    let leader = text(&cluster["leader"]);
    let is_own = cluster.is_null() || leader == broker.name;
    (leader, is_own.to_string())
}

/// Adds the name and the leader of a stream or consumer, which `kind` tells apart.
fn with_leader(labels: Labels, broker: &Broker, info: &Value, kind: &str) -> Labels {
    let (name, is_leader) = leader(broker, &info["cluster"]);
    labels
        .with(&format!("{kind}_name"), &text(&info["name"]))
        .with(&format!("{kind}_leader"), &name)
        .with(&format!("is_{kind}_leader"), &is_leader)
}

fn put_jetstream(page: &mut Metrics, broker: &Broker, jetstream: &Value, wanted: Consumers) {
    let meta = &jetstream["meta_cluster"];
    let (meta_leader, is_leader) = leader(broker, meta);
    let own = Labels::new(&[
        ("server_id", broker.id.clone()),
        ("server_name", broker.name.clone()),
        ("cluster", text(&meta["name"])),
        ("domain", text(&jetstream["config"]["domain"])),
        ("meta_leader", meta_leader),
        ("is_meta_leader", is_leader),
    ]);
    let external = |labels: &Labels, of: &Value, kind: &str| {
        labels
            .clone()
            .with(&format!("{kind}_name"), &text(&of["name"]))
            .with(&format!("{kind}_api"), &text(&of["external"]["api"]))
            .with(&format!("{kind}_deliver"), &text(&of["external"]["deliver"]))
    };
    let (mut accounts, mut streams, mut consumers) = (Vec::new(), Vec::new(), Vec::new());
    let (mut sources, mut mirrors) = (Vec::new(), Vec::new());
    for account in list(&jetstream["account_details"]) {
        let labels = own
            .clone()
            .with("account", &text(&account["name"]))
            .with("account_name", &text(&account["name"]))
            .with("account_id", &text(&account["id"]));
        for stream in list(&account["stream_detail"]) {
            let labels = with_leader(labels.clone(), broker, stream, "stream")
                .with("stream_raft_group", &text(&stream["stream_raft_group"]));
            sources
                .extend(list(&stream["sources"]).map(|source| (external(&labels, source, "source"), source)));
            if let Some(mirror) = stream.get("mirror").filter(|mirror| !mirror.is_null()) {
                mirrors.push((external(&labels, mirror, "mirror"), mirror));
            }
            let is_wanted = |consumer: &&Value| wanted.includes(consumer["config"]["durable_name"].is_null());
            for consumer in list(&stream["consumer_detail"]).filter(is_wanted) {
                let labels = with_leader(labels.clone(), broker, consumer, "consumer")
                    .with("consumer_desc", &text(&consumer["config"]["description"]));
                consumers.push((labels, consumer));
            }
            streams.push((labels, stream));
        }
        accounts.push((labels, account));
    }
    page.put_metrics("jetstream_server", &[(own, jetstream)], JETSTREAM);
    page.put_metrics("jetstream_account", &accounts, JETSTREAM_ACCOUNT);
    page.put_metrics("jetstream_stream", &streams, STREAM);
    page.put_metrics("jetstream_stream", &sources, SOURCE);
    page.put_metrics("jetstream_stream", &mirrors, MIRROR);
    page.put_metrics("jetstream_consumer", &consumers, CONSUMER);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn durations_and_times_become_numbers() {
        for (text, expected) in [("1y2d3h4m5s", 31_719_845.0), ("1.5s", 1.5), ("2m0s", 120.0)] {
            assert_eq!(seconds(&json!(text)), Some(expected), "{text}");
        }
        assert_eq!(microseconds(&json!("250µs")), Some(250.0));
        assert_eq!(microseconds(&Value::Null), None);
        assert_eq!(time_ms(&json!("1970-01-01T00:00:01.5Z")), Some(1500.0));
        assert_eq!(time_ms(&json!("2.15.1")), None);
    }
}
