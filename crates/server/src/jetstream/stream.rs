//! A stream as other tasks see it: its inbox, and its last published state.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use natterjack_jetstream::SeenConsumer;
use natterjack_jetstream::consumer::{Consumers, Reason};
use natterjack_jetstream::meta::Assignment;
use natterjack_jsapi::GoTime;
use natterjack_jsapi::consumer::ConsumerInfo;
use natterjack_jsapi::stream::{SourceInfo, StreamConfig, StreamState};
use natterjack_raft::Member;
use natterjack_raft::member::Lack;
use natterjack_store::{GroupId, LogIndex};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, oneshot};

use super::backlog::Backlog;
use super::inbox::{Call, Inbox, Item, Room};
use super::meta::ChangedConsumers;
use super::stream_task::{ShownGroup, StreamTask};
use crate::account::Watcher;
use crate::clock;
use crate::mailbox::{Gate, Mailbox};
use crate::router::sub::Sub;

/// Size of the inbox above which publishers wait, bytes.
const INBOX_BYTES: usize = 4 * 1024 * 1024;

/// A consumer as other tasks see it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Named {
    /// Whether it expects acks.
    pub(super) acks: bool,
    /// Whether this server serves it.
    pub(super) is_here: bool,
}

/// A stream.
#[derive(Debug)]
pub(crate) struct Stream {
    /// Name.
    pub(crate) name: String,
    /// Its group in the store.
    pub(crate) group: GroupId,
    /// When it was created.
    pub(crate) created: GoTime,
    /// `<domain>.<account hash>` in ack and flow control subjects of the long form.
    pub(super) long_form: String,
    /// Configuration as stored.
    pub(crate) config: RwLock<Arc<StreamConfig>>,
    /// Its consumers by name.
    pub(crate) consumers: RwLock<HashMap<Box<[u8]>, Named>>,
    /// Whether the cluster has yet to learn the present names of its consumers.
    pub(super) has_new_names: AtomicBool,
    pub(super) changed_consumers: Mutex<ChangedConsumers>,
    /// Whether other servers serve some of its consumers.
    pub(super) has_away: AtomicBool,
    /// Raft groups that its consumers have of their own.
    pub(crate) groups: Mutex<Vec<ShownGroup>>,
    pub(super) inbox: Mailbox<Inbox>,
    pub(super) backlog: Backlog,
    /// Wakes its task when background work of its store has ended.
    pub(super) job_ended: Notify,
    pub(super) room: Room,
    pub(super) subs: Mutex<Vec<Arc<Sub>>>,
    /// State after the task's last round.
    pub(crate) state: Mutex<StreamState>,
    /// Whether `state` includes all damaged messages.
    pub(super) is_verified: AtomicBool,
    /// Whether messages may be missing unnoticed, since no other server has the stream.
    pub(super) has_gap: AtomicBool,
    /// Whether `state` lacks acknowledged messages.
    pub(super) has_told: AtomicBool,
    /// Number of messages received so far.
    pub(crate) published: AtomicU64,
    /// Notified when there are new messages.
    pub(super) waiting_mirrors: Notify,
    /// Keys of the origins it copies.
    pub(super) following: Mutex<HashSet<String>>,
    /// For a mirror: whether it has caught up.
    pub(super) is_caught_up: AtomicBool,
    /// Whether this replica is too far behind its leader to answer direct gets.
    pub(super) lags: AtomicBool,
    /// Whether other servers may have replicas.
    pub(super) is_replica: bool,
    /// This server's member of the raft group, if there is one.
    pub(super) member: Mutex<Option<Arc<Member>>>,
    /// State that it is copying from another server.
    pub(super) lacks: Mutex<Option<Lack>>,
    /// Term in which this server leads; 0 if it does not, or if the stream is not replicated.
    pub(super) leads: AtomicU64,
    /// Locked during a handover of the leadership.
    pub(super) handover: tokio::sync::Mutex<()>,
    /// Whether this leader takes no more messages, because it is about to hand over.
    pub(super) is_draining: AtomicBool,
    /// Whether its task wants the pulls and acks for consumers of other servers, because some are moving.
    pub(super) has_moving_consumers: AtomicBool,
    /// Number of consumers whose waiting pulls are being offered to a successor.
    pub(super) pull_offers: AtomicUsize,
}

