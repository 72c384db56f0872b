//! Sets fields of a request to ordinary or odd values, together with the fields that they depend on.

use serde_json::{Value, json};

use super::schema::{Field, SCHEMA};
use super::values::Values;

const MILLISECOND: i64 = 1_000_000;

/// Ordinary texts for a field. `None` for a field that the search does not know.
pub(crate) fn ordinary_texts(field: &Field) -> Option<&'static [&'static str]> {
    Some(match (field.owner, field.name) {
        ("StreamConfig", "name") | (_, "stream_name") => &["{S}"],
        ("StreamSource", "name") => &["{O}"],
        ("RestoreRequest" | "SaveRequest", "stream") => &["{S}", "{O}"],
        ("RestoreRequest" | "SaveRequest", "account") => &["A", "B", "SYS"],
        (_, "tier") => &["cold", "encrypted", "drill"],
        ("Template", "name") => &["T"],
        ("Location", "stream") => &["S5", "{S}"],
        ("ConsumerPosition", "consumer") => &["{c}"],
        ("Redrive" | "FillMessage" | "Span", "subject") => &["{s}.a.1"],
        ("Redriven", "state") => &["text"],
        ("SourceConsumer", "name") => &["c2"],
        (_, "name" | "durable_name") => &["{c}"],
        ("StreamSource", "filter_subject") => &["s0.a.*", "*.b.>"],
        (_, "subjects" | "subject") => &["{s}.>", "{s}.*.*"],
        (_, "last_by_subj") => &["{s}.a.0", "{s}.a.1", "{s}.*.1"],
        (
            _,
            "filter" | "filter_subject" | "filter_subjects" | "subjects_filter" | "next_by_subj"
            | "multi_last",
        ) => &["{s}.a.1", "{s}.a.*", "{s}.*.2", "{s}.>"],
        (_, "src") => &["*.>"],
        (_, "dest") => &["out.{{wildcard(1)}}.>", "{o}.$1.>"],
        (_, "api") => &["$JS.hub.API", "out.api"],
        (_, "deliver" | "deliver_subject") => &["out.{S}.{c}"],
        (_, "group" | "priority_groups" | "deliver_group") => &["g"],
        (_, "description" | "id" | "peer_id") => &["text"],
        (_, "sample_freq") => &["100%", "50"],
        (_, "peer" | "server" | "preferred") => &["n1", "n2", "n3"],
        (_, "cluster") => &["C1"],
        (_, "domain") => &["hub"],
        (_, "tags") => &["any"],
        _ => return None,
    })
}

/// The metadata keys of tiered storage, with ordinary values.
pub(crate) const TIER_METADATA: &[(&str, &[&str])] = &[
    ("natterjack.tier", &["cold", "encrypted", "drill", "none", "none"]),
    ("natterjack.local_age", &["1ms", "7d", "none"]),
    ("natterjack.local_bytes", &["1", "1.5KB", "none"]),
    ("natterjack.restoring", &["0123456789abcdef@cold"]),
];

/// The other metadata keys that a server reads, with ordinary values.
pub(crate) const METADATA: &[(&str, &[&str])] = &[
    (
        "natterjack.order_by",
        &["subject", "tokens:2", "header:Key", "none"],
    ),
    ("natterjack.dead_letter", &["s5.dead.0", "out.dead", "none"]),
    ("natterjack.max_delayed", &["1", "100"]),
    ("natterjack.on_dead_letter", &["block", "continue", "none"]),
    ("natterjack.on_disconnect", &["redeliver", "wait"]),
    ("natterjack.dead_letter_expired", &["true", "false"]),
    ("natterjack.closed", &["{}"]),
    ("natterjack.incoming", &["2020-01-01T00:00:00Z"]),
    ("natterjack.source_positions", &["1", "0,7"]),
    ("natterjack.reads", &["local", "linearizable", "none"]),
    ("natterjack.owner", &["a", "anna", "bob"]),
    ("_nats.policy.dead_letter", &["out.dead"]),
    ("_nats.req.level", &["1"]),
    ("_nats.level", &["1"]),
    ("_nats.ver", &["2.15.1"]),
    ("owner", &["text"]),
];

