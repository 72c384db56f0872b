//! The resource usage of servers and accounts, compared with their limits.

use natterjack_jsapi::account::{AccountInfo, Limits};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{Problem, rules};

/// Usage is reported from this percentage of its limit.
const WARNING_PERCENT: u64 = 80;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Usage {
    /// `storage`, `memory`, `streams` or `connections`.
    pub resource: String,
    /// The tier, such as `R3`, if the account has limits for each number of replicas.
    pub tier: String,
    pub used: u64,
    pub limit: Option<u64>,
}

impl Usage {
    /// A negative `limit` means unlimited.
    pub fn new(resource: &str, used: u64, limit: i64) -> Self {
        Self {
            resource: resource.to_owned(),
            tier: String::new(),
            used,
            limit: u64::try_from(limit).ok(),
        }
    }

    /// The usage as a percentage of the limit. `None` if unlimited, or if a limit of 0 disables the resource.
    pub fn percent(&self) -> Option<u64> {
        let share = (u128::from(self.used) * 100).checked_div(self.limit?.into())?;
        Some(u64::try_from(share).unwrap_or(u64::MAX))
    }

    pub fn is_near_limit(&self) -> bool {
        self.percent().is_some_and(|share| share >= WARNING_PERCENT)
    }
}

/// Describes those of `usages` that are near their limits.
pub(crate) fn shortage<'a>(usages: impl IntoIterator<Item = &'a Usage>) -> Option<String> {
    let describe = |usage: &Usage| {
        let what = format!("{} {}", usage.tier, usage.resource);
        Some(match usage.percent().filter(|_| usage.is_near_limit())? {
            100.. => format!("its limit for {} is reached", what.trim_start()),
            share => format!("{share}% of its limit for {} is used", what.trim_start()),
        })
    };
    let parts: Vec<String> = usages.into_iter().filter_map(describe).collect();
    (!parts.is_empty()).then(|| parts.join("; "))
}

/// The usage of a server, from its `/varz`.
pub fn of_server(varz: &Value) -> Vec<Usage> {
    let jetstream = &varz["jetstream"];
    let (stats, config) = (&jetstream["stats"], &jetstream["config"]);
    let figures = [
        ("storage", &stats["storage"], &config["max_storage"]),
        ("memory", &stats["memory"], &config["max_memory"]),
        ("connections", &varz["connections"], &varz["max_connections"]),
    ];
    let usage = |(resource, used, limit): (&str, &Value, &Value)| {
        Some(Usage::new(resource, used.as_u64()?, limit.as_i64()?))
    };
    figures.into_iter().filter_map(usage).collect()
}

/// The storage and memory that a server's streams reserve with `max_bytes`. Reserving all of it is normal, so no rule
/// checks this.
pub fn reserved(varz: &Value) -> Vec<Usage> {
    let usage = |resource: &str| {
        let jetstream = &varz["jetstream"];
        let used = jetstream["stats"][format!("reserved_{resource}")]
            .as_u64()
            .filter(|used| *used > 0)?;
        let limit = jetstream["config"][format!("max_{resource}")].as_i64()?;
        Some(Usage::new(&format!("reserved {resource}"), used, limit))
    };
    ["storage", "memory"].into_iter().filter_map(usage).collect()
}

/// The JetStream usage of an account, or of each of its tiers. `max_consumers` applies to each stream, so it is left out.
pub fn of_account(account: &AccountInfo) -> Vec<Usage> {
    let of_tier = |tier: &str, limits: &Limits, [storage, memory, streams]: [u64; 3]| {
        let usages = [
            Usage::new("storage", storage, limits.max_storage),
            Usage::new("memory", memory, limits.max_memory),
            Usage::new("streams", streams, count_limit(limits.max_streams)),
        ];
        usages.map(|usage| Usage {
            tier: tier.to_owned(),
            ..usage
        })
    };
    if account.tiers.is_empty() {
        let used = [account.storage, account.memory, account.streams];
        return of_tier("", &account.limits, used).into();
    }
    let tiers = account.tiers.iter();
    tiers
        .flat_map(|(name, t)| of_tier(name, &t.limits, [t.storage, t.memory, t.streams]))
        .collect()
}

/// Converts a limit on a count for [`Usage::new`]. Unlike for bytes, 0 means unlimited.
const fn count_limit(limit: i64) -> i64 {
    if limit == 0 { -1 } else { limit }
}

/// The problem of an account with `usages`, if it has one.
pub fn examine_account(usages: &[Usage]) -> Option<Problem> {
    shortage(usages).map(|cause| rules::ACCOUNT_LIMITS.because(cause))
}
