//! A stream's internal subscriptions: its subjects, acks, pulls, flow control and direct gets. Each one queues the
//! message in the stream's inbox and returns immediately.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use natterjack_jetstream::has_api_level;
use natterjack_jsapi::subjects::API_PREFIX;
use natterjack_subject::sublist::MatchSet;

use super::inbox::{BufferedMessage, Inbox, Item, weight};
use super::leaderless::{marked_stream, pull_subject};
use super::stream::Stream;
use super::stream_task::StreamTask;
use super::traced;
use crate::account::Account;
use crate::router::lane::Lane;
use crate::router::message::Routed;
use crate::router::sub::{Service, Sub, SubRef, Target};

/// Queue group of direct gets.
const DIRECT_QUEUE: &[u8] = b"_sys_";

fn put(stream: &Stream, message: &Routed<'_>, lane: &mut Lane, item: fn(BufferedMessage) -> Item) {
    if stream.sheds_request(message) {
        return;
    }
    let full = stream.inbox.push(weight(message), |inbox: &mut Inbox| {
        let kept = inbox.keep(message);
        inbox.items.push(item(kept));
    });
    if full {
        lane.wait_at(&stream.inbox.gate);
    }
}

/// Queues a published message, and throttles its publisher if necessary.
pub(super) fn publish(stream: &Stream, message: &Routed<'_>, lane: &mut Lane) {
    if !stream.sheds_message(message) {
        stream.inbox.push(weight(message), |inbox: &mut Inbox| {
            inbox.take_in(message, stream.room);
        });
    }
    stream.hold_publisher(lane);
}

/// Subscription to the stream's subjects.
#[derive(Debug)]
struct Ingest(Arc<Stream>);

impl Service for Ingest {
    fn takes_deliveries(&self) -> bool {
        true
    }

    fn on_message(&self, message: &Routed<'_>, lane: &mut Lane) -> bool {
        publish(&self.0, message, lane);
        true
    }

    fn on_traced(&self, message: &Routed<'_>, lane: &mut Lane) -> Option<bool> {
        Some(traced::take(&self.0, message, lane))
    }
}

/// Subscription to pulls, acks or flow control replies. One token of the subject names the consumer.
#[derive(Debug)]
struct ForConsumer {
    stream: Arc<Stream>,
    token: usize,
    /// Whether it receives acks, which consumers with `AckPolicy::None` ignore.
    acks: bool,
    item: fn(BufferedMessage) -> Item,
}

/// Whether `sub` is a routed server's wildcard interest in all consumers of a stream.
fn is_follower(sub: &SubRef) -> bool {
    matches!(sub.0.target, Target::Route(_))
        && (sub.0.subject.ends_with(b".*") || sub.0.subject.ends_with(b".*.>"))
}

/// Whether only this stream's peers subscribe to an ack or flow control reply. Such messages also cross leaf nodes,
/// gateways and imports, behind which a stream of the same name may have the consumer.
fn is_only_stream(found: &MatchSet<SubRef>) -> bool {
    let own = || found.plain.iter().filter(|sub| sub.0.is_own());
    let is_of_stream = |sub: &SubRef| match &sub.0.target {
        Target::Service(_) => true,
        Target::Route(remote) => remote.origin.is_none() && own().any(|own| own.0.subject == sub.0.subject),
        _ => false,
    };
    found.queues.is_empty() && found.plain.iter().all(is_of_stream)
}

/// Whether the stream's leader must send "no responders" for a `request` that matches no consumer. The client's server
/// does not send the 503 itself if it sees another server's wildcard interest.
fn needs_refusal(request: &Routed<'_>, lane: &mut Lane) -> bool {
    let found = lane.matches(request.subject);
    let is_for_others = if request.subject.starts_with(API_PREFIX.as_bytes()) {
        // A nats-server cluster may have a stream of the same name, and subscribes to each consumer's literal subject.
        found.plain.iter().any(|sub| *sub.0.subject == *request.subject)
    } else {
        !is_only_stream(&found)
    };
    let is_passed_on = || !request.is_from_server() && found.plain.iter().any(is_follower);
    !is_for_others && (request.is_from_peer() || is_passed_on())
}

