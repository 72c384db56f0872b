//! The permissions of a connection between a leaf node and its hub, as one side enforces them.

use natterjack_auth::access::{Action, Party, decide, is_internal};
use natterjack_auth::{Permissions, Rule, SubjectRules};
use natterjack_proto::route::SubjectPermission;
use natterjack_subject::is_literal;

use crate::server_link::announced;

/// Prefix of loop detection subjects.
pub(super) const LOOP: &[u8] = b"$LDS.";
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
    wanted: Option<Permissions>,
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
        let wanted = permissions.responses.map(|_| {
            let mut wanted = permissions.clone();
            wanted
                .publish
                .allow
                .iter_mut()
                .for_each(|allow| allow.extend(parse(RESPONSES)));
            wanted
        });
        Self {
            agreed: permissions.clone(),
            enforced: permissions,
            wanted,
            api: None,
            ignores_queue_entries: false,
        }
    }

    /// Also denies sending on the subjects `outgoing`, and accepting on `incoming`.
    pub(crate) fn denying<'a>(
        mut self,
        out: impl IntoIterator<Item = &'a str>,
        into: impl IntoIterator<Item = &'a str>,
    ) -> Self {
        let into = parse(into);
        self.enforced.subscribe.deny.extend(parse(out));
        for permissions in self.wanted.iter_mut().chain([&mut self.enforced]) {
            permissions.publish.deny.extend_from_slice(&into);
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
        self.wanted.is_some()
    }

    /// Whether this server may send a message on `subject` to the remote subscribers in `queue`.
    pub(crate) fn sends(&self, subject: &[u8], queue: Option<&[u8]>) -> bool {
        allows(&self.enforced, Action::Deliver, subject, queue)
    }

    /// Whether this server accepts messages on `subject`.
    pub(crate) fn takes(&self, subject: &[u8]) -> bool {
        let api = self.api.as_ref().filter(|_| subject.starts_with(b"$JS.API."));
        allows(api.unwrap_or(&self.enforced), Action::Publish, subject, None)
    }

    /// Whether this server accepts the remote server's interest in `subject`.
    pub(super) fn accepts_interest(&self, subject: &[u8], queue: Option<&[u8]>) -> bool {
        allows(&self.enforced, Action::Subscribe, subject, queue)
    }

    /// Whether this server may announce interest in `subject`.
    pub(crate) fn asks(&self, subject: &[u8], queue: Option<&[u8]>) -> bool {
        let api = self
            .api
            .as_ref()
            .filter(|_| subject == API.as_bytes() && queue.is_none());
        let wanted = api.or(self.wanted.as_ref()).unwrap_or(&self.enforced);
        let is_risky = self.ignores_queue_entries && queue.is_some() && is_literal(subject);
        allows(wanted, Action::Announce, subject, queue)
            && (!is_risky || allows(wanted, Action::Announce, subject, None))
    }

    /// Whether a rejected message on `subject` shows that the remote server ignores its permissions. That server cannot
    /// know this one's own deny entries or which responses are expected, and other versions treat internal subjects
    /// differently.
    pub(super) fn is_publish_violation(&self, subject: &[u8]) -> bool {
        !self.may_respond() && !is_internal(subject) && !allows(&self.agreed, Action::Publish, subject, None)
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
        (announced(&self.agreed.subscribe), announced(&publish))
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
            responses: None,
        })
    }
}

/// The JetStream setup of one side of a connection.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Side<'a> {
    /// The JetStream domain.
    pub(crate) domain: &'a str,
    /// Whether JetStream is enabled.
    pub(crate) has_jetstream: bool,
}

/// The subjects to deny between two separate JetStream systems.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SeparateSubjects {
    /// Subjects denied in both directions.
    pub(crate) both: Vec<&'static str>,
    /// API of the server's own domain; the server announces no interest in it.
    pub(crate) own: Option<String>,
    /// Line to log if the domains differ or the local server has no JetStream.
    pub(crate) line: Option<String>,
}

