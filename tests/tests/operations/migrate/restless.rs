//! Streams that the server keeps writing to after they are closed.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use natterjack_tests::{Outcome, eventually, nats_server, patient, run_within};
use serde_json::json;

use super::{LIMIT, create, end, info, messages, migrate, publish_all, sides, start};

const JOBS: u64 = 150;

/// Each job is due once, and they are due throughout the cutover. So are the expiries of keys.
async fn everything_happens_once(program: Option<PathBuf>) -> Outcome {
    let (old, new) = sides(program, "").await?;
    let (before, after) = (old.client().await?, new.client().await?);
    for config in [
        json!({"name": "JOBS", "subjects": ["later.*", "due.*"], "allow_msg_schedules": true}),
        json!({"name": "COPY", "mirror": {"name": "JOBS"}}),
        json!({"name": "TICKS", "subjects": ["clock.*", "tick"], "allow_msg_schedules": true}),
        json!({"name": "KEYS", "subjects": ["key.*"], "max_msgs_per_subject": 1, "allow_msg_ttl": true,
            "subject_delete_marker_ttl": 600_000_000_000_u64}),
    ] {
        create(&before, config).await?;
    }
    let first = std::time::SystemTime::now() + Duration::from_millis(500);
    for n in 0..JOBS {
        let due = jiff::Timestamp::try_from(first + Duration::from_millis(n * 20))?;
        let (at, target) = (format!("@at {due}"), format!("due.{n}"));
        let schedule = [("Nats-Schedule", &*at), ("Nats-Schedule-Target", &*target)];
        patient::publish(&before, &format!("later.{n}"), &schedule, "".into()).await?;
        let ttl = format!("{}s", 1 + n % 3);
        patient::publish(
            &before,
            &format!("key.{n}"),
            &[("Nats-TTL", &ttl)],
            "value".into(),
        )
        .await?;
    }
    // These never end, and leave no quiet moment.
    for n in 0..10 {
        let schedule = [("Nats-Schedule", "@every 1s"), ("Nats-Schedule-Target", "tick")];
        patient::publish(&before, &format!("clock.{n}"), &schedule, "".into()).await?;
        // Spreads their ticks over each second.
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    migrate(old.url(), new.url(), &["--cutover", "-f"]).await?;
    eventually("all jobs and markers", Duration::from_secs(60), || async {
        let (jobs, keys) = (messages(&after, "JOBS").await?, messages(&after, "KEYS").await?);
        let mut counts = BTreeMap::new();
        for job in &jobs {
            *counts
                .entry(job["subject"].as_str().ok_or("no subject")?)
                .or_insert(0) += 1;
        }
        let is_done = counts.keys().all(|subject| subject.starts_with("due."))
            && keys.iter().all(|key| key["data"].is_null())
            && info(&after, "COPY").await?["state"]["last_seq"] == JOBS * 2;
        if is_done {
            assert_eq!(
                [counts.len(), jobs.len(), keys.len()].map(|count| count as u64),
                [JOBS; 3]
            );
        }
        Ok(is_done.then_some(()))
    })
    .await?;

    // The old side's own messages do not hide a publish on the new one.
    publish_all(&after, ["tick".into()]).await?;
    let refused = end(start(old.url(), new.url(), &["--rollback"])?).await?;
    assert!(
        refused
            .stderr
            .trim_end()
            .ends_with(": stream TICKS has 1 message on the new side that the old one lacks"),
        "{refused:?}"
    );
    Ok(())
}

#[test]
#[ignore = "slow"]
fn schedules_and_expiries_happen_once() -> Outcome {
    run_within(LIMIT, everything_happens_once(None))
}

#[test]
#[ignore = "needs nats-server"]
fn schedules_and_expiries_of_nats_server_happen_once() -> Outcome {
    run_within(LIMIT, everything_happens_once(Some(nats_server()?)))
}
