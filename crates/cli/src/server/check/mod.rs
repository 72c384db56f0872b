//! `server check`: checks for monitoring systems. A check that fails to run is reported as a critical result, not as an
//! error.

pub(crate) mod jetstream;
pub(crate) mod outcome;
mod system;
pub(crate) mod thresholds;

use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context as _, bail};
use natterjack_client::HeaderBlock;
use natterjack_client::jetstream::StoredMessage;
use natterjack_jsapi::{GoTime, Nanos};
use regex::bytes::Regex;
use serde_json::Value;

use crate::files;
use crate::input::values::{now, to_f64};
use crate::jetstream::stored;
use crate::session::Session;
use crate::view::human;
use outcome::{Metric, Outcome};

/// A duration threshold in seconds; 0 if unset.
pub(super) fn seconds(session: &Session, flag: &str) -> anyhow::Result<f64> {
    let time = session.args.duration(flag)?.map_or(0, Nanos::as_u64);
    Ok(to_f64(time) / 1e9)
}

/// A numeric threshold; 0 if unset.
pub(super) fn threshold(session: &Session, flag: &str) -> anyhow::Result<f64> {
    Ok(to_f64(session.args.count(flag)?.unwrap_or(0)))
}

/// Runs the check `path` and prints its result.
pub(crate) async fn run(session: &Session, path: &str) -> anyhow::Result<ExitCode> {
    let args = &session.args;
    let name = |flag: &str, default: &str| args.non_empty(flag).unwrap_or(default).to_owned();
    let mut outcome = match path.trim_start_matches("server check ") {
        "connection" => Outcome::new("Connection", "connection"),
        "stream" => Outcome::new(name("stream", "Stream"), "stream"),
        "consumer" => Outcome::new(
            format!("{}_{}", name("stream", ""), name("consumer", "")),
            "consumer",
        ),
        "message" => Outcome::new("Stream Message", "message"),
        "meta" => Outcome::new("JetStream Meta Cluster", "meta"),
        "request" => Outcome::new(name("subject", "Request"), "request"),
        "jetstream" => Outcome::new("JetStream", "jetstream"),
        "server" => Outcome::new(name("name", "Server"), "server"),
        "kv" => Outcome::new(name("bucket", "Bucket"), "kv"),
        "credential" => Outcome::new("Credential", "credential"),
        // An exporter would have to keep running between scrapes; this command does not.
        "exporter" => bail!(
            "Prometheus scrapes the server directly, at /metrics on its monitoring port; to export checks, run `server check … --format prometheus \
             --outfile FILE` periodically, and let the node exporter collect FILE"
        ),
        _ => bail!("{path} is not implemented"),
    };
    let check = async {
        match outcome.suite {
            "connection" => connection(session, &mut outcome).await,
            "message" => message(session, &mut outcome).await,
            "request" => request(session, &mut outcome).await,
            "credential" => credential(session, &mut outcome),
            "server" => system::server(session, &mut outcome).await,
            "meta" => system::meta(session, &mut outcome).await,
            _ => jetstream::run(session, &mut outcome).await,
        }
    };
    let result = crate::permissions::guard(path, Box::pin(check)).await;
    if let Err(error) = result {
        outcome.critical(format!("{error:#}"));
    }
    let format = if session.out.json {
        "json"
    } else {
        args.text("format").unwrap_or("nagios")
    };
    let (text, code) = outcome.render(format, &name("namespace", "nats_server_check"))?;
    match args.non_empty("outfile") {
        // Public: a collector that runs as another user reads it, and it has no messages or secrets.
        Some(file) => std::fs::write(file, text + "\n").with_context(|| file.to_owned())?,
        None if format.eq_ignore_ascii_case("json") => session.out.json_text(text.trim_end())?,
        None => session.out.line(format_args!("{}", text.trim_end()))?,
    }
    Ok(code.into())
}

async fn connection(session: &Session, outcome: &mut Outcome) -> anyhow::Result<()> {
    let started = Instant::now();
    let client = session.client().await?;
    let connected = started.elapsed();
    let started = Instant::now();
    client.flush().await?;
    let rtt = started.elapsed();
    let inbox = client.new_inbox();
    let mut echo = client.subscribe(&inbox).await?;
    let started = Instant::now();
    client.publish(&inbox, "echo").await?;
    let reply = tokio::time::timeout(session.timeout, echo.next())
        .await
        .context("the server did not echo in time")?;
    reply.context("the connection was lost")?;
    let echoed = started.elapsed();
    for (name, time, flag, what, help) in [
        (
            "connect_time",
            connected,
            "connect",
            "connected in",
            "Time to connect",
        ),
        ("rtt", rtt, "rtt", "rtt time", "Round trip to the server"),
        (
            "request_time",
            echoed,
            "req",
            "round trip took",
            "Time of a message to the server and back",
        ),
    ] {
        let warning = seconds(session, &format!("{flag}-warn"))?;
        let critical = seconds(session, &format!("{flag}-critical"))?;
        let value = time.as_secs_f64();
        outcome.metrics.push(Metric {
            name,
            value,
            warning,
            critical,
            unit: "s",
            help,
        });
        outcome.check_thresholds(value, warning, critical, format!("{what} {time:?}"));
    }
    Ok(())
}

