//! Builds stream configurations from flags, files and prompts.

use anyhow::{Context as _, bail};
use natterjack_jsapi::stream::Placement;
use serde_json::{Value, json};

use crate::files;
use crate::input::args::Args;
use crate::input::fields::{self, Field, FieldType};
use crate::input::{prompt, values};
use crate::typed::lenient;

const STORAGE: FieldType = FieldType::Keyword(&[
    ("file", "file"),
    ("memory", "memory"),
    ("f", "file"),
    ("m", "memory"),
]);
const RETENTION: FieldType = FieldType::Keyword(&[
    ("limits", "limits"),
    ("interest", "interest"),
    ("work", "workqueue"),
    ("workq", "workqueue"),
    ("workqueue", "workqueue"),
]);
const DISCARD: FieldType = FieldType::Keyword(&[("old", "old"), ("new", "new")]);
const COMPRESSION: FieldType = FieldType::Keyword(&[("none", "none"), ("s2", "s2")]);
const PERSISTENCE: FieldType = FieldType::Keyword(&[("default", "default"), ("async", "async")]);

/// Flags of `stream add`, `edit` and `copy`.
const FIELDS: &[Field] = &[
    ("subjects", "subjects", FieldType::List),
    ("description", "description", FieldType::Text),
    ("storage", "storage", STORAGE),
    ("compression", "compression", COMPRESSION),
    ("replicas", "num_replicas", FieldType::Number),
    ("ack", "no_ack", FieldType::NegatedSwitch),
    ("retention", "retention", RETENTION),
    ("discard", "discard", DISCARD),
    (
        "discard-per-subject",
        "discard_new_per_subject",
        FieldType::Switch,
    ),
    ("first-sequence", "first_seq", FieldType::Number),
    ("max-age", "max_age", FieldType::Duration),
    ("max-bytes", "max_bytes", FieldType::Size),
    ("max-consumers", "max_consumers", FieldType::Number),
    ("max-msg-size", "max_msg_size", FieldType::Size),
    ("max-msgs", "max_msgs", FieldType::Number),
    ("max-msgs-per-subject", "max_msgs_per_subject", FieldType::Number),
    ("dupe-window", "duplicate_window", FieldType::Duration),
    ("allow-batch", "allow_atomic", FieldType::Switch),
    ("allow-fast", "allow_batched", FieldType::Switch),
    ("allow-counter", "allow_msg_counter", FieldType::Switch),
    ("allow-rollup", "allow_rollup_hdrs", FieldType::Switch),
    ("deny-delete", "deny_delete", FieldType::Switch),
    ("deny-purge", "deny_purge", FieldType::Switch),
    ("allow-direct", "allow_direct", FieldType::Switch),
    ("allow-mirror-direct", "mirror_direct", FieldType::Switch),
    ("allow-msg-ttl", "allow_msg_ttl", FieldType::Switch),
    ("allow-schedules", "allow_msg_schedules", FieldType::Switch),
    (
        "subject-del-markers-ttl",
        "subject_delete_marker_ttl",
        FieldType::Duration,
    ),
    ("persist-mode", "persist_mode", PERSISTENCE),
    ("metadata", "metadata", FieldType::Pairs),
];

/// Prompts for a new stream, as (flag that skips the prompt, question, default).
const PROMPTS: &[(&str, &str, &str)] = &[
    ("storage", "Storage (file, memory)", "file"),
    ("replicas", "Replicas", "1"),
    ("retention", "Retention policy (limits, interest, work)", "limits"),
    ("discard", "Discard policy (old, new)", "old"),
    ("max-msgs", "Maximum messages, -1 for no limit", "-1"),
    (
        "max-msgs-per-subject",
        "Maximum messages per subject, -1 for no limit",
        "-1",
    ),
    ("max-bytes", "Maximum size, such as 10GB, -1 for no limit", "-1"),
    (
        "max-age",
        "Maximum message age, such as 30d, -1 for no limit",
        "-1",
    ),
    (
        "max-msg-size",
        "Maximum message size, such as 1MB, -1 for no limit",
        "-1",
    ),
];

/// The default stream configuration.
fn defaults() -> Value {
    json!({
        "retention": "limits", "max_consumers": -1, "max_msgs": -1, "max_bytes": -1, "max_age": 0,
        "max_msgs_per_subject": -1, "max_msg_size": -1, "discard": "old", "storage": "file", "num_replicas": 1,
        "allow_direct": true,
    })
}

/// Builds the configuration for `stream add`.
pub(super) fn new(args: &Args) -> anyhow::Result<Value> {
    let may_prompt = prompt::is_interactive() && !args.is_on("defaults");
    let from_file = args.non_empty("config").map(fields::from_file).transpose()?;
    let should_prompt = may_prompt && from_file.is_none();
    let mut config = from_file.unwrap_or_else(defaults);
    let configured_name = config["name"].as_str().unwrap_or_default().to_owned();
    config["name"] = match args.non_empty("stream") {
        Some(name) => name.into(),
        None if !configured_name.is_empty() => configured_name.into(),
        None if may_prompt => prompt::line("Name of the stream", "")?.into(),
        None => bail!("the name of the stream is missing"),
    };
    apply(&mut config, args)?;
    let is_mirror_or_sourced = !config["mirror"].is_null() || !config["sources"].is_null();
    if should_prompt && !is_mirror_or_sourced && !args.given("subjects") {
        config["subjects"] =
            values::split(&prompt::line("Subjects to store, separated by commas", "")?).into();
    }
    if should_prompt {
        for (flag, question, default) in PROMPTS.iter().filter(|(flag, ..)| !args.given(flag)) {
            if let Some((_, key, kind)) = FIELDS.iter().find(|(name, ..)| name == flag) {
                config[*key] = prompt::value(question, default, |text| fields::value(*kind, text))?;
            }
        }
    }
    Ok(config)
}

