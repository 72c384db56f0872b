//! Recovers a stream whose group cannot elect a leader by itself, because disks or servers were lost.
//!
//! A leaderless replica asks every server that may have a replica where its log ends. Nothing happens while a server
//! that may have the longest log is unresponsive, until an operator declares that server lost. Then, in this order:
//!
//! 1. If the longest log has every committed entry and can still win an election, recovering replicas are permitted to vote
//!    for it.
//! 2. Otherwise its replica is promoted to be the only voter of a new epoch, and adds the assigned servers like any
//!    leader.
//! 3. If there is no replica at all, the meta leader recreates the stream under a new group.
//!
//! Invariant: a stream continues from the longest log that an operator has not given up. A replica that reappears after
//! 2 or 3 is set aside, never merged or deleted. If entries may have been committed that it lacks, the stream continues
//! after a gap in its sequences.
//!
//! Surveys and vote permissions are volatile, and are repeated after a crash. A promotion and a recreation are each a
//! single log entry. The meta state records a promotion before it happens.

use std::collections::{BTreeMap, BTreeSet};

use natterjack_jetstream::StreamGroup;
use natterjack_raft::member::{Members, Position, ServerId, epoch_of};
use natterjack_store::{LogIndex, seeded};
use serde::{Deserialize, Serialize};

use crate::assignment::{has_moved, servers_of};
use crate::membership::quorum::LOST_AFTER;
use crate::peer::LEVEL_READS;
use crate::registry::{Assigned, before_promotion};
use crate::rpc::{self, ask_all, ask_meta_leader, confirm};
use crate::runtime::timeout;
use crate::{LocalReplica as _, Node, Notice};

/// What a server has of a stream.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum LocalCopy {
    Nothing,
    /// A partly installed snapshot, which neither votes nor counts as a replica.
    Incomplete,
    Replica(ReplicaReport),
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts in a wire format")]
pub struct ReplicaReport {
    /// Term and index of the last entry.
    pub(crate) last: Option<(u64, u64)>,
    pub(super) epoch: u64,
    /// Whether the member believes that it leads. It may have lost its quorum since.
    pub(super) leads: bool,
    /// Whether the member may have lost entries that its peers rely on.
    pub(crate) is_recovering: bool,
    /// Whether it still lacks entries before its last one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_damaged_log: bool,
    /// Whether it may have had entries after its last one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    may_have_lost_end: bool,
    /// Whether it has given up entries that may have assigned sequences beyond those in its log.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_lost_sequences: bool,
    pub(crate) voters: Vec<BTreeSet<ServerId>>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) learners: BTreeSet<ServerId>,
}

impl ReplicaReport {
    fn members(&self) -> Members {
        Members {
            voters: self.voters.clone(),
            learners: BTreeSet::new(),
        }
    }
}

#[derive(Debug, Clone, Default)]
struct Survey {
    assigned: BTreeSet<ServerId>,
    /// The assigned servers and the previous ones.
    recent: BTreeSet<ServerId>,
    copies: BTreeMap<ServerId, ReplicaReport>,
    /// Servers that may have a replica, have not reported one, and were not declared lost.
    unresponsive: BTreeSet<ServerId>,
    /// Servers of an earlier version, which do not promote a replica that can be elected.
    outdated: BTreeSet<ServerId>,
    /// The epoch of the latest promotion that the meta state records, or 0. A replica below it has missed that promotion.
    promoted_epoch: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Decision {
    Wait,
    /// Permit votes for a log that ends at this position.
    Elect(Position),
    Promote(ServerId, Position),
    Recreate,
}

impl Survey {
    fn decide(&self) -> Decision {
        let rank = |id: ServerId, copy: &ReplicaReport| {
            (
                copy.last.map(|(term, _)| term),
                // A leader goes on appending during the survey, so a follower's later report may seem longer.
                copy.leads && self.is_behind_promotion(copy),
                copy.last,
                !copy.has_damaged_log,
                copy.leads,
                copy.members().is_voter(id),
                !copy.is_recovering,
                id,
            )
        };
        let longest = self.copies.iter().max_by_key(|(id, copy)| rank(**id, copy));
        let Some((&best, copy, (term, index))) = longest.and_then(|(id, copy)| Some((id, copy, copy.last?)))
        else {
            return if self.unresponsive.is_empty() {
                Decision::Recreate
            } else {
                Decision::Wait
            };
        };
        let (last, members) = (
            Position {
                term,
                index: LogIndex(index),
            },
            copy.members(),
        );
        // An intact voter that is still assigned knows which servers matter. Any other replica may be long out of date.
        let is_informed = self.assigned.contains(&best)
            && members.is_voter(best)
            && !copy.is_recovering
            && !self.is_behind_promotion(copy);
        let matters = |id: &ServerId| !is_informed || self.recent.contains(id) || members.is_voter(*id);
        let may_answer = |id| self.copies.contains_key(&id) || self.unresponsive.contains(&id);
        let is_led = |other: &ReplicaReport| {
            let is_outdated = self.is_behind_promotion(other) && !seeded::has("outdated-leader-kept");
            other.leads && !is_outdated && other.members().has_quorum(may_answer)
        };
        let mut current = self.copies.iter().filter(|(_, other)| other.epoch >= copy.epoch);
        if self.unresponsive.iter().any(matters) || current.clone().any(|(_, other)| is_led(other)) {
            return Decision::Wait;
        }
        // If a voter's replica is missing, an entry may have been committed that no surveyed replica has. That requires
        // a new epoch.
        let has_all_voters = members.all().iter().all(|id| self.copies.contains_key(id));
        if copy.has_damaged_log && has_all_voters {
            // Its member repairs the log, or gives up the entries that nobody has.
            Decision::Wait
        } else if self.is_electable(best, copy, has_all_voters) {
            // Any replica could win an election, but only a promotion makes the next leader skip the lost sequences.
            if self.may_lack_entries(best) && !self.outdated.contains(&best) {
                Decision::Promote(best, last)
            } else {
                Decision::Elect(last)
            }
        } else if current.any(|(id, other)| self.is_electable(*id, other, false)) {
            Decision::Wait
        } else {
            Decision::Promote(best, last)
        }
    }

