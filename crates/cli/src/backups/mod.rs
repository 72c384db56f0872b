//! Offline commands for stream backups: inspect, validate, and copy with filters. No server is needed.

mod directory;
mod edit;
mod filters;
mod obfuscate;
mod record;

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::bail;
use natterjack_jsapi::GoTime;
use serde_json::{Value, json};

use crate::session::Session;
use crate::view::human::plural;
use crate::view::{Cell, Sheet, Table, human, outln};
pub(crate) use directory::header;
use directory::{Backup, Item, stored_size};
pub(crate) use record::Recorder;

/// Runs `backup edit`, `info`, `validate` and `lookup`.
pub(crate) fn run(session: &Session, path: &str) -> anyhow::Result<()> {
    match path {
        "backup edit" => edit::run(session),
        "backup info" => info(session),
        "backup validate" => validate(session),
        "backup lookup" => {
            let names = obfuscate::Obfuscator::load(Path::new(session.args.require("keyfile")?))?;
            for value in session.args.all("value") {
                outln!(session, "{}", names.reveal(value))?;
            }
            Ok(())
        }
        _ => bail!("{path} is not implemented"),
    }
}

/// Summary of a backup, collected by reading all of it.
#[derive(Default)]
struct Summary {
    declared: Value,
    consumers: Vec<String>,
    entries: u64,
    messages: u64,
    bytes: u64,
    /// Sequence and timestamp of the first and the last message.
    first_and_last: Option<[(u64, i64); 2]>,
    subjects: BTreeMap<String, u64>,
}

fn read(session: &Session, backup: &Backup) -> anyhow::Result<Summary> {
    let mut content = Summary::default();
    let storage = backup.config.storage;
    // The end marker counts as an entry.
    content.entries = 1;
    backup.read(session, |item| {
        content.entries += 1;
        match item {
            Item::State(state, _) => content.declared = state,
            Item::Consumer(entry) => {
                let name = String::from_utf8_lossy(&entry.name);
                content
                    .consumers
                    .push(name.rsplit('/').next().unwrap_or_default().to_owned());
            }
            Item::Message(entry) => {
                let at = (entry.seq, entry.ts_ns);
                content.messages += 1;
                content.bytes += stored_size(storage, &entry);
                content.first_and_last = Some([content.first_and_last.map_or(at, |ends| ends[0]), at]);
                let subject = String::from_utf8_lossy(&entry.name).into_owned();
                *content.subjects.entry(subject).or_default() += 1;
            }
        }
        Ok(())
    })?;
    Ok(content)
}

fn validate(session: &Session) -> anyhow::Result<()> {
    let backup = Backup::open(Path::new(session.args.require("source")?))?;
    let content = read(session, &backup)?;
    let sequences = match content.first_and_last {
        Some([first, last]) => format!("sequences {} to {}", first.0, last.0),
        None => "no messages".to_owned(),
    };
    Ok(outln!(
        session,
        "OK: {}, {}, {}, {}, {sequences}",
        plural(content.entries, "entry"),
        plural(content.consumers.len(), "consumer"),
        plural(content.messages, "message"),
        plural(content.subjects.len(), "subject")
    )?)
}

/// The summary as JSON, with the field names of the official `nats` CLI. Includes per-subject counts if
/// `list_subjects`.
fn as_json(meta: &Value, content: &Summary, list_subjects: bool) -> anyhow::Result<Value> {
    let ends = content.first_and_last.unwrap_or_default();
    let mut all = json!({
        "config": meta["config"], "declared": content.declared, "consumers": content.consumers, "messages": content.messages,
        "num_subjects": content.subjects.len(), "bytes": content.bytes, "first_seq": ends[0].0, "last_seq": ends[1].0,
        "first_time": GoTime(ends[0].1).to_string(), "last_time": GoTime(ends[1].1).to_string(),
    });
    for provenance in ["edit", "source"] {
        if !meta[provenance].is_null() {
            all[provenance] = meta[provenance].clone();
        }
    }
    if list_subjects {
        all["subjects"] = serde_json::to_value(&content.subjects)?;
    }
    Ok(all)
}

fn info(session: &Session) -> anyhow::Result<()> {
    let source = session.args.require("source")?;
    let backup = Backup::open(Path::new(source))?;
    let content = read(session, &backup)?;
    let (meta, config) = (&backup.meta, &backup.meta["config"]);
    let ends = content.first_and_last.unwrap_or_default();
    let list_subjects = session.args.is_on("subjects");
    if session.out.json {
        return session.out.json(&as_json(&backup.meta, &content, list_subjects)?);
    }
    let text = |value: &Value| match value {
        Value::String(text) => text.clone(),
        Value::Array(all) => all
            .iter()
            .filter_map(Value::as_str)
            .collect::<Vec<_>>()
            .join(", "),
        Value::Null => String::new(),
        other => other.to_string(),
    };
    let name = &backup.config.name;
    let mut sheet = Sheet::new(format!("Information for backup of Stream {name} in {source}"));
    sheet.section("Configuration");
    for (label, key) in [
        ("Name", "name"),
        ("Subjects", "subjects"),
        ("Storage", "storage"),
        ("Retention", "retention"),
        ("Replicas", "num_replicas"),
    ] {
        sheet.row(label, text(&config[key]));
    }
    sheet.section("Consumers");
    sheet.row("Count", content.consumers.len());
    sheet.row_if(
        !content.consumers.is_empty(),
        "Names",
        content.consumers.join(", "),
    );
    sheet.section("Messages");
    sheet.row("Messages", content.messages);
    sheet.row("Bytes", human::bytes(content.bytes));
    if content.messages > 0 {
        for (label, (seq, ts_ns)) in [("First Sequence", ends[0]), ("Last Sequence", ends[1])] {
            sheet.row(label, format!("{seq} @ {}", human::time(GoTime(ts_ns))));
        }
    }
    sheet.row("Subjects", content.subjects.len());
    for (title, key) in [("Edit", "edit"), ("Source", "source")] {
        let Some(provenance) = meta[key].as_object() else {
            continue;
        };
        sheet.section(title);
        for (label, value) in provenance {
            sheet.row(
                crate::stream::show::capitalize(&label.replace('_', " ")),
                text(value),
            );
        }
    }
    session.out.sheet(&sheet)?;
    if list_subjects {
        let count = plural(content.subjects.len(), "Subject");
        let title = format!("{count} in backup of stream {name}");
        let mut table = Table::new(title, &["Subject", "Messages"]);
        for (subject, count) in &content.subjects {
            table.row([Cell::from(subject), (*count).into()]);
        }
        session.out.table(&table)?;
    }
    Ok(())
}
