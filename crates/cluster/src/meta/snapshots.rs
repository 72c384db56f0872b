//! Snapshots of the meta state: saves them, serves them to other servers, and installs theirs.

use std::future::ready;
use std::sync::atomic::Ordering;
use std::time::Duration;

use natterjack_jetstream::meta::Registry;
use natterjack_jsapi::GoTime;
use natterjack_raft::copy::{Head, Pinned};
use natterjack_raft::member::{Lack, Mark};
use natterjack_store::{Seq, seeded};

use super::{META, MetaState, State};
use crate::reconcile::snapshots::Download;
use crate::runtime::{AsyncRuntime, await_saved};
use crate::{Node, Notice};

/// Number of changes after which a snapshot is saved.
const CHANGES_MAX: u64 = 1_000;
/// Age of the oldest unsaved change at which a snapshot is saved.
const AGE_MAX: Duration = Duration::from_secs(60);

/// Statistics on the last snapshot, and on the changes since.
#[derive(Debug, Clone, Copy, Default)]
pub struct Saving {
    pub changes: u64,
    pub bytes: u64,
    /// Uptime at the first unsaved change.
    since: Option<Duration>,
    /// When this process last saved a snapshot.
    pub last: Option<GoTime>,
    /// How long it took to encode that snapshot.
    pub took: Duration,
}

impl Saving {
    pub(super) fn count(&mut self, bytes: usize, now: Duration) {
        self.changes += 1;
        self.bytes += bytes as u64;
        self.since.get_or_insert(now);
    }
}

fn encode(registry: &Registry, mark: &Mark) -> Vec<u8> {
    let mut bytes = registry.encode();
    mark.encode(&mut bytes);
    bytes
}

impl<Rt: AsyncRuntime> MetaState<Rt> {
    pub fn saving(&self) -> Saving {
        self.state.lock().saving
    }

    /// The applied state, unless a snapshot is being installed.
    fn mark(&self) -> Option<Mark> {
        let driver = self.driver.lock();
        driver.is_attached().then(|| driver.member().mark())
    }

    /// A snapshot of the current state, for a peer.
    pub(crate) fn snapshot(&self) -> Option<Pinned> {
        let state = self.state.lock();
        let mark = self.mark()?;
        let head = Head {
            state: encode(&state.registry, &mark).into(),
            ..Head::default()
        };
        Some(Pinned {
            at: mark.at?.index,
            head,
            messages: None,
        })
    }

    pub fn save_if_due(&self, now: GoTime) {
        let mut state = self.state.lock();
        let Saving { changes, since, .. } = state.saving;
        let is_pinning = self.log.log().is_pinning();
        if is_pinning && changes == 0 {
            // Only an offline server lacks entries, and it installs a snapshot when it returns.
            let is_saved = |mark: &Mark| mark.at.is_none_or(|at| at.index <= self.log.log().saved());
            if let Some(mark) = self
                .mark()
                .filter(is_saved)
                .or_else(|| self.write_snapshot(&state.registry))
            {
                self.member().let_go(mark);
            }
        } else if is_pinning
            || changes >= CHANGES_MAX
            || since.is_some_and(|since| self.uptime() >= since + AGE_MAX)
        {
            self.save(&mut state, now);
        }
    }

    /// Saves unsaved changes, and stops the member and the reconciler.
    pub async fn shut_down(&self, now: GoTime) {
        if self.saving().changes > 0 {
            self.save(&mut self.state.lock(), now);
        }
        self.has_stopped.store(true, Ordering::Release);
        self.member().stop().await;
    }

    /// Writes a snapshot of `registry`, and returns its position.
    pub(super) fn write_snapshot(&self, registry: &Registry) -> Option<Mark> {
        let mark = self.mark()?;
        self.log.log().save(mark.at?.index, &encode(registry, &mark));
        Some(mark)
    }

    fn save(&self, state: &mut State, now: GoTime) {
        let begun = self.uptime();
        if let Some(mark) = self.write_snapshot(&state.registry) {
            self.member().checkpointed(mark);
            state.saving = Saving {
                last: Some(now),
                took: self.uptime() - begun,
                ..Saving::default()
            };
        }
    }

    fn replace(&self, node: &impl Node, registry: Registry) {
        let mut state = self.state.lock();
        let gone = state
            .registry
            .streams()
            .filter(|old| registry.group(old.group).is_none());
        gone.for_each(|old| node.notify(Notice::Unassigned(old)));
        registry
            .streams()
            .for_each(|assigned| node.notify(Notice::Assigned(assigned)));
        self.update_cluster_id(node, &registry);
        if !seeded::has("meta-snapshot-ignored") {
            state.registry = registry;
        }
        (state.saving.changes, state.saving.bytes, state.saving.since) = (0, 0, None);
    }
}

/// Installs a peer's snapshot that includes the `needed` entry, and restarts the member from it.
pub(crate) async fn install_snapshot<N: Node>(node: &N, lack: Lack) -> Result<(), String> {
    let meta = node.meta();
    let download = Download::begin(node, META, lack, Seq(0), false).await;
    let (_, head) = download.map_err(|e| e.to_string())?;
    let (state, mark, at) = head.read()?;
    let registry = Registry::decode(&state).ok_or("the snapshot is damaged")?;
    let old = {
        let (mut state, mut driver) = (meta.state.lock(), meta.driver.lock());
        if at.0 <= meta.applied() && driver.is_attached() {
            return Ok(());
        }
        state.step_down();
        driver.detach()
    };
    old.stop().await;
    meta.log.log().save(at, &head.state);
    await_saved::<N::Rt, _>(|| ready(Some(meta.log.log().saved() >= at))).await?;
    meta.replace(node, registry);
    meta.set_applied(at);
    let restart = meta.driver.lock().restart(mark);
    let started = restart.await;
    meta.driver.lock().install(started).map_err(|e| e.to_string())
}
