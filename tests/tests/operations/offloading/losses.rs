//! Objects that vanish, and keys that change.

use natterjack_tests::{Outcome, Server, eventually};
use serde_json::json;

use super::{Bucket, LIMIT, Stream, segments};

#[tokio::test]
async fn a_missing_piece_is_uploaded_again_from_the_disk() -> Outcome {
    let bucket = Bucket::new()?;
    let mut server = Server::with_config(&bucket.config("")).await?;
    let stream = Stream::of(&server).await?;
    stream
        .configure("CREATE", json!({ "natterjack.tier": "cold" }))
        .await?;
    stream.publish(1..=20).await?;
    stream.until("saving", |status| status["saved_seq"] == 20).await?;
    server.kill().await?;
    bucket.pieces()?.iter().try_for_each(std::fs::remove_file)?;
    server.restart().await?;
    eventually("the upload", LIMIT, || async {
        Ok((bucket.shows(1).unwrap_or(false) && bucket.shows(20)?).then_some(()))
    })
    .await?;
    Stream::of(&server)
        .await?
        .until("a head", |status| {
            status["state"] == "ok" && status["unsaved_age"] == 0
        })
        .await
        .map(drop)
}

#[tokio::test]
#[ignore = "slow"]
async fn offloaded_messages_without_their_piece_are_reported_until_they_are_dropped() -> Outcome {
    let bucket = Bucket::new()?;
    let server = Server::with_config(&bucket.config("")).await?;
    let stream = Stream::of(&server).await?;
    stream.create_cold().await?;
    stream.publish(1..=20).await?;
    stream.until_offloaded(20).await?;
    let lost = bucket.pieces()?;
    stream.publish(21..=30).await?;
    stream.until_offloaded(30).await?;
    lost.iter().try_for_each(std::fs::remove_file)?;
    assert_eq!(stream.get(1).await?["error"]["err_code"], 10008);
    stream
        .until("the loss", |status| {
            status["state"] == "failing" && status["lost"] == 20
        })
        .await?;
    stream.api("STREAM.TIER.S", json!({ "drop_lost": true })).await?;
    stream.expect(21..=30).await?;
    stream
        .until("recovery", |status| status["state"] == "ok")
        .await
        .map(drop)
}

#[tokio::test]
async fn a_wrong_url_is_not_written_to_until_the_operator_starts_over() -> Outcome {
    let (bucket, wrong) = (Bucket::new()?, Bucket::new()?);
    std::fs::create_dir_all(wrong.root().join("other"))?;
    let mut server = Server::with_config(&bucket.config("")).await?;
    let stream = Stream::of(&server).await?;
    stream
        .configure("CREATE", json!({ "natterjack.tier": "cold" }))
        .await?;
    stream.publish(1..=20).await?;
    stream.until("saving", |status| status["saved_seq"] == 20).await?;
    let is_refused = |status: &serde_json::Value| {
        status["error"]
            .as_str()
            .is_some_and(|error| error.contains("url"))
    };
    server.reload(&wrong.config("")).await?;
    stream.until("the refusal", is_refused).await?;
    stream.publish(21..=30).await?;
    assert!(wrong.pieces().is_err());
    server.reload(&bucket.config("")).await?;
    stream.until("saving", |status| status["saved_seq"] == 30).await?;
    assert!(bucket.shows(1)? && bucket.shows(30)?);

    server.reload(&wrong.config("")).await?;
    stream.until("the refusal", is_refused).await?;
    stream.api("STREAM.TIER.S", json!({ "drop_lost": true })).await?;
    eventually("a new copy", LIMIT, || async {
        Ok(wrong.shows(1).is_ok_and(|shows| shows).then_some(()))
    })
    .await?;
    stream.expect(1..=30).await
}

#[tokio::test]
async fn a_head_of_an_earlier_run_is_replaced_once_the_operator_starts_over() -> Outcome {
    let bucket = Bucket::new()?;
    let mut server = Server::with_config(&bucket.config("")).await?;
    let stream = Stream::of(&server).await?;
    stream
        .configure("CREATE", json!({ "natterjack.tier": "cold" }))
        .await?;
    stream.publish(1..=20).await?;
    stream.until("saving", |status| status["saved_seq"] == 20).await?;
    let head = bucket.pieces()?[0].with_file_name("head");
    let earlier = std::fs::read(&head)?;
    // Each run is a new writer, and the stream remembers 16.
    for seq in 21..=37 {
        server.terminate().await?;
        server.restart().await?;
        let stream = Stream::of(&server).await?;
        stream.publish(seq..=seq).await?;
        stream
            .until("saving", |status| status["saved_seq"] == seq)
            .await?;
    }
    server.terminate().await?;
    std::fs::write(&head, earlier)?;
    server.restart().await?;

    let stream = Stream::of(&server).await?;
    stream.publish(38..=38).await?;
    let refused = stream
        .until("the refusal", |status| status["state"] != "ok")
        .await?;
    assert_eq!(refused["state"], "failing", "{refused}");
    stream.api("STREAM.TIER.S", json!({ "drop_lost": true })).await?;
    stream.until("saving", |status| status["saved_seq"] == 38).await?;
    stream.expect(1..=38).await
}

/// Corrupts bytes near the start of a segment. The range is clamped, since a segment that has only stubs can be very short.
fn damage(segment: &std::path::Path) -> Outcome {
    let mut content = std::fs::read(segment)?;
    let (start, end) = (100.min(content.len() / 2), 200.min(content.len()));
    content[start..end].fill(7);
    Ok(std::fs::write(segment, content)?)
}

