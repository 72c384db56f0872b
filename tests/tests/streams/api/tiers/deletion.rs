//! The objects of a deleted stream go, and those of any other stay.

use natterjack_tests::{Outcome, Server, cluster, eventually, is_original, run};
use serde_json::json;

use super::{Bucket, LIMIT, call, cold, create_saved, entries, login, streams, tiered};

/// Waits until `servers` have `count` records together.
async fn await_records(servers: &[Server], count: usize) -> Outcome {
    eventually("the records", LIMIT, || async {
        let records =
            |server: &Server| entries(&server.dir().join("store/jetstream/tiers")).map_or(0, |all| all.len());
        Ok((servers.iter().map(records).sum::<usize>() == count).then_some(()))
    })
    .await
}

#[test]
fn a_deletion_outlasts_an_outage_and_a_crash() -> Outcome {
    run(async {
        if is_original().await? {
            return Ok(());
        }
        let (bucket, none) = (Bucket::new()?, json!({}));
        let mut servers = [Server::with_config(&bucket.config("")).await?];
        let (a, away) = (login(&servers[0], "A").await?, bucket.0.path().join("away"));
        for name in ["GONE", "KEPT"] {
            create_saved(&a, name, &none).await?;
        }
        await_records(&servers, 2).await?;
        std::fs::rename(bucket.path(), &away)?;
        call(&a, "STREAM.DELETE.GONE", &none).await?;
        // A stream whose account is missing is not deleted.
        servers[0].reconfigure(&bucket.config("").replace("A { users", "C { users"));
        servers[0].restart().await?;
        eventually("the warning", LIMIT, || async {
            Ok(servers[0].log()?.contains("stay in tier").then_some(()))
        })
        .await?;
        std::fs::rename(&away, bucket.path())?;
        await_records(&servers, 1).await?;
        assert_eq!((bucket.pieces("GONE")?, bucket.pieces("KEPT")? > 0), (0, true));
        assert_eq!(
            streams(&login(&servers[0], "SYS").await?, "TIER.LIST", &cold()).await?,
            "A/KEPT"
        );
        Ok(())
    })
}

#[test]
fn a_read_only_tier_keeps_the_objects_of_a_deleted_stream() -> Outcome {
    run(async {
        if is_original().await? {
            return Ok(());
        }
        let (bucket, none) = (Bucket::new()?, json!({}));
        let mut servers = [Server::with_config(&bucket.config("")).await?];
        let a = login(&servers[0], "A").await?;
        create_saved(&a, "S", &none).await?;
        await_records(&servers, 1).await?;
        servers[0].reload(&bucket.config("read_only: true")).await?;
        call(&a, "STREAM.DELETE.S", &none).await?;
        await_records(&servers, 0).await?;
        assert_eq!(streams(&a, "TIER.RESTORE", &cold()).await?, "A/S");
        assert_eq!(call(&a, "STREAM.INFO.S", &none).await?["state"]["messages"], 5);
        Ok(())
    })
}

#[test]
fn a_cluster_deletes_objects_only_with_their_stream() -> Outcome {
    run(async {
        if is_original().await? {
            return Ok(());
        }
        let (bucket, none) = (Bucket::new()?, json!({}));
        let mut servers = cluster(3, &bucket.config("")).await?;
        let a = login(&servers[0], "A").await?;
        create_saved(&a, "S", &json!({"num_replicas": 3})).await?;
        create_saved(&a, "LEAVES", &json!({"num_replicas": 3})).await?;
        await_records(&servers, 6).await?;
        let leaves = json!({"num_replicas": 3, "metadata": {"natterjack.tier": "none"}});
        call(&a, "STREAM.UPDATE.LEAVES", &tiered("LEAVES", &leaves)).await?;
        call(&a, "STREAM.UPDATE.S", &tiered("S", &none)).await?;
        await_records(&servers, 1).await?;
        assert_eq!(streams(&a, "TIER.LIST", &cold()).await?, "A/S");
        assert_eq!((bucket.pieces("LEAVES")?, bucket.pieces("S")? > 0), (0, true));

        // The only replica is offline while its account is purged.
        let info = call(&a, "STREAM.INFO.S", &none).await?;
        let host = (0..3).find(|n| info["cluster"]["leader"] == format!("n{}", n + 1));
        let host = host.ok_or("no leader")?;
        servers[host].kill().await?;
        let system = login(&servers[(host + 1) % 3], "SYS").await?;
        eventually("the purge", LIMIT, || async {
            let purge = call(&system, "ACCOUNT.PURGE.A", &none);
            Ok(tokio::time::timeout(LIMIT / 40, purge)
                .await
                .ok()
                .and_then(Result::ok))
        })
        .await?;
        servers[host].restart().await?;
        await_records(&servers, 0).await?;
        assert_eq!(bucket.pieces("S")?, 0);
        Ok(())
    })
}

#[test]
fn replicas_that_delete_the_same_objects_do_not_warn() -> Outcome {
    run(async {
        if is_original().await? {
            return Ok(());
        }
        let bucket = Bucket::new()?;
        let servers = cluster(3, &bucket.config("")).await?;
        let (a, names) = (login(&servers[0], "A").await?, ["S", "T", "U"]);
        for name in names {
            create_saved(&a, name, &json!({"num_replicas": 3})).await?;
        }
        await_records(&servers, 9).await?;
        let one = json!({"tier": "cold", "stream": "T"});
        assert_eq!(streams(&a, "TIER.LIST", &one).await?, "A/T");
        for name in names {
            call(&a, &format!("STREAM.DELETE.{name}"), &json!({})).await?;
        }
        await_records(&servers, 0).await?;
        for server in &servers {
            assert!(!server.log()?.contains("stay in tier"));
        }
        Ok(())
    })
}
