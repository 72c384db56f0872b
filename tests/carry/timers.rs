//! Schedules and expiries that are due around the move. Each must happen once, on either side.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use natterjack_tests::Outcome;
use serde_json::{Value, json};

use crate::deployment::{SECOND_NS, merge, stream_config};
use crate::plan::{Dice, Plan};
use crate::site::{Api, LIMIT, until_equal};
use crate::state;

const STREAM: &str = "TIMERS";
const JOBS: usize = 6;
/// The time within which all are due.
const SPAN_MS: usize = 3000;

pub(crate) async fn start(side: &Api, plan: &Plan, dice: &mut Dice) -> Outcome {
    let mut config = stream_config(STREAM, plan, dice);
    let own = json!({
        "subjects": ["later.*", "due.*", "lease.*"], "allow_msg_schedules": true, "allow_msg_ttl": true, "max_age": 0,
        "subject_delete_marker_ttl": dice.pick(&[0, SECOND_NS]),
    });
    merge(&mut config, &own);
    side.insist(&format!("STREAM.CREATE.{STREAM}"), &config).await?;
    for n in 0..JOBS {
        let due = SystemTime::now() + Duration::from_millis(dice.below(SPAN_MS) as u64);
        let headers = [
            ("Nats-Msg-Id", format!("later{n}")),
            (
                "Nats-Schedule",
                format!("@at {}", jiff::Timestamp::try_from(due)?),
            ),
            ("Nats-Schedule-Target", format!("due.{n}")),
        ];
        let scheduled = side.publish(&format!("later.{n}"), &headers, "job").await?;
        let headers = [
            ("Nats-Msg-Id", format!("lease{n}")),
            ("Nats-TTL", format!("{}s", 1 + n % 3)),
        ];
        let leased = side.publish(&format!("lease.{n}"), &headers, "lease").await?;
        if let Some(refusal) = [scheduled, leased].iter().find(|ack| !ack["error"].is_null()) {
            return Err(refusal.to_string().into());
        }
    }
    Ok(())
}

pub(crate) async fn check(side: &Api) -> Outcome {
    let expected = BTreeMap::from_iter((0..JOBS).map(|n| (format!("due.{n}"), 1)));
    until_equal("timers", LIMIT / 3, async || {
        let mut found = BTreeMap::new();
        let is_marker = |message: &Value| message["data"].is_null();
        for message in state::messages(side, STREAM)
            .await?
            .iter()
            .filter(|message| !is_marker(message))
        {
            *found
                .entry(message["subject"].as_str().unwrap_or_default().to_owned())
                .or_insert(0) += 1;
        }
        Ok((found != expected).then(|| format!("{STREAM} has {found:?}")))
    })
    .await
}
