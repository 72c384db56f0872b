//! The metrics of MQTT, for the accounts that use it.

use natterjack_mqtt_server::Stats;

use super::text::Metrics;
use crate::server::Server;

/// The samples of one account: the value of the further label, and the sample's own.
type Samples = Vec<(&'static str, u64)>;
/// A metric's name, help text and further label, and its samples.
type Metric = (
    &'static str,
    &'static str,
    &'static str,
    fn(&Stats) -> Option<Samples>,
);

fn single(value: u64) -> Option<Samples> {
    Some(vec![("", value)])
}

const METRICS: [Metric; 7] = [
    (
        "mqtt_connections",
        "MQTT clients of this server.",
        "version",
        |stats| {
            Some(vec![
                ("3.1.1", stats.connections[0] as u64),
                ("5", stats.connections[1] as u64),
            ])
        },
    ),
    (
        "mqtt_sessions",
        "MQTT sessions on all servers.",
        "state",
        |stats| {
            stats
                .summary
                .map(|all| vec![("connected", all.connected as u64), ("absent", all.absent as u64)])
        },
    ),
    ("mqtt_groups", "Shared groups with QoS 1.", "", |stats| {
        single(stats.summary?.groups as u64)
    }),
    ("mqtt_group_members", "Members of those groups.", "", |stats| {
        single(stats.summary?.members as u64)
    }),
    (
        "mqtt_wills_total",
        "Wills that this server has published.",
        "",
        |stats| single(stats.wills_published),
    ),
    (
        "mqtt_sessions_expired_total",
        "Sessions that this server has ended after their expiry interval.",
        "",
        |stats| single(stats.sessions_expired),
    ),
    (
        "mqtt_dropped_messages_total",
        "Queued and retained messages that sessions did not get.",
        "reason",
        |stats| {
            Some(vec![
                ("queue_full", stats.dropped_from_queue),
                ("too_large", stats.dropped_too_large),
            ])
        },
    ),
];

pub(super) fn put(page: &mut Metrics, server: &Server) {
    let accounts = server.mqtt.get().map(|mqtt| mqtt.stats()).unwrap_or_default();
    for (name, help, label, samples) in METRICS {
        page.begin(name, help);
        for stats in &accounts {
            for (text, value) in samples(stats).unwrap_or_default() {
                let labels = [("account", &*stats.account), (label, text)];
                page.value(name, &labels[..1 + usize::from(!label.is_empty())], value);
            }
        }
    }
}
