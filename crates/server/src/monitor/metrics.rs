//! `/metrics`: Prometheus metrics in text format 0.0.4. nats-server has no such endpoint. Values that are also in
//! `/varz` or `/jsz` match them. The server's own metrics are followed by those of the exporter for nats-server.

mod exporter;

use std::fmt::{Display, Write as _};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use natterjack_broker::broker::Broker;
use natterjack_jetstream_server::JetStream;
use natterjack_jetstream_server::timings::{self, Timings};
use natterjack_jsapi::consumer::ConsumerInfo;
use natterjack_jsapi::versioning::NATS_SERVER_VERSION;
use natterjack_store::{Health, JournalStats};

use super::query::Query;
use super::{HttpError, varz};
use crate::server::Server;

/// Content type of the response.
pub(super) const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The response text under construction.
#[derive(Default)]
pub(super) struct Metrics(String);

impl Metrics {
    /// Writes the HELP and TYPE lines of a metric. A name that ends in `_total` is a counter, any other a gauge.
    fn begin(&mut self, name: &str, help: &str) {
        let kind = if name.ends_with("_total") {
            "counter"
        } else {
            "gauge"
        };
        // Writing to a `String` cannot fail.
        let _infallible = write!(
            self.0,
            "# HELP natterjack_{name} {help}\n# TYPE natterjack_{name} {kind}\n"
        );
    }

    fn value(&mut self, name: &str, labels: &[(&str, &str)], value: impl Display) {
        self.sample(&format!("natterjack_{name}"), labels, value);
    }

    /// Writes a sample under `name`, without adding a prefix.
    pub(super) fn sample(&mut self, name: &str, labels: &[(&str, &str)], value: impl Display) {
        let labels: Vec<String> = labels
            .iter()
            .map(|(k, v)| format!("{k}=\"{}\"", escape(v)))
            .collect();
        let labels = if labels.is_empty() {
            String::new()
        } else {
            format!("{{{}}}", labels.join(","))
        };
        let _infallible = writeln!(self.0, "{name}{labels} {value}");
    }

    fn single(&mut self, name: &str, help: &str, value: impl Display) {
        self.begin(name, help);
        self.value(name, &[], value);
    }

    /// Writes the HELP and TYPE lines of an exporter metric, without adding a prefix.
    pub(super) fn begin_unprefixed(&mut self, name: &str, kind: &str) {
        let help = name.split_once('_').map_or(name, |(_, rest)| rest);
        let _infallible = write!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}\n");
    }

    fn begin_histogram(&mut self, name: &str, help: &str) {
        let _infallible = write!(
            self.0,
            "# HELP natterjack_{name} {help}\n# TYPE natterjack_{name} histogram\n"
        );
    }

    /// Writes a histogram. `counts` has one bucket for each of `bounds`, and a last one for `+Inf`.
    fn histogram(
        &mut self,
        name: &str,
        labels: &[(&str, &str)],
        bounds: &[Duration],
        counts: &[u64],
        sum: Duration,
    ) {
        let bucket = format!("{name}_bucket");
        let mut total = 0;
        for (nth, count) in counts.iter().enumerate() {
            total += count;
            let bound = bounds.get(nth).map(|bound| bound.as_secs_f64().to_string());
            let bound = ("le", bound.as_deref().unwrap_or("+Inf"));
            self.value(&bucket, &[labels, &[bound]].concat(), total);
        }
        self.value(&format!("{name}_sum"), labels, sum.as_secs_f64());
        self.value(&format!("{name}_count"), labels, total);
    }
}

/// Escapes backslashes, quotes and newlines in a label value.
fn escape(text: &str) -> String {
    text.replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', "\\n")
}

/// Builds `/metrics`. `names=own` omits the metrics of the exporter for nats-server.
pub(super) async fn page(server: &Server, query: &Query) -> Result<String, HttpError> {
    let mut page = Metrics::default();
    put_process(&mut page, &server.broker);
    put_server(&mut page, &server.broker);
    if let Some(jetstream) = server.jetstream() {
        put_store(&mut page, &jetstream);
        put_timings(&mut page, &server.jetstream_host.timings);
        put_streams(&mut page, &jetstream);
        put_consumers(&mut page, &jetstream).await;
    }
    if query.text("names") != Some("own") {
        exporter::put(&mut page, server, query.flag("connz_detailed")?).await?;
    }
    Ok(page.0)
}

