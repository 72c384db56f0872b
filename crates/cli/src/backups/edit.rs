//! `backup edit`: copies a subset of a backup's messages into a new, restorable backup.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::path::Path;

use anyhow::bail;
use natterjack_formats::archive::{Entry, SAVED_STATE};
use natterjack_jsapi::stream::{Storage, StreamConfig, StreamState};
use natterjack_jsapi::{GoTime, headers as known};
use serde_json::{Value, json};

use super::directory::{Backup, BackupWriter, Item, headers, stored_size};
use super::filters::{DropReason, Filters};
use super::obfuscate::Obfuscator;
use crate::input::args::Args;
use crate::input::values::now;
use crate::session::Session;
use crate::typed::lenient;
use crate::view::human::plural;
use crate::view::{Sheet, human, outln};

/// Flags recorded in `backup.json` to document how the copy was made.
const RECORDED_FLAGS: [&str; 12] = [
    "subject",
    "exclude-subject",
    "after",
    "before",
    "first-seq",
    "last-seq",
    "header",
    "exclude-header",
    "payload-match",
    "exclude-payload-match",
    "last-per-subject",
    "kv-compact",
];

/// The recorded flags whose values an obfuscated copy may show.
const NUMERIC_FLAGS: [&str; 5] = ["after", "before", "first-seq", "last-seq", "last-per-subject"];

/// Statistics of an edit.
#[derive(Default)]
struct Report {
    messages: u64,
    subjects: HashSet<Box<[u8]>>,
    kept: u64,
    kept_subjects: HashSet<Box<[u8]>>,
    bytes: u64,
    first: u64,
    /// Messages older than `max_age`, which a restore would discard immediately.
    too_old: u64,
    dropped: BTreeMap<DropReason, u64>,
    consumers: [u64; 2],
    state: StreamState,
    state_ts_ns: i64,
}

/// Sequences to keep under `--last-per-subject` or `--kv-compact`; `None` if neither is set.
fn newest_sequences(
    session: &Session,
    backup: &Backup,
    filters: &Filters,
) -> anyhow::Result<Option<HashSet<u64>>> {
    let args = &session.args;
    let compacts = args.is_on("kv-compact");
    let count = match args.number("last-per-subject")? {
        Some(_) if compacts => bail!("--kv-compact and --last-per-subject cannot be used together"),
        Some(count) if count < 1 => bail!("--last-per-subject must be at least 1"),
        Some(count) => usize::try_from(count)?,
        None if compacts => 1,
        None => return Ok(None),
    };
    let config = &backup.config;
    let bucket = config.name.strip_prefix("KV_");
    if compacts && bucket.is_none_or(|bucket| config.subjects != [format!("$KV.{bucket}.>")]) {
        bail!("--kv-compact requires a backup of a KV bucket");
    }
    // Per subject: the newest sequences, and whether each is a KV delete marker.
    let mut newest: HashMap<Box<[u8]>, VecDeque<(u64, bool)>> = HashMap::new();
    backup.read(session, |item| {
        if let Item::Message(entry) = item
            && filters.drop_reason(&entry).is_none()
        {
            let deletes = compacts && is_deletion(&entry.headers);
            let of_subject = newest.entry(entry.name.into()).or_default();
            of_subject.push_back((entry.seq, deletes));
            if of_subject.len() > count {
                of_subject.pop_front();
            }
        }
        Ok(())
    })?;
    let kept = newest.into_values().flatten().filter(|(_, deletes)| !deletes);
    Ok(Some(kept.map(|(seq, _)| seq).collect()))
}

/// Whether the headers mark a KV delete or purge.
fn is_deletion(block: &[u8]) -> bool {
    headers(block).any(|(name, value)| match name {
        _ if name.eq_ignore_ascii_case("KV-Operation") => matches!(value, "DEL" | "PURGE"),
        _ if name.eq_ignore_ascii_case(known::MARKER_REASON) => {
            matches!(value, "MaxAge" | "Purge" | "Remove")
        }
        _ => false,
    })
}

/// Returns the obfuscator if `--obfuscate` is set.
fn obfuscator(args: &Args) -> anyhow::Result<Option<Obfuscator>> {
    Ok(
        match (args.is_on("obfuscate"), args.non_empty("obfuscation-key")) {
            (true, Some(file)) => Some(Obfuscator::load(Path::new(file))?),
            (true, None) => Some(Obfuscator::new()),
            (false, Some(_)) => bail!("--obfuscation-key needs --obfuscate"),
            (false, None) => None,
        },
    )
}

