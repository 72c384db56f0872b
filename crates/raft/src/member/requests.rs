//! Answers the requests of the group's other members.

use std::sync::atomic::Ordering;
use std::{fmt, io};

use bytes::Bytes;
use natterjack_store::LogIndex;
use openraft::AsyncRuntime;
use prost::Message as _;

use super::recovery::log_repair;
use super::replication::wire::{Append, Call, LogEnd, Reply, Response};
use super::{ElectionAction, Member, NeedsSnapshot, Position, ServerId, Vote, require_writable};

impl<Rt: AsyncRuntime> Member<Rt> {
    /// Handles a request that another member sent through its [`Transport`](super::Transport), and returns the response.
    ///
    /// # Errors
    /// When the request is malformed or from another epoch, or this member has stopped.
    pub async fn answer(&self, request: Bytes) -> io::Result<Bytes> {
        self.handle(Call::from_request(request.clone())?, request).await
    }

    /// Like [`Self::answer`], for a transport that has authenticated its `caller`.
    ///
    /// # Errors
    /// As [`Self::answer`], and when the request names another server as its sender.
    pub async fn answer_from(&self, caller: ServerId, request: Bytes) -> io::Result<Bytes> {
        let call = Call::from_request(request.clone())?;
        if call.sender().is_some_and(|(sender, _)| sender != caller) {
            let text = "the request is made in the name of another server";
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, text));
        }
        self.handle(call, request).await
    }

    async fn handle(&self, call: Call, request: Bytes) -> io::Result<Bytes> {
        let to_io_error = |error: &dyn fmt::Display| io::Error::other(error.to_string());
        self.check_epoch(&call)?;
        let sender = call.sender().map(|(server, _)| server);
        let has_waiting_reads = self.take_waiting_reads(&call);
        // Rare calls are boxed, so that the future of an append stays small.
        let reply = match call {
            Call::Append(_) | Call::SnapshotRequired(_) if !self.recovery.accepts_entries(sender) => {
                return Err(io::Error::other("the member is repairing its log"));
            }
            Call::Append(append) => self.on_append(append, has_waiting_reads).await?,
            Call::RequestVote(vote_request) if !self.recovery.may_vote_for(vote_request.last()) => {
                self.recovery.record_candidate(sender);
                Reply::refused(self.reporter.vote(), self.recovery.storage.extent().last)
            }
            Call::QueryLogEnd(_) => {
                if self.reporter.leader_term().is_some() {
                    // The caller may have missed the last entry or its commit, and may be about to serve reads.
                    self.lazy_replication.suspend(self.voter.voting.now());
                    self.act(ElectionAction::Beat);
                }
                let mut log_end = LogEnd::new(self.reporter.leader_term().is_some(), self.last());
                log_end.supply = self
                    .recovery
                    .storage
                    .journal()
                    .and_then(|log| log_repair::supply(log, request));
                log_end.servers.extend(self.status().members.all());
                Reply::LogEnd(log_end)
            }
            Call::ReadIndex(follower) => self.on_read_question(follower).await?,
            Call::ConfirmTerm(leader) => self.on_probe(&leader)?,
            Call::RequestVote(vote_request) if vote_request.pre => {
                self.voter.pre_vote(&vote_request.into_raft()?)
            }
            Call::RequestVote(vote_request) => {
                let is_transfer = vote_request.is_transfer;
                Box::pin(self.voter.vote(vote_request.into_raft()?, is_transfer)).await?
            }
            Call::TransferLeader(transfer) => {
                let request = transfer.into_raft::<Rt>()?;
                self.voter.close_tail();
                // A new replica may be asked to lead as soon as it has the leader's whole log. That also completes its
                // recovery.
                if *request.to_node_id() == self.me
                    && !self.has_damaged_log()
                    && self.last().is_some()
                    && request.last_log_id().copied().map(Position::from_raft) == self.last()
                {
                    self.finish_recovery();
                }
                Reply::TransferAccepted(
                    !self.is_recovering()
                        && Box::pin(self.raft.handle_transfer_leader(request))
                            .await
                            .map_err(|e| to_io_error(&e))?
                            .is_ok(),
                )
            }
            Call::SnapshotRequired(notice) => {
                let (vote, at) = notice.read()?;
                // A member may have applied entries that it could not sync, and the leader would count those as stored.
                require_writable(self.recovery.storage.as_ref())?;
                self.on_snapshot_required(vote, at)
            }
        };
        let response = Response {
            reply: Some(reply),
            has_waiting_reads,
            is_recovering: self.is_recovering(),
            asks_before_reads: self.lazy_replication.is_until_read(),
        };
        Ok(response.encode_to_vec().into())
    }

    async fn on_append(&self, append: Append, has_waiting_reads: bool) -> io::Result<Reply> {
        self.min_matched.store(append.min_matched, Ordering::Relaxed);
        if !append.is_empty() {
            // The leader still has the next entries, so no snapshot is needed.
            *self.recovery.needs_snapshot.lock() = None;
        }
        let committed = append.committed;
        let request = append.into_raft::<Rt>()?;
        let ids = request.entries.iter().map(|entry| entry.log_id);
        self.check_history(
            request
                .prev_log_id
                .into_iter()
                .chain(ids)
                .map(Position::from_raft),
        )?;
        let commit = request.leader_commit.map_or(0, |id| id.index.saturating_add(1));
        self.leader_commit
            .fetch_max(commit.max(committed), Ordering::Relaxed);
        if let Some(commit) = self.leader_commit() {
            self.catch_up_to.fetch_min(commit.0, Ordering::Relaxed);
        }
        let may_defer = self.lazy_replication.is_enabled(self.voter.voting.now(), true) && !has_waiting_reads;
        let reply = self.voter.append(request, may_defer).await;
        self.has_leader_contact.store(reply.is_ok(), Ordering::Relaxed);
        reply
    }

    /// Handles the leader's notice that it has purged the entries which this member needs, and has a checkpoint at
    /// `at`.
    fn on_snapshot_required(&self, vote: Vote, at: LogIndex) -> Reply {
        if let Some(own) = self.reporter.vote().filter(|own| own.term > vote.term) {
            return Reply::higher(own);
        }
        let is_applied = self
            .reporter
            .applied_state()
            .at
            .is_some_and(|own| own.index >= at);
        let leader = vote.server;
        *self.recovery.needs_snapshot.lock() = (!is_applied).then_some(NeedsSnapshot { leader, at });
        Reply::HasSnapshot(is_applied)
    }
}