/// Writes the latency histograms by number of replicas. Empty histograms are omitted, except that for one replica.
fn put_timings(page: &mut Metrics, timings: &Timings) {
    for (name, help, histograms) in [
        (
            "publish_ack_seconds",
            "Time from receiving a message to acknowledging it to the publisher.",
            &timings.publish,
        ),
        (
            "commit_seconds",
            "Time from appending messages to the log until they are durable.",
            &timings.commit,
        ),
        (
            "delivery_seconds",
            "Time from a message's timestamp to its first delivery by a consumer.",
            &timings.delivery,
        ),
    ] {
        page.begin_histogram(name, help);
        for (at, histogram) in histograms.iter().enumerate() {
            let (counts, sum) = histogram.read();
            if at == 0 || counts.iter().any(|count| *count > 0) {
                let replicas = (at + 1).to_string();
                page.histogram(
                    name,
                    &[("replicas", &replicas)],
                    &timings::BUCKET_BOUNDS,
                    &counts,
                    sum,
                );
            }
        }
    }
}

fn put_process(page: &mut Metrics, broker: &Broker) {
    page.begin("build_info", "Always 1; the labels carry the version.");
    let versions = [
        ("version", env!("CARGO_PKG_VERSION")),
        ("nats_server_version", NATS_SERVER_VERSION),
    ];
    page.value("build_info", &versions, 1);
    let started = Duration::from_nanos(broker.started.0.unsigned_abs());
    page.single(
        "start_time_seconds",
        "When the server started, in seconds since 1970.",
        started.as_secs_f64(),
    );
    page.single(
        "cpu_seconds_total",
        "User and system CPU time used.",
        varz::cpu_seconds(),
    );
}

fn put_server(page: &mut Metrics, broker: &Broker) {
    let counters = &broker.counters;
    let ((in_msgs, in_bytes), (out_msgs, out_bytes)) = (counters.received.get(), counters.sent.get());
    page.single("resident_memory_bytes", "Resident memory.", varz::memory());
    page.single(
        "connections",
        "Open client connections.",
        broker.connection_count(),
    );
    page.single(
        "accepted_connections_total",
        "Client connections accepted.",
        counters.connections.load(Relaxed),
    );
    page.single("subscriptions", "Subscriptions.", broker.accounts.subscriptions());
    page.single("received_messages_total", "Messages from clients.", in_msgs);
    page.single(
        "received_bytes_total",
        "Bytes of messages from clients.",
        in_bytes,
    );
    page.single("sent_messages_total", "Messages to clients.", out_msgs);
    page.single("sent_bytes_total", "Bytes of messages to clients.", out_bytes);
    let slow = counters.slow_consumers.load(Relaxed);
    page.single("slow_consumers_total", "Clients closed as slow consumers.", slow);
    let stale = counters.stale_connections.load(Relaxed);
    page.single(
        "stale_connections_total",
        "Clients closed as stale connections.",
        stale,
    );
}

fn put_store(page: &mut Metrics, jetstream: &JetStream) {
    let health = jetstream.health();
    let reports = match &health {
        Health::Damaged(reports) => reports.len(),
        Health::Ok | Health::Full | Health::Poisoned(_) => 0,
    };
    let is = |yes: bool| u8::from(yes);
    page.single(
        "jetstream_healthy",
        "Whether the store is healthy.",
        is(health == Health::Ok),
    );
    page.single(
        "jetstream_full",
        "Whether the disk is full.",
        is(health == Health::Full),
    );
    let poisoned = matches!(health, Health::Poisoned(_));
    page.single(
        "jetstream_poisoned",
        "Whether a failed fsync has stopped all writes.",
        is(poisoned),
    );
    page.single(
        "jetstream_damage_reports",
        "Reports of damaged data since startup.",
        reports,
    );
    put_journal(page, &jetstream.journal_stats());
    let stats = jetstream.store_stats();
    page.single(
        "store_checkpoints_total",
        "Stream checkpoints written.",
        stats.checkpoints,
    );
    page.single(
        "store_drained_bytes_total",
        "Bytes of messages copied from the journal's memory to segments.",
        stats.drained_bytes,
    );
    let memory = jetstream.memory_use();
    page.single(
        "memory_budget_used_bytes",
        "Part of the memory budget used by file streams.",
        memory.bytes,
    );
    page.single(
        "memory_budget_bytes",
        "The value of jetstream.memory_budget.",
        memory.bytes_max,
    );
}

