//! `/gatewayz`: connections to and from other clusters, their interest, and the gateway section of `/varz`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use natterjack_broker::account::Account;
use natterjack_broker::broker::Broker;
use natterjack_broker::conn::Conn;
use natterjack_broker::link::gateway::Gateways;
use natterjack_broker::link::gateway::link::Gateway;
use natterjack_broker::router::sub::{Sub, Target};
use natterjack_net::format::{extend, seconds};
use serde_json::{Map, Value, json};

use crate::monitor::query::Query;
use crate::monitor::varz::{expiry, put_writes};
use crate::monitor::{HttpError, connz, subsz, with_server_id};

/// Number of no-interest subjects at which nats-server switches an account to interest-only mode.
const INTEREST_ONLY_THRESHOLD: u64 = 1000;

/// The optional sections that the query requests.
struct Include<'a> {
    accounts: bool,
    account: Option<&'a str>,
    subs: bool,
    detail: bool,
}

impl Include<'_> {
    /// The accounts to report.
    fn accounts(&self, broker: &Broker) -> Vec<Arc<Account>> {
        let mut accounts = broker.accounts.all();
        accounts.retain(|account| match self.account {
            Some(name) => *account.name == *name,
            None => self.accounts,
        });
        accounts.sort_by(|a, b| a.name.cmp(&b.name));
        accounts
    }
}

/// Builds `/gatewayz`.
pub(crate) fn page(broker: &Broker, query: &Query) -> Result<Value, HttpError> {
    let detail = query.text("subs") == Some("detail");
    let subs = !detail && query.flag("subs")?;
    let include = Include {
        accounts: query.flag("accs")? || query.flag("accounts")?,
        account: query.text("acc_name").or_else(|| query.text("account_name")),
        subs,
        detail,
    };
    let wanted = query.text("gw_name").or_else(|| query.text("name"));
    let is_wanted = |cluster: &str| wanted.is_none_or(|wanted| wanted == cluster);
    let Some(gateways) = broker.gateways.get() else {
        let none = json!({"outbound_gateways": {}, "inbound_gateways": {}});
        return Ok(with_server_id(broker, none));
    };
    let mut outbound = Map::new();
    for gateway in gateways
        .outbound()
        .iter()
        .filter(|gateway| is_wanted(&gateway.cluster))
    {
        let accounts = include.accounts(broker);
        let accounts = accounts
            .iter()
            .map(|account| account_interest(account, gateway, &include));
        let is_configured = gateways.is_configured(&gateway.cluster);
        let subscriptions = usize::try_from(gateway.subscriptions.load(Relaxed)).unwrap_or(0);
        let gateway_entry = entry(is_configured, &gateway.conn, subscriptions, accounts.collect());
        outbound.insert(gateway.cluster.clone(), gateway_entry);
    }
    let mut inbound: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    for link in gateways.inbound().iter().filter(|link| is_wanted(&link.cluster)) {
        let accounts = include.accounts(broker);
        let accounts = accounts.iter().map(|account| mode(account, false));
        let gateway_entry = entry(false, &link.conn, 0, accounts.map(Into::into).collect());
        inbound
            .entry(link.cluster.clone())
            .or_default()
            .push(gateway_entry);
    }
    let url = gateways.url(None);
    let (host, port) = url.rsplit_once(':').unwrap_or((&url, "0"));
    let page = json!({
        "name": gateways.name(),
        "host": host.trim_matches(['[', ']']),
        "port": port.parse::<u16>().unwrap_or(0),
        "outbound_gateways": outbound,
        "inbound_gateways": inbound,
    });
    Ok(with_server_id(broker, page))
}

fn entry(is_configured: bool, conn: &Arc<Conn>, subscriptions: usize, accounts: Vec<Value>) -> Value {
    let mut gateway_entry = json!({
        "configured": is_configured,
        "connection": connz::server_entry(conn, subscriptions),
    });
    if !accounts.is_empty() {
        gateway_entry["accounts"] = accounts.into();
    }
    gateway_entry
}

