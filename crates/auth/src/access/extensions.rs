//! API subjects that nats-server 2.15 lacks. Permissions that were written for it cannot name them, so each also needs
//! the permission of the nearest subjects that it has.

use natterjack_subject::{collides, tokens};

use super::Request;
use crate::SubjectRules;

/// An API call that only Natterjack has.
struct Extension {
    /// The last tokens of its subject. Those before vary with the domain or the import.
    tail: &'static str,
    /// The token that an allow entry must have to grant the call by itself.
    name: &'static str,
    /// What replaces `tail` in the subjects of nats-server's calls with the same effect. `*` is the call's argument at
    /// the same distance from the end, `<` its last argument but one, and `?` stands for every name.
    needs: &'static [&'static str],
}

const EXTENSIONS: [Extension; 18] = [
    // A template's streams are named after the subjects that are published to later.
    Extension {
        tail: "STREAM.TEMPLATE.CREATE.*",
        name: "TEMPLATE",
        needs: &["STREAM.CREATE.?"],
    },
    Extension {
        tail: "STREAM.TEMPLATE.DELETE.*",
        name: "TEMPLATE",
        needs: &["STREAM.DELETE.?"],
    },
    Extension {
        tail: "STREAM.TEMPLATE.INFO.*",
        name: "TEMPLATE",
        needs: &["STREAM.INFO.?"],
    },
    Extension {
        tail: "STREAM.TEMPLATE.NAMES",
        name: "TEMPLATE",
        needs: &["STREAM.NAMES"],
    },
    Extension {
        tail: "CONSUMER.EXPLAIN.*.*",
        name: "EXPLAIN",
        needs: &["CONSUMER.INFO.*.*"],
    },
    Extension {
        tail: "STREAM.EXPLAIN.*",
        name: "EXPLAIN",
        needs: &["STREAM.INFO.*"],
    },
    // Like a restore, it stores messages with any subject, sequence and time.
    Extension {
        tail: "STREAM.FILL.*",
        name: "FILL",
        needs: &["STREAM.RESTORE.*"],
    },
    // Whoever may update a stream can also get any message into it.
    Extension {
        tail: "STREAM.REDRIVE.*.*",
        name: "REDRIVE",
        needs: &["STREAM.UPDATE.<"],
    },
    // With `drop_lost` it deletes messages.
    Extension {
        tail: "STREAM.TIER.*",
        name: "TIER",
        needs: &["STREAM.INFO.*", "STREAM.MSG.DELETE.*"],
    },
    Extension {
        tail: "TIER.LIST",
        name: "TIER",
        needs: &["STREAM.NAMES"],
    },
    Extension {
        tail: "TIER.SAVE",
        name: "TIER",
        needs: &["STREAM.SNAPSHOT.?"],
    },
    Extension {
        tail: "TIER.RESTORE",
        name: "TIER",
        needs: &["STREAM.RESTORE.?"],
    },
    Extension {
        tail: "CONSUMER.UNBLOCK.*.*",
        name: "UNBLOCK",
        needs: &["CONSUMER.RESET.*.*"],
    },
    Extension {
        tail: "SERVER.*.SUBSCRIPTIONSZ",
        name: "SUBSCRIPTIONSZ",
        needs: &["SERVER.*.SUBSZ"],
    },
    Extension {
        tail: "SERVER.*.ACCSTATZ",
        name: "ACCSTATZ",
        needs: &["ACCOUNT.PING.STATZ"],
    },
    Extension {
        tail: "SERVER.*.SLOWZ",
        name: "SLOWZ",
        needs: &["SERVER.*.CONNZ", "SERVER.*.JSZ"],
    },
    Extension {
        tail: "SERVER.*.FINDINGZ",
        name: "FINDINGZ",
        needs: &[
            "SERVER.*.CONNZ",
            "SERVER.*.HEALTHZ",
            "SERVER.*.JSZ",
            "SERVER.*.VARZ",
        ],
    },
    Extension {
        tail: "SERVER.*.CONSOLE",
        name: "CONSOLE",
        needs: &[
            "SERVER.*.VARZ",
            "SERVER.*.CONNZ",
            "SERVER.*.JSZ",
            "SERVER.*.ROUTEZ",
            "SERVER.*.GATEWAYZ",
            "SERVER.*.LEAFZ",
        ],
    },
];

fn tokens_from_end(subject: &[u8]) -> impl Iterator<Item = &[u8]> {
    subject.rsplit(|byte| *byte == b'.')
}

impl Extension {
    fn of(subject: &[u8]) -> Option<&'static Self> {
        // Runs for each message on a link with permissions, so most subjects are ruled out at once.
        let is_upper_case = |token: &[u8]| token.first().is_some_and(u8::is_ascii_uppercase);
        if !tokens_from_end(subject).take(3).any(is_upper_case) {
            return None;
        }
        EXTENSIONS.iter().find(|extension| {
            let mut own = tokens_from_end(subject);
            tokens_from_end(extension.tail.as_bytes())
                .all(|wanted| own.next().is_some_and(|token| wanted == b"*" || wanted == token))
        })
    }

    /// `subject` with its tail replaced by `needed`.
    fn replace_tail(&self, subject: &[u8], needed: &str) -> Vec<u8> {
        let replaced = tokens_from_end(needed.as_bytes()).zip(tokens_from_end(subject));
        let replaced = replaced.map(|(token, argument)| match token {
            b"*" => argument,
            b"?" => b"*",
            b"<" => tokens_from_end(subject).nth(1).unwrap_or_default(),
            _ => token,
        });
        let prefix = tokens_from_end(subject).skip(self.tail.split('.').count());
        let mut all: Vec<&[u8]> = replaced.chain(prefix).collect();
        all.reverse();
        all.join(&b'.')
    }
}

/// Whether `subject` is an API call that nats-server lacks.
#[must_use]
pub fn is_extension(subject: &[u8]) -> bool {
    Extension::of(subject).is_some()
}

impl Request<'_> {
    /// Whether `subject` is an extension whose nearest subjects `rules` do not permit. An allow entry that names the
    /// extension stands in for theirs, but a deny entry for them always applies.
    pub(super) fn lacks_nearest(&self, rules: &SubjectRules, subject: &[u8]) -> bool {
        let Some(extension) = Extension::of(subject) else {
            return false;
        };
        let is_named = rules.allow.iter().flatten().any(|rule| {
            rule.subject.matches(subject)
                && tokens(rule.subject.as_bytes()).any(|token| token == extension.name.as_bytes())
        });
        extension.needs.iter().any(|needed| {
            let nearest = extension.replace_tail(subject, needed);
            let mut denied = rules.deny.iter().filter(|rule| self.applies_to_queue(rule));
            denied.any(|rule| collides(rule.subject.as_bytes(), &nearest))
                || !(is_named || self.is_listed(rules, &nearest))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_extension_is_recognized() {
        for extension in &EXTENSIONS {
            let subject = format!("any.prefix.{}", extension.tail.replace('*', "x"));
            assert!(is_extension(subject.as_bytes()), "{subject}");
        }
        assert!(!is_extension(b"$JS.API.CONSUMER.INFO.EXPLAIN.c"));
    }
}
