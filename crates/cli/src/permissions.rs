//! Turns the permission violations that a server reports into errors.
//!
//! A server drops a forbidden message and sends `-ERR`, so whoever waits for a response would only see a timeout. A
//! request that runs in [`publishing`] fails by itself, and its caller may try another way. Any other violation, on any
//! connection, ends the command through [`guard`].

use std::fmt;
use std::sync::LazyLock;

use natterjack_text::go::quote;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use crate::view::output::log;

const PREFIX: &str = "Permissions Violation";

/// The requests in flight, with their quoted subjects.
static REQUESTS: Mutex<Vec<(String, oneshot::Sender<Violation>)>> = Mutex::new(Vec::new());
/// The latest violation that no request has taken.
static UNEXPECTED: LazyLock<watch::Sender<Option<Violation>>> = LazyLock::new(|| watch::Sender::new(None));

/// The server's text for a forbidden publish or subscription.
#[derive(Debug, Clone)]
pub(crate) struct Violation(pub(crate) String);

impl Violation {
    fn is_subscription(&self) -> bool {
        self.0.contains("for Subscription to")
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = if self.is_subscription() {
            "subscription"
        } else {
            "message"
        };
        write!(f, "the server rejected the {what}: {}", self.0)
    }
}

impl std::error::Error for Violation {}

/// Passes on an `-ERR` of a server, if it is a violation.
pub(crate) fn report(error: String) {
    if !error.starts_with(PREFIX) {
        return;
    }
    let violation = Violation(error);
    let mut requests = REQUESTS.lock();
    let is_refused = |(subject, sender): &(String, oneshot::Sender<Violation>)| {
        violation.0.ends_with(subject) && !violation.is_subscription() && !sender.is_closed()
    };
    match requests.iter().position(is_refused) {
        // If the request has just ended, nobody needs the error.
        Some(index) => drop(requests.remove(index).1.send(violation)),
        None => drop(UNEXPECTED.send_replace(Some(violation))),
    }
}

/// Runs `request`, which publishes to `subject`. Ends it at once if that is forbidden.
pub(crate) async fn publishing<T>(subject: &str, request: impl Future<Output = T>) -> Result<T, Violation> {
    let (sender, refused) = oneshot::channel();
    {
        let mut requests = REQUESTS.lock();
        requests.retain(|(_, sender)| !sender.is_closed());
        requests.push((quote(subject), sender));
    }
    tokio::select! {
        result = request => Ok(result),
        Ok(violation) = refused => Err(violation),
    }
}

/// Runs the command `path`, and fails as soon as there is a violation that it does not handle.
pub(crate) async fn guard<T>(
    path: &str,
    command: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let is_fatal = |violation: &Violation| match path {
        // A requester chooses the reply subject, and must not be able to end a responder with it.
        "reply" | "service serve" | "bench service serve" => violation.is_subscription(),
        // A cutover that fails has to reopen the old side, so it must not be dropped.
        "migrate" => false,
        _ => true,
    };
    let mut unexpected = UNEXPECTED.subscribe();
    // Another thread's violation may have come first.
    unexpected.mark_changed();
    let fatal = async {
        while unexpected.changed().await.is_ok() {
            let latest = unexpected.borrow_and_update().clone();
            match latest {
                Some(violation) if is_fatal(&violation) => return Some(violation),
                Some(violation) => log(violation),
                None => {}
            }
        }
        None
    };
    let command = async {
        let result = command.await;
        // Lets the connections report what they received before the command's last response.
        tokio::task::yield_now().await;
        result
    };
    tokio::select! {
        biased;
        Some(violation) = fatal => Err(violation.into()),
        result = command => result,
    }
}
