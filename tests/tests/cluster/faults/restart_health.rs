//! `/healthz` of a restarted server, which a rolling restart waits for.

use std::time::Duration;

use natterjack_tests::{Outcome, cluster, eventually, led, patient, run_within};

const LIMIT: Duration = Duration::from_secs(120);
const SOON: Duration = Duration::from_secs(60);

#[test]
fn a_restarted_replica_is_healthy_only_with_the_messages_that_it_missed() -> Outcome {
    run_within(LIMIT, async {
        let mut servers = cluster(3, "jetstream {}").await?;
        led(&servers[0]).await?;
        let client = servers[0].client().await?;
        patient::api(&client, "STREAM.CREATE.S", r#"{"name":"S","num_replicas":3}"#).await?;
        servers[2].terminate().await?;
        let payloads = vec![vec![0; 200_000].into(); 60];
        patient::store(&servers[0].jetstream().await?, "S", payloads).await?;
        servers[2].restart().await?;
        eventually("a healthy server", SOON, || async {
            let page = servers[2].page("/healthz").await?;
            Ok(page.contains("\"ok\"").then_some(()))
        })
        .await?;
        let page = servers[2].page("/jsz").await?;
        assert!(page.contains("\"messages\": 60"), "{page}");
        Ok(())
    })
}
