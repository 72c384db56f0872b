//! Account exports, imports and subject mappings. Changes reach the servers with `auth account push`.

use anyhow::{Context as _, bail};
use serde_json::{Value, json};

use super::edit::{push, remove, save_account};
use super::show::show_part;
use super::store::{Entry, Store};
use crate::files;
use crate::input::args::Args;
use crate::session::{Session, validate_name};
use crate::stream::show::capitalize;
use crate::view::{Cell, Table, outln};

/// Runs `auth account exports`, `imports` and `mappings`.
pub(super) fn run(
    session: &Session,
    path: &str,
    store: &Store,
    operator: &Entry,
    mut account: Entry,
) -> anyhow::Result<()> {
    let args = &session.args;
    let (group, verb) = path
        .trim_start_matches("auth account ")
        .split_once(' ')
        .unwrap_or_default();
    if verb == "ls" {
        return list(session, group, &account);
    }
    if verb == "kv" {
        bucket(session, group, store, operator, &mut account.claims["nats"])?;
        return save_account(store, operator, &account);
    }
    let nats = &mut account.claims["nats"];
    if group == "mappings" {
        let source = args.require("source")?.to_owned();
        match verb {
            "add" => add_mapping(args, nats, &source)?,
            "rm" => {
                let mappings = nats["mappings"].as_object_mut();
                let removed = mappings.and_then(|mappings| mappings.remove(&source));
                removed.with_context(|| format!("there is no mapping for {source:?}"))?;
            }
            _ => {
                let targets = nats["mappings"]
                    .get(&source)
                    .with_context(|| format!("there is no mapping for {source:?}"))?;
                return show_part(
                    session,
                    &format!("Mapping of {source} in account {}", account.name),
                    targets,
                );
            }
        }
    } else {
        let subject = args.non_empty("subject").unwrap_or_default().to_owned();
        let is_wanted = |entry: &Value| entry["subject"] == subject.as_str();
        let found = nats[group]
            .as_array_mut()
            .into_iter()
            .flatten()
            .find(|entry| is_wanted(entry));
        match (verb, found) {
            ("add", Some(_)) => bail!("{subject:?} is already in the {group}"),
            ("add", None) if group == "exports" => push(nats, group, export(args, json!({}))?),
            ("add", None) => push(nats, group, import(args, store, operator, json!({}))?),
            (_, None) => bail!("{subject:?} is not in the {group}"),
            ("info", Some(entry)) => {
                let kind = capitalize(group.trim_end_matches('s'));
                return show_part(session, &format!("{kind} of account {}", account.name), entry);
            }
            ("edit", Some(entry)) if group == "exports" => *entry = export(args, entry.take())?,
            ("edit", Some(entry)) => *entry = import(args, store, operator, entry.take())?,
            ("rm", Some(_)) => {
                session.confirm(&format!(
                    "remove {subject} from the {group} of account {}",
                    account.name
                ))?;
                remove(nats, group, is_wanted)?;
            }
            _ => bail!("{path} is not implemented"),
        }
    }
    save_account(store, operator, &account)?;
    Ok(outln!(
        session,
        "Changed the {group} of account {}; run `auth account push` to update the servers",
        account.name
    )?)
}

/// Subjects of a KV bucket (`%` is its name), each with the local subject that follows the importer's prefix.
const BUCKET_SUBJECTS: [(&str, &str); 5] = [
    ("$JS.API.STREAM.INFO.KV_%", "STREAM.INFO.KV_%"),
    ("$JS.API.DIRECT.GET.KV_%.$KV.%.>", "DIRECT.GET.KV_%.$KV.%.>"),
    ("$JS.API.CONSUMER.CREATE.KV_%.>", "CONSUMER.CREATE.KV_%.>"),
    ("$KV.%.>", "$KV.%.>"),
    // Deliveries to watchers. The only stream export; the rest are services.
    ("_INBOX.KV_%.>", ""),
];

/// Exports a bucket to other accounts, or imports one under a prefix.
fn bucket(
    session: &Session,
    group: &str,
    store: &Store,
    operator: &Entry,
    nats: &mut Value,
) -> anyhow::Result<()> {
    let args = &session.args;
    let bucket = validate_name(args.require("bucket")?)?;
    let source = match group {
        "imports" => Some(account_key(store, operator, args.require("source")?)?),
        _ => None,
    };
    for (subject, suffix) in BUCKET_SUBJECTS {
        let subject = subject.replace('%', bucket);
        let kind = if suffix.is_empty() { "stream" } else { "service" };
        let mut entry = json!({"name": format!("KV_{bucket}"), "subject": subject, "type": kind});
        let shown = match &source {
            None => {
                entry["description"] = format!("Export for KV Bucket {bucket}").into();
                subject.clone()
            }
            Some(source) => {
                let local = match suffix {
                    "" => subject.clone(),
                    suffix => format!("{}.{}", args.require("prefix")?, suffix.replace('%', bucket)),
                };
                entry["account"] = source.as_str().into();
                entry["local_subject"] = local.as_str().into();
                local
            }
        };
        let known = nats[group].as_array().into_iter().flatten();
        if known
            .into_iter()
            .any(|known| known["subject"] == entry["subject"])
        {
            bail!("{subject:?} is already in the {group}");
        }
        push(nats, group, entry);
        let action = if source.is_none() {
            "Exporting"
        } else {
            "Importing"
        };
        session
            .out
            .status(format_args!("{action} {kind} subject: {shown}"))?;
    }
    Ok(())
}

