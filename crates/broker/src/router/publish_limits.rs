//! Adds the publish permissions of a restricted connection to requests that may set a dead-letter subject. See
//! [`natterjack_jsapi::extensions::publish_limits`].

use natterjack_auth::{Rule, SubjectRules};
use natterjack_jsapi::extensions::publish_limits::{HEADER, encode, may_name_subject};
use natterjack_proto::headers::{self, Headers, VERSION_LINE};

use super::message::{Routed, Via};

/// A request with the limits of its sender.
pub(super) struct LimitedRequest {
    headers_len: usize,
    body: Vec<u8>,
}

impl LimitedRequest {
    /// Adds the permissions of the client or leaf node that has sent `message`, a request on `to` that creates consumers.
    #[cold]
    pub(super) fn of_sender(to: &[u8], message: &Routed<'_>) -> Option<Self> {
        if let Via::Leaf(leaf) = message.via {
            return Self::new(to, message, &leaf.rules.enforced().publish);
        }
        let permissions = message.from?.state.lock().permissions.clone()?;
        Self::new(to, message, &permissions.publish)
    }

    /// Returns `None` if `rules` allow everything, or the request cannot name a dead-letter subject.
    #[cold]
    pub(super) fn new(to: &[u8], message: &Routed<'_>, rules: &SubjectRules) -> Option<Self> {
        if (rules.allow.is_none() && rules.deny.is_empty()) || !may_name_subject(to, message.payload()) {
            return None;
        }
        fn subject(rule: &Rule) -> &[u8] {
            rule.subject.as_bytes()
        }
        let everything = rules.allow.is_none().then_some(&b">"[..]);
        let allow = rules.allow.iter().flatten().map(subject).chain(everything);
        let mut own = Vec::new();
        Headers::new(message.headers()).copy_without(&mut own, |_| false);
        // First in the block, so that nothing in the sender's headers can hide it.
        let mut body = VERSION_LINE.to_vec();
        headers::push(&mut body, HEADER, &encode(allow, rules.deny.iter().map(subject)));
        body.extend_from_slice(&own[VERSION_LINE.len()..]);
        headers::finish(&mut body);
        let headers_len = body.len();
        body.extend_from_slice(message.payload());
        Some(Self { headers_len, body })
    }

    pub(super) fn apply<'a>(&'a self, message: &Routed<'a>) -> Routed<'a> {
        Routed {
            headers_len: self.headers_len,
            body: &self.body,
            shared: None,
            ..*message
        }
    }
}
