//! Decides what happens to a stream that loses one of its assigned servers.
//!
//! During a move the data may be only on servers that are no longer assigned, and the meta state remembers just one previous
//! assignment. A further change would forget them, and the new servers would start an empty stream. So the move is cancelled first.

use std::collections::BTreeSet;

use natterjack_raft::member::ServerId;

/// Where the copies of a stream are.
#[derive(Debug, Clone, Default)]
pub struct Survey {
    /// The assigned servers.
    pub assigned: BTreeSet<ServerId>,
    /// The servers before the last change of the assignment.
    pub previous: BTreeSet<ServerId>,
    /// Members of the meta group.
    pub cluster: BTreeSet<ServerId>,
    /// Servers that said whether they store a replica.
    pub answered: BTreeSet<ServerId>,
    /// Servers that do.
    pub storing: BTreeSet<ServerId>,
    /// The stream's leader.
    pub leader: Option<ServerId>,
}

/// The next step for a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Repair {
    /// Assign another server in place of the lost one.
    Replace,
    /// Return to the previous servers.
    CancelMove,
    /// Assign these servers, which have the only copies.
    Adopt(BTreeSet<ServerId>),
    /// A server that may have the only copy does not answer.
    Wait,
    /// No copy is left: create the stream again, empty.
    Recreate,
}

impl Survey {
    /// Decides the next step.
    #[must_use]
    pub fn repair(&self) -> Repair {
        let former = &self.previous - &self.assigned;
        let silent = &self.cluster - &self.answered;
        if self.leader.is_some_and(|leader| self.assigned.contains(&leader)) {
            Repair::Replace
        } else if !former.is_disjoint(&self.storing) {
            Repair::CancelMove
        } else if !former.is_disjoint(&silent) {
            Repair::Wait
        } else if !self.assigned.is_disjoint(&(&self.cluster | &self.storing)) {
            Repair::Replace
        } else if self.storing.is_empty() {
            Repair::Recreate
        } else {
            Repair::Adopt(self.storing.clone())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_move_whose_target_was_removed_keeps_its_source() {
        let mut survey = Survey {
            assigned: [2].into(),
            previous: [1].into(),
            cluster: [1, 3].into(),
            answered: [3].into(),
            ..Survey::default()
        };
        assert_eq!(survey.repair(), Repair::Wait);
        survey.answered.insert(1);
        assert_eq!(survey.repair(), Repair::Recreate, "the move had finished");
        survey.storing.insert(3);
        assert_eq!(survey.repair(), Repair::Adopt([3].into()));
        survey.storing.insert(1);
        assert_eq!(survey.repair(), Repair::CancelMove);
        survey.leader = Some(2);
        assert_eq!(
            survey.repair(),
            Repair::Replace,
            "the target still runs, and has everything"
        );
    }

    #[test]
    fn no_stream_starts_empty_while_a_server_may_have_a_copy() {
        for bits in 0..1_u64 << 15 {
            let set =
                |n: u64| -> BTreeSet<u64> { (0..3).filter(|id| bits >> (3 * n + id) & 1 == 1).collect() };
            let survey = Survey {
                assigned: set(0),
                previous: set(1),
                cluster: set(2),
                answered: &set(3) | &set(4),
                storing: set(4),
                leader: None,
            };
            let mut holders = survey.assigned.union(&survey.previous);
            let may_have = holders.any(|id| survey.cluster.contains(id) && !survey.answered.contains(id));
            if may_have || !survey.storing.is_empty() {
                assert_ne!(survey.repair(), Repair::Recreate, "{survey:?}");
            }
        }
    }
}