impl Stream {
    pub(super) fn new(
        config: StreamConfig,
        assignment: &Assignment,
        is_replica: bool,
        long_form: String,
        room: Room,
    ) -> Self {
        Self {
            name: config.name.clone(),
            group: assignment.group,
            created: assignment.created,
            long_form,
            config: RwLock::new(Arc::new(config)),
            consumers: RwLock::default(),
            changed_consumers: Mutex::default(),
            has_new_names: AtomicBool::new(false),
            has_away: AtomicBool::new(false),
            groups: Mutex::default(),
            inbox: Mailbox::behind(Gate::shedding(INBOX_BYTES)),
            backlog: Backlog::default(),
            job_ended: Notify::new(),
            room,
            subs: Mutex::default(),
            state: Mutex::default(),
            is_verified: AtomicBool::new(false),
            has_gap: AtomicBool::new(false),
            has_told: AtomicBool::new(false),
            published: AtomicU64::new(0),
            waiting_mirrors: Notify::new(),
            following: Mutex::default(),
            is_caught_up: AtomicBool::new(false),
            lags: AtomicBool::new(false),
            is_replica,
            member: Mutex::default(),
            lacks: Mutex::default(),
            leads: AtomicU64::new(0),
            handover: tokio::sync::Mutex::default(),
            is_draining: AtomicBool::new(false),
            has_moving_consumers: AtomicBool::new(false),
            pull_offers: AtomicUsize::new(0),
        }
    }

    /// Its configuration.
    pub(crate) fn config(&self) -> Arc<StreamConfig> {
        Arc::clone(&self.config.read())
    }

    /// Runs `call` in the stream's task, in order with all other events.
    pub(super) fn call(&self, call: impl FnOnce(&mut StreamTask) + Send + 'static) {
        let call: Call = Box::new(call);
        self.inbox.push(0, |inbox| inbox.items.push(Item::Call(call)));
    }

    /// The same for a closure that only reads, and therefore waits for messages in flight.
    pub(super) fn read(&self, read: impl FnOnce(&mut StreamTask) + Send + 'static) {
        self.call(move |task| task.read(read));
    }