async fn message(session: &Session, outcome: &mut Outcome) -> anyhow::Result<()> {
    let args = &session.args;
    let (stream, subject) = (args.require("stream")?, args.require("subject")?);
    let StoredMessage {
        payload, mut time, ..
    } = stored::get(session, stream, &stored::last_on(subject)).await?;
    if args.is_on("body-timestamp") {
        let text = String::from_utf8_lossy(&payload);
        time = GoTime(
            text.trim()
                .parse::<i64>()
                .context("the payload is not a valid time")?
                .saturating_mul(1_000_000_000),
        );
    }
    let age = human::since(time, now());
    let value = to_f64(age.as_u64()) / 1e9;
    let (warning, critical) = (seconds(session, "age-warn")?, seconds(session, "age-critical")?);
    let help = "The age of the message";
    outcome.metrics.push(Metric {
        name: "age",
        value,
        warning,
        critical,
        unit: "s",
        help,
    });
    let (size, help) = (to_f64(payload.len() as u64), "The size of the message");
    outcome.metrics.push(Metric {
        name: "size",
        value: size,
        unit: "B",
        help,
        ..Metric::default()
    });
    outcome.check_thresholds(value, warning, critical, format!("{} old", human::duration(age)));
    let pattern = Regex::new(args.non_empty("content").unwrap_or("."))?;
    if args.given("content") && !pattern.is_match(&payload) {
        outcome.critical(format!("does not match {pattern}"));
    }
    Ok(())
}

async fn request(session: &Session, outcome: &mut Outcome) -> anyhow::Result<()> {
    let args = &session.args;
    let mut headers = HeaderBlock::new();
    for (name, value) in args.pairs("headers")? {
        headers.push(&name, value.as_str().unwrap_or_default())?;
    }
    let started = Instant::now();
    let reply = session
        .request_with(
            args.require("subject")?,
            &headers,
            args.string("payload").as_bytes(),
        )
        .await;
    let (warning, critical) = (
        seconds(session, "response-warn")?,
        seconds(session, "response-critical")?,
    );
    let value = started.elapsed().as_secs_f64();
    let help = "How long the request took";
    outcome.metrics.push(Metric {
        name: "time",
        value,
        warning,
        critical,
        unit: "s",
        help,
    });
    let reply = reply.context("could not send request")?;
    if let Some(pattern) = args.non_empty("match-payload").map(Regex::new).transpose()?
        && !pattern.is_match(reply.payload())
    {
        outcome.critical("response does not match regexp");
    }
    for (name, value) in args.pairs("match-headers")? {
        let found = reply.header(&name).unwrap_or_default();
        if Some(found) != value.as_str() {
            outcome.critical(format!("invalid header {name:?} = {found:?}"));
        }
    }
    outcome.check_thresholds(
        value,
        warning,
        critical,
        format!("response took {:?}", started.elapsed()),
    );
    Ok(())
}

/// Checks the expiry of a credentials file.
fn credential(session: &Session, outcome: &mut Outcome) -> anyhow::Result<()> {
    let file = session.args.require("credential")?;
    let text = files::read_text(file).context("credential not accessible")?;
    let claims = crate::tools::jwt::claims(crate::tools::jwt::find(&text)?)?;
    let expires = claims["exp"].as_i64().unwrap_or(0);
    let left = GoTime(expires.saturating_mul(1_000_000_000))
        .0
        .saturating_sub(now().0)
        / 1_000_000_000;
    let (warning, critical) = (
        seconds(session, "validity-warn")?,
        seconds(session, "validity-critical")?,
    );
    let value = if expires == 0 {
        0.0
    } else {
        to_f64(u64::try_from(left).unwrap_or(0))
    };
    let help = "Expiry time in seconds";
    outcome.metrics.push(Metric {
        name: "expiry",
        value,
        warning,
        critical,
        unit: "s",
        help,
    });
    match expires {
        0 if session.args.switch("require-expiry") != Some(false) => outcome.critical("never expires"),
        0 => outcome.ok("never expires"),
        _ if left <= 0 => outcome.critical("has expired"),
        _ if critical > 0.0 && value <= critical => outcome.critical(format!("expires in {left}s")),
        _ if warning > 0.0 && value <= warning => outcome.warn(format!("expires in {left}s")),
        _ => outcome.ok(format!("expires in {left}s")),
    }
    Ok(())
}

/// A numeric JSON field; 0 if absent.
pub(super) fn number(value: &Value) -> f64 {
    value.as_f64().unwrap_or(0.0)
}
