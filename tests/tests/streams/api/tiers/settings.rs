//! Settings that the server refuses, and what a tiered stream reserves.

use async_nats::Client;
use natterjack_tests::{Outcome, Server, cluster, eventually, is_original, run};
use serde_json::json;

use super::{Bucket, LIMIT, call, cold, create, login, refused, saved, tiered};

async fn check_settings(server: &Server, bucket: &Bucket) -> Outcome {
    let (a, b, none) = (login(server, "A").await?, login(server, "B").await?, json!({}));
    let with = |metadata| tiered("S", &json!({"metadata": metadata}));
    std::fs::write(bucket.path(), "a file in place of the folder")?;
    refused(
        &a,
        "STREAM.CREATE.S",
        &tiered("S", &none),
        10052,
        "can not be used",
    )
    .await?;
    std::fs::remove_file(bucket.path())?;
    refused(
        &b,
        "STREAM.CREATE.S",
        &tiered("S", &none),
        10052,
        "natterjack.tier: unknown tier",
    )
    .await?;
    refused(&b, "TIER.LIST", &cold(), 10052, "unknown tier").await?;
    let hot = with(json!({"natterjack.tier": "hot"}));
    refused(
        &a,
        "STREAM.CREATE.S",
        &hot,
        10052,
        "natterjack.tier: unknown tier",
    )
    .await?;
    refused(
        &a,
        "STREAM.RESTORE.S",
        &json!({"config": hot, "state": {}}),
        10052,
        "unknown tier",
    )
    .await?;
    refused(&a, "STREAM.TIER.S", &none, 10059, "").await?;
    call(&a, "STREAM.CREATE.S", &with(json!({}))).await?;
    refused(&a, "STREAM.TIER.S", &none, 10052, "has no tier").await?;
    refused(&a, "STREAM.UPDATE.S", &hot, 10052, "unknown tier").await?;
    call(&a, "STREAM.UPDATE.S", &tiered("S", &none)).await?;
    let updated = call(&a, "STREAM.UPDATE.S", &with(json!({}))).await?;
    assert_eq!(updated["config"]["metadata"]["natterjack.tier"], "cold");
    let status = call(&a, "STREAM.TIER.S", &none).await?;
    assert_eq!(status["type"], "io.nats.jetstream.api.v1.stream_tier_response");
    refused(
        &a,
        "TIER.RESTORE",
        &json!({"tier": "cold", "steam": "S"}),
        10025,
        "steam",
    )
    .await?;

    saved(&a, "S", 0).await?;
    eventually("the imported list", LIMIT, || async {
        let response = b.request("of.A.TIER.LIST", cold().to_string().into()).await?;
        let listed: serde_json::Value = serde_json::from_slice(&response.payload)?;
        Ok((listed["streams"][0]["account"] == "A").then_some(()))
    })
    .await?;

    check_reservations(&a).await
}

/// Each server has 100 MB.
async fn check_reservations(a: &Client) -> Outcome {
    let large = json!({"max_bytes": 1_u64 << 40});
    assert!(create(a, "LARGE", &large).await.is_err());
    let mut own = large.clone();
    own["metadata"] = json!({"natterjack.tier": "cold", "natterjack.local_bytes": "1MB"});
    for _repeated in 0..2 {
        create(a, "LARGE", &own).await?;
    }
    create(a, "BY_POLICY", &json!({"max_bytes": 1_u64 << 40, "metadata": {}})).await?;
    create(a, "SMALL", &json!({"max_bytes": 1 << 20})).await?;
    assert_eq!(call(a, "INFO", &json!({})).await?["reserved_storage"], 4 << 20);
    let other = tiered("BY_POLICY", &json!({"max_bytes": 1_u64 << 41, "metadata": {}}));
    call(a, "STREAM.UPDATE.BY_POLICY", &other).await.map(drop)
}

fn config(bucket: &Bucket) -> String {
    let policy = "stream_policies: [{ stream: BY_POLICY, tier: cold, local_bytes: 2MB }]";
    let import = r#"B { imports: [{ service: { account: A, subject: "$JS.API.>" }, to: "of.A.>" }], users"#;
    let config = bucket.config("accounts: [A]").replace("B { users", import);
    config.replace("A { users", r#"A { exports: [{ service: "$JS.API.>" }], users"#) + "\n" + policy
}

#[test]
fn a_server_checks_tier_settings() -> Outcome {
    run(async {
        if is_original().await? {
            return Ok(());
        }
        let bucket = Bucket::new()?;
        check_settings(&Server::with_config(&config(&bucket)).await?, &bucket).await
    })
}

#[test]
fn a_cluster_checks_tier_settings() -> Outcome {
    run(async {
        if is_original().await? {
            return Ok(());
        }
        let bucket = Bucket::new()?;
        check_settings(&cluster(2, &config(&bucket)).await?[0], &bucket).await
    })
}
