//! Starts a replica's [tier task](crate::tier) when it needs one, tells it about changes, and runs its steps.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use natterjack_bucket::{ColdReader, Tier};
use natterjack_config::TierUrl;
use natterjack_jetstream::{Command, TierSignal};
use natterjack_jsapi::Nanos;
use natterjack_jsapi::extensions::tier::{
    FENCED, OK, TierSettings, TierStatus, offload_obstacle, restore_origin,
};
use natterjack_jsapi::stream::StreamConfig;
use natterjack_net::panics::catch_async;
use natterjack_stream_task::{Job, Reply, Tiering};
use natterjack_tier::{Entry, Manifest, Now, Shared};
use tokio::task::JoinHandle;

use crate::JetStream;
use crate::stream::host::ServerHost;
use crate::stream::task::{StreamContext, StreamTask};
use crate::tier::host::{self, TierHost};
use crate::tier::{self, TierLink};

type Step = Box<dyn FnOnce(&mut dyn natterjack_tier::Stream, Now) + Send>;

/// A request to the stream's task that concerns tiered storage.
pub(crate) enum TierRequest {
    /// Runs a step on the state machine, unless the replica is stopped or installs a snapshot.
    Step(Step),
    /// Proposes an entry, and replies whether it was applied.
    Commit(Box<Entry>, Reply<bool>),
    Status(Reply<TierStatus>),
    /// Makes the stream refuse messages on this server, and replies whether it does. With `if_unused`, only one that has
    /// never had any.
    Close {
        if_unused: bool,
        reply: Reply<bool>,
    },
    Reopen,
    /// Answers a request that has waited for the bucket.
    Respond(Box<dyn FnOnce(&mut StreamContext) + Send>),
}

impl Job<ServerHost> for TierRequest {
    fn run(self: Box<Self>, task: &mut StreamTask) {
        match *self {
            Self::Status(reply) => reply.send(status(&mut task.cx)),
            Self::Close { if_unused, reply } => {
                let closes = !if_unused || task.cx.group.is_unused();
                if closes {
                    task.cx.group.set_closed(true);
                }
                reply.send(closes);
            }
            Self::Reopen => task.cx.group.set_closed(false),
            Self::Respond(respond) => respond(&mut task.cx),
            Self::Step(step) => task.run_tier_step(|cx| step(&mut cx.group, host::now())),
            Self::Commit(entry, reply) => task.commit_for_tier(Command::Tier(entry), reply),
        }
    }
}

/// The tier that the stream's metadata or a policy names.
fn wanted_tier(cx: &StreamContext) -> Option<String> {
    let (jetstream, account) = (cx.outbox.host.jetstream()?, &cx.stream.account);
    let policies = tier::policies(&jetstream, account);
    TierSettings::effective(
        cx.group.stream().config(),
        account,
        &policies,
        &TierSettings::default(),
    )
    .tier
}

/// Logs why a stream does not get the local limit of a policy.
fn warn_of_skipped_limit(jetstream: &JetStream, cx: &StreamContext) {
    let (account, config) = (&cx.stream.account, cx.group.stream().config());
    let Some(feature) = offload_obstacle(config) else {
        return;
    };
    let plain = StreamConfig {
        name: config.name.clone(),
        metadata: config.metadata.clone(),
        ..StreamConfig::default()
    };
    if TierSettings::effective(
        &plain,
        account,
        &tier::policies(jetstream, account),
        &TierSettings::default(),
    )
    .has_local_limit()
    {
        tracing::warn!(
            "Stream '{account} > {}' is saved to its tier, but not offloaded, since it has {feature}",
            config.name
        );
    }
}

fn lookup(cx: &StreamContext, name: &str) -> Option<Arc<Tier>> {
    tier::lookup(&*cx.outbox.host.jetstream()?, &cx.stream.account, name).ok()
}

fn status(cx: &mut StreamContext) -> TierStatus {
    let (link, unused) = (cx.stream.tier.get(), Shared::default());
    let read_error = link.and_then(|link| link.reader()?.problem());
    let mut status = link
        .map_or(&unused, |link| &link.shared)
        .status(&mut cx.group, read_error, host::now());
    status.missing = cx.group.unrestored();
    if status.tier.is_empty() {
        status.tier = wanted_tier(cx).unwrap_or_default();
    }
    if let Some(options) = lookup(cx, &status.tier).map(|tier| tier.options()) {
        status.upload_interval = Nanos(i64::try_from(options.upload_interval.as_nanos()).unwrap_or(i64::MAX));
        // A read-only tier never writes, so being fenced is its normal state.
        if options.read_only && status.state == FENCED {
            (status.state, status.error) = (OK.to_owned(), String::new());
        }
    }
    status
}

/// A tier's URL and endpoint.
type Location = (TierUrl, Option<String>);

fn location(tier: &Tier) -> Location {
    let options = tier.options();
    (options.url.clone(), options.endpoint.clone())
}

/// The stream task's handle to its tier task.
struct Running {
    link: Arc<TierLink>,
    task: JoinHandle<()>,
    signal: TierSignal,
    manifest: Option<Arc<Manifest>>,
    /// The tier of the link's reader.
    tier: Option<Arc<Tier>>,
    location: Option<Location>,
    is_read_failing: bool,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.task.abort();
        *self.link.reader.lock() = None;
    }
}

