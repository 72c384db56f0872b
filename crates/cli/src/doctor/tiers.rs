//! The check for an empty cluster or account beside a full tier. It lists the buckets, so the servers do not run it by themselves.

use std::collections::{BTreeMap, BTreeSet};

use natterjack_jsapi::extensions::tier::{SavedStream, SavedStreams, TIER_LIST};
use natterjack_text::plural;
use serde_json::json;

use super::remedy::{Command, Remedy};
use super::snapshot::{Gap, NO_TIER, Snapshot, Source};
use super::{Check, Finding, Level};
use crate::consumer::settings::is_nats_server;
use crate::session::{Session, is_api_error};
use crate::typed::{from_value, list};

/// Lists the tiers, if all streams are known and an account has never had a message.
pub(super) async fn collect(snapshot: &mut Snapshot, session: &Session) -> anyhow::Result<()> {
    let are_known = snapshot.info.jetstream
        && !snapshot.gaps.contains_key(&Source::Streams)
        && snapshot.unavailable_streams.is_empty();
    let used = snapshot
        .streams
        .iter()
        .filter(|(_, stream)| stream.state.last_seq > 0);
    let used: BTreeSet<&str> = used.map(|(account, _)| account.as_str()).collect();
    let accounts = snapshot
        .jsz
        .iter()
        .flat_map(|response| list(&response["data"]["account_details"]));
    let unused = accounts
        .filter_map(|account| account["name"].as_str())
        .filter(|name| !used.contains(name));
    let unused: BTreeSet<&str> = unused.collect();
    if !are_known || !used.is_empty() && unused.is_empty() || is_nats_server(session).await? {
        return Ok(());
    }
    match session.api(TIER_LIST, &json!({"tier": ""})).await {
        Ok(response) => {
            let mut saved = from_value::<SavedStreams>(&response)?.streams;
            saved.retain(|saved| used.is_empty() || unused.contains(&*saved.account));
            snapshot.saved = saved;
        }
        // An earlier version lists only a named tier.
        Err(error) if is_api_error(&error, NO_TIER) => {}
        Err(error) => {
            let gap = Gap::Partial(format!("the tiers could not be listed ({error:#})"));
            snapshot.add_gap(&[Source::SavedStreams], &gap);
        }
    }
    Ok(())
}

fn unrestored(snapshot: &Snapshot) -> Vec<Finding> {
    let exists = |saved: &SavedStream| {
        snapshot.streams.iter().any(|(account, stream)| {
            stream.config.name == saved.stream && (account.is_empty() || *account == saved.account)
        })
    };
    let mut by_tier = BTreeMap::<(&str, &str), u64>::new();
    for saved in snapshot
        .saved
        .iter()
        .filter(|saved| saved.saved_seq > 0 || !exists(saved))
    {
        *by_tier.entry((&saved.tier, &saved.account)).or_default() += 1;
    }
    let finding = |((tier, account), count)| {
        let cause = format!(
            "it has {} to restore, and no stream of the account {account} has had a message",
            plural(count, "stream")
        );
        Finding::new(format!("tier {tier}"), cause)
    };
    by_tier.into_iter().map(finding).collect()
}

pub(super) const CHECKS: &[Check] = &[Check {
    name: "tiers that wait for a restore",
    level: Level::Problem,
    source: Source::SavedStreams,
    remedy: Remedy {
        advice: "Run tier restore before applications connect. A stream that they publish to is in the way of its restore.",
        command: Command::None,
    },
    find: unrestored,
}];
