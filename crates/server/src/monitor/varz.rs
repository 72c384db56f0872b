//! `/varz`: general server settings and statistics.

mod websocket;

use std::sync::Arc;

use natterjack_auth::jwt::written_claims;
use natterjack_broker::broker::Broker;
use natterjack_broker::system::feature_flags;
use natterjack_config::link::WritePolicy;
use natterjack_jsapi::GoTime;
use natterjack_jsapi::account::ApiStats;
use natterjack_jsapi::versioning::API_LEVEL;
use natterjack_mqtt_server as mqtt;
use natterjack_net::clock;
use natterjack_net::format::{extend, seconds, to_json};
use natterjack_net::platform::{cpu_time, platform};
use natterjack_net::tls::Endpoint;
use serde_json::{Map, Value, json};

use super::links::{gatewayz, leafz, routez};
use super::{accountz, jsz};
use crate::server::Server;

/// Formats a duration as nats-server does for `uptime` and `idle`.
pub(super) fn format_duration(ns: i64) -> String {
    let seconds = ns.max(0) / 1_000_000_000;
    let (minutes, hours, days) = (seconds / 60, seconds / 3600, seconds / 86_400);
    let years = days / 365;
    if years > 0 {
        return format!(
            "{years}y{}d{}h{}m{}s",
            days % 365,
            hours % 24,
            minutes % 60,
            seconds % 60
        );
    }
    if days > 0 {
        return format!("{days}d{}h{}m{}s", hours % 24, minutes % 60, seconds % 60);
    }
    if hours > 0 {
        return format!("{hours}h{}m{}s", minutes % 60, seconds % 60);
    }
    if minutes > 0 {
        return format!("{minutes}m{}s", seconds % 60);
    }
    format!("{seconds}s")
}

/// Resident memory, in bytes. As in nats-server, it includes the pages of mapped files.
pub(crate) fn memory() -> u64 {
    platform().resident_bytes()
}

/// `/debug/vars`. Of Go's runtime statistics, only the memory obtained from the OS has an equivalent here.
pub(crate) fn expvars() -> Value {
    let arguments: Vec<_> = std::env::args_os()
        .map(|arg| arg.to_string_lossy().into_owned())
        .collect();
    json!({"memstats": {"Sys": memory()}, "cmdline": natterjack_config::flags::redacted(&arguments)})
}

/// CPU time used so far, in seconds.
pub(super) fn cpu_seconds() -> f64 {
    cpu_time().as_secs_f64()
}

/// CPU usage of this process, in percent of one core.
pub(crate) fn cpu(server: &Server) -> Value {
    server.cpu.percent(cpu_time(), clock::mono())
}

/// The state of the meta group, in a cluster.
pub(crate) fn meta(server: &Server) -> Option<Value> {
    jsz::meta_cluster(server)
}

/// Number of available cores.
pub(crate) fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, std::num::NonZero::get)
}

/// JetStream's configuration and usage.
pub(crate) fn jetstream(server: &Server) -> Option<(Value, Value)> {
    let jetstream = server.jetstream()?;
    let active = server.broker.config.load();
    let options = &active.options.jetstream;
    let mut config = json!({
        "max_memory": jetstream.memory_max(),
        "max_storage": jetstream.store_max(),
        "store_dir": jetstream.folder.display().to_string(),
        "sync_interval": match options.sync {
            natterjack_config::Sync::Always => 0,
            natterjack_config::Sync::Interval(ns) => ns,
        },
    });
    if options.sync == natterjack_config::Sync::Always {
        config["sync_always"] = true.into();
    }
    if !options.domain.is_empty() {
        config["domain"] = options.domain.clone().into();
    }
    // nats-server reports this when both storage limits are configured instead of derived from the machine.
    if options.max_memory_bytes > Some(0) && options.max_store_bytes > Some(0) {
        config["compress_ok"] = true.into();
    }
    if !options.unique_tag.is_empty() {
        config["unique_tag"] = options.unique_tag.clone().into();
    }
    if options.strict {
        config["strict"] = true.into();
    }
    let mut total = natterjack_jsapi::account::AccountInfo::default();
    let accounts = jetstream.accounts();
    for account in &accounts {
        let info = account.info();
        total.memory += info.memory;
        total.storage += info.storage;
        total.reserved_memory += info.reserved_memory;
        total.reserved_storage += info.reserved_storage;
        total.api.total += info.api.total;
        total.api.errors += info.api.errors;
    }
    let api = ApiStats {
        level: API_LEVEL,
        ..total.api
    };
    let stats = json!({
        "memory": total.memory,
        "storage": total.storage,
        "reserved_memory": total.reserved_memory,
        "reserved_storage": total.reserved_storage,
        "accounts": accounts.iter().filter(|a| a.is_enabled()).count(),
        "ha_assets": jetstream.cluster_node().map_or(0, |node| 1 + node.health().replicated_stream_count()),
        "api": to_json(&api),
    });
    Some((config, stats))
}

