//! Stores the messages of NATS publishers that ask for a QoS or to be retained. One task per account sends them to the
//! streams in order, and answers each publisher once all copies are stored.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use natterjack_broker::mqtt::from_nats::acknowledge;
use natterjack_broker::router::dispatcher::Dispatcher;
use natterjack_jsapi::errors;
use natterjack_jsapi::pub_ack::{self, PubAck};
use natterjack_mqtt::QoS;
use natterjack_mqtt::message::Message;
use natterjack_mqtt_session::copies::{self, Stores};
use natterjack_mqtt_session::host::{Backend as _, Event, Failure, Reply, Response, Stream};
use natterjack_net::mailbox::{Mailbox, MailboxQueue};
use natterjack_net::spawn::spawn_isolated;
use natterjack_net::timer::Timer;

use crate::account::MqttAccount;
use crate::jetstream::{Internal, Port as _, Requester, now_ms};

/// Bytes that may be unanswered before publishers have to wait.
const QUEUE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Bytes counted for each message besides its contents.
const OVERHEAD_BYTES: usize = 512;

#[derive(Debug)]
struct Submission {
    subject: Vec<u8>,
    payload: Vec<u8>,
    properties: Vec<u8>,
    id: Option<Vec<u8>>,
    qos: QoS,
    retain: bool,
    user: Option<String>,
    reply: Option<Vec<u8>>,
    weight: usize,
}

#[derive(Debug, Default)]
struct Submissions(Vec<Submission>);

impl MailboxQueue for Submissions {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[derive(Debug)]
pub(crate) struct Queue {
    mailbox: Mailbox<Submissions>,
    has_task: AtomicBool,
}

impl Default for Queue {
    fn default() -> Self {
        Self {
            mailbox: Mailbox::new(QUEUE_BYTES_MAX),
            has_task: AtomicBool::new(false),
        }
    }
}

pub(crate) fn submit(
    account: &Arc<MqttAccount>,
    dispatcher: &mut Dispatcher,
    message: &Message<'_>,
    user: Option<String>,
    reply: Option<&[u8]>,
) {
    let weight = OVERHEAD_BYTES + message.subject.len() + message.properties.len() + message.payload.len();
    let submission = Submission {
        subject: message.subject.to_vec(),
        payload: message.payload.to_vec(),
        properties: message.properties.to_vec(),
        id: message.id.map(<[u8]>::to_vec),
        qos: message.qos,
        retain: message.retain,
        user,
        reply: reply.map(<[u8]>::to_vec),
        weight,
    };
    let queue = &account.from_nats;
    if queue.mailbox.push(weight, |all| all.0.push(submission)) {
        dispatcher.set_backpressure(&queue.mailbox.backpressure);
    }
    if !queue.has_task.swap(true, Ordering::AcqRel) {
        let task = Task {
            requester: Requester::internal(&dispatcher.broker, account),
            pending: VecDeque::new(),
            next_log_ms: 0,
        };
        let failed = Arc::clone(account);
        spawn_isolated(task.run(), move || {
            failed.from_nats.has_task.store(false, Ordering::Release)
        });
    }
}

/// A message whose copies are being stored.
#[derive(Debug)]
struct Pending {
    requests: Stores,
    /// The stream that the PubAck names, and the outcome so far.
    stream: Stream,
    outcome: Response,
    reply: Option<Vec<u8>>,
    weight: usize,
    deadline_ms: u64,
}

struct Task {
    requester: Requester<Internal>,
    pending: VecDeque<Pending>,
    next_log_ms: u64,
}

impl Task {
    async fn run(mut self) {
        let (account, inbox) = (
            Arc::clone(&self.requester.account),
            Arc::clone(&self.requester.inbox),
        );
        let (mailbox, mut timer) = (&account.from_nats.mailbox, Timer::default());
        loop {
            let mut batch = Submissions::default();
            mailbox.take(&mut batch);
            if !batch.is_empty() {
                let mut ready = self.requester.prepare_streams().await;
                for submission in batch.0 {
                    self.store(submission, &mut ready).await;
                }
            }
            self.handle_responses();
            self.requester.port.flush().await;
            let deadline_ms = self.pending.front().map_or(u64::MAX, |first| first.deadline_ms);
            let arrival = async {
                tokio::select! {
                    () = mailbox.wait_for_items() => {}
                    () = inbox.wait_for_items() => {}
                }
            };
            timer
                .timeout(deadline_ms.saturating_mul(1_000_000), pin!(arrival))
                .await;
        }
    }

    /// Sends the copies of a message, unless the streams have turned out not to be `ready`.
    async fn store(&mut self, submission: Submission, ready: &mut Result<(), Failure>) {
        let Submission { qos, retain, .. } = submission;
        let message = Message {
            subject: &submission.subject,
            payload: &submission.payload,
            qos,
            retain,
            properties: &submission.properties,
            publisher: None,
            id: submission.id.as_deref(),
        };
        let (requester, mut requests) = (&mut self.requester, [None; 2]);
        if ready.is_ok() {
            let sent = async {
                requests[0] = copies::retain(requester, &message, submission.user.as_deref()).await?;
                requests[1] = copies::enqueue(requester, &message).await?;
                Ok(())
            };
            *ready = sent.await;
        }
        self.pending.push_back(Pending {
            requests,
            stream: if qos == QoS::AtMostOnce {
                Stream::Retained
            } else {
                Stream::Messages
            },
            outcome: ready.clone().map(|()| Reply::Done),
            reply: submission.reply,
            weight: submission.weight,
            deadline_ms: now_ms().saturating_add(self.requester.api_timeout_ms()),
        });
    }

    fn handle_responses(&mut self) {
        while let Some(event) = self.requester.next_event() {
            let Event::Response(id, response) = event else {
                continue;
            };
            let Some(pending) = self
                .pending
                .iter_mut()
                .find(|pending| pending.requests.contains(&Some(id)))
            else {
                continue;
            };
            let is_named = pending.stream == Stream::Retained || pending.requests[1] == Some(id);
            pending.requests = pending.requests.map(|other| other.filter(|other| *other != id));
            if pending.outcome.is_ok() && (is_named || response.is_err()) {
                pending.outcome = response;
            }
            self.answer_finished(0);
        }
        self.answer_finished(now_ms());
    }

    /// Answers the first messages, as far as they are stored or have timed out by `now_ms`.
    fn answer_finished(&mut self, now_ms: u64) {
        while let Some(done) = self
            .pending
            .pop_front_if(|first| first.requests == [None; 2] || first.deadline_ms <= now_ms)
        {
            let (stream, mut ack) = (done.stream.name(), Vec::new());
            match done.outcome.and_then(|reply| {
                (done.requests == [None; 2])
                    .then_some(reply)
                    .ok_or_else(Failure::timeout)
            }) {
                Ok(reply) => PubAck {
                    stream,
                    seq: reply.sequence(),
                    duplicate: matches!(reply, Reply::Duplicate(_)),
                    ..PubAck::default()
                }
                .encode(&mut ack),
                Err(failure) => {
                    self.log(&failure);
                    pub_ack::refused(&mut ack, stream, &errors::stream_store_failed(&failure));
                }
            }
            if let Some(reply) = &done.reply {
                acknowledge(self.requester.port.dispatcher(), reply, &ack);
            }
            self.requester.account.from_nats.mailbox.release(done.weight);
        }
    }

    fn log(&mut self, failure: &Failure) {
        if now_ms() >= self.next_log_ms {
            self.next_log_ms = now_ms() + 10_000;
            self.requester.warn(format_args!(
                "Unable to store the message of a NATS publisher: {failure}"
            ));
        }
    }
}