    fn is_behind_promotion(&self, copy: &ReplicaReport) -> bool {
        copy.epoch < self.promoted_epoch && !seeded::has("promotion-forgotten")
    }

    /// Whether entries may have been committed that the longest log, on server `best`, lacks: it has missed a promotion, or
    /// a majority of its voters is gone or may have had a longer one.
    fn may_lack_entries(&self, best: ServerId) -> bool {
        let is_unsure = |id: &&ServerId| self.copies.get(id).is_none_or(|copy| copy.may_have_lost_end);
        let is_majority =
            |voters: &BTreeSet<ServerId>| 2 * voters.iter().filter(is_unsure).count() > voters.len();
        self.copies.get(&best).is_none_or(|copy| {
            copy.has_lost_sequences
                || self.is_behind_promotion(copy)
                || copy.voters.is_empty()
                || copy.voters.iter().any(is_majority)
        })
    }

    /// Whether a quorum would vote for `candidate` on server `id`.
    fn is_electable(&self, id: ServerId, candidate: &ReplicaReport, recovering_may_vote: bool) -> bool {
        let votes = |id| {
            self.copies.get(&id).is_some_and(|voter| {
                let is_reachable =
                    voter.epoch == candidate.epoch || (voter.last.is_none() && voter.epoch < candidate.epoch);
                is_reachable && voter.last <= candidate.last && (recovering_may_vote || !voter.is_recovering)
            })
        };
        let members = candidate.members();
        members.is_voter(id) && votes(id) && members.has_quorum(votes)
    }
}

/// Whether the meta state records a later promotion than `replica` has taken part in. Replicas that were given up can return
/// together, and elect one of their own.
pub(super) fn has_missed_promotion<N: Node>(node: &N, group: u64, replica: &N::Replica) -> bool {
    let promoted_epoch = node.meta().read(|registry| registry.promoted_epoch(group));
    let is_behind = || {
        replica
            .member()
            .is_some_and(|member| member.epoch() < promoted_epoch)
    };
    promoted_epoch > 0 && is_behind() && !seeded::has("outdated-leader-kept")
}

pub(super) async fn recover<N: Node>(node: &N, group: u64, replica: &N::Replica) -> Result<(), String> {
    let (meta, status) = (node.meta(), replica.raft_status());
    let is_ordinary = |assigned: &Assigned| {
        let is_surveyed = meta.reconciler.surveyed.lock().contains(&group);
        // After a promotion, a peer may be in an earlier epoch, and never vote.
        let was_promoted = epoch_of(status.term) > 0 && !seeded::has("epochs-unsurveyed");
        !has_moved(assigned)
            && !was_promoted
            && !has_missed_promotion(node, group, replica)
            && !status.is_recovering
            && status.last.is_some()
            && !node.is_rescuing()
            && !is_surveyed
    };
    let Some(assigned) = meta.assigned(group).filter(|assigned| !is_ordinary(assigned)) else {
        return Ok(());
    };
    if !rpc::sync_with_leader(node).await {
        return Ok(());
    }
    let survey = survey(node, &assigned).await;
    meta.reconciler.surveyed.lock().remove(&group);
    let mut decision = survey.decide();
    if decision != Decision::Wait && !confirm(node, &assigned).await {
        decision = Decision::Wait;
    }
    node.log_debug(format_args!(
        "Recovery of stream '{} > {}' on {}: {decision:?}, as {survey:?}",
        assigned.account,
        assigned.config.name,
        node.me()
    ));
    if let Some(member) = replica.member() {
        member.permit_votes(if let Decision::Elect(last) = decision {
            Some(last)
        } else {
            None
        });
    }
    match decision {
        Decision::Promote(server, last) if server == node.me() && !seeded::has("never-promoted") => {
            promote(node, &assigned, replica, &survey, last).await?
        }
        Decision::Recreate => {
            _ = ask_meta_leader(
                node,
                &rpc::Recreate {
                    group,
                    placed: assigned.placed,
                },
            )
            .await
        }
        _ => {}
    }
    Ok(())
}

async fn survey<N: Node>(node: &N, assigned: &Assigned) -> Survey {
    let (meta, group, peers) = (node.meta(), assigned.group, node.peers());
    let (cluster, recent) = (meta.status().members.all(), servers_of(node, assigned));
    let mut servers = assigned.members.clone();
    if has_moved(assigned) && !seeded::has("origin-forgotten") {
        servers.extend(
            recent
                .iter()
                .chain(&cluster)
                .chain(peers.iter().map(|peer| &peer.id)),
        );
    }
    let mut replies = ask_all(
        node,
        &(&servers & &cluster),
        &rpc::Inspect {
            group,
            placed: assigned.placed,
        },
    )
    .await;
    replies.extend(ask_all(node, &(&servers - &cluster), &rpc::Inspect { group, placed: 0 }).await);
    let abandoned = meta
        .reconciler
        .abandoned
        .lock()
        .get(&group)
        .cloned()
        .unwrap_or_default();
    let is_given_up = |id: ServerId| {
        let peer = peers.iter().find(|peer| peer.id == id);
        let is_lost = peer.map_or_else(
            || meta.uptime() >= LOST_AFTER,
            |peer| !peer.is_online && peer.last_seen >= LOST_AFTER,
        );
        is_lost
            && (!cluster.contains(&id)
                || node.is_rescuing()
                || (abandoned.contains(&id) && !assigned.members.contains(&id)))
    };
    let mut survey = Survey {
        assigned: assigned.members.clone(),
        recent,
        outdated: peers
            .iter()
            .filter(|peer| peer.is_before(LEVEL_READS))
            .map(|peer| peer.id)
            .collect(),
        promoted_epoch: meta.read(|registry| registry.promoted_epoch(group)),
        ..Survey::default()
    };
    for id in servers {
        match replies.remove(&id).flatten() {
            Some(LocalCopy::Replica(copy)) => drop(survey.copies.insert(id, copy)),
            // An assigned server is about to open a replica, and may bootstrap the group.
            Some(LocalCopy::Nothing) if assigned.members.contains(&id) => _ = survey.unresponsive.insert(id),
            None if !is_given_up(id) => _ = survey.unresponsive.insert(id),
            _ => {}
        }
    }
    survey
}

/// The end of the longest log that another assigned server reports.
pub(super) async fn longest_elsewhere<N: Node>(node: &N, assigned: &Assigned) -> Option<(u64, u64)> {
    let others = &(&assigned.members & &node.online()) - &[node.me()].into();
    let replies = ask_all(
        node,
        &others,
        &rpc::Inspect {
            group: assigned.group,
            placed: 0,
        },
    )
    .await;
    let last = |reply| match reply {
        Some(LocalCopy::Replica(copy)) => copy.last,
        _ => None,
    };
    replies.into_values().filter_map(last).max()
}

async fn promote<N: Node>(
    node: &N,
    assigned: &Assigned,
    replica: &N::Replica,
    survey: &Survey,
    last: Position,
) -> Result<(), String> {
    let Some(member) = replica.suspend(None).await else {
        return Ok(());
    };
    member.stop().await;
    let has_led = survey.copies.get(&node.me()).is_some_and(|copy| copy.leads);
    // Only a leader's own entries may have been added since the survey. Otherwise record nothing, or a gap would follow.
    let is_surveyed = |now: &Position| *now == last || (has_led && now.term == last.term && *now > last);
    let Some(last) = member.last().filter(is_surveyed) else {
        replica.resume();
        return Ok(());
    };
    let record = rpc::RecordDurables {
        group: assigned.group,
        changes: before_promotion(),
    };
    let Some(index) = ask_meta_leader(node, &record).await else {
        replica.resume();
        return Ok(());
    };
    // Using the meta index orders promotions that are unaware of each other.
    let epochs = survey.copies.values().map(|copy| copy.epoch + 1);
    let epoch = epochs.fold(index, u64::max);
    node.notify(Notice::Promoting(assigned, last));
    // A rescue can lose the record of an earlier promotion, so assume that entries are lost. This is not part of
    // `Survey::decide`: all servers must reach the same decision there, and only some of them may be rescuing.
    let promoted = if survey.may_lack_entries(node.me()) || node.is_rescuing() {
        member
            .promote_after_loss(last, epoch, StreamGroup::loss_entry())
            .await
    } else {
        member.promote(last, epoch).await
    };
    if promoted.is_ok() {
        member.finish_recovery();
        announce_promotion(node, assigned, survey);
        let request = rpc::AcceptEpoch {
            group: assigned.group,
            epoch,
            last: (last.term, last.index.0),
        };
        let servers = survey.copies.keys().copied().collect();
        ask_all(node, &servers, &request).await;
    }
    replica.resume();
    promoted.map_err(|error| error.to_string())
}

/// Reports why this server's replica was promoted. An only replica has reported its damage when it was opened.
fn announce_promotion(node: &impl Node, assigned: &Assigned, survey: &Survey) {
    let Some(copy) = survey.copies.get(&node.me()) else {
        return;
    };
    let voters = copy.members().all();
    if !survey.is_electable(
        node.me(),
        copy,
        voters.iter().all(|id| survey.copies.contains_key(id)),
    ) {
        tracing::warn!(
            "Stream '{} > {}' has permanently lost its quorum, and continues from this server's replica, which has the longest surviving log",
            assigned.account,
            assigned.config.name
        );
    } else if survey.is_behind_promotion(copy) {
        node.notify(Notice::Loss(
            assigned,
            "the replica that was promoted in place of this one is lost",
        ));
    } else if voters.len() > 1 {
        node.notify(Notice::Loss(
            assigned,
            "most replicas have lost the end of their logs, or cannot tell",
        ));
    }
}

pub(crate) async fn inspect<N: Node>(node: &N, request: rpc::Inspect) -> Option<LocalCopy> {
    let (meta, group) = (node.meta(), request.group);
    timeout::<N::Rt, _>(rpc::ENTRY_TIMEOUT, meta.wait_applied(request.placed)).await?;
    if meta.reconciler.opening.lock().contains(&group) {
        return None;
    }
    let Some(replica) = node.replica(group) else {
        return node.local_id(group).is_none().then_some(LocalCopy::Nothing);
    };
    let Some(member) = replica.member() else {
        return replica
            .drive(|driver, _, _| driver.is_incomplete())
            .await?
            .then_some(LocalCopy::Incomplete);
    };
    let status = Some(member.status()).filter(|status| status.failure.is_none())?;
    if request.placed > 0 && !status.leads {
        meta.reconciler.surveyed.lock().insert(group);
    }
    Some(LocalCopy::Replica(ReplicaReport {
        last: member.last().map(|last| (last.term, last.index.0)),
        epoch: member.epoch(),
        leads: status.leads,
        is_recovering: status.is_recovering,
        has_damaged_log: member.has_damaged_log(),
        may_have_lost_end: member.may_have_lost_end(),
        has_lost_sequences: member.has_lost_sequences(),
        voters: status.members.voters,
        learners: status.members.learners,
    }))
}

/// Lets the local replica join a new epoch, instead of being set aside, if its log is no longer than the promoted one.
pub(crate) fn accept_epoch(node: &impl Node, request: &rpc::AcceptEpoch) {
    if let Some(member) = node.replica(request.group).and_then(|replica| replica.member())
        && member.epoch() == epoch_of(request.last.0)
        && member
            .last()
            .is_none_or(|last| (last.term, last.index.0) <= request.last)
    {
        member.accept_epoch(request.epoch);
    }
}

pub(crate) fn abandon(node: &impl Node, request: rpc::Abandon) {
    node.meta()
        .reconciler
        .abandoned
        .lock()
        .entry(request.group)
        .or_default()
        .extend(request.servers);
}

#[cfg(test)]
mod tests {
    use super::*;

