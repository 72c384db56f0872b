//! Reads of a stream, and the three queues in which they wait until they cannot return stale data. A fourth
//! has the gets that wait for offloaded messages.

mod conflicts;
mod follower;
mod in_flight;
mod linearizable;
mod parked;

use natterjack_jsapi::extensions::reads::ReadMode;
use natterjack_jsapi::request::MsgGet;
use natterjack_jsapi::stream::StreamInfo;
use natterjack_jsapi::{ApiError, errors};
use natterjack_raft::ReadQueue;
use natterjack_store::{LogIndex, seeded};

use self::follower::{DeferredGets, Progress};
use self::in_flight::DeferredReads;
use self::parked::ParkedGets;
pub use self::parked::{Attempt, ColdGet};
use super::consumer_creation::Creation;
use super::context::StreamContext;
use super::direct_get::DirectGet;
use super::{Log, StreamTask};
use crate::{Closure, Host, Job, Output as _, Reply, TaskRequest, Tiering as _};

/// A request whose answer must reflect the writes that its client may know of.
pub enum Read<H: Host> {
    Job(Box<dyn Job<H>>),
    /// The stream's info with its config as it is stored, for STREAM.LIST.
    ListEntry(Reply<StreamInfo>),
    DirectGet(DirectGet),
    /// A request for a consumer that is answered without waiting for a log entry.
    Creation(Creation<H>),
    /// A pull request that does not wait for messages.
    Pull {
        consumer: u32,
        reply: Vec<u8>,
        body: Vec<u8>,
    },
}

impl<H: Host> Read<H> {
    /// A read that gets no answer if it is refused.
    pub fn new(answer: impl FnOnce(&mut StreamTask<H>) + Send + 'static) -> Self {
        Self::Job(Box::new(Closure(answer)))
    }

    /// The request to answer this read once `consistency` is reached.
    pub const fn when(self, consistency: Consistency) -> TaskRequest<H> {
        TaskRequest::Read(self, consistency)
    }

    /// Sends a temporary error.
    fn refuse(self, cx: &mut StreamContext<H>) {
        match self {
            Self::Job(job) => job.refuse(cx, errors::CLUSTER_NOT_AVAIL),
            Self::DirectGet(get) => get.refuse(cx),
            Self::Creation(creation) => creation.refuse(cx),
            // Neither waits for a read index.
            Self::ListEntry(_) | Self::Pull { .. } => {}
        }
    }

    pub(super) fn answer(self, task: &mut StreamTask<H>) {
        let cx = &mut task.cx;
        match self {
            Self::Job(job) => job.run(task),
            Self::ListEntry(reply) => {
                let mut info = cx.group.info(cx.outbox.now());
                info.config = cx.group.stream().config().clone();
                reply.send(info);
            }
            Self::DirectGet(get) => {
                if let Some(open) = get.answer(cx) {
                    task.park(open);
                }
            }
            Self::Creation(creation) => creation.enqueue(task),
            Self::Pull {
                consumer,
                reply,
                body,
            } => task.pulls.dispatch(cx, consumer, &reply, &body),
        }
    }
}

/// What a read waits for. Each level ends with the wait of [`Self::OwnWrites`].
#[derive(Clone, Copy)]
pub enum Consistency {
    /// The in-flight entries that a client may expect to see are applied.
    OwnWrites,
    /// A follower has applied every entry that it knew of when the read arrived.
    Current,
    /// A follower has applied this entry.
    After(LogIndex),
    /// This replica has applied every entry that any replica had applied when the read arrived. Otherwise the read is
    /// refused.
    Linearizable,
    /// [`Self::Linearizable`], unless the stream has local reads.
    AsConfigured,
}

impl<H: Host> StreamContext<H> {
    /// Whether the stream's metadata or a policy prefers an old value to an error.
    pub fn has_local_reads(&self) -> bool {
        self.read_mode() == ReadMode::Local && !seeded::has("local-reads-refused")
    }

    /// The mode from the stream's metadata or a policy.
    pub fn read_mode(&self) -> ReadMode {
        self.outbox.read_mode(self.group.stream().config())
    }

    /// Checks that a request for the last messages of subjects cannot miss a damaged one.
    ///
    /// # Errors
    /// The damaged message that may be a later one.
    pub fn check_last_get(&mut self, request: &MsgGet) -> Result<(), ApiError> {
        if self.group.store().last_unindexed().is_none() {
            return Ok(());
        }
        let mode = self.read_mode();
        self.group.check_last_get(request, mode)
    }

