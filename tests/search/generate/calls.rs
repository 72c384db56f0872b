//! Steps that call the JetStream API.

use serde_json::{Value, json};

use super::Generator;
use super::fields::merge;
use crate::origin;
use crate::step::{Action, Message, Reply, encode};

/// A call whose body is one struct of `natterjack-jsapi`, or none.
#[derive(Debug, Clone, Copy)]
struct Call {
    subject: &'static str,
    root: &'static str,
    /// A valid body, which is then varied.
    body: &'static str,
    weight: usize,
}

const fn call(subject: &'static str, root: &'static str, body: &'static str, weight: usize) -> Call {
    Call {
        subject,
        root,
        body,
        weight,
    }
}

#[rustfmt::skip]
const CALLS: &[Call] = &[
    call("INFO", "", "", 1),
    call("STREAM.NAMES", "StreamList", "{}", 1),
    call("STREAM.LIST", "StreamList", "{}", 1),
    call("STREAM.INFO.{S}", "StreamInfoRequest", r#"{"subjects_filter":">","deleted_details":true}"#, 4),
    call("STREAM.EXPLAIN.{S}", "StreamInfoRequest", "{}", 1),
    call("STREAM.DELETE.{S}", "", "", 1),
    call("STREAM.PURGE.{S}", "Purge", "{}", 8),
    call("STREAM.FILL.{S}", "Fill", r#"{"after":4,"last_seq":9}"#, 1),
    call("STREAM.TIER.{S}", "TierRequest", "{}", 2),
    call("TIER.LIST", "ListRequest", r#"{"tier":"cold"}"#, 2),
    call("TIER.SAVE", "SaveRequest", r#"{"tier":"cold"}"#, 1),
    call("TIER.RESTORE", "RestoreRequest", r#"{"tier":"cold"}"#, 2),
    call("STREAM.MSG.GET.{S}", "MsgGet", r#"{"seq":2}"#, 5),
    call("STREAM.MSG.DELETE.{S}", "MsgDelete", r#"{"seq":2}"#, 4),
    call("STREAM.SNAPSHOT.{S}", "Snapshot", r#"{"deliver_subject":"out.snapshot"}"#, 3),
    call("STREAM.PEER.REMOVE.{S}", "RemovePeer", r#"{"peer":"n2"}"#, 1),
    call("STREAM.PEER.EVACUATE.{S}", "RemovePeer", r#"{"peer":"n2"}"#, 1),
    call("STREAM.CANCEL_MOVE.{S}", "", "", 1),
    call("STREAM.LEADER.STEPDOWN.{S}", "StepDown", "{}", 2),
    call("STREAM.TEMPLATE.CREATE.T", "Template", r#"{"name":"T","max_streams":2,"config":{"subjects":["t.*"]}}"#, 2),
    call("STREAM.TEMPLATE.INFO.T", "", "", 1),
    call("STREAM.TEMPLATE.DELETE.T", "", "", 1),
    call("STREAM.TEMPLATE.NAMES", "ConsumerList", "{}", 1),
    call("CONSUMER.NAMES.{S}", "ConsumerList", "{}", 1),
    call("CONSUMER.LIST.{S}", "ConsumerList", "{}", 1),
    call("CONSUMER.INFO.{S}.{c}", "", "", 2),
    call("CONSUMER.EXPLAIN.{S}.{c}", "", "", 2),
    call("CONSUMER.UNBLOCK.{S}.{c}", "Unblock", r#"{"all":true}"#, 2),
    call("STREAM.REDRIVE.{S}.{c}", "Redrive", r#"{"letter":{"stream":"S5","seq":1},"seq":1,"subject":"{s}.a.1"}"#, 5),
    call("CONSUMER.DELETE.{S}.{c}", "", "", 1),
    call("CONSUMER.PAUSE.{S}.{c}", "Pause", "{}", 3),
    call("CONSUMER.UNPIN.{S}.c3", "Unpin", r#"{"group":"g"}"#, 1),
    call("CONSUMER.RESET.{S}.{c}", "Reset", "{}", 4),
    call("CONSUMER.LEADER.STEPDOWN.{S}.{c}", "StepDown", "{}", 1),
    call("CONSUMER.PEER.REMOVE.{S}.{c}", "RemovePeer", r#"{"peer":"n2"}"#, 1),
    call("CONSUMER.PEER.EVACUATE.{S}.{c}", "RemovePeer", r#"{"peer":"n2"}"#, 1),
    call("DIRECT.GET.{S}", "MsgGet", r#"{"seq":1,"batch":5}"#, 10),
    call("DIRECT.GET.{S}.{s}.a.1", "", "", 2),
];

#[rustfmt::skip]
const SYSTEM_CALLS: &[Call] = &[
    call("META.LEADER.STEPDOWN", "StepDown", "{}", 2),
    call("META.RESCUE", "Rescue", "{}", 1),
    call("SERVER.REMOVE", "Peer", r#"{"peer":"n9"}"#, 1),
    call("SERVER.EVACUATE", "Peer", r#"{"peer":"n9"}"#, 1),
    call("ACCOUNT.STREAM.MOVE.A.{S}", "Move", r#"{"server":"n1"}"#, 4),
    call("ACCOUNT.STREAM.CANCEL_MOVE.A.{S}", "", "", 2),
    call("ACCOUNT.PURGE.A", "", "", 1),
    call("STREAM.TIER.{S}", "TierRequest", "{}", 1),
    call("TIER.LIST", "ListRequest", r#"{"tier":"cold"}"#, 2),
    call("TIER.SAVE", "SaveRequest", r#"{"tier":"cold"}"#, 1),
    call("TIER.RESTORE", "RestoreRequest", r#"{"tier":"cold"}"#, 2),
];

impl Generator {
    fn choose(&mut self, calls: &[Call]) -> (Call, Message) {
        let choices = calls
            .iter()
            .flat_map(|call| std::iter::repeat_n(*call, call.weight));
        let call = self.values.pick(&choices.collect::<Vec<_>>());
        if call.subject.ends_with("{c}") || call.subject.ends_with("c3") {
            self.values.consumer = if call.subject.ends_with("c3") {
                3
            } else {
                self.values.consumer
            };
            self.set_up_consumer();
        }
        let mut body =
            serde_json::from_str(&call.body.replace("{s}", &self.values.expand("{s}"))).unwrap_or_default();
        self.values.vary(&mut body, call.root);
        (call, self.request(call.subject, &body))
    }

    /// A request, now and then with an odd name, reply subject, header or encoding.
    pub(super) fn request(&mut self, call: &str, body: &Value) -> Message {
        let mut message = Message::api(&self.values.expand(call), body);
        match self.values.below(100) {
            0..=1 => {
                let name = self.values.odd_subject("S0");
                message.subject = format!("$JS.API.{}", self.values.expand(&call.replace("{S}", &name)));
                // Most such subjects are no call, and get no answer.
                message.reply = Reply::InboxWith("brief".to_owned());
            }
            2..=3 => message.subject = message.subject.replacen("$JS.", "$JS.hub.", 1),
            4..=7 => message.reply = self.odd_reply(),
            8..=10 => message.headers = self.any_headers(),
            11 => message
                .body
                .truncate(message.body.floor_char_boundary(self.values.below(40))),
            12 => message.body += &encode(&self.values.misfit()),
            _ => {}
        }
        message
    }

    pub(super) fn listed_call(&mut self) {
        let (call, message) = self.choose(CALLS);
        self.push(call.subject, Action::Send(message));
        if call.subject.starts_with("STREAM.DELETE") {
            self.set_up_stream();
        } else if call.root == "Template" {
            let subject = format!("t.{}", self.values.odd_subject("a"));
            for subject in ["t.a", &subject] {
                self.push("publish to a template", Action::Send(Message::new(subject, "x")));
            }
        }
    }

    pub(super) fn system_call(&mut self) {
        let (call, mut message) = self.choose(SYSTEM_CALLS);
        if call.root == "Peer" {
            // Removing a real server would rightly cost the bystander its replica.
            message.body = message.body.replace("\"n", "\"absent-n");
        }
        self.push(call.subject, Action::System(message));
        if call.subject.starts_with("ACCOUNT.PURGE") {
            for stream in 0..super::STREAMS {
                self.values.stream = stream;
                self.set_up_stream();
            }
        }
    }

    pub(super) fn create_stream(&mut self) {
        self.set_up("STREAM.DELETE.{S}", &Value::Null);
        // Most odd configurations are refused, so try a few.
        for _ in 0..2 {
            let mut config = self.stream_config();
            self.values.vary(&mut config, "StreamConfig");
            if self.values.chance(15) {
                config["first_seq"] = json!(self.values.unsigned());
            }
            if self.values.chance(5) {
                config["pedantic"] = json!(true);
            }
            let message = self.request("STREAM.CREATE.{S}", &config);
            self.push("STREAM.CREATE.{S}", Action::Send(message));
        }
        self.set_up_stream();
    }

    /// Creates a stream that copies from the tenant's listener.
    pub(super) fn forged_origin(&mut self) {
        self.set_up("STREAM.DELETE.{S}", &Value::Null);
        let api = format!("{}{}", origin::PREFIX, self.values.noise.next());
        let source = json!({"name": "X", "external": {"api": api}});
        let mut config = self.stream_config();
        let patch = if self.values.chance(50) {
            json!({
                "mirror": source, "sources": null, "subjects": null, "allow_atomic": null, "allow_batched": null,
                "allow_msg_schedules": null, "allow_msg_counter": null, "subject_delete_marker_ttl": null,
            })
        } else {
            json!({"mirror": null, "sources": [source], "allow_msg_schedules": null})
        };
        merge(&mut config, &patch);
        let message = Message::api(&self.values.expand("STREAM.CREATE.{S}"), &config);
        self.push("source with a forged origin", Action::Send(message));
        for _ in 0..3 {
            self.listed_call();
            self.pull();
        }
        self.set_up("STREAM.DELETE.{S}", &Value::Null);
        self.set_up_stream();
    }

    /// Creates the stream as an incoming one, fills it between other calls, and opens it.
    pub(super) fn incoming_stream(&mut self) {
        self.set_up("STREAM.DELETE.{S}", &Value::Null);
        let config = self.stream_config();
        let mut incoming = config.clone();
        incoming["metadata"] =
            json!({"natterjack.incoming": "2020-01-01T00:00:00Z", "natterjack.source_positions": "2,9"});
        self.set_up("STREAM.CREATE.{S}", &incoming);
        self.set_up_consumer();
        let (subject, consumer) = (self.values.expand("{s}.a.1"), self.values.expand("{c}"));
        let message = |seq: u64| json!({"subject": subject, "seq": seq, "data": "eA==", "time": "2020-01-01T00:00:00Z"});
        let all = json!({"first": 0, "last": 9000});
        for mut body in [
            json!({"after": 0, "part": "eA=="}),
            json!({"after": 0, "offset": 1, "messages": ([2, 3, 9, 5000].map(message)), "digest": all}),
            json!({"after": 5000, "first_seq": 3, "remove": [{"first": 4, "last": 9}]}),
            json!({"after": 5000, "positions": [{"consumer": consumer, "after": 5000, "rewind": 1}]}),
            json!({"after": 5000, "last_seq": 5001, "messages": [message(5001)]}),
        ] {
            self.values.vary(&mut body, "Fill");
            let message = self.request("STREAM.FILL.{S}", &body);
            self.push("STREAM.FILL.{S}", Action::Send(message));
            if self.values.chance(20) {
                self.listed_call();
            }
        }
        self.set_up("STREAM.UPDATE.{S}", &config);
        self.pull();
        self.set_up_stream();
    }

    /// Asks for a monitoring page, as the system account or as the tenant.
    pub(super) fn monitoring_request(&mut self) {
        let mut options = json!({"accounts": true, "streams": true, "consumer": true, "config": true, "subscriptions": true});
        let number = self.values.pick(&["offset", "limit", "cid"]);
        options[number] = json!(self.values.signed());
        let text = self
            .values
            .pick(&["account", "stream", "test", "filter_subject", "sort", "user"]);
        options[text] = json!(self.values.odd_text("A"));
        let page = self
            .values
            .pick(&["JSZ", "CONNZ", "SUBSZ", "HEALTHZ", "ACCOUNTZ", "RAFTZ", ""]);
        let action = match page {
            "" => Action::Send(Message::new("$SYS.REQ.ACCOUNT.PING.CONNZ", encode(&options))),
            _ => Action::System(Message::new(
                format!("$SYS.REQ.SERVER.PING.{page}"),
                encode(&options),
            )),
        };
        self.push("monitoring request", action);
    }

    pub(super) fn update_stream(&mut self) {
        self.update("STREAM.UPDATE.{S}", "STREAM.INFO.{S}", "StreamConfig");
    }

    pub(super) fn update_consumer(&mut self) {
        self.set_up_consumer();
        self.update(
            "CONSUMER.CREATE.{S}.{c}",
            "CONSUMER.INFO.{S}.{c}",
            "ConsumerConfig",
        );
    }

    fn update(&mut self, call: &'static str, info: &str, root: &str) {
        let mut patch = json!({});
        let is_odd = self.values.chance(75);
        self.values.set_any(&mut patch, root, is_odd);
        let action = Action::Update {
            info: self.values.expand(info),
            subject: self.values.expand(call),
            patch,
        };
        self.push(
            if root == "StreamConfig" {
                call
            } else {
                "consumer update"
            },
            action,
        );
    }

    pub(super) fn create_consumer(&mut self) {
        self.set_up("CONSUMER.DELETE.{S}.{c}", &Value::Null);
        let mut request = self.consumer_request();
        let call = self.values.pick(&[
            "CONSUMER.CREATE.{S}.{c}",
            "CONSUMER.CREATE.{S}.{c}",
            "CONSUMER.DURABLE.CREATE.{S}.{c}",
            "CONSUMER.CREATE.{S}.{c}.{s}.a.*",
            "CONSUMER.CREATE.{S}",
        ]);
        let config = &mut request["config"];
        if call.ends_with('*') {
            config["filter_subject"] = json!(self.values.expand("{s}.a.*"));
        } else if call.ends_with("{S}") {
            config["durable_name"] = json!("");
        }
        if self.values.chance(20) {
            config["deliver_policy"] = json!(self.values.pick(&["last", "new", "last_per_subject"]));
            config["filter_subject"] = json!(self.values.expand("{s}.a.*"));
        }
        self.values.vary(&mut request, "CreateRequest");
        let message = self.request(call, &request);
        self.push(call, Action::Send(message));
        self.ack();
    }

    pub(super) fn restore(&mut self) {
        // Pending messages give the consumers a state to alter.
        self.pull();
        if self.values.chance(15) {
            let mut request = json!({"config": self.stream_config(), "state": {}});
            self.values.vary(&mut request, "Restore");
            let message = self.request("STREAM.RESTORE.{S}", &request);
            self.push("STREAM.RESTORE.{S}", Action::Send(message));
        }
        let seed = self.values.noise.next();
        self.push("altered backup", Action::Restore { seed });
        self.set_up_stream();
    }
}