#[derive(Default)]
pub struct TierControl(Option<Box<Running>>);

impl TierControl {
    fn start(&mut self, cx: &StreamContext) {
        // The offline tools leave the bucket alone.
        let Some(jetstream) = cx
            .outbox
            .host
            .jetstream()
            .filter(|_| cx.outbox.host.serves_clients())
        else {
            return;
        };
        warn_of_skipped_limit(&jetstream, cx);
        let (link, stream) = (
            Arc::clone(cx.stream.tier.get_or_init(Arc::default)),
            Arc::clone(&cx.stream),
        );
        let host = TierHost::new(&jetstream, &stream, &link);
        let task = tokio::spawn(async move {
            if let Err(cause) = catch_async(host.run()).await {
                stream.fail_with(cause);
            }
        });
        self.0 = Some(Box::new(Running {
            link,
            task,
            signal: TierSignal::default(),
            manifest: None,
            tier: None,
            location: None,
            is_read_failing: false,
        }));
    }
}

impl Tiering<ServerHost> for TierControl {
    fn on_settings(&mut self, cx: &mut StreamContext) {
        // Restart the task if the URL or endpoint has changed: its writer has checked only the old bucket.
        self.0.take_if(|running| {
            running
                .tier
                .as_deref()
                .is_some_and(|tier| Some(location(tier)) != running.location)
        });
        let is_restore = || restore_origin(cx.group.stream().config()).is_some();
        if self.0.is_none() && (cx.group.manifest().is_some() || is_restore() || wanted_tier(cx).is_some()) {
            self.start(cx);
        }
        if let Some(running) = &mut self.0 {
            running.follow_manifest(cx);
        }
    }

    fn end_round(&mut self, cx: &mut StreamContext) {
        let Some(running) = &mut self.0 else {
            if cx.group.manifest().is_some() {
                self.on_settings(cx);
            }
            return;
        };
        if running.manifest.as_ref().map(Arc::as_ptr) != cx.group.manifest().map(Arc::as_ptr) {
            running.follow_manifest(cx);
        }
        let signal = cx.group.tier_signal();
        if std::mem::replace(&mut running.signal, signal) != signal {
            running.link.changes.send_replace(());
        }
        cx.group.update_usage();
        let store = cx.group.store();
        let offloaded = store.state().bytes.saturating_sub(store.local_bytes());
        running.link.offloaded_bytes.store(offloaded, Ordering::Relaxed);
    }

    /// Wakes the tier task after a failed fetch, so that a leader examines the piece.
    fn on_fetched(&mut self) {
        let Some(running) = &mut self.0 else { return };
        let problem = running.link.reader().and_then(|reader| reader.problem());
        let was_failing = std::mem::replace(&mut running.is_read_failing, problem.is_some());
        let Some(problem) = problem else { return };
        // The stream's status does not say where the tier is.
        if let Some(manifest) = running.manifest.as_ref().filter(|_| !was_failing) {
            tracing::warn!(
                "Tier {:?} fails to read from {}: {problem}",
                manifest.tier,
                manifest.folder
            );
        }
        running.link.changes.send_replace(());
    }

    /// Ends the tier task, and removes the stream's cached data if it is gone from this server.
    fn end(&mut self, is_gone: bool) {
        let reader = self.0.take().and_then(|running| running.link.reader());
        reader.filter(|_| is_gone).inspect(|reader| reader.clear());
    }
}

impl Running {
    fn follow_manifest(&mut self, cx: &mut StreamContext) {
        let manifest = cx.group.manifest().cloned();
        let (before, now) = (self.manifest.as_deref(), manifest.as_deref());
        if let Some(manifest) =
            now.filter(|now| !now.fenced.is_empty() && before.is_none_or(|before| before.fenced.is_empty()))
        {
            tracing::warn!(
                "Stream '{} > {}' is not saved to its tier: {}",
                cx.stream.account,
                cx.stream.name,
                manifest.fenced
            );
        }
        let is_same_folder = before.map(|before| &before.folder) == now.map(|now| &now.folder);
        let tier = now.and_then(|manifest| lookup(cx, &manifest.tier));
        let is_leaving = now.is_some_and(|manifest| manifest.settings().tier.is_none());
        cx.group
            .set_read_only(!is_leaving && tier.as_ref().is_some_and(|tier| tier.options().read_only));
        if !is_same_folder || self.tier.as_ref().map(Arc::as_ptr) != tier.as_ref().map(Arc::as_ptr) {
            let stream = Arc::downgrade(&cx.stream);
            let wake = Box::new(move || drop(stream.upgrade().inspect(|stream| stream.on_cold_fetched())));
            let reader = tier
                .clone()
                .map(|tier| ColdReader::new(tier, &cx.stream.account, wake));
            cx.group
                .store()
                .set_cold_source(reader.clone().map(|reader| reader as _));
            let old = std::mem::replace(&mut *self.link.reader.lock(), reader);
            old.filter(|_| !is_same_folder).inspect(|reader| reader.clear());
            self.location = tier.as_deref().map(location);
            self.tier = tier;
            cx.stream.on_cold_fetched();
        }
        if let Some((reader, manifest)) = self.link.reader().zip(manifest.clone()) {
            reader.set_manifest(manifest);
        }
        self.link.manifest.lock().clone_from(&manifest);
        self.manifest = manifest;
        self.link.changes.send_replace(());
    }
}