    /// What `read` waits for in this stream.
    fn consistency_of(&self, read: &Read<H>, requested: Consistency) -> Consistency {
        match (read, requested) {
            _ if matches!(self.log, Log::Solo(_)) => Consistency::OwnWrites,
            (Read::Creation(_), _) if seeded::has("watch-unconfirmed") => Consistency::OwnWrites,
            (_, Consistency::AsConfigured) if !self.has_local_reads() => Consistency::Linearizable,
            (Read::DirectGet(_), Consistency::AsConfigured) => Consistency::Current,
            _ => requested,
        }
    }
}

/// The reads that wait.
#[derive(Default)]
pub(super) struct Reads<H: Host> {
    in_flight: DeferredReads<H>,
    follower: DeferredGets<H>,
    linearizable: ReadQueue<Read<H>>,
    parked: ParkedGets<H>,
}

impl<H: Host> Reads<H> {
    /// When a read times out, or a question or the parked gets are retried.
    pub(super) fn deadline_ns(&self) -> Option<u64> {
        let deadlines = [
            self.follower.deadline_ns(),
            self.linearizable.deadline_ns(),
            self.parked.deadline_ns(),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Queues `read` until `consistency` is reached. Returns it if it can be answered now.
    fn defer(
        &mut self,
        cx: &mut StreamContext<H>,
        read: Read<H>,
        consistency: Consistency,
    ) -> Option<Read<H>> {
        let read = match consistency {
            Consistency::OwnWrites | Consistency::AsConfigured => read,
            Consistency::Current => self.follower.defer_until_current(cx, read)?,
            Consistency::After(entry) => self.follower.defer(cx, Some(entry), read)?,
            Consistency::Linearizable => {
                linearizable::defer(&mut self.linearizable, cx, read);
                return None;
            }
        };
        self.in_flight.defer(&cx.group, read)
    }
}

impl<H: Host> StreamTask<H> {
    /// Answers `read` now, or once `consistency` is reached.
    pub fn read(&mut self, read: Read<H>, consistency: Consistency) {
        self.wait_and_answer(self.cx.consistency_of(&read, consistency), read);
    }

    fn wait_and_answer(&mut self, consistency: Consistency, read: Read<H>) {
        if let Some(read) = self.reads.defer(&mut self.cx, read, consistency) {
            read.answer(self);
        }
    }

    /// Answers the reads whose in-flight entries are applied, in order.
    pub(super) fn run_ready_reads(&mut self) {
        while let Some(read) = self.reads.in_flight.pop_ready(&self.cx.group) {
            read.answer(self);
        }
    }

    /// Answers all reads that wait for in-flight entries, applied or not, and fails the parked gets.
    pub(super) fn run_all_reads(&mut self) {
        for read in self.reads.in_flight.take_all() {
            read.answer(self);
        }
        self.fail_parked_gets();
    }

    /// Lets `get` wait for its offloaded message.
    pub fn park(&mut self, get: Box<dyn ColdGet<H>>) {
        self.reads.parked.park(&mut self.cx, get);
    }

    pub(super) fn retry_parked_gets(&mut self, now_ns: u64) {
        self.reads.parked.run(&mut self.cx, now_ns);
    }

    pub(super) fn fail_parked_gets(&mut self) {
        self.reads.parked.fail_all(&mut self.cx);
    }

    /// Wakes all readers that wait for offloaded messages.
    pub fn on_cold_fetched(&mut self) {
        self.cx.group.on_fetched(self.cx.outbox.now());
        self.tiering.on_fetched();
        self.reads.parked.wake();
        self.cx.stream.new_messages.notify_waiters();
    }

    /// Releases a replica's reads whose entry is applied or that have timed out.
    pub(super) fn release_gets(&mut self, now_ns: u64) {
        let Some(mut progress) = Progress::of(&self.cx) else {
            return;
        };
        while let Some(read) = self.reads.follower.pop_due(&mut progress, now_ns) {
            self.wait_and_answer(Consistency::OwnWrites, read);
        }
        self.release_linearizable(now_ns);
        progress.update_lagging(&self.cx, &self.reads.linearizable);
    }

    /// Lets a follower's reads continue after the leader's answer.
    pub fn on_reads_prepared(&mut self) {
        self.reads.follower.on_prepared(&self.cx);
        self.release_gets(self.cx.outbox.mono_ns());
    }
}
