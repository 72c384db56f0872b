//! The MQTT sessions and shared groups, each with the backlog of its consumer.

use std::collections::HashMap;

use serde::Serialize;

use super::consumers::ConsumerRow;
use super::site;
use crate::report::{MqttEntry, Report};
use crate::table::{Cell, Column, Row};

const STREAM: &str = "$MQTT_msgs";

#[derive(Debug, Serialize)]
pub(crate) struct MqttRow {
    site: String,
    account_label: String,
    /// `connected` or `absent`. A group is connected while one of its members is.
    state: &'static str,
    /// Messages that wait or are unacknowledged.
    queued: Option<u64>,
    #[serde(flatten)]
    entry: MqttEntry,
}

impl Row for MqttRow {
    const COLUMNS: &'static [Column<Self>] = &[
        ("name", |row| Cell::Text(&row.entry.name)),
        ("kind", |row| {
            Cell::Tag(if row.entry.is_group { "group" } else { "session" })
        }),
        ("account", |row| Cell::Text(&row.entry.account)),
        ("account_label", |row| Cell::Text(&row.account_label)),
        ("state", |row| Cell::Text(row.state)),
        ("queued", |row| Cell::count(row.queued)),
        ("members", |row| Cell::count(Some(row.entry.members))),
        ("subscriptions", |row| Cell::count(row.entry.subscriptions)),
        ("left_ms", |row| Cell::count(row.entry.left_ms)),
        ("ends_ms", |row| Cell::count(row.entry.ends_ms)),
    ];
}

/// The rows, with the longest queues first.
pub(super) fn rows(reports: &[Report], consumers: &[ConsumerRow]) -> Vec<MqttRow> {
    let live = consumers.iter().filter(|row| row.stream == STREAM && row.is_live);
    let backlogs: HashMap<_, _> = live
        .map(|row| {
            (
                row.key(),
                row.consumer
                    .num_pending
                    .saturating_add(row.consumer.num_ack_pending),
            )
        })
        .collect();
    let mut rows = Vec::new();
    for report in reports {
        rows.extend(report.mqtt.iter().map(|entry| {
            MqttRow {
                site: site(report).to_owned(),
                account_label: report
                    .account_labels
                    .get(&entry.account)
                    .unwrap_or(&entry.account)
                    .clone(),
                state: if entry.connected > 0 {
                    "connected"
                } else {
                    "absent"
                },
                queued: backlogs
                    .get(&[site(report), &entry.account, STREAM, &entry.consumer])
                    .copied(),
                entry: entry.clone(),
            }
        }));
    }
    rows.sort_by(|a, b| (b.queued.unwrap_or(0), &a.entry.name).cmp(&(a.queued.unwrap_or(0), &b.entry.name)));
    rows
}
