//! Runs the jobs of a plan.

use std::time::Duration;

use natterjack_raft::member::ChangeError;
use natterjack_store::seeded;

use super::plan::{Job, Step, next_step};
use super::recovery::LocalCopy;
use super::repair::repair;
use super::{POLL_INTERVAL, cleanup, opening, recovery, snapshots};
use crate::registry::Assigned;
use crate::rpc::{self, ask, ask_all, confirm};
use crate::runtime::{cancel_on, sleep, timeout};
use crate::{Disposal, LocalReplica as _, Node, Notice, Task};

/// Timeout of one attempt at a membership change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after a job whose effect becomes visible only a moment later.
const SETTLE_DELAY: Duration = Duration::from_millis(20);

pub(super) async fn run<N: Node>(node: &N, group: u64, job: Job) -> Result<(), String> {
    let Some(replica) = node.replica(group) else {
        return match job {
            Job::Open(assigned) => opening::open(node, assigned).await,
            _ => Ok(()),
        };
    };
    match job {
        Job::Open(_) => {}
        Job::Close => match node
            .meta()
            .read(|registry| cleanup::disposal(registry, group, Some(replica.created())))
        {
            Disposal::SetAside => set_aside(node, group, &replica).await,
            disposal => node.close(group, disposal).await,
        },
        Job::SetAside => {
            let has_diverged = replica.member().is_some_and(|member| member.has_diverged());
            if let Some(assigned) = node.meta().assigned(group).filter(|_| has_diverged) {
                node.notify(Notice::Loss(
                    &assigned,
                    "it has continued without entries that a server had not synced when it lost power",
                ));
            }
            set_aside(node, group, &replica).await;
        }
        Job::Leave(assigned) => leave(node, &assigned, &replica).await?,
        Job::ChangeMembers(assigned) => change_members(node, &assigned, replica).await?,
        Job::InstallSnapshot => install_snapshot(node, group, &replica).await?,
        Job::Restart => restart::<N>(&replica).await,
        Job::Repair => repair(node, group, &replica)
            .await
            .inspect_err(|_| node.notify(Notice::RepairFailed(group)))?,
        Job::Recover => recovery::recover(node, group, &replica).await?,
        Job::SettleMissedPromotion(assigned) => settle_missed_promotion(node, &assigned, &replica).await?,
        Job::Run(Task::Configure(assigned)) if !confirm(node, &assigned).await => {}
        Job::Run(Task::Compare) => node.run_task(group, replica, Task::Compare).await?,
        Job::Run(task) => commit_task(node, group, replica, task).await?,
    }
    Ok(())
}

/// Runs a task that commits entries. It blocks the stream's other jobs, so it must itself trigger the recovery of a
/// lost quorum.
async fn commit_task<N: Node>(node: &N, group: u64, replica: N::Replica, task: Task) -> Result<(), String> {
    let mut task = node.run_task(group, replica, task);
    loop {
        if let Some(outcome) = timeout::<N::Rt, _>(CHANGE_TIMEOUT, &mut task).await {
            return outcome;
        }
        if let Some(replica) = node.replica(group) {
            recovery::recover(node, group, &replica).await?;
        }
    }
}

pub(super) async fn set_aside<N: Node>(node: &N, group: u64, replica: &N::Replica) {
    let ((account, name), messages) = (replica.name(), replica.messages());
    tracing::info!(
        "Closing the replica of stream '{account} > {name}' with {messages} messages: the stream has continued without it"
    );
    node.meta().reconciler.set_aside.lock().insert(group);
    node.close(group, Disposal::SetAside).await;
}

/// Deletes a replica that is no longer assigned, once the stream's leader continues without it. Until then the group may need its
/// vote or its data.
async fn leave<N: Node>(node: &N, assigned: &Assigned, replica: &N::Replica) -> Result<(), String> {
    let Some(disposal) = release(node, assigned, replica).await else {
        if replica.is_leader() {
            return repair(node, assigned.group, replica)
                .await
                .inspect_err(|_| node.notify(Notice::RepairFailed(assigned.group)));
        }
        sleep::<N::Rt>(POLL_INTERVAL).await;
        return install_snapshot(node, assigned.group, replica).await;
    };
    if disposal == Disposal::SetAside {
        set_aside(node, assigned.group, replica).await;
        return Ok(());
    }
    let ((account, name), messages) = (replica.name(), replica.messages());
    tracing::info!(
        "Removing the replica of stream '{account} > {name}' with {messages} messages: the stream is on other servers now"
    );
    node.close(assigned.group, disposal).await;
    Ok(())
}

async fn release<N: Node>(node: &N, assigned: &Assigned, replica: &N::Replica) -> Option<Disposal> {
    let (group, last) = (assigned.group, || {
        replica.member().and_then(|member| member.last())
    });
    if seeded::has("dropped-early") {
        return Some(Disposal::Moved);
    }
    let before = last();
    let replies = ask_all(node, &assigned.members, &rpc::LeadsWithout { group }).await;
    let (leader, _) = replies.into_iter().find(|(_, continues)| *continues)?;
    let mut disposal = Disposal::Moved;
    if let Some(member) = replica.member() {
        let LocalCopy::Replica(copy) = ask(node, leader, &rpc::Inspect { group, placed: 0 }).await?? else {
            return None;
        };
        if copy.epoch < member.epoch() {
            return None;
        } else if !member.may_follow(copy.epoch) {
            disposal = Disposal::SetAside;
        }
    }
    // The stream may have been moved back meanwhile.
    (confirm(node, assigned).await && last() == before).then_some(disposal)
}

