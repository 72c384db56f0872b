//! The page for Prometheus on the real binary: what the store does and takes is on it, and its figures agree with each other.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use async_nats::jetstream::consumer::pull;
use async_nats::jetstream::stream::Config;
use futures_util::StreamExt as _;
use natterjack_tests::{Outcome, Server, eventually, is_original};

const MESSAGES: usize = 200;
const LIMIT: Duration = Duration::from_secs(60);

/// The value of a figure, labels and all.
fn value(page: &str, name: &str) -> Outcome<f64> {
    let name = format!("natterjack_{name} ");
    let line = page.lines().find_map(|line| line.strip_prefix(&name));
    let text = line.ok_or_else(|| format!("no {name}in {page}"))?;
    Ok(text.parse()?)
}

/// Values of the lines that begin with `start`, in order.
fn values(page: &str, start: &str) -> Outcome<Vec<f64>> {
    let lines = page.lines().filter(|line| line.starts_with(start));
    let texts = lines.map(|line| line.rsplit(' ').next().unwrap_or_default());
    texts.map(|text| Ok(text.parse()?)).collect()
}

#[tokio::test]
async fn the_page_has_the_stores_figures() -> Outcome {
    if is_original().await? {
        return Ok(());
    }
    let mut server = Server::with_config("http_port: -1\n").await?;
    let context = server.jetstream().await?;
    let config = Config {
        name: "S".into(),
        subjects: vec!["s.>".into()],
        ..Config::default()
    };
    context.create_stream(config).await?;
    for n in 0..MESSAGES {
        let subject = format!("s.{n}");
        context.publish(subject, vec![7; 100].into()).await?.await?;
    }
    let said = server.page("/metrics").await?;
    // Each was acknowledged before the next was sent.
    let syncs = value(&said, "journal_syncs_total")?;
    assert!(syncs >= MESSAGES as f64, "{said}");
    let buckets = values(&said, "natterjack_journal_sync_seconds_bucket")?;
    assert!(buckets.is_sorted() && buckets.len() > 10, "{said}");
    assert_eq!(buckets.last(), Some(&syncs));
    assert_eq!(
        value(&said, "journal_sync_seconds_count")?.total_cmp(&syncs),
        std::cmp::Ordering::Equal
    );
    assert!(value(&said, "journal_sync_seconds_sum")? > 0.0);
    assert!(value(&said, "journal_files")? >= 1.0);
    assert!(value(&said, "journal_bytes_total")? >= 100.0 * MESSAGES as f64);
    let (used, budget) = (
        value(&said, "memory_budget_used_bytes")?,
        value(&said, "memory_budget_bytes")?,
    );
    assert!(0.0 < used && used < budget, "{said}");
    // Messages go to a segment when nothing comes for a while.
    eventually("messages in segments", LIMIT, || async {
        let said = server.page("/metrics").await?;
        let drained = value(&said, "store_drained_bytes_total")? >= 100.0 * MESSAGES as f64;
        let _counted = value(&said, "store_checkpoints_total")?;
        Ok(drained.then_some(()))
    })
    .await?;
    assert!(server.terminate().await?.success());
    Ok(())
}

/// A file of the documentation.
fn documentation(name: &str) -> Outcome<String> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../crates/server/docs");
    Ok(std::fs::read_to_string(folder.join(name))?)
}

/// Names in `text` that stand behind `before`, as far as they are names.
fn names(text: &str, before: &str) -> BTreeSet<String> {
    let is_name = |c: char| c.is_ascii_lowercase() || c == '_';
    let parts = text.split(before).skip(1);
    let names = parts.map(|part| part.split(|c| !is_name(c)).next().unwrap_or_default());
    names.map(str::to_owned).collect()
}

#[tokio::test]
async fn the_documentation_knows_every_metric() -> Outcome {
    if is_original().await? {
        return Ok(());
    }
    let mut server = Server::with_config("http_port: -1\n").await?;
    let page = server.page("/metrics").await?;
    let shown = names(&page, "# TYPE natterjack_");
    let text = documentation("monitoring.md")?;
    let section = text.split("\n## Metrics").nth(1).ok_or("a section on metrics")?;
    let table = section.split("\n### ").next().unwrap_or_default();
    let rows = table.lines().filter(|line| line.starts_with("| `"));
    let first: String = rows.filter_map(|row| row.split('|').nth(1)).collect();
    // Every other backtick begins a name.
    let told: BTreeSet<String> = first.split('`').skip(1).step_by(2).map(str::to_owned).collect();
    assert_eq!(shown, told, "metrics of the page, and of the documentation");

    let dashboard: serde_json::Value = serde_json::from_str(&documentation("grafana.json")?)?;
    let panels = dashboard["panels"].as_array().ok_or("panels")?;
    let targets = panels
        .iter()
        .filter_map(|panel| panel["targets"].as_array())
        .flatten();
    let queries: Vec<&str> = targets.filter_map(|target| target["expr"].as_str()).collect();
    assert!(queries.len() > 20, "{queries:?}");
    for query in queries {
        let asked = names(query, "natterjack_");
        assert!(!asked.is_empty(), "{query}");
        for name in asked {
            let name = name.strip_suffix("_bucket").unwrap_or(&name);
            assert!(shown.contains(name), "{name} in {query}");
        }
    }
    assert!(server.terminate().await?.success());
    Ok(())
}

#[tokio::test]
async fn latencies_are_counted_from_publish_to_delivery() -> Outcome {
    if is_original().await? {
        return Ok(());
    }
    let mut server = Server::with_config("http_port: -1\n").await?;
    let context = server.jetstream().await?;
    let config = Config {
        name: "S".into(),
        subjects: vec!["s".into()],
        ..Config::default()
    };
    let stream = context.create_stream(config).await?;
    for _ in 0..MESSAGES {
        context.publish("s", "x".into()).await?.await?;
    }
    let consumer = stream.create_consumer(pull::Config::default()).await?;
    let mut messages = consumer.fetch().max_messages(MESSAGES).messages().await?;
    while let Some(message) = messages.next().await {
        message?.ack().await?;
    }
    // A delivery is counted after it has been sent.
    let said = eventually("all deliveries to be counted", LIMIT, || async {
        let said = server.page("/metrics").await?;
        let count = value(&said, "delivery_seconds_count{replicas=\"1\"}")?;
        Ok((count.to_string() == MESSAGES.to_string()).then_some(said))
    })
    .await?;
    for name in ["publish_ack", "commit", "delivery"] {
        let count = value(&said, &format!("{name}_seconds_count{{replicas=\"1\"}}"))?;
        assert_eq!(count.to_string(), MESSAGES.to_string(), "{name}: {said}");
        let buckets = values(
            &said,
            &format!("natterjack_{name}_seconds_bucket{{replicas=\"1\""),
        )?;
        assert!(buckets.is_sorted() && buckets.last() == Some(&count), "{said}");
    }
    // Each message took less time than all of them, and a commit no longer than what it is a part of.
    let sum = |name: &str| value(&said, &format!("{name}_seconds_sum{{replicas=\"1\"}}"));
    assert!(
        0.0 < sum("commit")? && sum("commit")? <= sum("publish_ack")?,
        "{said}"
    );
    assert!(sum("publish_ack")? < LIMIT.as_secs_f64(), "{said}");
    assert!(server.terminate().await?.success());
    Ok(())
}
