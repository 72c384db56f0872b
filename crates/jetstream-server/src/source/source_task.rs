//! Copies from an origin stream over the NATS protocol: creates a consumer through the origin's API, stores the
//! deliveries, and acknowledges them once they are durable. This works with any server that implements the API, in this
//! account or in another domain. `RemoteSource` has the protocol logic; this module does the I/O.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use natterjack_broker::account::Account;
use natterjack_broker::router::dispatcher::Dispatcher;
use natterjack_broker::router::message::Routed;
use natterjack_broker::router::sub::{Service, Sub};
use natterjack_jetstream::Effects as _;
use natterjack_jetstream::source::{Page, PageRequest, RemoteSource, Request, SourceEvent, Start};
use natterjack_jsapi::advisory::ClientInfo;
use natterjack_jsapi::{headers, json};
use natterjack_mailbox::{Mailbox, MailboxQueue};
use natterjack_proto::headers::{Headers, finish, push};
use natterjack_subject::names::random_name;
use tokio::time::{Instant, timeout, timeout_at};

use crate::account::JsAccount;
use crate::stream::Stream;
use crate::stream::outbox::Outbox;
use crate::stream::requests::SourcingRequest;

/// Time without deliveries or heartbeats after which the consumer is recreated. Also the timeout for the API response.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before a retry if the origin's API has no subscribers.
const NO_RESPONDERS_DELAY: Duration = Duration::from_secs(1);
/// While idle: interval of the checks whether the stream still has this origin.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval of the checks whether stored messages are durable.
const SYNC_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Bytes of queued deliveries above which their sender is throttled.
const DELIVERED_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Bytes that a delivery counts for in addition to its body.
const OVERHEAD_BYTES: usize = 256;

/// A delivery or API response from the origin.
#[derive(Debug)]
struct Delivered {
    subject: Box<[u8]>,
    reply: Box<[u8]>,
    headers_len: usize,
    body: Box<[u8]>,
}

impl Delivered {
    fn bytes(&self) -> usize {
        self.body.len() + OVERHEAD_BYTES
    }

    fn parts(&self) -> (&[u8], &[u8]) {
        self.body.split_at(self.headers_len)
    }
}

/// Queued messages from the origin.
#[derive(Debug, Default)]
struct OriginQueue {
    response: Option<Delivered>,
    delivered: Vec<Delivered>,
    delivered_before_response: usize,
}

impl MailboxQueue for OriginQueue {
    fn is_empty(&self) -> bool {
        self.response.is_none() && self.delivered.is_empty()
    }
}

/// Queues either API responses or deliveries.
#[derive(Debug)]
struct OriginService {
    mailbox: Arc<Mailbox<OriginQueue>>,
    is_response: bool,
}

impl OriginService {
    fn subscription(mailbox: &Arc<Mailbox<OriginQueue>>, subject: &str, is_response: bool) -> Arc<Sub> {
        let mailbox = Arc::clone(mailbox);
        Sub::service(subject.as_bytes(), Arc::new(Self { mailbox, is_response }))
    }
}

impl Service for OriginService {
    fn accepts_consumer_deliveries(&self) -> bool {
        true
    }

    fn on_message(&self, message: &Routed<'_>, dispatcher: &mut Dispatcher) -> bool {
        let delivered = Delivered {
            subject: message.subject.into(),
            reply: message.reply.unwrap_or_default().into(),
            headers_len: message.headers_len,
            body: message.body.into(),
        };
        let is_full = self.mailbox.push(delivered.bytes(), |queue| {
            if self.is_response {
                queue.response = Some(delivered);
                queue.delivered_before_response = queue.delivered.len();
            } else {
                queue.delivered.push(delivered);
            }
        });
        if is_full {
            dispatcher.set_backpressure(&self.mailbox.backpressure);
        }
        true
    }
}

/// Generates a reply subject for an API request.
fn reply_subject() -> String {
    let mut reply = "$JSC.R.".to_owned();
    random_name(8, &mut rand::random, &mut reply);
    reply
}

/// A request to the API of an origin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OriginRequest {
    pub(super) request: Request,
    /// Whether the origin is in a foreign cluster: one behind a gateway that has a separate meta group.
    pub(super) is_foreign: bool,
}