/// Runs the command.
pub(super) fn run(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    let backup = Backup::open(Path::new(args.require("source")?))?;
    let filters = Filters::new(args)?;
    let dir = Path::new(args.require("target")?);
    let mut obfuscator = obfuscator(args)?;
    let newest = newest_sequences(session, &backup, &filters)?;
    let mut target = (!args.is_on("dry-run"))
        .then(|| BackupWriter::new(dir))
        .transpose()?;
    let (config, renumbers) = (&backup.config, args.is_on("renumber"));
    let max_age_ns = Some(config.max_age.0).filter(|ns| *ns > 0);
    let (mut report, mut saved_state) = (Report::default(), None);
    backup.read(session, |item| {
        let entry = match item {
            Item::State(state, ts_ns) => {
                saved_state = state.get(SAVED_STATE).cloned();
                (report.state, report.state_ts_ns) = (lenient(&state), ts_ns);
                return Ok(());
            }
            Item::Consumer(entry) => {
                report.consumers[usize::from(renumbers)] += 1;
                if renumbers {
                    return Ok(());
                }
                match &mut obfuscator {
                    Some(obfuscator) => obfuscator.consumer(entry)?,
                    None => entry,
                }
            }
            Item::Message(mut entry) => {
                report.messages += 1;
                report.subjects.insert(entry.name.clone().into());
                let is_older = || newest.as_ref().is_some_and(|newest| !newest.contains(&entry.seq));
                if let Some(reason) = filters
                    .drop_reason(&entry)
                    .or_else(|| is_older().then_some(DropReason::Superseded))
                {
                    *report.dropped.entry(reason).or_default() += 1;
                    return Ok(());
                }
                if let Some(obfuscator) = &mut obfuscator {
                    entry = obfuscator.message(entry, config.allow_msg_counter);
                }
                report.kept += 1;
                if renumbers {
                    entry.seq = report.kept;
                }
                report.record_kept(&entry, config.storage, max_age_ns);
                entry
            }
        };
        target.as_mut().map_or(Ok(()), |target| target.add(&entry))
    })?;
    let state = restored_state(&report, &backup.meta, renumbers);
    if let Some(target) = target {
        let meta = build_meta(args, &backup, &state, obfuscator.as_mut())?;
        // The saved state has names and message ids in plain text.
        let saved_state = saved_state.filter(|_| obfuscator.is_none());
        let head = archive_state(state.clone(), &report, saved_state, renumbers);
        // Write the key file first: without it the names in the copy cannot be recovered.
        if let Some(obfuscator) = &obfuscator {
            obfuscator.save(dir, args.non_empty("obfuscation-key"))?;
        }
        target.finish(&head, report.state_ts_ns, &meta)?;
    }
    show(session, &report, config, &state)?;
    match obfuscator {
        Some(_) if !args.is_on("dry-run") => Ok(print_key_file_notice(session, dir)?),
        _ => Ok(()),
    }
}

/// Prints the location of the key file that maps hashes back to names.
fn print_key_file_notice(session: &Session, dir: &Path) -> std::io::Result<()> {
    outln!(
        session,
        "{} maps the hashes to the original names: share the backup, but keep this file private",
        Obfuscator::key_file(dir).display()
    )
}

/// The stream state that restoring the copy will produce.
fn restored_state(report: &Report, meta: &Value, renumbers: bool) -> Value {
    let last = last_seq(report, meta);
    let (first, last) = match () {
        () if renumbers => (1, report.kept),
        () if report.kept > 0 => (report.first, last),
        () if report.messages == 0 => (report.state.first_seq, last),
        () => (last + 1, last),
    };
    json!({
        "messages": report.kept, "bytes": report.bytes, "first_seq": first, "last_seq": last, "consumer_count": report.consumers[0],
    })
}

/// The first entry of the copy's archive. The original's saved state holds as long as the sequences do.
fn archive_state(mut state: Value, report: &Report, saved: Option<Value>, renumbers: bool) -> Value {
    if !renumbers {
        state["first_seq"] = report.state.first_seq.into();
    }
    if let Some(saved) = saved.filter(|_| !renumbers && state["last_seq"] == report.state.last_seq) {
        state[SAVED_STATE] = saved;
    }
    state
}

