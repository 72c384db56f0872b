//! Metrics of the stream replicas on this server, and of the consumers that it serves.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use natterjack_jetstream_server::JetStream;
use natterjack_jetstream_server::stream::{ConsumerStats, Stream};
use natterjack_jsapi::extensions::{ConsumerStatus, DeadLetterStatus, DelayedStatus, OrderingStatus};
use natterjack_net::spawn::run_blocking;

use super::text::{Column, Labels, Metrics};
use super::{BLOCKING_ROWS_MIN, Consumers};

const REPLICA: &[Column<Stream>] = &[
    ("stream_messages", "Messages in a stream.", |s| {
        s.state.lock().messages
    }),
    ("stream_bytes", "Bytes of a stream's messages.", |s| {
        s.state.lock().bytes
    }),
    ("stream_consumers", "Consumers of a stream.", |s| {
        s.state.lock().consumer_count
    }),
    ("stream_lost_messages", "Damaged messages in a stream.", |s| {
        let state = s.state.lock();
        let msgs = state.lost.as_ref().and_then(|lost| lost.msgs.as_ref());
        msgs.map_or(0, |msgs| msgs.len() as u64)
    }),
    (
        "stream_lost_bytes",
        "Bytes of a stream's damaged messages.",
        |s| s.state.lock().lost.as_ref().map_or(0, |lost| lost.bytes),
    ),
    (
        "stream_offline",
        "1 if a panic has taken this replica of a stream offline.",
        |s| s.offline_cause().is_some().into(),
    ),
    (
        "stream_refused_publishes_total",
        "Publishes that this replica has refused at a limit of the server, the account or the stream.",
        |s| {
            s.activity
                .refusals()
                .map_or(0, |refusals| refusals.occurrences.count)
        },
    ),
    (
        "stream_elections_total",
        "Elections that this replica of a stream has won.",
        |s| s.elections_won.load(Relaxed),
    ),
];

const CONSUMER: &[Column<ConsumerStats>] = &[
    (
        "consumer_pending_messages",
        "Messages that a consumer has not delivered yet.",
        |c| c.pending,
    ),
    (
        "consumer_ack_pending_messages",
        "Messages that a consumer has delivered and that are not acknowledged yet.",
        |c| c.ack_pending,
    ),
    (
        "consumer_redelivered_messages",
        "Messages that a consumer has redelivered and that are not acknowledged yet.",
        |c| c.redelivered,
    ),
    (
        "consumer_acks_total",
        "Acks that a consumer has received on this server.",
        |c| c.received.acks,
    ),
    (
        "consumer_naks_total",
        "Naks that a consumer has received on this server.",
        |c| c.received.naks,
    ),
    (
        "consumer_terms_total",
        "Terms that a consumer has received on this server.",
        |c| c.received.terms,
    ),
    (
        "consumer_given_up_total",
        "Messages that reached max_deliver and have no dead letter.",
        |c| c.received.given_up,
    ),
];

const ORDERING: &[Column<OrderingStatus>] = &[
    (
        "consumer_locked_keys",
        "Keys of an ordered consumer with an unacknowledged message.",
        |o| o.keys_locked,
    ),
    (
        "consumer_skipped_messages",
        "Messages that wait because their key is locked.",
        |o| o.waiting,
    ),
    (
        "consumer_look_ahead_reached",
        "1 while a consumer that orders by a header waits at its look-ahead limit.",
        |o| o.look_ahead_reached.into(),
    ),
];

const DEAD_LETTERS: &[Column<DeadLetterStatus>] = &[
    (
        "consumer_dead_letters_waiting",
        "Dead letters that their target has not stored yet.",
        |d| d.waiting,
    ),
    (
        "consumer_dead_letters_total",
        "Dead letters that their target has stored.",
        |d| d.stored,
    ),
    (
        "consumer_dead_letter_failures_total",
        "Failed attempts to store a dead letter.",
        |d| d.failed_attempts,
    ),
];

const SETTINGS: &[Column<ConsumerStatus>] = &[
    (
        "consumer_expired_total",
        "Messages that expired unprocessed and without a dead letter.",
        |s| s.expired,
    ),
    (
        "consumer_keys_blocked",
        "Dead letters that block their keys.",
        |s| s.ordering.as_ref().map_or(0, |o| o.blocked),
    ),
];

const DELAYED: &[Column<DelayedStatus>] = &[(
    "consumer_delayed_messages",
    "Messages that wait for a nak's delay or a backoff.",
    |d| d.waiting,
)];

/// The `wanted` streams with a replica on this server, and their labels.
pub(super) fn local_streams(
    jetstream: &JetStream,
    wanted: fn(&Stream) -> bool,
) -> Vec<(Labels, Arc<Stream>)> {
    let mut all = Vec::new();
    for account in jetstream.accounts() {
        let labels = Labels::new(&[("account", &account.account.name)]);
        let streams = account.streams().into_iter().filter(|stream| wanted(stream));
        all.extend(streams.map(|stream| (labels.clone().with("stream", &stream.name), stream)));
    }
    all
}

pub(super) fn put_replicas(page: &mut Metrics, jetstream: &JetStream) {
    let streams = local_streams(jetstream, |_| true);
    let rows = streams.iter().map(|(labels, stream)| (labels.clone(), &**stream));
    page.table(REPLICA, &rows.collect::<Vec<_>>());
}

pub(super) async fn put_consumers(page: &mut Metrics, jetstream: &JetStream, wanted: Consumers) {
    let streams = local_streams(jetstream, |stream| !stream.consumers.read().is_empty());
    // All streams are asked first, so that their tasks work at the same time.
    let replies: Vec<_> = streams
        .iter()
        .map(|(labels, stream)| (labels, stream.consumer_stats()))
        .collect();
    let mut consumers = Vec::new();
    for (labels, reply) in replies {
        let included = reply
            .await
            .into_iter()
            .filter(|stats| wanted.includes(stats.is_ephemeral));
        consumers.extend(included.map(|stats| (labels, stats)));
    }
    run_blocking(consumers.len() >= BLOCKING_ROWS_MIN, || {
        let rows = consumers
            .iter()
            .map(|(stream, stats)| ((*stream).clone().with("consumer", &stats.name), stats));
        let rows: Vec<_> = rows.collect();
        page.table(CONSUMER, &rows);
        page.table(SETTINGS, &with_setting(&rows, |status| Some(status)));
        page.table(ORDERING, &with_setting(&rows, |status| status.ordering.as_ref()));
        page.table(
            DEAD_LETTERS,
            &with_setting(&rows, |status| status.dead_letters.as_ref()),
        );
        page.table(DELAYED, &with_setting(&rows, |status| status.delayed.as_ref()));
    });
}

/// The rows of the consumers that have a setting, with its state.
fn with_setting<'a, T>(
    rows: &[(Labels, &'a ConsumerStats)],
    setting: fn(&ConsumerStatus) -> Option<&T>,
) -> Vec<(Labels, &'a T)> {
    let row = |(labels, stats): &(Labels, &'a ConsumerStats)| {
        let state = setting(stats.settings.as_ref()?)?;
        Some((labels.clone(), state))
    };
    rows.iter().filter_map(row).collect()
}
