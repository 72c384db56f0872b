//! Builds consumer configurations from flags, files and prompts.

use anyhow::bail;
use natterjack_jsapi::Nanos;
use serde_json::{Value, json};

use super::settings;
use crate::input::args::Args;
use crate::input::fields::{self, Field, FieldType};
use crate::input::{prompt, values};
use crate::jetstream::pull;

const ACK: FieldType = FieldType::Keyword(&[
    ("none", "none"),
    ("all", "all"),
    ("explicit", "explicit"),
    ("flow_control", "flow_control"),
]);
const REPLAY: FieldType = FieldType::Keyword(&[("instant", "instant"), ("original", "original")]);

/// Flags of `consumer add`, `edit` and `copy`.
const FIELDS: &[Field] = &[
    ("description", "description", FieldType::Text),
    ("target", "deliver_subject", FieldType::Text),
    ("deliver-group", "deliver_group", FieldType::Text),
    ("ack", "ack_policy", ACK),
    ("wait", "ack_wait", FieldType::Duration),
    ("replay", "replay_policy", REPLAY),
    ("max-deliver", "max_deliver", FieldType::Number),
    ("max-outstanding", "max_ack_pending", FieldType::Number),
    ("max-pending", "max_ack_pending", FieldType::Number),
    ("max-waiting", "max_waiting", FieldType::Number),
    ("max-pull-batch", "max_batch", FieldType::Number),
    ("max-pull-expire", "max_expires", FieldType::Duration),
    ("max-pull-bytes", "max_bytes", FieldType::Number),
    ("bps", "rate_limit_bps", FieldType::Number),
    ("heartbeat", "idle_heartbeat", FieldType::Duration),
    ("flow-control", "flow_control", FieldType::Switch),
    ("headers-only", "headers_only", FieldType::Switch),
    ("inactive-threshold", "inactive_threshold", FieldType::Duration),
    ("memory", "mem_storage", FieldType::Switch),
    ("replicas", "num_replicas", FieldType::Number),
    ("metadata", "metadata", FieldType::Pairs),
    ("pinned-ttl", "priority_timeout", FieldType::Duration),
];

/// Flags that name priority groups, each with the priority policy it selects.
const PRIORITY_GROUP_FLAGS: [(&str, &str); 3] = [
    ("pinned-groups", "pinned_client"),
    ("overflow-groups", "overflow"),
    ("prioritized-groups", "prioritized"),
];

/// Builds the configuration for `consumer add`.
pub(super) fn new(args: &Args) -> anyhow::Result<Value> {
    let may_prompt = prompt::is_interactive() && !args.is_on("defaults") && !args.given("config");
    let mut config = args
        .non_empty("config")
        .map_or_else(|| Ok(json!({})), fields::from_file)?;
    if let Some(name) = args.non_empty("consumer") {
        set_name(&mut config, name, args.is_on("ephemeral"));
    } else if config["durable_name"].is_null() && config["name"].is_null() && !args.is_on("ephemeral") {
        if !may_prompt {
            bail!("the name of the consumer is missing; use --ephemeral for an unnamed consumer");
        }
        set_name(&mut config, &prompt::line("Name of the consumer", "")?, false);
    }
    apply(&mut config, args)?;
    if may_prompt {
        prompt_for_settings(&mut config, args)?;
    }
    if args.is_on("pull") || config["deliver_subject"].as_str() == Some("") {
        remove(&mut config, "deliver_subject");
    }
    for (key, value) in [
        ("deliver_policy", "all"),
        ("ack_policy", default_ack_policy(&config)),
        ("replay_policy", "instant"),
    ] {
        if config[key].is_null() {
            config[key] = value.into();
        }
    }
    if config["max_deliver"].is_null() {
        config["max_deliver"] = (-1).into();
    }
    Ok(config)
}

/// Push consumers default to no acks, unless a setting needs them.
fn default_ack_policy(config: &Value) -> &'static str {
    if config["deliver_subject"].is_null() || !settings::own(config).is_empty() {
        "explicit"
    } else {
        "none"
    }
}

pub(super) fn set_name(config: &mut Value, name: &str, is_ephemeral: bool) {
    config["name"] = name.into();
    if is_ephemeral {
        remove(config, "durable_name");
    } else {
        config["durable_name"] = name.into();
    }
}

fn remove(config: &mut Value, key: &str) {
    if let Some(config) = config.as_object_mut() {
        config.remove(key);
    }
}

/// Prompts for the main settings that no flag has set.
fn prompt_for_settings(config: &mut Value, args: &Args) -> anyhow::Result<()> {
    if !args.given("target") && !args.is_on("pull") {
        let target = prompt::line("Deliver subject, or pull for a pull consumer", "pull")?;
        if target != "pull" {
            config["deliver_subject"] = target.into();
        }
    }
    if !args.given("deliver") {
        set_deliver_policy(
            config,
            &prompt::line(
                "Start at (all, new, last, subject, a sequence, or an age such as 1h)",
                "all",
            )?,
        )?;
    }
    if !args.given("ack") {
        let default = default_ack_policy(config);
        let question = "Ack policy (explicit, all, none)";
        config["ack_policy"] = prompt::value(question, default, |text| fields::value(ACK, text))?;
    }
    if !args.given("filter") {
        let filter = prompt::line("Filter subjects, separated by commas", "all")?;
        if filter != "all" {
            pull::set_filters(config, &values::split(&filter));
        }
    }
    Ok(())
}

