//! The plan, and the ways in which a cutover can fail and be undone.

use std::time::Duration;

use async_nats::{Client, ConnectOptions};
use natterjack_tests::{Outcome, Server, cluster, earlier_nats_server, eventually, patient, run_within};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Child;

use super::{
    LIMIT, ask, assert_same, create, create_consumer, end, info, migrate, publish_all, sides, start,
};

const SOON: Duration = Duration::from_secs(30);

#[test]
fn the_plan_names_what_is_needed_and_changes_nothing() -> Outcome {
    run_within(LIMIT, async {
        let old = Server::start().await?;
        let limited = "accounts { A { jetstream { max_file: 1000 }, users: [{user: a, password: a}] } }, no_auth_user: a";
        let new = Server::with_config(&format!("{limited}, max_payload: 1000")).await?;
        let (before, after) = (old.client().await?, new.client().await?);
        create(&before, json!({"name": "BIG", "max_bytes": 5000})).await?;
        for client in [&before, &after] {
            create(client, json!({"name": "BOTH"})).await?;
        }
        for flags in [&["--plan"][..], &["--cutover", "-f"]] {
            let done = end(start(old.url(), new.url(), flags)?).await?;
            assert_eq!(done.status.code(), Some(1));
            for need in ["jetstream { max_file: 5000 }", "exist on both sides: BOTH"] {
                assert!(done.stderr.contains(need), "{done:?}");
            }
        }
        let said = migrate(old.url(), new.url(), &["--plan", "--exclude", "BIG,BOTH"]).await?;
        assert!(
            said.contains("max_payload: 1048576") && said.contains("Nothing is needed first"),
            "{said}"
        );
        let mistyped = ["--cutover", "-f", "--exclude", "BIG,BOTH,BOHT"];
        let done = end(start(old.url(), new.url(), &mistyped)?).await?;
        assert!(
            !done.status.success() && done.stderr.contains(r#"neither side has "BOHT""#),
            "{done:?}"
        );
        assert_eq!(
            ask(&after, "STREAM.NAMES", &Value::Null).await?["streams"],
            json!(["BOTH"])
        );
        assert_eq!(info(&before, "BIG").await?["config"]["subjects"], json!(["BIG"]));
        Ok(())
    })
}

#[test]
#[ignore = "needs nats-server"]
fn the_plan_names_what_the_new_side_would_refuse() -> Outcome {
    run_within(LIMIT, async {
        let (old, new) = sides(Some(earlier_nats_server("2.10")?), "").await?;
        let (before, after) = (old.client().await?, new.client().await?);
        create(&before, json!({"name": "EVENTS", "subjects": ["*.events"]})).await?;
        create(&before, json!({"name": "S"})).await?;
        create_consumer(&before, "S", "hasty", json!({"ack_wait": -1})).await?;
        create(&after, json!({"name": "OTHER", "subjects": ["S"]})).await?;
        let done = end(start(old.url(), new.url(), &["--plan"])?).await?;
        assert_eq!(done.status.code(), Some(1));
        for need in [
            "stream EVENTS, which it refuses",
            "consumer hasty of S",
            "OTHER, which has subjects of S",
        ] {
            assert!(done.stderr.contains(need), "{done:?}");
        }
        Ok(())
    })
}

/// Starts a cutover that cannot end: the new server is paused as soon as the old one is being closed.
async fn stuck_cutover(old: &Server, new: &Server, max_pause: &str) -> Outcome<Child> {
    let mut tool = start(
        old.url(),
        new.url(),
        &["--cutover", "-f", "--max-pause", max_pause],
    )?;
    let mut lines = BufReader::new(tool.stderr.as_mut().ok_or("no pipe")?).lines();
    while !lines
        .next_line()
        .await?
        .ok_or("the tool has ended")?
        .contains("Closing the old side")
    {}
    new.signal(Signal::STOP)?;
    Ok(tool)
}

async fn is_closed(client: &Client) -> Outcome<bool> {
    Ok(info(client, "S").await?["config"]["subjects"] != json!(["s"]))
}

#[test]
#[ignore = "slow"]
fn an_unfinished_cutover_is_undone_or_completed() -> Outcome {
    run_within(LIMIT, async {
        let (old, new) = sides(None, "").await?;
        let (before, after) = (old.client().await?, new.client().await?);
        create(
            &before,
            json!({"name": "S", "subjects": ["s"], "republish": {"src": ">", "dest": "r.>"}}),
        )
        .await?;

        // A source that never catches up keeps each cutover waiting for three seconds.
        create(
            &before,
            json!({"name": "BLOCKED", "sources": [{"name": "S"}], "max_msg_size": 1}),
        )
        .await?;
        publish_all(&before, ["s".into()]).await?;
        let config = info(&before, "S").await?["config"].take();

        let done = end(stuck_cutover(&old, &new, "1s").await?).await?;
        assert!(
            done.status.code() == Some(1) && done.stderr.contains("was undone"),
            "{done:?}"
        );
        assert_eq!(info(&before, "S").await?["config"], config);
        new.signal(Signal::CONT)?;

        let tool = stuck_cutover(&old, &new, "1h").await?;
        let pid = tool.id().and_then(|id| Pid::from_raw(id.try_into().ok()?));
        kill_process(pid.ok_or("the tool has ended")?, Signal::HUP)?;
        assert!(end(tool).await?.stderr.contains("was undone"));
        new.signal(Signal::CONT)?;

        for is_undone in [true, false] {
            publish_all(&before, ["s".into()]).await?;
            let mut tool = stuck_cutover(&old, &new, "1h").await?;
            eventually("the close", SOON, || async {
                Ok(is_closed(&before).await?.then_some(()))
            })
            .await?;
            tool.kill().await?;
            new.signal(Signal::CONT)?;
            let plan = end(start(old.url(), new.url(), &["--plan"])?).await?;
            assert!(plan.stderr.contains("a cutover has closed"), "{plan:?}");
            if is_undone {
                migrate(old.url(), new.url(), &["--rollback"]).await?;
                assert_eq!(info(&before, "S").await?["config"], config);
            }
        }
        for _ in 0..2 {
            let said = migrate(old.url(), new.url(), &["--cutover", "-f"]).await?;
            assert!(said.contains("BLOCKED has not caught up with S"), "{said}");
        }
        assert_same(&before, &after).await?;

        publish_all(&after, ["s".into()]).await?;
        let refused = end(start(old.url(), new.url(), &["--rollback"])?).await?;
        assert!(
            refused.stderr.contains("that the old one lacks") && is_closed(&before).await?,
            "{refused:?}"
        );

        ask(&after, "STREAM.DELETE.S", &Value::Null).await?;
        let refused = end(start(old.url(), new.url(), &["--cutover", "-f"])?).await?;
        assert!(
            refused.stderr.contains("deleted since the cutover: S"),
            "{refused:?}"
        );
        Ok(())
    })
}

#[test]
fn several_accounts_move_together() -> Outcome {
    run_within(LIMIT, async {
        let account =
            |name| format!("{name} {{ jetstream: enabled, users: [{{user: {name}, password: {name}}}] }}");
        let system = "SYS { users: [{user: sys, password: sys}] }";
        let (old, new) = sides(
            None,
            &format!(
                "accounts {{ {}, {}, {system} }}, system_account: SYS",
                account("a"),
                account("b")
            ),
        )
        .await?;
        let url = |server: &Server, user| format!("nats://{user}:{user}@{}", server.address());
        let connect = |server: &Server, user: &str| {
            ConnectOptions::with_user_and_password(user.into(), user.into()).connect(server.url().to_owned())
        };
        for user in ["a", "b"] {
            let client = connect(&old, user).await?;
            create(&client, json!({"name": "S"})).await?;
            patient::publish(&client, "S", &[], user.into()).await?;
        }
        let with_system = ["--from", &url(&old, "sys"), "--cutover", "-f"];
        let refused = end(start(&url(&old, "a"), &url(&new, "a"), &with_system)?).await?;
        let needs: Vec<&str> = refused.stderr.lines().collect();
        let need = "--from and --to for the account b, which has 1 stream";
        assert!(
            !refused.status.success() && matches!(needs[..], [only] if only.ends_with(need)),
            "{refused:?}"
        );
        let shared = ["--from", &url(&old, "b"), "--to", &url(&new, "a")];
        let refused = end(start(&url(&old, "a"), &url(&new, "a"), &shared)?).await?;
        assert!(refused.stderr.contains("are the same account"), "{refused:?}");
        let refused = end(start(&url(&old, "a"), &url(&new, "b"), &shared)?).await?;
        assert!(
            !refused.status.success() && refused.stderr.contains("the account a would move to b"),
            "{refused:?}"
        );
        let flags = [
            "--from",
            &url(&old, "b"),
            "--to",
            &url(&new, "b"),
            "--from",
            &url(&old, "sys"),
            "--cutover",
            "-f",
        ];
        let said = migrate(&url(&old, "a"), &url(&new, "a"), &flags).await?;
        assert!(
            said.contains("Moved 2 streams") && !said.contains("a:a"),
            "{said}"
        );
        for user in ["a", "b"] {
            assert_same(&connect(&old, user).await?, &connect(&new, user).await?).await?;
        }
        Ok(())
    })
}

#[test]
fn republished_messages_reach_their_stream_before_it_is_closed() -> Outcome {
    run_within(LIMIT, async {
        let (old, new) = sides(None, "").await?;
        let (before, after) = (old.client().await?, new.client().await?);
        create(&before, json!({"name": "A", "subjects": ["a.*"]})).await?;
        for (name, src, dest) in [("M", "m.*", "a.$1"), ("Z", "z.*", "m.{{wildcard(1)}}")] {
            create(
                &before,
                json!({"name": name, "subjects": [src], "republish": {"src": src, "dest": dest}}),
            )
            .await?;
        }
        let publish_until_closed = async { while before.request("z.1", "".into()).await.is_ok() {} };
        let (moved, ()) = tokio::join!(
            migrate(old.url(), new.url(), &["--cutover", "-f"]),
            publish_until_closed
        );
        moved?;
        assert_eq!(
            info(&after, "A").await?["state"]["messages"],
            info(&after, "Z").await?["state"]["messages"]
        );
        Ok(())
    })
}

#[test]
fn a_full_stream_is_copied_within_the_limit_of_its_account() -> Outcome {
    run_within(LIMIT, async {
        let limited = "accounts { A { jetstream { max_file: 30000 }, users: [{user: a, password: a}] } }, no_auth_user: a";
        let (old, new) = sides(None, limited).await?;
        let before = old.client().await?;
        create(&before, json!({"name": "S", "max_bytes": 20000})).await?;
        for _ in 0..2 {
            for _ in 0..25 {
                patient::publish(&before, "S", &[], vec![0; 1000].into()).await?;
            }
            migrate(old.url(), new.url(), &[]).await?;
        }
        assert_same(&before, &new.client().await?).await
    })
}

#[test]
fn an_offline_stream_does_not_keep_the_others_closed() -> Outcome {
    run_within(LIMIT, async {
        let (mut old, new) = (cluster(3, "").await?, Server::start().await?);
        let mut leaders = Vec::new();
        let client = old[0].client().await?;
        for name in ["S", "A", "B"] {
            create(&client, json!({"name": name, "subjects": [name.to_lowercase()]})).await?;
            let leader = info(&client, name).await?["cluster"]["leader"].take();
            leaders.push(leader.as_str().ok_or("no leader")?[1..].parse::<usize>()? - 1);
        }
        migrate(old[0].url(), new.url(), &["--cutover", "-f"]).await?;
        let other = leaders
            .iter()
            .find(|at| **at != leaders[0])
            .ok_or("one server has all streams")?;
        old[*other].kill().await?;
        let survivor = &old[leaders[0]];
        let _rollback = start(survivor.url(), new.url(), &["--rollback", "-f"])?;
        let client = survivor.client().await?;
        eventually("the open stream", SOON, || async {
            Ok((!is_closed(&client).await?).then_some(()))
        })
        .await
    })
}
