//! Formats consumer info for display.

use natterjack_jsapi::consumer::{AckPolicy, ConsumerConfig, ConsumerInfo, PriorityPolicy, SequenceInfo};
use natterjack_jsapi::{GoTime, Nanos};

use super::settings;
use crate::stream::show::{api_levels, capitalize, cluster, title_case};
use crate::view::{Cell, Sheet, human};

/// Shows a consumer's configuration and state, or only its state.
pub(super) fn sheet(info: &ConsumerInfo, only_state: bool) -> Sheet {
    let what = if only_state { "State" } else { "Information" };
    let created = human::time(info.created);
    let mut sheet = Sheet::new(format!(
        "{what} for Consumer {} > {} created {created}",
        info.stream_name, info.name
    ));
    if !only_state {
        configuration(&mut sheet, info);
    }
    cluster(&mut sheet, info.cluster.as_ref());
    state(&mut sheet, info);
    sheet
}

/// Describes the deliver policy.
fn deliver_policy(config: &ConsumerConfig) -> String {
    match config.deliver_policy.as_str() {
        "by_start_time" => format!(
            "Since {}",
            config
                .opt_start_time
                .map_or_else(String::new, |time| time.to_string())
        ),
        "by_start_sequence" => format!("From Sequence {}", config.opt_start_seq),
        policy => title_case(policy),
    }
}

fn configuration(sheet: &mut Sheet, info: &ConsumerInfo) {
    let config = &info.config;
    let is_pull = config.deliver_subject.is_empty();
    sheet.section("Configuration");
    sheet.row("Name", &info.name);
    let has_other_name = !config.durable_name.is_empty() && config.durable_name != info.name;
    sheet.row_if(has_other_name, "Durable Name", &config.durable_name);
    sheet.text("Description", &config.description);
    sheet.row_if(is_pull, "Pull Mode", true);
    sheet.text("Delivery Subject", &config.deliver_subject);
    sheet.text("Filter Subject", &config.filter_subject);
    sheet.row_if(
        !config.filter_subjects.is_empty(),
        "Filter Subjects",
        config.filter_subjects.as_slice(),
    );
    sheet.row("Deliver Policy", deliver_policy(config));
    sheet.text("Deliver Queue Group", &config.deliver_group);
    sheet.row("Ack Policy", capitalize(config.ack_policy.as_str()));
    sheet.row_if(config.ack_policy != AckPolicy::None, "Ack Wait", config.ack_wait);
    sheet.row("Replay Policy", capitalize(config.replay_policy.as_str()));
    sheet.row_if(config.max_deliver > 0, "Maximum Deliveries", config.max_deliver);
    settings::rows(sheet, config);
    sheet.text("Sampling Rate", &config.sample_freq);
    limits(sheet, info);
}

/// Adds rows for limits, timeouts, priority groups and metadata.
fn limits(sheet: &mut Sheet, info: &ConsumerInfo) {
    let config = &info.config;
    let is_pull = config.deliver_subject.is_empty();
    let rate = config.rate_limit_bps / 8;
    sheet.row_if(
        rate > 0,
        "Rate Limit",
        Cell::new(format!("{} / second", human::bytes(rate)), config.rate_limit_bps),
    );
    sheet.row_if(
        config.max_ack_pending > 0,
        "Max Ack Pending",
        config.max_ack_pending,
    );
    sheet.row_if(config.max_waiting > 0, "Max Waiting Pulls", config.max_waiting);
    sheet.row_if(
        config.idle_heartbeat.0 > 0,
        "Idle Heartbeat",
        config.idle_heartbeat,
    );
    sheet.row_if(!is_pull, "Flow Control", config.flow_control);
    sheet.row_if(config.headers_only, "Headers Only", true);
    sheet.row_if(
        config.inactive_threshold.0 > 0,
        "Inactive Threshold",
        config.inactive_threshold,
    );
    sheet.row_if(config.max_expires.0 > 0, "Max Pull Expire", config.max_expires);
    sheet.row_if(config.max_batch > 0, "Max Pull Batch", config.max_batch);
    sheet.row_if(config.max_bytes > 0, "Max Pull MaxBytes", config.max_bytes);
    let backoff: Vec<String> = config.backoff.iter().map(|wait| human::duration(*wait)).collect();
    sheet.row_if(!backoff.is_empty(), "Backoff", backoff.as_slice());
    sheet.row_if(config.num_replicas > 0, "Replicas", config.num_replicas);
    sheet.row_if(config.mem_storage, "Memory Storage", true);
    if let Some(until) = config.pause_until.filter(|until| !until.is_zero()) {
        let left = if info.paused {
            format!("{} remaining", round_to_seconds(info.pause_remaining))
        } else {
            "passed".into()
        };
        sheet.row(
            "Paused Until Deadline",
            format!("{} ({left})", human::time(until)),
        );
    }
    if config.priority_policy != PriorityPolicy::None {
        sheet.row("Priority Policy", title_case(config.priority_policy.as_str()));
        sheet.row("Priority Groups", config.priority_groups.as_slice());
        sheet.row_if(
            config.priority_timeout.0 > 0,
            "Pinned TTL",
            config.priority_timeout,
        );
    }
    for (index, (key, value)) in config
        .metadata
        .iter()
        .filter(|(key, _)| !key.starts_with("_nats.") && !settings::is_key(key))
        .enumerate()
    {
        if index == 0 {
            sheet.section("Metadata");
        }
        sheet.row(key, value);
    }
}

