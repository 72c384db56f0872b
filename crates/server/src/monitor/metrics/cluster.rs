//! Metrics of leaders, quorums and offline servers. One server reports each stream and the list of servers (see
//! [`Availability`]), so the values can be summed over all servers.

use natterjack_jetstream_server::{Availability, MetaAvailability, StreamAvailability};

use super::text::{Column, Labels, Metrics};

const META: &[Column<MetaAvailability>] = &[
    (
        "meta_leader",
        "Whether this server leads the meta group and has a quorum.",
        |m| m.is_leader.into(),
    ),
    (
        "meta_has_leader",
        "Whether this server reaches a meta leader and a quorum.",
        |m| m.has_leader.into(),
    ),
    (
        "meta_elections_total",
        "Elections of the meta group that this server has won.",
        |m| m.elections_won,
    ),
];

const SERVER: &[Column<bool>] = &[(
    "server_online",
    "Whether a member of the meta group is online.",
    |is_online| (*is_online).into(),
)];

const STREAM: &[Column<StreamAvailability>] = &[
    (
        "stream_has_leader",
        "Whether a stream has a leader with a quorum.",
        |s| s.has_leader.into(),
    ),
    (
        "stream_has_quorum",
        "Whether a majority of a stream's replicas is online.",
        |s| s.has_quorum.into(),
    ),
    (
        "stream_replicas_configured",
        "Replicas that a stream should have.",
        |s| s.replicas_configured as u64,
    ),
    (
        "stream_replicas_online",
        "Voting replicas of a stream on online servers.",
        |s| s.replicas_online as u64,
    ),
    (
        "stream_consumers_without_quorum",
        "Consumers with fewer replicas than their stream that have no quorum.",
        |s| s.consumers_without_quorum.len() as u64,
    ),
];

const LAG: &[Column<u64>] = &[(
    "stream_replica_lag_entries",
    "Log entries that a follower is behind the stream's leader.",
    |lag| *lag,
)];

const TOTALS: &[Column<Availability>] = &[
    (
        "servers",
        "Members of the meta group, if this server reports them.",
        |a| a.servers.len() as u64,
    ),
    (
        "servers_offline",
        "Offline members of the meta group, if this server reports them.",
        |a| a.servers.iter().filter(|(_, is_online)| !is_online).count() as u64,
    ),
    ("streams", "Streams that this server reports.", |a| {
        count(a, |_| true)
    }),
    ("streams_led", "Streams that this server leads.", |a| {
        count(a, |s| s.has_leader)
    }),
    (
        "streams_without_leader",
        "Reported streams without a leader.",
        |a| count(a, |s| !s.has_leader),
    ),
    (
        "streams_without_quorum",
        "Reported streams without a quorum.",
        |a| count(a, |s| !s.has_quorum),
    ),
    (
        "streams_under_replicated",
        "Reported streams with fewer replicas online than configured.",
        |a| count(a, |s| s.replicas_online < s.replicas_configured),
    ),
];

fn count(availability: &Availability, is_counted: fn(&StreamAvailability) -> bool) -> u64 {
    availability
        .streams
        .iter()
        .filter(|stream| is_counted(stream))
        .count() as u64
}

pub(super) fn put(page: &mut Metrics, availability: &Availability) {
    let meta = availability.meta.iter().map(|meta| (Labels::default(), meta));
    page.table(META, &meta.collect::<Vec<_>>());
    page.table(TOTALS, &[(Labels::default(), availability)]);
    let servers = availability.servers.iter();
    let servers = servers.map(|(name, is_online)| (Labels::new(&[("server", name)]), is_online));
    page.table(SERVER, &servers.collect::<Vec<_>>());
    let (mut streams, mut lags) = (Vec::new(), Vec::new());
    for stream in &availability.streams {
        let labels = Labels::new(&[("account", &stream.account), ("stream", &stream.name)]);
        lags.extend(
            stream
                .lags
                .iter()
                .map(|(server, lag)| (labels.clone().with("server", server), lag)),
        );
        streams.push((labels, stream));
    }
    page.table(STREAM, &streams);
    page.table(LAG, &lags);
}
