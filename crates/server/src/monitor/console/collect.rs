//! Collects the reports of all servers over the system account, and caches the merged snapshot of each
//! viewer. However many browsers share a view, one collection runs for it at a time. The protocol is described in `natterjack_console::exchange`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use natterjack_broker::broker::Broker;
use natterjack_broker::router::dispatcher::Dispatcher;
use natterjack_broker::router::message::{Routed, Via};
use natterjack_broker::router::sub::Service;
use natterjack_broker::system::active_servers;
use natterjack_broker::system::request::Request;
use natterjack_console::Failure;
use natterjack_console::exchange::{
    self, Collector, IDENTITY_SUBJECT, PART_BYTES_MAX, REPORT_SUBJECT, Wanted,
};
use natterjack_console::snapshot::Snapshot;
use natterjack_console::view::{self, Asked, Disclosure, Position, Viewer};
use natterjack_net::clock;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout_at};

use super::{internal_error, report};
use crate::monitor::access;
use crate::server::Server;

/// How long a server may take to answer at all.
const IDENTITY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a server that has answered may take for its report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(8);
/// A snapshot is fresh for twice the time that it took to collect, within these bounds.
const FRESH_MIN: Duration = Duration::from_secs(1);
const FRESH_MAX: Duration = Duration::from_secs(10);
/// How long tables are answered from a snapshot that is no longer fresh.
const STALE_FOR: Duration = Duration::from_secs(5);
/// Age at which a snapshot is freed, with its history.
const KEPT_FOR: Duration = Duration::from_secs(120);
/// Pause after each [`PART_BYTES_MAX`] of a report, so that a large one does not flood a link.
const PART_PAUSE: Duration = Duration::from_millis(1);
/// Most reports that a server prepares for others at a time, and most that are accepted and wait.
const REPORTS_MAX: usize = 2;
const ACCEPTED_MAX: usize = 64;

/// Most collections for logins at a time. The view without a login does not wait for them.
const COLLECTIONS_MAX: usize = 2;

#[derive(Debug)]
pub(super) struct Cache {
    /// The view without a login.
    pub(super) public: Arc<View>,
    collections: Semaphore,
    accepted: Arc<Semaphore>,
    reporting: Semaphore,
}

impl Default for Cache {
    fn default() -> Self {
        Self {
            public: Arc::default(),
            collections: Semaphore::new(COLLECTIONS_MAX),
            accepted: Arc::new(Semaphore::new(ACCEPTED_MAX)),
            reporting: Semaphore::new(REPORTS_MAX),
        }
    }
}

/// The deployment as one viewer sees it.
#[derive(Debug, Default)]
pub(super) struct View {
    pub(super) viewer: Viewer,
    /// The latest snapshot, and until when it is fresh.
    latest: Mutex<Option<(Arc<Snapshot>, Instant)>>,
    collecting: Arc<tokio::sync::Mutex<()>>,
}

impl View {
    pub(super) fn new(viewer: Viewer) -> Self {
        Self {
            viewer,
            ..Self::default()
        }
    }

    /// The latest snapshot, unless it stopped being fresh more than `grace` ago.
    fn get(&self, grace: Duration) -> Option<Arc<Snapshot>> {
        let latest = self.latest.lock().clone();
        latest
            .filter(|(_, until)| Instant::now() < *until + grace)
            .map(|(snapshot, _)| snapshot)
    }
}

/// Returns a snapshot for `view`, from its cache if possible.
pub(super) async fn snapshot(
    server: &Arc<Server>,
    view: &Arc<View>,
    must_be_fresh: bool,
) -> Result<Arc<Snapshot>, Failure> {
    let grace = match view.collecting.try_lock() {
        _ if must_be_fresh => Duration::ZERO,
        Ok(_) => STALE_FOR,
        Err(_) => STALE_FOR + REPORT_TIMEOUT,
    };
    if let Some(snapshot) = view.get(grace) {
        return Ok(snapshot);
    }
    let turn = Arc::clone(&view.collecting).lock_owned().await;
    if let Some(snapshot) = view.get(Duration::ZERO) {
        return Ok(snapshot);
    }
    // In a task of its own, so that the work is not lost if the browser disconnects.
    let (server, view) = (Arc::clone(server), Arc::clone(view));
    let refreshed = tokio::spawn(async move {
        let _turn = turn;
        refresh(&server, &view).await
    });
    refreshed.await.map_err(internal_error)?
}

