//! Auth callout requests: publishes them in the service's account, and passes each response to the login that waits for
//! it. `natterjack_auth::jwt::callout` selects the service and validates the response.

pub(crate) mod authorize;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use natterjack_auth::jwt::callout::{Exchange, Request, SUBJECT, XKEY_HEADER};
use natterjack_subject::names::nuid;
use parking_lot::Mutex;
use tokio::sync::oneshot::{Receiver, Sender, channel};
use tokio::time::{Instant, timeout_at};

use crate::account::Account;
use crate::broker::Broker;
use crate::router::dispatcher::Dispatcher;
use crate::router::message::Routed;
use crate::router::sub::{Service, Sub};

/// Prefix of the subjects on which servers receive responses, as in nats-server.
pub(crate) const INBOX: &str = "$SYS._INBOX";

/// Response channels, by reply subject.
type PendingResponses = HashMap<Box<[u8]>, Sender<Vec<u8>>>;

/// Logins that wait for a callout response in one account. Bounded by the number of connections.
#[derive(Debug, Default)]
pub(crate) struct Inbox {
    pending: Mutex<PendingResponses>,
}

impl Service for Inbox {
    fn on_message(&self, message: &Routed<'_>, _: &mut Dispatcher) -> bool {
        let pending = self.pending.lock().remove(message.subject);
        if let Some(response) = pending {
            let _ignored = response.send(message.payload().to_vec());
        }
        true
    }
}

/// A callout request that waits for its response. Dropping it cancels the wait.
#[derive(Debug)]
pub(crate) struct PendingCallout {
    pub(crate) question: Exchange,
    inbox: Arc<Inbox>,
    reply: Box<[u8]>,
    response: Receiver<Vec<u8>>,
    deadline: Instant,
}

impl Drop for PendingCallout {
    fn drop(&mut self) {
        self.inbox.pending.lock().remove(&self.reply);
    }
}

impl PendingCallout {
    /// Publishes `request`, the encoded form of `question`, to the service in `account`.
    pub(crate) fn send(
        broker: &Arc<Broker>,
        account: &Arc<Account>,
        question: Exchange,
        request: &Request,
        timeout: Duration,
    ) -> Self {
        let inbox = account.callout_inbox.get_or_init(|| {
            let inbox = Arc::new(Inbox::default());
            let subject = format!("{INBOX}.{}.*", broker.id);
            account.subscribe(&Sub::service(subject.as_bytes(), Arc::clone(&inbox) as _));
            inbox
        });
        let reply = format!("{INBOX}.{}.{}", broker.id, nuid(&mut rand::random));
        let reply: Box<[u8]> = reply.into_bytes().into();
        let (sender, response) = channel();
        inbox.pending.lock().insert(reply.clone(), sender);
        let headers = request.xkey.as_ref();
        let headers = headers.map_or_else(String::new, |key| {
            format!("NATS/1.0\r\n{XKEY_HEADER}: {key}\r\n\r\n")
        });
        let mut dispatcher = Dispatcher::new(broker, account);
        dispatcher.route(&Routed {
            subject: SUBJECT.as_bytes(),
            reply: Some(&reply),
            headers_len: headers.len(),
            body: &[headers.as_bytes(), &request.body].concat(),
            ..Routed::default()
        });
        dispatcher.flush();
        Self {
            question,
            inbox: Arc::clone(inbox),
            reply,
            response,
            deadline: Instant::now() + timeout,
        }
    }

    /// Waits for the response. Returns `None` on timeout, which includes a service that is not running. Cancel-safe.
    pub(crate) async fn response(&mut self) -> Option<Vec<u8>> {
        timeout_at(self.deadline, &mut self.response).await.ok()?.ok()
    }
}
