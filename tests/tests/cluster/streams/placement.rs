//! Streams of a cluster: made through any server, placed on one or three, served by whoever leads, and gone everywhere.

use std::time::Duration;

use async_nats::jetstream::stream::Config;
use natterjack_tests::patient::{api, delete, fill, retry};
use natterjack_tests::{Authority, Outcome, Server, cluster, cluster_with, eventually, led, run_within};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// Three servers start, elect and serve, on a busy machine.
const LIMIT: Duration = Duration::from_secs(120);
/// Servers of a cluster agree within this time.
const SOON: Duration = Duration::from_secs(40);

async fn ask(server: &Server, subject: &str, request: &str) -> Outcome<Value> {
    api(&server.client().await?, subject, request).await
}

async fn create(server: &Server, name: &str, replicas: usize) -> Outcome {
    let config = Config {
        name: name.to_owned(),
        num_replicas: replicas,
        ..Config::default()
    };
    let jetstream = server.jetstream().await?;
    retry(name, || jetstream.create_stream(config.clone()))
        .await
        .map(drop)
}

fn named(value: &Value, pointer: &str) -> String {
    value
        .pointer(pointer)
        .and_then(Value::as_str)
        .unwrap_or_default()
        .to_owned()
}

#[test]
fn streams_are_made_served_and_removed_through_any_server() -> Outcome {
    run_within(LIMIT, async {
        let servers = cluster(3, "").await?;
        for (name, replicas) in [("ONE", 1), ("THREE", 3)] {
            create(&servers[0], name, replicas).await?;
            // The creator may publish at once, so this message is not repeated.
            natterjack_tests::fill(&servers[0].jetstream().await?, name, 0..=0).await?;
            for (round, server) in (0..).zip(&servers) {
                let first = round * 10 + 1;
                fill(&server.jetstream().await?, name, first..=first + 9).await?;
                let info = ask(server, &format!("STREAM.INFO.{name}"), "").await?;
                assert_eq!(info["state"]["messages"], first + 10, "{info}");
                assert_eq!(info["cluster"]["name"], "C1", "{info}");
                let others = info["cluster"]["replicas"].as_array().map_or(0, Vec::len);
                assert_eq!(others, replicas - 1, "{info}");
            }
        }
        let info = ask(&servers[1], "STREAM.INFO.ONE", "").await?;
        assert_eq!(info.get("alternates"), None, "{info}");
        let mirror = r#"{"name":"COPY","mirror":{"name":"ONE"}}"#;
        let made = ask(&servers[1], "STREAM.CREATE.COPY", mirror).await?;
        assert_eq!(made["did_create"], true, "{made}");
        let again = ask(&servers[1], "STREAM.CREATE.COPY", mirror).await?;
        assert_eq!(again["config"]["name"], "COPY", "{again}");
        assert_eq!(again.get("did_create"), None, "{again}");
        // The server of ONE may apply the list later than those that have answered.
        let info = eventually("the alternates", SOON, || async {
            let info = ask(&servers[1], "STREAM.INFO.ONE", "").await?;
            Ok(info.get("alternates").is_some().then_some(info))
        })
        .await?;
        let alike = serde_json::json!([{"name": "COPY", "cluster": "C1"}, {"name": "ONE", "cluster": "C1"}]);
        assert_eq!(info["alternates"], alike);
        delete(&servers[1].client().await?, "COPY").await?;
        let names = ask(&servers[1], "STREAM.NAMES", "").await?;
        assert_eq!(names["streams"], serde_json::json!(["ONE", "THREE"]));
        for name in ["ONE", "THREE"] {
            delete(&servers[2].client().await?, name).await?;
            let info = ask(&servers[0], &format!("STREAM.INFO.{name}"), "").await?;
            assert_eq!(info["error"]["err_code"], 10059, "{info}");
        }
        Ok(())
    })
}