fn put_journal(page: &mut Metrics, journal: &JournalStats) {
    page.single(
        "journal_rounds_total",
        "Group commits written to the journal.",
        journal.rounds,
    );
    page.single("journal_syncs_total", "Journal fsyncs.", journal.syncs);
    page.single(
        "journal_entries_total",
        "Entries written to the journal.",
        journal.frames,
    );
    page.single(
        "journal_bytes_total",
        "Bytes written to the journal.",
        journal.bytes,
    );
    page.single("journal_files", "Journal files still in use.", journal.files);
    page.begin_histogram("journal_sync_seconds", "Duration of journal fsyncs.");
    page.histogram(
        "journal_sync_seconds",
        &[],
        &JournalStats::SYNC_BOUNDS,
        &journal.sync_counts,
        journal.sync_time,
    );
}

/// A per-stream metric: name, help text and getter.
type StreamMetric = (
    &'static str,
    &'static str,
    fn(&natterjack_jsapi::stream::StreamState) -> u64,
);

const STREAM_METRICS: [StreamMetric; 5] = [
    ("stream_messages", "Messages in a stream.", |s| s.messages),
    ("stream_bytes", "Bytes of a stream's messages.", |s| s.bytes),
    ("stream_consumers", "Consumers of a stream.", |s| s.consumer_count),
    ("stream_lost_messages", "Damaged messages in a stream.", |s| {
        let msgs = s.lost.as_ref().and_then(|lost| lost.msgs.as_ref());
        msgs.map_or(0, |msgs| msgs.len() as u64)
    }),
    (
        "stream_lost_bytes",
        "Bytes of a stream's damaged messages.",
        |s| s.lost.as_ref().map_or(0, |lost| lost.bytes),
    ),
];

fn put_streams(page: &mut Metrics, jetstream: &JetStream) {
    let accounts = jetstream.accounts();
    let total = |of: fn(&natterjack_jsapi::account::AccountInfo) -> u64| -> u64 {
        accounts.iter().map(|account| of(&account.info())).sum()
    };
    page.single(
        "jetstream_memory_bytes",
        "Memory used by streams.",
        total(|i| i.memory),
    );
    page.single(
        "jetstream_storage_bytes",
        "Storage used by streams.",
        total(|i| i.storage),
    );
    page.single(
        "jetstream_api_requests_total",
        "JetStream API requests.",
        total(|i| i.api.total),
    );
    page.single(
        "jetstream_api_errors_total",
        "JetStream API requests that failed.",
        total(|i| i.api.errors),
    );
    for (name, help, get) in STREAM_METRICS {
        page.begin(name, help);
        for account in &accounts {
            for stream in account.streams() {
                let labels = [("account", &*account.account.name), ("stream", &*stream.name)];
                page.value(name, &labels, get(&stream.state.lock()));
            }
        }
    }
}

/// A per-consumer metric: name, help text and getter.
type ConsumerMetric = (&'static str, &'static str, fn(&ConsumerInfo) -> u64);

const CONSUMER_METRICS: [ConsumerMetric; 3] = [
    (
        "consumer_pending_messages",
        "Messages that a consumer has not delivered yet.",
        |c| c.num_pending,
    ),
    (
        "consumer_ack_pending_messages",
        "Messages that a consumer has delivered and that are not acknowledged yet.",
        |c| c.num_ack_pending.unsigned_abs(),
    ),
    (
        "consumer_redelivered_messages",
        "Messages that a consumer has redelivered and that are not acknowledged yet.",
        |c| c.num_redelivered.unsigned_abs(),
    ),
];

async fn put_consumers(page: &mut Metrics, jetstream: &JetStream) {
    let mut consumers = Vec::new();
    for account in jetstream.accounts() {
        for stream in account.streams() {
            if stream.consumers.read().is_empty() {
                continue;
            }
            for info in stream.consumer_infos().await {
                consumers.push((Arc::clone(&account.account.name), info));
            }
        }
    }
    for (name, help, get) in CONSUMER_METRICS {
        page.begin(name, help);
        for (account, info) in &consumers {
            let labels = [
                ("account", &**account),
                ("stream", &info.stream_name),
                ("consumer", &info.name),
            ];
            page.value(name, &labels, get(info));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_use_the_prometheus_text_format() {
        let mut page = Metrics::default();
        page.single("syncs_total", "Syncs.", 3);
        page.begin("stream_messages", "Messages.");
        page.value("stream_messages", &[("account", "A\"\\"), ("stream", "S\n")], 7);
        let expected = "# HELP natterjack_syncs_total Syncs.\n# TYPE natterjack_syncs_total counter\nnatterjack_syncs_total 3\n\
            # HELP natterjack_stream_messages Messages.\n# TYPE natterjack_stream_messages gauge\n\
            natterjack_stream_messages{account=\"A\\\"\\\\\",stream=\"S\\n\"} 7\n";
        assert_eq!(page.0, expected);
    }
}