impl Service for ForConsumer {
    fn on_message(&self, message: &Routed<'_>, lane: &mut Lane) -> bool {
        let Some(name) = natterjack_subject::tokens(message.subject).nth(self.token) else {
            return false;
        };
        let found = self.stream.consumers.read().get(name).copied();
        let found = found.filter(|named| named.acks || !self.acks);
        if found.is_none()
            && self.stream.serves()
            && let Some(reply) = message.reply
            && !self.stream.sheds_request(message)
            && needs_refusal(message, lane)
        {
            let (subject, reply) = (message.subject.to_vec(), reply.to_vec());
            let (name, is_ack) = (String::from_utf8_lossy(name).into_owned(), self.acks);
            let claim = self.stream.claim(message, lane);
            self.stream.call(move |task| {
                task.refuse_without_consumer(&subject, &reply, &name, is_ack);
                drop(claim);
            });
        }
        let is_moving = || self.stream.has_moving_consumers.load(Ordering::Acquire);
        if !found.is_some_and(|named| named.is_here || is_moving()) {
            return false;
        }
        let unlogged = &self.stream.backlog.unlogged;
        if self.acks && unlogged.is_full() {
            lane.wait_at(unlogged);
        }
        put(&self.stream, message, lane, self.item);
        true
    }
}

/// Subscription to direct gets for the stream itself, or for the origin that it mirrors.
#[derive(Debug)]
struct Direct {
    stream: Arc<Stream>,
    /// Length of the subject up to and including the dot after the stream's name.
    prefix: usize,
    /// Whether it serves gets for the origin, which a mirror does only while it is caught up.
    for_origin: bool,
}

impl Service for Direct {
    fn on_message(&self, message: &Routed<'_>, lane: &mut Lane) -> bool {
        let Some(reply) = message.reply.filter(|_| !self.stream.sheds_request(message)) else {
            return true;
        };
        // Only a local request can be declined: another server cannot retry with the next queue member.
        if self.for_origin && !message.is_from_server() && !self.stream.is_caught_up.load(Ordering::Relaxed) {
            return false;
        }
        let subject = message.subject.get(self.prefix..).unwrap_or_default();
        let (reply, subject, body) = (reply.to_vec(), subject.to_vec(), message.payload().to_vec());
        let is_known = has_api_level(message.headers());
        let claim = self.stream.claim(message, lane);
        let read = move |task: &mut StreamTask| {
            if is_known {
                task.get_direct(&reply, &subject, &body);
            } else {
                task.refuse_level(&reply);
            }
            drop(claim);
        };
        self.stream.call(move |task| task.read_current(read));
        true
    }
}

/// Updates the stream's subscriptions to match its config and this server's role. Only the leader subscribes to the
/// stream's subjects.
pub(super) fn listen(stream: &Arc<Stream>, account: &Account) {
    // Lock first, so that the last of several concurrent calls sees the latest config.
    let mut subs = stream.subs.lock();
    let is_draining = stream.is_draining.load(Ordering::Acquire);
    let leads = stream.serves() && !is_draining;
    let withdrawn: Vec<_> = subs
        .extract_if(.., |sub| sub.withdrawn.load(Ordering::Relaxed))
        .collect();
    if !withdrawn.is_empty() {
        account.unsubscribe_all(&withdrawn);
    }
    let mut wanted = if leads {
        of_leader(stream)
    } else if (is_draining && stream.serves()) || stream.consumers.read().is_empty() {
        Vec::new()
    } else {
        of_follower(stream)
    };
    let config = stream.config();
    if config.allow_direct && (stream.serves() || !stream.lags.load(Ordering::Relaxed)) {
        wanted.extend(direct(stream, &stream.name, false));
    }
    // Other servers pick any queue subscriber, so subscribe only while the mirror is caught up.
    let answers_for_origin = config.mirror_direct && stream.is_caught_up.load(Ordering::Relaxed);
    if let Some(mirror) = config.mirror.as_ref().filter(|_| answers_for_origin) {
        wanted.extend(direct(stream, &mirror.name, true));
    }
    replace(&mut subs, wanted, account);
}

/// Withdraws the route interest in publishes, pulls and acks until the next [`update`]. Direct gets are not affected.
pub(super) fn withdraw(stream: &Stream, account: &Account) {
    for sub in stream.subs.lock().iter().filter(|sub| sub.queue.is_none()) {
        account.withdraw(sub);
    }
}

