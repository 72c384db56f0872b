//! `events`: prints advisories and metrics as they arrive.

use std::time::Duration;

use anyhow::{Context as _, bail};
use natterjack_jsapi::GoTime;
use regex::Regex;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::jetstream::pull::{self, Pull};
use crate::session::{Session, take_server_error};
use crate::view::output::log;
use crate::view::{Sheet, human};

/// Capacity of the channel from the subscriptions to the printer.
const QUEUE_CAPACITY: usize = 1024;

/// Runs the command.
pub(crate) async fn run(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    let filter = Regex::new(args.non_empty("filter").unwrap_or("."))?;
    if let Some(stream) = args.non_empty("stream") {
        return print_stored(session, stream, &filter).await;
    }
    let subjects = subjects(session);
    if subjects.is_empty() {
        bail!("nothing to watch; --all shows everything");
    }
    let client = session.client().await?;
    let (sender, mut receiver) = mpsc::channel(QUEUE_CAPACITY);
    let mut events = client.events();
    for subject in &subjects {
        let mut subscription = client.subscribe(subject).await?;
        let sender = sender.clone();
        drop(tokio::spawn(async move {
            while let Some(message) = subscription.next().await {
                if sender.send(message).await.is_err() {
                    break;
                }
            }
        }));
    }
    client.flush().await?;
    if let Some(error) = take_server_error(&mut events) {
        bail!("the server rejected the subscription: {error}");
    }
    if !session.out.json {
        log(format_args!("Listening for events on {}", subjects.join(", ")));
    }
    while let Some(message) = receiver.recv().await {
        print(session, &message.subject(), message.payload(), &filter)?;
    }
    bail!("the connection was lost")
}

/// The subjects that the flags select.
fn subjects(session: &Session) -> Vec<String> {
    let args = &session.args;
    let prefix = session.context.event_prefix();
    let mut subjects = args.list("subjects");
    let wants = |flag: &str| args.is_on("all") || args.is_on(flag);
    if wants("js-metric") {
        subjects.push(format!("{prefix}.METRIC.>"));
    }
    if wants("js-advisory") {
        subjects.push(format!("{prefix}.ADVISORY.>"));
    }
    if args.is_on("all") || args.given("srv-advisory") || subjects.is_empty() {
        subjects.extend([
            "$SYS.ACCOUNT.*.CONNECT".to_owned(),
            "$SYS.ACCOUNT.*.DISCONNECT".to_owned(),
        ]);
    }
    subjects
}

/// Prints events stored in a stream.
async fn print_stored(session: &Session, stream: &str, filter: &Regex) -> anyhow::Result<()> {
    let config = match session.args.time("since")? {
        Some(time) => json!({"deliver_policy": "by_start_time", "opt_start_time": time.to_string()}),
        None => json!({"deliver_policy": "new"}),
    };
    let (consumer, _) = pull::create_ephemeral(session, stream, config).await?;
    let mut pull = Pull::new(session, stream, &consumer).await?;
    loop {
        pull.request(100, Some(Duration::from_secs(30))).await?;
        while let Some(message) = pull.next().await? {
            print(session, &message.subject(), message.payload(), filter)?;
        }
    }
}

fn print(session: &Session, subject: &str, payload: &[u8], filter: &Regex) -> anyhow::Result<()> {
    let text = String::from_utf8_lossy(payload);
    if !filter.is_match(&text) {
        return Ok(());
    }
    let event: Result<Value, _> = serde_json::from_slice(payload);
    if session.args.is_on("cloudevent") {
        let event = event.with_context(|| format!("an event on {subject} is not valid JSON"))?;
        session.out.json_line(&cloud_event(subject, &event))?;
    } else if session.out.json {
        session.out.json_text(&text)?;
    } else if let Ok(event) = event {
        let time = GoTime::parse(event["timestamp"].as_str().unwrap_or_default()).unwrap_or_default();
        let kind = event["type"]
            .as_str()
            .and_then(|kind| kind.rsplit('.').next())
            .unwrap_or(subject);
        let (time, title) = (human::time(time), kind.replace('_', " "));
        if session.args.is_on("short") {
            session
                .out
                .item(&format!("[{time}] {title}: {}", summary(&event)))?;
        } else {
            let mut sheet = Sheet::new(format!("[{time}] {title}"));
            flatten(&mut sheet, "", &event);
            session.out.line(format_args!("{}", sheet.render()))?;
        }
    }
    Ok(session.out.flush()?)
}

fn cloud_event(subject: &str, event: &Value) -> Value {
    json!({
        "type": event["type"], "time": event["timestamp"], "id": event["id"], "source": "urn:nats",
        "specversion": "1.0", "subject": subject, "datacontenttype": "application/json", "data": event,
    })
}

/// One-line summary of an event's identifying fields.
fn summary(event: &Value) -> String {
    let fields = [
        "stream",
        "consumer",
        "action",
        "server",
        "subject",
        "stream_seq",
        "deliveries",
        "reason",
    ];
    let shown = fields
        .iter()
        .filter(|field| !event[**field].is_null() && !event[**field].is_object());
    let shown: Vec<String> = shown
        .map(|field| format!("{field}={}", plain(&event[*field])))
        .collect();
    shown.join(" ")
}

fn plain(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Adds a row per field. Nested fields get dotted names.
fn flatten(sheet: &mut Sheet, prefix: &str, value: &Value) {
    for (name, value) in value.as_object().into_iter().flatten() {
        let label = if prefix.is_empty() {
            name.clone()
        } else {
            format!("{prefix}.{name}")
        };
        match value {
            _ if matches!(name.as_str(), "type" | "id" | "timestamp") && prefix.is_empty() => {}
            Value::Object(_) => flatten(sheet, &label, value),
            value => sheet.row(label, plain(value)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_in_all_forms() {
        let event = json!({"type": "io.nats.x.v1.stream_action", "id": "1", "stream": "A", "action": "create", "client": {"host": "h"}});
        assert_eq!(summary(&event), "stream=A action=create");
        assert_eq!(cloud_event("s", &event)["specversion"], "1.0");
        let mut sheet = Sheet::new("");
        flatten(&mut sheet, "", &event);
        assert!(sheet.render().contains("client.host: h"));
    }
}
