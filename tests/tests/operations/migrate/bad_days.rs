//! Commands that are run after the old side was lost or reopened, or after applications have used the new one.

use natterjack_tests::{Outcome, Server, eventually, patient, run_within};
use serde_json::json;

use super::{LIMIT, ask, create, create_consumer, end, info, migrate, publish_all, sides, start, work};

/// Each of `streams` has three messages on the old side.
async fn filled(streams: &[&str]) -> Outcome<(Server, Server)> {
    let (old, new) = sides(None, "").await?;
    let client = old.client().await?;
    for name in streams {
        create(&client, json!({"name": name})).await?;
        publish_all(&client, vec![(*name).to_owned(); 3]).await?;
    }
    Ok((old, new))
}

async fn assert_refused(old: &Server, new: &Server, flags: &[&str], reasons: &[&str]) -> Outcome {
    let done = end(start(old.url(), new.url(), flags)?).await?;
    let has_reasons = reasons.iter().all(|reason| done.stderr.contains(reason));
    assert!(!done.status.success() && has_reasons, "{flags:?}: {done:?}");
    Ok(())
}

#[test]
fn copies_outlive_an_old_side_that_returns_without_its_store() -> Outcome {
    run_within(LIMIT, async {
        let (old, new) = filled(&["A", "B"]).await?;
        migrate(old.url(), new.url(), &[]).await?;
        let empty = Server::start().await?;
        let client = empty.client().await?;
        create(&client, json!({"name": "A"})).await?;
        publish_all(&client, vec!["A".into(); 5]).await?;
        assert_refused(&empty, &new, &["--cutover", "-f"], &["kept: A, B", "--open"]).await?;

        // As if the last run had been interrupted.
        let client = new.client().await?;
        let mut config = info(&client, "B").await?["config"].take();
        config["metadata"]["migrate.last_seq"] = "9".into();
        ask(&client, "STREAM.UPDATE.B", &config).await?;
        assert_refused(
            &empty,
            &new,
            &["--open", "-f"],
            &["B ends at sequence 3 of at least 9"],
        )
        .await?;
        for name in ["A", "B"] {
            publish_all(&client, [name.into()]).await?;
            let info = info(&client, name).await?;
            assert_eq!(info["state"]["messages"], 4);
            assert!(!info["config"]["metadata"].to_string().contains("migrate"));
        }
        Ok(())
    })
}

#[test]
fn a_cutover_is_not_repeated_over_a_stream_that_was_reopened() -> Outcome {
    run_within(LIMIT, async {
        let (old, new) = filled(&["A"]).await?;
        migrate(old.url(), new.url(), &["--cutover", "-f"]).await?;
        let (before, after) = (old.client().await?, new.client().await?);
        let mut config = info(&before, "A").await?["config"].take();
        config["subjects"] = json!(["A"]);
        ask(&before, "STREAM.UPDATE.A", &config).await?;
        publish_all(&before, ["A".into()]).await?;
        publish_all(&after, vec!["A".into(); 2]).await?;
        assert_refused(&old, &new, &["--cutover", "-f"], &["both sides: A"]).await
    })
}

#[test]
fn a_rollback_names_all_work_on_the_new_side() -> Outcome {
    run_within(LIMIT, async {
        let (old, new) = filled(&["AGAIN", "GONE", "PURGED", "READ"]).await?;
        migrate(old.url(), new.url(), &["--cutover", "-f"]).await?;
        let client = new.client().await?;
        patient::delete(&client, "AGAIN").await?;
        patient::delete(&client, "GONE").await?;
        for name in ["AGAIN", "NEW"] {
            create(&client, json!({"name": name})).await?;
            publish_all(&client, vec![name.into(); 2]).await?;
        }
        ask(&client, "STREAM.PURGE.PURGED", &json!({"keep": 1})).await?;
        create_consumer(&client, "READ", "late", json!({})).await?;
        work(&new, ("READ", "late"), 1, |_| true).await?;
        let reasons = [
            "stream AGAIN has 2 messages",
            "stream GONE was deleted",
            "stream NEW has 2 messages",
            "stream PURGED has lost 2 messages",
            "consumer late of READ",
        ];
        assert_refused(&old, &new, &["--rollback"], &reasons).await
    })
}