/// Subscriptions of the stream's leader.
fn of_leader(stream: &Arc<Stream>) -> Vec<Arc<Sub>> {
    let mut wanted = of_consumers(stream);
    for subject in &stream.config().subjects {
        wanted.push(Sub::service(
            subject.as_bytes(),
            Arc::new(Ingest(Arc::clone(stream))),
        ));
    }
    // The leader marker must come last.
    wanted.push(pulls(stream, b"*"));
    wanted
}

/// Subscriptions of a follower that serves consumers. It subscribes to pulls by name, since the wildcard is the leader
/// marker.
fn of_follower(stream: &Arc<Stream>) -> Vec<Arc<Sub>> {
    let mut wanted = of_consumers(stream);
    wanted.extend(stream.consumers.read().keys().map(|name| pulls(stream, name)));
    wanted
}

/// Subscription to the pull requests for `consumer`.
fn pulls(stream: &Arc<Stream>, consumer: &[u8]) -> Arc<Sub> {
    let service = ForConsumer {
        stream: Arc::clone(stream),
        token: 6,
        acks: false,
        item: Item::Pull,
    };
    Sub::service(&pull_subject(&stream.name, consumer), Arc::new(service))
}

/// Subscriptions to acks and flow control replies, which every server that serves consumers needs.
fn of_consumers(stream: &Arc<Stream>) -> Vec<Arc<Sub>> {
    let (name, long_form) = (&stream.name, &stream.long_form);
    let of_consumer = |subject: String, token: usize, acks: bool, item: fn(BufferedMessage) -> Item| {
        let service = ForConsumer {
            stream: Arc::clone(stream),
            token,
            acks,
            item,
        };
        Sub::service(subject.as_bytes(), Arc::new(service))
    };
    let ack = |subject: String, token: usize| of_consumer(subject, token, true, Item::Ack);
    let flow = |subject: String, token: usize| of_consumer(subject, token, false, Item::Flow);
    vec![
        ack(format!("$JS.ACK.{name}.*.*.*.*.*.*"), 3),
        ack(format!("$JS.ACK.{long_form}.{name}.*.*.*.*.*.*"), 5),
        ack(format!("$JS.ACK.{long_form}.{name}.*.*.*.*.*.*.>"), 5),
        flow(format!("$JS.FC.{name}.*.*"), 3),
        flow(format!("$JS.FC.{long_form}.{name}.*.*"), 5),
    ]
}

/// Queue subscriptions to direct gets for `name`, shared with other replicas and mirrors.
fn direct(stream: &Arc<Stream>, name: &str, for_origin: bool) -> [Arc<Sub>; 2] {
    let subject = format!("$JS.API.DIRECT.GET.{name}");
    let prefix = subject.len() + 1;
    ["", ".>"].map(|suffix| {
        let service = Direct {
            stream: Arc::clone(stream),
            prefix,
            for_origin,
        };
        let subject = format!("{subject}{suffix}");
        Sub::queue_service(subject.as_bytes(), DIRECT_QUEUE, Arc::new(service))
    })
}

/// Replaces `subs` with `desired`. Subscriptions in both sets stay, so that no message is missed or received twice.
fn replace(subs: &mut Vec<Arc<Sub>>, wanted: Vec<Arc<Sub>>, account: &Account) {
    let subjects: HashSet<&[u8]> = wanted.iter().map(|sub| &*sub.subject).collect();
    let (stay, go): (Vec<_>, Vec<_>) = std::mem::take(subs)
        .into_iter()
        .partition(|sub| subjects.contains(&*sub.subject));
    let known: HashSet<&[u8]> = stay.iter().map(|sub| &*sub.subject).collect();
    for sub in &wanted {
        if !known.contains(&*sub.subject) {
            account.subscribe(sub);
            subs.push(Arc::clone(sub));
        }
    }
    subs.extend(stay.iter().cloned());
    // The leader marker must be removed first.
    subs.sort_by_key(|sub| marked_stream(sub).is_none());
    account.unsubscribe_all(&go);
}

/// Removes all subscriptions of the stream.
pub(super) fn silence(stream: &Stream, account: &Account) {
    let subs = std::mem::take(&mut *stream.subs.lock());
    account.unsubscribe_all(&subs);
}