/// Builds the stream configuration for a template.
pub(super) fn template(args: &Args) -> anyhow::Result<Value> {
    let mut config = args
        .non_empty("config")
        .map_or_else(|| Ok(defaults()), fields::from_file)?;
    apply(&mut config, args)?;
    Ok(config)
}

/// Applies the command-line flags to `config`.
pub(super) fn apply(config: &mut Value, args: &Args) -> anyhow::Result<()> {
    let old = config.clone();
    fields::apply(config, args, FIELDS)?;
    crate::tier::settings::apply(config, &old, args)?;
    apply_mapping(config, args, "republish", "republish")?;
    apply_mapping(config, args, "transform", "subject_transform")?;
    if args.is_on("republish-headers") {
        config["republish"]["headers_only"] = true.into();
    }
    for (flag, key) in [
        ("no-republish", "republish"),
        ("no-transform", "subject_transform"),
        ("no-mirror", "mirror"),
    ] {
        if args.is_on(flag)
            && let Some(config) = config.as_object_mut()
        {
            config.remove(key);
        }
    }
    placement(config, args);
    if let Some(mirror) = args.non_empty("mirror") {
        config["mirror"] = source(mirror)?;
    }
    if args.given("source") {
        config["sources"] = args
            .all("source")
            .iter()
            .map(|text| source(text))
            .collect::<anyhow::Result<_>>()?;
    }
    if let Some(inactive) = args.duration("limit-consumer-inactive")? {
        config["consumer_limits"]["inactive_threshold"] = inactive.0.into();
    }
    if let Some(pending) = args.number("limit-consumer-max-pending")? {
        config["consumer_limits"]["max_ack_pending"] = pending.into();
    }
    Ok(())
}

/// Applies `--<flag>-source` and `--<flag>-destination`. The source defaults to `>` and needs a destination.
fn apply_mapping(config: &mut Value, args: &Args, flag: &str, key: &str) -> anyhow::Result<()> {
    let source = args.text(&format!("{flag}-source"));
    let destination = args.non_empty(&format!("{flag}-destination"));
    match (source, destination) {
        (None, None) => {}
        (source, Some(destination)) => {
            config[key] = json!({"src": source.unwrap_or(">"), "dest": destination});
        }
        (Some(_), None) => bail!("--{flag}-source needs --{flag}-destination"),
    }
    Ok(())
}

/// Applies the placement flags of a stream or bucket. Empty values remove the placement.
pub(crate) fn placement(config: &mut Value, args: &Args) {
    if args.given("cluster") {
        config["placement"]["cluster"] = args.string("cluster").into();
    }
    let tags = [args.list("tag"), args.list("tags")].concat();
    if args.given("tag") || args.given("tags") {
        config["placement"]["tags"] = tags.into();
    }
    let placement: Placement = lenient(&config["placement"]);
    let is_empty = placement.cluster.is_empty() && placement.tags.is_empty();
    if is_empty && let Some(config) = config.as_object_mut() {
        config.remove("placement");
    }
}

/// Parses a mirror or source given as a stream name, as JSON, or as `@FILE`.
fn source(text: &str) -> anyhow::Result<Value> {
    let text = text.trim();
    let json = match text.strip_prefix('@') {
        Some(file) => files::read_text(file)?,
        None if text.starts_with('{') => text.to_owned(),
        None => return Ok(json!({"name": text})),
    };
    let source = fields::parse_json(json.as_bytes())
        .with_context(|| format!("{text} is not a valid source configuration"))?;
    if source["name"].as_str().unwrap_or_default().is_empty() {
        bail!("{text} does not name a stream");
    }
    Ok(source)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ffi::OsString;

    fn args(line: &[&str]) -> Args {
        Args::parse(line.iter().map(OsString::from).collect()).unwrap()
    }

    #[test]
    fn flags_build_a_configuration() {
        let line = "str add A --subjects a,b --ack --max-msgs=-1 --max-bytes=-1 --max-age=1y --storage file \
                    --retention work --max-msg-size=1KB --discard=old --dupe-window=2m --replicas 1 --no-allow-rollup \
                    --no-deny-delete --no-deny-purge --republish-destination r.> --tag ssd --defaults";
        let config = new(&args(&line.split_whitespace().collect::<Vec<_>>())).unwrap();
        for (key, value) in [
            ("name", json!("A")),
            ("subjects", json!(["a", "b"])),
            ("no_ack", json!(false)),
            ("max_age", json!(31_536_000_000_000_000u64)),
            ("retention", json!("workqueue")),
            ("max_msg_size", json!(1024)),
            ("deny_purge", json!(false)),
            ("republish", json!({"src": ">", "dest": "r.>"})),
            ("placement", json!({"tags": ["ssd"]})),
        ] {
            assert_eq!(config[key], value, "{key}");
        }
        assert!(new(&args(&["str", "add"])).is_err());
        assert!(new(&args(&["str", "add", "A", "--republish-source", "a"])).is_err());
    }

    #[test]
    fn sources() {
        assert_eq!(source("A").unwrap(), json!({"name": "A"}));
        assert_eq!(
            source(r#"{"name":"A","filter_subject":"b"}"#).unwrap()["filter_subject"],
            "b"
        );
        assert!(source("{}").is_err() && source("{").is_err());
    }
}
