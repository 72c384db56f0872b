//! After a reload, removes the retained messages that their publishers are no longer allowed to publish.
//!
//! Each server checks the messages that were published through it, and only those of configured users whose permissions
//! have changed.

use std::collections::HashMap;
use std::sync::Arc;

use natterjack_auth::access::{Action, Party, decide};
use natterjack_auth::{Permissions, SubjectRules};
use natterjack_broker::account::Account;
use natterjack_broker::active_config::ActiveConfig;
use natterjack_broker::broker::Broker;
use natterjack_broker::mqtt::sparkplug;
use natterjack_mqtt::record;
use natterjack_net::spawn::spawn_isolated;
use natterjack_proto::Headers;
use serde_json::Value;

use super::{markers, next_request};
use crate::mqtt::Mqtt;
use crate::mqtt::streams::api::{ApiError, decode_message};
use crate::mqtt::streams::requester::Requester;

/// The new permissions of changed users, by name; `None` for a user who was removed from the account.
type Changed = HashMap<String, Option<Permissions>>;

/// Starts a review of each account in which a user has changed since the configuration `before`.
pub fn review_retained(broker: &Arc<Broker>, mqtt: &Arc<Mqtt>, before: &ActiveConfig) {
    let config = broker.config.load_full();
    let publish = |permissions: &Option<Arc<Permissions>>| {
        permissions
            .as_ref()
            .map_or_else(SubjectRules::default, |own| own.publish.clone())
    };
    let mut accounts: HashMap<&str, Changed> = HashMap::new();
    for user in before.listeners().mqtt.named() {
        let now = config.listeners().mqtt.get(&user.name);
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
        let Some(account) = broker.accounts.get(name) else {
            continue;
        };
        let requester = Requester::new(broker, mqtt, &account);
        let broker = Arc::clone(broker);
        let review = Review {
            broker,
            mqtt: Arc::clone(mqtt),
            account,
            requester,
        };
        spawn_isolated(review.run(changed), || {});
    }
}

/// The review of one account.
struct Review {
    broker: Arc<Broker>,
    mqtt: Arc<Mqtt>,
    account: Arc<Account>,
    requester: Requester,
}

impl Review {
    async fn run(mut self, changed: Changed) {
        let (filter, mut next) = (format!("{}>", record::RETAINED_PREFIX), 1);
        let failure = loop {
            match self
                .requester
                .retained_api("STREAM.MSG.GET", &next_request(&filter, next))
                .await
            {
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
        if ![ApiError::NO_MESSAGE, ApiError::NO_STREAM, ApiError::NO_JETSTREAM].contains(&failure.code) {
            let account = &self.account.name;
            tracing::warn!("Unable to review the retained messages of account {account:?}: {failure}");
        }
    }

    /// Deletes the retained `message` if it was published through this server by a user who has since lost the permission.
    async fn check(&mut self, message: &Value, changed: &Changed) -> Result<(), ApiError> {
        let (headers, _) = decode_message(message);
        let headers = Headers::new(&headers);
        let source = headers.get(record::RETAINED_SOURCE).map(String::from_utf8_lossy);
        let Some(permissions) = source.and_then(|source| changed.get(&*source)) else {
            return Ok(());
        };
        let stored = message["subject"].as_str().unwrap_or_default();
        let subject = stored.strip_prefix(record::RETAINED_PREFIX).unwrap_or_default();
        // A Sparkplug certificate needs the permission for its birth message.
        let published = sparkplug::birth_of(subject.as_bytes()).unwrap_or(subject.as_bytes());
        let allows = |own| decide(Party::Client, Some(own), Action::Publish, published, None).is_allowed();
        if headers.get(record::RETAINED_ORIGIN) != Some(self.requester.origin.as_bytes())
            || permissions.as_ref().is_some_and(allows)
        {
            return Ok(());
        }
        let account = &self.account.name;
        tracing::info!(
            "Removing retained message on {subject:?} in account {account:?}: no longer authorized"
        );
        let topic = headers.get(record::RETAINED_TOPIC).unwrap_or_default();
        self.requester
            .request(stored, &markers::headers(topic, 1), b"")
            .await?;
        markers::remove_later(
            &self.broker,
            &self.mqtt,
            &self.account,
            &self.requester.clients,
            stored.as_bytes(),
        );
        Ok(())
    }
}