/// Applies the command-line flags to `config`.
pub(super) fn apply(config: &mut Value, args: &Args) -> anyhow::Result<()> {
    let before = settings::own(config);
    fields::apply(config, args, FIELDS)?;
    settings::apply(config, before, args)?;
    if let Some(deliver) = args.non_empty("deliver") {
        set_deliver_policy(config, deliver)?;
    }
    if args.given("filter") {
        remove(config, "filter_subject");
        remove(config, "filter_subjects");
        pull::set_filters(config, &args.list("filter"));
    }
    if config["deliver_policy"] == "last_per_subject"
        && config["filter_subject"].is_null()
        && config["filter_subjects"].is_null()
    {
        config["filter_subject"] = ">".into();
    }
    if let Some(percent) = args.number("sample")? {
        if !(0..=100).contains(&percent) {
            bail!("--sample {percent}: must be between 0 and 100");
        }
        config["sample_freq"] = percent.to_string().into();
    }
    if let Some(until) = args.non_empty("pause") {
        config["pause_until"] = values::time(until, 1)
            .map_err(anyhow::Error::msg)?
            .to_string()
            .into();
    }
    match args.non_empty("backoff") {
        Some("none") => remove(config, "backoff"),
        Some(_) => config["backoff"] = backoff(args)?,
        None => {}
    }
    let groups: Vec<_> = PRIORITY_GROUP_FLAGS
        .iter()
        .filter(|(flag, _)| args.given(flag))
        .collect();
    match groups.as_slice() {
        [] => {}
        [(flag, policy)] => {
            config["priority_policy"] = (*policy).into();
            config["priority_groups"] = args.list(flag).into();
        }
        _ => bail!("only one of --pinned-groups, --overflow-groups and --prioritized-groups can be used"),
    }
    Ok(())
}

/// Sets the deliver policy from a `--deliver` value.
fn set_deliver_policy(config: &mut Value, text: &str) -> anyhow::Result<()> {
    remove(config, "opt_start_seq");
    remove(config, "opt_start_time");
    let policy = match text.to_lowercase().as_str() {
        "all" => "all",
        "last" => "last",
        "new" | "next" => "new",
        "subject" | "last_per_subject" => "last_per_subject",
        _ if text.bytes().all(|b| b.is_ascii_digit()) => {
            config["opt_start_seq"] = values::number(text).map_err(anyhow::Error::msg)?.into();
            "by_start_sequence"
        }
        _ => {
            let time = values::time(text, -1);
            let time = time.map_err(|_| {
                anyhow::anyhow!("--deliver {text:?}: expected all, new, last, subject, a sequence or an age")
            })?;
            config["opt_start_time"] = time.to_string().into();
            "by_start_time"
        }
    };
    config["deliver_policy"] = policy.into();
    Ok(())
}

/// Builds a linear backoff schedule for redeliveries.
fn backoff(args: &Args) -> anyhow::Result<Value> {
    let steps = args.number("backoff-steps")?.unwrap_or(10).clamp(1, 1000);
    let min = args.duration("backoff-min")?.unwrap_or(Nanos::from_secs(60)).0;
    let max = args.duration("backoff-max")?.unwrap_or(Nanos::from_secs(1200)).0;
    if min <= 0 || max < min {
        bail!("--backoff-min must be positive and at most --backoff-max");
    }
    let step = (max - min) / (steps - 1).max(1);
    Ok((0..steps).map(|index| min + index * step).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ffi::OsString;

    fn build(line: &str) -> anyhow::Result<Value> {
        new(&Args::parse(line.split(' ').map(OsString::from).collect()).unwrap())
    }

    #[test]
    fn flags_build_a_configuration() {
        let config = build(
            "con add ORDERS C --pull --filter a,b --ack explicit --deliver last --replay instant --sample 100 \
             --max-deliver 20 --max-pending 5 --backoff linear --backoff-steps 3",
        );
        let config = config.unwrap();
        assert_eq!(
            (&config["durable_name"], &config["sample_freq"]),
            (&json!("C"), &json!("100"))
        );
        assert_eq!(config["filter_subjects"], json!(["a", "b"]));
        assert_eq!(
            config["backoff"],
            json!([60_000_000_000u64, 630_000_000_000u64, 1_200_000_000_000u64])
        );
        let config = build("con add ORDERS M --target m.x --deliver 5 --filter=").unwrap();
        assert_eq!(
            (&config["ack_policy"], &config["opt_start_seq"]),
            (&json!("none"), &json!(5))
        );
        assert!(config["filter_subject"].is_null());
        assert!(build("con add ORDERS").is_err() && build("con add O C --deliver soon").is_err());
        assert!(build("con add O C --sample 101").is_err());
        assert!(build("con add O --ephemeral").unwrap()["durable_name"].is_null());
    }
}
