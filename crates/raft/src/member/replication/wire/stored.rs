//! The encoding of votes and applied state on disk.

use std::io;

use bytes::Bytes;
use prost::Message;

use super::{Ballot, LogId, Membership, ballot, log_id, members, membership, positions, vote};
use crate::member::log::applied_state::AppliedState;
use crate::member::log::body::{Position, Vote};

/// An [`AppliedState`].
#[derive(Clone, PartialEq, Eq, Message)]
struct StoredAppliedState {
    #[prost(message, optional, tag = "1")]
    at: Option<LogId>,
    #[prost(message, optional, tag = "2")]
    members: Option<Membership>,
    #[prost(message, optional, tag = "3")]
    members_at: Option<LogId>,
}

/// Encodes a vote and the recovering flag for storage.
pub(crate) fn encode_vote(vote: Option<Vote>, is_recovering: bool) -> Vec<u8> {
    let ballot = vote.and_then(|vote| ballot(vote.to_raft())).unwrap_or_default();
    Ballot {
        is_recovering,
        ..ballot
    }
    .encode_to_vec()
}

pub(crate) fn decode_vote(bytes: &[u8]) -> io::Result<(Option<Vote>, bool)> {
    let ballot = Ballot::decode(bytes).map_err(io::Error::other)?;
    let is_recovering = ballot.is_recovering;
    let vote = Vote::from_raft(vote(Some(ballot))?);
    Ok((Some(vote).filter(|vote| vote.term > 0), is_recovering))
}

pub(crate) fn encode_applied_state(applied_state: &AppliedState) -> Vec<u8> {
    let id = |at: Position| log_id(at.to_raft());
    let stored = StoredAppliedState {
        at: applied_state.at.map(id),
        members: Some(membership(&applied_state.members)),
        members_at: applied_state.members_at.map(id),
    };
    stored.encode_to_vec()
}

pub(crate) fn decode_applied_state(bytes: Bytes) -> io::Result<AppliedState> {
    let stored = StoredAppliedState::decode(bytes).map_err(io::Error::other)?;
    let at = |id| Ok::<_, io::Error>(positions(id)?.map(Position::from_raft));
    Ok(AppliedState {
        at: at(stored.at)?,
        members: members(stored.members.unwrap_or_default()),
        members_at: at(stored.members_at)?,
    })
}
