//! A bystander beside a hostile neighbour: the account A sends the costliest requests that the limits allow, while a
//! client of the account B alternates between a PING and an acknowledged publish.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::thread::sleep;
use std::time::Instant;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::{PAUSE, log_in};
use crate::cases::core::join;
use crate::cases::jetstream::{api, fill, in_flight};
use crate::cases::ready::when_ready;
use crate::cases::{Case, Clock, Load, Run, configured};
use crate::meter::{Meter, Sample};
use crate::server::Server;
use crate::wire::Wire;

const CONFIG: &str = r"
accounts {
  A { jetstream: enabled, users: [{ user: a, password: password }] }
  B { jetstream: enabled, users: [{ user: b, password: password }] }
}
";

/// Most messages of the neighbour's stream, each with a subject of its own.
const MESSAGES_MAX: usize = 200_000;
/// Filters in one request.
const FILTERS: usize = 10_000;
/// Subjects of a stream whose check for overlaps is quadratic.
const WILDCARD_SUBJECTS: usize = 4_000;
/// Subscriptions of the neighbour's connection.
const SUBSCRIPTIONS: usize = 200_000;
/// Streams that are busy at once.
const STREAMS: usize = 64;

const fn alone(name: &'static str, run: Run) -> Case {
    configured(CONFIG, name, run)
}

const fn clustered(name: &'static str, run: Run) -> Case {
    Case {
        is_replicated: true,
        ..alone(name, run)
    }
}

pub(in crate::cases) const CASES: &[Case] = &[
    alone("bystander/hostile/r1/filters", filters),
    alone("bystander/hostile/r1/streams", streams),
    alone("bystander/hostile/r1/overlaps", overlaps),
    alone("bystander/hostile/r1/removals", removals),
    alone("bystander/hostile/r1/subscriptions", subscriptions),
    alone("bystander/hostile/r1/transform", transform),
    clustered("bystander/hostile/r3/filters", filters),
    clustered("bystander/hostile/r3/streams", streams),
    clustered("bystander/hostile/r3/overlaps", overlaps),
    clustered("bystander/hostile/r3/removals", removals),
    clustered("bystander/hostile/r3/subscriptions", subscriptions),
    clustered("bystander/hostile/r3/transform", transform),
];

fn connect(address: SocketAddr, user: &str) -> Result<Wire> {
    let mut wire = log_in(address, user)?;
    wire.use_long_timeout()?;
    wire.send(b"SUB inbox.> inbox\r\n")?;
    Ok(wire)
}

/// The config of the stream `name` on `name.>`. It is in memory, so that no sync is measured.
fn stream_config(server: &Server, name: &str) -> Value {
    let replicas = if server.is_clustered() { 3 } else { 1 };
    let subjects = [format!("{name}.>")];
    json!({"name": name, "subjects": subjects, "storage": "memory", "allow_direct": true, "num_replicas": replicas})
}

/// Creates the stream `name`, and stores a message on each of the subjects `name.0.x`, `name.1.x`, ….
fn create(server: &Server, wire: &mut Wire, name: &str, messages: usize) -> Result<()> {
    let (subject, config) = (format!("STREAM.CREATE.{name}"), stream_config(server, name));
    when_ready(server, || api(wire, &subject, &config.to_string()))?;
    fill(wire, messages, |n| format!("{name}.{n}.x")).map(drop)
}

/// Log lines about a new leader of the meta group, of the bystander's stream or of the neighbour's stream FULL.
fn elections(server: &Server) -> usize {
    let logs = server.all_logs();
    let count = |text: &str| logs.matches(text).count();
    count("metadata leader")
        + count("new stream leader for 'B > ")
        + count("new stream leader for 'A > FULL'")
}

/// Measures the bystander until `neighbour` has ended.
fn watch(server: &Server, neighbour: impl FnOnce() -> Result<()> + Send + 'static) -> Result<Sample> {
    let mut wire = connect(server.address, "b")?;
    create(server, &mut wire, "OWN", 1)?;
    let (meter, elections_before) = (Meter::start(server), elections(server));
    let neighbour = std::thread::spawn(move || neighbour().map(|()| 0));
    let mut waits = Vec::new();
    while !neighbour.is_finished() {
        let since = Instant::now();
        if waits.len() % 2 == 0 {
            wire.sync()?;
        } else {
            fill(&mut wire, 1, |_| "OWN.x".to_owned())?;
        }
        waits.push(since.elapsed());
        sleep(PAUSE);
    }
    join(neighbour)?;
    ensure!(elections(server) == elections_before, "a leader was elected");
    Ok(meter.stop(waits.len() as u64).with_waits(waits))
}

/// Measures the bystander while the neighbour repeats `round`, at least once.
fn repeat(
    server: &Server,
    load: &Load,
    mut round: impl FnMut() -> Result<()> + Send + 'static,
) -> Result<Sample> {
    let load = *load;
    watch(server, move || {
        let clock = Clock::new(&load);
        round()?;
        while !clock.is_over() {
            round()?;
        }
        Ok(())
    })
}

/// Filters that each have to be compared with every subject of `stream`, and match none.
fn costly_filters(stream: &str, count: usize) -> Vec<String> {
    (0..count).map(|n| format!("{stream}.*.{n}")).collect()
}

