//! Publishes a message: routes it to subscribers, and stores its retained and queued copies.

use natterjack_mqtt::message::Message;
use natterjack_mqtt::{QoS, sparkplug};

use crate::host::{Backend, Failure, FailureKind, Request, Routing};

/// The ids of the requests that store a message's retained, queued and captured copies.
pub type Stores = [Option<u64>; 3];

pub const NONE: Stores = [None; 3];

/// How a message reaches a stream of the account that captures its subject.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Capturing {
    /// The stream, if there is one, gets the message like any subscriber, and sends no PubAck.
    Unconfirmed,
    /// The stream is asked for a PubAck, which the caller awaits as one of the [`Stores`].
    Send,
    /// The stream's PubAck is awaited before the message is queued for sessions.
    Wait,
    /// Like `Wait`, but other subscribers do not get the message, since it may have been routed before.
    Repeat,
}

/// Sends a request to a stream, after recreating the stream if it was deleted.
pub(crate) async fn send(backend: &mut impl Backend, request: &Request<'_>) -> Result<u64, Failure> {
    if let Some(id) = backend.send(request) {
        return Ok(id);
    }
    Box::pin(backend.restore_streams()).await?;
    let sent = backend.send(request);
    sent.ok_or_else(|| Failure::new(FailureKind::Unavailable, "no stream"))
}

async fn store_retained(
    backend: &mut impl Backend,
    message: &Message<'_>,
    user: Option<&str>,
) -> Result<u64, Failure> {
    let (subject, headers) = &message.retained_copy(backend.origin(), user);
    let payload = message.payload;
    if payload.is_empty() {
        backend.remove_marker_later(subject);
    }
    send(
        backend,
        &Request::Store {
            subject,
            headers,
            payload,
        },
    )
    .await
}

/// Whether `message` changes the retained messages.
pub(crate) fn is_retained(message: &Message<'_>) -> bool {
    // A Sparkplug birth message is retained as a certificate, unless it has the retain flag, which Sparkplug forbids.
    message.retain != sparkplug::is_birth(message.subject)
}

/// Replaces or deletes the retained message of the topic, or the certificate of a Sparkplug birth.
pub async fn retain(
    backend: &mut impl Backend,
    message: &Message<'_>,
    user: Option<&str>,
) -> Result<Option<u64>, Failure> {
    if !is_retained(message) {
        return Ok(None);
    }
    if message.retain {
        return store_retained(backend, message, user).await.map(Some);
    }
    let subject = &[sparkplug::CERTIFICATES, message.subject].concat();
    let certificate = Message {
        subject,
        retain: true,
        ..*message
    };
    let id = store_retained(backend, &certificate, user).await?;
    if !message.payload.is_empty() {
        let live = Message {
            qos: QoS::AtMostOnce,
            ..certificate
        };
        backend.route(
            &live,
            Routing {
                is_restricted: true,
                reply: None,
            },
        );
    }
    Ok(Some(id))
}

/// Stores a QoS 1 or 2 message for the sessions and groups that subscribe to it.
pub async fn enqueue(backend: &mut impl Backend, message: &Message<'_>) -> Result<Option<u64>, Failure> {
    if message.qos == QoS::AtMostOnce {
        return Ok(None);
    }
    let ((subject, headers), payload) = (&message.queued_copy(), message.payload);
    send(
        backend,
        &Request::Store {
            subject,
            headers,
            payload,
        },
    )
    .await
    .map(Some)
}

/// Retains, routes and queues `message`, in that order, which matters to a concurrent SUBSCRIBE. If the new subscription
/// misses the routed message, it finds the retained copy. If it sees the routed message, its consumer gets the queued copy.
pub(crate) async fn publish(
    backend: &mut impl Backend,
    message: &Message<'_>,
    routing: Routing<'_>,
    user: Option<&str>,
    capturing: Capturing,
) -> Result<Stores, Failure> {
    let retained = retain(backend, message, user).await;
    let mut captured = None;
    match capturing {
        Capturing::Unconfirmed => backend.route(message, routing),
        Capturing::Send => captured = Some(backend.send_to_stream(message, routing)),
        Capturing::Wait | Capturing::Repeat => {
            let is_repeat = capturing == Capturing::Repeat;
            backend.call_stream(message, routing, is_repeat).await?;
        }
    }
    let queued = enqueue(backend, message).await;
    Ok([retained?, queued?, captured])
}
