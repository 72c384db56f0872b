//! Parses JetStream API subjects (`$JS.API.…`) and validates stream and consumer names.

/// Prefix of every API subject.
pub const API_PREFIX: &str = "$JS.API.";

/// An API call, with its arguments borrowed from the subject. Those from `StreamExplain` on are Natterjack's extensions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(
    missing_docs,
    reason = "one variant per row of the API table, named as its subject; fields are stream, consumer, filter or account names"
)]
pub enum ApiCall<'a> {
    Info,
    StreamCreate {
        stream: &'a str,
    },
    StreamUpdate {
        stream: &'a str,
    },
    StreamNames,
    StreamList,
    StreamInfo {
        stream: &'a str,
    },
    StreamDelete {
        stream: &'a str,
    },
    StreamPurge {
        stream: &'a str,
    },
    StreamMsgGet {
        stream: &'a str,
    },
    StreamMsgDelete {
        stream: &'a str,
    },
    StreamSnapshot {
        stream: &'a str,
    },
    StreamRestore {
        stream: &'a str,
    },
    StreamPeerRemove {
        stream: &'a str,
    },
    StreamPeerEvacuate {
        stream: &'a str,
    },
    StreamCancelMove {
        stream: &'a str,
    },
    StreamLeaderStepDown {
        stream: &'a str,
    },
    TemplateCreate {
        template: &'a str,
    },
    TemplateInfo {
        template: &'a str,
    },
    TemplateDelete {
        template: &'a str,
    },
    TemplateNames,
    ConsumerCreate {
        stream: &'a str,
        consumer: Option<&'a str>,
        filter: Option<&'a str>,
    },
    ConsumerDurableCreate {
        stream: &'a str,
        consumer: &'a str,
    },
    ConsumerNames {
        stream: &'a str,
    },
    ConsumerList {
        stream: &'a str,
    },
    ConsumerInfo {
        stream: &'a str,
        consumer: &'a str,
    },
    ConsumerDelete {
        stream: &'a str,
        consumer: &'a str,
    },
    ConsumerPause {
        stream: &'a str,
        consumer: &'a str,
    },
    ConsumerUnpin {
        stream: &'a str,
        consumer: &'a str,
    },
    ConsumerReset {
        stream: &'a str,
        consumer: &'a str,
    },
    ConsumerLeaderStepDown {
        stream: &'a str,
        consumer: &'a str,
    },
    ConsumerPeerRemove {
        stream: &'a str,
        consumer: &'a str,
    },
    ConsumerPeerEvacuate {
        stream: &'a str,
        consumer: &'a str,
    },
    MsgNext {
        stream: &'a str,
        consumer: &'a str,
    },
    DirectGet {
        stream: &'a str,
        subject: Option<&'a str>,
    },
    /// The stream's info, with the publishes that it has refused.
    StreamExplain {
        stream: &'a str,
    },
    /// The state of the stream's tier.
    StreamTier {
        stream: &'a str,
    },
    /// Changes an [incoming stream](crate::extensions::incoming).
    StreamFill {
        stream: &'a str,
    },
    /// Delivers a dead letter to its consumer again.
    StreamRedrive {
        stream: &'a str,
        consumer: &'a str,
    },
    /// The consumer's info, with the reasons why nothing is delivered.
    ConsumerExplain {
        stream: &'a str,
        consumer: &'a str,
    },
    /// Skips the messages that block keys of an ordered consumer.
    ConsumerUnblock {
        stream: &'a str,
        consumer: &'a str,
    },
    /// Lists the streams that a tier has saved.
    TierList,
    /// Saves streams to their tier now.
    TierSave,
    /// Restores streams from a tier.
    TierRestore,
}

/// How a server handles an [`ApiCall`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CallSpec<'a> {
    /// The `type` suffix of the response. Empty if the call is answered with messages.
    pub response: &'static str,
    /// What is required of the request's body before it is parsed.
    pub body: BodyRule,
    /// The server that answers in a cluster.
    pub responder: Responder<'a>,
}

