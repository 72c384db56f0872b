//! The body of a request that needs a login. Its texts end up in protocol lines, so they are validated here.

use natterjack_jsapi::GoTime;
use natterjack_subject::{is_valid_literal, is_valid_subject};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::Failure;

const NAME_RULE: &str = "needs a name without spaces, dots, wildcards and slashes.";

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Operation {
    /// Only checks the login.
    Login,
    /// A page of messages in stream order.
    #[default]
    Messages,
    /// A page of subjects, each with its last message: the keys of a bucket, or the objects of a store.
    Latest,
    /// Subscribes to a subject.
    Follow,
    Consumer,
    DeadLetters,
    /// The whole configuration of the stream, or of the consumer if one is named. The next three choose their target in the same way.
    Config,
    /// What a new configuration would change and delete.
    Preview,
    Create,
    Update,
    /// How many messages a purge would delete.
    PreviewPurge,
    /// What deleting the consumer, or else the stream, would delete.
    PreviewDelete,
    /// What resetting the consumer would repeat and skip.
    PreviewReset,
    /// Publishes without waiting for a stream.
    Send,
    Publish,
    DeleteMessage,
    Purge,
    DeleteStream,
    StepDown,
    PauseConsumer,
    ResetConsumer,
    DeleteConsumer,
    Redrive,
    /// Unblocks the key of one dead letter.
    Skip,
    SkipAll,
}

/// A stream, as the JetStream API addresses it. Both names can be part of a protocol line.
#[derive(Debug, Clone)]
pub(super) struct Target {
    /// Empty for the domain of this server.
    pub(super) domain: String,
    pub(super) stream: String,
}

impl Target {
    /// The subject of an API call that names no stream.
    pub(super) fn account_api(&self, call: &str) -> String {
        match &*self.domain {
            "" => format!("$JS.API.{call}"),
            domain => format!("$JS.{domain}.API.{call}"),
        }
    }

    /// The subject of an API call for the stream.
    pub(super) fn api(&self, call: &str) -> String {
        format!("{}.{}", self.account_api(call), self.stream)
    }
}

/// Has no `Debug`, so that credentials cannot reach a log.
#[derive(Default, Deserialize)]
#[serde(default)]
#[expect(missing_debug_implementations, reason = "holds credentials")]
pub struct Request {
    user: String,
    password: String,
    token: String,
    jwt: String,
    nkey: String,
    /// The signature of `nonce`. The seed stays in the browser.
    sig: String,
    /// The nonce of the connection that waits for this request, if the login is signed.
    pub nonce: String,
    /// A custom inbox prefix, for users who may not subscribe to `_INBOX.>`.
    inbox_prefix: String,

    pub op: Operation,
    /// The account that the user must belong to. A login may leave it open.
    pub account: String,
    /// The JetStream domain, if it is not that of this server.
    domain: String,
    pub(super) stream: String,
    pub(super) consumer: String,
    /// The first sequence to read, or the one to delete, skip or reset to.
    pub(super) from: u64,
    /// Whether messages are read from newer to older.
    pub(super) backwards: bool,
    /// The last dead letter to read, by its own sequence.
    pub(super) until: Option<u64>,
    /// Selects dead letters by the sequence of their original.
    pub(super) original: Option<u64>,
    /// The start time when reading messages; the end of the pause when pausing a consumer.
    pub(super) time: String,
    /// A filter for reading; the subject for publishing.
    pub(super) subject: String,
    /// Text to search for.
    pub(super) contains: String,
    /// Subjects to skip.
    pub(super) offset: usize,
    /// Most messages to return.
    pub(super) limit: Option<usize>,
    /// Whether payloads are returned whole, for a download.
    pub(super) whole: bool,
    pub(super) headers: Vec<(String, String)>,
    pub(super) payload: String,
    /// A configuration in JSON. It is text, since a browser would round large numbers.
    pub(super) config: String,
    /// Identifies the configuration that the preview of an update was made for.
    pub(super) version: String,
}

