//! `/accountz` and `/accstatz`: accounts, their usage, and their traffic.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use natterjack_auth::account::{Export, Kind};
use natterjack_auth::jwt::{Tenant, written_claims};
use natterjack_broker::account::stats::{has_connections, stat};
use natterjack_broker::account::{Account, GLOBAL_ACCOUNT, Traffic};
use natterjack_broker::broker::Broker;
use natterjack_broker::system;
use natterjack_jsapi::GoTime;
use natterjack_net::clock;
use natterjack_net::format::extend;
use natterjack_subject::transform::Mapping;
use serde_json::{Map, Value, json};

use super::query::Query;
use super::{HttpError, bad_request, subsz, with_server_id};
use crate::server::Server;

/// Services that every account imports from the system account: the request subject, and whether the requester's
/// identity is shared with the service.
const SYSTEM_IMPORTS: [(&str, bool); 4] = [
    ("$SYS.REQ.USER.INFO", true),
    ("$SYS.REQ.ACCOUNT.PING.CONNZ", false),
    ("$SYS.REQ.SERVER.PING.CONNZ", false),
    ("$SYS.REQ.ACCOUNT.PING.STATZ", false),
];

/// The accounts sorted by name, without those that a reload removed or that only other servers have.
fn visible_accounts(broker: &Broker) -> Vec<Arc<Account>> {
    let config = broker.config.load();
    let configured = config
        .options
        .accounts
        .iter()
        .map(|account| account.name.as_str());
    let known: HashSet<&str> = configured
        .chain([GLOBAL_ACCOUNT, broker.system_account()])
        .collect();
    let mut accounts = broker.accounts.all();
    accounts.retain(|account| known.contains(&*account.name) || has_connections(account));
    accounts.sort_by(|a, b| a.name.cmp(&b.name));
    accounts
}

/// Builds `/accountz`.
pub(super) fn page(server: &Server, query: &Query) -> Result<Value, HttpError> {
    let broker = &server.broker;
    let mut rest = Map::new();
    if !broker.options.no_system_account {
        rest.insert("system_account".into(), broker.system_account().into());
    }
    match query.text("acc") {
        Some(wanted) => rest.insert("account_detail".into(), detail(server, wanted)?),
        None => rest.insert(
            "accounts".into(),
            visible_accounts(broker).iter().map(|a| &*a.name).collect(),
        ),
    };
    Ok(with_server_id(broker, rest.into()))
}

/// The `account_detail` of one account.
pub(crate) fn detail(server: &Server, name: &str) -> Result<Value, HttpError> {
    let broker = &server.broker;
    let Some(account) = broker.accounts.get(name) else {
        return Err(bad_request(format!("Account {name} does not exist")));
    };
    let jetstream = server.jetstream().and_then(|j| j.account(name));
    let has_jetstream = jetstream.is_some_and(|j| j.is_enabled());
    let is_system = name == broker.system_account();
    let trust = broker.config.load().trust.clone();
    let trusted = trust
        .as_ref()
        .and_then(|trust| Some((trust, trust.tenant(name)?.as_ref())));
    let (tenant, now_s) = (trusted.map(|(_, tenant)| tenant), clock::unix_s());
    let mut detail = Map::new();
    detail.insert("account_name".into(), name.into());
    detail.insert(
        "update_time".into(),
        server.config_time.load_full().to_string().into(),
    );
    if is_system {
        detail.insert("is_system".into(), true.into());
    }
    let fields = json!({
        "expired": tenant.is_some_and(|tenant| tenant.claims.time_error(now_s).is_some()),
        "complete": trusted.is_none_or(|(trust, tenant)| trust.has_all_imports(tenant, now_s)),
        "jetstream_enabled": has_jetstream,
        "leafnode_connections": account.leafs.all().len(),
        "client_connections": account.clients.load(Relaxed),
        "subscriptions": account.subscriptions(),
    });
    extend(&mut detail, fields);
    if let Some(mappings) = account.mappings() {
        detail.insert("mappings".into(), mappings_json(&mappings));
    }
    let exports = account.imports.with_state(|exports, _, _| {
        exports
            .iter()
            .map(|entry| export(entry, tenant))
            .collect::<Vec<_>>()
    });
    if !exports.is_empty() {
        detail.insert("exports".into(), exports.into());
    }
    let mut imports = configured_imports(&account);
    if !is_system && !broker.options.no_system_account {
        imports.extend(system_imports(server, name));
    }
    if !imports.is_empty() {
        detail.insert("imports".into(), imports.into());
    }
    if let Some(tenant) = tenant {
        detail.insert("jwt".into(), tenant.token.clone().into());
        detail.insert("issuer_key".into(), tenant.claims.issuer.clone().into());
    }
    detail.insert("name_tag".into(), account.tag().into());
    if let Some(tenant) = tenant {
        put_claims(&mut detail, tenant);
    }
    let stats = subsz::stats(&account);
    detail.insert("sublist_stats".into(), subsz::stats_json(&stats));
    Ok(detail.into())
}

fn mappings_json(mappings: &[Mapping]) -> Value {
    let listed = mappings.iter().map(|mapping| {
        let to = mapping.destinations().iter().map(|weighted| {
            let subject = String::from_utf8_lossy(weighted.transform.destination());
            let mut entry = json!({"subject": subject, "weight": weighted.weight});
            if !weighted.cluster.is_empty() {
                entry["cluster"] = weighted.cluster.clone().into();
            }
            entry
        });
        let source = String::from_utf8_lossy(mapping.source()).into_owned();
        (source, to.collect::<Value>())
    });
    Value::Object(listed.collect())
}