    const END: Position = Position {
        term: 1,
        index: LogIndex(9),
    };

    /// A survey of a stream on servers 1 to 3. `copies` has the length of each log; an empty one is recovering.
    fn survey(copies: &[(ServerId, u64)], unresponsive: &[ServerId]) -> Survey {
        let report = |entries| ReplicaReport {
            last: (entries > 0).then_some((1, entries)),
            is_recovering: entries == 0,
            voters: vec![[1, 2, 3].into()],
            ..ReplicaReport::default()
        };
        Survey {
            assigned: [1, 2, 3].into(),
            recent: [1, 2, 3].into(),
            copies: copies
                .iter()
                .map(|(id, entries)| (*id, report(*entries)))
                .collect(),
            unresponsive: unresponsive.iter().copied().collect(),
            ..Survey::default()
        }
    }

    #[test]
    fn the_longest_copy_is_elected_if_possible_and_promoted_otherwise() {
        assert_eq!(
            survey(&[(1, 0), (2, 9), (3, 0)], &[]).decide(),
            Decision::Elect(END)
        );
        assert_eq!(survey(&[(1, 8), (2, 9)], &[]).decide(), Decision::Elect(END));
        assert_eq!(survey(&[(1, 0), (2, 9)], &[]).decide(), Decision::Promote(2, END));
        assert_eq!(survey(&[(1, 0), (4, 9)], &[]).decide(), Decision::Promote(4, END));
        assert_eq!(survey(&[(1, 0)], &[]).decide(), Decision::Recreate);
    }