/// Whether `text` can be part of a protocol line.
fn is_word(text: &str) -> bool {
    !text.chars().any(|c| c.is_whitespace() || c.is_control())
}

pub(super) fn is_literal(text: &str) -> bool {
    is_word(text) && is_valid_literal(text.as_bytes())
}

pub(super) fn is_filter(text: &str) -> bool {
    is_word(text) && is_valid_subject(text.as_bytes())
}

pub(super) fn is_name(text: &str) -> bool {
    !text.is_empty() && is_word(text) && !text.contains(['.', '*', '>', '/', '\\'])
}

pub(super) fn require(holds: bool, text: &str) -> Result<(), Failure> {
    if holds {
        Ok(())
    } else {
        Err(Failure::new(400, text))
    }
}

impl Request {
    /// Parses and validates a request.
    ///
    /// # Errors
    /// It is malformed, or has no credentials. The text never quotes the request.
    pub fn parse(body: &[u8]) -> Result<Self, Failure> {
        let request: Self = serde_json::from_slice(body).map_err(|_| {
            Failure::new(
                400,
                "The request is not valid JSON, or a field has the wrong type.",
            )
        })?;
        request.validate()?;
        // The login refuses a user whose secret it has not verified, but an auth callout may admit anonymous clients.
        let is_signed = !request.nkey.is_empty() && !request.sig.is_empty();
        if request.password.is_empty() && request.token.is_empty() && request.jwt.is_empty() && !is_signed {
            return Err(Failure::new(
                401,
                "Log in with a password, a token, an nkey or a credentials file.",
            ));
        }
        Ok(request)
    }

    fn validate(&self) -> Result<(), Failure> {
        let needs_stream = !matches!(self.op, Operation::Login | Operation::Follow | Operation::Send);
        require(
            !needs_stream || is_name(&self.stream),
            &format!("The stream {NAME_RULE}"),
        )?;
        require(
            self.consumer.is_empty() || is_name(&self.consumer),
            &format!("The consumer {NAME_RULE}"),
        )?;
        require(
            self.domain.is_empty() || is_name(&self.domain),
            "There is no such domain.",
        )?;
        let has_inbox = self.inbox_prefix.is_empty() || is_literal(&self.inbox_prefix);
        require(has_inbox, "The inbox prefix must be a subject without wildcards.")?;
        let is_optional = self.subject.is_empty() && self.op != Operation::Follow;
        require(
            is_optional || is_filter(&self.subject),
            "The subject is not valid.",
        )?;
        let has_time = self.time.is_empty() || GoTime::parse(&self.time).is_ok();
        require(has_time, "The time must look like 2025-01-31T12:00:00Z.")?;
        match self.op {
            Operation::Consumer
            | Operation::DeadLetters
            | Operation::PauseConsumer
            | Operation::PreviewReset
            | Operation::ResetConsumer
            | Operation::DeleteConsumer
            | Operation::Redrive
            | Operation::Skip
            | Operation::SkipAll => require(!self.consumer.is_empty(), "There is no such consumer."),
            Operation::Publish | Operation::Send => {
                require(
                    is_literal(&self.subject),
                    "Publish to a subject without wildcards.",
                )?;
                let is_header = |(name, value): &(String, String)| {
                    let is_name = !name.is_empty() && name.bytes().all(|b| b.is_ascii_graphic() && b != b':');
                    is_name && !value.contains(['\r', '\n'])
                };
                require(self.headers.iter().all(is_header), "A header is not valid.")
            }
            _ => Ok(()),
        }
    }

    /// Whether the request can change anything.
    pub const fn is_action(&self) -> bool {
        !matches!(
            self.op,
            Operation::Login
                | Operation::Messages
                | Operation::Latest
                | Operation::Follow
                | Operation::Consumer
                | Operation::DeadLetters
                | Operation::Config
                | Operation::Preview
                | Operation::PreviewPurge
                | Operation::PreviewDelete
                | Operation::PreviewReset
        )
    }

