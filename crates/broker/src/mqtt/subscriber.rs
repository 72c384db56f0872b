//! The router's view of an MQTT subscription: encodes messages as QoS 0 PUBLISH packets, in the publisher's task.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use natterjack_mqtt::encode::{Delivery, publish_head};
use natterjack_mqtt::{QoS, record, topic};
use natterjack_net::socket::write::{Parts, Queued};
use natterjack_proto::Headers;

use super::{sparkplug, trace};
use crate::conn::{CloseReason, Conn};
use crate::router::dispatcher::Dispatcher;
use crate::router::message::Routed;
use crate::router::sub::Sub;
use crate::router::trace::Undelivered;

/// The QoS of a message that an MQTT client published with QoS 1 or 2.
fn stored_qos(message: &Routed<'_>) -> Option<QoS> {
    if message.headers_len == 0 {
        return None;
    }
    let qos = record::published_qos(Headers::new(message.headers()).get(record::PUBLISHED)?)?;
    (qos > QoS::AtMostOnce).then_some(qos)
}

/// Stores a QoS 1 or 2 message that a service import brings into the account of `dispatcher` on `subject`, for that
/// account's sessions.
pub fn store_imported(dispatcher: &mut Dispatcher, subject: &[u8], message: &Routed<'_>) {
    let Some(qos) = stored_qos(message) else { return };
    if message.subject.starts_with(record::OWN_PREFIX)
        || dispatcher.trace.as_ref().is_some_and(|trace| trace.is_dry_run)
    {
        return;
    }
    let stored = [record::MESSAGE_PREFIX.as_bytes(), subject].concat();
    let headers = record::headers(&[(record::PUBLISHED, &[b'0' + qos.number()])]);
    dispatcher.route(&Routed {
        subject: &stored,
        import_path: message.import_path,
        headers_len: headers.len(),
        body: &[&headers, message.payload()].concat(),
        ..Routed::default()
    });
}

/// An MQTT client and the QoS of its subscription.
#[derive(Debug)]
pub struct Subscriber {
    pub conn: Arc<Conn>,
    qos: AtomicU8,
}

impl Subscriber {
    pub fn new(conn: &Arc<Conn>, qos: QoS) -> Self {
        Self {
            conn: Arc::clone(conn),
            qos: AtomicU8::new(qos.number()),
        }
    }

    pub fn set_qos(&self, qos: QoS) {
        self.qos.store(qos.number(), Ordering::Relaxed);
    }

    /// Whether the subscription's consumer delivers the message. That is not so for a stream import, since only the
    /// exporting account stores the message.
    fn is_delivered_by_consumer(&self, message: &Routed<'_>, dispatcher: &Dispatcher) -> bool {
        self.qos.load(Ordering::Relaxed) > 0
            && stored_qos(message).is_some()
            && Arc::ptr_eq(&dispatcher.account, &self.conn.state.lock().account)
    }

    /// Sends `message`, which was routed on `to`, to the client.
    pub(crate) fn deliver(
        &self,
        sub: &Sub,
        message: &Routed<'_>,
        to: &[u8],
        dispatcher: &mut Dispatcher,
    ) -> Result<(), Undelivered> {
        let conn = &self.conn;
        if topic::is_reserved_for(&sub.subject, message.subject)
            || (sub.filtered.load(Ordering::Relaxed) && !conn.may_receive(to, message.subject, None))
        {
            return Err(Undelivered::SubscriptionDenied);
        }
        if sub.closed.load(Ordering::Relaxed) {
            return Err(Undelivered::SubscriptionClosed);
        }
        if conn.is_closed() {
            return Err(Undelivered::ClientClosed);
        }
        if dispatcher.trace.as_ref().is_some_and(|trace| trace.is_dry_run)
            || self.is_delivered_by_consumer(message, dispatcher)
        {
            return Ok(());
        }
        let mut topic = Vec::with_capacity(message.subject.len());
        topic::from_subject(message.subject, &mut topic);
        let payload = sparkplug::delivered_payload(message.subject, message.payload());
        let mut head = Vec::with_capacity(topic.len() + 8);
        let options = Delivery {
            retain: sparkplug::birth_of(message.subject).is_some(),
            ..Delivery::default()
        };
        if !publish_head(&mut head, &topic, options, payload.len()) {
            return Err(Undelivered::SubscriptionDenied);
        }
        sub.delivered.fetch_add(1, Ordering::Relaxed);
        trace::sent_publish(conn, &topic, options, payload.len());
        let shared = message.shared.filter(|_| matches!(payload, Cow::Borrowed(_)));
        let shared = shared.map(|shared| shared.slice(message.headers_len..));
        let parts = Parts {
            head: &head,
            sid: b"",
            tail: b"",
            body: &payload,
            end: b"",
            shared: shared.as_ref(),
        };
        let (queued, stall) = conn.outbound.queue_message(&parts);
        if stall {
            dispatcher.set_stalled(conn);
        }
        match queued {
            Queued::Claimed => dispatcher.schedule_flush(conn),
            Queued::AlreadyClaimed => {}
            Queued::Closed => return Err(Undelivered::ClientClosed),
            Queued::TooSlow => {
                conn.close(CloseReason::SlowConsumerPendingBytes);
                return Err(Undelivered::ClientClosed);
            }
        }
        dispatcher.sent.add(payload.len());
        Ok(())
    }
}