async fn refresh(server: &Server, view: &Arc<View>) -> Result<Arc<Snapshot>, Failure> {
    let started = Instant::now();
    let _turn = match view.viewer {
        Viewer::Anybody => None,
        _ => server.console.cache.collections.acquire().await.ok(),
    };
    let snapshot = Arc::new(collect(server, view).await?);
    let fresh_until = Instant::now() + (2 * started.elapsed()).clamp(FRESH_MIN, FRESH_MAX);
    *view.latest.lock() = Some((Arc::clone(&snapshot), fresh_until));
    let view = Arc::downgrade(view);
    tokio::spawn(async move {
        sleep(KEPT_FOR).await;
        if let Some(view) = view.upgrade() {
            view.latest.lock().take_if(|(_, until)| *until == fresh_until);
        }
    });
    Ok(snapshot)
}

/// Whether no other server can be linked to this one.
pub(super) fn is_alone(broker: &Broker) -> bool {
    let leafnodes = &broker.config.load().leafnodes;
    let has_leafnodes = leafnodes.port != 0 || !leafnodes.remotes.is_empty();
    broker.cluster.get().is_none() && broker.gateways.get().is_none() && !has_leafnodes
}

fn position(broker: &Broker) -> Position {
    let routes = broker.cluster.get().map(|cluster| cluster.routes());
    Position {
        routed: routes
            .iter()
            .flatten()
            .map(|route| route.remote_id.clone())
            .collect(),
        is_alone: is_alone(broker),
    }
}

/// Receives the responses of the other servers.
#[derive(Debug)]
struct Inbox {
    collector: Mutex<Collector>,
    received: Notify,
}

impl Service for Inbox {
    fn on_message(&self, message: &Routed<'_>, _: &mut Dispatcher) -> bool {
        self.collector.lock().receive(message.payload());
        self.received.notify_one();
        true
    }
}

impl Inbox {
    async fn wait_until(&self, deadline: Instant, is_done: impl Fn(&Collector) -> bool) {
        let holds = || is_done(&self.collector.lock());
        while !holds() && timeout_at(deadline, self.received.notified()).await.is_ok() {}
    }
}

/// The names of the servers that should answer, and their number, which includes those known only by their heartbeats
/// in the system account. A frozen server keeps its routes for minutes, and is not waited for. Without a login,
/// only the own cluster answers.
fn expected(server: &Server, has_login: bool) -> (BTreeSet<String>, usize) {
    let broker = &server.broker;
    let routes = broker
        .cluster
        .get()
        .map(|cluster| cluster.routes())
        .unwrap_or_default();
    let mut names: BTreeSet<String> = routes.iter().map(|route| route.remote_name.clone()).collect();
    let mut count = if has_login {
        active_servers::count(broker).saturating_sub(1)
    } else {
        0
    };
    let jetstream = server.jetstream();
    let node = jetstream.as_ref().and_then(|jetstream| jetstream.cluster_node());
    for peer in node.map(|node| node.peers.all()).unwrap_or_default() {
        if peer.is_online {
            names.extend(has_login.then_some(peer.name));
        } else if names.remove(&peer.name) {
            count = count.saturating_sub(1);
        }
    }
    names.remove(&broker.name);
    (names, count)
}

/// Asks the other servers, and waits for their reports or the deadlines.
async fn ask_others(server: &Server, wanted: &Wanted, position: &Position) -> Collector {
    let broker = &server.broker;
    let system = broker.accounts.get(broker.system_account());
    let Some(system) = system.filter(|_| !broker.options.no_system_account) else {
        return Collector::default();
    };
    let has_login = wanted.audience.has_login();
    let collector = match Collector::new(&broker.id) {
        collector if has_login => collector,
        collector if position.routed.is_empty() => return collector,
        collector => collector.limited_to(position.routed.clone()),
    };
    let inbox = Arc::new(Inbox {
        collector: Mutex::new(collector),
        received: Notify::new(),
    });
    let send = |subject: &str, body: &[u8]| {
        let reply = format!("_INBOX.{:032x}", rand::random::<u128>());
        let handler: Arc<Inbox> = Arc::clone(&inbox);
        Request::send(broker, &system, subject.as_bytes(), body, &reply, handler)
    };
    let started = Instant::now();
    let _requests = [
        send(REPORT_SUBJECT, &wanted.encode()),
        send(IDENTITY_SUBJECT, b""),
    ];
    let (names, count) = expected(server, has_login);
    inbox
        .wait_until(started + IDENTITY_TIMEOUT, |collector| {
            collector.has_heard(&names, count)
        })
        .await;
    inbox
        .wait_until(started + REPORT_TIMEOUT, Collector::has_all_reports)
        .await;
    std::mem::take(&mut *inbox.collector.lock())
}

