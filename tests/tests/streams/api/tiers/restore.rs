//! `TIER.LIST` and `TIER.RESTORE`.

use std::path::Path;

use async_nats::Client;
use async_nats::jetstream::consumer::PullConsumer;
use natterjack_tests::{
    Outcome, Server, cluster, eventually, fill, is_original, run, run_within, sequences, take,
};
use serde_json::{Value, json};

use super::{
    Bucket, LIMIT, TEST_LIMIT, call, cold, create, create_saved, entries, login, refused, saved, saved_count,
    streams, tiered,
};

const ALL: &str = "A/COPY A/KV_K A/S A/SEALED A/SUM B/S";

async fn info(client: &Client, name: &str) -> Outcome<Value> {
    call(client, &format!("STREAM.INFO.{name}"), &json!({})).await
}

/// Saves streams of several kinds. Returns the info of `S`.
async fn populate(server: &Server, replicas: u64) -> Outcome<Value> {
    let a = login(server, "A").await?;
    let js = async_nats::jetstream::new(a.clone());
    create_saved(&login(server, "B").await?, "S", &json!({})).await?;
    create(&a, "S", &json!({"num_replicas": replicas})).await?;
    fill(&js, "S", 1..=4).await?;
    let config = json!({"durable_name": "c", "ack_policy": "explicit"});
    call(
        &a,
        "CONSUMER.CREATE.S.c",
        &json!({"stream_name": "S", "config": config}),
    )
    .await?;
    let consumer: PullConsumer = js.get_consumer_from_stream("c", "S").await?;
    for message in take(&consumer, 2).await? {
        message.double_ack().await?;
    }
    call(
        &a,
        "STREAM.UPDATE.S",
        &tiered("S", &json!({"num_replicas": replicas, "first_seq": 100})),
    )
    .await?;
    fill(&js, "S", 5..=5).await?;
    create(&a, "COPY", &json!({"mirror": {"name": "S"}})).await?;
    create(&a, "SUM", &json!({"sources": [{"name": "S"}]})).await?;
    create_saved(&a, "SEALED", &json!({})).await?;
    call(
        &a,
        "STREAM.UPDATE.SEALED",
        &tiered("SEALED", &json!({"sealed": true})),
    )
    .await?;
    let bucket = json!({"subjects": ["$KV.K.>"], "max_msgs_per_subject": 1, "allow_direct": true});
    create(&a, "KV_K", &bucket).await?;
    fill(&js, "$KV.K.key", 1..=5).await?;
    for name in ["S", "COPY", "KV_K", "SEALED", "SUM"] {
        saved(&a, name, 5).await?;
    }
    info(&a, "S").await
}

/// Restores everything into the empty `server`, and compares it with what [`populate`] has left.
async fn check_restore(server: &Server, before: &Value, replicas: u64) -> Outcome {
    let (a, b, system) = (
        login(server, "A").await?,
        login(server, "B").await?,
        login(server, "SYS").await?,
    );
    assert_eq!(streams(&system, "TIER.LIST", &cold()).await?, ALL);
    assert_eq!(streams(&b, "TIER.LIST", &cold()).await?, "B/S");
    let by_domain = b
        .request("$JS.D.API.TIER.LIST", cold().to_string().into())
        .await?;
    assert_eq!(
        serde_json::from_slice::<Value>(&by_domain.payload)?["streams"][0]["saved_seq"],
        5
    );
    refused(
        &b,
        "TIER.RESTORE",
        &json!({"tier": "cold", "account": "A"}),
        10062,
        "system account",
    )
    .await?;
    refused(
        &b,
        "TIER.RESTORE",
        &json!({"tier": "cold", "stream": "KV_K"}),
        10062,
        "has no stream",
    )
    .await?;
    let mirror = json!({"tier": "cold", "stream": "COPY"});
    assert_eq!(streams(&a, "TIER.RESTORE", &mirror).await?, "A/COPY");
    refused(&a, "TIER.RESTORE", &mirror, 10058, "").await?;
    let everything = cold();
    let restore = || streams(&system, "TIER.RESTORE", &everything);
    assert_eq!(tokio::try_join!(restore(), restore())?, (ALL.into(), ALL.into()));
    assert_eq!(restore().await?, ALL);

    let (after, mut config) = (info(&a, "S").await?, before["config"].clone());
    config["num_replicas"] = replicas.into();
    assert_eq!(
        (&after["config"], &after["created"], &after["state"]),
        (&config, &before["created"], &before["state"])
    );
    assert_eq!(info(&a, "SEALED").await?["config"]["sealed"], true);
    assert_eq!(info(&b, "S").await?["state"]["messages"], 5);
    let js = async_nats::jetstream::new(a.clone());
    assert_eq!(js.get_key_value("K").await?.get("key").await?, Some("5".into()));
    fill(&js, "S", 6..=6).await?;
    let next = saved_count(&a, "S", 6).await?;
    let consumer: PullConsumer = js.get_consumer_from_stream("c", "S").await?;
    assert_eq!(sequences(&take(&consumer, 4).await?)?, [3, 4, 5, next]);
    assert_eq!(saved_count(&a, "COPY", 6).await?, next);
    saved_count(&a, "SUM", 6).await?;
    Ok(())
}

