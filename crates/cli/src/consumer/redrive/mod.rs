//! `consumer redrive`, which delivers a consumer's dead letters to it again, and `consumer skip`.
//!
//! A dead letter is deleted only after its message is processed or has died again, and the consumer remembers which ones it
//! has taken. So a run can stop at any point, and be repeated. It reads only up to the last dead letter that existed when it
//! began, so messages that die again wait for the next run.

mod letters;
mod plan;
mod transfer;

use std::collections::BTreeSet;

use anyhow::{Context as _, bail};
use natterjack_jsapi::extensions::ConsumerStatus;
use natterjack_jsapi::extensions::redrive::{UNBLOCK, Unblocked};
use serde_json::json;

use self::letters::Reader;
use self::plan::Plan;
use self::transfer::{Tally, Transfer};
use crate::session::Session;
use crate::typed::lenient;
use crate::view::human::{self, plural};
use crate::view::output::log;
use crate::view::progress::{Progress, Unit};

/// Dead letters that a dry run lists.
const LISTED_MAX: u64 = 20;

/// What the selected dead letters amount to.
#[derive(Debug, Default)]
struct Survey {
    count: u64,
    /// Dead letters whose subject the consumer no longer reads.
    stranded: u64,
    /// The deleted consumers that some of the dead letters are from.
    predecessors: BTreeSet<String>,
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
    let effects = survey
        .predecessors
        .iter()
        .map(|name| format!("Includes those of the deleted consumer {name:?}"));
    let effects: Vec<String> = effects.collect();
    for effect in &effects {
        session.out.status(format_args!("  - {effect}"))?;
    }
    let mut tally = Tally::default();
    if !is_dry_run && survey.count > 0 {
        session.confirm(&format!("deliver {letters} to consumer {consumer} again"))?;
        transfer(session, &plan, survey.count, &mut tally)
            .await
            .with_context(|| {
                let done = plural(tally.returned, "dead letter");
                format!("stopped after {done}; run the command again to continue")
            })?;
    }
    let left = survey.stranded + tally.refused;
    let result = json!({
        "dry_run": is_dry_run,
        "selected": survey.count,
        "returned": tally.returned,
        "already_returned": tally.already_returned,
        "originals_pending": tally.originals,
        "undeleted": tally.undeleted.len(),
        "left": left,
        "other_consumers": [],
        "effects": effects,
    });
    let summary = if is_dry_run {
        "Nothing was changed because of --dry-run".to_owned()
    } else {
        summary(&tally, &consumer)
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

fn summary(tally: &Tally, consumer: &str) -> String {
    let mut summary = vec![format!(
        "Returned {} to consumer {consumer}",
        plural(tally.returned, "dead letter")
    )];
    let remarks = [
        (tally.already_returned, "had been returned before"),
        (
            tally.originals,
            "stay, since the consumer has yet to process their originals",
        ),
        (
            tally.undeleted.len() as u64,
            "are not processed yet; run the command again later to delete them",
        ),
    ];
    summary.extend(
        remarks
            .iter()
            .filter(|(count, _)| *count > 0)
            .map(|(count, text)| format!("{count} {text}")),
    );
    summary.join("; ")
}

/// Reads the selected dead letters without changing anything.
async fn survey(session: &Session, plan: &Plan, lists: bool) -> anyhow::Result<Survey> {
    let mut survey = Survey::default();
    let mut reader = Reader::new(plan, &session.args)?;
    let progress = Progress::new(
        session.args.is_on("progress") && !lists,
        plan.dead.state.messages,
        Unit::Messages,
    );
    while let Some(letter) = reader.next(&progress).await? {
        let (seq, subject) = (letter.message.seq, &letter.origin.subject);
        if !letter.is_wanted {
            survey.stranded += 1;
            if survey.stranded <= LISTED_MAX {
                log(format_args!(
                    "Dead letter {seq} with subject {subject:?} stays: the consumer no longer reads that subject"
                ));
            }
            continue;
        }
        survey.count += 1;
        if letter.origin.consumer != plan.consumer.name && (survey.predecessors.len() as u64) < LISTED_MAX {
            survey.predecessors.insert(letter.origin.consumer.clone());
        }
        if lists && survey.count <= LISTED_MAX {
            let time = human::time(letter.message.time);
            let reason = letter.reason();
            session
                .out
                .status(format_args!("[{seq}] {time} {subject}: {reason}"))?;
        }
    }
    progress.finish();
    if lists && survey.count > LISTED_MAX {
        session
            .out
            .status(format_args!("and {} more", survey.count - LISTED_MAX))?;
    }
    Ok(survey)
}

/// Returns the selected dead letters, of which there are `total`.
async fn transfer(session: &Session, plan: &Plan, total: u64, tally: &mut Tally) -> anyhow::Result<()> {
    session.out.flush()?;
    let progress = Progress::new(session.args.is_on("progress"), total, Unit::Messages);
    let (mut reader, transfer) = (Reader::new(plan, &session.args)?, Transfer { session, plan });
    loop {
        let batch = reader.batch().await?;
        if batch.is_empty() {
            progress.finish();
            return transfer.finish(tally).await;
        }
        if !transfer.send_batch(&batch, tally).await? {
            bail!("the consumer takes no more until its workers have processed those that it has");
        }
        progress.add(batch.len() as u64);
    }
}

pub(super) async fn skip(session: &Session) -> anyhow::Result<()> {
    let (body, which) = match (session.args.count("seq")?, session.args.is_on("all")) {
        (Some(seq @ 1..), false) => (json!({"seq": seq}), format!("the dead letter of sequence {seq}")),
        (None, true) => (json!({"all": true}), "all blocking dead letters".to_owned()),
        _ => bail!("give either --seq or --all; consumer explain lists the blocked keys"),
    };
    let is_single = !session.args.is_on("all");
    let (stream, consumer) = super::select_stream_and_consumer(session).await?;
    if super::settings::is_nats_server(session).await? {
        bail!("this server is nats-server, which blocks no keys");
    }
    let lookup = async {
        let status: ConsumerStatus = lenient(&super::info(session, &stream, &consumer).await?);
        let blocked = status.ordering.map_or(0, |ordering| ordering.blocked);
        let count = blocked.min(if is_single { 1 } else { u64::MAX });
        Ok(format!(
            "lets later messages overtake {}, which cannot be undone",
            plural(count, "dead letter")
        ))
    };
    let what = format!("let consumer {stream} > {consumer} go on without {which}");
    crate::preview::confirm_lookup(session, &what, lookup).await?;
    let response = session
        .api(&format!("{UNBLOCK}.{stream}.{consumer}"), &body)
        .await?;
    let count = lenient::<Unblocked>(&response).count;
    if count == 0 && is_single {
        bail!("{which} blocks no key, or is not stored yet");
    }
    session.out.done(
        &json!({"skipped": count}),
        format_args!("Skipped {}", plural(count, "dead letter")),
    )
}