/// Builds the copy's `backup.json`.
fn build_meta(
    args: &Args,
    backup: &Backup,
    state: &Value,
    obfuscator: Option<&mut Obfuscator>,
) -> anyhow::Result<Value> {
    let mut meta = json!({"config": backup.meta["config"], "state": state});
    if args.is_on("renumber")
        && let Some(config) = meta["config"].as_object_mut()
    {
        config.remove("first_seq");
    }
    if let Some(source) = backup.meta.get("source") {
        meta["source"] = source.clone();
    }
    meta["edit"] = json!({
        "version": format!("natterjack {}", env!("CARGO_PKG_VERSION")), "options": recorded_flags(args), "source_digest": backup.digest()?,
    });
    if let Some(obfuscator) = obfuscator {
        meta["config"] = obfuscator.stream_config(&meta["config"]);
        if let Some(source) = meta.get_mut("source") {
            *source = obfuscator.recording(source);
        }
        meta["edit"]["obfuscated"] = true.into();
    }
    Ok(meta)
}

/// The source's last sequence: the larger of the values in the archive and in `backup.json`.
fn last_seq(report: &Report, meta: &Value) -> u64 {
    report
        .state
        .last_seq
        .max(lenient::<StreamState>(&meta["state"]).last_seq)
}

impl Report {
    fn record_kept(&mut self, entry: &Entry, storage: Storage, max_age_ns: Option<i64>) {
        if self.first == 0 {
            self.first = entry.seq;
        }
        self.kept_subjects.insert(entry.name.clone().into());
        self.bytes += stored_size(storage, entry);
        let GoTime(now) = now();
        self.too_old += u64::from(max_age_ns.is_some_and(|age| entry.ts_ns.saturating_add(age) < now));
    }
}

/// The edit's flags in canonical order, for `backup.json`.
fn recorded_flags(args: &Args) -> Vec<String> {
    let mut all = Vec::new();
    for flag in RECORDED_FLAGS {
        let mut values = args.all(flag).to_vec();
        values.sort_unstable();
        if flag == "kv-compact" {
            all.extend(args.is_on(flag).then(|| flag.to_owned()));
        } else if args.is_on("obfuscate") && !NUMERIC_FLAGS.contains(&flag) {
            all.extend(values.iter().map(|_| format!("{flag}=[REDACTED]")));
        } else {
            all.extend(values.iter().map(|value| format!("{flag}={value}")));
        }
    }
    let switches = ["renumber", "obfuscate"]
        .into_iter()
        .filter(|flag| args.is_on(flag));
    all.extend(switches.map(str::to_owned));
    all
}

/// Warnings about stream limits that would discard messages when the copy is restored.
fn warnings(report: &Report, config: &StreamConfig) -> Vec<String> {
    let limit = |max: i64| u64::try_from(max).ok().filter(|max| *max > 0);
    let mut warnings = Vec::new();
    if let Some(max) = limit(config.max_msgs).filter(|max| report.kept > *max) {
        warnings.push(format!(
            "max_msgs is {max}: a restore discards the oldest {}",
            plural(report.kept - max, "message")
        ));
    }
    if let Some(max) = limit(config.max_bytes).filter(|max| report.bytes > *max) {
        warnings.push(format!(
            "max_bytes is {max}: a restore discards the oldest messages"
        ));
    }
    if report.too_old > 0 {
        warnings.push(format!(
            "a restore discards {} older than max_age",
            plural(report.too_old, "message")
        ));
    }
    warnings
}

fn show(session: &Session, report: &Report, config: &StreamConfig, state: &Value) -> anyhow::Result<()> {
    let is_dry = session.args.is_on("dry-run");
    let mut sheet = Sheet::new(if is_dry {
        "Dry Run, Nothing Was Written"
    } else {
        "Backup Edit Report"
    });
    sheet.row("Stream", &config.name);
    sheet.row("Target", session.args.require("target")?);
    sheet.section("Messages");
    sheet.row("Source Messages", report.messages);
    sheet.row("Source Subjects", report.subjects.len());
    sheet.row("Messages Kept", report.kept);
    sheet.row("Subjects Kept", report.kept_subjects.len());
    for (reason, count) in &report.dropped {
        sheet.row(reason.label(), *count);
    }
    sheet.row("Consumers Kept", report.consumers[0]);
    sheet.row("Consumers Dropped", report.consumers[1]);
    for warning in warnings(report, config) {
        sheet.row("Warning", warning);
    }
    sheet.section("Restored");
    let number = |key: &str| state[key].as_u64().unwrap_or(0);
    sheet.row("Messages", number("messages"));
    sheet.row("Bytes", human::bytes(number("bytes")));
    sheet.row("First Sequence", number("first_seq"));
    sheet.row("Last Sequence", number("last_seq"));
    session.out.sheet(&sheet)
}