#[test]
#[ignore = "slow"]
fn a_cluster_is_restored_into_one_server() -> Outcome {
    run_within(TEST_LIMIT, async {
        if is_original().await? {
            return Ok(());
        }
        let bucket = Bucket::new()?;
        let before = populate(&cluster(2, &bucket.config("")).await?[0], 2).await?;
        check_restore(&Server::with_config(&bucket.config("")).await?, &before, 1).await
    })
}

#[test]
#[ignore = "slow"]
fn a_cluster_is_restored_into_a_smaller_one() -> Outcome {
    run_within(TEST_LIMIT, async {
        if is_original().await? {
            return Ok(());
        }
        let bucket = Bucket::new()?;
        let config = bucket.config("key: a-long-enough-secret-for-the-tier-0123");
        let before = populate(&cluster(3, &config).await?[0], 3).await?;
        check_restore(&cluster(2, &config).await?[1], &before, 2).await
    })
}

#[test]
fn a_restore_reports_what_it_cannot_do() -> Outcome {
    run(async {
        if is_original().await? {
            return Ok(());
        }
        let (bucket, none) = (Bucket::new()?, json!({}));
        let config = bucket.config("key: a-long-enough-secret-for-the-tier-0123");
        let mut ids = Vec::new();
        for names in [&["TWICE"][..], &["TWICE", "TAKEN", "CORRUPT", "GOOD"]] {
            let server = Server::with_config(&config).await?;
            for name in names {
                ids.push(create_saved(&login(&server, "A").await?, name, &none).await?["id"].clone());
            }
            if names.len() == 1 {
                create_saved(&login(&server, "B").await?, "S", &none).await?;
            }
        }
        std::fs::write(bucket.folders("CORRUPT")?[0].join("head"), "not a head")?;
        let config = config.replace("B { users", "C { users");
        let mut server = Server::with_config(&config.replace("0123", "4567")).await?;
        let (a, named) = (
            login(&server, "A").await?,
            |name| json!({"tier": "cold", "stream": name}),
        );
        refused(&a, "TIER.RESTORE", &named("GOOD"), 10062, "key").await?;
        server.reload(&config).await?;
        refused(
            &a,
            "TIER.RESTORE",
            &named("TWICE"),
            10062,
            ids[1].as_str().ok_or("no id")?,
        )
        .await?;
        let first = json!({"tier": "cold", "stream": "TWICE", "id": ids[0]});
        assert_eq!(
            call(&a, "TIER.RESTORE", &first).await?["streams"][0]["id"],
            ids[0]
        );
        call(&a, "STREAM.CREATE.TAKEN", &json!({"name": "TAKEN"})).await?;
        super::publish(&a, "TAKEN", &[]).await?;
        let system = login(&server, "SYS").await?;
        for cause in [
            "2 of 5 streams",
            "'A > CORRUPT': the stream's head",
            "'A > TAKEN': stream name",
            "account \"B\"",
        ] {
            refused(&system, "TIER.RESTORE", &cold(), 10062, cause).await?;
        }
        assert_eq!(info(&a, "GOOD").await?["state"]["messages"], 5);
        std::fs::rename(bucket.path(), bucket.0.path().join("away"))?;
        refused(&a, "TIER.LIST", &cold(), 10008, "unavailable").await?;
        refused(&a, "TIER.RESTORE", &cold(), 10008, "unavailable").await
    })
}

