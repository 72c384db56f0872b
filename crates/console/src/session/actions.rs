//! The requests that change something at once: a publish, and single calls of the JetStream API.

use natterjack_jsapi::extensions::redrive::UNBLOCK;
use serde_json::{Value, json};

use super::connection::succeeded;
use super::request::Operation;
use super::{Connection, Request, Socket};
use crate::Failure;

fn header_block(request: &Request) -> String {
    let lines = request
        .headers
        .iter()
        .map(|(name, value)| [name, ": ", value, "\r\n"].concat());
    match &*lines.collect::<String>() {
        "" => String::new(),
        lines => format!("NATS/1.0\r\n{lines}\r\n"),
    }
}

/// Publishes a message, whether or not a stream stores it.
pub(super) async fn send(
    connection: &mut Connection<impl Socket>,
    request: &Request,
) -> Result<Value, Failure> {
    connection
        .publish(&request.subject, &header_block(request), &request.payload)
        .await?;
    Ok(json!({}))
}

/// Publishes a message, and returns the acknowledgement of the stream that stored it.
pub(super) async fn publish(
    connection: &mut Connection<impl Socket>,
    request: &Request,
) -> Result<Value, Failure> {
    let response = connection
        .request(
            &request.publish_subject(),
            &header_block(request),
            &request.payload,
        )
        .await?;
    if response.status().is_some() {
        return Err(Failure::new(
            404,
            "No stream stores this subject, or its stream has no leader.",
        ));
    }
    let ack = response.json().map_err(|_| {
        Failure::new(
            502,
            "The message was published, but a subscriber answered it instead of a stream.",
        )
    });
    succeeded(ack?)
}

pub(super) async fn administer(
    connection: &mut Connection<impl Socket>,
    request: &Request,
) -> Result<Value, Failure> {
    let stream = request.target();
    let at_sequence = json!({"seq": request.from});
    let (subject, body) = match request.op {
        Operation::DeleteMessage => (stream.api("STREAM.MSG.DELETE"), Some(at_sequence)),
        Operation::Purge => {
            let filtered = (!request.subject.is_empty()).then(|| json!({"filter": request.subject}));
            (stream.api("STREAM.PURGE"), filtered)
        }
        Operation::DeleteStream => (stream.api("STREAM.DELETE"), None),
        Operation::StepDown => (stream.api("STREAM.LEADER.STEPDOWN"), None),
        // Without a time, the consumer resumes.
        Operation::PauseConsumer => {
            let until = (!request.time.is_empty()).then(|| json!({"pause_until": request.time}));
            (request.consumer_api("CONSUMER.PAUSE"), until)
        }
        // Without a sequence, it goes back to its ack floor.
        Operation::ResetConsumer => (
            request.consumer_api("CONSUMER.RESET"),
            (request.from > 0).then_some(at_sequence),
        ),
        Operation::DeleteConsumer => (request.consumer_api("CONSUMER.DELETE"), None),
        Operation::Skip => (request.consumer_api(UNBLOCK), Some(at_sequence)),
        Operation::SkipAll => (request.consumer_api(UNBLOCK), Some(json!({"all": true}))),
        _ => return Err(Failure::new(400, "This is no call of the JetStream API.")),
    };
    connection.call(&subject, &body.unwrap_or_default()).await
}
