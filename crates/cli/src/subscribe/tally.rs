//! Live message counts and rate plots by subject or subscription, refreshed every second.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context as _;
use natterjack_client::Message;
use natterjack_subject::matches;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::input::values::to_f64;
use crate::session::Session;
use crate::view::output::{clear, terminal_size};
use crate::view::{Cell, Table, plot};

/// Maximum number of subjects counted separately; the rest are combined.
const SUBJECTS_MAX: usize = 100_000;
/// Number of samples kept per plot, one per second.
const HISTORY: usize = 500;

pub(super) async fn run(
    session: &Session,
    subjects: &[String],
    messages: &mut mpsc::Receiver<Message>,
) -> anyhow::Result<()> {
    let args = &session.args;
    let by_subscription = args.is_on("report-subscriptions") || args.is_on("graph");
    let limit = args
        .count("count")?
        .filter(|count| *count > 0)
        .unwrap_or(u64::MAX);
    let mut counts: BTreeMap<String, (u64, u64)> = BTreeMap::new();
    let mut rates: BTreeMap<String, Vec<f64>> = BTreeMap::new();
    let mut before: BTreeMap<String, u64> = BTreeMap::new();
    let mut due = Instant::now() + Duration::from_secs(1);
    let mut total = 0;
    while total < limit {
        if let Ok(next) = tokio::time::timeout_at(due, messages.recv()).await {
            let message = next.context("the connection was lost")?;
            total += 1;
            let subject = message.subject();
            let name = match subjects
                .iter()
                .find(|filter| by_subscription && matches(subject.as_bytes(), filter.as_bytes()))
            {
                Some(filter) => filter.clone(),
                None if counts.len() < SUBJECTS_MAX || counts.contains_key(&*subject) => subject.into_owned(),
                None => "others".to_owned(),
            };
            let count = counts.entry(name).or_default();
            *count = (count.0 + 1, count.1 + message.payload().len() as u64);
            if total < limit {
                continue;
            }
        }
        due = Instant::now() + Duration::from_secs(1);
        clear(&session.out)?;
        if args.is_on("graph") {
            for subject in subjects {
                let now = counts.get(subject).map_or(0, |(count, _)| *count);
                let rate = now - before.insert(subject.clone(), now).unwrap_or(0);
                let line = rates.entry(subject.clone()).or_default();
                line.push(to_f64(rate));
                line.drain(..line.len().saturating_sub(HISTORY));
                let (width, height) = terminal_size();
                let height = (height / subjects.len()).saturating_sub(4).max(3);
                let title = format!("{subject} / second");
                session.out.line(format_args!(
                    "{}",
                    plot::line(&title, line, width.saturating_sub(12), height)
                ))?;
            }
        } else {
            session.out.table(&table(session, &counts)?)?;
        }
        session.out.flush()?;
    }
    Ok(())
}

fn table(session: &Session, counts: &BTreeMap<String, (u64, u64)>) -> anyhow::Result<Table> {
    let top = session.args.count("report-top")?.unwrap_or(10);
    let top = usize::try_from(top).unwrap_or(usize::MAX);
    let mut sorted: Vec<_> = counts.iter().collect();
    sorted.sort_by_key(|(_, (count, _))| std::cmp::Reverse(*count));
    let mut table = Table::new(
        format!("Top {top} Active Subjects Report"),
        &["Subject", "Message Count", "Bytes"],
    );
    for (subject, (count, bytes)) in sorted.into_iter().take(top) {
        table.row([Cell::from(subject), Cell::from(*count), Cell::bytes(*bytes)]);
    }
    let (count, bytes) = counts
        .values()
        .fold((0, 0), |sum, item| (sum.0 + item.0, sum.1 + item.1));
    table.footer([Cell::from("Totals"), Cell::from(count), Cell::bytes(bytes)]);
    Ok(table)
}
