//! `latency`: measures message latency from one server to another.

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use hdrhistogram::Histogram;
use natterjack_client::ConnectOptions;
use natterjack_jsapi::Nanos;

use crate::bench::size;
use crate::connect;
use crate::files;
use crate::input::values::to_f64;
use crate::monitoring::account::nanos;
use crate::session::{Session, sleep};
use crate::view::{Cell, Sheet, human, outln};

/// Size of the send timestamp at the start of each payload.
const TIMESTAMP_BYTES: usize = 8;

/// Runs the command.
pub(crate) async fn run(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    let size = size(session, 8)?.max(TIMESTAMP_BYTES);
    let rate = args.count("rate")?.unwrap_or(1000).max(1);
    let time = Duration::from_nanos(args.duration("duration")?.unwrap_or(Nanos::from_secs(5)).as_u64());
    let total = u64::try_from(time.as_millis())? * rate / 1000;
    if total == 0 {
        bail!("--rate and --duration leave nothing to send");
    }
    let publisher = session.client().await?;
    let mut context = session.context.clone();
    args.require("server-b")?.clone_into(&mut context.url);
    let subscriber = connect::open(&context, ConnectOptions::new().connect_timeout(session.timeout)).await?;
    let inbox = publisher.new_inbox();
    let mut messages = subscriber.subscribe(&inbox).await?;
    subscriber.flush().await?;
    let interval = Duration::from_secs(1) / u32::try_from(rate).unwrap_or(u32::MAX);
    let started = Instant::now();
    let send = async {
        let mut payload = vec![0; size];
        for number in 0..total {
            sleep((interval * u32::try_from(number).unwrap_or(u32::MAX)).saturating_sub(started.elapsed()))
                .await;
            payload[..TIMESTAMP_BYTES]
                .copy_from_slice(&u64::try_from(started.elapsed().as_nanos())?.to_le_bytes());
            publisher.publish(&inbox, &payload).await?;
        }
        anyhow::Ok(())
    };
    let receive = async {
        let mut latencies: Histogram<u64> = Histogram::new_with_max(3_600_000_000_000, 3)?;
        for _ in 0..total {
            let message = tokio::time::timeout(session.timeout.max(time), messages.next())
                .await
                .context("timed out waiting for messages")?;
            let message = message.context("the connection was lost")?;
            let sent = message
                .payload()
                .first_chunk()
                .context("received an unexpected message")?;
            let elapsed =
                u64::try_from(started.elapsed().as_nanos())?.saturating_sub(u64::from_le_bytes(*sent));
            latencies.saturating_record(elapsed);
        }
        anyhow::Ok(latencies)
    };
    let ((), latencies) = tokio::try_join!(send, receive)?;
    let elapsed = started.elapsed();
    subscriber.close().await;
    report(session, &latencies, total, elapsed)
}

fn report(
    session: &Session,
    latencies: &Histogram<u64>,
    total: u64,
    elapsed: Duration,
) -> anyhow::Result<()> {
    let shown = |value: u64| Cell::from(Nanos(i64::try_from(value).unwrap_or(i64::MAX)));
    let mut sheet = Sheet::new("Latency");
    sheet.row("Messages", total);
    sheet.row("Time", nanos(elapsed));
    sheet.row(
        "Messages a Second",
        human::float((to_f64(total) / elapsed.as_secs_f64()).round()),
    );
    sheet.section("Percentiles");
    for share in [10.0, 50.0, 75.0, 90.0, 99.0, 99.9, 99.99, 100.0] {
        sheet.row(format!("{share}"), shown(latencies.value_at_percentile(share)));
    }
    session.out.sheet(&sheet)?;
    if let Some(file) = session.args.non_empty("histogram") {
        let line =
            |value: u64, share: f64, count: u64| format!("{:.3} {share:.6} {count}\n", to_f64(value) / 1e6);
        let mut count = 0;
        let mut text = "Value(ms) Percentile TotalCount\n".to_owned();
        for step in latencies.iter_quantiles(5) {
            count += step.count_since_last_iteration();
            text += &line(step.value_iterated_to(), step.quantile_iterated_to(), count);
        }
        files::write(file, text)?;
        outln!(session, "\nWrote the histogram to {file}")?;
    }
    Ok(())
}