/// Configured limits of JetStream.
pub(crate) fn jetstream_limits(broker: &Broker) -> Value {
    let config = broker.config.load();
    let (options, default) = (
        &config.options.jetstream,
        natterjack_config::options::JetStream::default(),
    );
    let changed = |value: u64, default: u64| if value == default { 0 } else { value };
    let or_zero = |of: Option<usize>| of.unwrap_or(0);
    let all = json!({
        "max_request_batch": options.max_request_batch,
        "max_ack_pending": options.max_ack_pending,
        "max_ha_assets": options.max_ha_assets,
        "max_duplicate_window": options.max_duplicate_window_ns,
        "max_batch_inflight_per_stream": or_zero(options.max_batch_inflight_per_stream),
        "max_batch_inflight_total": or_zero(options.max_batch_inflight_total),
        "max_batch_size": changed(options.max_batch_size as u64, default.max_batch_size as u64),
        "max_batch_timeout": changed(options.batch_timeout_ns, default.batch_timeout_ns),
        "default_max_consumers": options.default_max_consumers,
    });
    let Value::Object(all) = all else { return all };
    all.into_iter().filter(|(_, value)| *value != 0).collect()
}

/// Adds the `write_deadline` and `write_timeout` of a `cluster`, `gateway` or `leafnodes` block.
pub(super) fn put_writes(block: &mut Value, writes: WritePolicy) {
    if let Some(ns) = writes.deadline_ns {
        block["write_deadline"] = ns.into();
    }
    if let Some(retry) = writes.retry {
        block["write_timeout"] = if retry { "retry" } else { "close" }.into();
    }
}

/// Whether `endpoint` checks client certificates for revocation with OCSP.
pub(crate) fn verifies_ocsp(endpoint: Option<&Endpoint>) -> bool {
    endpoint.is_some_and(|tls| tls.options.ocsp_peer.verify)
}

/// Whether any listener or leaf node remote checks certificates with OCSP.
fn any_verifies_ocsp(broker: &Broker) -> bool {
    let config = broker.config.load();
    let leafs = broker.leafnodes.get();
    let hubs = leafs.map_or_else(Vec::new, |leafs| leafs.remotes());
    let mut hubs = hubs.iter().filter_map(|remote| remote.tls.as_ref());
    verifies_ocsp(config.client_tls())
        || verifies_ocsp(config.tls.mqtt.as_ref())
        || verifies_ocsp(config.for_websockets().and_then(|config| config.client_tls()))
        || verifies_ocsp(leafs.and_then(|leafs| leafs.tls.load_full()).as_deref())
        || hubs.any(|tls| tls.ocsp_peer.verify)
}

/// The expiry time of the endpoint's certificate.
pub(super) fn expiry(endpoint: &Endpoint) -> Option<Value> {
    let seconds = endpoint.material().expires?;
    Some(GoTime(seconds.saturating_mul(1_000_000_000)).to_string().into())
}

