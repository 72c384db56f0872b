//! `consumer explain`: says why a consumer is not delivering, and shows the state of its settings.

use natterjack_jsapi::extensions::ConsumerStatus;

use super::{select_stream_and_consumer, settings};
use crate::session::{Session, from_value};
use crate::view::outln;

pub(super) async fn run(session: &Session) -> anyhow::Result<()> {
    let (stream, consumer) = select_stream_and_consumer(session).await?;
    let response = settings::request_explanation(session, &stream, &consumer).await?;
    let reasons = response["reasons"].as_array().cloned().unwrap_or_default();
    if session.out.json {
        let is_whole = session.args.is_on("state");
        return session
            .out
            .json(&if is_whole { response } else { reasons.into() });
    }
    let summary = if reasons.is_empty() {
        "is delivering: nothing is blocking it"
    } else {
        "is not delivering at the moment:\n"
    };
    outln!(session, "Consumer {stream} > {consumer} {summary}")?;
    for reason in &reasons {
        let text = |key: &str| reason[key].as_str().unwrap_or_default();
        outln!(session, "  - {}: {}", text("text"), text("advice"))?;
    }
    let status: ConsumerStatus = from_value(&response)?;
    if status != ConsumerStatus::default() {
        outln!(session, "")?;
        session.out.sheet(&settings::state(&status))?;
    }
    Ok(())
}
