//! After a reload, removes the retained messages that their users could not publish any more.
//!
//! Each server checks the messages that were published through it, and only those of configured users whose rights have changed.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use natterjack_auth::access::{Action, Party, decide};
use natterjack_auth::{Permissions, SubjectRules};
use natterjack_mqtt::record;
use natterjack_proto::Headers;
use serde_json::Value;
use tokio::time::timeout;

use super::api::{Failure, content, outcome};
use super::domain;
use super::hub::{Hub, reply_subject};
use super::inbox::{Inbox, Item, Pile};
use super::retained::{next_request, removal};
use crate::live::Live;
use crate::router::lane::Lane;
use crate::router::message::Routed;
use crate::server::Server;
use crate::spawn::contained;

/// The present permissions of users by name; `None` for one that has left the account.
type Changed = HashMap<String, Option<Permissions>>;

/// Starts the review of each account in which the reload has changed a user of `before`.
pub(crate) fn review_retained(server: &Arc<Server>, before: &Live) {
    let Some(mqtt) = server.mqtt.get() else { return };
    let live = server.live.load_full();
    let publish = |permissions: &Option<Arc<Permissions>>| {
        permissions
            .as_ref()
            .map_or_else(SubjectRules::default, |own| own.publish.clone())
    };
    let mut accounts: HashMap<&str, Changed> = HashMap::new();
    for user in before.listeners().mqtt.named() {
        let now = live.listeners().mqtt.get(&user.name);
        let now = now.filter(|now| now.account == user.account);
        if now.is_none_or(|now| publish(&now.permissions) != publish(&user.permissions)) {
            let permissions = now.map(|now| now.permissions.as_deref().cloned().unwrap_or_default());
            accounts
                .entry(&user.account)
                .or_default()
                .insert(user.name.clone(), permissions);
        }
    }
    for (name, changed) in accounts {
        let Some(account) = server.accounts.get(name) else {
            continue;
        };
        let review = Review {
            hub: mqtt.hub(&account, &domain::session_prefix(&live, name)),
            lane: Lane::new(server, &account),
            live: Arc::clone(&live),
            origin: mqtt.hash.clone(),
            id: server.next_conn_id(),
            inbox: Arc::new(Inbox::new(usize::MAX)),
            requests: 0,
        };
        contained(review.run(changed), || {});
    }
}

/// The review of one account. It uses the JetStream API like a client, since the stream may be on another server.
struct Review {
    hub: Arc<Hub>,
    lane: Lane,
    live: Arc<Live>,
    /// Hash of this server's name.
    origin: String,
    /// Takes the place of a connection id in reply subjects.
    id: u64,
    inbox: Arc<Inbox>,
    requests: u64,
}

impl Review {
    async fn run(mut self, changed: Changed) {
        self.hub.join(self.id, &self.inbox);
        let (filter, mut next) = (format!("{}>", record::RETAINED_PREFIX), 1);
        let failure = loop {
            match self.api("STREAM.MSG.GET", &next_request(&filter, next)).await {
                Ok(found) => {
                    let message = &found["message"];
                    next = message["seq"].as_u64().unwrap_or(u64::MAX - 1).saturating_add(1);
                    if let Err(failure) = self.check(message, &changed).await {
                        break failure;
                    }
                }
                Err(failure) => break failure,
            }
        };
        self.hub.leave(self.id);
        if ![Failure::NO_MESSAGE, Failure::NO_STREAM, Failure::NO_JETSTREAM].contains(&failure.code) {
            let account = &self.lane.account.name;
            tracing::warn!("Unable to review the retained messages of account {account:?}: {failure}");
        }
    }

    /// Deletes the retained `message` if it was published through this server by a user who has since lost the permission.
    async fn check(&mut self, message: &Value, changed: &Changed) -> Result<(), Failure> {
        let (headers, _) = content(message);
        let headers = Headers::new(&headers);
        let source = headers.get(record::RETAINED_SOURCE).map(String::from_utf8_lossy);
        let Some(permissions) = source.and_then(|source| changed.get(&*source)) else {
            return Ok(());
        };
        let stored = message["subject"].as_str().unwrap_or_default();
        let subject = stored.strip_prefix(record::RETAINED_PREFIX).unwrap_or_default();
        let allows = |own| {
            decide(
                Party::Client,
                Some(own),
                Action::Publish,
                subject.as_bytes(),
                None,
            )
            .is_allowed()
        };
        if headers.get(record::RETAINED_ORIGIN) != Some(self.origin.as_bytes())
            || permissions.as_ref().is_some_and(allows)
        {
            return Ok(());
        }
        let account = &self.lane.account.name;
        tracing::info!(
            "Removing retained message on {subject:?} in account {account:?}: no longer authorized"
        );
        let topic = headers.get(record::RETAINED_TOPIC).unwrap_or_default();
        let (marker, purge) = removal(stored.as_bytes(), topic, 1);
        self.ask(stored, &marker, b"").await?;
        if let Some(purge) = purge {
            self.api("STREAM.PURGE", &purge).await?;
        }
        Ok(())
    }

    async fn api(&mut self, verb: &str, request: &Value) -> Result<Value, Failure> {
        let what = format!("{verb}.{}", record::RETAINED);
        let subject = domain::api_subject(&self.live, &self.lane.account.name, &what);
        self.ask(&subject, b"", request.to_string().as_bytes()).await
    }

    async fn ask(&mut self, subject: &str, headers: &[u8], payload: &[u8]) -> Result<Value, Failure> {
        self.requests += 1;
        let reply = reply_subject(&self.origin, self.id, self.requests);
        self.lane.route(&Routed {
            subject: subject.as_bytes(),
            reply: Some(reply.as_bytes()),
            headers_len: headers.len(),
            body: &[headers, payload].concat(),
            ..Routed::default()
        });
        self.lane.flush();
        let wait = Duration::from_nanos(self.live.mqtt.api_timeout_ns.unsigned_abs());
        timeout(wait, answer_to(self.requests, &self.inbox))
            .await
            .unwrap_or_else(|_| Err(Failure::silence("timeout")))
    }
}

/// Waits for the answer to `request`, and drops others: a stream behind a leaf connection may answer too.
async fn answer_to(request: u64, inbox: &Inbox) -> Result<Value, Failure> {
    loop {
        inbox.arrived().await;
        let mut mail = Pile::default();
        inbox.take(&mut mail);
        for item in mail.0 {
            match item {
                Item::Answer(number, answer) if number == request => return outcome(answer.payload()),
                _ => {}
            }
        }
    }
}
