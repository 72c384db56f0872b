//! Checks the choice of accounts: finds those that are paired wrongly, and those that a migration leaves out.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::migrate::account::Account;
use crate::migrate::copy::Sides;
use crate::migrate::side::Side;
use crate::server::meta::has_offline_servers;
use crate::server::system::{Paged, gather_pages, gather_until};
use crate::typed::list;
use crate::view::human::plural;

const JSZ: &str = "$SYS.REQ.SERVER.PING.JSZ";

/// Whether `side` is a user of the system account, which has no JetStream itself.
pub(in crate::migrate) async fn is_system(side: &Side) -> anyhow::Result<bool> {
    if side.account_info().await?.is_some() {
        return Ok(false);
    }
    Ok(!gather_until(&side.session, JSZ, &json!({}), |_| true)
        .await?
        .is_empty())
}

/// The name or key of the account of `side`, if its user may ask.
async fn account_of(side: &Side) -> Option<String> {
    let response = side.session.request("$SYS.REQ.USER.INFO", &[]).await.ok()?;
    let response: Value = serde_json::from_slice(response.payload()).ok()?;
    Some(response["data"]["account"].as_str()?.to_owned())
}

/// Describes each pair of `--from` and `--to` whose account names are crossed, as in A to B together with B to A.
pub(super) async fn swapped(accounts: &[Account]) -> Vec<String> {
    if accounts.len() < 2 {
        return Vec::new();
    }
    let mut pairs = Vec::new();
    for Sides { old, new, .. } in accounts.iter().map(|account| &account.sides) {
        pairs.extend(account_of(old).await.zip(account_of(new).await));
    }
    let is_swapped = |(old, new): &&(String, String)| {
        old != new && pairs.iter().any(|pair| pair.1 == *old) && pairs.iter().any(|pair| pair.0 == *new)
    };
    let describe = |(old, new): &(String, String)| {
        format!("each --to in the order of its --from: the account {old} would move to {new}")
    };
    pairs.iter().filter(is_swapped).map(describe).collect()
}

/// Describes each account with streams that the `system` user sees, and that none of `accounts` moves.
pub(super) async fn uncovered(system: &Side, accounts: &[Account]) -> anyhow::Result<Vec<String>> {
    let request = json!({"accounts": true, "streams": true});
    let pages = gather_pages(&system.session, JSZ, request, Paged::ACCOUNTS).await?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let mut found: BTreeMap<(String, String), BTreeSet<String>> = BTreeMap::new();
    for account in pages
        .iter()
        .flat_map(|page| list(&page["data"]["account_details"]))
    {
        let streams = list(&account["stream_detail"]).map(|stream| text(&stream["name"]));
        found
            .entry((text(&account["name"]), text(&account["id"])))
            .or_default()
            .extend(streams);
    }
    found.retain(|_, streams| !streams.is_empty());
    let mut unnamed = Vec::new();
    for old in accounts.iter().map(|account| &account.sides.old) {
        match account_of(old).await {
            Some(own) => found.retain(|(_, id), _| *id != own),
            None => unnamed.push(old.stream_names().await?),
        }
    }
    for own in unnamed {
        found.extract_if(.., |_, streams| streams.iter().eq(&own)).next();
    }
    let describe = |((name, _), streams): ((String, String), BTreeSet<String>)| {
        format!(
            "--from and --to for the account {name}, which has {}",
            plural(streams.len(), "stream")
        )
    };
    let mut needs: Vec<String> = found.into_iter().map(describe).collect();
    if has_offline_servers(&pages) {
        needs.push("all servers online, since the accounts of the others cannot be listed".into());
    }
    Ok(needs)
}
