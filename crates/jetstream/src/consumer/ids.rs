//! Consumer ids. Every watcher and object read takes one, so a busy stream uses up all of them within weeks, and they
//! wrap around.

/// The next consumer id of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct NextId(pub(super) u32);

impl Default for NextId {
    fn default() -> Self {
        Self(1)
    }
}

impl NextId {
    /// Returns the next id that is not in use. It is never 0 or `u32::MAX`, on which earlier versions overflow.
    pub(super) fn allocate(&mut self, is_used: impl Fn(u32) -> bool) -> u32 {
        loop {
            let id = self.0;
            self.0 = id.wrapping_add(1);
            if (1..u32::MAX).contains(&id) && !is_used(id) {
                return id;
            }
        }
    }

    /// Continues after the recently allocated `id`, unless later ids have been allocated.
    pub(super) const fn advance_past(&mut self, id: u32) {
        if id.wrapping_sub(self.0).cast_signed() >= 0 {
            self.0 = id.wrapping_add(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use natterjack_jsapi::consumer::ConsumerConfig;
    use natterjack_jsapi::stream::StreamConfig;
    use natterjack_store::disk::sim::SimDisk;
    use natterjack_store::{GroupId, Store, StoreOptions, StreamOptions};

    use super::*;
    use crate::consumer::{AppliedConsumers, Consumers};
    use crate::{Command, Now};

    const NOW: Now = Now {
        wall_ns: 0,
        mono_ns: 0,
    };

    #[test]
    fn ids_wrap_around_live_consumers_on_all_replicas() {
        let disk = Arc::new(SimDisk::default());
        let store = Store::open_stepped(disk, Path::new("/s"), &StoreOptions::default()).unwrap();
        let (_log, mut store) = store
            .create_stream(GroupId(1), &StreamOptions::default())
            .unwrap();
        let (mut leader, mut follower) = (Consumers::default(), AppliedConsumers::default());
        let mut ids = Vec::new();
        // Short-lived readers take ids without reaching the log.
        for skipped in [1, 2_000_000_000, 2_000_000_000, 294_967_289, 0, 0] {
            leader.next_id.0 += skipped;
            let (name, config) = (format!("c{}", ids.len()), ConsumerConfig::default());
            let created = leader.prepare(name, config, &StreamConfig::default(), store.as_mut(), NOW);
            ids.push(created.id);
            leader.apply_create(&created, store.as_mut(), NOW);
            follower.apply(&Command::ConsumerCreate(Box::new(created)));
        }
        assert_eq!(ids, [2, 2_000_000_003, 4_000_000_004, u32::MAX - 1, 1, 3]);

        leader.start_serving(&follower.created(ids[1]).unwrap(), store.as_mut(), NOW);
        assert_eq!(leader.next_id, NextId(4), "after an old consumer has returned");

        let (mut checkpoint, mut state) = (Vec::new(), Vec::new());
        follower.encode(&mut checkpoint);
        AppliedConsumers::decode(&mut &*checkpoint)
            .unwrap()
            .encode(&mut state);
        let mut successor = Consumers::default();
        successor.decode(&mut &*state, store.as_mut(), NOW).unwrap();
        assert_eq!((successor.len(), successor.next_id), (ids.len(), NextId(4)));
    }
}
