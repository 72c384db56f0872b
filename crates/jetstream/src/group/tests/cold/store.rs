//! A store that answers [`Cold`], for any test of this thread that asks for it.

use std::cell::RefCell;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use natterjack_store::{
    Batch, Cold, ColdSource, Committed, Due, DueCursor, Limits, LoadError, LogIndex, Message, MessageRef,
    Meta, MetaRef, MsgStore, PendingCount, Purge, Removed, Seq, Snapshot, State, SubjectState, TooMany,
    Upkeep, Wake,
};
use natterjack_subject::{Filter, FilterSet};

use crate::group::tests::replication::replicas::SeededRng;
use crate::{Effects, Now, StreamGroup};

/// Which reads are cold.
pub(crate) enum Tier {
    /// One in three, whatever was read before, as with a cache that is far too small.
    Random(SeededRng),
    /// Those of these messages. Nothing wakes their readers.
    Lacks(Vec<u64>),
}

#[derive(Default)]
struct Shared {
    tier: Option<Tier>,
    cold_reads: u64,
    is_fetching: bool,
}

thread_local! {
    static SHARED: RefCell<Shared> = RefCell::default();
}

/// Applies `tier` to this thread's stores. Only those that are opened after the first call are affected.
pub(crate) fn set(tier: Tier) {
    SHARED.with_borrow_mut(|shared| shared.tier = Some(tier));
}

/// The number of reads on this thread that were cold.
pub(crate) fn cold_reads() -> u64 {
    SHARED.with_borrow(|shared| shared.cold_reads)
}

/// Runs `test` with random cold reads, and checks that there were some.
pub(crate) fn at_random(test: impl FnOnce()) {
    set(Tier::Random(SeededRng(80)));
    test();
    assert!(cold_reads() > 10, "hardly any read was cold");
}

pub(crate) fn wrap(store: Box<dyn MsgStore>) -> Box<dyn MsgStore> {
    if SHARED.with_borrow(|shared| shared.tier.is_some()) {
        Box::new(ColdStore(store))
    } else {
        store
    }
}

/// Runs the consumers until they are idle, and wakes them after each random cold read.
pub(crate) fn run(group: &mut StreamGroup, now: Now, fx: &mut dyn Effects) {
    loop {
        while group.run(now, fx, 1000) {}
        if !SHARED.with_borrow_mut(|shared| std::mem::take(&mut shared.is_fetching)) {
            return;
        }
        group.on_fetched(now);
    }
}

fn check(seq: Seq) -> Result<(), Cold> {
    SHARED.with_borrow_mut(|shared| {
        let is_cold = match &mut shared.tier {
            Some(Tier::Random(rng)) => rng.below(3) == 0,
            Some(Tier::Lacks(seqs)) => seqs.contains(&seq.0),
            None => false,
        };
        shared.cold_reads += u64::from(is_cold);
        shared.is_fetching |= is_cold && matches!(shared.tier, Some(Tier::Random(_)));
        if is_cold { Err(Cold { seq }) } else { Ok(()) }
    })
}

#[derive(Debug)]
struct ColdStore(Box<dyn MsgStore>);

macro_rules! delegate {
    ($receiver:ty: $(fn $name:ident($($arg:ident: $type:ty),*) $(-> $result:ty)?;)*) => {$(
        fn $name(self: $receiver, $($arg: $type),*) $(-> $result)? {
            self.0.$name($($arg),*)
        }
    )*};
}

impl MsgStore for ColdStore {
    fn try_load(&self, seq: Seq) -> Result<Result<Message, LoadError>, Cold> {
        match self.0.try_load(seq)? {
            Ok(message) => check(seq).map(|()| Ok(message)),
            error => Ok(error),
        }
    }

    fn try_body(&self, meta: &Meta) -> Result<Option<Message>, Cold> {
        check(meta.seq())?;
        self.0.try_body(meta)
    }

    fn try_next(&self, filter: &FilterSet, from: Seq) -> Result<Option<Message>, Cold> {
        let next = self.0.try_next(filter, from)?;
        next.map(|message| check(message.seq()).map(|()| message))
            .transpose()
    }

