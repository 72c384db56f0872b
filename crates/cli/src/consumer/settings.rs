//! The consumer settings that only Natterjack has: their flags, their display and their state.

use anyhow::{anyhow, bail};
use natterjack_jsapi::consumer::{ConsumerConfig, ConsumerInfo};
use natterjack_jsapi::extensions::{
    ConsumerSettings, ConsumerStatus, DEAD_LETTER, MAX_DELAYED, ORDER_BY, POLICY_PREFIX, PREFIX,
};
use natterjack_jsapi::extensions::{DEAD_LETTER_EXPIRED, OFF, ON_DEAD_LETTER, ON_DISCONNECT};
use serde_json::{Map, Value};

use crate::input::args::Args;
use crate::session::{Session, validate_name};
use crate::typed::{from_value, lenient};
use crate::view::output::log;
use crate::view::{Sheet, human};

/// The flag, metadata key and label of each setting.
const SETTINGS: [(&str, &str, &str); 6] = [
    ("order-by", ORDER_BY, "Order By"),
    ("dead-letter", DEAD_LETTER, "Dead Letter Subject"),
    ("max-delayed", MAX_DELAYED, "Max Delayed"),
    ("on-dead-letter", ON_DEAD_LETTER, "On Dead Letter"),
    ("on-disconnect", ON_DISCONNECT, "On Disconnect"),
    (
        "dead-letter-expired",
        DEAD_LETTER_EXPIRED,
        "Dead Letters of Expired",
    ),
];

/// Blocked keys that the state names.
const BLOCKED_SHOWN_MAX: usize = 10;

/// Whether `key` is the metadata key of a setting.
pub(super) fn is_key(key: &str) -> bool {
    SETTINGS.iter().any(|(_, known, _)| *known == key)
}

/// The settings in the metadata of `config`.
pub(super) fn own(config: &Value) -> Map<String, Value> {
    let mut metadata = config["metadata"].as_object().cloned().unwrap_or_default();
    metadata.retain(|key, _| is_key(key));
    metadata
}

/// Applies the flags to `config`. Restores the settings `before`, which `--metadata` may have replaced.
pub(super) fn apply(config: &mut Value, mut before: Map<String, Value>, args: &Args) -> anyhow::Result<()> {
    for (flag, key, _) in SETTINGS {
        let is_off = args.given(&format!("no-{flag}"));
        if is_off && args.given(flag) {
            bail!("--{flag} and --no-{flag} exclude each other");
        }
        let value = if is_off {
            // With no setting of its own to remove, the consumer can only mean that of a policy.
            let own = config["metadata"].get(key).or_else(|| before.get(key));
            own.is_none_or(|own| own == OFF).then(|| OFF.into())
        } else if key == DEAD_LETTER_EXPIRED && args.given(flag) {
            Some(args.is_on(flag).to_string().into())
        } else if let Some(text) = args.text(flag) {
            let text = match key {
                MAX_DELAYED => args.number(flag)?.unwrap_or(0).to_string(),
                _ => text.to_owned(),
            };
            let mut parsed = ConsumerSettings::default();
            let valid = parsed.set(key, &text);
            valid.map_err(|error| anyhow!("--{flag}: {}", error.problem))?;
            Some(
                parsed
                    .entries()
                    .next()
                    .map_or_else(|| OFF.into(), |(_, value)| value.into()),
            )
        } else {
            config["metadata"]
                .get(key)
                .cloned()
                .or_else(|| before.remove(key))
        };
        match (value, config.get_mut("metadata")) {
            (Some(value), Some(Value::Object(metadata))) => drop(metadata.insert(key.to_owned(), value)),
            (Some(value), None | Some(Value::Null)) => config["metadata"][key] = value,
            (Some(_), Some(_)) => bail!("metadata must be a JSON object"),
            (None, Some(Value::Object(metadata))) => metadata.retain(|other, _| other != key),
            (None, _) => {}
        }
    }
    Ok(())
}

/// Turns off the settings of `old` that the user has removed from `new`, since the server would keep them.
pub(super) fn turn_off_removed(new: &mut Value, old: &Value) {
    // Without this key expired messages are protected, so its absence must not turn that off.
    for key in own(old).keys().filter(|key| *key != DEAD_LETTER_EXPIRED) {
        if matches!(new["metadata"], Value::Null | Value::Object(_)) && new["metadata"][key].is_null() {
            new["metadata"][key] = OFF.into();
        }
    }
}

/// `config` with each setting as a field of its own, for a list of differences.
pub(super) fn as_fields(config: &Value) -> Value {
    let mut config = config.clone();
    for (key, value) in own(&config) {
        config[key.trim_start_matches(PREFIX)] = value;
    }
    if let Some(Value::Object(metadata)) = config.get_mut("metadata") {
        metadata.retain(|key, _| !is_key(key));
    }
    config
}

/// Whether JetStream requests go to nats-server. With a domain or prefix, the connection does not tell.
pub(crate) async fn is_nats_server(session: &Session) -> anyhow::Result<bool> {
    let is_local = session.context.api_prefix() == natterjack_jsapi::subjects::API_PREFIX;
    let info = session.client().await?.server_info();
    Ok(is_local && info.jetstream && info.natterjack.is_empty())
}