#[test]
#[ignore = "slow"]
fn an_interrupted_restore_is_protected_and_ends_by_itself() -> Outcome {
    run(async {
        if is_original().await? {
            return Ok(());
        }
        let (bucket, none) = (Bucket::new()?, json!({}));
        create_saved(
            &login(&Server::with_config(&bucket.config("")).await?, "A").await?,
            "S",
            &none,
        )
        .await?;
        let (folder, away) = (bucket.folders("S")?.remove(0), bucket.0.path());
        let mut pieces = entries(&folder)?;
        pieces.retain(|path| path.extension().is_some_and(|extension| extension == "piece"));
        let aside = |piece: &Path| away.join(piece.file_name().unwrap_or_default());
        pieces
            .iter()
            .try_for_each(|piece| std::fs::rename(piece, aside(piece)))?;

        let mut server = Server::with_config(&bucket.config("")).await?;
        let a = login(&server, "A").await?;
        for is_deleted in [true, false] {
            a.publish("$JS.API.TIER.RESTORE", cold().to_string().into())
                .await?;
            eventually("the failing restore", LIMIT, || async {
                let status = natterjack_tests::api(&a, "STREAM.TIER.S", "").await?;
                Ok((status["state"] == "failing").then_some(()))
            })
            .await?;
            if is_deleted {
                // The saved stream outlives an abandoned restore.
                call(&a, "STREAM.DELETE.S", &none).await?;
            }
        }
        for (subject, body) in [
            ("STREAM.UPDATE.S", tiered("S", &none)),
            ("STREAM.PURGE.S", json!({})),
            ("STREAM.FILL.S", json!({"last_seq": 9})),
            ("STREAM.MSG.DELETE.S", json!({"seq": 1})),
        ] {
            refused(&a, subject, &body, 10052, "natterjack.restoring").await?;
        }
        server.kill().await?;
        pieces
            .iter()
            .try_for_each(|piece| std::fs::rename(aside(piece), piece))?;
        server.restart().await?;
        let a = login(&server, "A").await?;
        let opened = eventually("the opened stream", LIMIT, || async {
            let info = info(&a, "S").await?;
            Ok(info["config"]["metadata"]["natterjack.incoming"]
                .is_null()
                .then_some(info))
        });
        assert_eq!(opened.await?["state"]["messages"], 5);
        Ok(())
    })
}

/// The origin's recovery point is before what its copies have.
/// With `copies_survive`, only the origin is restored.
async fn check_copies_ahead(count: u64, copies_survive: bool) -> Outcome {
    let bucket = Bucket::new()?;
    let config = bucket.config("");
    let start = || super::start(count, &config);
    let mut servers = start().await?;
    let a = login(&servers[0], "A").await?;
    create_saved(&a, "S", &json!({})).await?;
    create(&a, "COPY", &json!({"mirror": {"name": "S"}})).await?;
    create(&a, "SUM", &json!({"sources": [{"name": "S"}]})).await?;
    for name in ["COPY", "SUM", "S"] {
        saved(&a, name, 5).await?;
    }
    let (folder, earlier) = (bucket.folders("S")?.remove(0), tempfile::tempdir()?);
    let copy_objects = |from: &Path, to: &Path| -> Outcome {
        std::fs::create_dir_all(to)?;
        for object in entries(from)? {
            std::fs::copy(&object, to.join(object.file_name().ok_or("no name")?))?;
        }
        Ok(())
    };
    copy_objects(&folder, earlier.path())?;
    fill(&async_nats::jetstream::new(a.clone()), "S", 6..=9).await?;
    for name in ["S", "COPY", "SUM"] {
        saved(&a, name, 9).await?;
    }
    if copies_survive {
        call(&a, "STREAM.DELETE.S", &json!({})).await?;
        copy_objects(earlier.path(), &folder.with_file_name("0123456789abcdef"))?;
        let request = json!({"tier": "cold", "stream": "S", "id": "0123456789abcdef"});
        assert_eq!(streams(&a, "TIER.RESTORE", &request).await?, "A/S");
    } else {
        servers.clear();
        copy_objects(earlier.path(), &folder)?;
        servers = start().await?;
        let a = login(&servers[0], "A").await?;
        assert_eq!(streams(&a, "TIER.RESTORE", &cold()).await?, "A/COPY A/S A/SUM");
    }
    let a = login(&servers[0], "A").await?;
    fill(&async_nats::jetstream::new(a.clone()), "S", 10..=11).await?;
    for (name, messages) in [("S", 7), ("COPY", 11), ("SUM", 11)] {
        saved_count(&a, name, messages).await?;
    }
    Ok(())
}

#[test]
#[ignore = "slow"]
fn copies_that_are_ahead_of_their_restored_origin_get_its_new_messages() -> Outcome {
    run_within(TEST_LIMIT, async {
        if is_original().await? {
            return Ok(());
        }
        let (one, three) = (
            |survive| check_copies_ahead(1, survive),
            |survive| check_copies_ahead(3, survive),
        );
        tokio::try_join!(one(false), one(true), three(false), three(true)).map(drop)
    })
}