fn put_settings(page: &mut Map<String, Value>, server: &Server) {
    let broker = &server.broker;
    let config = broker.config.load();
    let options = &config.options;
    let limits = &options.limits;
    let http = server.monitoring.get();
    let (port, https) = (
        http.map_or(0, std::net::SocketAddr::port),
        config.tls.encryption.https_port,
    );
    let settings = json!({
        "max_connections": i64::try_from(limits.max_connections).ok().filter(|n| *n > 0).unwrap_or(-1),
        "ping_interval": limits.ping_interval_ns,
        "ping_max": limits.ping_max,
        "http_host": http.map_or("", |_| super::host(broker)),
        "http_port": if https == 0 { port } else { 0 },
        "http_base_path": options.http_base_path.trim_end_matches('/'),
        "https_port": if https == 0 { 0 } else { port },
        "auth_timeout": seconds(config.auth_timeout_ns()),
        "max_control_line": limits.max_control_line_bytes,
        "max_payload": limits.max_payload_bytes,
        "max_pending": limits.max_pending_bytes,
        "cluster": routez::settings(broker),
        "gateway": gatewayz::settings(broker),
        "leaf": leafz::settings(broker),
        "mqtt": mqtt::settings(broker, server.mqtt.get().map(Arc::as_ref)),
        "websocket": websocket::settings(broker),
    });
    extend(page, settings);
    if let (None, Some(gateways)) = (broker.cluster.get(), broker.gateways.get()) {
        page["cluster"]["name"] = gateways.name().into();
    }
    if limits.max_subscriptions > 0 {
        page.insert("max_subscriptions".into(), limits.max_subscriptions.into());
    }
    if limits.write_retry {
        page.insert("write_timeout".into(), "retry".into());
    }
    if !options.tags.is_empty() {
        page.insert("tags".into(), json!(options.tags));
    }
    if !options.metadata.is_empty() {
        page.insert("metadata".into(), json!(options.metadata));
    }
}

fn put_traffic(page: &mut Map<String, Value>, server: &Server) {
    let broker = &server.broker;
    use std::sync::atomic::Ordering::Relaxed;
    let counters = &broker.counters;
    let [(out_msgs, out_bytes), (in_msgs, in_bytes)] = accountz::server_traffic(broker);
    let (from_clients, to_clients) = (counters.received.get(), counters.sent.get());
    let (slow, slow_by_kind) = counters.links.slow.report(counters.slow_consumers.load(Relaxed));
    let (stale, stale_by_kind) = counters
        .links
        .stale
        .report(counters.stale_connections.load(Relaxed));
    let cluster = broker.cluster.get();
    let traffic = json!({
        "connections": broker.connection_count(),
        "total_connections": counters.connections.load(Relaxed),
        "routes": cluster.map_or(0, |cluster| cluster.routes().len()),
        "remotes": cluster.map_or(0, |cluster| cluster.remotes()),
        "leafnodes": broker.leafnodes.get().map_or(0, |leafs| leafs.links().len()),
        "in_msgs": in_msgs,
        "in_bytes": in_bytes,
        "in_client_msgs": from_clients.0,
        "in_client_bytes": from_clients.1,
        "out_msgs": out_msgs,
        "out_bytes": out_bytes,
        "out_client_msgs": to_clients.0,
        "out_client_bytes": to_clients.1,
        "slow_consumers": slow,
        "stale_connections": stale,
        "stalled_clients": counters.stalled_clients.load(Relaxed),
        "subscriptions": broker.accounts.subscriptions(),
        "http_req_stats": *server.http_requests.lock(),
        "config_load_time": server.config_time.load_full().to_string(),
        "config_digest": broker.config.load().options.config_digest,
        "feature_flags": feature_flags(&broker.options),
        "system_account": broker.system_account(),
        "slow_consumer_stats": slow_by_kind,
        "stale_connection_stats": stale_by_kind,
        "natterjack": env!("CARGO_PKG_VERSION"),
    });
    extend(page, traffic);
    if broker.options.no_system_account {
        page.shift_remove("system_account");
    }
}