impl Values {
    /// Sets up to two fields of `body`, a `root`, to ordinary values, and mostly one or two to odd ones.
    pub(crate) fn vary(&mut self, body: &mut Value, root: &str) {
        for _ in 0..self.pick(&[0, 0, 1, 2]) {
            self.set_any(body, root, false);
        }
        for _ in 0..self.pick(&[0, 1, 1, 1, 1, 2]) {
            self.set_any(body, root, true);
        }
    }

    /// Sets one field of `body`, a `root`.
    pub(crate) fn set_any(&mut self, body: &mut Value, root: &str, is_odd: bool) {
        let leaves = SCHEMA.leaves(root);
        // Text has the most ways to be odd, and a flag has none.
        let weight = |path: &[Field]| match path.last().map(|field| field.kind) {
            Some("bool") | None => 1,
            Some("String") if is_odd => 4,
            Some(_) if is_odd => 3,
            Some(_) => 1,
        };
        let choices = leaves
            .iter()
            .flat_map(|path| std::iter::repeat_n(path, weight(path)));
        let choices: Vec<_> = choices.collect();
        if !choices.is_empty() {
            let path = self.pick(&choices);
            self.set(body, path, is_odd);
        }
    }

    fn set(&mut self, object: &mut Value, path: &[Field], is_odd: bool) {
        let Some((field, below)) = path.split_first() else {
            return;
        };
        if !object.is_object() {
            *object = self.smallest(field.owner);
        }
        self.set_companions(object, field);
        let slot = &mut object[field.name];
        if below.is_empty() {
            *slot = self.leaf(field, is_odd);
        } else if field.is_list {
            let mut list = slot.as_array().cloned().unwrap_or_default();
            let mut element = list.pop().unwrap_or_default();
            self.set(&mut element, below, is_odd);
            list.push(element);
            *slot = list.into();
        } else {
            self.set(slot, below, is_odd);
        }
    }

    /// The smallest valid value of a struct.
    fn smallest(&mut self, kind: &str) -> Value {
        match kind {
            "StreamSource" => json!({"name": self.expand("{O}")}),
            "External" => json!({"api": "$JS.hub.API", "deliver": "out.external"}),
            "SourceConsumer" => json!({"name": "c2", "deliver_subject": "out.S0.c2"}),
            "Republish" => json!({"src": "*.>", "dest": "out.$1.>"}),
            "SubjectTransform" => json!({"src": "*.>", "dest": "$1.>"}),
            _ => json!({}),
        }
    }

    /// Sets or clears the fields without which `field` is refused whatever its value.
    fn set_companions(&mut self, object: &mut Value, field: &Field) {
        let deliver = self.expand("out.{S}.{c}");
        let companions = match (field.owner, field.name) {
            ("StreamConfig", "mirror") => json!({
                "subjects": null, "sources": null, "allow_atomic": null, "allow_batched": null, "allow_msg_schedules": null,
                "allow_msg_counter": null, "subject_delete_marker_ttl": null,
            }),
            ("StreamConfig", "sources") => json!({"mirror": null, "allow_msg_schedules": null}),
            (_, "discard_new_per_subject") => json!({"discard": "new", "max_msgs_per_subject": 2}),
            (_, "duplicate_window") => json!({"max_age": null}),
            ("ConsumerConfig", "opt_start_seq") => json!({"deliver_policy": "by_start_sequence"}),
            ("ConsumerConfig", "opt_start_time") => json!({"deliver_policy": "by_start_time"}),
            ("ConsumerConfig", "filter_subjects") => json!({"filter_subject": null}),
            ("ConsumerConfig", "idle_heartbeat" | "flow_control" | "rate_limit_bps" | "deliver_group") => {
                json!({"deliver_subject": deliver, "idle_heartbeat": 500 * MILLISECOND})
            }
            (_, "priority_groups" | "priority_policy" | "priority_timeout") => {
                json!({"priority_groups": ["g"], "priority_policy": "pinned_client"})
            }
            ("MsgGet", "last_by_subj" | "start_time" | "multi_last") => {
                json!({"seq": null, "last_by_subj": null})
            }
            ("MsgGet", "up_to_seq" | "up_to_time") => json!({"multi_last": [">"], "last_by_subj": null}),
            ("Pull", "idle_heartbeat") => json!({"expires": i64::MAX, "no_wait": null}),
            _ => return,
        };
        merge(object, &companions);
    }

