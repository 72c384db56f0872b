//! `$SYS.DEBUG.SUBSCRIBERS`: counts the subscribers of a subject on all servers, using `$SYS.REQ.ACCOUNT.NSUBS`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use natterjack_subject::names::nuid;
use natterjack_subject::{is_literal, is_subset, is_valid_subject};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::time::sleep;

use super::active_servers;
use super::request::Request;
use crate::account::Account;
use crate::account::stats::has_connections;
use crate::router::dispatcher::Dispatcher;
use crate::router::message::Routed;
use crate::router::sub::{Service, Sub, SubRef, Target};

const NSUBS_SUBJECT: &[u8] = b"$SYS.REQ.ACCOUNT.NSUBS";
/// How long responses are collected. Servers where the account has no connections do not respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Limits concurrent collections; further requests get no response.
static COLLECTING: Semaphore = Semaphore::const_new(256);

/// Subscribes to both requests in the system account.
pub(super) fn subscribe(system: &Account) {
    system.subscribe(&Sub::service(NSUBS_SUBJECT, Arc::new(LocalCountHandler)));
    system.subscribe(&Sub::service(
        b"$SYS.DEBUG.SUBSCRIBERS",
        Arc::new(TotalCountHandler),
    ));
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct CountRequest {
    acc: String,
    subject: String,
    /// The queue group in base64.
    queue: Option<String>,
}

impl CountRequest {
    /// Counts client and leaf node subscriptions that match the subject, or are a subset of it if it has wildcards.
    fn count(&self, account: &Account) -> u64 {
        let subject = self.subject.as_bytes();
        if !is_valid_subject(subject) {
            return 0;
        }
        let queue = self
            .queue
            .as_ref()
            .map(|queue| STANDARD.decode(queue).unwrap_or_default());
        let mut count = 0;
        let mut add = |SubRef(sub): &SubRef| {
            let is_leaf_node = matches!(&sub.target, Target::Leaf(remote) if !remote.leaf.is_spoke);
            let is_in_group = queue.is_none() || queue.as_deref() == sub.queue.as_deref();
            count += u64::from((sub.conn().is_some() || is_leaf_node) && is_in_group);
        };
        let sublist = account.sublist.read();
        if is_literal(subject) {
            let found = sublist.matches(subject);
            let members = found.queues.iter().flat_map(|queue| &queue.members);
            found.plain.iter().chain(members).for_each(add);
        } else {
            sublist.all(&mut |sub| {
                if is_subset(&sub.0.subject, subject) {
                    add(sub);
                }
            });
        }
        count
    }
}

fn respond(dispatcher: &mut Dispatcher, reply: &[u8], count: u64) {
    dispatcher.route_response(&Routed {
        subject: reply,
        reply: Some(b""),
        body: count.to_string().as_bytes(),
        ..Routed::default()
    });
}

#[derive(Debug)]
struct LocalCountHandler;

impl Service for LocalCountHandler {
    fn on_message(&self, message: &Routed<'_>, dispatcher: &mut Dispatcher) -> bool {
        if let Some(reply) = message.reply
            && let Ok(request) = serde_json::from_slice::<CountRequest>(message.payload())
            && let Some(account) = dispatcher
                .broker
                .accounts
                .get(&request.acc)
                .filter(|account| has_connections(account))
        {
            respond(dispatcher, reply, request.count(&account));
        }
        true
    }
}

/// Sums the counts that the servers report.
#[derive(Debug, Default)]
struct Sum(AtomicU64);

impl Service for Sum {
    fn on_message(&self, message: &Routed<'_>, _: &mut Dispatcher) -> bool {
        let count = serde_json::from_slice::<u32>(message.payload()).unwrap_or(0);
        self.0.fetch_add(count.into(), Ordering::Relaxed);
        true
    }
}

#[derive(Debug)]
struct TotalCountHandler;

impl Service for TotalCountHandler {
    fn on_message(&self, message: &Routed<'_>, dispatcher: &mut Dispatcher) -> bool {
        // Like nats-server, respond only to clients, and only to requests without headers.
        let (Some(reply), Some(conn), 0) = (message.reply, message.from, message.headers_len) else {
            return true;
        };
        let account = Arc::clone(&conn.state.lock().account);
        let mut words = message.payload().trim_ascii().split(|b| *b == b' ');
        let request = CountRequest {
            acc: account.name.to_string(),
            subject: String::from_utf8_lossy(words.next().unwrap_or_default()).into_owned(),
            queue: words.next().map(|queue| STANDARD.encode(queue)),
        };
        if active_servers::count(&dispatcher.broker) == 1 {
            respond(dispatcher, reply, request.count(&account));
        } else {
            collect(dispatcher, reply.to_vec(), &request);
        }
        true
    }
}

/// Queries all servers, including this one, and responds with the sum.
fn collect(dispatcher: &Dispatcher, reply: Vec<u8>, request: &CountRequest) {
    let Ok(permit) = COLLECTING.try_acquire() else {
        return;
    };
    let (broker, system) = (Arc::clone(&dispatcher.broker), Arc::clone(&dispatcher.account));
    let body = serde_json::to_vec(request).unwrap_or_default();
    tokio::spawn(async move {
        let (inbox, sum) = (
            format!("_INBOX.{}", nuid(&mut rand::random)),
            Arc::new(Sum::default()),
        );
        let handler = Arc::clone(&sum);
        let request = Request::send(&broker, &system, NSUBS_SUBJECT, &body, &inbox, handler);
        sleep(RESPONSE_TIMEOUT).await;
        drop(request);
        let mut dispatcher = Dispatcher::new(&broker, &system);
        respond(&mut dispatcher, &reply, sum.0.load(Ordering::Relaxed));
        dispatcher.flush();
        drop(permit);
    });
}