fn put_claims(detail: &mut Map<String, Value>, tenant: &Tenant) {
    let claims = &tenant.claims;
    if !claims.tags.is_empty() {
        detail.insert("tags".into(), claims.tags.clone().into());
    }
    if let Some(written) = written_claims(&tenant.token) {
        detail.insert("decoded_jwt".into(), written.into());
    }
    if !claims.body.revocations.is_empty() {
        detail.insert("revoked_user".into(), revoked(&claims.body.revocations));
    }
}

/// Revoked keys, each with the time up to which its JWTs are revoked.
fn revoked(revocations: &BTreeMap<String, i64>) -> Value {
    let time = |second: i64| GoTime(second.saturating_mul(1_000_000_000)).to_string();
    revocations
        .iter()
        .map(|(key, second)| (key, time(*second)))
        .collect()
}

/// Describes an export; `tenant` is set if the account is defined by a JWT.
fn export(export: &Export, tenant: Option<&Tenant>) -> Value {
    let mut entry = Map::new();
    entry.insert("subject".into(), export.subject.clone().into());
    entry.insert("type".into(), export.kind.name().into());
    if export.kind == Kind::Service {
        entry.insert("response_type".into(), export.responses.name().into());
    }
    if let Some(latency) = &export.latency {
        let latency = json!({"sampling": latency.sampling, "results": latency.subject});
        entry.insert("service_latency".into(), latency);
    }
    let mut claimed = tenant.into_iter().flat_map(|tenant| &tenant.claims.body.exports);
    if let Some(claims) = claimed.find(|c| c.subject == export.subject && c.kind == Some(export.kind)) {
        if claims.needs_token {
            entry.insert("token_req".into(), true.into());
        }
        if !claims.revocations.is_empty() {
            entry.insert("revoked_activations".into(), revoked(&claims.revocations));
        }
    } else if !export.accounts.is_empty() {
        let mut accounts = export.accounts.clone();
        accounts.sort();
        entry.insert("approved_accounts".into(), accounts.into());
    }
    entry.into()
}

/// The imports that `account` is configured with.
fn configured_imports(account: &Account) -> Vec<Value> {
    account.imports.with_state(|_, streams, services| {
        let streams = streams.iter().map(|stream| {
            let import = &stream.import;
            json!({
                "subject": import.subject,
                "account": import.account,
                "local_subject": import.local,
                "type": "stream",
                "invalid": false,
                "share": false,
                "tracking": false,
            })
        });
        let services = services.iter().map(|service| {
            let import = &service.import;
            let mut entry = json!({
                "subject": import.subject,
                "account": import.account,
                "to": import.local,
                "local_subject": import.local,
                "type": "service",
                "invalid": false,
                "share": import.share,
                "tracking": false,
            });
            if let Some(latency) = &import.latency {
                entry["latency"] = json!({"sampling": latency.sampling, "results": latency.subject});
            }
            entry
        });
        streams.chain(services).collect()
    })
}

/// The implicit imports from the system account.
fn system_imports(server: &Server, account: &str) -> Vec<Value> {
    // Whether or not the account has JetStream.
    let api = server.jetstream().map(|_| ("$JS.API.>", true));
    let list = SYSTEM_IMPORTS.into_iter().chain(api).map(|(subject, share)| {
        json!({
            "subject": system::system_subject(account, subject.as_bytes()),
            "account": server.broker.system_account(),
            "to": subject,
            "local_subject": subject,
            "type": "service",
            "invalid": false,
            "share": share,
            "tracking": false,
        })
    });
    list.collect()
}

/// Messages and bytes that the server sent and received, summed over clients and other servers.
pub(crate) fn server_traffic(broker: &Broker) -> [(u64, u64); 2] {
    let mut totals = [broker.counters.sent.get(), broker.counters.received.get()];
    for account in broker.accounts.all() {
        let gateways = account.gateways.get().map(|g| [&g.sent, &g.received]);
        let links = [
            [&account.to_routes, &account.from_routes],
            [&account.leafs.sent, &account.leafs.received],
        ];
        for both in links.into_iter().chain(gateways) {
            for (total, (msgs, bytes)) in totals.iter_mut().zip(both.map(Traffic::get)) {
                *total = (total.0 + msgs, total.1 + bytes);
            }
        }
    }
    totals
}

/// The statistics of the `wanted` accounts, or of all if that is empty. Accounts without connections are included only
/// with `unused`.
pub(crate) fn stats_of(broker: &Broker, wanted: &[String], unused: bool) -> Value {
    let mut accounts = visible_accounts(broker);
    accounts.retain(|a| wanted.is_empty() || wanted.iter().any(|w| **w == *a.name));
    accounts.retain(|a| unused || has_connections(a));
    let stats: Vec<Value> = accounts.iter().map(|a| stat(a).into()).collect();
    with_server_id(broker, json!({"account_statz": stats}))
}

/// Builds `/accstatz`.
pub(super) fn stats(broker: &Broker, query: &Query) -> Result<Value, HttpError> {
    Ok(stats_of(broker, &[], query.flag("unused")?))
}