/// Whether a request has a body. An object without fields counts as none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BodyRule {
    /// A body is refused with error 10038.
    Empty,
    /// A missing body is refused with error 10003.
    Required,
    /// The call's parser decides.
    Any,
}

/// The server of a cluster that answers a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Responder<'a> {
    /// The leader of the meta group.
    MetaLeader,
    /// The leader of this stream, or the meta leader if there is no such stream.
    StreamLeader(&'a str),
    /// The consumer or the replica that subscribes to the call's subject.
    Subscriber,
    /// Only a standalone server answers.
    Nobody,
}

impl<'a> ApiCall<'a> {
    /// Parses the subject after [`API_PREFIX`]. Returns `None` if there is no such call.
    #[must_use]
    pub fn parse(rest: &'a str) -> Option<Self> {
        let (group, tail) = rest.split_once('.').unwrap_or((rest, ""));
        match group {
            "INFO" if tail.is_empty() => Some(Self::Info),
            "STREAM" => Self::stream(tail),
            "CONSUMER" => Self::consumer(tail),
            "TIER" if tail == "LIST" => Some(Self::TierList),
            "TIER" if tail == "SAVE" => Some(Self::TierSave),
            "TIER" if tail == "RESTORE" => Some(Self::TierRestore),
            "DIRECT" => {
                let tail = tail.strip_prefix("GET.")?;
                let (stream, subject) = match tail.split_once('.') {
                    Some((stream, subject)) => (stream, Some(subject)),
                    None => (tail, None),
                };
                (!stream.is_empty()).then_some(Self::DirectGet { stream, subject })
            }
            _ => None,
        }
    }

    fn stream(tail: &'a str) -> Option<Self> {
        let parts: Vec<&str> = tail.split('.').collect();
        Some(match *parts {
            ["NAMES"] => Self::StreamNames,
            ["LIST"] => Self::StreamList,
            ["CREATE", stream] => Self::StreamCreate { stream },
            ["UPDATE", stream] => Self::StreamUpdate { stream },
            ["INFO", stream] => Self::StreamInfo { stream },
            ["DELETE", stream] => Self::StreamDelete { stream },
            ["PURGE", stream] => Self::StreamPurge { stream },
            ["MSG", "GET", stream] => Self::StreamMsgGet { stream },
            ["MSG", "DELETE", stream] => Self::StreamMsgDelete { stream },
            ["SNAPSHOT", stream] => Self::StreamSnapshot { stream },
            ["RESTORE", stream] => Self::StreamRestore { stream },
            ["PEER", "REMOVE", stream] => Self::StreamPeerRemove { stream },
            ["PEER", "EVACUATE", stream] => Self::StreamPeerEvacuate { stream },
            ["CANCEL_MOVE", stream] => Self::StreamCancelMove { stream },
            ["LEADER", "STEPDOWN", stream] => Self::StreamLeaderStepDown { stream },
            ["TEMPLATE", "NAMES"] => Self::TemplateNames,
            ["TEMPLATE", "CREATE", template] => Self::TemplateCreate { template },
            ["TEMPLATE", "INFO", template] => Self::TemplateInfo { template },
            ["TEMPLATE", "DELETE", template] => Self::TemplateDelete { template },
            ["EXPLAIN", stream] => Self::StreamExplain { stream },
            ["TIER", stream] => Self::StreamTier { stream },
            ["FILL", stream] => Self::StreamFill { stream },
            ["REDRIVE", stream, consumer] => Self::StreamRedrive { stream, consumer },
            _ => return None,
        })
    }

