//! Applications that go on during the move: a publisher, a watcher of its stream, and one that changes the lists.

use std::cell::Cell;
use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::try_join_all;
use natterjack_tests::Outcome;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::consumers;
use crate::deployment::stream_config;
use crate::plan::{Dice, Plan, Way};
use crate::site::{Api, LIMIT};
use crate::state;

const STREAM: &str = "LEDGER";
const PUBLISH_INTERVAL: Duration = Duration::from_millis(10);
const CHURN_INTERVAL: Duration = Duration::from_millis(100);
/// More consumers than a page of their list has.
const MANY: usize = 270;

#[derive(Debug, Default)]
pub(crate) struct Traffic {
    /// The number of messages that the old side has acknowledged, which is also the last sequence that a watcher has seen.
    pub(crate) acknowledged: Cell<u64>,
    /// How many more consumers come and go, and with the first of them streams. A cutover waits for that to end, or fails.
    pub(crate) changes_left: Cell<usize>,
    consumers: usize,
}

async fn create_consumer(side: &Api, name: &str, more: Value) -> Outcome<Value> {
    let mut config = json!({"durable_name": name, "ack_policy": "explicit"});
    crate::deployment::merge(&mut config, &more);
    let request = json!({"stream_name": STREAM, "config": config});
    side.insist(&format!("CONSUMER.CREATE.{STREAM}.{name}"), &request)
        .await?;
    Ok(config)
}

fn id(n: u64) -> [(&'static str, String); 1] {
    [("Nats-Msg-Id", format!("entry{n}"))]
}

impl Traffic {
    pub(crate) async fn prepare(side: &Api, plan: &Plan, dice: &mut Dice) -> Outcome<Self> {
        let mut config = stream_config(STREAM, plan, dice);
        config["subjects"] = json!(["ledger"]);
        side.insist(&format!("STREAM.CREATE.{STREAM}"), &config).await?;
        let consumers = if plan.old.count == 1 && dice.chance(15) {
            MANY
        } else {
            3
        };
        let names = Vec::from_iter((0..consumers).map(|n| format!("reader{n}")));
        for some in names.chunks(30) {
            try_join_all(some.iter().map(|name| create_consumer(side, name, json!({})))).await?;
        }
        Ok(Self {
            consumers,
            ..Self::default()
        })
    }

    /// Runs until it is dropped. Requests fail while the old side is closed or down.
    pub(crate) async fn run(&self, side: &Api) -> Infallible {
        tokio::select! {
            never = self.publish(side) => never,
            never = self.churn(side) => never,
        }
    }

    async fn publish(&self, side: &Api) -> Infallible {
        loop {
            let n = self.acknowledged.get() + 1;
            if side
                .try_publish("ledger", &id(n), &n.to_string())
                .await
                .is_ok_and(|ack| ack["error"].is_null())
            {
                self.acknowledged.set(n);
            }
            // The pace of the load.
            sleep(PUBLISH_INTERVAL).await;
        }
    }

    /// The names sort first, so each change moves all later entries of a list.
    async fn churn(&self, side: &Api) -> Infallible {
        let mut n = 0_u64;
        loop {
            // The pace of the changes.
            sleep(CHURN_INTERVAL).await;
            n += 1;
            let (now, before) = (format!("A{n}"), format!("A{}", n - 1));
            let consumer =
                json!({"stream_name": STREAM, "config": {"durable_name": now, "ack_policy": "explicit"}});
            let calls = [
                (format!("CONSUMER.CREATE.{STREAM}.{now}"), consumer.to_string()),
                (format!("CONSUMER.DELETE.{STREAM}.{before}"), String::new()),
                (format!("STREAM.CREATE.{now}"), json!({"name": now}).to_string()),
                (format!("STREAM.DELETE.{before}"), String::new()),
            ];
            let count = match self.changes_left.get() {
                0 => 0,
                1..10 => 2,
                _ => 4,
            };
            self.changes_left.update(|left| left.saturating_sub(1));
            for (call, request) in &calls[..count] {
                let _may_fail = natterjack_tests::api(&side.0, call, request).await;
            }
        }
    }

    /// The new side must have the first `promised` messages, and continue where its applications are.
    pub(crate) async fn check(&self, side: &Api, plan: &Plan, promised: u64) -> Outcome {
        let stored = state::messages(side, STREAM).await?;
        let is_in_order = (1_u64..)
            .zip(&stored)
            .all(|(n, message)| state::data(message) == n.to_string());
        let count = stored.len() as u64;
        if !is_in_order || count < promised {
            return Err(
                format!("{STREAM} has {count} of {promised} messages; in order: {is_in_order}").into(),
            );
        }
        let names = side
            .insist(&format!("CONSUMER.NAMES.{STREAM}"), &Value::Null)
            .await?;
        let names = names["consumers"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str);
        let readers = names.filter(|name| name.starts_with("reader")).count();
        if readers != self.consumers {
            return Err(format!("{STREAM} has {readers} of {} consumers", self.consumers).into());
        }
        if count > 0
            && plan.carries_ids()
            && side.publish("ledger", &id(count), "again").await?["duplicate"] != true
        {
            return Err(format!("{STREAM} stores its last message twice").into());
        }
        // After a restore from a backup, the manual tells applications to start again.
        let seen = if plan.way == Way::Backup {
            count
        } else {
            self.acknowledged.get().max(count)
        };
        let start = json!({"deliver_policy": "by_start_sequence", "opt_start_seq": seen + 1});
        let watcher = create_consumer(side, "watcher", start).await?;
        side.publish("ledger", &id(u64::MAX), "news").await?;
        let got = consumers::pull(side, STREAM, &watcher, 1, LIMIT / 6).await?;
        match got.first().is_some_and(|message| message.payload == "news") {
            true => Ok(()),
            false => Err(format!("a watcher that has seen {seen} gets {got:?}").into()),
        }
    }
}
