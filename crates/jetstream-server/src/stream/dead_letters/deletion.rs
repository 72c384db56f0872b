//! Deletes the dead letters whose redriven messages are finished, through the API of their stream.
//!
//! The requester of a redrive names the location, and may have no rights there. So a message is read first, and is deleted
//! only if it is a dead letter of this stream.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::StreamExt as _;
use natterjack_broker::account::Account;
use natterjack_broker::router::dispatcher::Dispatcher;
use natterjack_broker::router::message::Routed;
use natterjack_broker::router::sub::{Service, Sub};
use natterjack_jsapi::GoTime;
use natterjack_jsapi::extensions::dead_letter::STREAM;
use natterjack_jsapi::extensions::redrive::Location;
use natterjack_jsapi::subjects::check_name;
use natterjack_proto::headers::Headers;
use natterjack_subject::names::nuid;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::host::Host;
use crate::stream::outbox::Outbox;

/// Deletions that may wait, and that may be under way.
const QUEUE_MAX: usize = 10_000;
const CONCURRENT_MAX: usize = 16;
/// A request is repeated this often, which outlasts an election.
const ATTEMPTS: usize = 5;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
struct Responses(mpsc::Sender<Vec<u8>>);

impl Service for Responses {
    fn on_message(&self, message: &Routed<'_>, _dispatcher: &mut Dispatcher) -> bool {
        self.0.try_send(message.payload().to_vec()).is_ok()
    }
}

struct Deleter {
    host: Arc<Host>,
    account: Arc<Account>,
    stream: String,
}

impl Deleter {
    async fn request(&self, subject: &str, body: &Value) -> Option<Value> {
        let (sender, mut responses) = mpsc::channel(1);
        let inbox = format!("_INBOX.{}", nuid(&mut rand::random));
        let sub = Sub::service(inbox.as_bytes(), Arc::new(Responses(sender)));
        self.account.subscribe(&sub);
        let (mut outbox, mut response) = (Outbox::new(&self.host, &self.account), None);
        for _ in 0..ATTEMPTS {
            outbox.request(
                subject.as_bytes(),
                Some(inbox.as_bytes()),
                &[],
                body.to_string().as_bytes(),
            );
            outbox.dispatcher.flush();
            if let Ok(received) = tokio::time::timeout(RESPONSE_TIMEOUT, responses.recv()).await {
                response = received;
                break;
            }
        }
        self.account.unsubscribe_all(&[sub]);
        serde_json::from_slice(&response?).ok()
    }

    async fn delete(&self, letter: &Location) -> Option<Value> {
        check_name(&letter.stream).ok()?;
        let prefix = match letter.domain.as_str() {
            "" => "$JS.API".to_owned(),
            domain => check_name(domain).ok().map(|()| format!("$JS.{domain}.API"))?,
        };
        let subject = |call: &str| format!("{prefix}.STREAM.MSG.{call}.{}", letter.stream);
        let found = self.request(&subject("GET"), &json!({"seq": letter.seq})).await?;
        let time = GoTime::parse(found["message"]["time"].as_str()?).ok()?;
        let headers = STANDARD.decode(found["message"]["hdrs"].as_str()?).ok()?;
        let is_own = Headers::new(&headers).get(STREAM) == Some(self.stream.as_bytes());
        (is_own && time == letter.time).then_some(())?;
        self.request(&subject("DELETE"), &json!({"seq": letter.seq, "no_erase": true}))
            .await
    }
}

/// Starts the task for the dead letters of `stream`. It ends after the returned queue is dropped.
pub(super) fn start(host: &Arc<Host>, account: &Arc<Account>, stream: String) -> mpsc::Sender<Location> {
    let (queue, mut letters) = mpsc::channel(QUEUE_MAX);
    let deleter = Deleter {
        host: Arc::clone(host),
        account: Arc::clone(account),
        stream,
    };
    tokio::spawn(async move {
        let deleter = &deleter;
        let letters = futures_util::stream::poll_fn(|context| letters.poll_recv(context));
        letters
            .for_each_concurrent(CONCURRENT_MAX, |letter: Location| async move {
                drop(deleter.delete(&letter).await)
            })
            .await;
    });
    queue
}