fn mode(account: &Account, is_optimistic: bool) -> Map<String, Value> {
    let mut out = Map::new();
    let mode = if is_optimistic {
        "Optimistic"
    } else {
        "Interest-Only"
    };
    let fields = json!({
        "name": &*account.name,
        "interest_mode": mode,
        "interest_only_threshold": INTEREST_ONLY_THRESHOLD,
    });
    extend(&mut out, fields);
    out
}

/// The interest of the cluster behind `gateway` in `account`.
fn account_interest(account: &Account, gateway: &Arc<Gateway>, include: &Include<'_>) -> Value {
    let (mut subs, mut is_optimistic): (Vec<Arc<Sub>>, _) = (Vec::new(), false);
    account.sublist.read().all(&mut |sub| {
        if let Target::Gateway(remote) = &sub.0.target
            && Arc::ptr_eq(&remote.gateway, gateway)
        {
            if remote.no_interest.is_some() {
                is_optimistic = true;
            } else {
                subs.push(Arc::clone(&sub.0));
            }
        }
    });
    let mut out = mode(account, is_optimistic);
    let queue_subs = subs.iter().filter(|sub| sub.queue.is_some()).count();
    for (key, count) in [("num_subs", subs.len()), ("num_queue_subs", queue_subs)] {
        if count > 0 {
            out.insert(key.into(), count.into());
        }
    }
    if include.subs && !subs.is_empty() {
        let subjects = subs
            .iter()
            .map(|sub| String::from_utf8_lossy(&sub.subject).into_owned());
        out.insert("subscriptions_list".into(), subjects.collect());
    } else if include.detail && !subs.is_empty() {
        let entries = subs.iter().map(|sub| subsz::entry(None, sub, gateway.conn.id));
        out.insert("subscriptions_list_detail".into(), entries.collect());
    }
    out.into()
}

/// The `gateway` section of `/varz`.
pub(crate) fn settings(broker: &Broker) -> Value {
    let Some(gateways) = broker.gateways.get() else {
        return json!({});
    };
    let options = &gateways.options;
    let tls = gateways.tls.load();
    let tls_ns = tls
        .default
        .as_ref()
        .map_or(2_000_000_000, |tls| tls.options.timeout_ns());
    let mut out = json!({
        "name": gateways.name(),
        "host": options.host,
        "port": gateways.listening.get().map_or(0, std::net::SocketAddr::port),
        "auth_timeout": seconds(options.auth_timeout_ns),
        "tls_timeout": seconds(tls_ns),
    });
    if tls.default.is_some() {
        (out["tls_required"], out["tls_verify"]) = (true.into(), true.into());
    }
    if !options.advertise.is_empty() {
        out["advertise"] = options.advertise.clone().into();
    }
    if options.connect_retries > 0 {
        out["connect_retries"] = options.connect_retries.into();
    }
    if !options.remotes.is_empty() {
        out["gateways"] = remotes(gateways);
    }
    if options.reject_unknown {
        out["reject_unknown"] = true.into();
    }
    put_writes(&mut out, *gateways.writes.lock());
    if let Some(expiry) = tls.default.as_ref().and_then(|tls| expiry(tls)) {
        out["tls_cert_not_after"] = expiry;
    }
    out
}

fn remotes(gateways: &Gateways) -> Value {
    let remotes = gateways.options.remotes.iter().map(|remote| {
        // The list may name this cluster too, so that all clusters can share one configuration.
        let urls = if remote.name == gateways.name() {
            remote.urls.clone()
        } else {
            gateways.servers(&remote.name)
        };
        let urls: Vec<_> = urls.iter().map(|url| url.address()).collect();
        let mut out = json!({"name": remote.name});
        if let Some(tls) = &remote.tls {
            out["tls_timeout"] = seconds(tls.timeout_ns());
        }
        out["urls"] = urls.into();
        out
    });
    remotes.collect()
}
