//! Deletion markers of retained messages.
//!
//! A retained message is deleted by storing a marker in its place, so that streams which source this one, and those
//! behind leaf node connections, lose the message too. The marker is removed once sources have had time to copy it.
//! Markers left over by a restart, or in a sourcing stream, are removed when a subscription finds them.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use natterjack_broker::broker::Broker;
use natterjack_mqtt::message::is_marker;
use natterjack_mqtt_session::host::{Backend as _, Failure, Request, Stream};
use natterjack_net::spawn::spawn_isolated;
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::account::MqttAccount;
use crate::jetstream::{Internal, Requester};

/// Minimum lifetime of a marker.
const MARKER_TTL: Duration = Duration::from_secs(1);
/// Bytes of subjects that may wait for removal in one account.
const PENDING_BYTES_MAX: usize = 4 * 1024 * 1024;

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
pub(crate) fn remove_later(broker: &Arc<Broker>, account: &Arc<MqttAccount>, subject: &[u8]) {
    let mut pending = account.markers.0.lock();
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
        let requester = Requester::internal(broker, account).passive();
        spawn_isolated(remove_pending(requester), || {});
    }
}

async fn remove_pending(mut requester: Requester<Internal>) {
    while let Some(batch) = requester.account.markers.take() {
        sleep(MARKER_TTL).await;
        for subject in batch {
            let is_renewed = requester.account.markers.0.lock().subjects.contains(&subject);
            if !is_renewed && let Err(failure) = remove(&mut requester, &subject).await {
                natterjack_net::debug!("Unable to remove the deletion marker on {subject:?}: {failure}");
            }
        }
    }
}

/// Deletes the message on `subject`, unless a new retained message has replaced the marker.
async fn remove(requester: &mut Requester<Internal>, subject: &str) -> Result<(), Failure> {
    let stream = Stream::Retained;
    let found = requester
        .call(&Request::Last { stream, subject })
        .await?
        .into_message();
    if let Some(marker) = found.filter(|message| is_marker(&message.headers)) {
        requester
            .call(&Request::DeleteMessage {
                stream,
                sequence: marker.sequence,
            })
            .await?;
    }
    Ok(())
}