#[tokio::test]
#[ignore = "slow"]
async fn a_single_server_repairs_its_files_from_the_bucket() -> Outcome {
    for offloads in [false, true] {
        let bucket = Bucket::new()?;
        let mut server = Server::with_config(&bucket.config("")).await?;
        let stream = Stream::of(&server).await?;
        let age = if offloads { "1ms" } else { "none" };
        stream
            .configure(
                "CREATE",
                json!({ "natterjack.tier": "cold", "natterjack.local_age": age }),
            )
            .await?;
        stream.publish(1..=400).await?;
        stream
            .until("saving", |status| status["saved_seq"] == 400)
            .await?;
        if offloads {
            stream.until_offloaded(400).await?;
            super::until_freed(&server).await?;
        }
        server.terminate().await?;
        let segments = segments(server.dir())?;
        assert_ne!(segments.len(), 0);
        for segment in segments {
            damage(&segment)?;
        }
        server.restart().await?;
        Stream::of(&server).await?.expect(1..=400).await?;
        eventually("a report", LIMIT, || async {
            Ok(server.log()?.contains("damage").then_some(()))
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_mirror_waits_for_damaged_messages_until_their_pieces_are_back() -> Outcome {
    let bucket = Bucket::new()?;
    let mut server = Server::with_config(&bucket.config("")).await?;
    let stream = Stream::of(&server).await?;
    stream
        .configure("CREATE", json!({ "natterjack.tier": "cold" }))
        .await?;
    stream.publish(1..=400).await?;
    stream
        .until("saving", |status| status["saved_seq"] == 400)
        .await?;
    server.terminate().await?;
    for segment in segments(server.dir())? {
        damage(&segment)?;
    }
    let pieces = bucket.pieces()?;
    let hidden = |piece: &std::path::Path| piece.with_extension("hidden");
    pieces
        .iter()
        .try_for_each(|piece| std::fs::rename(piece, hidden(piece)))?;
    server.restart().await?;
    let stream = Stream::of(&server).await?;
    stream
        .api(
            "STREAM.CREATE.M",
            json!({ "name": "M", "mirror": { "name": "S" } }),
        )
        .await?;
    stream
        .until("the loss", |status| status["lost"].as_u64() > Some(0))
        .await?;
    pieces
        .iter()
        .try_for_each(|piece| std::fs::rename(hidden(piece), piece))?;
    eventually("the copy", LIMIT, || async {
        let info = stream.api("STREAM.INFO.M", json!(null)).await?;
        Ok((info["state"]["last_seq"] == 400).then_some(()))
    })
    .await?;
    stream.expect_in("M", 1..=400).await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_corrupt_head_is_replaced_on_request() -> Outcome {
    let bucket = Bucket::new()?;
    let server = Server::with_config(&bucket.config("")).await?;
    let stream = Stream::of(&server).await?;
    stream.create_cold().await?;
    stream.publish(1..=20).await?;
    stream.until_offloaded(20).await?;
    std::fs::write(bucket.pieces()?[0].with_file_name("head"), "garbage")?;
    stream.publish(21..=21).await?;
    let names_remedy = |status: &serde_json::Value| status["error"].to_string().contains("replace the head");
    stream.until("the error", names_remedy).await?;
    stream.api("STREAM.TIER.S", json!({ "drop_lost": true })).await?;
    stream.until_offloaded(21).await?;
    stream.expect(1..=21).await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_stream_without_checkpoints_finds_its_offloaded_messages() -> Outcome {
    let bucket = Bucket::new()?;
    let mut server = Server::with_config(&bucket.config("")).await?;
    let stream = Stream::of(&server).await?;
    stream.create_cold().await?;
    stream.publish(1..=20).await?;
    stream.until_offloaded(20).await?;
    stream
        .api("STREAM.MSG.DELETE.S", json!({ "seq": 5, "no_erase": true }))
        .await?;
    stream.publish(21..=21).await?;
    stream.until_offloaded(21).await?;
    super::until_freed(&server).await?;
    server.terminate().await?;
    let segment = segments(server.dir())?.remove(0);
    for name in ["CHECKPOINT", "CHECKPOINT.copy"] {
        std::fs::write(segment.with_file_name(name), "garbage")?;
    }
    // It would still have the whole history.
    std::fs::remove_dir_all(segment.ancestors().nth(3).ok_or("no store")?.join("journal"))?;
    server.restart().await?;
    let stream = Stream::of(&server).await?;
    stream
        .until("fencing", |status| status["state"] == "fenced")
        .await?;
    stream.expect((1..=21).filter(|seq| *seq != 5)).await?;
    stream.api("STREAM.DELETE.S", json!(null)).await?;
    stream.api("TIER.RESTORE", json!({ "tier": "cold" })).await?;
    stream.expect((1..=21).filter(|seq| *seq != 5)).await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_key_can_be_added_and_rotated() -> Outcome {
    let bucket = Bucket::new()?;
    let mut server = Server::with_config(&bucket.config("")).await?;
    let stream = Stream::of(&server).await?;
    stream.create_cold().await?;
    stream.publish(1..=20).await?;
    stream.until_offloaded(20).await?;
    server.reload(&bucket.config("key: first")).await?;
    eventually("encryption", LIMIT, || async {
        Ok((!bucket.shows(1)? && !bucket.shows(20)?).then_some(()))
    })
    .await?;
    server
        .reload(&bucket.config("key: second, prev_key: first"))
        .await?;
    stream.publish(21..=21).await?;
    stream.until_offloaded(21).await?;
    server.reconfigure(&bucket.config("key: second"));
    server.restart().await?;
    Stream::of(&server).await?.expect(1..=21).await
}