    fn consumer(tail: &'a str) -> Option<Self> {
        if let Some(rest) = tail.strip_prefix("CREATE.") {
            let mut parts = rest.splitn(3, '.');
            let stream = parts.next().filter(|s| !s.is_empty())?;
            return Some(Self::ConsumerCreate {
                stream,
                consumer: parts.next(),
                filter: parts.next(),
            });
        }
        let parts: Vec<&str> = tail.split('.').collect();
        Some(match *parts {
            ["DURABLE", "CREATE", stream, consumer] => Self::ConsumerDurableCreate { stream, consumer },
            ["NAMES", stream] => Self::ConsumerNames { stream },
            ["LIST", stream] => Self::ConsumerList { stream },
            ["INFO", stream, consumer] => Self::ConsumerInfo { stream, consumer },
            ["DELETE", stream, consumer] => Self::ConsumerDelete { stream, consumer },
            ["PAUSE", stream, consumer] => Self::ConsumerPause { stream, consumer },
            ["UNPIN", stream, consumer] => Self::ConsumerUnpin { stream, consumer },
            ["RESET", stream, consumer] => Self::ConsumerReset { stream, consumer },
            ["LEADER", "STEPDOWN", stream, consumer] => Self::ConsumerLeaderStepDown { stream, consumer },
            ["PEER", "REMOVE", stream, consumer] => Self::ConsumerPeerRemove { stream, consumer },
            ["PEER", "EVACUATE", stream, consumer] => Self::ConsumerPeerEvacuate { stream, consumer },
            ["MSG", "NEXT", stream, consumer] => Self::MsgNext { stream, consumer },
            ["EXPLAIN", stream, consumer] => Self::ConsumerExplain { stream, consumer },
            ["UNBLOCK", stream, consumer] => Self::ConsumerUnblock { stream, consumer },
            _ => return None,
        })
    }

    /// Its response type, its body rule and the server that answers it.
    #[must_use]
    pub const fn spec(&self) -> CallSpec<'a> {
        use BodyRule::{Any, Empty, Required};
        use Responder::{MetaLeader, Nobody, StreamLeader, Subscriber};
        let (response, body, responder) = match *self {
            Self::Info => ("account_info_response", Any, MetaLeader),
            Self::StreamCreate { .. } => ("stream_create_response", Any, MetaLeader),
            Self::StreamUpdate { .. } => ("stream_update_response", Any, MetaLeader),
            Self::StreamNames => ("stream_names_response", Any, MetaLeader),
            Self::StreamList => ("stream_list_response", Any, MetaLeader),
            Self::StreamInfo { stream } | Self::StreamExplain { stream } => {
                ("stream_info_response", Any, StreamLeader(stream))
            }
            Self::StreamDelete { .. } => ("stream_delete_response", Empty, MetaLeader),
            Self::StreamPurge { stream } => ("stream_purge_response", Any, StreamLeader(stream)),
            Self::StreamMsgGet { stream } => ("stream_msg_get_response", Required, StreamLeader(stream)),
            Self::StreamMsgDelete { stream } => {
                ("stream_msg_delete_response", Required, StreamLeader(stream))
            }
            Self::StreamSnapshot { stream } => ("stream_snapshot_response", Required, StreamLeader(stream)),
            Self::StreamRestore { .. } => ("stream_restore_response", Required, MetaLeader),
            Self::StreamPeerRemove { .. } => ("stream_remove_peer_response", Any, MetaLeader),
            Self::StreamPeerEvacuate { .. } => ("stream_evacuate_peer_response", Any, MetaLeader),
            Self::StreamCancelMove { .. } => ("stream_cancel_move_response", Any, MetaLeader),
            Self::StreamLeaderStepDown { stream } => {
                ("stream_leader_stepdown_response", Any, StreamLeader(stream))
            }
            Self::TemplateCreate { .. } => ("stream_template_create_response", Any, Nobody),
            Self::TemplateInfo { .. } => ("stream_template_info_response", Empty, Nobody),
            Self::TemplateDelete { .. } => ("stream_template_delete_response", Empty, Nobody),
            Self::TemplateNames => ("stream_template_names_response", Any, Nobody),
            Self::ConsumerCreate { stream, .. } | Self::ConsumerDurableCreate { stream, .. } => {
                ("consumer_create_response", Any, StreamLeader(stream))
            }
            Self::ConsumerNames { stream } => ("consumer_names_response", Any, StreamLeader(stream)),
            Self::ConsumerList { stream } => ("consumer_list_response", Any, StreamLeader(stream)),
            Self::ConsumerInfo { stream, .. } | Self::ConsumerExplain { stream, .. } => {
                ("consumer_info_response", Empty, StreamLeader(stream))
            }
            Self::ConsumerDelete { stream, .. } => ("consumer_delete_response", Empty, StreamLeader(stream)),
            Self::ConsumerPause { stream, .. } => ("consumer_pause_response", Any, StreamLeader(stream)),
            Self::ConsumerUnpin { stream, .. } => ("consumer_unpin_response", Any, StreamLeader(stream)),
            Self::ConsumerReset { stream, .. } => ("consumer_reset_response", Any, StreamLeader(stream)),
            Self::ConsumerLeaderStepDown { stream, .. } => {
                ("consumer_leader_stepdown_response", Any, StreamLeader(stream))
            }
            Self::ConsumerPeerRemove { stream, .. } => {
                ("consumer_remove_peer_response", Any, StreamLeader(stream))
            }
            Self::ConsumerPeerEvacuate { stream, .. } => {
                ("consumer_evacuate_peer_response", Any, StreamLeader(stream))
            }
            Self::MsgNext { .. } | Self::DirectGet { .. } => ("", Any, Subscriber),
            Self::StreamTier { stream } => ("stream_tier_response", Any, StreamLeader(stream)),
            Self::StreamFill { stream } => ("stream_fill_response", Any, StreamLeader(stream)),
            Self::StreamRedrive { stream, .. } => ("stream_redrive_response", Any, StreamLeader(stream)),
            Self::ConsumerUnblock { stream, .. } => ("consumer_unblock_response", Any, StreamLeader(stream)),
            Self::TierList => ("tier_list_response", Required, MetaLeader),
            Self::TierSave => ("tier_save_response", Required, MetaLeader),
            Self::TierRestore => ("tier_restore_response", Required, MetaLeader),
        };
        CallSpec {
            response,
            body,
            responder,
        }
    }

    /// The `type` suffix of its response.
    #[must_use]
    pub const fn response(&self) -> &'static str {
        self.spec().response
    }

    /// The stream whose leader answers it.
    #[must_use]
    pub const fn responsible_stream(&self) -> Option<&'a str> {
        match self.spec().responder {
            Responder::StreamLeader(stream) => Some(stream),
            Responder::MetaLeader | Responder::Subscriber | Responder::Nobody => None,
        }
    }

    /// Whether the call makes the leader of a stream or consumer step down.
    #[must_use]
    pub const fn is_step_down(&self) -> bool {
        matches!(
            self,
            Self::StreamLeaderStepDown { .. } | Self::ConsumerLeaderStepDown { .. }
        )
    }
}