    fn try_scan(
        &self,
        filter: &FilterSet,
        from: Seq,
        each: &mut dyn FnMut(MessageRef<'_>) -> ControlFlow<()>,
    ) -> Result<(), Cold> {
        let mut result = Ok(());
        self.0.try_scan(filter, from, &mut |message| {
            result = check(message.record().seq());
            if result.is_ok() {
                each(message)
            } else {
                ControlFlow::Break(())
            }
        })?;
        result
    }

    fn destroy(self: Box<Self>) {
        self.0.destroy();
    }

    delegate! { &Self:
        fn state() -> State;
        fn load(seq: Seq) -> Result<Message, LoadError>;
        fn meta(seq: Seq) -> Result<Meta, LoadError>;
        fn next_meta(filter: &FilterSet, from: Seq) -> Option<Meta>;
        fn scan_meta(filter: &FilterSet, from: Seq, each: &mut dyn FnMut(MetaRef<'_>) -> ControlFlow<()>);
        fn first_local() -> Seq;
        fn next_stub(from: Seq) -> Option<Seq>;
        fn local_bytes() -> u64;
        fn start_of_newest(bytes: u64) -> Seq;
        fn last_unindexed() -> Option<Seq>;
        fn next_upkeep_ns() -> Option<i64>;
        fn is_far_ahead(applied: LogIndex) -> bool;
        fn stuck_bytes() -> u64;
        fn has_failed_write() -> bool;
        fn has_obsolete_files() -> bool;
        fn is_verified() -> bool;
        fn is_restoring() -> bool;
        fn has_files() -> bool;
        fn last_matching(filter: &FilterSet, up_to: Seq) -> Option<Seq>;
        fn subject_state(subject: &[u8]) -> Option<SubjectState>;
        fn first_for(subject: &[u8]) -> Option<Seq>;
        fn seq_at_time(ts_ns: i64) -> Seq;
        fn deleted(max: usize) -> Vec<(Seq, u64)>;
        fn is_behind() -> bool;
        fn checkpointed() -> LogIndex;
        fn lost(max: usize) -> Vec<Seq>;
        fn label() -> &Bytes;
        fn memory_bytes() -> usize;
    }

    delegate! { &mut Self:
        fn append(entry: &Committed, removed: &mut dyn Removed);
        fn remove(seq: Seq, erase: bool, removed: &mut dyn Removed) -> bool;
        fn purge(purge: &Purge, removed: &mut dyn Removed) -> u64;
        fn skip_to(last: Seq, ts_ns: i64);
        fn truncate(last: Seq);
        fn set_limits(limits: Limits, removed: &mut dyn Removed);
        fn set_compression(on: bool);
        fn last_for(subject: &[u8]) -> Option<Seq>;
        fn multi_last(filter: &FilterSet, up_to: Seq, max: usize) -> Result<Vec<Seq>, TooMany>;
        fn num_pending(filter: &FilterSet, from: Seq, last_per_subject: bool) -> PendingCount;
        fn subjects(filter: &Filter, each: &mut dyn FnMut(&[u8], u64) -> ControlFlow<()>);
        fn next_expiry_ns() -> Option<i64>;
        fn due(now_ns: i64, cursor: &mut DueCursor, max: usize) -> Vec<Due>;
        fn upkeep(now_ns: i64) -> Upkeep;
        fn checkpoint(applied: LogIndex, owner_state: Bytes);
        fn snapshot(applied: LogIndex, owner_state: Bytes) -> Snapshot;
        fn set_label(label: Bytes);
        fn set_unread(is_unread: bool);
        fn set_cold_source(source: Option<Arc<dyn ColdSource>>);
        fn offload(before: Seq);
        fn abandon_stubs();
        fn last_passing(filter: &FilterSet, up_to: Seq) -> Option<Seq>;
        fn wake_with(wake: Wake);
        fn verify_soon(now_ns: i64);
        fn restore(copies: &[Batch]) -> bool;
    }
}
