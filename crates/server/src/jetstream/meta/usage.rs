//! Counts streams that only other servers have against their accounts' storage limits, which hold for the whole cluster. The
//! count lags by up to [`AGAIN`]; streams with a replica here count at once.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use natterjack_jetstream::meta::Assigned;
use natterjack_jetstream::usage::Charge;

use super::super::JetStream;
use super::super::account::JsAccount;
use super::group::MetaGroup;
use super::requests;
use crate::clock;

/// Between two counts.
const AGAIN: Duration = Duration::from_secs(1);

fn is_limited(account: &JsAccount) -> bool {
    account.is_enabled() && account.environment.load().allowances.limits_bytes()
}

impl MetaGroup {
    /// Groups and sizes of the streams that this server leads for accounts with storage limits.
    pub(super) fn sizes(&self) -> Vec<(u64, u64)> {
        let held = self.held.all().into_iter();
        let led = held.filter(|(_, replica)| is_limited(&replica.account) && replica.leads());
        led.map(|(group, replica)| (group, replica.stream.state.lock().bytes))
            .collect()
    }

    /// Streams of accounts with storage limits that have no replica here.
    fn elsewhere(&self, jetstream: &JetStream) -> Vec<(Arc<JsAccount>, Arc<Assigned>)> {
        let mut found = Vec::new();
        for account in jetstream.accounts().into_iter().filter(|a| is_limited(a)) {
            self.read(|registry| {
                let own = registry.of_account(&account.account.name);
                found.extend(own.map(|assigned| (Arc::clone(&account), Arc::clone(assigned))));
            });
        }
        found.retain(|(_, assigned)| self.held.get(assigned.group).is_none());
        found
    }
}

/// Runs for as long as JetStream does.
pub(super) async fn share(group: Weak<MetaGroup>, jetstream: Weak<JetStream>) {
    // Size and charge of each stream. One without a leader keeps its last size.
    let mut counted: HashMap<u64, (u64, Charge)> = HashMap::new();
    loop {
        clock::pause(AGAIN).await;
        let (Some(group), Some(jetstream)) = (group.upgrade(), jetstream.upgrade()) else {
            return;
        };
        let streams = group.elsewhere(&jetstream);
        let mut servers: Vec<u64> = streams
            .iter()
            .flat_map(|(_, a)| a.members.iter().copied())
            .collect();
        servers.sort_unstable();
        servers.dedup();
        let asked = servers.iter().map(|id| group.ask(*id, &requests::StreamSizes));
        let sizes: HashMap<u64, u64> = join_all(asked).await.into_iter().flatten().flatten().collect();
        let mut before = std::mem::take(&mut counted);
        for (account, assigned) in streams {
            let last = before.remove(&assigned.group).map(|(bytes, _)| bytes);
            let bytes = sizes.get(&assigned.group).copied().or(last).unwrap_or(0);
            let mut charge = account.charge_beside(Vec::new(), &assigned.config);
            charge.set(bytes);
            counted.insert(assigned.group, (bytes, charge));
        }
    }
}