async fn collect(server: &Server, view: &Arc<View>) -> Result<Snapshot, Failure> {
    let previous = view.get(KEPT_FOR).unwrap_or_default();
    let mut wanted = Wanted {
        collector: server.broker.id.clone(),
        audience: view.viewer.audience(),
        max_payload: Some(server.broker.config.load().options.limits.max_payload_bytes),
        unreported: previous.unreported(),
        needs_recording: previous.is_empty(),
    };
    let mut is_retry = false;
    loop {
        let now_ms = clock::wall().0 / 1_000_000;
        let (view, position) = (Arc::clone(view), position(&server.broker));
        let (collector, own) = tokio::join!(
            ask_others(server, &wanted, &position),
            report::build(server, &wanted)
        );
        let answers = spawn_blocking(move || view.viewer.restrict(collector.finish(own), &position))
            .await
            .map_err(internal_error)?;
        // Followers must stand in for a leader that reports no streams, which nobody knew of before this round.
        let without_streams = answers.without_streams();
        if is_retry || without_streams.is_subset(&wanted.unreported) {
            let merge = move || Snapshot::merge(&answers, &previous, now_ms);
            return spawn_blocking(merge).await.map_err(internal_error);
        }
        wanted.unreported.extend(without_streams);
        is_retry = true;
    }
}

fn respond(dispatcher: &mut Dispatcher, reply: &[u8], body: &[u8]) {
    dispatcher.route_response(&Routed {
        subject: reply,
        body,
        ..Routed::default()
    });
}

/// Handles another server's request for this server's report.
pub(crate) fn send_report(
    server: Arc<Server>,
    dispatcher: &mut Dispatcher,
    reply: &[u8],
    request: &Routed<'_>,
) {
    let (broker, wanted) = (&server.broker, Wanted::decode(request.payload()));
    let is_routed = broker
        .cluster
        .get()
        .is_some_and(|cluster| cluster.has_route_to(&wanted.collector));
    let asked = Asked {
        is_from_cluster: is_routed && matches!(request.via, Via::Route { origin: None }),
        has_console: broker.config.load().presentation.console,
        is_open: access::is_open(broker),
    };
    let disclosure = Disclosure::to(&wanted, asked);
    if wanted.collector == broker.id || disclosure == Disclosure::Nothing {
        return;
    }
    respond(dispatcher, reply, &exchange::acceptance(&server.broker.id));
    // Above the limit, the collector times out and lists this server as not answering.
    let Ok(accepted) = Arc::clone(&server.console.cache.accepted).try_acquire_owned() else {
        return;
    };
    let (account, reply) = (Arc::clone(&dispatcher.account), reply.to_vec());
    let deadline = Instant::now() + REPORT_TIMEOUT;
    tokio::spawn(async move {
        let _accepted = accepted;
        let Ok(_turn) = timeout_at(deadline, server.console.cache.reporting.acquire()).await else {
            return;
        };
        let report = report::build(&server, &wanted).await;
        let own_limit = server.broker.config.load().options.limits.max_payload_bytes;
        let (id, limit) = (
            server.broker.id.clone(),
            own_limit.min(wanted.max_payload.unwrap_or(own_limit)),
        );
        let parts = spawn_blocking(move || match disclosure {
            Disclosure::Everything => exchange::parts(&id, &report, limit),
            _ => exchange::parts(&id, &view::health(report, !asked.has_console), limit),
        })
        .await;
        let mut dispatcher = Dispatcher::new(&server.broker, &account);
        let mut unpaused = 0;
        for part in parts.unwrap_or_default() {
            respond(&mut dispatcher, &reply, &part);
            dispatcher.flush();
            unpaused += part.len();
            if unpaused >= PART_BYTES_MAX {
                unpaused = 0;
                sleep(PART_PAUSE).await;
            }
        }
    });
}
