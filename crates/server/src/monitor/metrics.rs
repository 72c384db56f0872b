//! `/metrics`: Prometheus metrics in text format 0.0.4. nats-server has no such endpoint. Values that are also in
//! `/varz` or `/jsz` match them. The server's own metrics are followed by those of the exporter for nats-server.

mod cluster;
mod exporter;
mod findings;
mod mqtt;
mod streams;
mod text;
pub(super) mod tiers;

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use natterjack_broker::broker::Broker;
use natterjack_jetstream_server::JetStream;
use natterjack_jetstream_server::timings::{self, Timings};
use natterjack_jsapi::account::AccountInfo;
use natterjack_jsapi::versioning::NATS_SERVER_VERSION;
use natterjack_net::spawn::run_blocking;
use natterjack_store::{Health, JournalStats};

use self::text::Metrics;
use super::access::{HttpClient, Pseudonyms};
use super::query::Query;
use super::{HttpError, healthz, varz};
use crate::server::Server;

/// Content type of the response.
pub(super) const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Number of streams or consumers from which their metrics are written without holding up other tasks.
const BLOCKING_ROWS_MIN: usize = 200;
const PREFIX_BYTES_MAX: usize = 64;

/// The consumers that have series of their own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Consumers {
    None,
    /// The default. Ephemeral consumers would leave series under random names in Prometheus.
    Durable,
    All,
}

impl Consumers {
    fn parse(query: &Query) -> Result<Self, HttpError> {
        Ok(match query.text("consumers") {
            Some("all") => Self::All,
            Some(_) if !query.flag("consumers")? => Self::None,
            _ => Self::Durable,
        })
    }

    fn includes(self, is_ephemeral: bool) -> bool {
        self == Self::All || (self == Self::Durable && !is_ephemeral)
    }
}

/// Builds `/metrics`. `names=own` omits the metrics of the exporter for nats-server.
pub(super) async fn page(server: &Server, query: &Query, client: HttpClient) -> Result<String, HttpError> {
    let consumers = Consumers::parse(query)?;
    let mut page = Metrics::default();
    page.exporter_prefix = exporter_prefix(query)?;
    put_process(&mut page, &server.broker);
    put_server(&mut page, &server.broker);
    mqtt::put(&mut page, server);
    tiers::put(&mut page, server).await;
    let jetstream = server.jetstream();
    let mut pseudonyms = Pseudonyms::new(server, jetstream.as_deref(), client);
    findings::put(&mut page, server, consumers, &mut pseudonyms).await;
    if let Some(jetstream) = jetstream.as_deref() {
        let mut availability = jetstream.availability();
        pseudonyms.conceal_streams(&mut availability);
        let has_leaders = availability.streams.iter().all(|stream| stream.has_leader);
        put_health(&mut page, has_leaders && healthz::failure(server).is_none());
        put_store(&mut page, jetstream);
        put_usage(&mut page, jetstream);
        put_timings(&mut page, &server.jetstream_host.timings);
        run_blocking(availability.streams.len() >= BLOCKING_ROWS_MIN, || {
            cluster::put(&mut page, &availability);
            streams::put_replicas(&mut page, jetstream);
        });
        if consumers != Consumers::None {
            streams::put_consumers(&mut page, jetstream, consumers).await;
        }
    } else if server.broker.config.load().options.jetstream.enabled {
        // JetStream has stopped, for example because this server was removed from its cluster.
        put_health(&mut page, false);
    }
    if query.text("names") != Some("own") {
        exporter::put(&mut page, server, query.flag("connz_detailed")?, consumers).await?;
    }
    Ok(page.into_text())
}

/// The `prefix` parameter, which acts as the exporter's flag of that name.
fn exporter_prefix(query: &Query) -> Result<Option<String>, HttpError> {
    let is_valid = |prefix: &str| {
        let is_name = prefix.starts_with(|c: char| c.is_ascii_alphabetic())
            && prefix.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
        // The server's own metrics have some of the same names.
        is_name && prefix.len() <= PREFIX_BYTES_MAX && !prefix.starts_with("natterjack")
    };
    match query.text("prefix").map(|prefix| prefix.trim_end_matches('_')) {
        Some(prefix) if !is_valid(prefix) => Err(super::bad_request(
            "prefix must be a short metric name other than natterjack".into(),
        )),
        prefix => Ok(prefix.map(str::to_owned)),
    }
}

fn put_health(page: &mut Metrics, is_healthy: bool) {
    page.single(
        "jetstream_healthy",
        "Whether /healthz passes and every stream that this server reports has a leader.",
        u8::from(is_healthy),
    );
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
        "store_healthy",
        "Whether the store accepts writes and has no known damage.",
        is(health == Health::Ok),
    );
    page.single(
        "jetstream_full",
        "Whether the disk is full, or the default max_file_store is reached.",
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
        "Reports of damage that is not repaired.",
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
    page.begin_histogram(
        "journal_sync_seconds",
        "Duration of journal syncs, including direct writes.",
    );
    page.histogram(
        "journal_sync_seconds",
        &[],
        &JournalStats::SYNC_BOUNDS,
        &journal.sync_counts,
        journal.sync_time,
    );
}

fn put_usage(page: &mut Metrics, jetstream: &JetStream) {
    let accounts: Vec<AccountInfo> = jetstream
        .accounts()
        .iter()
        .map(|account| account.info())
        .collect();
    let total = |of: fn(&AccountInfo) -> u64| -> u64 { accounts.iter().map(of).sum() };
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
        "jetstream_memory_limit_bytes",
        "The server's max_memory_store.",
        jetstream.memory_max(),
    );
    page.single(
        "jetstream_storage_limit_bytes",
        "The server's max_file_store.",
        jetstream.store_max(),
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
}