#[test]
fn impossible_placements_are_refused_as_by_nats_server() -> Outcome {
    run_within(LIMIT, async {
        let servers = cluster(3, "server_tags: [\"disk:ssd\"]").await?;
        let refused =
            |more: &str| format!("{{\"name\":\"S\",\"storage\":\"file\",\"retention\":\"limits\",{more}}}");
        for (more, text) in [
            ("\"num_replicas\":5", ""),
            ("\"placement\":{\"cluster\":\"C2\"}", ""),
            ("\"placement\":{\"tags\":[\"gpu\"]}", ", tags not matched ['gpu']"),
            (
                "\"placement\":{\"tags\":[\"!disk:ssd\"]}",
                ", tags excluded ['disk:ssd']",
            ),
        ] {
            let answer = ask(&servers[0], "STREAM.CREATE.S", &refused(more)).await?;
            assert_eq!(answer["error"]["err_code"], 10005, "{answer}");
            let expected = format!("no suitable peers for placement{text}");
            assert_eq!(named(&answer, "/error/description"), expected);
        }
        ask(&servers[0], "STREAM.CREATE.S", r#"{"name":"S"}"#).await?;
        let two = r#"{"stream_name":"S","config":{"durable_name":"c","num_replicas":2}}"#;
        let answer = ask(&servers[0], "CONSUMER.CREATE.S.c", two).await?;
        assert_eq!(answer["error"]["err_code"], 10126, "{answer}");
        Ok(())
    })
}

#[test]
fn a_cluster_that_starts_again_has_its_streams() -> Outcome {
    run_within(LIMIT, async {
        let mut servers = cluster(3, "").await?;
        let jetstream = servers[0].jetstream().await?;
        for (name, replicas) in [("ONE", 1), ("THREE", 3)] {
            create(&servers[0], name, replicas).await?;
            fill(&jetstream, name, 1..=20).await?;
        }
        for server in &mut servers {
            server.kill().await?;
        }
        for server in &mut servers {
            server.restart().await?;
        }
        led(&servers[0]).await?;
        for name in ["ONE", "THREE"] {
            let client = servers[1].client().await?;
            let subject = format!("STREAM.INFO.{name}");
            eventually("the stream", SOON, || async {
                let info = tokio::time::timeout(Duration::from_millis(500), api(&client, &subject, "")).await;
                Ok(info
                    .ok()
                    .and_then(Result::ok)
                    .filter(|info| info["state"]["messages"] == 20))
            })
            .await?;
        }
        Ok(())
    })
}

#[test]
fn a_stream_is_led_by_the_preferred_server() -> Outcome {
    run_within(LIMIT, async {
        let servers = cluster(3, "").await?;
        let jetstream = servers[0].jetstream().await?;
        create(&servers[0], "S", 3).await?;
        fill(&jetstream, "S", 1..=5).await?;
        let client = servers[0].client().await?;
        let prefer = |name: &str| format!("{{\"placement\":{{\"preferred\":\"{name}\"}}}}");
        // Refused until that server has all messages, and if an election has made it the leader meanwhile.
        let next = eventually("the step-down", SOON, || async {
            let info = api(&client, "STREAM.INFO.S", "").await?;
            let next = named(&info, "/cluster/replicas/0/name");
            let answer = api(&client, "STREAM.LEADER.STEPDOWN.S", &prefer(&next)).await?;
            Ok((answer["success"] == true).then_some(next))
        })
        .await?;
        let wanted = prefer(&next);
        eventually("the next leader", SOON, || async {
            let info =
                tokio::time::timeout(Duration::from_millis(500), api(&client, "STREAM.INFO.S", "")).await;
            let info = info.ok().and_then(Result::ok);
            let is_led = info.is_some_and(|info| named(&info, "/cluster/leader") == next);
            if !is_led {
                // Another server may have been quicker where this one is busy: it is asked for again.
                let call = api(&client, "STREAM.LEADER.STEPDOWN.S", &wanted);
                let _answer = tokio::time::timeout(Duration::from_millis(500), call).await;
            }
            Ok(is_led.then_some(()))
        })
        .await?;
        fill(&jetstream, "S", 6..=10).await
    })
}

#[test]
fn streams_are_kept_together_over_tls() -> Outcome {
    run_within(LIMIT, async {
        let folder = tempfile::tempdir()?;
        Authority::new("ca")?.equip(folder.path())?;
        let path = folder.path().display();
        let tls = format!(
            "tls {{ cert_file: \"{path}/server.pem\", key_file: \"{path}/server.key\", ca_file: \"{path}/ca.pem\" }}"
        );
        let servers = cluster_with(3, "", &tls).await?;
        create(&servers[0], "S", 3).await?;
        fill(&servers[0].jetstream().await?, "S", 1..=50).await?;
        // The entrance of 6d73180 is closed while no such server runs.
        let log = servers[0].log()?;
        let (_, rest) = log
            .split_once("Listening for route connections on ")
            .ok_or("no port")?;
        let mut plain = TcpStream::connect(rest.lines().next().ok_or("no port")?).await?;
        plain
            .write_all(b"NATTERJACK\r\nPRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
            .await?;
        let mut said = Vec::new();
        let _closed = plain.read_to_end(&mut said).await;
        assert_eq!(said, b"");
        Ok(())
    })
}

#[test]
fn a_stream_leaves_its_only_server_with_all_it_holds() -> Outcome {
    run_within(LIMIT, async {
        let servers = cluster(3, "").await?;
        let client = servers[0].client().await?;
        let jetstream = servers[0].jetstream().await?;
        create(&servers[0], "S", 1).await?;
        fill(&jetstream, "S", 1..=50).await?;
        let info = api(&client, "STREAM.INFO.S", "").await?;
        let before = named(&info, "/cluster/leader");
        let gone = format!("{{\"peer\":\"{before}\"}}");
        let answer = api(&client, "STREAM.PEER.REMOVE.S", &gone).await?;
        assert_eq!(answer["success"], true, "{answer}");
        eventually("another server has it", SOON, || async {
            let info =
                tokio::time::timeout(Duration::from_millis(500), api(&client, "STREAM.INFO.S", "")).await;
            let info = info.ok().and_then(Result::ok).unwrap_or_default();
            let is_there = info["state"]["messages"] == 50 && named(&info, "/cluster/leader") != before;
            Ok(is_there.then_some(()))
        })
        .await?;
        fill(&jetstream, "S", 51..=60).await
    })
}