#[test]
fn a_rollback_skips_no_unfinished_message() -> Outcome {
    run_within(LIMIT, async {
        let (old, new) = sides(None, "").await?;
        let (before, after) = (old.client().await?, new.client().await?);
        for (name, config) in [
            ("HELD", json!({"metadata": {"natterjack.order_by": "subject"}})),
            ("SPENT", json!({"max_deliver": 1})),
            ("NARROWED", json!({})),
        ] {
            let subjects = [format!("{name}.*")];
            create(
                &before,
                json!({"name": name, "subjects": subjects, "retention": "workqueue"}),
            )
            .await?;
            create_consumer(&before, name, "w", config).await?;
            for key in ["a", "a", "b"] {
                publish_all(&before, [format!("{name}.{key}")]).await?;
            }
        }
        migrate(old.url(), new.url(), &["--cutover", "-f"]).await?;
        assert_eq!(work(&new, ("HELD", "w"), 2, |_| true).await?, [1, 3]);
        let consumer = new
            .jetstream()
            .await?
            .get_consumer_from_stream("w", "SPENT")
            .await?;
        patient::acknowledge(&after, &patient::take(&consumer, 1).await?[0], "-NAK").await?;
        assert_eq!(work(&new, ("SPENT", "w"), 2, |_| true).await?, [2, 3]);
        create_consumer(&after, "NARROWED", "w", json!({"filter_subject": "NARROWED.b"})).await?;
        assert_eq!(work(&new, ("NARROWED", "w"), 1, |_| true).await?, [3]);
        let reasons = [
            "w of HELD has finished",
            "w of SPENT has finished",
            "w of NARROWED has another filter",
        ];
        assert_refused(&old, &new, &["--rollback"], &reasons).await
    })
}

#[test]
fn messages_that_wait_for_their_key_are_not_skipped() -> Outcome {
    run_within(LIMIT, async {
        let (old, new) = sides(None, "").await?;
        let client = old.client().await?;
        create(&client, json!({"name": "S", "subjects": ["a", "b"]})).await?;
        create_consumer(
            &client,
            "S",
            "w",
            json!({"metadata": {"natterjack.order_by": "subject"}}),
        )
        .await?;
        for subject in ["a", "a", "b"] {
            publish_all(&client, [subject.into()]).await?;
        }
        // The second message is passed while the first is out, and stays undelivered after its ack.
        assert_eq!(work(&old, ("S", "w"), 2, |_| true).await?, [1, 3]);
        let said = migrate(old.url(), new.url(), &["--cutover", "-f"]).await?;
        assert!(!said.contains("gets up to"), "{said}");
        publish_all(&new.client().await?, ["b".into()]).await?;
        assert_eq!(work(&new, ("S", "w"), 2, |_| true).await?, [2, 4]);
        Ok(())
    })
}

#[test]
fn a_blocked_key_stays_blocked() -> Outcome {
    run_within(LIMIT, async {
        let (old, mut new) = sides(None, "").await?;
        let client = old.client().await?;
        create(&client, json!({"name": "S", "subjects": ["a", "b"]})).await?;
        create(&client, json!({"name": "DEAD"})).await?;
        let metadata = json!({"natterjack.order_by": "subject", "natterjack.dead_letter": "DEAD",
            "natterjack.on_dead_letter": "block"});
        create_consumer(&client, "S", "w", json!({"metadata": metadata})).await?;
        publish_all(&client, ["a".into()]).await?;
        let consumer = old.jetstream().await?.get_consumer_from_stream("w", "S").await?;
        patient::acknowledge(&client, &patient::take(&consumer, 1).await?[0], "+TERM").await?;
        eventually("the dead letter", LIMIT, || async {
            Ok((info(&client, "DEAD").await?["state"]["messages"] == 1).then_some(()))
        })
        .await?;
        migrate(old.url(), new.url(), &["--cutover", "-f"]).await?;
        new.kill().await?;
        new.restart().await?;
        let client = new.client().await?;
        for subject in ["a", "b"] {
            publish_all(&client, [subject.into()]).await?;
        }
        assert_eq!(work(&new, ("S", "w"), 1, |_| true).await?, [3]);
        assert_eq!(info(&client, "DEAD").await?["state"]["messages"], 1);
        Ok(())
    })
}

#[test]
fn a_consumer_of_the_last_messages_gets_no_earlier_ones() -> Outcome {
    run_within(LIMIT, async {
        let (old, new) = sides(None, "").await?;
        let client = old.client().await?;
        create(&client, json!({"name": "S", "subjects": ["a", "b"]})).await?;
        for subject in ["a", "a", "b", "b", "b"] {
            publish_all(&client, [subject.into()]).await?;
        }
        let config = json!({"deliver_policy": "last_per_subject", "filter_subject": ">", "ack_wait": 600_000_000_000_u64});
        create_consumer(&client, "S", "w", config).await?;
        assert_eq!(work(&old, ("S", "w"), 1, |_| false).await?, [2]);
        migrate(old.url(), new.url(), &["--cutover", "-f"]).await?;
        assert_eq!(work(&new, ("S", "w"), 2, |_| true).await?, [2, 5]);
        Ok(())
    })
}
