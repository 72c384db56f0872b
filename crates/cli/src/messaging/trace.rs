//! `trace`: shows the route of a message through the servers, from their trace events.

use std::time::Duration;

use anyhow::Context as _;
use natterjack_jsapi::GoTime;
use serde_json::Value;

use crate::session::Session;
use crate::view::{human, outln};

/// Maximum wait for the next server's trace event.
const EVENT_GAP: Duration = Duration::from_millis(500);

/// Runs the command.
pub(crate) async fn run(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    let client = session.client().await?;
    let inbox = client.new_inbox();
    let mut trace_events = client.subscribe(&inbox).await?;
    let mut headers = args.headers()?.with("Nats-Trace-Dest", &inbox)?;
    if !args.is_on("deliver") {
        headers.push("Nats-Trace-Only", "true")?;
    }
    let subject = args.require("subject")?;
    client
        .publish_with_headers(subject, &headers, args.string("payload"))
        .await?;
    if !session.out.json {
        outln!(session, "Tracing message route to subject {subject}\n")?;
    }
    let mut events: Vec<Value> = Vec::new();
    let mut wait = session.timeout;
    while let Ok(Some(event)) = tokio::time::timeout(wait, trace_events.next()).await {
        events.push(serde_json::from_slice(event.payload()).context("a server sent invalid JSON")?);
        wait = EVENT_GAP;
    }
    events
        .first()
        .context("no trace events were received; tracing needs nats-server 2.11 or natterjack-server")?;
    if session.out.json {
        return session.out.json(&events.into());
    }
    let mut egress_count = 0;
    for event in &events {
        let server = event["server"]["name"].as_str().unwrap_or_default();
        for step in event["events"].as_array().into_iter().flatten() {
            let time = GoTime::parse(step["ts"].as_str().unwrap_or_default()).unwrap_or_default();
            let stamp = if args.is_on("timestamp") {
                format!("[{}] ", human::time(time))
            } else {
                String::new()
            };
            session.out.line(format_args!("{stamp}{}", line(step, server)))?;
            let error = step["error"].as_str().filter(|error| !error.is_empty());
            egress_count +=
                usize::from(matches!(step["type"].as_str(), Some("eg" | "js")) && error.is_none());
            if let Some(error) = error {
                outln!(session, "--X {error}")?;
            }
        }
    }
    if egress_count == 0 {
        outln!(session, "--X No active interest")?;
    }
    Ok(outln!(
        session,
        "\nEgress Count: {egress_count}\n\nLegend: Client: --C Router: --> Gateway: ==> Leafnode: ~~> JetStream: --J Error: --X"
    )?)
}

/// Formats one trace step.
fn line(step: &Value, server: &str) -> String {
    let text = |name: &str| step[name].as_str().unwrap_or_default();
    let kind = match step["kind"].as_u64().unwrap_or(0) {
        1 => ("Router", "-->"),
        2 => ("Gateway", "==>"),
        4 => ("Leafnode", "~~>"),
        _ => ("Client", "--C"),
    };
    let connection = format!("{} {:?} cid:{}", kind.0, text("name"), step["cid"]);
    match text("type") {
        "in" => format!("{connection} server:{server:?} subject:{:?}", text("subj")),
        "sm" => format!("    Mapping subject:{:?}", text("to")),
        "se" => format!(
            "    Stream Export account:{:?} subject:{:?}",
            text("acc"),
            text("to")
        ),
        "si" => format!(
            "    Service Import account:{:?} from:{:?} to:{:?}",
            text("acc"),
            text("from"),
            text("to")
        ),
        "js" => {
            let action = if step["nointerest"] == true {
                "no interest"
            } else {
                "stored"
            };
            format!(
                "--J JetStream action:{action:?} stream:{:?} subject:{:?}",
                text("stream"),
                text("subject")
            )
        }
        "eg" => {
            let queue = text("queue");
            let queue = if queue.is_empty() {
                String::new()
            } else {
                format!(" queue:{queue:?}")
            };
            format!("{} {connection} subject:{:?}{queue}", kind.1, text("sub"))
        }
        other => format!("    {other}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn steps_are_formatted() {
        let step = json!({"type": "js", "stream": "ORDERS", "subject": "a"});
        assert_eq!(
            line(&step, "s"),
            "--J JetStream action:\"stored\" stream:\"ORDERS\" subject:\"a\""
        );
        let step = json!({"type": "eg", "kind": 1, "cid": 7, "name": "b"});
        assert!(line(&step, "s").starts_with("--> Router \"b\" cid:7"));
    }
}
