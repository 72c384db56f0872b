//! The metrics of tiered storage: this server's requests to each tier, and the tiered streams that it leads.

use std::time::Duration;

use futures_util::future::join_all;
use natterjack_console::report::TierRequests;
use natterjack_jetstream_server::JetStream;
use natterjack_jsapi::extensions::tier::{FAILING, FENCED, TierStatus};
use tokio::time::{Instant, timeout_at};

use super::streams::local_streams;
use super::text::{Column, Labels, Metrics};
use crate::server::Server;

/// How long the tasks of the streams may take to answer. A hung disk must not hide the other metrics.
const STREAMS_TIMEOUT: Duration = Duration::from_secs(2);

const STREAM: &[Column<TierStatus>] = &[
    (
        "tier_failing",
        "1 while saving a stream, or reading it from its tier, fails.",
        |s| (s.state == FAILING).into(),
    ),
    (
        "tier_fenced",
        "1 if a stream is no longer saved, because it does not own its objects.",
        |s| (s.state == FENCED).into(),
    ),
    (
        "tier_unsaved_seconds",
        "Age of a stream's oldest change that is not saved.",
        |s| s.unsaved_age.as_u64() / 1_000_000_000,
    ),
    (
        "tier_saved_sequence",
        "The last sequence that a restore brings back.",
        |s| s.saved_seq,
    ),
    (
        "tier_local_bytes",
        "Bytes of a stream's messages on its leader's disk.",
        |s| s.local_bytes,
    ),
    (
        "tier_remote_bytes",
        "Bytes of a stream's pieces in the bucket.",
        |s| s.remote_bytes,
    ),
    ("tier_pieces", "Objects with a stream's messages.", |s| s.pieces),
    (
        "tier_lost_messages",
        "Messages that neither the bucket nor the leader's disk has intact.",
        |s| s.lost,
    ),
];

const TIER: &[Column<TierRequests>] = &[
    (
        "tier_request_failures_total",
        "Requests to a tier that were refused or unanswered.",
        |t| t.failures,
    ),
    ("tier_uploaded_bytes_total", "Bytes sent to a tier.", |t| {
        t.bytes_up
    }),
    (
        "tier_downloaded_bytes_total",
        "Bytes received from a tier.",
        |t| t.bytes_down,
    ),
    (
        "tier_cache_bytes",
        "Size of a tier's cache on this server's disk.",
        |t| t.cache_bytes,
    ),
];

/// This server's requests to each of its tiers.
pub(in crate::monitor) fn requests(server: &Server) -> Vec<TierRequests> {
    let tiers = server.jetstream().map(|jetstream| jetstream.tiers.all());
    let rows = tiers.into_iter().flatten().map(|tier| {
        let counts = tier.requests();
        TierRequests {
            name: tier.name().to_owned(),
            gets: counts.gets,
            puts: counts.puts,
            deletes: counts.deletes,
            lists: counts.lists,
            failures: counts.failures,
            bytes_up: counts.bytes_up,
            bytes_down: counts.bytes_down,
            cache_bytes: counts.cache_bytes,
        }
    });
    rows.collect()
}

async fn statuses(jetstream: &JetStream) -> Vec<(Labels, TierStatus)> {
    let deadline = Instant::now() + STREAMS_TIMEOUT;
    let streams = local_streams(jetstream, |stream| stream.is_tiered() && stream.is_leader());
    let asking = streams.into_iter().map(|(labels, stream)| async move {
        let status = timeout_at(deadline, stream.tier_status(false)).await.ok()??;
        (!status.tier.is_empty()).then(|| (labels.with("tier", &status.tier), status))
    });
    join_all(asking).await.into_iter().flatten().collect()
}

pub(super) async fn put(page: &mut Metrics, server: &Server) {
    let streams = match server.jetstream() {
        Some(jetstream) => statuses(&jetstream).await,
        None => Vec::new(),
    };
    let rows = streams.iter().map(|(labels, status)| (labels.clone(), status));
    page.table(STREAM, &rows.collect::<Vec<_>>());

    let tiers = requests(server);
    page.begin("tier_requests_total", "Requests to a tier.");
    for tier in &tiers {
        for (method, count) in [
            ("get", tier.gets),
            ("put", tier.puts),
            ("delete", tier.deletes),
            ("list", tier.lists),
        ] {
            page.value(
                "tier_requests_total",
                &[("tier", &tier.name), ("method", method)],
                count,
            );
        }
    }
    let rows = tiers
        .iter()
        .map(|tier| (Labels::new(&[("tier", &tier.name)]), tier));
    page.table(TIER, &rows.collect::<Vec<_>>());
}
