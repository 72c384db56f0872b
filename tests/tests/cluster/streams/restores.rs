//! Restores of backups in a cluster.

use std::time::Duration;

use futures_util::StreamExt as _;
use natterjack_tests::{Outcome, cluster, patient, restore, run_within, settled, snapshot};

#[test]
fn a_restore_republishes_only_new_messages() -> Outcome {
    run_within(Duration::from_secs(120), async {
        let servers = cluster(3, "").await?;
        let client = servers[0].client().await?;
        let config = r#"{"name":"S","subjects":["s"],"republish":{"src":"s","dest":"out"}}"#;
        patient::api(&client, "STREAM.CREATE.S", config).await?;
        patient::publish(&client, "s", &[], "old".into()).await?;
        let (asked, archive) = snapshot(&client).await?;
        patient::delete(&client, "S").await?;

        let mut republished = client.subscribe("out").await?;
        settled(&client).await?;
        let restored = restore(&client, &asked, &archive).await?;
        assert_eq!(restored["state"]["messages"], 1, "{restored}");
        patient::publish(&client, "s", &[], "new".into()).await?;
        assert_eq!(republished.next().await.ok_or("closed")?.payload, "new");
        Ok(())
    })
}
