//! Authorizes a client operation against its permissions and the reserved subjects. Limits and response permissions are
//! left to the caller.

use crate::access::{Action, Party, decide};
use crate::permissions::Permissions;

/// Something a connection asks to do with a subject.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Operation {
    /// Publishes to a literal subject.
    Publish,
    /// Sets a reply subject on a published message.
    Reply,
    /// Subscribes to a subject or filter.
    Subscribe,
    /// Receives a message on a literal subject through a subscription that was [`Verdict::Filtered`].
    Receive,
    /// A server forwards a message, or interest in it, to another server. Reserved subjects are allowed.
    Relay,
    /// A server announces a subscription's interest to another server.
    Announce,
}

/// The result of authorizing an [`Operation`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Verdict {
    /// The operation is allowed.
    Allowed,
    /// The client may subscribe, but each message must pass [`Operation::Receive`].
    Filtered,
    /// The permissions deny it. Response permissions may still allow a publish.
    Denied,
    /// The subject or queue group is reserved for servers, regardless of permissions.
    Reserved,
}

impl Verdict {
    /// Whether the operation goes ahead.
    #[must_use]
    pub const fn is_allowed(self) -> bool {
        matches!(self, Self::Allowed | Self::Filtered)
    }
}

/// Decides whether a client with the permissions `user` (`None` allows everything) may perform `operation` on
/// `subject`. `queue` is the subscription's queue group.
///
/// ```
/// use natterjack_auth::{Operation, Verdict, authorize};
/// assert_eq!(authorize(None, Operation::Publish, b"orders.eu", None), Verdict::Allowed);
/// assert_eq!(authorize(None, Operation::Publish, b"$NRG.x", None), Verdict::Reserved);
/// ```
#[must_use]
pub fn authorize(
    user: Option<&Permissions>,
    operation: Operation,
    subject: &[u8],
    queue: Option<&[u8]>,
) -> Verdict {
    let by_lists = |action| user.map_or(Verdict::Allowed, |user| user.verdict(action, subject, queue));
    let action = match operation {
        Operation::Publish => Action::Publish,
        Operation::Reply => Action::Reply,
        Operation::Subscribe => Action::Subscribe,
        Operation::Receive => Action::Deliver,
        Operation::Relay => return by_lists(Action::Publish),
        Operation::Announce => return by_lists(Action::Subscribe),
    };
    decide(Party::Client, user, action, subject, queue)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Rule, SubjectRules};

    #[test]
    fn reserved_subjects_refuse_all_clients() {
        let all = Permissions::default();
        for user in [None, Some(&all)] {
            let verdict =
                |operation, subject: &str, queue| authorize(user, operation, subject.as_bytes(), queue);
            for subject in ["_GR_.a.b", "$GR.a", "$NRG.x"] {
                assert_eq!(verdict(Operation::Publish, subject, None), Verdict::Reserved);
            }
            for reply in [
                "$JS.ACK.S.C.1",
                "$JS.API.INFO",
                "_R_.x",
                "_GR_.x",
                "$GR.x",
                "$MQTT.JSA.stream.x",
            ] {
                assert_eq!(verdict(Operation::Reply, reply, None), Verdict::Reserved);
            }
            assert_eq!(
                verdict(Operation::Publish, "$JS.ACK.S.C.1", None),
                Verdict::Allowed
            );
            assert_eq!(verdict(Operation::Reply, "_INBOX.x", None), Verdict::Allowed);
            assert_eq!(
                verdict(Operation::Subscribe, "a", Some(b"_sys_")),
                Verdict::Reserved
            );
            assert_eq!(verdict(Operation::Subscribe, "$NRG.>", None), Verdict::Allowed);
            assert_eq!(verdict(Operation::Relay, "$NRG.x", None), Verdict::Allowed);
            assert_eq!(
                verdict(Operation::Announce, "a", Some(b"_sys_")),
                Verdict::Allowed
            );
        }
    }

    #[test]
    fn permissions_decide_the_rest() {
        let rules = |allow: &str, deny: &str| SubjectRules {
            allow: Some(vec![Rule::parse(allow).unwrap()]),
            deny: vec![Rule::parse(deny).unwrap()],
        };
        let user = Permissions {
            publish: rules("a.>", "a.x"),
            subscribe: rules("b.>", "b.x"),
            ..Permissions::default()
        };
        let verdict = |operation, subject: &str| authorize(Some(&user), operation, subject.as_bytes(), None);
        assert_eq!(verdict(Operation::Publish, "a.b"), Verdict::Allowed);
        assert_eq!(verdict(Operation::Publish, "a.x"), Verdict::Denied);
        assert_eq!(verdict(Operation::Relay, "a.x"), Verdict::Denied);
        assert_eq!(verdict(Operation::Announce, "c"), Verdict::Denied);
        assert_eq!(verdict(Operation::Subscribe, "b.y"), Verdict::Allowed);
        assert_eq!(verdict(Operation::Subscribe, "b.*"), Verdict::Filtered);
        assert_eq!(verdict(Operation::Subscribe, "c"), Verdict::Denied);
        // No list covers a subject with an empty token.
        assert_eq!(verdict(Operation::Subscribe, "b..y"), Verdict::Denied);
        assert_eq!(verdict(Operation::Publish, "a..b"), Verdict::Denied);
        assert_eq!(verdict(Operation::Receive, "b.x"), Verdict::Denied);
        assert_eq!(verdict(Operation::Receive, "b.y"), Verdict::Allowed);
        assert!(Verdict::Filtered.is_allowed() && !Verdict::Reserved.is_allowed());
    }
}
