//! The table of local raft groups: which of them are awake, and which this server leads. Time is an argument.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// How long a group has nothing to do before it sleeps.
const SLEEP_DELAY: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct Groups<T> {
    all: BTreeMap<u64, Arc<T>>,
    /// The groups that are awake, and since when each has had nothing to do.
    awake: BTreeMap<u64, Option<Duration>>,
    led: BTreeSet<u64>,
    has_led_changed: bool,
    /// The group at which the sweep continues.
    sweep_from: u64,
}

impl<T> Default for Groups<T> {
    fn default() -> Self {
        Self {
            all: BTreeMap::new(),
            awake: BTreeMap::new(),
            led: BTreeSet::new(),
            has_led_changed: false,
            sweep_from: 0,
        }
    }
}

impl<T> Groups<T> {
    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    pub(crate) fn all(&self) -> Vec<Arc<T>> {
        self.all.values().cloned().collect()
    }

    pub(crate) fn insert(&mut self, group: u64, member: Arc<T>) {
        self.all.insert(group, member);
        self.awake.insert(group, None);
    }

    /// Removes `member`, unless another has replaced it.
    pub(crate) fn remove(&mut self, group: u64, member: &Arc<T>) {
        if self.is_current(group, member) {
            self.all.remove(&group);
            self.awake.remove(&group);
            self.has_led_changed |= self.led.remove(&group);
        }
    }

    fn is_current(&self, group: u64, member: &Arc<T>) -> bool {
        self.all
            .get(&group)
            .is_some_and(|current| Arc::ptr_eq(current, member))
    }

    /// Wakes `group`, and returns its member.
    pub(crate) fn wake(&mut self, group: u64) -> Option<Arc<T>> {
        let member = self.all.get(&group)?;
        self.awake.insert(group, None);
        Some(Arc::clone(member))
    }

    pub(super) fn wake_all(&mut self) {
        self.awake = self.all.keys().map(|group| (*group, None)).collect();
    }

    pub(super) fn awake(&self) -> Vec<Arc<T>> {
        self.awake
            .keys()
            .filter_map(|group| self.all.get(group))
            .cloned()
            .collect()
    }

    /// Returns the sleeping ones among the next `count` groups.
    pub(super) fn sweep(&mut self, count: usize) -> Vec<Arc<T>> {
        let next = self
            .all
            .range(self.sweep_from..)
            .chain(self.all.range(..self.sweep_from));
        let mut sleeping = Vec::new();
        for (group, member) in next.take(count) {
            self.sweep_from = group.wrapping_add(1);
            sleeping.extend((!self.awake.contains_key(group)).then(|| Arc::clone(member)));
        }
        sleeping
    }

    /// Records what a visit has found. Returns whether the group sleeps now.
    pub(super) fn record_visit(
        &mut self,
        group: u64,
        member: &Arc<T>,
        now: Duration,
        leads: bool,
        is_idle: bool,
    ) -> bool {
        if !self.is_current(group, member) {
            return false;
        }
        self.has_led_changed |= if leads {
            self.led.insert(group)
        } else {
            self.led.remove(&group)
        };
        if !is_idle {
            self.awake.insert(group, None);
        } else if let Some(idle_since) = self.awake.get_mut(&group)
            && now >= *idle_since.get_or_insert(now) + SLEEP_DELAY
        {
            self.awake.remove(&group);
        }
        !self.awake.contains_key(&group)
    }

    /// Returns the groups that this server leads, if they have changed since the last call.
    pub(super) fn take_changed_led(&mut self) -> Option<Arc<[u64]>> {
        std::mem::take(&mut self.has_led_changed).then(|| self.led.iter().copied().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn visit(groups: &mut Groups<u64>, group: u64, second: u64, is_idle: bool) -> bool {
        let member = Arc::clone(&groups.all[&group]);
        groups.record_visit(group, &member, Duration::from_secs(second), group == 1, is_idle)
    }

    #[test]
    fn idle_groups_sleep_until_they_are_woken_or_have_work() {
        let mut groups = Groups::default();
        (1..=3).for_each(|group| groups.insert(group, Arc::new(group)));
        for (second, sleeps) in [(0, false), (1, false), (2, true)] {
            assert_eq!(
                [1, 2, 3].map(|group| visit(&mut groups, group, second, true)),
                [sleeps; 3]
            );
        }
        assert_eq!(groups.awake(), []);
        assert_eq!(
            [groups.sweep(2), groups.sweep(2)].concat(),
            [1, 2, 3, 1].map(Arc::new)
        );
        groups.wake(1);
        assert!(!visit(&mut groups, 1, 3, true) && !visit(&mut groups, 2, 3, false));
        assert_eq!(
            (groups.awake(), groups.sweep(3)),
            ([1, 2].map(Arc::new).into(), vec![Arc::new(3)])
        );
        groups.wake_all();
        assert_eq!(groups.awake().len(), 3);
    }

    #[test]
    fn a_removed_or_replaced_member_claims_nothing() {
        let (mut groups, old, new) = (Groups::default(), Arc::new(1), Arc::new(1));
        groups.insert(1, Arc::clone(&old));
        visit(&mut groups, 1, 0, true);
        assert_eq!(
            [groups.take_changed_led(), groups.take_changed_led()],
            [Some([1].into()), None]
        );
        groups.insert(1, Arc::clone(&new));
        groups.remove(1, &old);
        assert_eq!(groups.len(), 1);
        groups.remove(1, &new);
        groups.record_visit(1, &old, Duration::ZERO, true, false);
        assert_eq!(
            (groups.take_changed_led(), groups.awake()),
            (Some([].into()), vec![])
        );
    }
}
