//! The permissions of a connection between a leaf node and its hub, as one side enforces them.

use natterjack_auth::access::{Action, Party, decide, is_extension, is_internal};
use natterjack_auth::{Permissions, Rule, SubjectRules};
use natterjack_proto::route::SubjectPermission;
use natterjack_subject::is_literal;
use natterjack_subject::transform::account::AccountFunctions;

use crate::link::encode_permissions;

/// Prefix of loop detection subjects.
pub(super) const LOOP_PREFIX: &[u8] = b"$LDS.";
/// The server's own JetStream API.
const API: &str = "$JS.API.>";
/// JetStream subjects that are denied between separate JetStream systems.
const JETSTREAM: [&str; 3] = [API, "$KV.>", "$OBJ.>"];
/// Common reply subjects. Interest in them is announced to a leaf node with `allow_responses`, and each message must
/// answer a request.
const RESPONSES: [&str; 3] = ["_INBOX.>", "_R_.>", "$JS.ACK.>"];

/// Subjects allowed and denied on a connection. As for a client, `publish` limits the messages that come from the other
/// server, and `subscribe` those that go to it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Rules {
    /// The permissions that both servers know from the handshake.
    agreed: Permissions,
    /// `agreed` plus this server's own deny entries.
    enforced: Permissions,
    /// `enforced` plus the reply subjects, if the remote server has `allow_responses`.
    with_responses: Option<Permissions>,
    /// The permissions for requests to this server's JetStream API, if it accepts them despite its own deny entries.
    api: Option<Permissions>,
    /// Set for a hub that closes the connection on interest in a literal subject that only a queue group entry allows.
    pub(super) ignores_queue_entries: bool,
}

fn parse<'a>(texts: impl IntoIterator<Item = &'a str>) -> Vec<Rule> {
    texts
        .into_iter()
        .filter_map(|text| Rule::parse(text).ok())
        .collect()
}

fn allows(permissions: &Permissions, action: Action, subject: &[u8], queue: Option<&[u8]>) -> bool {
    decide(Party::Leaf, Some(permissions), action, subject, queue).is_allowed()
}

impl Rules {
    /// The rules for a server with these permissions.
    pub(crate) fn new(permissions: Permissions) -> Self {
        let with_responses = permissions.responses.map(|_| {
            let mut with_responses = permissions.clone();
            with_responses
                .publish
                .allow
                .iter_mut()
                .for_each(|allow| allow.extend(parse(RESPONSES)));
            with_responses
        });
        Self {
            agreed: permissions.clone(),
            enforced: permissions,
            with_responses,
            api: None,
            ignores_queue_entries: false,
        }
    }

    /// The permissions that this server enforces.
    pub(crate) const fn enforced(&self) -> &Permissions {
        &self.enforced
    }