impl OriginRequest {
    pub(super) fn send_without_waiting(&self, account: &JsAccount) {
        self.send(account, &reply_subject());
    }

    /// Sends the request. Returns `false` if its subject is known to have no subscribers.
    fn send(&self, account: &JsAccount, reply: &str) -> bool {
        let request = &self.request;
        let subject = request.subject.as_bytes();
        let target_account = api_account(account, self.is_foreign);
        let mut outbox = Outbox::new(&account.jetstream.host, &target_account);
        if self.is_foreign {
            let headers = with_request_info(account, &request.headers);
            outbox.request_on_behalf(subject, reply.as_bytes(), &headers, &request.body);
            outbox.dispatcher.flush();
            return true;
        }
        let has_interest = outbox.has_interest(subject, None);
        outbox.request(subject, Some(reply.as_bytes()), &request.headers, &request.body);
        outbox.dispatcher.flush();
        has_interest
    }
}

/// The account in which to reach an origin's API. For a foreign cluster that is the system account, since service
/// imports there do not apply to messages from a gateway.
fn api_account(account: &JsAccount, is_foreign: bool) -> Arc<Account> {
    let host = &account.jetstream.host;
    let system = is_foreign.then(|| host.broker.accounts.get(host.broker.system_account()));
    system.flatten().unwrap_or_else(|| Arc::clone(&account.account))
}

/// Returns the header `block` with a `Nats-Request-Info` header that names the requesting account.
fn with_request_info(account: &JsAccount, block: &[u8]) -> Vec<u8> {
    let requester = ClientInfo {
        acc: account.account.name.to_string(),
        server: account.jetstream.host.name().to_owned(),
        kind: "JetStream".into(),
        ..ClientInfo::default()
    };
    let mut headers = Vec::with_capacity(block.len() + 128);
    Headers::new(block).copy_without(&mut headers, |name| name == headers::REQUEST_INFO.as_bytes());
    push(&mut headers, headers::REQUEST_INFO, &json::to_vec(&requester));
    finish(&mut headers);
    headers
}

/// Copies one origin into a stream.
pub(crate) struct SourceTask<'a> {
    pub(super) stream: &'a Stream,
    pub(super) account: &'a JsAccount,
    pub(super) key: &'a str,
    /// Whether the origin is in a foreign cluster.
    pub(super) is_foreign: bool,
}

/// Sequences of a delivered message.
#[derive(Debug, Clone, Copy, Default)]
struct Position {
    /// Consumer sequence.
    consumer_seq: u64,
    /// Sequence in the origin.
    seq: u64,
}

/// Acks that are owed to the origin.
#[derive(Debug, Default)]
struct PendingAcks {
    /// Messages that are not durable yet.
    unsynced: VecDeque<Position>,
    /// The last durable message.
    synced: Position,
    /// Unanswered flow control requests: the reply subject, and the consumer sequence that must be durable first.
    flow_requests: VecDeque<(Vec<u8>, u64)>,
}

