//! The requests that change something: a publish, and a few calls of the JetStream API.

use serde_json::{Value, json};

use super::connection::succeeded;
use super::request::Operation;
use super::{Connection, Request, Socket};
use crate::Failure;

/// Publishes a message, and returns the acknowledgement of the stream that stored it.
pub(super) async fn publish(
    connection: &mut Connection<impl Socket>,
    request: &Request,
) -> Result<Value, Failure> {
    let lines = request
        .headers
        .iter()
        .map(|(name, value)| [name, ": ", value, "\r\n"].concat());
    let headers = match &*lines.collect::<String>() {
        "" => String::new(),
        lines => format!("NATS/1.0\r\n{lines}\r\n"),
    };
    let response = connection
        .request(&request.publish_subject(), &headers, &request.payload)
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
    let of_consumer = |call: &str| format!("{}.{}", request.api(call), request.consumer);
    let (subject, body) = match request.op {
        Operation::DeleteMessage => (
            request.api("STREAM.MSG.DELETE"),
            Some(json!({"seq": request.from})),
        ),
        Operation::Purge => {
            let filtered = (!request.subject.is_empty()).then(|| json!({"filter": request.subject}));
            (request.api("STREAM.PURGE"), filtered)
        }
        Operation::StepDown => (request.api("STREAM.LEADER.STEPDOWN"), None),
        // Without a time, the consumer resumes.
        Operation::PauseConsumer => {
            let until = (!request.time.is_empty()).then(|| json!({"pause_until": request.time}));
            (of_consumer("CONSUMER.PAUSE"), until)
        }
        Operation::DeleteConsumer => (of_consumer("CONSUMER.DELETE"), None),
        Operation::Login | Operation::Messages | Operation::Latest | Operation::Publish => {
            return Err(Failure::new(400, "This is no call of the JetStream API."));
        }
    };
    let body = body.map(|body| body.to_string()).unwrap_or_default();
    succeeded(connection.request(&subject, "", &body).await?.json()?)
}