    /// Also denies sending on the subjects `outgoing`, and accepting on `incoming`.
    pub(crate) fn denying<'a>(
        mut self,
        outgoing: impl IntoIterator<Item = &'a str>,
        incoming: impl IntoIterator<Item = &'a str>,
    ) -> Self {
        let incoming = parse(incoming);
        self.enforced.subscribe.deny.extend(parse(outgoing));
        for permissions in self.with_responses.iter_mut().chain([&mut self.enforced]) {
            permissions.publish.deny.extend_from_slice(&incoming);
        }
        self
    }

    /// Keeps the JetStream API open to the remote server as far as the current rules allow, even if it is denied later.
    pub(super) fn offering_api(mut self) -> Self {
        self.api = Some(self.enforced.clone());
        self
    }

    /// Whether the other server may answer requests on subjects that it cannot publish to.
    pub(crate) const fn may_respond(&self) -> bool {
        self.with_responses.is_some()
    }

    /// Whether this server may send a message on `subject` to the remote subscribers in `queue`.
    pub(crate) fn may_send(&self, subject: &[u8], queue: Option<&[u8]>) -> bool {
        allows(&self.enforced, Action::Deliver, subject, queue)
    }

    /// Whether this server accepts messages on `subject`.
    pub(crate) fn may_receive(&self, subject: &[u8]) -> bool {
        let api = self.api.as_ref().filter(|_| subject.starts_with(b"$JS.API."));
        allows(api.unwrap_or(&self.enforced), Action::Publish, subject, None)
    }

    /// Whether this server accepts the remote server's interest in `subject`.
    pub(super) fn accepts_interest(&self, subject: &[u8], queue: Option<&[u8]>) -> bool {
        allows(&self.enforced, Action::Subscribe, subject, queue)
    }

    /// Whether this server may announce interest in `subject`.
    pub(crate) fn may_announce(&self, subject: &[u8], queue: Option<&[u8]>) -> bool {
        let api = self
            .api
            .as_ref()
            .filter(|_| subject == API.as_bytes() && queue.is_none());
        let permissions = api.or(self.with_responses.as_ref()).unwrap_or(&self.enforced);
        let is_risky = self.ignores_queue_entries && queue.is_some() && is_literal(subject);
        allows(permissions, Action::Announce, subject, queue)
            && (!is_risky || allows(permissions, Action::Announce, subject, None))
    }

    /// Whether a rejected message on `subject` shows that the remote server ignores its permissions. That server cannot
    /// know this one's own deny entries or which responses are expected, and other versions treat internal subjects
    /// and extensions differently.
    pub(super) fn is_publish_violation(&self, subject: &[u8]) -> bool {
        !self.may_respond()
            && !is_internal(subject)
            && !is_extension(subject)
            && !allows(&self.agreed, Action::Publish, subject, None)
    }

    /// Like [`Self::is_publish_violation`], for rejected interest. nats-server announces every queue group of an
    /// allowed subject, and wildcards are filtered per message.
    pub(super) fn is_subscribe_violation(&self, subject: &[u8], queue: Option<&[u8]>) -> bool {
        let allows = |queue| allows(&self.agreed, Action::Subscribe, subject, queue);
        is_literal(subject) && !is_internal(subject) && !allows(None) && !allows(queue)
    }

    /// The permissions to send to a leaf node: those for subscribing, and those for publishing.
    pub(super) fn encode(&self) -> (Option<SubjectPermission>, Option<SubjectPermission>) {
        let mut publish = self.agreed.publish.clone();
        // An empty list means no restriction, which also lets responses on other reply subjects through.
        if let Some(allow) = publish
            .allow
            .as_mut()
            .filter(|allow| !allow.is_empty() && self.may_respond())
        {
            allow.extend(parse(RESPONSES));
        }
        (
            encode_permissions(&self.agreed.subscribe),
            encode_permissions(&publish),
        )
    }

    /// Whether the other server may subscribe to some subjects in certain queue groups only.
    pub(super) fn has_queue_entries(&self) -> bool {
        let mut allow = self.agreed.subscribe.allow.iter().flatten();
        allow.any(|rule| rule.queue.is_some())
    }

    /// The rules of a leaf node whose hub lets it subscribe to `import` and publish to `export`.
    pub(super) fn decode(import: Option<&SubjectPermission>, export: Option<&SubjectPermission>) -> Self {
        Self::new(Permissions {
            publish: decode(import),
            subscribe: decode(export),
            ..Permissions::default()
        })
    }
}

/// The JetStream setup of one side of a connection.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct JetStreamSide<'a> {
    /// The JetStream domain.
    pub domain: &'a str,
    /// Whether JetStream is enabled.
    pub has_jetstream: bool,
}

/// The subjects to deny between two separate JetStream systems.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct IsolationRules {
    /// Subjects denied in both directions.
    pub(crate) deny_both_ways: Vec<&'static str>,
    /// API of the server's own domain; the server announces no interest in it.
    pub(crate) own_api: Option<String>,
    /// Line to log if the domains differ or the local server has no JetStream.
    pub(crate) log_line: Option<String>,
}

/// Returns the subjects to deny between the `local` JetStream and that of `remote_domain`. Follows nats-server's
/// `addLeafNodeConnection`.
pub(crate) fn isolation_rules(local: JetStreamSide<'_>, remote_domain: &str) -> IsolationRules {
    let has_domains = !local.has_jetstream || local.domain != remote_domain;
    IsolationRules {
        deny_both_ways: JETSTREAM.to_vec(),
        own_api: (!local.domain.is_empty()).then(|| format!("$JS.{}.API.>", local.domain)),
        log_line: has_domains.then(|| {
            format!(
                "JetStream using domains: local {:?}, remote {remote_domain:?}",
                local.domain
            )
        }),
    }
}