impl SourceTask<'_> {
    /// Creates the consumer for `page_request`, and stores its deliveries until they stop. Returns `None` if the local
    /// stream has ended.
    pub(super) async fn run(&self, page_request: &PageRequest) -> Option<()> {
        let config = self.stream.config();
        let Some((_, stored)) = self.progress().await? else {
            return Some(());
        };
        let mut source = RemoteSource::resuming(
            page_request,
            stored,
            self.account.sourcing_stream(&config),
            &mut rand::random,
        );
        let mailbox = Arc::new(Mailbox::new(DELIVERED_BYTES_MAX));
        let deliveries = OriginService::subscription(&mailbox, source.deliver_subject(), false);
        self.account.account.subscribe(&deliveries);
        let mut early = Vec::new();
        let responded = loop {
            let responded = self.create_consumer(&source, &mailbox, &mut early).await;
            let response = responded.as_ref().and_then(|queue| queue.response.as_ref());
            if !response.is_some_and(|response| source.fall_back(response.parts().1, &mut rand::random)) {
                break responded;
            }
            // Discard responses from other servers of the origin's cluster, which may have rejected the same request.
            drain(&mailbox);
        };
        let result = self.handle_response(source, &mailbox, responded, early).await;
        self.account.account.unsubscribe(&deliveries);
        mailbox.close();
        result
    }

    /// Sends the consumer request of `source`, and waits for the response. Deliveries that arrive earlier go to
    /// `early`.
    async fn create_consumer(
        &self,
        source: &RemoteSource,
        mailbox: &Arc<Mailbox<OriginQueue>>,
        early: &mut Vec<Delivered>,
    ) -> Option<OriginQueue> {
        let (reply, target_account) = (reply_subject(), api_account(self.account, self.is_foreign));
        let responses = OriginService::subscription(mailbox, &reply, true);
        target_account.subscribe(&responses);
        let call = OriginRequest {
            request: source.request().clone(),
            is_foreign: self.is_foreign,
        };
        let wait = if call.send(self.account, &reply) {
            STALL_TIMEOUT
        } else {
            NO_RESPONDERS_DELAY
        };
        let responded = wait_for_response(mailbox, wait, early).await;
        target_account.unsubscribe(&responses);
        responded
    }

    async fn handle_response(
        &self,
        mut source: RemoteSource,
        mailbox: &Mailbox<OriginQueue>,
        responded: Option<OriginQueue>,
        mut early: Vec<Delivered>,
    ) -> Option<()> {
        let mut outbox = self.account.outbox();
        let Some(OriginQueue {
            response: Some(response),
            mut delivered,
            delivered_before_response: before,
        }) = responded
        else {
            if !self.is_foreign {
                return self.progress().await.map(drop);
            }
            let key = self.key.to_owned();
            return self
                .stream
                .ask(|reply| SourcingRequest::Missing { key, reply })
                .await;
        };
        // An existing consumer may deliver old messages until its reset takes effect, so drop what precedes the
        // response.
        let first = if source.is_preconfigured() {
            delivered.split_off(before)
        } else {
            early.append(&mut delivered);
            early
        };
        let before = source.identity().to_owned();
        let (block, body) = response.parts();
        match source.on_answer(block, body) {
            Ok(()) => self.consume(&mut outbox, mailbox, source, first).await,
            // The origin was recreated, so the earlier sequences no longer apply.
            Err(_) if before != source.identity() => {
                let page = Page {
                    identity: source.identity().to_owned(),
                    continues: source.continues(),
                    ..Page::default()
                };
                self.store_page(page).await.map(drop)
            }
            Err(error) => {
                let key = self.key.to_owned();
                self.stream
                    .ask(|reply| SourcingRequest::Failed { key, error, reply })
                    .await
            }
        }
    }

    /// Stores `page` in the stream. Returns the origin's last accepted sequence and the last durable one. The inner
    /// value is `None` if the stream no longer has this origin.
    async fn store_page(&self, page: Page) -> Option<Option<(u64, u64)>> {
        let key = self.key.to_owned();
        let progress = self.stream.ask(|reply| SourcingRequest::StorePage {
            key,
            page,
            is_slow: false,
            reply,
        });
        progress.await
    }

    async fn progress(&self) -> Option<Option<(u64, u64)>> {
        let key = self.key.to_owned();
        self.stream
            .ask(|reply| SourcingRequest::Progress { key, reply })
            .await
    }

    async fn consume(
        &self,
        outbox: &mut Outbox,
        mailbox: &Mailbox<OriginQueue>,
        mut source: RemoteSource,
        first: Vec<Delivered>,
    ) -> Option<()> {
        let mut acks = PendingAcks::default();
        let mut stored_seq = 0;
        let mut delivered = first;
        let mut idle_time = Duration::ZERO;
        let mut has_deliveries = true;
        while idle_time < STALL_TIMEOUT {
            let progress = if has_deliveries {
                // A delivery was lost, so return and request the messages again.
                let Some(page) = to_page(&mut source, &delivered, stored_seq, &mut acks) else {
                    return Some(());
                };
                self.store_page(page).await?
            } else {
                self.progress().await?
            };
            let last = acks.unsynced.back().map_or(0, |last| last.seq);
            // The origin was removed from the config or has an error. The next request shows which.
            let Some((new_stored_seq, durable_seq)) = progress.filter(|(stored_seq, _)| *stored_seq >= last)
            else {
                return Some(());
            };
            stored_seq = new_stored_seq;
            // Withholding flow control replies pauses the origin.
            if self.stream.backlog.active_backpressure().is_none() {
                acks.send_due(outbox, &source, durable_seq);
            }
            let wait = if acks.unsynced.is_empty() && acks.flow_requests.is_empty() {
                IDLE_POLL_INTERVAL
            } else {
                SYNC_POLL_INTERVAL
            };
            has_deliveries = timeout(wait, mailbox.wait_for_items()).await.is_ok();
            if !has_deliveries {
                if source.is_renamed(self.account.sourcing_stream(&self.stream.config())) {
                    return Some(());
                }
                idle_time += wait;
                continue;
            }
            idle_time = Duration::ZERO;
            delivered = drain(mailbox).delivered;
        }
        Some(())
    }
}

