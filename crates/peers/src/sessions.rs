//! The open channels to all servers, and the choice of the channel for a call.

use std::collections::HashMap;
use std::sync::Arc;

use natterjack_raft::member::{Channel, ServerId};

use super::session::{Role, Session};

/// The channels to one incarnation of a server: at most one for each kind and role.
struct PeerSessions {
    incarnation: u64,
    sessions: Vec<(Channel, Arc<Session>)>,
}

/// Open channels, by server.
#[derive(Default)]
pub(super) struct Sessions(HashMap<ServerId, PeerSessions>);

impl Sessions {
    /// Adds a channel to `peer`. Closes the channel that it replaces, and all channels to an earlier incarnation.
    pub(super) fn insert(&mut self, peer: ServerId, incarnation: u64, kind: Channel, session: &Arc<Session>) {
        let entry = self.0.entry(peer).or_insert_with(|| PeerSessions {
            incarnation,
            sessions: Vec::new(),
        });
        let has_restarted = entry.incarnation != incarnation;
        let is_replaced = |(other_kind, other): &mut (Channel, Arc<Session>)| {
            has_restarted || (*other_kind == kind && other.role == session.role)
        };
        for (_, replaced) in entry.sessions.extract_if(.., is_replaced) {
            replaced.close();
        }
        entry.incarnation = incarnation;
        entry.sessions.push((kind, Arc::clone(session)));
    }

    /// Removes a channel that has closed.
    pub(super) fn remove(&mut self, peer: ServerId, session: &Arc<Session>) {
        if let Some(entry) = self.0.get_mut(&peer) {
            entry.sessions.retain(|(_, other)| !Arc::ptr_eq(other, session));
        }
    }

    /// The channel for calls to `peer`. Prefers one that this server dialled, so that replies do not queue behind the
    /// other server's calls when both servers can dial.
    pub(super) fn for_calls(&self, peer: ServerId, kind: Channel) -> Option<Arc<Session>> {
        let sessions = self.0.get(&peer)?.sessions.iter();
        let usable = sessions.filter(|(other, _)| *other == kind);
        let (_, best) = usable.min_by_key(|(_, session)| session.role == Role::Accepted)?;
        Some(Arc::clone(best))
    }

    pub(super) fn close_all(&self) {
        for (_, session) in self.0.values().flat_map(|entry| &entry.sessions) {
            session.close();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(sessions: &mut Sessions, incarnation: u64, role: Role) -> Arc<Session> {
        let session = Arc::new(Session::new(role).0);
        sessions.insert(1, incarnation, Channel::Bulk, &session);
        session
    }

    fn chosen(sessions: &Sessions) -> Option<Role> {
        sessions.for_calls(1, Channel::Bulk).map(|session| session.role)
    }

    #[test]
    fn calls_take_a_dialled_channel_or_else_an_accepted_one() {
        let mut sessions = Sessions::default();
        add(&mut sessions, 1, Role::Accepted);
        let dialled = add(&mut sessions, 1, Role::Dialled);
        assert_eq!(chosen(&sessions), Some(Role::Dialled));
        sessions.remove(1, &dialled);
        assert_eq!(chosen(&sessions), Some(Role::Accepted));
        assert!(sessions.for_calls(1, Channel::Quick).is_none());
    }

    #[test]
    fn a_channel_closes_those_that_it_replaces() {
        let mut sessions = Sessions::default();
        let before_restart = add(&mut sessions, 1, Role::Dialled);
        let first = add(&mut sessions, 2, Role::Accepted);
        assert!(before_restart.is_closed());
        let second = add(&mut sessions, 2, Role::Accepted);
        assert!(first.is_closed() && !second.is_closed());
    }
}
