//! Decides which job runs next. Jobs of one lane run in order, and lanes of one priority take turns.

use std::collections::{HashMap, VecDeque};

pub(super) type LaneId = u64;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Priority {
    /// A client may have to wait for the job. The earlier jobs of its lane inherit this priority.
    #[default]
    Urgent,
    /// Nobody waits for the job.
    Routine,
}

impl Priority {
    pub(super) const ALL: [Self; 2] = [Self::Urgent, Self::Routine];
}

struct Lane<J> {
    jobs: VecDeque<(Priority, J)>,
    is_running: bool,
}

impl<J> Lane<J> {
    /// The priority at which the next job can start now.
    fn ready(&self) -> Option<Priority> {
        let has = |priority: &Priority| self.jobs.iter().any(|(own, _)| own == priority);
        Priority::ALL.into_iter().find(has).filter(|_| !self.is_running)
    }
}

pub(super) struct Queue<J> {
    /// The lanes with a queued or running job.
    lanes: HashMap<LaneId, Lane<J>>,
    /// The lanes that wait, by priority. An entry is outdated if its lane has become urgent.
    turns: [VecDeque<LaneId>; 2],
}

impl<J> Default for Queue<J> {
    fn default() -> Self {
        Self {
            lanes: HashMap::new(),
            turns: Default::default(),
        }
    }
}

impl<J> Queue<J> {
    pub(super) fn is_empty(&self) -> bool {
        self.lanes.is_empty()
    }

    pub(super) fn lanes(&self) -> Vec<LaneId> {
        self.lanes.keys().copied().collect()
    }

    /// Queues `job`. Returns the priority that has more to start now.
    pub(super) fn push(&mut self, id: LaneId, priority: Priority, job: J) -> Option<Priority> {
        let lane = self.lanes.entry(id).or_insert_with(|| Lane {
            jobs: VecDeque::new(),
            is_running: false,
        });
        let before = lane.ready();
        lane.jobs.push_back((priority, job));
        let ready = lane.ready().filter(|ready| Some(*ready) != before)?;
        self.turns[ready as usize].push_back(id);
        Some(ready)
    }

    /// Takes the next job of `priority`. Its lane is blocked until [`Self::finish`].
    pub(super) fn start(&mut self, priority: Priority) -> Option<(LaneId, J)> {
        while let Some(id) = self.turns[priority as usize].pop_front() {
            if let Some(lane) = self
                .lanes
                .get_mut(&id)
                .filter(|lane| lane.ready() == Some(priority))
            {
                lane.is_running = true;
                return lane.jobs.pop_front().map(|(_, job)| (id, job));
            }
        }
        None
    }

    /// Records the end of a lane's job. Returns the priority of its next one.
    pub(super) fn finish(&mut self, id: LaneId) -> Option<Priority> {
        let lane = self.lanes.get_mut(&id)?;
        lane.is_running = false;
        let ready = lane.ready();
        match ready {
            Some(ready) => self.turns[ready as usize].push_back(id),
            None => drop(self.lanes.remove(&id)),
        }
        ready
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::Priority::{Routine, Urgent};
    use super::*;

    fn run_all(queue: &mut Queue<u32>, priority: Priority) -> Vec<u32> {
        let run = || {
            let (lane, job) = queue.start(priority)?;
            queue.finish(lane);
            Some(job)
        };
        std::iter::from_fn(run).collect()
    }

    #[test]
    fn an_urgent_job_waits_only_for_its_own_lane_and_for_one_job_of_other_urgent_lanes() {
        let mut queue = Queue::default();
        for (lane, priority, job) in [
            (1, Routine, 10),
            (2, Routine, 20),
            (3, Urgent, 30),
            (3, Urgent, 31),
            (3, Urgent, 32),
            (2, Urgent, 21),
            (2, Routine, 22),
        ] {
            queue.push(lane, priority, job);
        }
        assert_eq!(run_all(&mut queue, Urgent), [30, 20, 31, 21, 32]);
        assert_eq!(run_all(&mut queue, Routine), [10, 22]);
        assert!(queue.is_empty());
    }

    proptest! {
        /// Two threads that sleep until they are notified, as the worker's do.
        #[test]
        fn every_job_runs_once_and_in_the_order_of_its_lane(steps in prop::collection::vec((0..8_u64, 0..2_usize), 0..200)) {
            let mut queue = Queue::default();
            let (mut running, mut is_awake) = ([None; 2], [false; 2]);
            let (mut pushed, mut started) = ([0; 4], [0; 4]);
            let only_run = (0..2000).map(|n| (4, n % 2));
            for (lane, thread) in steps.into_iter().chain(only_run) {
                let mut woken = None;
                if let Some(count) = pushed.get_mut(usize::try_from(lane).unwrap()) {
                    woken = queue.push(lane, Priority::ALL[thread], *count);
                    *count += 1;
                } else if let Some(lane) = running[thread].take() {
                    woken = queue.finish(lane);
                } else if is_awake[thread] {
                    let job = queue.start(Priority::ALL[thread]);
                    is_awake[thread] = job.is_some();
                    if let Some((lane, number)) = job {
                        let count = &mut started[usize::try_from(lane).unwrap()];
                        prop_assert!(!running.contains(&Some(lane)) && number == *count);
                        (running[thread], *count) = (Some(lane), number + 1);
                    }
                }
                if let Some(priority) = woken {
                    is_awake[priority as usize] = true;
                }
            }
            prop_assert_eq!(started, pushed);
            prop_assert!(queue.is_empty());
        }
    }
}