async fn change_members<N: Node>(node: &N, assigned: &Assigned, replica: N::Replica) -> Result<(), String> {
    // Read before the confirmation: voters take over only if their joint membership was committed while they were still
    // assigned. A later deletion of the stream then finds them.
    let committed = replica.member().map(|member| member.applied_state().members);
    let is_current = confirm(node, assigned).await;
    let (true, Some(member), Some(committed)) = (is_current, replica.member(), committed) else {
        return Ok(());
    };
    if is_usurped(node, assigned, member.epoch()).await {
        set_aside(node, assigned.group, &replica).await;
        return Ok(());
    }
    if !replica.consumer_servers().is_subset(&assigned.members) {
        // Consumer groups need their servers until they have passed their last acks to the stream.
        sleep::<N::Rt>(POLL_INTERVAL).await;
        return recovery::recover(node, assigned.group, &replica).await;
    }
    let outcome = match next_step(node.me(), &member.status().members, &assigned.members) {
        Step::TransferLeadership => {
            let mut peers = node.peers();
            peers.retain(|peer| assigned.members.contains(&peer.id));
            node.transfer_stream_leadership(replica, peers).await
        }
        Step::Change(members) => {
            let limit = CHANGE_TIMEOUT + member.answer_delay() * 4;
            let change = timeout::<N::Rt, _>(limit, member.advance_members(&members, &committed));
            // The new servers of a deleted stream never answer, and its deletion waits for this job.
            match cancel_on(await_deleted(node, assigned.group), change).await {
                // A large stream takes many attempts to catch up. Returning lets a cancelled move end them.
                None | Some(Some(Ok(()) | Err(ChangeError::Behind(_)))) => Ok(()),
                Some(Some(Err(error))) => Err(error.to_string()),
                Some(None) => Err("the membership change timed out".into()),
            }
        }
    };
    if outcome.is_err()
        && let Some(replica) = node.replica(assigned.group)
    {
        // A leader does not notice by itself that online servers have lost their replicas.
        recovery::recover(node, assigned.group, &replica).await?;
    }
    outcome
}

async fn settle_missed_promotion<N: Node>(
    node: &N,
    assigned: &Assigned,
    replica: &N::Replica,
) -> Result<(), String> {
    let epoch = replica.member().map_or(u64::MAX, |member| member.epoch());
    if is_usurped(node, assigned, epoch).await {
        set_aside(node, assigned.group, replica).await;
        return Ok(());
    }
    recovery::recover(node, assigned.group, replica).await?;
    // The promoted replica's server may be offline for long.
    sleep::<N::Rt>(POLL_INTERVAL).await;
    Ok(())
}

/// Whether an assigned server leads the group in a later epoch than this leader. If this server is no longer assigned, that leader
/// never calls it, and an only voter would lead for ever.
async fn is_usurped<N: Node>(node: &N, assigned: &Assigned, epoch: u64) -> bool {
    let mut rivals = &assigned.members & &node.online();
    rivals.retain(|id| *id != node.me() && node.claims_leadership(*id, assigned.group));
    if rivals.is_empty() || seeded::has("usurper-ignored") {
        return false;
    }
    let (group, placed) = (assigned.group, 0);
    let replies = ask_all(node, &rivals, &rpc::Inspect { group, placed }).await;
    let is_later =
        |reply| matches!(reply, Some(LocalCopy::Replica(copy)) if copy.leads && copy.epoch > epoch);
    replies.into_values().any(is_later)
}

async fn await_deleted<N: Node>(node: &N, group: u64) {
    while node.meta().assigned(group).is_some() {
        sleep::<N::Rt>(POLL_INTERVAL).await;
    }
}

async fn install_snapshot<N: Node>(node: &N, group: u64, replica: &N::Replica) -> Result<(), String> {
    if let Some(needed) = replica.needs_snapshot() {
        snapshots::install(node, group, replica, needed, snapshots::Purpose::CatchUp).await?;
        sleep::<N::Rt>(SETTLE_DELAY).await;
    }
    Ok(())
}

/// Replaces a member whose log has failed or was repaired. After a failed sync the member stays stopped until the server restarts.
async fn restart<N: Node>(replica: &N::Replica) {
    let is_due = replica.drive(|driver, _, _| {
        let member = driver.member();
        (member.has_failed() || member.must_restart()) && driver.raft.log().log().failure().is_none()
    });
    if is_due.await == Some(true)
        && let Some(member) = replica.suspend(None).await
    {
        let (account, name) = replica.name();
        match member.status().failure {
            Some(why) => tracing::warn!(
                "The replica of stream '{account} > {name}' rejoins its group after a failure: {why}"
            ),
            None => tracing::info!(
                "The replica of stream '{account} > {name}' rejoins its group with its repaired log"
            ),
        }
        replica.resume();
    }
    sleep::<N::Rt>(super::RETRY_DELAY).await;
}