/// Returns the subjects to deny between the `local` JetStream and that of `remote_domain`. Follows nats-server's
/// `addLeafNodeConnection`.
pub(crate) fn apart(here: Side<'_>, there: &str) -> SeparateSubjects {
    let has_domains = !here.has_jetstream || here.domain != there;
    SeparateSubjects {
        both: JETSTREAM.to_vec(),
        own: (!here.domain.is_empty()).then(|| format!("$JS.{}.API.>", here.domain)),
        line: has_domains.then(|| {
            format!(
                "JetStream using domains: local {:?}, remote {there:?}",
                here.domain
            )
        }),
    }
}

/// Parses the permissions in a remote server's INFO. Invalid entries are ignored.
fn decode(told: Option<&SubjectPermission>) -> SubjectRules {
    let Some(told) = told else {
        return SubjectRules::default();
    };
    let rules = |texts: &[String]| parse(texts.iter().map(String::as_str));
    SubjectRules {
        allow: (!told.allow.is_empty()).then(|| rules(&told.allow)),
        deny: rules(&told.deny),
    }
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
        assert_eq!(announced(&decode(Some(&import))).as_ref(), Some(&import));
        assert_eq!(announced(&SubjectRules::default()), None);
        let rules = Rules::decode(Some(&import), Some(&export)).denying(["p.secret"], ["s.secret"]);
        let sends = |subject: &str| rules.sends(subject.as_bytes(), None);
        assert!(sends("p.a") && !sends("$JS.ACK.S.c.1.1.1.1.0") && !sends("_R_.x"));
        assert!(!sends("q.a") && !sends("p.secret") && !sends("_INBOX.a"));
        let takes = |subject: &str| rules.takes(subject.as_bytes());
        assert!(takes("s.a") && takes("_INBOX.a") && !takes("s.x") && !takes("p.a") && !takes("s.secret"));
        let asks = |subject: &str| rules.asks(subject.as_bytes(), None);
        assert!(asks("s.a") && asks("s.*") && asks(">") && asks("$LDS.x") && !asks("s.x") && !asks("a.*"));
    }

    #[test]
    fn only_a_breach_of_the_agreed_permissions_is_a_violation() {
        let lists = decode(Some(&permission(&["a.>"], &["a.jobs admins"])));
        let permissions = Permissions {
            publish: lists.clone(),
            subscribe: lists,
            responses: None,
        };
        let rules = Rules::new(permissions).denying(["a.own"], ["a.own"]);
        assert!(rules.is_publish_violation(b"b") && rules.is_subscribe_violation(b"b", Some(b"q")));
        for subject in ["a.own", "$JS.ACK.S.c.1.1.1.1.0", "$MQTT.msgs.b"].map(str::as_bytes) {
            assert!(!rules.takes(subject) && !rules.is_publish_violation(subject));
            assert!(!rules.accepts_interest(subject, None) && !rules.is_subscribe_violation(subject, None));
        }
        let admins = Some(&b"admins"[..]);
        assert!(
            !rules.accepts_interest(b"a.jobs", admins) && !rules.is_subscribe_violation(b"a.jobs", admins)
        );
    }

    #[test]
    fn jetstream_stays_on_its_side() {
        let with = |domain| Side {
            domain,
            has_jetstream: true,
        };
        let both = vec!["$JS.API.>", "$KV.>", "$OBJ.>"];
        let same = apart(with(""), "");
        assert_eq!((&same.both, same.own, same.line), (&both, None, None));
        let other = apart(with("L"), "H");
        assert_eq!(other.own.as_deref(), Some("$JS.L.API.>"));
        let line = "JetStream using domains: local \"L\", remote \"H\"";
        assert_eq!(other.line.as_deref(), Some(line));
        let none = apart(Side::default(), "");
        assert_eq!(
            none.line.as_deref(),
            Some("JetStream using domains: local \"\", remote \"\"")
        );
    }
}