/// Formats a consumer and stream sequence pair, with the time since its last activity.
fn sequences(info: &ConsumerInfo, position: &SequenceInfo, what: &str) -> String {
    let sequences = format!(
        "Consumer sequence: {} Stream sequence: {}",
        human::count(position.consumer_seq.into()),
        human::count(position.stream_seq.into())
    );
    match position.last_active {
        Some(time) => format!(
            "{sequences} {what}: {} ago",
            human::duration(human::since(time, info.ts))
        ),
        None => sequences,
    }
}

/// When a paused consumer resumes.
pub(super) fn paused_until(info: &ConsumerInfo) -> GoTime {
    GoTime(info.ts.0.saturating_add(info.pause_remaining.0))
}

/// Rounds a duration to whole seconds.
pub(super) fn round_to_seconds(time: Nanos) -> Nanos {
    Nanos(time.0.saturating_add(500_000_000) / 1_000_000_000 * 1_000_000_000)
}

fn state(sheet: &mut Sheet, info: &ConsumerInfo) {
    let config = &info.config;
    sheet.section("State");
    api_levels(sheet, &config.metadata);
    sheet.row(
        "Last Delivered Message",
        sequences(info, &info.delivered, "Last delivery"),
    );
    let out_of = |count: i64, max: i64, no_limit: &str| {
        let max = if max > 0 {
            format!(" {}", human::count(max.into()))
        } else {
            no_limit.to_owned()
        };
        (human::count(count.into()), max)
    };
    if config.ack_policy != AckPolicy::None {
        sheet.row(
            "Acknowledgment Floor",
            sequences(info, &info.ack_floor, "Last Ack"),
        );
        let (count, max) = out_of(info.num_ack_pending, config.max_ack_pending, "");
        let of = if max.is_empty() { "" } else { " out of maximum" };
        sheet.row(
            "Outstanding Acks",
            Cell::new(format!("{count}{of}{max}"), info.num_ack_pending),
        );
        sheet.row("Redelivered Messages", info.num_redelivered);
    }
    sheet.row("Unprocessed Messages", info.num_pending);
    if config.deliver_subject.is_empty() {
        let (count, max) = out_of(info.num_waiting, config.max_waiting, "");
        let of = if max.is_empty() {
            " of unlimited"
        } else {
            " of maximum"
        };
        sheet.row(
            "Waiting Pulls",
            Cell::new(format!("{count}{of}{max}"), info.num_waiting),
        );
    } else {
        sheet.row(
            "Active Interest",
            match (info.push_bound, config.deliver_group.as_str()) {
                (false, _) => "No interest".to_owned(),
                (true, "") => "Active".to_owned(),
                (true, group) => format!("Active using Queue Group {group}"),
            },
        );
    }
    if info.paused {
        let until = paused_until(info);
        let left = round_to_seconds(info.pause_remaining);
        sheet.row(
            "Paused Until",
            format!("{} ({left} remaining)", human::time(until)),
        );
    }
    for (index, group) in info.priority_groups.iter().enumerate() {
        let client = match group.pinned_client_id.as_str() {
            "" => "No client".to_owned(),
            id => format!("pinned {id} at {}", human::time(group.pinned_ts)),
        };
        sheet.row(
            if index == 0 { "Priority Groups" } else { "" },
            format!("{}: {client}", group.group),
        );
    }
}
