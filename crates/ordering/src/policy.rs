//! Applies the server's policies to a consumer.
//!
//! The stream's leader writes the result into the consumer's metadata, and so into the log. Replicas and restarts
//! therefore agree on the settings, whatever their own configuration says.

use natterjack_jsapi::consumer::ConsumerConfig;
use natterjack_jsapi::extensions::{ConsumerPolicy, DEAD_LETTER, POLICY_PREFIX, PREFIX, matches};
use natterjack_jsapi::stream::StreamConfig;

use crate::loops::returns_to_consumer;

/// The policies for the consumers of one stream.
#[derive(Debug, Clone, Copy)]
pub struct StreamPolicies<'a> {
    pub policies: &'a [ConsumerPolicy],
    pub account: &'a str,
    pub stream: &'a StreamConfig,
}

impl StreamPolicies<'_> {
    /// Replaces the policy keys in the metadata of consumer `name`. Each setting comes from the first matching policy
    /// that has it, unless the consumer cannot have it or would get its own dead letters.
    pub fn apply(&self, name: &str, config: &mut ConsumerConfig) {
        config.metadata.retain(|key, _| !key.starts_with(POLICY_PREFIX));
        let stream = &self.stream.name;
        for policy in self
            .policies
            .iter()
            .filter(|_| !natterjack_jsapi::extensions::mqtt::is_own_stream(stream))
        {
            let patterns = [
                (&policy.account, self.account),
                (&policy.stream, stream),
                (&policy.consumer, name),
            ];
            let is_match = patterns.iter().all(|(pattern, name)| matches(pattern, name));
            if !is_match || policy.settings.check(config).is_err() {
                continue;
            }
            for (key, mut value) in policy.settings.entries() {
                if key == DEAD_LETTER {
                    value = value.replace("{stream}", stream).replace("{consumer}", name);
                }
                if key != DEAD_LETTER || !returns_to_consumer(self.stream, config, &value) {
                    config
                        .metadata
                        .entry(key.replacen(PREFIX, POLICY_PREFIX, 1))
                        .or_insert(value);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use natterjack_jsapi::consumer::AckPolicy;
    use natterjack_jsapi::extensions::{ConsumerSettings, ORDER_BY};

    use super::*;

    #[test]
    fn a_star_stands_for_any_text() {
        for (pattern, name) in [
            ("*", ""),
            ("a*", "a"),
            ("*b", "ab"),
            ("a*b*c", "a-b-b-c"),
            ("a", "a"),
        ] {
            assert!(matches(pattern, name), "{pattern} {name}");
        }
        for (pattern, name) in [("a*a", "a"), ("a", "ab"), ("a*b*c", "a-c"), ("*b", "ba")] {
            assert!(!matches(pattern, name), "{pattern} {name}");
        }
    }

    #[test]
    fn each_setting_comes_from_the_first_policy_that_fits() {
        let policy = |consumer: &str, key, value| {
            let mut policy = ConsumerPolicy::default();
            policy.consumer = consumer.to_owned();
            policy.settings.set(key, value).unwrap();
            policy
        };
        let policies = [
            policy("other", ORDER_BY, "tokens:1"),
            policy("w*", ORDER_BY, "subject"),
            policy("*", ORDER_BY, "tokens:2"),
            policy("*", DEAD_LETTER, "s.loop"),
            policy("*", DEAD_LETTER, "dead.{stream}.{consumer}"),
        ];
        let stream = StreamConfig {
            name: "S".into(),
            subjects: vec!["s.>".into()],
            ..StreamConfig::default()
        };
        let policies = StreamPolicies {
            policies: &policies,
            account: "A",
            stream: &stream,
        };
        let mut config = ConsumerConfig {
            ack_policy: AckPolicy::Explicit,
            ..ConsumerConfig::default()
        };
        config
            .metadata
            .insert("_nats.policy.max_delayed".into(), "5".into());
        policies.apply("w1", &mut config);
        let values: Vec<String> = ConsumerSettings::effective(&config)
            .entries()
            .map(|(_, value)| value)
            .collect();
        assert_eq!(values, ["subject", "dead.S.w1"]);
        config.ack_policy = AckPolicy::None;
        policies.apply("w1", &mut config);
        assert!(config.metadata.is_empty());
    }
}
