//! Requests of one account that must not end a server, close a route or reach another account.

use std::time::Duration;

use futures_util::StreamExt as _;
use natterjack_tests::{Outcome, RawConnection, api, cluster, eventually, run_within, within};
use serde_json::json;

const LIMIT: Duration = Duration::from_secs(90);
const SOON: Duration = Duration::from_secs(20);

#[test]
fn a_purge_that_keeps_the_largest_number_purges_nothing() -> Outcome {
    run_within(LIMIT, async {
        let servers = cluster(3, "").await?;
        let client = servers[0].client().await?;
        api(&client, "STREAM.CREATE.S", r#"{"name":"S","num_replicas":3}"#).await?;
        client.request("S", "x".into()).await?;
        let answer = api(&client, "STREAM.PURGE.S", &json!({"keep": u64::MAX}).to_string()).await?;
        assert_eq!(answer["purged"], 0, "{answer}");
        Ok(())
    })
}

#[test]
fn odd_subjects_and_long_lines_leave_the_routes_open() -> Outcome {
    run_within(LIMIT, async {
        let servers = cluster(2, "max_control_line: 100000").await?;
        let client = servers[1].client().await?;
        let source = json!({"name": "X", "external": {"api": "x 0\r\n\r\nRMSG B b 0\r\n\r\nRMSG A y"}});
        for config in [
            json!({"name": "S", "sources": [source]}),
            json!({"name": "S", "subjects": ["x".repeat(70_000)]}),
        ] {
            let answer = api(&client, "STREAM.CREATE.S", &config.to_string()).await?;
            assert_eq!(answer["error"]["err_code"], 10052, "{answer}");
        }

        let mut raw = RawConnection::connect(servers[0].address(), r#"{"verbose":false}"#).await?;
        let long = "x".repeat(70_000);
        raw.send(format!("SUB {long} 1\r\nSUB q \x0c 2\r\nSUB ready 3\r\nPING\r\n").as_bytes())
            .await?;
        assert_eq!(raw.line().await?, "PONG");
        let mut all = client.subscribe("*").await?;
        for (server, subject) in [(&servers[0], r#""*""#), (&servers[1], r#""ready""#)] {
            eventually("the other server's interest", SOON, || async {
                Ok(server
                    .page("/routez?subs=1")
                    .await?
                    .contains(subject)
                    .then_some(()))
            })
            .await?;
        }
        raw.send(format!("PUB {long} 0\r\n\r\nPUB \x0c 0\r\n\r\nPUB last 0\r\n\r\n").as_bytes())
            .await?;
        for expected in ["\x0c", "last"] {
            let message = within(expected, SOON, async { Ok(all.next().await) }).await?;
            assert_eq!(message.ok_or("no message")?.subject.as_str(), expected);
        }
        assert!(servers[0].log()?.contains("Dropped a protocol operation"));
        for server in &servers {
            assert!(!server.log()?.contains("Parse Error"));
        }
        Ok(())
    })
}
