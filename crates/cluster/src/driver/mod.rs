//! Drivers of raft members. [`RaftDriver`] owns the member of any group. [`ReplicaDriver`] and [`ConsumerDriver`] add
//! the state of a stream or a consumer.

mod consumer;
mod replica;

use std::any::Any;
use std::sync::Arc;
use std::{fmt, io};

pub use consumer::{
    ConsumerBase, ConsumerDriver, ConsumerStartup, consumer_group_number, is_stream, ready_servers, stream_of,
};
use futures_util::future::BoxFuture;
use natterjack_raft::Member;
use natterjack_raft::member::{AppliedState, Event, Inbox, JournalLog};
use parking_lot::Mutex;
pub use replica::{Absence, ReplicaDriver};

use crate::runtime::{AsyncRuntime, ServerRuntime};

/// Keeps a member reachable until it is dropped.
pub type Registration = Box<dyn Any + Send>;
/// Queues events for the owner of a driver.
pub type Sink = Arc<dyn Fn(MemberEvent) + Send + Sync>;
/// Stops a member and starts its successor, for [`RaftDriver::install`].
pub type Restart<Rt = ServerRuntime> = BoxFuture<'static, io::Result<Started<Rt>>>;

/// Connects the members of one group.
pub trait Network<Rt: AsyncRuntime = ServerRuntime>: Send + Sync {
    /// Starts this server's member.
    fn start(
        &self,
        applied_state: AppliedState,
        log: Arc<JournalLog>,
        inbox: Inbox,
    ) -> BoxFuture<'_, io::Result<Member<Rt>>>;
    /// Registers the member for calls, heartbeats and elections.
    fn register(&self, member: &Arc<Member<Rt>>) -> Registration;
}

/// An event, for [`RaftDriver::accept`].
#[derive(Debug)]
pub struct MemberEvent {
    generation: u64,
    event: Event,
}

/// A started member, whose events are buffered until it is attached.
#[derive(Debug)]
pub struct Started<Rt: AsyncRuntime = ServerRuntime> {
    pub member: Arc<Member<Rt>>,
    buffered: Arc<Mutex<Option<Vec<MemberEvent>>>>,
}

/// Everything that a driver needs to start a member.
struct Launcher<Rt: AsyncRuntime> {
    network: Arc<dyn Network<Rt>>,
    log: Arc<JournalLog>,
    sink: Sink,
}

impl<Rt: AsyncRuntime> Launcher<Rt> {
    async fn launch(&self, applied_state: AppliedState, generation: u64) -> io::Result<Started<Rt>> {
        let buffered = Arc::new(Mutex::new(Some(Vec::new())));
        let (sink, queue) = (Arc::clone(&self.sink), Arc::clone(&buffered));
        let inbox = Box::new(move |event| match &mut *queue.lock() {
            Some(buffered) => buffered.push(MemberEvent { generation, event }),
            None => sink(MemberEvent { generation, event }),
        });
        let member = Arc::new(
            self.network
                .start(applied_state, Arc::clone(&self.log), inbox)
                .await?,
        );
        Ok(Started { member, buffered })
    }
}

enum Phase {
    Attached { _registration: Registration },
    Detached,
    Restarting,
    Closed,
}

/// Starts and replaces this server's member of a group, and drops the events of its predecessors.
pub struct RaftDriver<Rt: AsyncRuntime = ServerRuntime> {
    launcher: Arc<Launcher<Rt>>,
    current: Started<Rt>,
    generation: u64,
    phase: Phase,
}

impl<Rt: AsyncRuntime> fmt::Debug for RaftDriver<Rt> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RaftDriver")
            .field("generation", &self.generation)
            .finish_non_exhaustive()
    }
}

impl<Rt: AsyncRuntime> RaftDriver<Rt> {
    /// Starts the first member from `applied_state`. It takes part in the group once it is [attached](Self::attach).
    ///
    /// # Errors
    /// When the log cannot be read.
    pub async fn start(
        network: Arc<dyn Network<Rt>>,
        log: Arc<JournalLog>,
        applied_state: AppliedState,
        sink: Sink,
    ) -> io::Result<Self> {
        let launcher = Arc::new(Launcher { network, log, sink });
        let current = launcher.launch(applied_state, 0).await?;
        Ok(Self {
            launcher,
            current,
            generation: 0,
            phase: Phase::Detached,
        })
    }

    pub(crate) fn attach(&mut self) {
        let mut buffered = self.current.buffered.lock();
        buffered
            .take()
            .into_iter()
            .flatten()
            .for_each(&*self.launcher.sink);
        drop(buffered);
        self.phase = Phase::Attached {
            _registration: self.launcher.network.register(self.member()),
        };
    }

    /// The latest member, which may have stopped.
    pub const fn member(&self) -> &Arc<Member<Rt>> {
        &self.current.member
    }

    pub fn log(&self) -> &Arc<JournalLog> {
        &self.launcher.log
    }

    pub const fn is_attached(&self) -> bool {
        matches!(self.phase, Phase::Attached { .. })
    }

    /// Whether no restart is in progress, and the driver is not closed.
    pub const fn may_restart(&self) -> bool {
        matches!(self.phase, Phase::Attached { .. } | Phase::Detached)
    }

    /// Returns the event unless its member was detached.
    pub fn accept(&self, event: MemberEvent) -> Option<Event> {
        (event.generation == self.generation).then_some(event.event)
    }

    /// Unregisters the member and ignores its further events. Returns it for the caller to stop.
    pub(crate) fn detach(&mut self) -> Arc<Member<Rt>> {
        self.generation += 1;
        self.phase = Phase::Detached;
        Arc::clone(self.member())
    }

    /// Replaces the member with one that starts from `applied_state`.
    pub(crate) fn restart(&mut self, applied_state: AppliedState) -> Restart<Rt> {
        let old = self.detach();
        self.phase = Phase::Restarting;
        let (launcher, generation) = (Arc::clone(&self.launcher), self.generation);
        Box::pin(async move {
            old.stop().await;
            launcher.launch(applied_state, generation).await
        })
    }

    /// Attaches a restarted member. After an error the driver can be restarted again.
    pub(crate) fn install(&mut self, started: io::Result<Started<Rt>>) -> io::Result<()> {
        if matches!(self.phase, Phase::Closed) {
            let member = started?.member;
            drop(Rt::spawn(async move { member.stop().await }));
            return Ok(());
        }
        self.phase = Phase::Detached;
        self.current = started?;
        self.attach();
        Ok(())
    }

    /// Closes the driver permanently. The caller stops the member.
    pub fn close(&mut self) {
        self.phase = Phase::Closed;
    }
}