    pub(super) fn inbox_prefix(&self) -> &str {
        if self.inbox_prefix.is_empty() {
            "_INBOX.console"
        } else {
            &self.inbox_prefix
        }
    }

    pub(super) fn target(&self) -> Target {
        Target {
            domain: self.domain.clone(),
            stream: self.stream.clone(),
        }
    }

    /// The subject of an API call for the consumer.
    pub(super) fn consumer_api(&self, call: &str) -> String {
        format!("{}.{}", self.target().api(call), self.consumer)
    }

    /// The subject to publish to. A bucket in another domain is reached only through that domain's API prefix.
    pub(super) fn publish_subject(&self) -> String {
        if self.domain.is_empty() || !self.subject.starts_with("$KV.") {
            return self.subject.clone();
        }
        format!("$JS.{}.API.{}", self.domain, self.subject)
    }

    /// The body of CONNECT.
    pub(super) fn connect(&self) -> Value {
        let mut connect = json!({
            "verbose": false, "pedantic": false, "headers": true, "no_responders": true, "protocol": 1,
            "name": "Console", "lang": "console", "version": env!("CARGO_PKG_VERSION"),
        });
        for (field, value) in [
            ("user", &self.user),
            ("pass", &self.password),
            ("auth_token", &self.token),
            ("jwt", &self.jwt),
            ("nkey", &self.nkey),
            ("sig", &self.sig),
        ] {
            if !value.is_empty() {
                connect[field] = value.as_str().into();
            }
        }
        connect
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(fields: &Value) -> u16 {
        let mut body = json!({"password": "secret", "stream": "S"});
        body.as_object_mut()
            .unwrap()
            .extend(fields.as_object().unwrap().clone());
        Request::parse(body.to_string().as_bytes()).map_or_else(
            |failure| {
                assert!(!failure.text.contains("secret"));
                failure.status
            },
            |_| 200,
        )
    }

    #[test]
    fn no_field_can_add_to_a_protocol_line() {
        assert_eq!(status(&json!({"subject": "a.*", "domain": "hub"})), 200);
        for bad in [
            json!({"stream": "S x"}),
            json!({"stream": "S.>"}),
            json!({"domain": "a\r\nPUB"}),
            json!({"inbox_prefix": "a b"}),
            json!({"subject": "a\nb"}),
            json!({"time": "yesterday"}),
            json!({"from": "secret"}),
            json!({"op": "secret"}),
            json!({"op": "delete_consumer", "consumer": ""}),
            json!({"op": "publish", "subject": "a.*"}),
            json!({"op": "publish", "subject": "a", "headers": [["A", "b\r\nC: d"]]}),
            json!({"op": "send", "subject": "a", "headers": [["A\r\nB", "c"]]}),
            json!({"op": "send", "subject": "a reply"}),
            json!({"op": "follow", "subject": "a queue"}),
            json!({"op": "follow"}),
            json!({"op": "update", "consumer": "c\r\nPUB"}),
            json!({"op": "redrive"}),
        ] {
            assert_eq!(status(&bad), 400, "{bad}");
        }
    }

    #[test]
    fn a_key_is_written_in_the_domain_of_its_bucket() {
        for (domain, subject, expected) in [
            ("edge", "$KV.b.k", "$JS.edge.API.$KV.b.k"),
            ("", "$KV.b.k", "$KV.b.k"),
            ("edge", "orders.eu", "orders.eu"),
        ] {
            let request = Request {
                domain: domain.to_owned(),
                subject: subject.to_owned(),
                ..Request::default()
            };
            assert_eq!(request.publish_subject(), expected);
        }
    }

    #[test]
    fn a_name_alone_is_no_login() {
        assert_eq!(status(&json!({"password": "", "user": "u"})), 401);
        assert_eq!(status(&json!({"password": "", "nkey": "U"})), 401);
    }
}
