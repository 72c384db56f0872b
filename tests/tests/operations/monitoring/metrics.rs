//! `/metrics` of real servers, and the alert rules and the dashboard that read it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use async_nats::jetstream::consumer::pull;
use async_nats::jetstream::stream::Config;
use futures_util::StreamExt as _;
use natterjack_tests::{Outcome, Server, api, cluster, eventually, finish, is_original, patient, run_within};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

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
pub(super) fn documentation(name: &str) -> Outcome<String> {
    Ok(std::fs::read_to_string(documentation_folder().join(name))?)
}

pub(super) fn documentation_folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../crates/server/docs")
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
    let text = documentation("metrics.md")?;
    let section = text.split("\n## Findings").nth(1).ok_or("a section on metrics")?;
    let table = section
        .split("\n## Metrics of the exporter")
        .next()
        .unwrap_or_default();
    let rows = table.lines().filter(|line| line.starts_with("| `"));
    let first: String = rows.filter_map(|row| row.split('|').nth(1)).collect();
    // Every other backtick begins a name.
    let told: BTreeSet<String> = first.split('`').skip(1).step_by(2).map(str::to_owned).collect();
    assert_eq!(shown, told, "metrics of the page, and of the documentation");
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

/// The queries of the dashboard's panels.
fn dashboard_queries() -> Outcome<Vec<String>> {
    let dashboard: Value = serde_json::from_str(&documentation("grafana.json")?)?;
    let panels = dashboard["panels"].as_array().ok_or("panels")?;
    let targets = panels
        .iter()
        .filter_map(|panel| panel["targets"].as_array())
        .flatten();
    let queries: Vec<String> = targets
        .filter_map(|target| Some(target["expr"].as_str()?.to_owned()))
        .collect();
    assert!(queries.len() > 20, "{queries:?}");
    Ok(queries)
}

/// The body of a page.
async fn scrape(server: &Server, path: &str) -> Outcome<String> {
    let page = server.page(path).await?;
    Ok(page.split_once("\r\n\r\n").ok_or("no head")?.1.to_owned())
}

/// Waits until the sum of each series over all `servers` is as `expected`. Returns their joined pages.
async fn sums(servers: &[Server], expected: &[(&str, u32)]) -> Outcome<String> {
    let last = std::cell::RefCell::new(String::new());
    let probe = || async {
        let mut pages = String::new();
        for server in servers {
            pages += &scrape(server, "/metrics?names=own").await?;
        }
        for (series, sum) in expected {
            let found = values(&pages, &format!("natterjack_{series} "))?;
            if found.is_empty() || found.iter().sum::<f64>() != f64::from(*sum) {
                last.replace(format!("{series} is {found:?}, expected a sum of {sum}"));
                return Ok(None);
            }
        }
        Ok(Some(pages))
    };
    let pages = eventually("the sums", LIMIT, probe).await;
    pages.map_err(|error| format!("{error}: {}", last.borrow()).into())
}

/// Sends three acks, two naks and a term to a new consumer of the stream `R3`.
async fn acknowledge(server: &Server) -> Outcome {
    let (client, context) = (server.client().await?, server.jetstream().await?);
    patient::store(&context, "R3", vec!["x".into(); 7]).await?;
    // No stream captures the dead letter, so it stays.
    let metadata = json!({"natterjack.dead_letter": "nowhere"});
    let config = json!({"durable_name": "C", "ack_policy": "explicit", "metadata": metadata});
    let request = json!({"stream_name": "R3", "config": config}).to_string();
    patient::api(&client, "CONSUMER.CREATE.R3.C", &request).await?;
    let consumer = context.get_consumer_from_stream("C", "R3").await?;
    let messages = natterjack_tests::take(&consumer, 7).await?;
    for (message, body) in messages
        .iter()
        .zip(["+ACK", "", "+ACK", "-NAK", "-NAK", "+TERM", "+WPI"])
    {
        client
            .publish(message.reply.clone().ok_or("no reply subject")?, body.into())
            .await?;
    }
    Ok(client.flush().await?)
}

