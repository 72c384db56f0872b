//! `stream report` and `stream find`.

use std::collections::BTreeMap;

use natterjack_jsapi::cluster::ClusterInfo;
use natterjack_jsapi::stream::{SourceInfo, StreamInfo};
use regex::Regex;

use super::table;
use crate::files;
use crate::input::expression::{Expression, fields};
use crate::input::values::now;
use crate::jetstream::listing::{self, Listing};
use crate::session::Session;
use crate::view::{Cell, Table, human, outln};

/// Lists a group's servers, marking the leader with `*` and lagging or offline replicas with `!`.
pub(crate) fn replicas(cluster: Option<&ClusterInfo>) -> String {
    let Some(cluster) = cluster.filter(|cluster| !cluster.name.is_empty()) else {
        return String::new();
    };
    let mut names: Vec<String> = Vec::new();
    if !cluster.leader.is_empty() {
        names.push(format!("{}*", cluster.leader));
    }
    for replica in &cluster.replicas {
        let mark = if replica.offline || !replica.current {
            "!"
        } else {
            ""
        };
        names.push(format!("{}{mark}", replica.name));
    }
    names.sort_unstable();
    names.join(", ")
}

/// Formats a number with thousands separators, or without them for `--raw`.
pub(crate) fn number(session: &Session, number: u64) -> Cell {
    if session.args.is_on("raw") {
        Cell::new(number.to_string(), number)
    } else {
        number.into()
    }
}

fn size(session: &Session, bytes: u64) -> Cell {
    if session.args.is_on("raw") {
        Cell::new(bytes.to_string(), bytes)
    } else {
        Cell::bytes(bytes)
    }
}

pub(super) async fn run(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    let Listing {
        found: mut streams,
        mut unavailable,
    } = listing::streams(session, args.non_empty("subject")).await?;
    if let Some(wanted) = args.non_empty("cluster") {
        streams.retain(|stream| {
            stream
                .cluster
                .as_ref()
                .is_some_and(|cluster| cluster.name == wanted)
        });
        unavailable.retain(|stream| {
            stream
                .cluster
                .as_ref()
                .is_none_or(|cluster| cluster.name == wanted)
        });
    }
    if streams.is_empty() && unavailable.is_empty() && !session.out.json {
        return Ok(outln!(session, "No Streams defined")?);
    }
    streams.sort_by(|a, b| match () {
        () if args.is_on("consumers") => a.state.consumer_count.cmp(&b.state.consumer_count),
        () if args.is_on("messages") => a.state.messages.cmp(&b.state.messages),
        () if args.is_on("name") => a.config.name.cmp(&b.config.name),
        () if args.is_on("storage") => a.config.storage.as_str().cmp(b.config.storage.as_str()),
        () => a.state.bytes.cmp(&b.state.bytes),
    });
    listing::print(session, &comparison(session, &streams), "Streams", &unavailable)?;
    let has_replication = streams
        .iter()
        .any(|stream| stream.mirror.is_some() || !stream.sources.is_empty());
    if has_replication && !session.out.json {
        session.out.table(&replication(&streams))?;
    }
    if let Some(file) = args.non_empty("dot") {
        files::write(file, graph(&streams))?;
    }
    if args.is_on("leaders") {
        let groups = streams.iter().filter_map(|stream| stream.cluster.as_ref());
        session.out.table(&leaders(groups, "Streams"))?;
    }
    Ok(())
}

