//! `/subsz`: subscriptions and sublist statistics.

use std::sync::atomic::Ordering::Relaxed;

use natterjack_broker::account::Account;
use natterjack_broker::broker::Broker;
use natterjack_broker::router::sub::Sub;
use natterjack_net::format::extend;
use natterjack_subject::sublist::Stats;
use serde_json::{Map, Value, json};

use super::query::Query;
use super::{HttpError, bad_request, with_server_id};

/// Default number of subscriptions per page.
const DEFAULT_LIMIT: i64 = 1024;

/// Describes a subscription of connection `cid`. `account` is set in lists that span accounts.
pub(super) fn entry(account: Option<&str>, sub: &Sub, cid: u64) -> Value {
    let text = |b: &[u8]| Value::from(String::from_utf8_lossy(b).into_owned());
    let mut fields = Map::new();
    if let Some(account) = account {
        fields.insert("account".into(), account.into());
        fields.insert("account_tag".into(), account.into());
    }
    fields.insert("subject".into(), text(&sub.subject));
    if let Some(queue) = &sub.queue {
        fields.insert("qgroup".into(), text(queue));
    }
    fields.insert("sid".into(), text(&sub.sid));
    fields.insert("msgs".into(), sub.delivered.load(Relaxed).into());
    let max = sub.max.load(Relaxed);
    if max > 0 {
        fields.insert("max".into(), max.into());
    }
    fields.insert("cid".into(), cid.into());
    fields.into()
}

/// The sublist statistics of `account`.
pub(super) fn stats(account: &Account) -> Stats {
    let mut stats = account.sublist.read().stats();
    stats.num_subscriptions = account.subscriptions();
    stats
}

/// Converts sublist statistics to JSON.
pub(super) fn stats_json(stats: &Stats) -> Value {
    json!({
        "num_subscriptions": stats.num_subscriptions,
        "num_cache": stats.num_cache,
        "num_inserts": stats.num_inserts,
        "num_removes": stats.num_removes,
        "num_matches": stats.num_matches,
        "cache_hit_rate": stats.cache_hit_rate,
        "max_fanout": stats.max_fanout,
        "avg_fanout": stats.avg_fanout,
    })
}

/// Builds `/subsz`.
pub(super) fn page(broker: &Broker, query: &Query) -> Result<Value, HttpError> {
    let (subs, test) = (query.flag("subs")?, query.text("test"));
    let offset = query.number("offset", 0)?.max(0);
    let limit = Some(query.number("limit", DEFAULT_LIMIT)?)
        .filter(|n| *n > 0)
        .unwrap_or(DEFAULT_LIMIT);
    if let Some(test) = test.filter(|t| !natterjack_subject::is_valid_literal(t.as_bytes())) {
        let text = format!("invalid test subject, must be valid publish subject: {test}");
        return Err(bad_request(text));
    }
    let wanted = query.text("acc");
    let mut totals = Stats::default();
    let (mut hits, mut fanout, mut list) = (0.0, 0.0, Vec::new());
    let accounts = broker.accounts.all();
    for account in accounts.iter().filter(|a| wanted.is_none_or(|w| &*a.name == w)) {
        let stats = stats(account);
        totals.num_subscriptions += stats.num_subscriptions;
        totals.num_cache += stats.num_cache;
        totals.num_inserts += stats.num_inserts;
        totals.num_removes += stats.num_removes;
        totals.num_matches += stats.num_matches;
        totals.max_fanout = totals.max_fanout.max(stats.max_fanout);
        #[expect(clippy::cast_precision_loss, reason = "a ratio needs no exact count")]
        let matches = stats.num_matches as f64;
        hits += stats.cache_hit_rate * matches;
        fanout = f64::max(fanout, stats.avg_fanout);
        if !subs {
            continue;
        }
        account.sublist.read().all(&mut |s| {
            let sub = &s.0;
            let is_match = test.is_none_or(|t| natterjack_subject::matches(t.as_bytes(), &sub.subject));
            let Some(conn) = sub.conn().filter(|_| is_match) else {
                return;
            };
            let name = sub.importer().unwrap_or(&account.name);
            list.push(entry(Some(name), sub, conn.id));
        });
    }
    #[expect(clippy::cast_precision_loss, reason = "a ratio needs no exact count")]
    let matches = totals.num_matches as f64;
    totals.cache_hit_rate = if totals.num_matches == 0 {
        0.0
    } else {
        hits / matches
    };
    totals.avg_fanout = fanout;
    let count = |n: i64| usize::try_from(n).unwrap_or(0);
    let total = list.len();
    // A stable order keeps pages from overlapping.
    list.sort_by_cached_key(|fields| (fields["cid"].as_u64(), fields["sid"].as_str().map(str::to_owned)));
    let entries: Vec<Value> = list.into_iter().skip(count(offset)).take(count(limit)).collect();
    let mut page = Map::new();
    extend(&mut page, stats_json(&totals));
    extend(
        &mut page,
        json!({"total": total, "offset": offset, "limit": limit}),
    );
    if !entries.is_empty() {
        page.insert("subscriptions_list".into(), entries.into());
    }
    Ok(with_server_id(broker, page.into()))
}
