//! `natterjack migrate` from nats-server: the rate of the copy, and how long the cutover refuses publishes.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::streams::{create_consumers, create_streams};
use super::{Client, Run, create_busy, float, longest_during};
use crate::server::Server;

const STREAMS: usize = 100;

/// Runs the CLI that is beside the server `new`. Returns its output.
fn migrate(old: &Server, new: &Server, flags: &[&str]) -> Result<String> {
    let output = Command::new(new.program().with_file_name("natterjack"))
        .args(["--no-context", "migrate", "--from", &old.address.to_string()])
        .args(["--to", &new.address.to_string()])
        .args(flags)
        .output()
        .context("natterjack must be beside the server")?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    ensure!(output.status.success(), "{text}");
    Ok(text)
}

/// Moves 100 streams with a consumer each, one of them large, while a client publishes to all of them.
pub(super) fn from_peer(new: Server, run: &mut Run) -> Result<()> {
    let peer = run.peer.as_ref().context("this scenario needs --peer")?;
    let old = Server::start_for_scenario(peer, new.is_clustered(), super::CONFIG)?;
    create_busy(&old, "main")?;
    let mut client = Client::connect(&old, "main", "main")?;
    client.wire.use_long_timeout()?;
    create_streams(&mut client, &old, 0..STREAMS)?;
    create_consumers(
        &mut client,
        (0..STREAMS).map(|stream| stream * super::streams::CONSUMERS_PER_STREAM),
    )?;
    let (count, payload) = (run.scaled(2_000_000), "x".repeat(256));
    client.send_all(500, (0..count).map(|_| ("quiet.0".to_owned(), payload.clone())))?;

    let since = Instant::now();
    migrate(&old, &new, &[])?;
    run.record(
        "messages of 256 B copied per second",
        float(count) / since.elapsed().as_secs_f64(),
    );

    let publish_to_all = || {
        let lines = (0..STREAMS).map(|n| format!("PUB quiet.{n} 1\r\nx\r\n"));
        client.wire.send(lines.collect::<String>().as_bytes())?;
        Ok(0.0)
    };
    let cut_over = || {
        let output = migrate(&old, &new, &["--cutover", "--force"])?;
        let pause = output
            .split_once("paused for ")
            .and_then(|(_, rest)| rest.split(' ').next()?.parse().ok());
        run.record("seconds that publishers are paused", pause.context(output)?);
        Ok(())
    };
    longest_during(Duration::from_millis(100), publish_to_all, cut_over).map(drop)
}
