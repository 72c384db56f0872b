//! A cluster in which one server's disk hangs: its memory stays bounded, and its routes go on.

use std::time::Duration;

use futures_util::StreamExt as _;
use natterjack_tests::patient::{api, fill};
use natterjack_tests::{Flood, Outcome, Server, StallingDisk, cluster_of, eventually, run_within};
use serde_json::{Value, json};
use tokio::time::timeout;

const LIMIT: Duration = Duration::from_secs(180);
/// Longest time of a step on a busy machine.
const SOON: Duration = Duration::from_secs(40);
/// Time after which a message to the witness is repeated.
const AGAIN: Duration = Duration::from_millis(200);
/// Attempts for a flood without an election, which a busy machine may cause at any moment.
const ATTEMPTS: usize = 3;

/// Three servers with the stream `S`, which has one message.
struct Rig {
    servers: Vec<Server>,
    disks: [StallingDisk; 3],
    /// Index of the stream's leader.
    leader: usize,
}

impl Rig {
    async fn start(config: &Value) -> Outcome<Self> {
        let disks = [StallingDisk::new()?, StallingDisk::new()?, StallingDisk::new()?];
        let servers = cluster_of(disks.iter().map(StallingDisk::options).collect(), "", "").await?;
        let client = servers[0].client().await?;
        api(&client, "STREAM.CREATE.S", &config.to_string()).await?;
        fill(&servers[0].jetstream().await?, "S", 1..=1).await?;
        let info = api(&client, "STREAM.INFO.S", "").await?;
        let leader = (0..3).find(|n| info["cluster"]["leader"] == format!("n{}", n + 1));
        let leader = leader.ok_or("no leader")?;
        Ok(Self {
            servers,
            disks,
            leader,
        })
    }

    fn elections(&self) -> Outcome<usize> {
        let count = |server: &Server| Ok(server.log()?.matches("new stream leader").count());
        self.servers.iter().map(count).sum()
    }

    /// Floods the leader while its disk hangs, and waits for all messages afterwards.
    async fn flood_leader(&self) -> Outcome {
        let (server, disk) = (&self.servers[self.leader], &self.disks[self.leader]);
        // Large messages reach the bound long before the leader gives its disk up.
        let size = 512 * 1024;
        let publish = format!("PUB S {size}\r\n{}\r\n", " ".repeat(size));
        disk.stall()?;
        let flood = Flood::until_held(server, publish).await;
        disk.resume()?;
        let last = 1 + flood?.finish().await?;
        let client = server.client().await?;
        eventually("all messages", SOON, || async {
            let info = api(&client, "STREAM.INFO.S", "").await?;
            Ok((info["state"]["last_seq"] == last).then_some(()))
        })
        .await
    }
}

#[test]
fn a_leader_does_not_outrun_its_own_disk() -> Outcome {
    run_within(LIMIT, async {
        for _ in 0..ATTEMPTS {
            // The stream keeps one message, so only the leader's log grows.
            let rig = Rig::start(&json!({"name": "S", "num_replicas": 3, "max_msgs": 1})).await?;
            let before = rig.elections()?;
            let outcome = rig.flood_leader().await;
            if outcome.is_ok() || rig.elections()? == before {
                return outcome;
            }
        }
        Err("each attempt met an election".into())
    })
}

#[test]
#[ignore = "slow"]
fn a_leader_whose_disk_hangs_hands_over() -> Outcome {
    run_within(LIMIT, async {
        let rig = Rig::start(&json!({"name": "S", "num_replicas": 3})).await?;
        let (hung, name) = (&rig.servers[rig.leader], format!("n{}", rig.leader + 1));
        let client = rig.servers[(rig.leader + 1) % 3].client().await?;
        rig.disks[rig.leader].stall()?;
        fill(&hung.jetstream().await?, "S", 2..=2).await?;
        eventually("another leader", SOON, || async {
            let info = api(&client, "STREAM.INFO.S", "").await?;
            let leader = info["cluster"]["leader"].as_str();
            let has_said = hung.log()?.contains("JetStream storage hangs");
            Ok((has_said && leader.is_some_and(|leader| leader != name)).then_some(()))
        })
        .await?;
        let health = hung.page("/healthz").await?;
        assert!(
            health.contains("503") && health.contains("JetStream storage hangs"),
            "{health}"
        );
        fill(&hung.jetstream().await?, "S", 3..=4).await?;
        rig.disks[rig.leader].resume()?;
        eventually("three whole replicas", SOON, || async {
            let info = api(&client, "STREAM.INFO.S", "").await?;
            let replicas = info["cluster"]["replicas"].as_array().into_iter().flatten();
            let current = replicas.filter(|replica| replica["current"] == true).count();
            Ok((current == 2 && info["state"]["messages"] == 4).then_some(()))
        })
        .await
    })
}

#[test]
#[ignore = "slow"]
fn a_route_passes_a_stalled_stream_which_refuses_the_excess() -> Outcome {
    /// Bursts of 16 MiB, so that the route's backlog stays below `max_pending`.
    const BURSTS: u8 = 10;
    const BURST: u64 = 256;
    run_within(LIMIT, async {
        let rig = Rig::start(&json!({"name": "S"})).await?;
        let far = &rig.servers[(rig.leader + 1) % 3];
        fill(&far.jetstream().await?, "S", 2..=2).await?;
        let (far, near) = (far.client().await?, rig.servers[rig.leader].client().await?);
        let mut witness = near.subscribe("witness").await?;
        let answers = far.subscribe("answers").await?;
        rig.disks[rig.leader].stall()?;
        for burst in 0..BURSTS {
            for _ in 0..BURST {
                far.publish_with_reply("S", "answers", vec![0; 64 * 1024].into())
                    .await?;
            }
            let mut seen = None;
            while seen != Some(burst) {
                far.publish("witness", vec![burst].into()).await?;
                while let Ok(message) = timeout(AGAIN, witness.next()).await {
                    seen = message.ok_or("the witness is gone")?.payload.first().copied();
                }
            }
        }
        rig.disks[rig.leader].resume()?;
        let sent = u64::from(BURSTS) * BURST;
        let answers = answers.take(usize::try_from(sent)?);
        let statuses: Vec<_> = answers
            .map(|answer| answer.status.map(|s| s.as_u16()))
            .collect()
            .await;
        let stored = statuses.iter().filter(|status| status.is_none()).count() as u64;
        assert!(statuses.iter().flatten().all(|status| *status == 429));
        // The bound of 128 MiB has room for almost 2,048.
        assert!((1_024..sent).contains(&stored), "{stored}");
        let info = api(&near, "STREAM.INFO.S", "").await?;
        assert_eq!(info["state"]["last_seq"], 2 + stored);
        Ok(())
    })
}