    #[test]
    fn a_stream_is_promoted_with_a_gap_if_a_majority_may_have_had_more() {
        let unsure = |ids: &[ServerId]| {
            let mut survey = survey(&[(1, 8), (2, 9), (3, 8)], &[]);
            for copy in survey.copies.iter_mut().filter(|(id, _)| ids.contains(id)) {
                (copy.1.is_recovering, copy.1.may_have_lost_end) = (true, true);
            }
            survey
        };
        assert_eq!(unsure(&[1]).decide(), Decision::Elect(END));
        let mut majority = unsure(&[1, 3]);
        assert_eq!(
            (majority.decide(), majority.may_lack_entries(2)),
            (Decision::Promote(2, END), true)
        );
        majority.outdated.insert(2);
        assert_eq!(majority.decide(), Decision::Elect(END));
        // One of two replicas has every committed entry; one of three need not.
        let mut alone = survey(&[(2, 9)], &[]);
        assert!(alone.may_lack_entries(2));
        alone.copies.get_mut(&2).unwrap().voters = vec![[1, 2].into()];
        assert_eq!(
            (alone.decide(), alone.may_lack_entries(2)),
            (Decision::Promote(2, END), false)
        );
    }

    #[test]
    fn one_of_two_replicas_continues_after_a_gap_if_it_has_missed_a_promotion() {
        let outcome = |promoted_epoch, epoch| {
            let mut pair = survey(&[(1, 0), (2, 9)], &[]);
            pair.promoted_epoch = promoted_epoch;
            pair.copies.get_mut(&1).unwrap().may_have_lost_end = true;
            let survivor = pair.copies.get_mut(&2).unwrap();
            (survivor.voters, survivor.epoch) = (vec![[1, 2].into()], epoch);
            (pair.decide(), pair.may_lack_entries(2))
        };
        assert_eq!(outcome(0, 0), (Decision::Elect(END), false));
        assert_eq!(outcome(7, 7), (Decision::Elect(END), false));
        assert_eq!(outcome(7, 0), (Decision::Promote(2, END), true));
    }

    #[test]
    fn a_leader_that_has_missed_a_promotion_is_promoted_once_no_better_replica_can_exist() {
        let mut led = survey(&[(1, 10), (2, 9), (3, 0)], &[]);
        led.copies.get_mut(&2).unwrap().leads = true;
        assert_eq!(led.decide(), Decision::Wait);
        led.promoted_epoch = 7;
        assert_eq!(
            (led.decide(), led.may_lack_entries(2)),
            (Decision::Promote(2, END), true)
        );
        led.unresponsive.insert(7);
        assert_eq!(led.decide(), Decision::Wait);
    }

    #[test]
    fn an_unresponsive_server_is_awaited_if_it_may_have_more() {
        assert_eq!(survey(&[(2, 9)], &[3]).decide(), Decision::Wait);
        assert_eq!(survey(&[(1, 0)], &[7]).decide(), Decision::Wait);
        assert_eq!(survey(&[(4, 9)], &[7]).decide(), Decision::Wait);
        assert_eq!(survey(&[(2, 9)], &[7]).decide(), Decision::Promote(2, END));
    }
}
