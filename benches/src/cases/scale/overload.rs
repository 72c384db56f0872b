//! Servers that get too little CPU time, or too many API requests.

use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use rustix::process::Signal;

use super::streams::{counts, create_consumers, create_streams};
use super::{Client, POLL_INTERVAL, Run, create_busy, float, longest_during};
use crate::server::Server;

const STARVATION: Duration = Duration::from_secs(60);
const FLOOD: Duration = Duration::from_secs(20);
/// A server is back to normal when a client's requests succeed this quickly, in seconds.
const NORMAL: f64 = 0.25;

/// Creates a tenth of the streams and consumers of the other scenarios. Returns the number of streams.
fn prepare(server: &Server, run: &Run) -> Result<usize> {
    let (streams, consumers) = counts(server, run);
    create_busy(server, "main")?;
    create_busy(server, "other")?;
    let mut client = Client::connect(server, "main", "setup")?;
    create_streams(&mut client, server, 0..streams / 10)?;
    create_consumers(&mut client, 0..consumers / 10)?;
    Ok(streams / 10)
}

fn elections(server: &Server) -> f64 {
    let is_election = |line: &&str| {
        // Each creation of the flood's stream logs its first leader.
        line.contains("new stream leader") && !line.contains("CHURN")
            || line.contains("Self is new JetStream cluster metadata leader")
    };
    float(server.all_logs().lines().filter(is_election).count())
}

/// Records how long it takes until the API and all `streams` respond quickly again, and what the logs say.
fn record_recovery(server: &Server, run: &mut Run, streams: usize, elections_before: f64) -> Result<()> {
    let start = Instant::now();
    let attempt = || {
        let mut client = Client::connect(server, "main", &format!("at{}", start.elapsed().as_micros()))?;
        client.wire.set_timeout(Duration::from_secs_f64(NORMAL))?;
        client.time("$JS.API.INFO", "")?;
        client.time("$JS.API.STREAM.INFO.BUSY", "")?;
        client.send_all(8, (0..streams).map(|n| (format!("quiet.{n}"), "x".to_owned())))
    };
    let mut began = start.elapsed();
    while attempt().is_err() {
        ensure!(
            start.elapsed() < STARVATION,
            "it is not back to normal after a minute"
        );
        sleep(POLL_INTERVAL);
        began = start.elapsed();
    }
    run.record("seconds until normal", began.as_secs_f64());
    run.record("elections", elections(server) - elections_before);
    let logs = server.all_logs();
    run.record(
        "log lines about the overload",
        float(logs.matches("is overloaded").count() + logs.matches("queue limit reached").count()),
    );
    Ok(())
}

/// Suspends each server for up to 1.6 s between runs of 0.1 s, while a client publishes to all streams.
pub(super) fn starved(server: Server, run: &mut Run) -> Result<()> {
    let (server, streams) = (&server, prepare(&server, run)?);
    let (before, end) = (elections(server), Instant::now() + STARVATION);
    let mut publisher = Client::connect(server, "main", "publisher")?;
    let starve = |member: u32| {
        for round in (0..u32::MAX).take_while(|_| Instant::now() < end) {
            server.signal_member(member, Signal::STOP)?;
            sleep(POLL_INTERVAL * (1 + (round * 7 + member * 5) % 16));
            server.signal_member(member, Signal::CONT)?;
            sleep(POLL_INTERVAL);
        }
        Ok::<_, anyhow::Error>(())
    };
    scope(|scope| {
        let threads = [0, 1, 2].map(|member| scope.spawn(move || starve(member)));
        for n in (0..streams).cycle().take_while(|_| Instant::now() < end) {
            publisher
                .wire
                .send(publisher.encode(&format!("quiet.{n}"), "x").as_bytes())?;
            sleep(POLL_INTERVAL / 10);
        }
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().map_err(|_| anyhow!("a thread has panicked"))?)
    })?;
    record_recovery(server, run, streams, before)
}

/// One account sends 10,000 requests a second without waiting for their responses, while another works normally.
pub(super) fn flood(server: Server, run: &mut Run) -> Result<()> {
    let (server, streams) = (&server, prepare(&server, run)?);
    let (before, mut flooder) = (elections(server), Client::connect(server, "main", "flood")?);
    // Its responses go to nobody, so that it need not read them.
    flooder.inbox = "nobody".to_owned();
    let calls = ["INFO", "STREAM.LIST", "STREAM.INFO.S1", "CONSUMER.LIST.S0"]
        .map(|call| flooder.encode(&format!("$JS.API.{call}"), ""));
    let churn = [("CREATE", r#"{"name":"CHURN"}"#), ("DELETE", "")]
        .map(|(call, body)| flooder.encode(&format!("$JS.API.STREAM.{call}.CHURN"), body));
    let batch = calls.concat().repeat(24) + &churn.concat().repeat(2);
    let mut other = Client::connect(server, "other", "other")?;
    let step = || {
        Ok(other
            .time("$JS.API.STREAM.INFO.BUSY", "")?
            .max(other.time("busy", "x")?))
    };
    let longest = longest_during(POLL_INTERVAL / 10, step, || {
        let start = Instant::now();
        for round in (1..u32::MAX).take_while(|_| start.elapsed() < FLOOD) {
            flooder.wire.send(batch.as_bytes())?;
            sleep((POLL_INTERVAL / 10 * round).saturating_sub(start.elapsed()));
        }
        Ok(())
    })?;
    run.record("seconds for the other account's longest request", longest);
    record_recovery(server, run, streams, before)
}
