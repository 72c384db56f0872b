//! The last applied entry and the membership at that entry, stored as a trailer of each checkpoint.

use std::io;

use bytes::Bytes;
use natterjack_store::MemberLog;

use super::body::{Members, Position, ServerId};
use super::journal_log::position;
use crate::member::replication::wire;

/// The last bytes of a checkpoint that has this trailer.
const MAGIC: [u8; 8] = *b"NJMARK01";

/// How far a driver has applied the log. It is stored in checkpoints, and a member starts from it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AppliedState {
    /// The last applied entry.
    pub at: Option<Position>,
    /// The membership as of that entry.
    pub members: Members,
    /// The entry that set the membership.
    pub members_at: Option<Position>,
}

impl AppliedState {
    /// The applied state of an unreplicated stream that becomes a group with `me` as its only voter. The checkpoint of
    /// such a stream has no trailer.
    #[must_use]
    pub fn sole_voter(me: ServerId, log: &MemberLog) -> Self {
        let at = log.purged().map(position);
        Self {
            at,
            members: Members::voting([me]),
            members_at: at,
        }
    }

    /// Appends this value as a trailer to `state`, the driver's part of a checkpoint.
    pub fn encode(&self, state: &mut Vec<u8>) {
        let trailer = wire::stored::encode_applied_state(self);
        let len = u32::try_from(trailer.len()).unwrap_or(u32::MAX);
        state.extend_from_slice(&trailer);
        state.extend_from_slice(&len.to_le_bytes());
        state.extend_from_slice(&MAGIC);
    }

    /// Splits a checkpoint into the driver's state and the trailer. A checkpoint of an unreplicated stream has no
    /// trailer.
    ///
    /// # Errors
    /// When the trailer is corrupt.
    pub fn decode(state: &Bytes) -> io::Result<(Bytes, Option<Self>)> {
        let Some(rest) = state.strip_suffix(&MAGIC) else {
            return Ok((state.clone(), None));
        };
        let damaged = || {
            io::Error::new(
                io::ErrorKind::InvalidData,
                "the applied state in a checkpoint is corrupt",
            )
        };
        let (rest, len) = rest.split_last_chunk::<4>().ok_or_else(damaged)?;
        let len = usize::try_from(u32::from_le_bytes(*len)).map_err(io::Error::other)?;
        let start = rest.len().checked_sub(len).ok_or_else(damaged)?;
        let applied_state = wire::stored::decode_applied_state(state.slice(start..rest.len()))?;
        Ok((state.slice(..start), Some(applied_state)))
    }
}

#[cfg(test)]
mod tests {
    use natterjack_store::LogIndex;

    use super::*;

    #[test]
    fn the_trailer_round_trips_after_a_state() {
        let at = |term, index| Position {
            term,
            index: LogIndex(index),
        };
        let mut joint = Members::voting([1, 2, u64::MAX]);
        joint.voters.push([4].into());
        joint.learners.insert(9);
        let applied_states = [
            AppliedState::default(),
            AppliedState {
                at: Some(at(3, 70)),
                members: joint,
                members_at: Some(at(2, 7)),
            },
        ];
        for applied_state in applied_states {
            let mut state = b"state".to_vec();
            applied_state.encode(&mut state);
            let (rest, found) = AppliedState::decode(&state.into()).unwrap();
            assert_eq!((&rest[..], found), (&b"state"[..], Some(applied_state)));
        }
        let plain = Bytes::from_static(b"a state without");
        assert_eq!(AppliedState::decode(&plain).unwrap(), (plain, None));
        for damaged in [b"NJMARK01".to_vec(), b"\xff\xff\0\0NJMARK01".to_vec()] {
            assert!(AppliedState::decode(&damaged.into()).is_err());
        }
    }
}