/// Resolves an account name or public key to the public key.
fn account_key(store: &Store, operator: &Entry, source: &str) -> anyhow::Result<String> {
    let known = store.account(&operator.name, Some(source));
    let key = known.as_ref().map_or(source, |account| account.subject());
    if key.len() != 56 || !key.starts_with('A') {
        bail!("{source:?} is neither an account name nor an account key");
    }
    Ok(key.to_owned())
}

/// Sets the fields common to exports and imports.
fn apply_common(args: &Args, entry: &mut Value) {
    for flag in ["name", "subject"] {
        if let Some(text) = args.non_empty(flag) {
            entry[flag] = text.into();
        }
    }
    if entry["type"].is_null() {
        entry["type"] = if args.is_on("service") {
            "service"
        } else {
            "stream"
        }
        .into();
    }
}

fn export(args: &Args, mut entry: Value) -> anyhow::Result<Value> {
    apply_common(args, &mut entry);
    for (flag, field) in [("description", "description"), ("url", "info_url")] {
        if let Some(text) = args.non_empty(flag) {
            entry[field] = text.into();
        }
    }
    if let Some(position) = args.count("token-position")? {
        entry["account_token_position"] = position.into();
    }
    if let Some(advertise) = args.switch("advertise") {
        entry["advertise"] = advertise.into();
    }
    Ok(entry)
}

fn import(args: &Args, store: &Store, operator: &Entry, mut entry: Value) -> anyhow::Result<Value> {
    apply_common(args, &mut entry);
    if let Some(source) = args.non_empty("source") {
        entry["account"] = account_key(store, operator, source)?.into();
    }
    if entry["account"].is_null() {
        bail!("--source is required: the exporting account");
    }
    if let Some(local) = args.non_empty("local") {
        entry["local_subject"] = local.into();
    }
    for (flag, field) in [("share", "share"), ("traceable", "allow_trace")] {
        if args.is_on(flag) {
            entry[field] = true.into();
        }
    }
    Ok(entry)
}

fn add_mapping(args: &Args, nats: &mut Value, source: &str) -> anyhow::Result<()> {
    if let Some(file) = args.non_empty("config") {
        let text = files::read_text(file)?;
        nats["mappings"][source] =
            serde_json::from_str(&text).with_context(|| format!("{file} is not valid JSON"))?;
        return Ok(());
    }
    let mut target =
        json!({"subject": args.require("target")?, "weight": args.count("weight")?.unwrap_or(100)});
    if let Some(cluster) = args.non_empty("cluster") {
        target["cluster"] = cluster.into();
    }
    if nats["mappings"].is_null() {
        nats["mappings"] = json!({});
    }
    push(&mut nats["mappings"], source, target);
    Ok(())
}

fn list(session: &Session, group: &str, account: &Entry) -> anyhow::Result<()> {
    let nats = &account.claims["nats"];
    let text = |value: &Value| Cell::from(value.as_str().unwrap_or_default());
    let title = format!("{} of account {}", capitalize(group), account.name);
    if group == "mappings" {
        let mut table = Table::new(title, &["Source", "Target", "Weight", "Cluster"]);
        for (source, targets) in nats[group].as_object().into_iter().flatten() {
            for target in targets.as_array().into_iter().flatten() {
                let weight = Cell::from(target["weight"].as_u64().unwrap_or(0));
                table.row([
                    source.into(),
                    text(&target["subject"]),
                    weight,
                    text(&target["cluster"]),
                ]);
            }
        }
        return session.out.table(&table);
    }
    let (header, field) = if group == "imports" {
        ("Source", "account")
    } else {
        ("Description", "description")
    };
    let mut table = Table::new(title, &["Name", "Kind", "Subject", "Local Subject", header]);
    for entry in nats[group].as_array().into_iter().flatten() {
        table.row(["name", "type", "subject", "local_subject", field].map(|field| text(&entry[field])));
    }
    session.out.table(&table)
}
