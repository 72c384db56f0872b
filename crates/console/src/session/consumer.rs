//! Describes one consumer: its state, its configuration, and the oldest message that it has not finished.

use natterjack_jsapi::consumer::ConsumerInfo;
use natterjack_jsapi::extensions::ConsumerSettings;
use natterjack_jsapi::json::{self, GoFields};
use serde_json::{Value, json};

use super::connection::broken;
use super::read::{Message, Reader};
use super::{Connection, Request, Socket};
use crate::Failure;

/// With more filters than this, the oldest message is not looked for: each takes a request.
const FILTERS_MAX: usize = 100;

/// Reads a response of the JetStream API as its type.
pub(super) fn decode<T: GoFields + Default>(response: &Value) -> Result<T, Failure> {
    json::from_slice(response.to_string().as_bytes()).map_err(broken)
}

/// The consumer's info, with the state of its settings unless the user or the server lacks `CONSUMER.EXPLAIN`.
pub(super) async fn explain(
    connection: &mut Connection<impl Socket>,
    request: &Request,
) -> Result<Value, Failure> {
    let explained = connection
        .call(&request.consumer_api("CONSUMER.EXPLAIN"), &Value::Null)
        .await;
    match explained {
        Err(Failure {
            status: 403 | 404, ..
        }) => {
            connection
                .call(&request.consumer_api("CONSUMER.INFO"), &Value::Null)
                .await
        }
        explained => explained,
    }
}

/// The first message after the ack floor that the consumer reads.
async fn oldest_unfinished(
    connection: &mut Connection<impl Socket>,
    request: &Request,
    info: &ConsumerInfo,
) -> Result<Option<Message>, Failure> {
    let config = &info.config;
    let filters = match config.filter_subjects.len() {
        0 => std::slice::from_ref(&config.filter_subject),
        1..=FILTERS_MAX => &config.filter_subjects[..],
        _ => return Ok(None),
    };
    // Until its first ack, a consumer's floor may lie before its start.
    let from = info
        .ack_floor
        .stream_seq
        .saturating_add(1)
        .max(config.opt_start_seq);
    let mut reader = Reader::new(connection, request.target());
    let mut oldest: Option<Message> = None;
    for filter in filters {
        let found = reader.first_from(filter, from).await?;
        oldest = oldest.into_iter().chain(found).min_by_key(|message| message.seq);
    }
    Ok(oldest)
}

pub(super) async fn describe(
    connection: &mut Connection<impl Socket>,
    request: &Request,
) -> Result<Value, Failure> {
    let response = explain(connection, request).await?;
    let info: ConsumerInfo = decode(&response)?;
    let mut answer = json!({
        // As text, since a browser would round large numbers.
        "config": response["config"].to_string(),
        "dead_letter": ConsumerSettings::effective(&info.config).dead_letter,
        "info": response,
    });
    if info.num_ack_pending > 0 || info.num_pending > 0 {
        match oldest_unfinished(connection, request, &info).await {
            Ok(oldest) => answer["oldest"] = oldest.map(|message| message.to_json(false)).into(),
            Err(failure) if failure.status == 403 => answer["oldest_error"] = failure.text.into(),
            Err(failure) => return Err(failure),
        }
    }
    Ok(answer)
}
