//! Answers about a replicated consumer that differ from those of a single server.

use std::time::Duration;

use natterjack_tests::{Outcome, api, cluster, eventually, run_within};
use serde_json::Value;

const LIMIT: Duration = Duration::from_secs(60);

#[test]
fn a_named_consumer_can_be_created_again_and_its_backlog_counts_once() -> Outcome {
    run_within(LIMIT, async {
        let servers = cluster(3, "").await?;
        let client = servers[0].client().await?;
        api(&client, "STREAM.CREATE.S", r#"{"name":"S","num_replicas":3}"#).await?;
        client.request("S", "job".into()).await?;
        let create = r#"{"stream_name":"S","action":"create",
            "config":{"name":"c","ack_policy":"explicit","num_replicas":3,"inactive_threshold":600000000000}}"#;
        for _ in 0..2 {
            assert_eq!(api(&client, "CONSUMER.CREATE.S.c", create).await?["name"], "c");
        }
        let mut backlog = 0;
        for server in &servers {
            backlog += eventually("the consumer's replica", LIMIT, || async {
                let page = server.page("/jsz?consumers=true").await?;
                let page: Value = serde_json::from_str(page.split_once("\r\n\r\n").ok_or("no body")?.1)?;
                Ok(
                    page["account_details"][0]["stream_detail"][0]["consumer_detail"][0]["num_pending"]
                        .as_u64(),
                )
            })
            .await?;
        }
        assert_eq!(backlog, 1);
        Ok(())
    })
}