fn comparison(session: &Session, streams: &[StreamInfo]) -> Table {
    let headers = [
        "Stream",
        "Storage",
        "Placement",
        "Consumers",
        "Messages",
        "Bytes",
        "Lost",
        "Deleted",
        "API Level",
        "Replicas",
    ];
    let mut table = Table::new("Stream Report", &headers);
    for stream in streams {
        let (config, state) = (&stream.config, &stream.state);
        let placement = config.placement.as_ref().map_or_else(String::new, |placement| {
            let cluster = Some(&placement.cluster).filter(|cluster| !cluster.is_empty());
            let cluster = cluster.map(|cluster| format!("cluster: {cluster}"));
            let tags = (!placement.tags.is_empty()).then(|| format!("tags: {}", placement.tags.join(", ")));
            cluster.into_iter().chain(tags).collect::<Vec<_>>().join(" ")
        });
        let lost = state
            .lost
            .as_ref()
            .and_then(|lost| lost.msgs.as_ref())
            .map_or(0, Vec::len);
        let level = config.metadata.get("_nats.req.level").map_or("0", String::as_str);
        table.row([
            Cell::from(&config.name),
            Cell::from(super::show::capitalize(config.storage.as_str())),
            Cell::from(placement),
            number(session, state.consumer_count),
            number(session, state.messages),
            size(session, state.bytes),
            Cell::from(lost),
            number(session, state.num_deleted),
            Cell::from(level),
            Cell::from(replicas(stream.cluster.as_ref())),
        ]);
    }
    table
}

fn replication(streams: &[StreamInfo]) -> Table {
    let headers = [
        "Stream",
        "Kind",
        "API Prefix",
        "Source Stream",
        "Filters and Transforms",
        "Active",
        "Lag",
        "Error",
    ];
    let mut table = Table::new("Replication Report", &headers);
    for stream in streams {
        let mirror = stream.mirror.iter().map(|mirror| ("Mirror", mirror));
        for (kind, source) in mirror.chain(stream.sources.iter().map(|source| ("Source", source))) {
            let active = (1..i64::MAX).contains(&source.active.0);
            table.row([
                Cell::from(&stream.config.name),
                Cell::from(kind),
                Cell::from(
                    source
                        .external
                        .as_ref()
                        .map_or("", |external| external.api.as_str()),
                ),
                Cell::from(&source.name),
                Cell::from(filters(source)),
                if active {
                    source.active.into()
                } else {
                    Cell::never()
                },
                Cell::from(source.lag),
                Cell::from(
                    source
                        .error
                        .as_ref()
                        .map_or("", |error| error.description.as_str()),
                ),
            ]);
        }
    }
    table
}

fn filters(source: &SourceInfo) -> String {
    let transforms = source
        .subject_transforms
        .iter()
        .map(|t| format!("{} to {}", t.src, t.dest));
    let filter = Some(&source.filter_subject).filter(|filter| !filter.is_empty());
    transforms
        .chain(filter.map(|filter| format!("{filter} untransformed")))
        .collect::<Vec<_>>()
        .join(", ")
}

/// Renders the mirror and source relationships as a Graphviz graph.
fn graph(streams: &[StreamInfo]) -> String {
    let mut text = "digraph {\n\tlabel=\"Stream Replication Structure\";\n".to_owned();
    for stream in streams {
        let name = &stream.config.name;
        text += &format!("\t{name:?};\n");
        for source in &stream.config.sources {
            text += &format!(
                "\t{:?} -> {name:?} [color=\"green\",label={:?}];\n",
                source.name, source.filter_subject
            );
        }
        if let Some(mirror) = &stream.config.mirror {
            text += &format!(
                "\t{:?} -> {name:?} [color=\"blue\",label=\"Mirror\"];\n",
                mirror.name
            );
        }
    }
    text + "}\n"
}

/// A table of how many groups each server leads.
pub(crate) fn leaders<'a>(groups: impl Iterator<Item = &'a ClusterInfo>, what: &str) -> Table {
    let mut counts: BTreeMap<(&str, &str), u64> = BTreeMap::new();
    for group in groups.filter(|group| !group.leader.is_empty()) {
        *counts.entry((&group.name, &group.leader)).or_default() += 1;
    }
    let max = counts.values().copied().max().unwrap_or(1);
    let mut table = Table::new("RAFT Leader Report", &["Server", "Cluster", what, "Distribution"]);
    for ((cluster, server), count) in counts {
        let stars = usize::try_from((count * 10).div_ceil(max)).unwrap_or(0);
        table.row([
            server.into(),
            cluster.into(),
            count.into(),
            "*".repeat(stars).into(),
        ]);
    }
    table
}

