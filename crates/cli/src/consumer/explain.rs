//! `consumer explain`: says why a consumer is not delivering, and shows the state of its settings.

use natterjack_findings::consumer::{Explanation, Reason};
use natterjack_jsapi::extensions::ConsumerStatus;
use serde::Deserialize as _;

use super::{select_stream_and_consumer, settings};
use crate::session::Session;
use crate::typed::{from_value, list};
use crate::view::outln;

pub(super) async fn run(session: &Session) -> anyhow::Result<()> {
    let (stream, consumer) = select_stream_and_consumer(session).await?;
    let response = settings::request_explanation(session, &stream, &consumer).await?;
    if session.out.json {
        let reasons = list(&response["reasons"]).cloned().collect();
        let is_whole = session.args.is_on("state");
        return session.out.json(if is_whole { &response } else { &reasons });
    }
    let Explanation { reasons, .. } = Explanation::deserialize(&response)?;
    let summary = if reasons.is_empty() {
        "is delivering: nothing is blocking it"
    } else {
        "is not delivering at the moment:\n"
    };
    outln!(session, "Consumer {stream} > {consumer} {summary}")?;
    for Reason { text, advice, .. } in &reasons {
        outln!(session, "  - {text}: {advice}")?;
    }
    let status: ConsumerStatus = from_value(&response)?;
    if status != ConsumerStatus::default() {
        outln!(session, "")?;
        session.out.sheet(&settings::state(&status))?;
    }
    Ok(())
}
