//! `server report accounts`: the traffic of each account's open connections, with the JSON keys of the `nats` CLI.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::connections;
use super::system::with_server_filters;
use crate::session::Session;
use crate::view::{Cell, Table, human};

/// The summed counters, as `--sort` value and key in CONNZ and in the output.
const COUNTERS: [(&str, &str); 5] = [
    ("in-msgs", "in_msgs"),
    ("out-msgs", "out_msgs"),
    ("in-bytes", "in_bytes"),
    ("out-bytes", "out_bytes"),
    ("subs", "subscriptions"),
];

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or(0)
}

/// Sums the connections in CONNZ responses by account.
fn totals(responses: &[Value]) -> Vec<Value> {
    let mut accounts: BTreeMap<&str, (Vec<Value>, Vec<&Value>)> = BTreeMap::new();
    for response in responses {
        let server = &response["server"];
        let connections = response["data"]["connections"].as_array().into_iter().flatten();
        for connection in connections.filter(|connection| connection.is_object()) {
            let name = connection["account"].as_str().unwrap_or_default();
            let (connections, servers) = accounts.entry(name).or_default();
            let mut connection = connection.clone();
            connection["server"] = server.clone();
            connections.push(connection);
            if servers.iter().all(|known| known["id"] != server["id"]) {
                servers.push(server);
            }
        }
    }
    let to_json = |(name, (connections, servers)): (&str, (Vec<Value>, Vec<&Value>))| {
        let mut account = json!({"account": name, "connections": connections.len()});
        for (_, key) in COUNTERS {
            account[key] = connections
                .iter()
                .map(|c| number(&c[key]))
                .fold(0, u64::saturating_add)
                .into();
        }
        // Scripts read the count under either key.
        account["subs"] = account["subscriptions"].clone();
        account["connection_info"] = connections.into();
        account["server"] = json!(servers);
        account
    };
    accounts.into_iter().map(to_json).collect()
}

pub(super) async fn report(session: &Session, limit: usize) -> anyhow::Result<()> {
    let args = &session.args;
    let request = with_server_filters(session, json!({"auth": true, "subscriptions": session.out.json}));
    let mut accounts = totals(&connections::all(session, "$SYS.REQ.SERVER.PING.CONNZ", request).await?);
    // CONNZ omits the name of the global account.
    let name_of = |account: &Value| match account["account"].as_str() {
        None | Some("") => "$G".to_owned(),
        Some(name) => name.to_owned(),
    };
    if let Some(wanted) = args.non_empty("account") {
        accounts.retain(|account| name_of(account) == wanted);
    }
    let sort = COUNTERS.iter().find(|(flag, _)| args.text("sort") == Some(flag));
    let key = sort.map_or("connections", |(_, key)| key);
    accounts.sort_by_key(|account| Reverse(number(&account[key])));
    if args.is_on("reverse") {
        accounts.reverse();
    }
    let top = args.count("top")?.filter(|top| *top > 0);
    accounts.truncate(
        top.and_then(|top| usize::try_from(top).ok())
            .map_or(limit, |top| top.min(limit)),
    );
    if session.out.json {
        return session.out.json(&accounts.into());
    }
    let headers = [
        "Account",
        "Connections",
        "In Msgs",
        "Out Msgs",
        "In Bytes",
        "Out Bytes",
        "Subs",
    ];
    let title = format!("{} Overview", human::plural(accounts.len(), "Account"));
    let mut table = Table::new(title, &headers);
    for account in &accounts {
        let count = |key: &str| number(&account[key]);
        table.row([
            name_of(account).into(),
            count("connections").into(),
            count("in_msgs").into(),
            count("out_msgs").into(),
            Cell::bytes(count("in_bytes")),
            Cell::bytes(count("out_bytes")),
            count("subscriptions").into(),
        ]);
    }
    session.out.table(&table)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_are_summed_across_servers() {
        let connection = json!({"account": "A", "in_msgs": 2, "subscriptions": 3});
        let response =
            |id: &str| json!({"server": {"id": id}, "data": {"connections": [connection, connection]}});
        let account = totals(&[response("x"), response("y")]).remove(0);
        let counts = ["connections", "in_msgs", "subscriptions"].map(|key| number(&account[key]));
        assert_eq!(counts, [4, 8, 12]);
        assert_eq!(account["server"], json!([{"id": "x"}, {"id": "y"}]));
        assert_eq!(account["connection_info"][3]["server"]["id"], "y");
    }
}
