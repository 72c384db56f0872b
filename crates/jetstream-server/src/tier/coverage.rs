//! Reports streams and accounts that the configuration seems to cover, and does not.

use natterjack_jsapi::extensions::matches;
use natterjack_jsapi::extensions::tier::TIER;
use natterjack_jsapi::stream::Storage;

use crate::JetStream;
use crate::stream::Stream;

/// Length of an account's public key.
const KEY_CHARS: usize = 56;

impl JetStream {
    /// Why `stream` has no tier, if a policy that gives it one seems to be meant for it.
    pub fn why_not_saved(&self, stream: &Stream) -> Option<String> {
        let (active, config) = (self.host.broker.config.load(), stream.config());
        if active.stream_policies.is_empty()
            || config.metadata.contains_key(TIER)
            || stream.manifest().is_some()
        {
            return None;
        }
        let account = self.host.broker.accounts.get(&stream.account)?;
        let (key, label) = (&*account.name, account.tag());
        let mut cause = None;
        for policy in active
            .stream_policies
            .iter()
            .filter(|policy| matches(&policy.stream, &config.name))
        {
            let Some(tier) = &policy.settings.tier else {
                continue;
            };
            let is_meant = |name| matches(&policy.account, name);
            let why = if !is_meant(key) && !is_meant(&label) {
                continue;
            } else if config.storage == Storage::Memory {
                "it is a memory stream".to_owned()
            } else if !is_meant(key) {
                format!("the policy has the account's name, and not its public key {key}")
            } else if super::lookup(self, key, tier).is_err() {
                // A policy for all accounts applies only to those that the tier is for.
                let accounts = self.tiers.get(tier).map(|tier| tier.options().accounts.clone());
                if policy.account == "*" && !accounts.unwrap_or_default().contains(&label) {
                    continue;
                }
                format!("the tier's accounts lack {key}")
            } else {
                return None;
            };
            cause.get_or_insert_with(|| format!("a policy gives it the tier {tier}, but {why}"));
        }
        cause
    }
}

/// Whether `pattern` can match the public key of an account.
fn may_match_key(pattern: &str) -> bool {
    let is_base32 = |c: char| matches!(c, 'A'..='Z' | '2'..='7' | '*');
    pattern.chars().all(is_base32)
        && pattern.starts_with(['A', '*'])
        && (pattern.contains('*') || pattern.len() == KEY_CHARS)
}

/// In operator mode, logs the settings that name an account by anything but its public key. Names need not be unique there.
pub(crate) fn warn_of_account_names(jetstream: &JetStream) {
    let active = jetstream.host.broker.config.load();
    if !active.options.operators.is_on() {
        return;
    }
    let streams = active
        .stream_policies
        .iter()
        .map(|policy| ("stream_policies", &policy.account));
    let consumers = active
        .consumer_policies
        .iter()
        .map(|policy| ("consumer_policies", &policy.account));
    let tiers = active.tiers.iter().flat_map(|tier| &tier.accounts);
    let all = streams
        .chain(consumers)
        .chain(tiers.map(|name| ("the accounts of a tier", name)));
    for (setting, pattern) in all.filter(|(_, pattern)| !may_match_key(pattern)) {
        tracing::warn!(
            "The account {pattern:?} in {setting} matches nothing: in operator mode, an account is named by its public key"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_patterns_of_public_keys_may_match() {
        let key = "A".repeat(KEY_CHARS);
        assert!(["*", "AB3*", &key].into_iter().all(may_match_key));
        assert!(!["SHOP", "SHOP*", "ACME", "a*", ""].into_iter().any(may_match_key));
    }
}