    fn leaf(&mut self, field: &Field, is_odd: bool) -> Value {
        if is_odd && self.chance(4) {
            return self.misfit();
        }
        let value = self.scalar(field, is_odd).unwrap_or_default();
        if !field.is_list {
            return value;
        }
        if !is_odd || self.chance(75) {
            return json!([value]);
        }
        let element = self.scalar(field, false).unwrap_or_default();
        let count = self.pick(&[0, 2, 30, 1025, 3000]);
        let numbered = |n| match element.as_str() {
            Some(text) => json!(format!("{}.{n}", text.replace('>', "*"))),
            None => element.clone(),
        };
        (0..count).map(numbered).chain([value]).collect()
    }

    /// A value of the field's type. `None` if the search does not know the type or the field.
    pub(crate) fn scalar(&mut self, field: &Field, is_odd: bool) -> Option<Value> {
        Some(match (field.kind, is_odd) {
            ("bool", _) => json!(self.chance(75)),
            ("u64", true) => json!(self.unsigned()),
            ("i64" | "Nanos", true) => json!(self.signed()),
            ("i32", true) => json!(i32::try_from(self.extreme(i32::MIN.into(), i32::MAX.into())).ok()),
            ("u64" | "i64" | "i32", false) => match field.name {
                "num_replicas" => json!(self.pick(&[1, self.servers])),
                "max_bytes" | "max_msg_size" | "rate_limit_bps" => json!(self.pick(&[200, 2000, 100_000])),
                _ => json!(self.pick(&[1, 1, 2, 3, 5, 8, 20])),
            },
            ("Nanos", false) => json!(self.pick(&[100, 1000, 1000, 60_000]) * MILLISECOND),
            ("Base64", true) => json!(self.pick(&["", "=", "TkFUUy8xLjANCg==", "AAAA"])),
            ("Base64", false) => json!("TkFUUy8xLjANCg0KdGV4dA=="),
            ("GoTime", true) => json!(self.odd_time()),
            ("GoTime", false) => json!(self.time()),
            ("String", true) if field.name == "dest" && self.chance(50) => json!(self.odd_destination()),
            ("String", _) => json!(self.text(ordinary_texts(field)?, is_odd)),
            ("BTreeMap<String, String>", _) => {
                let keys = self.pick(&[METADATA, METADATA, TIER_METADATA]);
                let (key, texts) = self.pick(keys);
                let has_odd_key = is_odd && self.chance(15);
                json!({self.text(&[key], has_odd_key): self.text(texts, is_odd)})
            }
            ("ConfigChanges", true) => {
                json!({self.pick(&["max_bytes", "max_age", "num_replicas", "placement", "name"]): self.signed()})
            }
            ("ConfigChanges", false) => json!({"max_msgs": self.pick(&[1, 20])}),
            ("BTreeMap<String, u64>", _) => json!({self.text(&["{s}.a.1"], is_odd): self.unsigned()}),
            (kind, _) => json!(self.pick(SCHEMA.enums.get(kind)?)),
        })
    }

    /// One of the `ordinary` texts, or odd text in its place.
    pub(crate) fn text(&mut self, ordinary: &[&str], is_odd: bool) -> String {
        let text = self.one_of(ordinary);
        if is_odd { self.odd_text(&text) } else { text }
    }
}

/// Copies the fields of `patch` into `object`, and removes those that are null in `patch`.
pub(crate) fn merge(object: &mut Value, patch: &Value) {
    let (Some(object), Some(patch)) = (object.as_object_mut(), patch.as_object()) else {
        return;
    };
    for (name, value) in patch {
        if value.is_null() {
            object.shift_remove(name);
        } else {
            object.insert(name.clone(), value.clone());
        }
    }
}