/// Checks that `pages` have a sample of every metric that the alert rules and the dashboard use.
fn has_all_used_metrics(pages: &str) -> Outcome {
    let mut sampled = names(pages, "\nnatterjack_");
    // It has no sample while all is well. The tests of the findings see each.
    sampled.insert("finding".to_owned());
    for text in dashboard_queries()?
        .into_iter()
        .chain([documentation("alerts.yml")?])
    {
        let used = names(&text, "natterjack_");
        assert!(
            !used.is_empty() && used.is_subset(&sampled),
            "{:?} in {text}",
            &used - &sampled
        );
    }
    Ok(())
}

/// Kills one of the two remaining servers. The meta leader survives, and must stop counting itself as one.
async fn lose_the_quorum(mut servers: Vec<Server>) -> Outcome {
    let is_meta_leader = value(&scrape(&servers[0], "/metrics").await?, "meta_leader")? > 0.0;
    servers.remove(usize::from(is_meta_leader)).kill().await?;
    let expected = [
        ("jetstream_healthy", 0),
        ("store_healthy", 1),
        ("meta_leader", 0),
        ("meta_has_leader", 0),
        ("servers", 3),
        ("servers_offline", 2),
        ("streams", 2),
        ("streams_without_leader", 2),
        ("streams_without_quorum", 2),
    ];
    sums(&servers, &expected).await.map(drop)
}

