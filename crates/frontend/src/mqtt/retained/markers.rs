//! Deletion markers of retained messages.
//!
//! A retained message is deleted by storing a marker in its place, so that streams which source this one, and those
//! behind leaf node connections, lose the message too. The marker is removed once sources have had time to copy it.
//! Markers left over by a restart, or in a sourcing stream, are removed when a subscription finds them.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use natterjack_broker::account::Account;
use natterjack_broker::broker::Broker;
use natterjack_mqtt::record;
use natterjack_net::spawn::spawn_isolated;
use natterjack_proto::Headers;
use parking_lot::Mutex;
use serde_json::json;
use tokio::time::sleep;

use crate::mqtt::Mqtt;
use crate::mqtt::clients::MqttClients;
use crate::mqtt::streams::api::{ApiError, decode_message};
use crate::mqtt::streams::requester::Requester;

/// Minimum lifetime of a marker.
const MARKER_TTL: Duration = Duration::from_secs(1);
/// Bytes of subjects that may wait for removal in one account.
const PENDING_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The headers of the marker for `topic`.
pub(super) fn headers(topic: &[u8], flags: u8) -> Vec<u8> {
    let flags = [b'-', record::flag_digit(flags)];
    record::headers(&[(record::RETAINED_TOPIC, topic), (record::RETAINED_FLAGS, &flags)])
}

pub(super) fn is_marker(headers: &[u8]) -> bool {
    let flags = Headers::new(headers).get(record::RETAINED_FLAGS);
    flags.is_some_and(|flags| flags.starts_with(b"-"))
}

/// The markers of an account that are to be removed.
#[derive(Debug, Default)]
pub(crate) struct Markers(Mutex<Pending>);

#[derive(Debug, Default)]
struct Pending {
    subjects: HashSet<String>,
    bytes: usize,
    has_task: bool,
}

impl Markers {
    /// Takes the next batch of subjects. If there is none, the removal task must exit.
    fn take(&self) -> Option<HashSet<String>> {
        let mut pending = self.0.lock();
        let subjects = std::mem::take(&mut *pending).subjects;
        pending.has_task = !subjects.is_empty();
        pending.has_task.then_some(subjects)
    }
}

/// Schedules the removal of the marker that is stored on `subject`.
pub(super) fn remove_later(
    broker: &Arc<Broker>,
    mqtt: &Mqtt,
    account: &Arc<Account>,
    clients: &MqttClients,
    subject: &[u8],
) {
    let mut pending = clients.markers.0.lock();
    if pending.bytes < PENDING_BYTES_MAX
        && pending
            .subjects
            .insert(String::from_utf8_lossy(subject).into_owned())
    {
        pending.bytes += subject.len();
    }
    let has_task = std::mem::replace(&mut pending.has_task, true);
    drop(pending);
    if !has_task {
        let requester = Requester::new(broker, mqtt, account);
        spawn_isolated(remove_pending(requester), || {});
    }
}

async fn remove_pending(mut requester: Requester) {
    while let Some(batch) = requester.clients.markers.take() {
        sleep(MARKER_TTL).await;
        for subject in batch {
            let is_renewed = requester.clients.markers.0.lock().subjects.contains(&subject);
            if !is_renewed && let Err(failure) = remove(&mut requester, &subject).await {
                natterjack_net::debug!("Unable to remove the deletion marker on {subject:?}: {failure}");
            }
        }
    }
}

/// Deletes the message on `subject`, unless a new retained message has replaced the marker.
async fn remove(requester: &mut Requester, subject: &str) -> Result<(), ApiError> {
    let found = requester
        .retained_api("STREAM.MSG.GET", &json!({ "last_by_subj": subject }))
        .await?;
    let message = &found["message"];
    if is_marker(&decode_message(message).0) {
        let request = json!({ "seq": message["seq"], "no_erase": true });
        requester.retained_api("STREAM.MSG.DELETE", &request).await?;
    }
    Ok(())
}
