//! `consumer redrive`: publishes a consumer's dead letters to its stream again.
//!
//! Dead letters move in batches. Each is published with a message ID that names it, and is deleted only after the stream
//! has acknowledged the copy, so an interruption loses nothing. SIGINT and SIGTERM finish the batch. After a crash,
//! `checkpoint` finds the copies whose dead letters were not deleted. A run reads only up to the last dead letter that
//! existed when it began, so messages that die again wait for the next run.

mod checkpoint;
mod letters;
mod plan;
mod route;

use anyhow::{Context as _, bail};
use futures_util::future::join_all;
use natterjack_client::jetstream::PublishMessage;
use natterjack_client::jetstream::error::PublishError;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use crate::session::Session;
use crate::view::human::{self, plural};
use crate::view::output::log;
use crate::view::progress::{Progress, Unit};
use checkpoint::Checkpoint;
use letters::{Letter, Reader};
use plan::Plan;

/// Dead letters that a dry run lists.
const LISTED_MAX: u64 = 20;

/// What the selected dead letters amount to.
#[derive(Debug, Default)]
struct Survey {
    count: u64,
    bytes: u64,
    /// Dead letters that have no way back.
    stranded: u64,
    /// The consumers that read at least one of the subjects.
    readers: Vec<String>,
}

#[derive(Debug, Default)]
struct Tally {
    returned: u64,
    /// Dead letters that an earlier run had returned but not deleted.
    already_returned: u64,
    refused: u64,
    last_refusal: String,
}

pub(super) async fn run(session: &Session) -> anyhow::Result<()> {
    let (stream, consumer) = super::select_stream_and_consumer(session).await?;
    let plan = Plan::new(session, &stream, &consumer).await?;
    let is_dry_run = session.args.is_on("dry-run");
    let survey = survey(session, &plan, is_dry_run).await?;
    let (letters, dead) = (plural(survey.count, "dead letter"), &plan.dead.config.name);
    session.out.status(format_args!(
        "{letters} of consumer {stream} > {consumer} can be returned from stream {dead}"
    ))?;
    let mut effects = Vec::new();
    if survey.count > 0 {
        effects = plan.effects(session, &survey.readers).await;
        for effect in &effects {
            session.out.status(format_args!("  - {effect}"))?;
        }
        plan.check_room(survey.count, survey.bytes)?;
    }
    let mut tally = Tally::default();
    if !is_dry_run {
        if survey.count > 0 {
            session.confirm(&format!("return {letters} to stream {stream}"))?;
        }
        let outcome = transfer(session, &plan, survey.count, &mut tally).await;
        outcome.with_context(|| {
            let done = plural(tally.returned, "dead letter");
            format!("stopped after {done}; run the command again to continue")
        })?;
    }
    let left = survey.stranded + tally.refused;
    let result = json!({
        "dry_run": is_dry_run, "selected": survey.count, "returned": tally.returned,
        "already_returned": tally.already_returned, "left": left,
        "other_consumers": survey.readers, "effects": effects,
    });
    let returned = plural(tally.returned, "dead letter");
    let summary = match tally.already_returned {
        _ if is_dry_run => "Nothing was changed because of --dry-run".to_owned(),
        0 => format!("Returned {returned} to stream {stream}"),
        n => format!("Returned {returned} to stream {stream}, and deleted {n} that had been returned before"),
    };
    session.out.done(&result, format_args!("{summary}"))?;
    if left > 0 && !is_dry_run {
        let left = plural(left, "dead letter");
        bail!(
            "{left} could not be returned from stream {dead}{}",
            tally.last_refusal
        );
    }
    Ok(())
}