/// Direct gets and `last_per_subject` consumers with many filters, and lists of all subjects.
fn filters(server: &Server, load: &Load) -> Result<Sample> {
    let mut wire = connect(server.address, "a")?;
    create(server, &mut wire, "FULL", load.subjects.min(MESSAGES_MAX))?;
    repeat(server, load, move || {
        for count in [60, FILTERS] {
            let filters = costly_filters("FULL", count);
            api(
                &mut wire,
                "DIRECT.GET.FULL",
                &json!({"multi_last": filters}).to_string(),
            )?;
            let config = json!({"deliver_policy": "last_per_subject", "ack_policy": "explicit", "filter_subjects": filters});
            let request = json!({"stream_name": "FULL", "config": config}).to_string();
            api(&mut wire, "CONSUMER.CREATE.FULL.c", &request)?;
            api(&mut wire, "CONSUMER.DELETE.FULL.c", "")?;
        }
        api(&mut wire, "STREAM.INFO.FULL", r#"{"subjects_filter":">"}"#)
    })
}

/// Costly direct gets to many streams at once.
fn streams(server: &Server, load: &Load) -> Result<Sample> {
    let (mut wire, mut gets) = (connect(server.address, "a")?, Vec::new());
    for name in (0..STREAMS).map(|n| format!("S{n}")) {
        create(
            server,
            &mut wire,
            &name,
            load.subjects.min(MESSAGES_MAX) / STREAMS,
        )?;
        let body = json!({"multi_last": costly_filters(&name, 60)}).to_string();
        gets.push(format!(
            "PUB $JS.API.DIRECT.GET.{name} inbox.get {}\r\n{body}\r\n",
            body.len()
        ));
    }
    repeat(server, load, move || {
        let mut gets = gets.iter();
        let next = |out: &mut Vec<u8>| gets.next().map(|get| out.extend(get.bytes())).is_some();
        in_flight(&mut wire, STREAMS, next).map(drop)
    })
}

/// Streams with many subjects whose wildcards defeat an index, so that the check for overlaps compares all pairs.
fn overlaps(server: &Server, load: &Load) -> Result<Sample> {
    let mut wire = connect(server.address, "a")?;
    create(server, &mut wire, "FULL", 0)?;
    let wide = |name: &str| {
        let pair = |n| [format!("w.*.{name}{n}"), format!("w.{n}.{name}")];
        let mut config = stream_config(server, name);
        config["subjects"] = (0..load.subjects.min(WILDCARD_SUBJECTS) / 2)
            .flat_map(pair)
            .collect();
        (name.to_owned(), config.to_string())
    };
    let configs = [wide("V"), wide("W")];
    repeat(server, load, move || {
        for (name, config) in &configs {
            api(&mut wire, &format!("STREAM.CREATE.{name}"), config)?;
        }
        configs
            .iter()
            .try_for_each(|(name, _)| api(&mut wire, &format!("STREAM.DELETE.{name}"), ""))
    })
}

/// Removes most of a stream by a lower limit, and the rest by a purge with a filter.
fn removals(server: &Server, load: &Load) -> Result<Sample> {
    let (mut wire, messages) = (connect(server.address, "a")?, load.subjects.min(MESSAGES_MAX));
    create(server, &mut wire, "FULL", messages)?;
    let mut config = stream_config(server, "FULL");
    config["max_msgs"] = (messages / 2).into();
    watch(server, move || {
        api(&mut wire, "STREAM.UPDATE.FULL", &config.to_string())?;
        api(
            &mut wire,
            "STREAM.PURGE.FULL",
            r#"{"filter":"FULL.*.x","keep":1}"#,
        )?;
        api(&mut wire, "STREAM.INFO.FULL", r#"{"deleted_details":true}"#)
    })
}

/// Subscribes many times to one subject, half of them in queue groups, and ends that by UNSUB and by disconnecting.
fn subscriptions(server: &Server, load: &Load) -> Result<Sample> {
    let (address, mut subscribe, mut unsubscribe) = (server.address, String::new(), String::new());
    for n in 0..load.subjects.min(SUBSCRIPTIONS) / 2 {
        write!(subscribe, "SUB all p{n}\r\nSUB all group{n} q{n}\r\n")?;
        write!(unsubscribe, "UNSUB p{n}\r\nUNSUB q{n}\r\n")?;
    }
    repeat(server, load, move || {
        let mut wire = connect(address, "a")?;
        for lines in [&subscribe, "PUB all 0\r\n\r\n", &unsubscribe, &subscribe] {
            wire.send(lines.as_bytes())?;
            wire.sync()?;
        }
        Ok(())
    })
}

/// Publishes on long subjects to a stream whose `republish` repeats them a thousand times.
fn transform(server: &Server, load: &Load) -> Result<Sample> {
    let mut wire = connect(server.address, "a")?;
    let mut config = stream_config(server, "FULL");
    config["max_msgs"] = 1000.into();
    config["republish"] = json!({"src": "FULL.*", "dest": format!("out{}", ".$1".repeat(1000))});
    when_ready(server, || {
        api(&mut wire, "STREAM.CREATE.FULL", &config.to_string())
    })?;
    let subject = format!("FULL.{}", "x".repeat(3900));
    repeat(server, load, move || {
        fill(&mut wire, 256, |_| subject.clone()).map(drop)
    })
}
