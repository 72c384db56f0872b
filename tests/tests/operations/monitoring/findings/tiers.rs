//! Findings about streams with a tier, and their metrics.

use std::path::Path;

use async_nats::Client;
use natterjack_findings::rules;
use natterjack_tests::{Outcome, Server, eventually, patient};
use serde_json::{Value, json};

use super::{LIMIT, add_stream, doctor, page, read, repeat, request, run, see, see_nothing, start_with};

async fn start(bucket: &Path) -> Outcome<Server> {
    let tier = format!(r#"url: "file://{}", upload_interval: "100ms""#, bucket.display());
    start_with(
        "jetstream: enabled",
        &format!("jetstream {{ tiers {{ cold {{ {tier} }} }} }}"),
    )
    .await
}

/// Waits until the tier status of the stream S has `value` in `field`.
async fn wait_for(client: &Client, field: &str, value: u64) -> Outcome<Value> {
    eventually(&format!("{field} of {value}"), LIMIT, || async {
        let status = patient::api(client, "STREAM.TIER.S", "").await?;
        Ok((status[field] == value).then_some(status))
    })
    .await
}

#[test]
#[ignore = "slow"]
fn a_bucket_is_away_and_then_taken_over() -> Outcome {
    run(async {
        let dir = tempfile::tempdir()?;
        let (bucket, away) = (dir.path().join("bucket"), dir.path().join("away"));
        let server = start(&bucket).await?;
        let client = server.client().await?;
        add_stream(&client, "S", json!({"metadata": {"natterjack.tier": "cold"}})).await?;
        repeat(&server, "PUB S 1\r\nx\r\n", 3).await?;
        wait_for(&client, "saved_seq", 3).await?;
        see_nothing(&server).await?;
        let (_, metrics) = page(&server, "/metrics?names=own").await?;
        let saved = r#"natterjack_tier_saved_sequence{account="A",stream="S",tier="cold"} 3"#;
        let puts = r#"natterjack_tier_requests_total{tier="cold",method="put"} "#;
        let has_puts = |line: &str| line.strip_prefix(puts).is_some_and(|count| count != "0");
        assert!(
            metrics.contains(saved) && metrics.lines().any(has_puts),
            "{metrics}"
        );

        std::fs::rename(&bucket, &away)?;
        repeat(&server, "PUB S 1\r\nx\r\n", 1).await?;
        see(&server, rules::TIER_FAILING, "S").await?;
        see(&server, rules::TIER_UNSAVED, "S").await?;
        let row = read(&server, "/ui/api/stream?account=A&name=S").await?;
        assert_eq!(row["stream"]["state"], "tier_failing");
        std::fs::rename(&away, &bucket)?;
        see_nothing(&server).await?;

        let successor = start(&bucket).await?;
        request(
            &successor.client().await?,
            "TIER.RESTORE",
            &json!({"tier": "cold"}),
        )
        .await?;
        repeat(&server, "PUB S 1\r\nx\r\n", 1).await?;
        see(&server, rules::TIER_FENCED, "S").await
    })
}

#[test]
fn offloaded_messages_are_lost() -> Outcome {
    run(async {
        let bucket = tempfile::tempdir()?;
        let server = start(bucket.path()).await?;
        let client = server.client().await?;
        let metadata = json!({"natterjack.tier": "cold", "natterjack.local_age": "1ms"});
        add_stream(&client, "S", json!({"metadata": metadata})).await?;
        repeat(&server, "PUB S 1\r\nx\r\n", 3).await?;
        let status = wait_for(&client, "first_local_seq", 4).await?;
        let folder = bucket
            .path()
            .join("A/S")
            .join(status["id"].as_str().ok_or("no id")?);
        for entry in std::fs::read_dir(folder)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "piece") {
                std::fs::remove_file(path)?;
            }
        }
        // Only a read from the bucket notices it, and the local copy outlasts `first_local_seq` for a moment.
        let get = "PUB $JS.API.STREAM.MSG.GET.S nobody 9\r\n{\"seq\":1}\r\n";
        eventually("the loss of 3 messages", LIMIT, || async {
            repeat(&server, get, 1).await?;
            let status = patient::api(&client, "STREAM.TIER.S", "").await?;
            Ok((status["lost"] == 3).then_some(()))
        })
        .await?;
        see(&server, rules::TIER_FAILING, "S").await?;
        assert!(
            doctor(&server, "app")
                .await?
                .stdout
                .contains("has lost 3 messages")
        );
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn a_tier_waits_for_its_restore_and_then_for_the_takeover() -> Outcome {
    run(async {
        let bucket = tempfile::tempdir()?;
        let old = start(bucket.path()).await?;
        let client = old.client().await?;
        let metadata = json!({"natterjack.tier": "cold", "natterjack.local_age": "1ms"});
        add_stream(&client, "S", json!({"metadata": metadata})).await?;
        repeat(&old, "PUB S 1\r\nx\r\n", 3).await?;
        wait_for(&client, "saved_seq", 3).await?;
        drop(old);
        let server = start(bucket.path()).await?;
        let client = server.client().await?;
        add_stream(&client, "S", json!({})).await?;
        for user in ["app", "sys"] {
            let found = doctor(&server, user).await?;
            assert!(
                !found.status.success() && found.stdout.contains("1 stream to restore"),
                "{}",
                found.stdout
            );
        }
        request(&client, "TIER.RESTORE", &json!({"tier": "cold"})).await?;
        see(&server, rules::TIER_INHERITED, "S").await?;
        request(
            &client,
            "TIER.RESTORE",
            &json!({"tier": "cold", "take_over": true}),
        )
        .await?;
        see_nothing(&server).await
    })
}

#[test]
fn one_account_waits_for_its_restore_beside_another() -> Outcome {
    run(async {
        let bucket = tempfile::tempdir()?;
        let old = start(bucket.path()).await?;
        let client = old.client().await?;
        add_stream(&client, "S", json!({"metadata": {"natterjack.tier": "cold"}})).await?;
        repeat(&old, "PUB S 1\r\nx\r\n", 3).await?;
        wait_for(&client, "saved_seq", 3).await?;
        drop(old);
        let server = Server::with_config(&format!(
            r#"system_account: SYS, no_auth_user: b, jetstream {{ tiers {{ cold {{ url: "file://{}" }} }} }}
            accounts {{ SYS {{ users: [{{user: sys, password: x}}] }}, A {{ jetstream: enabled }},
                B {{ users: [{{user: b, password: x}}], jetstream: enabled }} }}"#,
            bucket.path().display()
        ))
        .await?;
        add_stream(&server.client().await?, "S", json!({})).await?;
        patient::fill(&server.jetstream().await?, "S", 1..=1).await?;
        let found = doctor(&server, "sys").await?.stdout;
        assert!(
            found.contains("1 stream to restore, and no stream of the account A"),
            "{found}"
        );
        Ok(())
    })
}

#[test]
fn a_policy_does_not_save_a_memory_stream() -> Outcome {
    run(async {
        let bucket = tempfile::tempdir()?;
        let tiers = format!(
            "tiers {{ cold {{ url: \"file://{}\" }} }}",
            bucket.path().display()
        );
        let config = format!("jetstream {{ {tiers}, stream_policies: [{{ tier: cold }}] }}");
        let server = start_with("jetstream: enabled", &config).await?;
        let client = server.client().await?;
        add_stream(&client, "S", json!({"storage": "memory"})).await?;
        see(&server, rules::TIER_SKIPPED, "S").await?;
        let config = json!({"name": "S", "storage": "memory", "metadata": {"natterjack.tier": "none"}});
        request(&client, "STREAM.UPDATE.S", &config).await?;
        see_nothing(&server).await
    })
}
