//! Copies from an origin stream over the NATS protocol: creates a consumer through the origin's API, stores the
//! deliveries, and acknowledges them once they are durable. This works with any server that implements the API, in this
//! account or in another domain. `RemoteSource` has the protocol logic; this module does the I/O.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use natterjack_jetstream::Effects as _;
use natterjack_jetstream::source::{Arrived, Ask, Page, RemoteSource, Request, Start};
use natterjack_jsapi::advisory::ClientInfo;
use natterjack_jsapi::{headers, json};
use natterjack_proto::headers::{Headers, finish, push};
use natterjack_subject::names::random_name;
use tokio::time::{Instant, timeout, timeout_at};

use super::account::JsAccount;
use super::stream::Stream;
use super::stream_task::StreamTask;
use super::wire::Wire;
use crate::account::Account;
use crate::clock;
use crate::mailbox::{Mailbox, Pile};
use crate::router::lane::Lane;
use crate::router::message::Routed;
use crate::router::sub::{Service, Sub};

/// Time without deliveries or heartbeats after which the consumer is recreated. Also the timeout for the API response.
const STALE: Duration = Duration::from_secs(10);
/// Delay before a retry if the origin's API has no subscribers.
const UNHEARD: Duration = Duration::from_secs(1);
/// While idle: interval of the checks whether the stream still has this origin.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Interval of the checks whether stored messages are durable.
const SETTLE: Duration = Duration::from_millis(5);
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
    answer: Option<Delivered>,
    delivered: Vec<Delivered>,
    before: usize,
}

impl Pile for OriginQueue {
    fn is_empty(&self) -> bool {
        self.answer.is_none() && self.delivered.is_empty()
    }
}

/// Queues either API responses or deliveries.
#[derive(Debug)]
struct Intake {
    mailbox: Arc<Mailbox<OriginQueue>>,
    of_answers: bool,
}

impl Intake {
    fn subscription(mailbox: &Arc<Mailbox<OriginQueue>>, subject: &str, of_answers: bool) -> Arc<Sub> {
        let mailbox = Arc::clone(mailbox);
        Sub::service(subject.as_bytes(), Arc::new(Self { mailbox, of_answers }))
    }
}

impl Service for Intake {
    fn takes_deliveries(&self) -> bool {
        true
    }