/// The streams that match the filter flags. Those whose state is unknown may or may not match, and are all returned.
pub(super) async fn matching(session: &Session) -> anyhow::Result<Listing<StreamInfo>> {
    let args = &session.args;
    let mut streams = listing::streams(session, args.non_empty("subject")).await?;
    let conditions = conditions(session)?;
    let wanted = !args.is_on("invert");
    streams
        .found
        .retain(|stream| conditions.iter().all(|condition| condition(stream) == wanted));
    Ok(streams)
}

pub(super) async fn find(session: &Session) -> anyhow::Result<()> {
    let Listing {
        mut found,
        unavailable,
    } = matching(session).await?;
    // Scripts act on the result, so it must not contain a stream that is not known to match.
    if session.out.json {
        session.out.table(&table("Streams", &mut found))?;
    } else if session.args.is_on("names") {
        for stream in found {
            outln!(session, "{}", stream.config.name)?;
        }
    } else {
        return listing::print(session, &table("Streams", &mut found), "Streams", &unavailable);
    }
    listing::warn("stream", &unavailable);
    Ok(())
}

type Condition = Box<dyn Fn(&StreamInfo) -> bool>;

/// One condition for each flag that was given.
fn conditions(session: &Session) -> anyhow::Result<Vec<Condition>> {
    let args = &session.args;
    let mut all: Vec<Condition> = Vec::new();
    let pattern = |name: &str| args.non_empty(name).map(Regex::new).transpose();
    if let Some(server) = pattern("server-name")? {
        all.push(Box::new(move |s| {
            s.cluster
                .as_ref()
                .is_some_and(|c| server.is_match(&replicas(Some(c))))
        }));
    }
    if let Some(text) = args.non_empty("expression") {
        let expression = Expression::parse(text)?;
        all.push(Box::new(move |s| expression.is_true(&fields(s))));
    }
    if let Some(cluster) = pattern("cluster")? {
        all.push(Box::new(move |s| {
            s.cluster.as_ref().is_some_and(|c| cluster.is_match(&c.name))
        }));
    }
    if let Some(leader) = args.non_empty("leader").map(str::to_owned) {
        all.push(Box::new(move |s| {
            s.cluster.as_ref().is_some_and(|c| c.leader == leader)
        }));
    }
    if let Some(idle) = args.duration("idle")? {
        all.push(Box::new(move |s| human::since(s.state.last_ts, now()) >= idle));
    }
    if let Some(age) = args.duration("created")? {
        all.push(Box::new(move |s| human::since(s.created, now()) >= age));
    }
    if let Some(consumers) = args.count("consumers")? {
        all.push(Box::new(move |s| s.state.consumer_count < consumers));
    }
    if let Some(max) = args.number("replicas")? {
        all.push(Box::new(move |s| s.config.num_replicas <= max));
    }
    if let Some(level) = args.number("api-level")? {
        let required = |s: &StreamInfo| s.config.metadata.get("_nats.req.level")?.parse::<i64>().ok();
        all.push(Box::new(move |s| required(s).unwrap_or(0) >= level));
    }
    if args.is_on("empty") {
        all.push(Box::new(|s| s.state.messages == 0));
    }
    if args.is_on("sourced") {
        all.push(Box::new(|s| !s.config.sources.is_empty()));
    }
    if args.is_on("mirrored") {
        all.push(Box::new(|s| s.config.mirror.is_some()));
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_graph_names_mirrors_and_sources() {
        let mut stream = StreamInfo::default();
        stream.config.name = "B".into();
        stream.config.mirror = Some(natterjack_jsapi::stream::StreamSource {
            name: "A".into(),
            ..Default::default()
        });
        assert!(graph(&[stream]).contains("\"A\" -> \"B\" [color=\"blue\",label=\"Mirror\"]"));
    }
}
