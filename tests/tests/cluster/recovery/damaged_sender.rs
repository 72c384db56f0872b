//! Snapshots and backups of a stream whose leader has a corrupt message.

use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use futures_util::StreamExt as _;
use natterjack_tests::{Outcome, Server, cluster, eventually, healthy, patient, run_within, snapshot};
use serde_json::json;

use super::repairs::{follower, has, jetstream_folder, says, segments};

const LIMIT: Duration = Duration::from_secs(120);
/// Payload of the message that gets corrupted.
const MARKER: &str = "this message will be corrupted";
/// Number of messages after [`fill`].
const MESSAGES: u64 = 2;

/// Creates or updates the stream, which keeps one message per subject.
async fn configure(server: &Server, verb: &str, replicas: usize) -> Outcome {
    let config =
        json!({"name": "S", "subjects": ["s.*"], "num_replicas": replicas, "max_msgs_per_subject": 1});
    let (client, subject) = (server.client().await?, format!("STREAM.{verb}.S"));
    let response = patient::api(&client, &subject, &config.to_string()).await?;
    assert_eq!(response.get("error"), None);
    Ok(())
}

/// Starts three servers with the stream, and returns its leader first.
async fn start(replicas: usize) -> Outcome<Vec<Server>> {
    let mut servers = cluster(3, "").await?;
    configure(&servers[0], "CREATE", replicas).await?;
    let leader = (follower(&servers, "S").await? + 2) % 3;
    servers.swap(0, leader);
    Ok(servers)
}

/// Stores the marker, and then enough to purge it from the log.
async fn fill(server: &Server) -> Outcome {
    store_marker(server).await?;
    store_filler(server).await
}

async fn store_marker(server: &Server) -> Outcome {
    patient::store(&server.jetstream().await?, "s.marker", vec![MARKER.into()]).await?;
    Ok(())
}

async fn store_filler(server: &Server) -> Outcome {
    let jetstream = server.jetstream().await?;
    for _ in 0..300 {
        patient::store(&jetstream, "s.filler", vec![vec![7; 512 * 1024].into()]).await?;
    }
    Ok(())
}

/// Overwrites a byte of the marker in place, so that a running server notices only when it reads the message.
async fn corrupt(server: &Server) -> Outcome {
    eventually("the marker in a segment", LIMIT, || async {
        let mut corrupted = None;
        for path in segments(&jetstream_folder(server).join("streams"))? {
            // The server may have just removed the file.
            let Ok(file) = std::fs::File::options().read(true).write(true).open(path) else {
                continue;
            };
            let mut start = vec![0; 64 * 1024];
            let len = file.read_at(&mut start, 0)?;
            let mut windows = start[..len].windows(MARKER.len());
            if let Some(at) = windows.position(|bytes| bytes == MARKER.as_bytes()) {
                file.write_all_at(b"#", at as u64)?;
                corrupted = Some(());
            }
        }
        Ok(corrupted)
    })
    .await
}

/// Waits until the first server is repaired, and all have `messages`.
async fn converge(servers: &[Server], messages: u64) -> Outcome {
    has(&servers[1], messages).await?;
    says(&servers[0], "JetStream finished repair").await?;
    for server in servers {
        has(server, messages).await?;
        healthy(server).await?;
    }
    Ok(())
}

#[test]
#[ignore = "slow"]
fn a_replaced_disk_gets_the_message_from_the_intact_replica() -> Outcome {
    run_within(LIMIT, async {
        let mut servers = start(3).await?;
        fill(&servers[0]).await?;
        servers[1].kill().await?;
        std::fs::remove_dir_all(jetstream_folder(&servers[1]))?;
        corrupt(&servers[0]).await?;
        servers[1].restart().await?;
        converge(&servers, MESSAGES).await
    })
}

#[test]
#[ignore = "slow"]
fn catch_up_waits_for_the_offline_intact_replica() -> Outcome {
    run_within(LIMIT, async {
        let mut servers = start(3).await?;
        healthy(&servers[1]).await?;
        has(&servers[1], 0).await?;
        servers[1].interrupt().await?;
        fill(&servers[0]).await?;
        servers[2].interrupt().await?;
        servers[0].interrupt().await?;
        corrupt(&servers[0]).await?;
        servers[0].restart().await?;
        servers[1].restart().await?;
        says(&servers[1], "another replica may still have them").await?;
        servers[2].restart().await?;
        converge(&servers, MESSAGES).await
    })
}

#[test]
#[ignore = "slow"]
fn a_lagging_replica_supplies_the_message() -> Outcome {
    run_within(LIMIT, async {
        let mut servers = start(3).await?;
        store_marker(&servers[0]).await?;
        has(&servers[1], 1).await?;
        healthy(&servers[1]).await?;
        servers[1].interrupt().await?;
        store_filler(&servers[0]).await?;
        servers[2].kill().await?;
        std::fs::remove_dir_all(jetstream_folder(&servers[2]))?;
        servers[0].interrupt().await?;
        corrupt(&servers[0]).await?;
        servers[0].restart().await?;
        servers[1].restart().await?;
        says(&servers[0], "JetStream finished repair").await?;
        servers[2].restart().await?;
        converge(&servers, MESSAGES).await
    })
}

#[test]
#[ignore = "slow"]
fn the_only_replica_is_copied_and_its_loss_is_reported() -> Outcome {
    run_within(LIMIT, async {
        let servers = start(1).await?;
        let client = servers[0].client().await?;
        let mut advisories = client.subscribe("$JS.EVENT.ADVISORY.STREAM.DATA_LOST.S").await?;
        fill(&servers[0]).await?;
        corrupt(&servers[0]).await?;
        configure(&servers[0], "UPDATE", 3).await?;
        converge(&servers, MESSAGES - 1).await?;
        advisories.next().await.ok_or("no advisory")?;
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn a_backup_fails_until_the_replica_is_repaired() -> Outcome {
    run_within(LIMIT, async {
        let servers = start(3).await?;
        let client = servers[1].client().await?;
        fill(&servers[0]).await?;
        corrupt(&servers[0]).await?;
        let error = snapshot(&client).await.err().map(|error| error.to_string());
        assert_eq!(error.as_deref(), Some("it ended with 500"));
        converge(&servers, MESSAGES).await?;
        let (stream, _) = snapshot(&client).await?;
        assert_eq!(stream["state"]["messages"], MESSAGES);
        Ok(())
    })
}