    fn on_message(&self, message: &Routed<'_>, lane: &mut Lane) -> bool {
        let delivered = Delivered {
            subject: message.subject.into(),
            reply: message.reply.unwrap_or_default().into(),
            headers_len: message.headers_len,
            body: message.body.into(),
        };
        let full = self.mailbox.push(delivered.bytes(), |post| {
            if self.of_answers {
                post.answer = Some(delivered);
                post.before = post.delivered.len();
            } else {
                post.delivered.push(delivered);
            }
        });
        if full {
            lane.wait_at(&self.mailbox.gate);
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
pub(super) struct ApiCall {
    pub(super) request: Request,
    /// Whether the origin is in a foreign cluster: one behind a gateway that has a separate meta group.
    pub(super) is_abroad: bool,
}

impl ApiCall {
    pub(super) fn tell(&self, account: &JsAccount) {
        self.send(account, &reply_subject());
    }

    /// Sends the request. Returns `false` if its subject is known to have no subscribers.
    fn send(&self, account: &JsAccount, reply: &str) -> bool {
        let request = &self.request;
        let subject = request.subject.as_bytes();
        let home = api_account(account, self.is_abroad);
        let mut wire = Wire::new(&account.jetstream.host, &home);
        if self.is_abroad {
            let headers = on_behalf(account, &request.headers);
            wire.ask_on_behalf(subject, reply.as_bytes(), &headers, &request.body);
            wire.lane.flush();
            return true;
        }
        let heard = wire.has_interest(subject, None);
        wire.send(subject, Some(reply.as_bytes()), &request.headers, &request.body);
        wire.lane.flush();
        heard
    }
}

/// The account in which to reach an origin's API. For a foreign cluster that is the system account, since service
/// imports there do not apply to messages from a gateway.
fn api_account(account: &JsAccount, is_abroad: bool) -> Arc<Account> {
    let host = &account.jetstream.host;
    let system = is_abroad.then(|| host.accounts().get(host.system_account()));
    system.flatten().unwrap_or_else(|| Arc::clone(&account.account))
}

/// Returns the header `block` with a `Nats-Request-Info` header that names the requesting account.
fn on_behalf(account: &JsAccount, block: &[u8]) -> Vec<u8> {
    let asker = ClientInfo {
        acc: account.account.name.to_string(),
        server: account.jetstream.host.name().to_owned(),
        kind: "JetStream".into(),
        ..ClientInfo::default()
    };
    let mut headers = Vec::with_capacity(block.len() + 128);
    Headers::new(block).copy_without(&mut headers, |name| name == headers::REQUEST_INFO.as_bytes());
    push(&mut headers, headers::REQUEST_INFO, &json::to_vec(&asker));
    finish(&mut headers);
    headers
}

/// Copies one origin into a stream.
pub(super) struct SourceTask<'a> {
    pub(super) stream: &'a Stream,
    pub(super) account: &'a JsAccount,
    pub(super) key: &'a str,
    /// Whether the origin is in a foreign cluster.
    pub(super) is_abroad: bool,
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
struct OwedAcks {
    /// Messages that are not durable yet.
    unsynced: VecDeque<Position>,
    /// The last durable message.
    synced: Position,
    /// Unanswered flow control requests: the reply subject, and the consumer sequence that must be durable first.
    asked: VecDeque<(Vec<u8>, u64)>,
}

impl SourceTask<'_> {
    /// Creates the consumer for `page_request`, and stores its deliveries until they stop. Returns `None` if the local
    /// stream has ended.
    pub(super) async fn run(&self, ask: &Ask) -> Option<()> {
        let config = self.stream.config();
        let Some((_, stored)) = self.look().await? else {
            return Some(());
        };
        let mut source = RemoteSource::resuming(ask, stored, self.account.copier(&config), &mut rand::random);
        let mailbox = Arc::new(Mailbox::new(DELIVERED_BYTES_MAX));
        let deliveries = Intake::subscription(&mailbox, source.deliver_subject(), false);
        self.account.account.subscribe(&deliveries);
        let mut early = Vec::new();
        let answered = loop {
            let answered = self.request(&source, &mailbox, &mut early).await;
            let answer = answered.as_ref().and_then(|queue| queue.answer.as_ref());
            if !answer.is_some_and(|answer| source.fall_back(answer.parts().1, &mut rand::random)) {
                break answered;
            }
            // Discard responses from other servers of the origin's cluster, which may have rejected the same request.
            collect(&mailbox);
        };
        let done = self.cross(source, &mailbox, answered, early).await;
        self.account.account.unsubscribe(&deliveries);
        mailbox.close();
        done
    }

    /// Sends the consumer request of `source`, and waits for the response. Deliveries that arrive earlier go to
    /// `early`.
    async fn request(
        &self,
        source: &RemoteSource,
        mailbox: &Arc<Mailbox<OriginQueue>>,
        early: &mut Vec<Delivered>,
    ) -> Option<OriginQueue> {
        let (reply, home) = (reply_subject(), api_account(self.account, self.is_abroad));
        let answers = Intake::subscription(mailbox, &reply, true);
        home.subscribe(&answers);
        let call = ApiCall {
            request: source.request().clone(),
            is_abroad: self.is_abroad,
        };
        let wait = if call.send(self.account, &reply) {
            STALE
        } else {
            UNHEARD
        };
        let answered = answered(mailbox, wait, early).await;
        home.unsubscribe(&answers);
        answered
    }

    async fn cross(
        &self,
        mut source: RemoteSource,
        mailbox: &Mailbox<OriginQueue>,
        answered: Option<OriginQueue>,
        mut early: Vec<Delivered>,
    ) -> Option<()> {
        let mut wire = self.account.wire();
        let Some(OriginQueue {
            answer: Some(answer),
            mut delivered,
            before,
        }) = answered
        else {
            let key = self.is_abroad.then(|| self.key.to_owned());
            let unheard = move |task: &mut StreamTask| {
                if let Some(key) = key {
                    task.group.upstream_missing(&key, clock::now());
                }
            };
            return self.stream.ask(unheard).await;
        };
        // An existing consumer may deliver old messages until its reset takes effect, so drop what precedes the
        // response.
        let first = if source.is_given() {
            delivered.split_off(before)
        } else {
            early.append(&mut delivered);
            early
        };
        let before = source.identity().to_owned();
        let (block, body) = answer.parts();
        match source.on_answer(block, body) {
            Ok(()) => self.take(&mut wire, mailbox, source, first).await,
            // The origin was recreated, so the earlier sequences no longer apply.
            Err(_) if before != source.identity() => {
                let page = Page {
                    identity: source.identity().to_owned(),
                    ..Page::default()
                };
                self.hand_over(page).await.map(drop)
            }
            Err(error) => {
                let key = self.key.to_owned();
                self.stream
                    .ask(move |task| task.group.upstream_failed(&key, error, clock::now()))
                    .await
            }
        }
    }

    /// Stores `page` in the stream. Returns the origin's last accepted sequence and the last durable one. The inner
    /// value is `None` if the stream no longer has this origin.
    async fn hand_over(&self, page: Page) -> Option<Option<(u64, u64)>> {
        let key = self.key.to_owned();
        let followed = self.stream.ask(move |task| {
            task.take_page(&key, &page);
            task.group.followed(&key)
        });
        followed.await
    }

    async fn look(&self) -> Option<Option<(u64, u64)>> {
        let key = self.key.to_owned();
        self.stream.ask(move |task| task.group.followed(&key)).await
    }

    async fn take(
        &self,
        wire: &mut Wire,
        mailbox: &Mailbox<OriginQueue>,
        mut source: RemoteSource,
        first: Vec<Delivered>,
    ) -> Option<()> {
        let mut owed = OwedAcks::default();
        let mut taken = 0;
        let mut delivered = first;
        let mut silent = Duration::ZERO;
        let mut is_news = true;
        while silent < STALE {
            let followed = if is_news {
                // A delivery was lost, so return and request the messages again.
                let Some(page) = read(&mut source, &delivered, taken, &mut owed) else {
                    return Some(());
                };
                self.hand_over(page).await?
            } else {
                self.look().await?
            };
            let last = owed.unsynced.back().map_or(0, |last| last.seq);
            // The origin was removed from the config or has an error. The next request shows which.
            let Some((now_taken, safe)) = followed.filter(|(taken, _)| *taken >= last) else {
                return Some(());
            };
            taken = now_taken;
            // Withholding flow control replies pauses the origin.
            if self.stream.backlog.full_gate().is_none() {
                owed.tell(wire, &source, safe);
            }
            let wait = if owed.unsynced.is_empty() && owed.asked.is_empty() {
                LOOK_EVERY
            } else {
                SETTLE
            };
            is_news = timeout(wait, mailbox.arrived()).await.is_ok();
            if !is_news {
                if source.is_renamed(self.account.copier(&self.stream.config())) {
                    return Some(());
                }
                silent += wait;
                continue;
            }
            silent = Duration::ZERO;
            delivered = collect(mailbox).delivered;
        }
        Some(())
    }
}

fn collect(mailbox: &Mailbox<OriginQueue>) -> OriginQueue {
    let mut post = OriginQueue::default();
    mailbox.take(&mut post);
    let all = post.delivered.iter().chain(&post.answer);
    mailbox.settle(all.map(Delivered::bytes).sum());
    post
}

/// Waits up to `wait` for the API response. Deliveries that arrive earlier go to `early`.
async fn answered(
    mailbox: &Mailbox<OriginQueue>,
    wait: Duration,
    early: &mut Vec<Delivered>,
) -> Option<OriginQueue> {
    let until = Instant::now() + wait;
    loop {
        timeout_at(until, mailbox.arrived()).await.ok()?;
        let post = collect(mailbox);
        if post.answer.is_some() {
            return Some(post);
        }
        early.extend(post.delivered);
    }
}

/// Converts deliveries to a page, or returns `None` if one was lost. `stored_seq` is the last sequence that the stream
/// has accepted.
fn read(source: &mut RemoteSource, delivered: &[Delivered], taken: u64, owed: &mut OwedAcks) -> Option<Page> {
    let mut page = Page {
        start: (taken > 0).then_some(Start::Seq(taken + 1)),
        identity: source.identity().to_owned(),
        behind: source.take_behind(),
        ..Page::default()
    };
    for one in delivered {
        let (block, payload) = one.parts();
        match source.on_delivery(&one.subject, &one.reply, block, payload) {
            Arrived::Message {
                message,
                consumer_seq,
                pending,
            } => {
                owed.unsynced.push_back(Position {
                    consumer_seq,
                    seq: message.seq().0,
                });
                page.pending = pending;
                page.messages.push(message);
            }
            Arrived::Flow(subject) => {
                let covered = owed.unsynced.back().unwrap_or(&owed.synced).consumer_seq;
                owed.asked.push_back((subject, covered));
            }
            Arrived::Beat => {}
            Arrived::Lost => return None,
        }
    }
    Some(page)
}

impl OwedAcks {
    /// Replies to the flow control requests whose messages are durable, that is, at or below `durable_seq`.
    fn tell(&mut self, wire: &mut Wire, source: &RemoteSource, safe: u64) {
        while let Some(at) = self.unsynced.pop_front_if(|at| at.seq <= safe) {
            self.synced = at;
        }
        let at = self.synced.consumer_seq;
        while let Some((subject, _)) = self.asked.pop_front_if(|(_, covered)| *covered <= at) {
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
            wire.send(&subject, None, &block, &[]);
        }
        wire.lane.flush();
    }
}
