//! A planned move to another site, and a second site beside one that still runs.

use natterjack_tests::{Outcome, Server, eventually, fill, is_original, run};
use serde_json::{Value, json};

use super::{Bucket, LIMIT, call, cold, create, create_saved, login, publish, refused, start, streams};

async fn check_planned_move(count: u64) -> Outcome {
    let bucket = Bucket::new()?;
    let config = bucket
        .config("")
        .replace("upload_interval: \"100ms\"", "upload_interval: \"1h\"");
    let mut servers = start(count, &config).await?;
    let (a, system) = (login(&servers[0], "A").await?, login(&servers[0], "SYS").await?);
    create(&a, "S", &json!({"num_replicas": count})).await?;
    create(&a, "SINGLE", &json!({})).await?;
    call(&a, "STREAM.CREATE.UNTIERED", &json!({"name": "UNTIERED"})).await?;
    create(&login(&servers[0], "B").await?, "S", &json!({})).await?;
    assert_eq!(streams(&system, "TIER.SAVE", &cold()).await?, "A/S A/SINGLE B/S");
    let named = |name| json!({"tier": "cold", "stream": name});
    refused(&a, "TIER.SAVE", &named("UNTIERED"), 10051, "no stream").await?;
    refused(
        &a,
        "TIER.SAVE",
        &json!({"tier": "cold", "account": "B"}),
        10051,
        "system account",
    )
    .await?;
    let js = async_nats::jetstream::new(a.clone());
    fill(&js, "S", 1..=2).await?;
    assert_eq!(
        call(&a, "TIER.SAVE", &named("S")).await?["streams"][0]["saved_seq"],
        2
    );
    fill(&js, "S", 3..=5).await?;
    fill(&js, "SINGLE", 1..=5).await?;
    futures_util::future::try_join_all(servers.iter_mut().map(Server::terminate)).await?;

    let other = Server::with_config(&config).await?;
    let restored = call(&login(&other, "A").await?, "TIER.RESTORE", &cold()).await?;
    assert_eq!(
        [0, 1].map(|n| restored["streams"][n]["saved_seq"].as_u64()),
        [Some(5); 2]
    );
    Ok(())
}

#[test]
fn streams_are_saved_on_request_and_at_a_stop() -> Outcome {
    run(async {
        if is_original().await? {
            return Ok(());
        }
        tokio::try_join!(check_planned_move(1), check_planned_move(3)).map(drop)
    })
}

#[test]
fn a_second_site_deletes_offloaded_messages_only_after_a_confirmation() -> Outcome {
    run(async {
        if is_original().await? {
            return Ok(());
        }
        let (bucket, none) = (Bucket::new()?, json!({}));
        let config = bucket.config("");
        let (first, second) = (
            Server::with_config(&config).await?,
            Server::with_config(&config).await?,
        );
        let (a, b) = (login(&first, "A").await?, login(&second, "A").await?);
        let (names, offloaded) = (
            ["DELETED", "LEFT", "PURGED"],
            json!({"metadata": {"natterjack.tier": "cold", "natterjack.local_age": "1ms"}}),
        );
        for name in names {
            create_saved(&a, name, &offloaded).await?;
        }
        create_saved(&a, "LOCAL", &none).await?;
        let restored = call(&b, "TIER.RESTORE", &cold()).await?;
        let inherited = [0, 1, 2, 3].map(|n| restored["streams"][n]["inherited"] == true);
        assert_eq!(inherited, [true, true, false, true]);
        call(&b, "STREAM.DELETE.DELETED", &none).await?;
        let left = json!({"name": "LEFT", "metadata": {"natterjack.tier": "none"}});
        call(&b, "STREAM.UPDATE.LEFT", &left).await?;
        eventually("the end of the tier", LIMIT, || async {
            Ok(call(&b, "STREAM.TIER.LEFT", &none).await.err().map(drop))
        })
        .await?;
        // Once the piece of the later purge is gone, that of the earlier one would be too.
        for name in ["PURGED", "LOCAL"] {
            call(&b, &format!("STREAM.PURGE.{name}"), &none).await?;
            call(&b, "TIER.SAVE", &json!({"tier": "cold", "stream": name})).await?;
        }
        let is_empty = async |name| Ok((bucket.pieces(name)? == 0).then_some(()));
        eventually("the deletion of a piece", LIMIT, || is_empty("LOCAL")).await?;
        for name in names {
            assert!(bucket.pieces(name)? > 0, "{name}");
            call(&a, &format!("STREAM.MSG.GET.{name}"), &json!({"seq": 3})).await?;
        }
        publish(&a, "PURGED", &[]).await?;
        refused(&a, "TIER.SAVE", &cold(), 10051, "0 of 4 streams are saved").await?;

        let request = json!({"tier": "cold", "stream": "PURGED", "take_over": true});
        let taken = call(&b, "TIER.RESTORE", &request).await?["streams"][0].take();
        assert_eq!(
            (&taken["existed"], &taken["inherited"]),
            (&true.into(), &Value::Null)
        );
        eventually("the deletion of the inherited pieces", LIMIT, || {
            is_empty("PURGED")
        })
        .await
    })
}
