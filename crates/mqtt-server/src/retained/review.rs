//! After a reload, removes the retained messages that their publishers are no longer allowed to publish.
//!
//! Each server checks the messages that were published through it, and only those of configured users whose permissions
//! have changed.

use std::collections::HashMap;
use std::sync::Arc;

use natterjack_auth::Permissions;
use natterjack_auth::access::{Action, Party, decide};

use natterjack_broker::active_config::ActiveConfig;
use natterjack_broker::broker::Broker;
use natterjack_mqtt::message::Message;
use natterjack_mqtt::{record, sparkplug};
use natterjack_mqtt_session::host::{Backend as _, Failure, FailureKind, Request, StoredMessage, Stream};
use natterjack_net::spawn::spawn_isolated;
use natterjack_proto::Headers;

use crate::Mqtt;
use crate::jetstream::{Internal, Requester};

/// The new permissions of changed users, by name; `None` for a user who was removed from the account.
type Changed = HashMap<String, Option<Permissions>>;

/// Starts a review of each account in which a user has changed since the configuration `before`.
pub fn review_retained(broker: &Arc<Broker>, mqtt: &Arc<Mqtt>, before: &ActiveConfig) {
    if mqtt.address.is_none() {
        return;
    }
    let config = broker.config.load_full();
    // Grants allow writing keys.
    let publish = |permissions: &Option<Arc<Permissions>>| {
        let own = permissions.as_deref().cloned().unwrap_or_default();
        (own.publish, own.grants)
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
        let mut requester = Requester::internal(broker, &mqtt.account(broker, &account)).passive();
        let task = async move {
            // An account without JetStream refuses the request.
            let is_expected =
                |failure: &Failure| matches!(failure.kind, FailureKind::NoStream | FailureKind::Refused);
            if let Some(failure) = review(&mut requester, &changed)
                .await
                .err()
                .filter(|failure| !is_expected(failure))
            {
                tracing::warn!(
                    "Unable to review the retained messages of account {:?}: {failure}",
                    account.name
                );
            }
        };
        spawn_isolated(task, || {});
    }
}

async fn review(requester: &mut Requester<Internal>, changed: &Changed) -> Result<(), Failure> {
    let (stream, filter, mut from) = (Stream::Retained, &format!("{}>", record::RETAINED_PREFIX), 1);
    while let Some(message) = requester
        .call(&Request::Next { stream, filter, from })
        .await?
        .into_message()
    {
        from = message.sequence.saturating_add(1);
        check(requester, &message, changed).await?;
    }
    Ok(())
}

/// Deletes the retained `message` if it was published through this server by a user who has since lost the permission.
async fn check(
    requester: &mut Requester<Internal>,
    message: &StoredMessage,
    changed: &Changed,
) -> Result<(), Failure> {
    let headers = Headers::new(&message.headers);
    let source = headers.get(record::RETAINED_SOURCE).map(String::from_utf8_lossy);
    let Some(permissions) = source.and_then(|source| changed.get(&*source)) else {
        return Ok(());
    };
    let subject = message
        .subject
        .get(record::RETAINED_PREFIX.len()..)
        .unwrap_or_default();
    // A Sparkplug certificate needs the permission for its birth message.
    let published = sparkplug::birth_of(subject).unwrap_or(subject);
    let allows = |own| decide(Party::Client, Some(own), Action::Publish, published, None).is_allowed();
    if headers.get(record::RETAINED_ORIGIN) != Some(requester.origin().as_bytes())
        || permissions.as_ref().is_some_and(allows)
    {
        return Ok(());
    }
    let (name, account) = (String::from_utf8_lossy(subject), &requester.account.account.name);
    tracing::info!("Removing retained message on {name:?} in account {account:?}: no longer authorized");
    let (subject, headers) = &Message {
        subject,
        ..Message::default()
    }
    .retained_copy("", None);
    requester
        .call(&Request::Store {
            subject,
            headers,
            payload: b"",
        })
        .await?;
    requester.remove_marker_later(subject);
    Ok(())
}