/// Reads the selected dead letters without changing anything.
async fn survey(session: &Session, plan: &Plan, lists: bool) -> anyhow::Result<Survey> {
    let mut survey = Survey::default();
    let mut reader = Reader::new(plan, &session.args)?;
    let mut unaffected: Vec<_> = plan.others.iter().collect();
    let progress = Progress::new(
        session.args.is_on("progress") && !lists,
        plan.dead.state.messages,
        Unit::Messages,
    );
    while let Some(letter) = reader.next(&progress).await? {
        let (seq, subject) = (letter.message.seq, &letter.origin.subject);
        if let Err(problem) = &letter.route {
            survey.stranded += 1;
            if survey.stranded <= LISTED_MAX {
                log(format_args!(
                    "Dead letter {seq} with subject {subject:?} stays: {problem}"
                ));
            }
            continue;
        }
        survey.count += 1;
        survey.bytes += letter.size();
        let readers = unaffected.extract_if(.., |other| route::reads(&other.config, subject));
        survey.readers.extend(readers.map(|other| other.name.clone()));
        if lists && survey.count <= LISTED_MAX {
            let (time, subject) = (human::time(letter.message.time), human::printable(subject));
            let reason = letter.reason();
            session
                .out
                .status(format_args!("[{seq}] {time} {subject}: {reason}"))?;
        }
    }
    if lists && survey.count > LISTED_MAX {
        session
            .out
            .status(format_args!("and {} more", survey.count - LISTED_MAX))?;
    }
    survey.readers.sort_unstable();
    Ok(survey)
}

/// Returns the selected dead letters, of which there are `total`.
async fn transfer(session: &Session, plan: &Plan, total: u64, tally: &mut Tally) -> anyhow::Result<()> {
    let mut checkpoint = Checkpoint::new(plan);
    tally.already_returned = checkpoint.recover().await?;
    if total == 0 {
        return Ok(());
    }
    session.out.flush()?;
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let progress = Progress::new(session.args.is_on("progress"), total, Unit::Messages);
    let mut reader = Reader::new(plan, &session.args)?;
    // An error inside a batch keeps the checkpoint for the next run.
    let outcome = loop {
        let batch = tokio::select! {
            biased;
            _ = interrupt.recv() => Err(anyhow::anyhow!("interrupted")),
            _ = terminate.recv() => Err(anyhow::anyhow!("terminated")),
            batch = reader.batch() => batch,
        };
        let batch = match batch {
            Ok(batch) if !batch.is_empty() => batch,
            end => break end.map(drop),
        };
        checkpoint.save(batch.len()).await?;
        transfer_batch(plan, &batch, tally).await?;
        progress.add(batch.len() as u64);
    };
    checkpoint.remove().await?;
    outcome
}

/// Publishes `batch` in order, and deletes the dead letters whose copies are stored.
async fn transfer_batch(plan: &Plan, batch: &[(String, Letter)], tally: &mut Tally) -> anyhow::Result<()> {
    let mut acks = Vec::new();
    for (subject, letter) in batch {
        let message = PublishMessage::build()
            .payload(letter.message.payload.clone())
            .headers(letters::copy_headers(letter.message.headers()))
            .message_id(letters::copy_id(&plan.dead.config.name, &letter.message))
            .expected_stream(&plan.source.config.name);
        acks.push(plan.js.send_publish(subject, message).await);
    }
    let acks = join_all(acks.into_iter().map(async |ack| ack?.await)).await;
    let (mut stored, mut failure) = (Vec::new(), None);
    for ((_, letter), ack) in batch.iter().zip(acks) {
        let seq = letter.message.seq;
        match ack {
            Ok(ack) => {
                tally.already_returned += u64::from(ack.duplicate);
                tally.returned += u64::from(!ack.duplicate);
                stored.push(seq);
            }
            // These copies are certainly not stored, and must not block the others.
            Err(error @ (PublishError::Api(_) | PublishError::Send(_) | PublishError::Header(_))) => {
                tally.refused += 1;
                tally.last_refusal = format!("; the copy of sequence {seq} was refused: {error}");
            }
            Err(error) => failure = failure.or(Some(error)),
        }
    }
    let deletions = join_all(stored.into_iter().map(|seq| letters::delete(plan, seq))).await;
    deletions.into_iter().collect::<anyhow::Result<()>>()?;
    failure.map_or(Ok(()), |error| Err(error.into()))
}
