//! Compares the counts of `natterjack-changes` with what a server deletes, for random streams and changes.
#![expect(clippy::print_stderr, reason = "the test harness shows it with a failure")]

use std::time::{Duration, Instant};

use natterjack_changes::{Api, Count, consumer, stream};
use natterjack_client::Client;
use natterjack_jsapi::GoTime;
use natterjack_subject::matches;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use crate::support::Server;

const SUBJECTS: [&str; 5] = ["s.a.1", "s.a.2", "s.b.1", "s.b.2", "s.c.1"];
const FILTERS: [&str; 5] = ["s.>", "s.a.*", "s.b.*", "s.*.1", "s.c.1"];

struct Connection(Client);

impl Api for Connection {
    async fn call(&self, call: &str, body: &Value) -> Option<Value> {
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let reply = self.0.request(format!("$JS.API.{call}"), body).await.unwrap();
        serde_json::from_slice(reply.payload()).ok()
    }
}

/// The stream `S`, and a model of it.
struct Case<'a> {
    api: &'a Connection,
    random: StdRng,
    /// Sequences and subjects.
    messages: Vec<(u64, &'static str)>,
    /// The filter of consumer `C<index>`, and the sequence up to which it has acknowledged.
    consumers: Vec<(&'static str, u64)>,
}

impl Case<'_> {
    async fn call(&self, call: &str, body: Value) -> Value {
        let response = self.api.call(call, &body).await.unwrap();
        assert!(response["error"].is_null(), "{call} {body}: {response}");
        response
    }

    async fn info(&self) -> Value {
        self.call("STREAM.INFO.S", Value::Null).await
    }

    fn pick(&mut self, from: [&'static str; 5]) -> &'static str {
        from[self.random.random_range(0..from.len())]
    }

    async fn fill(&mut self, retention: &str, consumers: usize) {
        let mut config =
            json!({"name": "S", "subjects": ["s.>"], "storage": "memory", "retention": retention});
        config["discard"] = if self.random.random() { "old" } else { "new" }.into();
        self.call("STREAM.CREATE.S", config).await;
        for index in 0..consumers {
            let filter = self.pick(FILTERS);
            let config = json!({"durable_name": format!("C{index}"), "ack_policy": "explicit", "filter_subject": filter});
            self.call(
                &format!("CONSUMER.CREATE.S.C{index}"),
                json!({"stream_name": "S", "config": config}),
            )
            .await;
            self.consumers.push((filter, 0));
        }
        for seq in 1..=self.random.random_range(20..40) {
            let subject = self.pick(SUBJECTS);
            let size = if self.random.random_bool(0.1) { 90 } else { 1 };
            self.api.0.request(subject, "x".repeat(size)).await.unwrap();
            if retention == "limits" && self.random.random_bool(0.15) {
                self.call("STREAM.MSG.DELETE.S", json!({"seq": seq})).await;
            } else {
                self.messages.push((seq, subject));
            }
        }
        for index in 0..consumers {
            self.acknowledge_some(index).await;
        }
        if retention == "interest" {
            self.messages = self.needed();
            self.wait_for_at_most(self.messages.len() as u64).await;
        }
    }

    async fn acknowledge_some(&mut self, index: usize) {
        let (filter, up_to) = (self.consumers[index].0, self.random.random_range(0..30));
        for (seq, subject) in &self.messages {
            if *seq <= up_to && matches(subject.as_bytes(), filter.as_bytes()) {
                let next = format!("$JS.API.CONSUMER.MSG.NEXT.S.C{index}");
                let inbox = self.api.0.new_inbox();
                let mut delivered = self.api.0.subscribe(&inbox).await.unwrap();
                self.api.0.publish_request(&next, &inbox, "1").await.unwrap();
                let message = delivered.next().await.unwrap();
                self.api
                    .0
                    .request(message.reply().unwrap(), "+ACK")
                    .await
                    .unwrap();
            }
        }
        self.consumers[index].1 = up_to;
    }

    fn needed(&self) -> Vec<(u64, &'static str)> {
        let is_needed = |(seq, subject): &(u64, &str)| {
            let mut consumers = self.consumers.iter();
            consumers.any(|(filter, floor)| seq > floor && matches(subject.as_bytes(), filter.as_bytes()))
        };
        self.messages.iter().copied().filter(is_needed).collect()
    }

    /// Returns the number of messages, once it is low enough: servers delete some after their response.
    async fn wait_for_at_most(&self, most: u64) -> u64 {
        let deadline = Instant::now() + Duration::from_secs(30);
        loop {
            let stored = self.info().await["state"]["messages"].as_u64().unwrap();
            if stored <= most {
                return stored;
            }
            assert!(
                Instant::now() < deadline,
                "{stored} messages remain, not {most}; consumers: {:?}",
                self.consumers
            );
            // No event tells of these deletions.
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Applies a change whose preview was `count`, and which deletes at least `least` messages.
    async fn check(&self, count: Count, least: usize, call: &str, body: Value) {
        let before = self.messages.len() as u64;
        eprintln!("{call} {body}: {count:?} of {before}");
        self.call(call, body).await;
        let least = if let Count::Exactly(number) = count {
            number
        } else {
            least as u64
        };
        let deleted = before - self.wait_for_at_most(before - least).await;
        match count {
            Count::Exactly(number) => assert_eq!(deleted, number),
            Count::AtMost(number) => assert!(deleted <= number, "{deleted} were deleted"),
        }
    }

    async fn edit(&self, key: &str, value: Value, least: usize) -> Count {
        let info = self.info().await;
        let mut new = info["config"].clone();
        new[key] = value;
        let count = stream::edit(self.api, &info, &new).await.unwrap().deleted;
        self.check(count, least, "STREAM.UPDATE.S", new).await;
        count
    }

    async fn limit(&mut self, key: &str, most: u64) {
        self.fill("limits", 0).await;
        let limit = self.random.random_range(most / 10 + 1..most);
        let count = self.edit(key, limit.into(), 0).await;
        assert!(
            key == "max_bytes" || matches!(count, Count::Exactly(_)),
            "{key}: {count:?}"
        );
        // A stream that discards new messages may now be beyond its limit.
        if count.number() == 0 {
            self.edit("discard", "old".into(), 0).await;
        }
    }

    /// Time goes on, so this compares with the stored timestamps instead of applying the limit.
    async fn age(&mut self) {
        self.fill("limits", 0).await;
        let older = self.random.random_range(0..self.messages.len());
        let first_kept = self
            .call("STREAM.MSG.GET.S", json!({"seq": self.messages[older].0}))
            .await;
        let info = self.info().await;
        let time = |value: &Value| GoTime::parse(value.as_str().unwrap()).unwrap().0;
        let new = json!({"max_age": time(&info["ts"]) - time(&first_kept["message"]["time"])});
        assert_eq!(
            stream::edit(self.api, &info, &new).await.unwrap().deleted,
            Count::Exactly(older as u64)
        );
    }

    async fn purge(&mut self) {
        self.fill("limits", 0).await;
        let mut request = match self.random.random_range(0..3) {
            0 => json!({"seq": self.random.random_range(1..45)}),
            1 => json!({"keep": self.random.random_range(1..20)}),
            _ => json!({}),
        };
        if self.random.random_bool(0.6) {
            request["filter"] = self.pick(FILTERS).into();
        }
        let count = stream::purge(self.api, &self.info().await, &request)
            .await
            .unwrap()
            .deleted;
        let may_be_bound = request["seq"].is_u64() && request["filter"].is_string();
        assert!(
            may_be_bound || matches!(count, Count::Exactly(_)),
            "{request}: {count:?}"
        );
        self.check(count, 0, "STREAM.PURGE.S", request).await;
    }

    async fn become_interest(&mut self) {
        let consumers = self.random.random_range(0..4);
        self.fill("limits", consumers).await;
        // Messages that no filter matches may stay.
        let needed = self.needed();
        let is_released = |message: &&(u64, &str)| {
            let mut filters = self.consumers.iter().map(|(filter, _)| filter.as_bytes());
            !needed.contains(message) && filters.any(|filter| matches(message.1.as_bytes(), filter))
        };
        let least = self.messages.iter().filter(is_released).count();
        self.edit("retention", "interest".into(), least).await;
    }

    async fn change_consumer(&mut self, is_deleted: bool) {
        let consumers = self.random.random_range(1..4);
        self.fill("interest", consumers).await;
        let info = self.call("CONSUMER.INFO.S.C0", Value::Null).await;
        if is_deleted {
            self.consumers.remove(0);
            let count = consumer::delete(self.api, &info).await.unwrap().deleted;
            let least = self.messages.len() - self.needed().len();
            return self
                .check(count, least, "CONSUMER.DELETE.S.C0", Value::Null)
                .await;
        }
        let mut new = info["config"].clone();
        self.consumers[0].0 = self.pick(FILTERS);
        new["filter_subject"] = self.consumers[0].0.into();
        let count = consumer::edit(self.api, &info, &new).await.unwrap().deleted;
        let least = self.messages.len() - self.needed().len();
        self.check(
            count,
            least,
            "CONSUMER.CREATE.S.C0",
            json!({"stream_name": "S", "config": new}),
        )
        .await;
    }
}

async fn compare(server: &Server) {
    let api = Connection(natterjack_client::connect(server.url()).await.unwrap());
    for seed in 0..120 {
        eprintln!("seed {seed}");
        let mut case = Case {
            api: &api,
            random: StdRng::seed_from_u64(seed),
            messages: Vec::new(),
            consumers: Vec::new(),
        };
        match seed % 10 {
            0 => case.limit("max_msgs", 40).await,
            1 => case.limit("max_bytes", 1000).await,
            2 => case.limit("max_msgs_per_subject", 9).await,
            3 => case.age().await,
            4..=6 => case.purge().await,
            7 => case.become_interest().await,
            kind => case.change_consumer(kind == 8).await,
        }
        case.call("STREAM.DELETE.S", Value::Null).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn previews_match_what_is_deleted() {
    Box::pin(compare(&Server::start())).await;
}

#[tokio::test]
#[ignore = "needs nats-server"]
async fn previews_match_what_nats_server_deletes() {
    Box::pin(compare(&Server::nats_server("server_name: peer"))).await;
}