/// Adds the trusted operators, and the number of logins rejected because their account is not pinned.
fn put_operators(page: &mut Map<String, Value>, broker: &Broker) {
    let config = broker.config.load();
    let tokens = config
        .trust
        .as_ref()
        .map_or(&[][..], |trust| trust.operator_tokens());
    if !tokens.is_empty() {
        let claims = tokens.iter().filter_map(|token| written_claims(token));
        page.insert("trusted_operators_jwt".into(), tokens.into());
        page.insert("trusted_operators_claim".into(), claims.collect());
    }
    let unpinned = broker
        .counters
        .pinned_account_failures
        .load(std::sync::atomic::Ordering::Relaxed);
    if unpinned > 0 {
        page.insert("pinned_account_fails".into(), unpinned.into());
    }
}

fn put_connect_urls(page: &mut Map<String, Value>, broker: &Broker, urls: &[String]) {
    for (key, urls) in [
        ("connect_urls", urls),
        ("ws_connect_urls", &broker.websocket_connect_urls()),
    ] {
        if !urls.is_empty() {
            page.insert(key.into(), urls.into());
        }
    }
}

/// Builds `/varz`.
pub(super) fn page(server: &Server) -> Value {
    let broker = &server.broker;
    let info = broker.info();
    let mut page = Map::new();
    let head = json!({
        "server_id": broker.id,
        "server_name": broker.name,
        "version": info.version,
        "proto": info.proto,
        "git_commit": info.git_commit,
        "go": info.go,
        "host": info.host,
        "port": info.port,
    });
    extend(&mut page, head);
    if broker.config.load().requires_auth() {
        page.insert("auth_required".into(), true.into());
    }
    put_connect_urls(&mut page, broker, &info.connect_urls);
    for (key, is_set) in [
        ("tls_required", info.tls_required),
        ("tls_verify", info.tls_verify),
        (
            "tls_ocsp_peer_verify",
            verifies_ocsp(broker.config.load().client_tls()),
        ),
    ] {
        if is_set {
            page.insert(key.into(), true.into());
        }
    }
    put_settings(&mut page, server);
    put_operators(&mut page, broker);
    let mut js = jetstream(server).map_or_else(
        || json!({}),
        |(config, stats)| json!({"config": config, "stats": stats, "limits": jetstream_limits(broker)}),
    );
    if let Some(cluster) = jsz::meta_cluster(server) {
        js["meta"] = cluster;
    }
    page.insert("jetstream".into(), js);
    let now = clock::wall();
    let cores = cores();
    let config = broker.config.load();
    let process = json!({
        "tls_timeout": config.client_tls().map_or_else(|| 2.into(), |tls| seconds(tls.options.timeout_ns())),
        "write_deadline": broker.config.load().options.limits.write_deadline_ns,
        "start": broker.started.to_string(),
        "now": now.to_string(),
        "uptime": format_duration(now.0 - broker.started.0),
        "mem": memory(),
        "cores": cores,
        "gomaxprocs": cores,
        "cpu": cpu(server),
    });
    extend(&mut page, process);
    put_traffic(&mut page, server);
    if any_verifies_ocsp(broker)
        && let Some(cache) = broker.ocsp.varz()
    {
        page.insert("ocsp_peer_cache".into(), cache);
    }
    let proxies = &config.logins.proxies.trusted;
    if !proxies.is_empty() {
        let keys = proxies.iter().map(|key| json!({"key": key}));
        page.insert("proxies".into(), json!({"trusted": keys.collect::<Value>()}));
    }
    if let Some(expiry) = config.client_tls().and_then(expiry) {
        page.insert("tls_cert_not_after".into(), expiry);
    }
    Value::Object(page)
}

#[cfg(test)]
mod tests {
    use super::format_duration;

    #[test]
    fn durations_are_formatted_with_units() {
        assert_eq!(format_duration(65_000_000_000), "1m5s");
        assert_eq!(format_duration(90_061_000_000_000), "1d1h1m1s");
    }
}