/// Fails if a flag asks nats-server for a setting.
pub(super) async fn check_server(session: &Session) -> anyhow::Result<()> {
    if let Some((flag, ..)) = SETTINGS.iter().find(|(flag, ..)| session.args.given(flag))
        && is_nats_server(session).await?
    {
        bail!("--{flag} needs Natterjack: this server is nats-server, which would ignore the setting");
    }
    Ok(())
}

/// Requests the reasons why a consumer does not deliver, and the state of its settings.
pub(crate) async fn request_explanation(
    session: &Session,
    stream: &str,
    consumer: &str,
) -> anyhow::Result<Value> {
    if is_nats_server(session).await? {
        bail!("this server is nats-server, which cannot explain a consumer");
    }
    let (stream, consumer) = (validate_name(stream)?, validate_name(consumer)?);
    let call = format!("CONSUMER.EXPLAIN.{stream}.{consumer}");
    session.api(&call, &Value::Null).await
}

/// Warns unless the server applies the settings of the consumer with this `info`. nats-server stores them as plain
/// metadata.
pub(super) async fn warn_if_ignored(session: &Session, info: &Value) -> anyhow::Result<()> {
    let mut own = own(&info["config"]);
    own.retain(|_, value| {
        ![OFF, "", "wait", "continue", "false"]
            .iter()
            .any(|off| value == off)
    });
    if own.is_empty() {
        return Ok(());
    }
    let keys = human::first_few(own.keys().map(String::as_str));
    if is_nats_server(session).await? {
        log(format_args!(
            "Warning: this server is nats-server, which ignores {keys}"
        ));
        return Ok(());
    }
    let info: ConsumerInfo = lenient(info);
    let response = request_explanation(session, &info.stream_name, &info.name).await;
    match response.and_then(|response| from_value::<ConsumerStatus>(&response)) {
        Ok(status) if status != ConsumerStatus::default() => {}
        Ok(_) => log(format_args!("Warning: the consumer's server ignores {keys}")),
        Err(_) => log(format_args!(
            "Warning: the consumer's server did not confirm {keys}; if it is nats-server, it ignores them"
        )),
    }
    Ok(())
}

/// Adds a row for each setting.
pub(super) fn rows(sheet: &mut Sheet, config: &ConsumerConfig) {
    let effective = ConsumerSettings::effective(config);
    for (_, key, label) in SETTINGS {
        let in_force = effective.entries().find(|(other, _)| *other == key);
        let has_policy = config
            .metadata
            .contains_key(&key.replacen(PREFIX, POLICY_PREFIX, 1));
        match (in_force, config.metadata.get(key)) {
            (Some((_, value)), Some(_)) => sheet.row(label, value),
            (Some((_, value)), None) => sheet.row(label, format!("{value} (from a policy)")),
            (None, Some(value)) if value.is_empty() || value == OFF => sheet.row_if(has_policy, label, OFF),
            (None, Some(value)) => sheet.row(label, format!("{value} (invalid, ignored)")),
            (None, None) => {}
        }
    }
}

/// Shows the state of the settings in force.
pub(super) fn state(status: &ConsumerStatus) -> Sheet {
    let mut sheet = Sheet::new("");
    if let Some(ordering) = &status.ordering {
        sheet.section("Order per Key");
        sheet.row("Order By", &ordering.order_by);
        sheet.row("Locked Keys", ordering.keys_locked);
        sheet.row("Waiting Messages", ordering.waiting);
        let (seq, key) = (ordering.first_waiting_seq, &ordering.first_waiting_key);
        sheet.row_if(
            seq > 0,
            "Oldest Waiting",
            format!("sequence {seq} with key {key:?}"),
        );
        for blocked in ordering.blocked_keys.iter().take(BLOCKED_SHOWN_MAX) {
            sheet.row(
                "Blocked Key",
                format!("{:?} by sequence {}", blocked.key, blocked.seq),
            );
        }
        sheet.row_if(ordering.blocked > 0, "Blocking Dead Letters", ordering.blocked);
        let reached = if ordering.look_ahead_reached {
            "reached"
        } else {
            "not reached"
        };
        let limit = human::count(ordering.look_ahead.into());
        sheet.row_if(
            ordering.look_ahead > 0,
            "Look-Ahead",
            format!("{limit} messages, {reached}"),
        );
    }
    if let Some(letters) = &status.dead_letters {
        sheet.section("Dead Letters");
        sheet.row("Subject", &letters.subject);
        sheet.row("Stored", letters.stored);
        sheet.row("Not Yet Stored", letters.waiting);
        sheet.row("Failed Attempts", letters.failed_attempts);
        sheet.row_if(
            letters.redriven > 0,
            "Redriven, Not Yet Processed",
            letters.redriven,
        );
        sheet.text("Last Error", &letters.last_error);
        sheet.text(
            "Next Attempt",
            &letters.next_attempt.map(human::time).unwrap_or_default(),
        );
    }
    if status.expired > 0 {
        sheet.section("Expiry");
        sheet.row("Expired Unprocessed", status.expired);
    }
    if let Some(delayed) = &status.delayed {
        sheet.section("Delayed Retries");
        sheet.row("Max Delayed", delayed.max_delayed);
        sheet.row("Delayed Messages", delayed.waiting);
    }
    sheet
}