/// Parses the permissions in a remote server's INFO. Invalid entries are ignored.
fn decode(permission: Option<&SubjectPermission>) -> SubjectRules {
    let Some(permission) = permission else {
        return SubjectRules::default();
    };
    let rules = |texts: &[String]| parse(texts.iter().map(String::as_str));
    SubjectRules {
        allow: (!permission.allow.is_empty()).then(|| rules(&permission.allow)),
        deny: rules(&permission.deny),
    }
}

/// A remote's deny list, for the link between the accounts `leaf` and `hub`. An invalid function stays as it is.
pub(super) fn expand_denied(subjects: &[String], leaf: &str, hub: &str) -> Vec<String> {
    let functions = AccountFunctions::of(leaf).linked_to(hub);
    let expand = |subject: &String| functions.expand(subject).unwrap_or_else(|_| subject.clone());
    subjects.iter().map(expand).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn permission(allow: &[&str], deny: &[&str]) -> SubjectPermission {
        let texts = |list: &[&str]| list.iter().map(|text| (*text).to_owned()).collect();
        SubjectPermission {
            allow: texts(allow),
            deny: texts(deny),
        }
    }

    #[test]
    fn a_leaf_node_obeys_the_permissions_of_its_hub() {
        // nats-server sends this for a user that may publish to p.> and subscribe to s.>, but not to s.x.
        let import = permission(&["s.>", "_INBOX.>"], &["s.x"]);
        let export = permission(&["p.>"], &[]);
        assert_eq!(encode_permissions(&decode(Some(&import))).as_ref(), Some(&import));
        assert_eq!(encode_permissions(&SubjectRules::default()), None);
        let rules = Rules::decode(Some(&import), Some(&export)).denying(["p.secret"], ["s.secret"]);
        let may_send = |subject: &str| rules.may_send(subject.as_bytes(), None);
        assert!(may_send("p.a") && !may_send("$JS.ACK.S.c.1.1.1.1.0") && !may_send("_R_.x"));
        assert!(!may_send("q.a") && !may_send("p.secret") && !may_send("_INBOX.a"));
        let may_receive = |subject: &str| rules.may_receive(subject.as_bytes());
        assert!(
            may_receive("s.a")
                && may_receive("_INBOX.a")
                && !may_receive("s.x")
                && !may_receive("p.a")
                && !may_receive("s.secret")
        );
        let may_announce = |subject: &str| rules.may_announce(subject.as_bytes(), None);
        assert!(
            may_announce("s.a")
                && may_announce("s.*")
                && may_announce(">")
                && may_announce("$LDS.x")
                && !may_announce("s.x")
                && !may_announce("a.*")
        );
    }

    #[test]
    fn only_a_breach_of_the_agreed_permissions_is_a_violation() {
        let lists = decode(Some(&permission(&["a.>"], &["a.jobs admins"])));
        let permissions = Permissions {
            publish: lists.clone(),
            subscribe: lists,
            ..Permissions::default()
        };
        let rules = Rules::new(permissions).denying(["a.own"], ["a.own"]);
        assert!(rules.is_publish_violation(b"b") && rules.is_subscribe_violation(b"b", Some(b"q")));
        for subject in ["a.own", "$JS.ACK.S.c.1.1.1.1.0", "$MQTT.msgs.b"].map(str::as_bytes) {
            assert!(!rules.may_receive(subject) && !rules.is_publish_violation(subject));
            assert!(!rules.accepts_interest(subject, None) && !rules.is_subscribe_violation(subject, None));
        }
        let admins = Some(&b"admins"[..]);
        assert!(
            !rules.accepts_interest(b"a.jobs", admins) && !rules.is_subscribe_violation(b"a.jobs", admins)
        );
    }

    #[test]
    fn separate_jetstreams_are_isolated() {
        let with = |domain| JetStreamSide {
            domain,
            has_jetstream: true,
        };
        let both = vec!["$JS.API.>", "$KV.>", "$OBJ.>"];
        let same = isolation_rules(with(""), "");
        assert_eq!(
            (&same.deny_both_ways, same.own_api, same.log_line),
            (&both, None, None)
        );
        let other = isolation_rules(with("L"), "H");
        assert_eq!(other.own_api.as_deref(), Some("$JS.L.API.>"));
        let line = "JetStream using domains: local \"L\", remote \"H\"";
        assert_eq!(other.log_line.as_deref(), Some(line));
        let none = isolation_rules(JetStreamSide::default(), "");
        assert_eq!(
            none.log_line.as_deref(),
            Some("JetStream using domains: local \"\", remote \"\"")
        );
    }
}
