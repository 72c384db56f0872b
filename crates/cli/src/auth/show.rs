//! Shows the claims of operators, accounts and users, and parts of them.

use natterjack_jsapi::GoTime;
use serde_json::Value;

use super::store::Entry;
use crate::session::Session;
use crate::stream::show::{capitalize, title_case};
use crate::view::{Cell, Sheet};

/// Labels of the claims whose name in title case would not be clear.
const LABELS: [(&str, &str); 25] = [
    ("account_server_url", "Account Server"),
    ("operator_service_urls", "Service URLs"),
    ("issuer_account", "Account"),
    ("pub", "Publish"),
    ("sub", "Subscribe"),
    ("resp", "Responses"),
    ("src", "Source Networks"),
    ("times_location", "Time Zone"),
    ("subs", "Maximum Subscriptions"),
    ("data", "Maximum Data"),
    ("payload", "Maximum Payload"),
    ("conn", "Maximum Connections"),
    ("leaf", "Maximum Leaf Nodes"),
    ("imports", "Maximum Imports"),
    ("exports", "Maximum Exports"),
    ("wildcards", "Wildcard Exports"),
    ("disallow_bearer", "Bearer Tokens Refused"),
    ("mem_storage", "JetStream Memory"),
    ("disk_storage", "JetStream Storage"),
    ("streams", "Maximum Streams"),
    ("consumer", "Maximum Consumers"),
    ("max_ack_pending", "Maximum Ack Pending"),
    ("mem_max_stream_bytes", "Memory Per Stream"),
    ("disk_max_stream_bytes", "Storage Per Stream"),
    ("info_url", "URL"),
];
/// Claims that are sizes in bytes.
const SIZES: [&str; 6] = [
    "data",
    "payload",
    "mem_storage",
    "disk_storage",
    "mem_max_stream_bytes",
    "disk_max_stream_bytes",
];
/// Claims with a section of their own.
const SECTIONS: [&str; 6] = [
    "limits",
    "signing_keys",
    "exports",
    "imports",
    "mappings",
    "revocations",
];

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn unix_time(seconds: &Value) -> Cell {
    Cell::time(GoTime(
        seconds.as_i64().unwrap_or(0).saturating_mul(1_000_000_000),
    ))
}

/// Prints an operator, account or user.
pub(super) fn show(session: &Session, entry: &Entry) -> anyhow::Result<()> {
    if session.out.json {
        return session.out.json(&entry.claims);
    }
    session.out.sheet(&sheet(entry))
}

/// Prints an export, import, mapping or signing key.
pub(super) fn show_part(session: &Session, heading: &str, part: &Value) -> anyhow::Result<()> {
    if session.out.json {
        return session.out.json(part);
    }
    let mut sheet = Sheet::new(heading);
    add_claim(&mut sheet, "", "key", part);
    session.out.sheet(&sheet)
}

fn sheet(entry: &Entry) -> Sheet {
    let nats = &entry.claims["nats"];
    let kind = capitalize(text(&nats["type"]));
    let mut sheet = Sheet::new(format!("{kind} {} ({})", entry.name, entry.subject()));
    sheet.section("Configuration");
    sheet.row("Name", &entry.name);
    sheet.row("Issuer", text(&entry.claims["iss"]));
    sheet.row("Expires", unix_time(&entry.claims["exp"]));
    for (name, value) in nats.as_object().into_iter().flatten() {
        if !SECTIONS.contains(&name.as_str()) && name != "type" && name != "version" {
            add_field(&mut sheet, "", name, value);
        }
    }
    for name in SECTIONS {
        let value = &nats[name];
        if value.as_array().is_none_or(Vec::is_empty) && value.as_object().is_none_or(|map| map.is_empty()) {
            continue;
        }
        sheet.section(title_case(name));
        let entries = value.as_object().into_iter().flatten();
        match name {
            "revocations" => entries.for_each(|(key, since)| sheet.row(key, unix_time(since))),
            "mappings" => entries.for_each(|(source, targets)| {
                sheet.row("Source", source);
                add_claim(&mut sheet, "Target", "", targets);
            }),
            _ => add_claim(&mut sheet, "", "key", value),
        }
    }
    sheet
}

/// Adds the claim `name`, with its label after `prefix`.
fn add_field(sheet: &mut Sheet, prefix: &str, name: &str, value: &Value) {
    let known = LABELS.iter().find(|(claim, _)| *claim == name);
    let label = known.map_or_else(|| title_case(name), |(_, label)| (*label).to_owned());
    add_claim(sheet, format!("{prefix} {label}").trim_start(), name, value);
}

/// Adds rows for `value`, flattening objects and lists. Claims that are not set get no row. An empty `label` is made
/// from `name`.
fn add_claim(sheet: &mut Sheet, label: &str, name: &str, value: &Value) {
    let cell = match value {
        Value::Object(fields) => {
            return fields
                .iter()
                .for_each(|(name, value)| add_field(sheet, label, name, value));
        }
        Value::Array(list) if label.is_empty() || !list.iter().all(Value::is_string) => {
            for item in list {
                add_claim(sheet, label, name, item);
                sheet.blank();
            }
            return;
        }
        Value::Array(list) => list.iter().map(text).collect::<Vec<_>>().join(", ").into(),
        Value::Null => return,
        Value::String(text) => text.into(),
        Value::Bool(flag) => (*flag).into(),
        Value::Number(number) => match number.as_u64() {
            Some(bytes) if SIZES.contains(&name) => Cell::bytes(bytes),
            Some(count) => count.into(),
            None if number.as_i64() == Some(-1) => "unlimited".into(),
            None => number.to_string().into(),
        },
    };
    if !cell.is_empty() {
        sheet.row(
            if label.is_empty() {
                title_case(name)
            } else {
                label.to_owned()
            },
            cell,
        );
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn claims_have_labels_and_unset_ones_are_omitted() {
        let nats = json!({
            "type": "account", "version": 2, "tags": null, "limits": {"conn": -1, "payload": 2048},
            "default_permissions": {"pub": {"deny": ["a", "b"]}, "sub": {}},
            "signing_keys": ["AKEY", {"key": "ASCOPED", "role": "reader"}],
            "exports": [{"subject": "prices.>", "type": "stream"}],
            "mappings": {"old": [{"subject": "new", "weight": 60}]},
        });
        let entry = Entry {
            name: "ONE".to_owned(),
            claims: json!({"nats": nats}),
            path: "".into(),
        };
        let shown = sheet(&entry).render();
        for row in [
            "Expires: never",
            "Maximum Connections: unlimited",
            "Maximum Payload: 2.0 KiB",
            "Default Permissions Publish Deny: a, b",
            "Key: AKEY",
            "Role: reader",
            "Subject: prices.>",
            "Target Weight: 60",
        ] {
            assert!(shown.contains(row), "{row}: {shown}");
        }
        assert!(!shown.contains("null") && !shown.contains("Tags"), "{shown}");
    }
}