    /// Runs a closure in the stream's task and waits for its result; `None` when the stream has ended.
    pub(super) async fn ask<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut StreamTask) -> T + Send + 'static,
    ) -> Option<T> {
        self.begin(call).await.ok()
    }

    /// The same without waiting; the receiver gets the result.
    pub(super) fn begin<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut StreamTask) -> T + Send + 'static,
    ) -> oneshot::Receiver<T> {
        let (sender, receiver) = oneshot::channel();
        self.call(move |task| {
            let _gone = sender.send(call(task));
        });
        receiver
    }

    /// Runs a read-only closure in the stream's task and waits for its result.
    pub(super) async fn ask_read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&mut StreamTask) -> T + Send + 'static,
    ) -> Option<T> {
        let (sender, receiver) = oneshot::channel();
        self.read(move |task| {
            let _gone = sender.send(read(task));
        });
        receiver.await.ok()
    }

    /// The same once a follower has applied `entry`, or has waited for it as long as for a direct get.
    pub(super) async fn ask_after<T: Send + 'static>(
        &self,
        entry: LogIndex,
        read: impl FnOnce(&mut StreamTask) -> T + Send + 'static,
    ) -> Option<T> {
        let (sender, receiver) = oneshot::channel();
        self.call(move |task| {
            task.read_after(Some(entry), move |task| {
                let _gone = sender.send(read(task));
            });
        });
        receiver.await.ok()
    }

    /// Waits until `state` includes all acknowledged messages.
    pub(crate) async fn shown(&self) {
        if self.has_told.load(Ordering::Acquire) {
            self.ask(|task| task.show()).await;
        }
    }

    /// Whether other servers serve consumers of a stream that this server leads.
    pub(super) fn has_away(&self) -> bool {
        self.has_away.load(Ordering::Relaxed)
    }

    /// Number of queued events.
    pub(crate) fn waiting(&self) -> usize {
        self.inbox.look(|inbox| inbox.items.len())
    }

    /// All its consumers, as this server knows them.
    pub(crate) async fn seen_consumers(&self) -> Vec<SeenConsumer> {
        let seen = self.ask(|task| task.group.seen_consumers(clock::now()));
        seen.await.unwrap_or_default()
    }

    /// The same, each with the time since which this server serves it, if it does.
    pub(crate) async fn seen_consumers_since(&self) -> Vec<(SeenConsumer, Option<GoTime>)> {
        let seen = self.ask(|task| {
            let seen = task.group.seen_consumers(clock::now());
            let consumers = task.group.consumers();
            let with_since = |one: SeenConsumer| {
                let id = consumers.lookup(&one.info.name);
                let here = id.filter(|id| consumers.served_by(*id).is_none());
                (one, here.map(|id| consumers.served_since(id)))
            };
            seen.into_iter().map(with_since).collect()
        });
        seen.await.unwrap_or_default()
    }

    /// Infos on all consumers that this server serves.
    pub(crate) async fn consumer_infos(&self) -> Vec<ConsumerInfo> {
        let infos = self.ask(|task| {
            let ids = served_here(task.group.consumers());
            let now = clock::now();
            ids.iter()
                .filter_map(|id| task.group.consumer_info(*id, now))
                .collect()
        });
        infos.await.unwrap_or_default()
    }
}

/// Consumers that this server serves. The stream's leader knows neither the clients nor the pending count of others.
fn served_here(consumers: &Consumers) -> Vec<u32> {
    consumers
        .ids()
        .filter(|id| consumers.served_by(*id).is_none())
        .collect()
}

/// A consumer with an undelivered message.
#[derive(Debug)]
pub(crate) struct Waiting {
    /// Info on the consumer.
    pub(crate) info: ConsumerInfo,
    /// When its next message was stored, nanoseconds since 1970.
    pub(crate) next_ns: i64,
    /// Reasons why it does not deliver; empty if it does.
    pub(crate) reasons: Vec<Reason>,
}

impl Stream {
    /// Progress of its mirror and its sources.
    pub(crate) async fn origins(&self) -> (Option<SourceInfo>, Vec<SourceInfo>) {
        let info = self.ask(|task| task.group.info(clock::now())).await;
        info.map_or_else(Default::default, |info| (info.mirror, info.sources))
    }

    /// Consumers whose next message has waited for at least `least_ns`.
    pub(crate) async fn waiting_consumers(&self, least_ns: i64) -> Vec<Waiting> {
        let found = self.ask(move |task| {
            let ids = served_here(task.group.consumers());
            let now = clock::now();
            let waiting = |id: &u32| {
                let next_ns = task.group.next_ts_ns(*id)?;
                if now.wall_ns.saturating_sub(next_ns) < least_ns {
                    return None;
                }
                Some(Waiting {
                    info: task.group.consumer_info(*id, now)?,
                    next_ns,
                    reasons: task.group.consumers().explain(*id, now),
                })
            };
            ids.iter().filter_map(waiting).collect()
        });
        found.await.unwrap_or_default()
    }
}

/// Tells a stream that the interest in a deliver subject may have changed.
#[derive(Debug)]
pub(super) struct Listeners {
    pub(super) stream: Arc<Stream>,
    pub(super) consumer: u32,
}

impl Watcher for Listeners {
    fn on_change(&self) {
        let item = Item::Interest(self.consumer);
        self.stream.inbox.push(0, |inbox| inbox.items.push(item));
    }
}
