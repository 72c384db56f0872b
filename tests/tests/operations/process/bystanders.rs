//! Large requests and clients that never read: everybody else is served meanwhile. `benches/` says how quickly.

use std::time::Duration;

use async_nats::Client;
use natterjack_tests::{Outcome, RawConnection, Server, api, run_within, still_served};
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(120);

async fn ask(client: &Client, subject: &str, request: Value) -> Outcome<Value> {
    let answer = api(client, subject, &request.to_string()).await?;
    assert!(answer["error"].is_null(), "{subject}: {}", answer["error"]);
    Ok(answer)
}

#[test]
#[ignore = "slow"]
fn long_lists_of_subjects_and_filters_are_taken_while_clients_connect() -> Outcome {
    run_within(LIMIT, async {
        let server = Server::start().await?;
        let client = server.client().await?;
        let subjects = |first: u32| {
            (first..first + 30_000)
                .map(|n| format!("s.{n}.*"))
                .collect::<Value>()
        };
        let filters = json!({"durable_name": "C", "ack_policy": "explicit", "filter_subjects": subjects(5)});
        for (subject, request) in [
            ("STREAM.CREATE.S", json!({"name": "S", "subjects": subjects(0)})),
            ("STREAM.UPDATE.S", json!({"name": "S", "subjects": subjects(5)})),
            (
                "STREAM.CREATE.T",
                json!({"name": "T", "subjects": subjects(40_000)}),
            ),
            (
                "CONSUMER.CREATE.S.C",
                json!({"stream_name": "S", "config": filters}),
            ),
        ] {
            let newcomer = async { still_served(&server.client().await?).await };
            tokio::try_join!(ask(&client, subject, request), newcomer)?;
        }
        Ok(())
    })
}

#[test]
fn a_filter_that_begins_with_a_wildcard_finds_its_subjects_among_many() -> Outcome {
    run_within(LIMIT, async {
        let server = Server::start().await?;
        let client = server.client().await?;
        ask(
            &client,
            "STREAM.CREATE.S",
            json!({"name": "S", "subjects": ["k.>"]}),
        )
        .await?;
        for n in 0..50_000 {
            client.publish(format!("k.{n}.plain"), "".into()).await?;
        }
        client.request("k.7.rare", "".into()).await?;
        let info = ask(&client, "STREAM.INFO.S", json!({"subjects_filter": "*.*.rare"})).await?;
        assert_eq!(info["state"]["subjects"], json!({"k.7.rare": 1}));
        let next = ask(
            &client,
            "STREAM.MSG.GET.S",
            json!({"seq": 1, "next_by_subj": "*.49999.*"}),
        )
        .await?;
        assert_eq!(next["message"]["seq"], 50_000);
        Ok(())
    })
}

#[test]
fn subscribers_that_never_read_hold_up_no_other_client() -> Outcome {
    run_within(LIMIT, async {
        let server = Server::start().await?;
        let mut deaf = Vec::new();
        for _ in 0..40 {
            let mut connection = RawConnection::connect(server.address(), r#"{"verbose":false}"#).await?;
            connection.send(b"SUB loud 1\r\nPING\r\n").await?;
            assert_eq!(connection.line().await?, "PONG");
            deaf.push(connection);
        }
        let (client, bystander) = (server.client().await?, server.client().await?);
        // More than the sockets of the system take.
        for _ in 0..16 {
            client.publish("loud", vec![0; 512 * 1024].into()).await?;
            still_served(&bystander).await?;
        }
        Ok(())
    })
}
