//! Bursts that outrun the replicas of a stream, so that entries are read back from the journal while it is written.

use bytes::Bytes;
use natterjack_tests::{Outcome, cluster, patient, run_within};

use crate::faults::outages::{LIMIT, stream};

#[test]
#[ignore = "slow"]
fn a_burst_of_large_messages_fails_no_replica() -> Outcome {
    run_within(LIMIT, async {
        let servers = cluster(3, "").await?;
        let held = stream(&servers[0], 3).await?;
        // The leader cannot hold a publisher behind another server.
        let jetstream = servers[held[1]].jetstream().await?;
        for _ in 0..4 {
            let payloads = vec![Bytes::from(vec![7; 60_000]); 500];
            patient::store(&jetstream, "S", payloads).await?;
        }
        for server in &servers {
            let log = server.log()?;
            assert!(!log.contains("after a failure"), "{log}");
        }
        Ok(())
    })
}
