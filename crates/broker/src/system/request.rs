//! Requests that this server sends to all servers, any number of which may respond.

use std::sync::Arc;

use crate::account::Account;
use crate::broker::Broker;
use crate::router::dispatcher::Dispatcher;
use crate::router::message::Routed;
use crate::router::sub::{Service, Sub};

/// A sent request. Its responses are received until it is dropped.
#[derive(Debug)]
pub struct Request<'a> {
    account: &'a Account,
    inbox: Arc<Sub>,
}

impl<'a> Request<'a> {
    /// Subscribes `handler` to `inbox`, and publishes `body` on `subject` with that reply subject.
    pub fn send(
        broker: &Arc<Broker>,
        account: &'a Arc<Account>,
        subject: &[u8],
        body: &[u8],
        inbox: &str,
        handler: Arc<dyn Service>,
    ) -> Self {
        let request = Self {
            account,
            inbox: Sub::service(inbox.as_bytes(), handler),
        };
        account.subscribe(&request.inbox);
        let mut dispatcher = Dispatcher::new(broker, account);
        dispatcher.route(&Routed {
            subject,
            reply: Some(inbox.as_bytes()),
            body,
            ..Routed::default()
        });
        dispatcher.flush();
        request
    }
}

impl Drop for Request<'_> {
    fn drop(&mut self) {
        self.account.unsubscribe(&self.inbox);
    }
}