fn drain(mailbox: &Mailbox<OriginQueue>) -> OriginQueue {
    let mut queue = OriginQueue::default();
    mailbox.take(&mut queue);
    let all = queue.delivered.iter().chain(&queue.response);
    mailbox.release(all.map(Delivered::bytes).sum());
    queue
}

/// Waits up to `wait` for the API response. Deliveries that arrive earlier go to `early`.
async fn wait_for_response(
    mailbox: &Mailbox<OriginQueue>,
    wait: Duration,
    early: &mut Vec<Delivered>,
) -> Option<OriginQueue> {
    let deadline = Instant::now() + wait;
    loop {
        timeout_at(deadline, mailbox.wait_for_items()).await.ok()?;
        let queue = drain(mailbox);
        if queue.response.is_some() {
            return Some(queue);
        }
        early.extend(queue.delivered);
    }
}

/// Converts deliveries to a page, or returns `None` if one was lost. `stored_seq` is the last sequence that the stream
/// has accepted.
fn to_page(
    source: &mut RemoteSource,
    delivered: &[Delivered],
    stored_seq: u64,
    acks: &mut PendingAcks,
) -> Option<Page> {
    let mut page = Page {
        start: (stored_seq > 0).then_some(Start::Seq(stored_seq.saturating_add(1))),
        identity: source.identity().to_owned(),
        continues: source.continues(),
        behind: source.take_behind(),
        ..Page::default()
    };
    for delivery in delivered {
        let (block, payload) = delivery.parts();
        match source.on_delivery(&delivery.subject, &delivery.reply, block, payload) {
            SourceEvent::Message {
                message,
                consumer_seq,
                pending,
            } => {
                acks.unsynced.push_back(Position {
                    consumer_seq,
                    seq: message.seq().0,
                });
                page.pending = pending;
                page.messages.push(message);
            }
            SourceEvent::Flow(subject) => {
                let covered = acks.unsynced.back().unwrap_or(&acks.synced).consumer_seq;
                acks.flow_requests.push_back((subject, covered));
            }
            SourceEvent::Beat => {}
            SourceEvent::Lost => return None,
        }
    }
    Some(page)
}

impl PendingAcks {
    /// Replies to the flow control requests whose messages are durable, that is, at or below `durable_seq`.
    fn send_due(&mut self, outbox: &mut Outbox, source: &RemoteSource, durable_seq: u64) {
        while let Some(at) = self.unsynced.pop_front_if(|at| at.seq <= durable_seq) {
            self.synced = at;
        }
        let at = self.synced.consumer_seq;
        while let Some((subject, _)) = self.flow_requests.pop_front_if(|(_, covered)| *covered <= at) {
            let mut block = Vec::new();
            if source.acks() {
                let Position { consumer_seq, seq } = self.synced;
                let lines = format!(
                    "NATS/1.0\r\n{}: {consumer_seq}\r\n{}: {seq}\r\n\r\n",
                    headers::LAST_CONSUMER,
                    headers::LAST_STREAM
                );
                block.extend_from_slice(lines.as_bytes());
            }
            outbox.publish(&subject, None, &block, &[]);
        }
        outbox.dispatcher.flush();
    }
}
