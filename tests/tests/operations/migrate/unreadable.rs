//! An old side that cannot read all of its messages, and answers as if they did not exist.

use std::path::{Path, PathBuf};

use async_nats::Client;
use natterjack_tests::{Outcome, Server, nats_server, patient, run_within};
use serde_json::json;

use super::{LIMIT, ask, create, create_consumer, end, info, messages, migrate, sides, start};

/// They fill four blocks.
const MESSAGES: u64 = 100;

async fn publish(client: &Client, subject: &str, text: &str) -> Outcome {
    let payload = format!("{text:.<1000}");
    patient::publish(client, subject, &[], payload.into())
        .await
        .map(drop)
}

/// Fills the stream `S`, which keeps one message for each subject.
async fn filled() -> Outcome<(Server, Server)> {
    let (old, new) = sides(Some(nats_server()?), "").await?;
    let client = old.client().await?;
    // This limit selects the smallest blocks.
    let config = json!({"name": "S", "subjects": ["s.*"], "max_bytes": 120_000, "max_msgs_per_subject": 1});
    create(&client, config).await?;
    for seq in 1..=MESSAGES {
        publish(&client, &format!("s.{seq}"), "first").await?;
    }
    Ok((old, new))
}

/// Restarts the server, which empties its cache, and returns the file of a block.
async fn uncached(old: &mut Server, block: u32) -> Outcome<PathBuf> {
    old.terminate().await?;
    old.restart().await?;
    let folder = old.dir().join("store/jetstream/$G/streams/S/msgs");
    Ok(folder.join(format!("{block}.blk")))
}

fn make_unreadable(block: &Path) -> Outcome {
    std::fs::rename(block, block.with_extension("aside"))?;
    Ok(std::fs::create_dir(block)?)
}

/// Checks that the command fails for `S`, and leaves the old side open and the new one closed.
async fn assert_refused(old: &Server, new: &Server, flags: &[&str]) -> Outcome {
    let done = end(start(old.url(), new.url(), flags)?).await?;
    let names_cause = done.stderr.contains("stream S") && done.stderr.contains("cannot read it");
    assert!(!done.status.success() && names_cause, "{flags:?}: {done:?}");
    let (before, after) = (old.client().await?, new.client().await?);
    assert_eq!(info(&before, "S").await?["config"]["subjects"], json!(["s.*"]));
    assert!(info(&after, "S").await?["config"]["metadata"]["natterjack.incoming"].is_string());
    Ok(())
}

#[test]
#[ignore = "needs nats-server"]
fn an_unreadable_block_stops_the_move_until_it_is_repaired() -> Outcome {
    run_within(LIMIT, async {
        for number in [1, 2, 4] {
            let (mut old, new) = filled().await?;
            let block = uncached(&mut old, number).await?;
            make_unreadable(&block)?;
            assert_refused(&old, &new, &[]).await?;
            assert_refused(&old, &new, &["--cutover", "-f"]).await?;
            std::fs::remove_dir(&block)?;
            std::fs::rename(block.with_extension("aside"), block)?;
            migrate(old.url(), new.url(), &["--cutover", "-f"]).await?;
            assert_eq!(messages(&new.client().await?, "S").await?.len() as u64, MESSAGES);
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs nats-server"]
fn the_copy_keeps_what_the_old_side_can_no_longer_read() -> Outcome {
    run_within(LIMIT, async {
        for number in [1, 2, 4] {
            let (mut old, new) = filled().await?;
            migrate(old.url(), new.url(), &[]).await?;
            make_unreadable(&uncached(&mut old, number).await?)?;
            assert_refused(&old, &new, &["--verify", "--cutover", "-f"]).await?;
            migrate(old.url(), new.url(), &["--cutover", "-f"]).await?;
            assert_eq!(messages(&new.client().await?, "S").await?.len() as u64, MESSAGES);
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs nats-server"]
fn an_old_value_does_not_make_up_for_a_corrupt_new_one() -> Outcome {
    run_within(LIMIT, async {
        let (mut old, new) = filled().await?;
        migrate(old.url(), new.url(), &[]).await?;
        let client = old.client().await?;
        publish(&client, "s.50", "second").await?;
        publish(&client, "s.new", "first").await?;
        let block = uncached(&mut old, 4).await?;
        let mut content = std::fs::read(&block)?;
        let at = content.windows(6).position(|bytes| bytes == b"second");
        content[at.ok_or("the message is in another block")?] ^= 1;
        std::fs::write(block, content)?;
        assert_refused(&old, &new, &["--cutover", "-f"]).await
    })
}

#[test]
#[ignore = "needs nats-server"]
fn messages_that_a_read_makes_the_old_side_drop_are_no_deletions() -> Outcome {
    run_within(LIMIT, async {
        for is_copied in [false, true] {
            let (mut old, new) = sides(Some(nats_server()?), "").await?;
            let client = old.client().await?;
            let config = json!({"name": "S", "subjects": ["s.*"], "max_bytes": 120_000});
            create(&client, config).await?;
            for _ in 1..=MESSAGES {
                publish(&client, "s.a", "first").await?;
            }
            if is_copied {
                migrate(old.url(), new.url(), &[]).await?;
            }
            let block = uncached(&mut old, 2).await?;
            std::fs::write(&block, &std::fs::read(&block)?[..10_000])?;
            let done = end(start(old.url(), new.url(), &["--verify", "--cutover", "-f"])?).await?;
            assert!(
                !done.status.success() && done.stderr.contains("has dropped"),
                "{done:?}"
            );
            let kept = &info(&new.client().await?, "S").await?["state"]["messages"];
            assert_eq!(*kept == MESSAGES, is_copied);
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs nats-server"]
fn a_bucket_or_a_queue_that_drops_messages_stops_the_move_too() -> Outcome {
    run_within(LIMIT, async {
        for (retention, per_subject, number, is_copied) in [
            ("limits", 1, 2, false),
            ("limits", 1, 1, true),
            ("workqueue", -1, 2, false),
        ] {
            let (mut old, new) = sides(Some(nats_server()?), "").await?;
            let client = old.client().await?;
            let config = json!({"name": "S", "subjects": ["s.*"], "max_bytes": 120_000, "retention": retention,
                "max_msgs_per_subject": per_subject});
            create(&client, config).await?;
            create_consumer(&client, "S", "w", json!({})).await?;
            for seq in 1..=MESSAGES {
                publish(&client, &format!("s.{seq}"), "first").await?;
            }
            ask(&client, "STREAM.MSG.DELETE.S", &json!({"seq": 90})).await?;
            if is_copied {
                migrate(old.url(), new.url(), &[]).await?;
            }
            let block = uncached(&mut old, number).await?;
            std::fs::write(&block, &std::fs::read(&block)?[..10_000])?;
            let done = end(start(old.url(), new.url(), &["--cutover", "-f"])?).await?;
            assert!(
                !done.status.success() && done.stderr.contains("has dropped"),
                "{retention} {number}: {done:?}"
            );
        }
        Ok(())
    })
}
