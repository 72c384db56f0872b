//! Turns a seed into steps. Most are valid but for one or two values, and are aimed at streams that hold messages.

mod calls;
pub(crate) mod fields;
pub(crate) mod messages;
pub(crate) mod schema;
mod tiers;
pub(crate) mod values;

use natterjack_tests::Noise;
use serde_json::{Value, json};

use self::fields::merge;
use self::values::{CONSUMERS, STREAMS, Values};
use crate::step::{Action, Message, Step};

/// The call of the ordinary requests that create streams, consumers and messages for the other steps.
pub(crate) const SET_UP: &str = "set-up";

/// The steps of `seed`: a set-up, `count` random requests with what they need, and two restarts.
pub(crate) fn steps(seed: u64, servers: usize, count: usize) -> Vec<Step> {
    let mut generator = Generator {
        values: Values {
            noise: Noise::new(seed),
            stream: 0,
            consumer: 0,
            servers,
        },
        steps: Vec::new(),
    };
    for stream in 0..STREAMS {
        generator.values.stream = stream;
        generator.set_up_stream();
    }
    let kill = generator.values.chance(50);
    for done in 0..count {
        if done == count * 3 / 4 {
            generator.push("restart", Action::Restart { kill });
        }
        generator.random_step();
    }
    generator.push("restart", Action::Restart { kill: !kill });
    generator.steps
}

#[derive(Debug)]
struct Generator {
    values: Values,
    steps: Vec<Step>,
}

impl Generator {
    fn push(&mut self, call: &'static str, action: Action) {
        self.steps.push(Step {
            call,
            stream: self.values.stream,
            server: self.values.below(self.values.servers),
            action,
        });
    }

    fn random_step(&mut self) {
        // Stay with a stream for a while, so that odd values meet each other.
        if self.values.chance(15) {
            self.values.stream = self.values.below(STREAMS + 2) % STREAMS;
        }
        if self.values.chance(40) {
            self.values.consumer = self.values.below(CONSUMERS);
        }
        match self.values.below(100) {
            0..=6 => self.create_stream(),
            7..=12 => self.update_stream(),
            13..=21 => self.create_consumer(),
            22..=25 => self.update_consumer(),
            26..=30 => self.restore(),
            31..=32 => self.forged_origin(),
            33 => self.incoming_stream(),
            34 => self.monitoring_request(),
            35 => self.tiered_stream(),
            36 => self.update_tier(),
            37..=54 => self.listed_call(),
            55..=56 => self.system_call(),
            57..=74 => self.publish(),
            75..=77 => self.atomic_batch(),
            78..=80 => self.fast_batch(),
            81..=88 => self.pull(),
            _ => self.ack(),
        }
    }

    fn set_up(&mut self, call: &str, body: &Value) {
        let call = self.values.expand(call);
        self.push(SET_UP, Action::Send(Message::api(&call, body)));
    }

    /// Creates the stream unless it exists, with two consumers and some messages.
    fn set_up_stream(&mut self) {
        let config = self.stream_config();
        self.set_up("STREAM.CREATE.{S}", &config);
        let first = self.values.below(CONSUMERS);
        for consumer in [first, 0] {
            self.values.consumer = consumer;
            self.set_up_consumer();
        }
        for _ in 0..4 {
            let message = self.ordinary_message(&[]);
            self.push(SET_UP, Action::Send(message));
        }
    }

    fn set_up_consumer(&mut self) {
        let request = self.consumer_request();
        self.set_up("CONSUMER.CREATE.{S}.{c}", &request);
    }

    /// A valid configuration. Each stream has its own features, since many exclude each other.
    fn stream_config(&mut self) -> Value {
        let values = &mut self.values;
        let mut config = json!({
            "name": values.expand("{S}"),
            "subjects": [values.expand("{s}.>")],
            "storage": values.pick(&["file", "file", "memory"]),
            "num_replicas": values.pick(&[1, values.servers, values.servers]),
            "allow_direct": true, "allow_rollup_hdrs": true, "allow_msg_ttl": true, "allow_atomic": true, "allow_batched": true,
        });
        let stream = values.stream;
        let features = match stream {
            0 => json!({"allow_msg_schedules": true}),
            1 => json!({"retention": values.pick(&["workqueue", "interest"]), "allow_msg_schedules": true}),
            messages::COUNTER_STREAM => json!({"allow_msg_counter": true, "allow_msg_ttl": null}),
            3 if values.chance(30) => {
                json!({"mirror": {"name": "S0"}, "subjects": null, "allow_atomic": null, "allow_batched": null})
            }
            3 => json!({"sources": [{"name": "S0"}, {"name": "S4"}]}),
            4 => json!({"max_msgs_per_subject": 2, "subject_delete_marker_ttl": 1_000_000_000}),
            _ => json!({"compression": "s2", "max_msgs": 10, "discard": values.pick(&["old", "new"])}),
        };
        merge(&mut config, &features);
        self.vary_tier(&mut config);
        config
    }

    /// A valid request for a consumer: plain, with our extensions, push, or with a priority group.
    fn consumer_request(&mut self) -> Value {
        let values = &mut self.values;
        let mut config = json!({"durable_name": values.expand("{c}"), "ack_policy": "explicit"});
        let features = match values.consumer {
            0 => json!({}),
            1 => json!({"max_deliver": 2, "ack_wait": 200_000_000, "metadata": {
                "natterjack.order_by": values.pick(&["subject", "tokens:2", "header:Key"]),
                "natterjack.dead_letter": "s5.dead.0",
                "natterjack.max_delayed": "5",
                "natterjack.on_dead_letter": values.pick(&["block", "continue"]),
                "natterjack.on_disconnect": values.pick(&["redeliver", "wait"]),
                "natterjack.dead_letter_expired": values.pick(&["true", "false"]),
            }}),
            2 => json!({
                "deliver_subject": values.expand("out.{S}.{c}"),
                "ack_policy": values.pick(&["explicit", "all", "none"]),
            }),
            _ => json!({
                "priority_groups": ["g"],
                "priority_policy": values.pick(&["overflow", "overflow", "pinned_client", "prioritized"]),
            }),
        };
        merge(&mut config, &features);
        if values.stream == 1 {
            // The filters of a work queue's consumers must not overlap.
            config["filter_subject"] = json!(["s1.a.>", "s1.b.>", "s1.c.0", "s1.c.1"][values.consumer]);
        }
        json!({"stream_name": values.expand("{S}"), "config": config})
    }
}