/// Why a stream or consumer name is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NameProblem {
    /// Empty.
    Empty,
    /// A separator, wildcard, slash or white space.
    Character,
    /// More than 255 bytes.
    TooLong,
}

/// Longest stream or consumer name, bytes.
pub const NAME_BYTES_MAX: usize = 255;

/// Checks a stream or consumer name.
///
/// # Errors
/// [`NameProblem`], in nats-server's order of checks.
pub fn check_name(name: &str) -> Result<(), NameProblem> {
    if name.is_empty() {
        return Err(NameProblem::Empty);
    }
    if name.bytes().any(|b| {
        matches!(
            b,
            b'.' | b'*' | b'>' | b'\\' | b'/' | b' ' | b'\t' | b'\r' | b'\n' | 0x0c
        )
    }) {
        return Err(NameProblem::Character);
    }
    if name.len() > NAME_BYTES_MAX {
        return Err(NameProblem::TooLong);
    }
    Ok(())
}

/// Whether a message on `subject` is an API request, in any domain.
#[must_use]
pub fn is_api_request(subject: &[u8]) -> bool {
    let Some(rest) = subject.strip_prefix(b"$JS.") else {
        return false;
    };
    let mut tokens = rest.split(|byte| *byte == b'.');
    match tokens.next() {
        Some(b"API") => true,
        Some(b"ACK" | b"FC" | b"SNAPSHOT" | b"EVENT") => false,
        _ => tokens.next() == Some(b"API"),
    }
}