#[test]
fn a_consumer_with_nothing_but_a_failing_dead_letter_is_reported() -> Outcome {
    run_within(LIMIT * 2, async {
        if is_original().await? {
            return Ok(());
        }
        let server = Server::with_config("http_port: -1\n").await?;
        let (client, context) = (server.client().await?, server.jetstream().await?);
        api(&client, "STREAM.CREATE.S", r#"{"name":"S"}"#).await?;
        patient::store(&context, "S", vec!["x".into()]).await?;
        let metadata = json!({"natterjack.dead_letter": "nowhere", "natterjack.order_by": "subject"});
        let config = json!({"durable_name": "C", "ack_policy": "explicit", "metadata": metadata});
        let request = json!({"stream_name": "S", "config": config}).to_string();
        api(&client, "CONSUMER.CREATE.S.C", &request).await?;
        let consumer = context.get_consumer_from_stream("C", "S").await?;
        let message = natterjack_tests::take(&consumer, 1).await?.remove(0);
        let reply = message.reply.clone().ok_or("no reply subject")?;
        client.publish(reply, "+TERM".into()).await?;
        eventually("the consumer in /slowz", LIMIT, || async {
            let page: Value = serde_json::from_str(&scrape(&server, "/slowz").await?)?;
            Ok((page["consumers"][0]["reasons"][0]["reason"] == "dead_letters").then_some(()))
        })
        .await?;
        let page = scrape(&server, "/metrics").await?;
        let of = |name: &str| {
            value(
                &page,
                &format!(r#"consumer_{name}{{account="$G",stream="S",consumer="C"}}"#),
            )
        };
        assert_eq!(
            [
                of("dead_letters_waiting")?,
                of("dead_letters_total")?,
                of("locked_keys")?
            ],
            [1.0, 0.0, 1.0]
        );
        assert!(of("dead_letter_failures_total")? >= 1.0);
        Ok(())
    })
}

#[test]
fn cluster_metrics_add_up_while_servers_die() -> Outcome {
    run_within(LIMIT * 3, async {
        if is_original().await? {
            return Ok(());
        }
        let mut servers = cluster(3, "").await?;
        let client = servers[0].client().await?;
        patient::api(&client, "STREAM.CREATE.R3", r#"{"name":"R3","num_replicas":3}"#).await?;
        patient::api(&client, "STREAM.CREATE.R1", r#"{"name":"R1"}"#).await?;
        acknowledge(&servers[0]).await?;
        let expected = [
            ("jetstream_healthy", 3),
            ("meta_leader", 1),
            ("meta_has_leader", 3),
            ("servers", 3),
            ("servers_offline", 0),
            ("streams", 2),
            ("streams_led", 2),
            ("streams_under_replicated", 0),
            (r#"stream_replicas_online{account="$G",stream="R3"}"#, 3),
            (r#"consumer_acks_total{account="$G",stream="R3",consumer="C"}"#, 3),
            (r#"consumer_naks_total{account="$G",stream="R3",consumer="C"}"#, 2),
            (
                r#"consumer_terms_total{account="$G",stream="R3",consumer="C"}"#,
                1,
            ),
        ];
        let pages = sums(&servers, &expected).await?;
        has_all_used_metrics(&pages)?;
        for series in [
            "meta_elections_total ",
            r#"stream_elections_total{account="$G",stream="R3"}"#,
        ] {
            assert!(
                values(&pages, &format!("natterjack_{series}"))?
                    .iter()
                    .sum::<f64>()
                    >= 1.0,
                "{series}"
            );
        }

        // The only replica of R1 dies, so a server that never had the stream must report it.
        let info = patient::api(&client, "STREAM.INFO.R1", "").await?;
        let name = info["cluster"]["leader"].as_str().ok_or("no leader")?;
        let at = ["n1", "n2", "n3"].iter().position(|known| *known == name);
        servers.remove(at.ok_or("no such server")?).kill().await?;
        let expected = [
            ("jetstream_healthy", 1),
            ("meta_leader", 1),
            ("servers_offline", 1),
            (&format!(r#"server_online{{server="{name}"}}"#), 0),
            ("streams", 2),
            ("streams_without_leader", 1),
            ("streams_without_quorum", 1),
            ("streams_under_replicated", 2),
            (r#"stream_has_leader{account="$G",stream="R1"}"#, 0),
            (r#"stream_replicas_online{account="$G",stream="R3"}"#, 2),
        ];
        sums(&servers, &expected).await?;
        patient::store(&servers[0].jetstream().await?, "R3", vec!["x".into()]).await?;
        let pages = sums(&servers, &expected).await?;
        let lag = format!(r#"stream_replica_lag_entries{{account="$G",stream="R3",server="{name}"}}"#);
        assert!(value(&pages, &lag)? >= 1.0, "{pages}");

        lose_the_quorum(servers).await
    })
}

/// Starts a server with a consumer, and a stream that has two sources with the same origin.
async fn with_repeated_source() -> Outcome<Server> {
    let server = Server::with_config("http_port: -1\n").await?;
    let client = server.client().await?;
    api(&client, "STREAM.CREATE.S", r#"{"name":"S","subjects":["a","b"]}"#).await?;
    let sources = ["a", "b"].map(|subject| json!({"name": "S", "filter_subject": subject}));
    api(
        &client,
        "STREAM.CREATE.M",
        &json!({"name": "M", "sources": sources}).to_string(),
    )
    .await?;
    api(
        &client,
        "CONSUMER.CREATE.S.C",
        r#"{"stream_name":"S","config":{"durable_name":"C"}}"#,
    )
    .await?;
    Ok(server)
}

#[tokio::test]
async fn series_are_unique_and_consumers_can_be_left_out() -> Outcome {
    if is_original().await? {
        return Ok(());
    }
    let server = with_repeated_source().await?;
    let page = scrape(&server, "/metrics?connz_detailed=true").await?;
    let mut seen = BTreeSet::new();
    for (series, _) in page.lines().filter_map(|line| line.rsplit_once(' ')) {
        assert!(seen.insert(series), "{series} is repeated");
    }
    assert_eq!(values(&page, "jetstream_stream_source_lag{")?.len(), 2);
    let short = scrape(&server, "/metrics?consumers=false").await?;
    for prefix in ["\nnatterjack_consumer_", "\njetstream_consumer_"] {
        assert!(page.contains(prefix) && !short.contains(prefix), "{prefix}");
    }
    assert_eq!(values(&short, "jetstream_stream_total_messages{")?.len(), 2);
    assert!(
        server
            .page("/metrics?consumers=some")
            .await?
            .contains("400 Bad Request")
    );
    Ok(())
}

/// Runs promtool with `input` on its standard input. Returns whether it succeeded, and its output.
async fn promtool(args: &[&str], input: &str) -> Outcome<(bool, String)> {
    let mut command = Command::new("promtool");
    command
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command
        .spawn()
        .map_err(|error| format!("promtool must be on the path: {error}"))?;
    child
        .stdin
        .take()
        .ok_or("no input")?
        .write_all(input.as_bytes())
        .await?;
    let done = child.wait_with_output().await?;
    Ok((
        done.status.success(),
        String::from_utf8([done.stdout, done.stderr].concat())?,
    ))
}

#[tokio::test]
#[ignore = "needs promtool"]
async fn promtool_accepts_the_page() -> Outcome {
    if is_original().await? {
        return Ok(());
    }
    let server = with_repeated_source().await?;
    let own = scrape(&server, "/metrics?names=own").await?;
    assert_eq!(
        promtool(&["check", "metrics"], &own).await?,
        (true, String::new())
    );
    // The exporter's names are fixed, and this one has a unit that promtool dislikes.
    let (_, notes) = promtool(&["check", "metrics"], &scrape(&server, "/metrics").await?).await?;
    let is_known = |note: &str| note.starts_with("jetstream_stream_source_active_duration_ns ");
    assert!(notes.trim().lines().all(is_known), "{notes}");
    Ok(())
}

#[tokio::test]
#[ignore = "needs promtool"]
async fn promtool_accepts_the_alert_rules_and_the_dashboards_queries() -> Outcome {
    let cases = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/operations/monitoring/alerts_test.yml");
    let done = finish(
        Path::new("promtool"),
        &["test", "rules", &cases.to_string_lossy()],
    )
    .await?;
    assert!(done.status.success(), "{}{}", done.stdout, done.stderr);
    let (rules, cases) = (documentation("alerts.yml")?, std::fs::read_to_string(cases)?);
    // Those that read only a finding have a test of their own.
    let others = rules
        .split("- alert: ")
        .skip(1)
        .filter(|alert| !alert.contains("natterjack_finding{"));
    for alert in others.filter_map(|alert| alert.lines().next()) {
        assert!(
            cases.contains(&format!("alertname=\"{alert}\"")),
            "{alert} fires in no case"
        );
    }

    let as_rule = |(n, query): (usize, &String)| {
        let expr = query.replace("$__rate_interval", "1m").replace("$__range", "1h");
        json!({"record": format!("query{n}"), "expr": expr})
    };
    let rules: Vec<Value> = dashboard_queries()?.iter().enumerate().map(as_rule).collect();
    let file = json!({"groups": [{"name": "dashboard", "rules": rules}]}).to_string();
    let (is_valid, output) = promtool(&["check", "rules", "/dev/stdin"], &file).await?;
    assert!(is_valid, "{output}");
    Ok(())
}

#[test]
fn a_prefix_renames_the_exporters_metrics() -> Outcome {
    run_within(LIMIT, async {
        if is_original().await? {
            return Ok(());
        }
        let server = with_repeated_source().await?;
        let page = scrape(&server, "/metrics?prefix=nats").await?;
        for name in [
            "nats_varz_mem{",
            "nats_healthz_status{",
            "nats_connz_in_msgs{",
            "nats_stream_total_messages{",
        ] {
            assert!(page.lines().any(|line| line.starts_with(name)), "{name}");
        }
        assert!(
            !page
                .lines()
                .any(|line| line.starts_with("gnatsd_") || line.starts_with("jetstream_"))
        );
        assert!(
            server
                .page("/metrics?prefix=a%0Ab")
                .await?
                .contains("400 Bad Request")
        );
        Ok(())
    })
}