/// Whether servers interpret or specially route messages on `subject`. JetStream never sends user data there, since
/// that would bypass the user's permissions.
#[must_use]
pub fn is_reserved_destination(subject: &[u8]) -> bool {
    let prefixes = [
        "_R_.",
        "_GR_.",
        "$JS.ACK.",
        "$JS.FC.",
        "$JS.SNAPSHOT.",
        "$JS.EVENT.",
    ];
    is_api_request(subject)
        || prefixes
            .iter()
            .any(|prefix| subject.starts_with(prefix.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_subjects() {
        for (subject, expected) in [
            ("$JS.API.INFO", (true, true)),
            ("$JS.hub.API.INFO", (true, true)),
            ("$JS.ACK.API.c.1.1.1.0.0", (false, true)),
            ("$JS.EVENT.ADVISORY.API", (false, true)),
            ("_R_.a.b", (false, true)),
            ("$JS.M.abc", (false, false)),
            ("JS.API.INFO", (false, false)),
        ] {
            let bytes = subject.as_bytes();
            assert_eq!(
                (is_api_request(bytes), is_reserved_destination(bytes)),
                expected,
                "{subject}"
            );
        }
    }

    #[test]
    fn calls() {
        assert_eq!(ApiCall::parse("INFO"), Some(ApiCall::Info));
        assert_eq!(
            ApiCall::parse("STREAM.CREATE.S"),
            Some(ApiCall::StreamCreate { stream: "S" })
        );
        assert_eq!(
            ApiCall::parse("CONSUMER.CREATE.S.C.a.b.*"),
            Some(ApiCall::ConsumerCreate {
                stream: "S",
                consumer: Some("C"),
                filter: Some("a.b.*")
            })
        );
        assert_eq!(
            ApiCall::parse("CONSUMER.CREATE.S"),
            Some(ApiCall::ConsumerCreate {
                stream: "S",
                consumer: None,
                filter: None
            })
        );
        assert_eq!(
            ApiCall::parse("DIRECT.GET.S.a.b"),
            Some(ApiCall::DirectGet {
                stream: "S",
                subject: Some("a.b")
            })
        );
        for none in [
            "",
            "FOO",
            "STREAM",
            "STREAM.CREATE",
            "STREAM.CREATE.a.b",
            "CONSUMER.INFO.S",
            "INFO.x",
            "DIRECT.GET",
            "TIER",
            "TIER.LIST.x",
            "STREAM.FILL.a.b",
            "STREAM.REDRIVE.S",
        ] {
            assert_eq!(ApiCall::parse(none), None, "{none}");
        }
    }

    #[test]
    fn extensions_have_their_own_response_and_responder() {
        use BodyRule::{Any, Empty, Required};
        let (meta, leader) = (Responder::MetaLeader, Responder::StreamLeader("S"));
        for (subject, response, body, responder) in [
            ("STREAM.EXPLAIN.S", "stream_info_response", Any, leader),
            ("STREAM.TIER.S", "stream_tier_response", Any, leader),
            ("STREAM.FILL.S", "stream_fill_response", Any, leader),
            ("STREAM.REDRIVE.S.c", "stream_redrive_response", Any, leader),
            ("CONSUMER.EXPLAIN.S.c", "consumer_info_response", Empty, leader),
            ("CONSUMER.UNBLOCK.S.c", "consumer_unblock_response", Any, leader),
            ("TIER.LIST", "tier_list_response", Required, meta),
            ("TIER.SAVE", "tier_save_response", Required, meta),
            ("TIER.RESTORE", "tier_restore_response", Required, meta),
        ] {
            let expected = CallSpec {
                response,
                body,
                responder,
            };
            assert_eq!(
                ApiCall::parse(subject).map(|call| call.spec()),
                Some(expected),
                "{subject}"
            );
        }
    }

    #[test]
    fn names() {
        assert_eq!(check_name("a-b_c"), Ok(()));
        assert_eq!(check_name(""), Err(NameProblem::Empty));
        assert_eq!(check_name("a.b"), Err(NameProblem::Character));
        assert_eq!(check_name(&"a".repeat(256)), Err(NameProblem::TooLong));
    }
}
