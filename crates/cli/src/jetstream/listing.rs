//! Lists streams and consumers together with those that cannot be reached, which must never look empty or absent.

use std::collections::BTreeSet;

use natterjack_findings::replicas::{describe_down, down_servers};
use natterjack_jsapi::cluster::ClusterInfo;
use natterjack_jsapi::consumer::ConsumerInfo;
use natterjack_jsapi::json::GoFields;
use natterjack_jsapi::paging::Pager;
use natterjack_jsapi::stream::StreamInfo;
use serde_json::{Value, json};

use crate::session::Session;
use crate::typed::{from_value, list};
use crate::view::output::log;
use crate::view::{Table, human};

/// A stream or consumer that is offline or has no leader.
#[derive(Debug, Clone, Default)]
pub(crate) struct Unavailable {
    pub(crate) name: String,
    pub(crate) reason: String,
    /// Its raft group, if a server described it.
    pub(crate) cluster: Option<ClusterInfo>,
}

/// The result of a list request.
#[derive(Debug, Default)]
pub(crate) struct Listing<T> {
    /// The streams or consumers whose state is known. A leaderless one has a follower's state here, and is also
    /// listed in `unavailable`.
    pub(crate) found: Vec<T>,
    pub(crate) unavailable: Vec<Unavailable>,
}

impl Unavailable {
    /// Returns `None` unless `cluster` is a raft group without a leader.
    pub(crate) fn if_leaderless(name: &str, cluster: Option<&ClusterInfo>) -> Option<Self> {
        let group = cluster.filter(|group| !group.name.is_empty() && group.leader.is_empty())?;
        let reason = match down_servers(group).as_slice() {
            [] => "no leader".to_owned(),
            down => format!("no leader: {}", describe_down(down)),
        };
        Some(Self {
            name: name.to_owned(),
            reason,
            cluster: Some(group.clone()),
        })
    }

    /// One that the server lists as missing. `stated` is the server's reason, if it gave one.
    fn offline(name: &str, stated: Option<&str>, cluster: Option<ClusterInfo>) -> Self {
        let down = cluster.as_ref().map(down_servers).unwrap_or_default();
        let reason = match stated {
            Some(stated) => format!("offline: {stated}"),
            None if down.is_empty() => "offline: no server responded for it".to_owned(),
            None => format!("offline: no response from {}", down.join(", ")),
        };
        Self {
            name: name.to_owned(),
            reason,
            cluster,
        }
    }
}

impl<T: GoFields + Default> Listing<T> {
    /// Adds the names of a page that are not yet in `seen`.
    fn add_page(&mut self, page: &Value, field: &str, seen: &mut BTreeSet<String>) -> anyhow::Result<()> {
        let mut missing = unanswered(page);
        let offline =
            |name: &str, cluster| Unavailable::offline(name, page["offline"][name].as_str(), cluster);
        for entry in page[field].as_array().into_iter().flatten() {
            let name = name_of(entry);
            // A missing stream can also have an entry, with its configuration and an empty state.
            let is_missing = missing.remove(name);
            if !seen.insert(name.to_owned()) {
                continue;
            }
            let cluster = Some(&entry["cluster"]).filter(|cluster| cluster.is_object());
            let cluster: Option<ClusterInfo> = cluster.map(from_value).transpose()?;
            if is_missing {
                self.unavailable.push(offline(name, cluster));
            } else {
                self.unavailable
                    .extend(Unavailable::if_leaderless(name, cluster.as_ref()));
                self.found.push(from_value(entry)?);
            }
        }
        missing.retain(|name| seen.insert((*name).to_owned()));
        self.unavailable
            .extend(missing.into_iter().map(|name| offline(name, None)));
        Ok(())
    }

    async fn fetch(session: &Session, call: &str, mut body: Value, field: &str) -> anyhow::Result<Self> {
        let (mut listing, mut seen) = (Self::default(), BTreeSet::new());
        entries(field, async |offset| {
            body["offset"] = offset.into();
            let page = session.api(call, &body).await?;
            listing.add_page(&page, field, &mut seen)?;
            Ok(page)
        })
        .await?;
        listing.unavailable.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(listing)
    }
}

/// The name in an entry of a list of names, streams or consumers.
fn name_of(entry: &Value) -> &str {
    let places = [entry, &entry["name"], &entry["config"]["name"]];
    places.into_iter().find_map(Value::as_str).unwrap_or_default()
}

/// The names in a page for which no server has answered.
pub(crate) fn unanswered(page: &Value) -> BTreeSet<&str> {
    let stated = page["offline"].as_object().into_iter().flatten();
    let missing = list(&page["missing"]).filter_map(Value::as_str);
    missing.chain(stated.map(|(name, _)| name.as_str())).collect()
}

/// Returns the entries of `field` from all pages of a list that may change meanwhile. `fetch` gets the page at an offset.
pub(crate) async fn entries(
    field: &str,
    mut fetch: impl AsyncFnMut(i64) -> anyhow::Result<Value>,
) -> anyhow::Result<Vec<Value>> {
    let (mut all, mut pager) = (Vec::new(), Pager::default());
    while let Some(offset) = pager.offset() {
        let page = fetch(offset).await?;
        let names = list(&page[field]).map(name_of).chain(unanswered(&page));
        let mut new = pager.add_page(names, page["total"].as_u64().unwrap_or(0))?;
        all.extend(
            list(&page[field])
                .filter(|entry| new.remove(name_of(entry)))
                .cloned(),
        );
    }
    Ok(all)
}

/// Lists the account's streams, or those that store `subject`.
pub(crate) async fn streams(session: &Session, subject: Option<&str>) -> anyhow::Result<Listing<StreamInfo>> {
    let body = subject.map_or_else(|| json!({}), |subject| json!({"subject": subject}));
    Listing::fetch(session, "STREAM.LIST", body, "streams").await
}

/// Lists the consumers of `stream`.
pub(crate) async fn consumers(session: &Session, stream: &str) -> anyhow::Result<Listing<ConsumerInfo>> {
    Listing::fetch(
        session,
        &format!("CONSUMER.LIST.{stream}"),
        json!({}),
        "consumers",
    )
    .await
}

/// Prints `table`, whose first column has the names, and then the unavailable entries. `kind` is `Streams`, `Consumers`
/// or `Buckets`. JSON output is one array, in which these entries have an `offline` key.
pub(crate) fn print(
    session: &Session,
    table: &Table,
    kind: &str,
    unavailable: &[Unavailable],
) -> anyhow::Result<()> {
    if session.out.json {
        return session.out.json(&to_json(table, unavailable));
    }
    if !table.is_empty() || unavailable.is_empty() {
        session.out.table(table)?;
    }
    if unavailable.is_empty() {
        return Ok(());
    }
    let mut table = Table::new(format!("Inaccessible {kind}"), &["Name", "Status"]);
    for Unavailable { name, reason, .. } in unavailable {
        table.row([name.into(), reason.into()]);
    }
    session.out.table(&table)
}

fn to_json(table: &Table, unavailable: &[Unavailable]) -> Value {
    let keys = table.json_keys();
    let name_key = keys.first().map_or("name", String::as_str);
    let mut rows = table.json_rows();
    for Unavailable { name, reason, .. } in unavailable {
        let index = rows.iter().position(|row| row[name_key] == name.as_str());
        let index = index.unwrap_or_else(|| {
            rows.push(keys.iter().map(|key| (key, Value::Null)).collect());
            rows.len() - 1
        });
        rows[index][name_key] = name.as_str().into();
        rows[index]["offline"] = reason.as_str().into();
    }
    rows.into()
}

/// Warns on standard error about unavailable entries, for commands whose output is not a table. `noun` is singular.
pub(crate) fn warn(noun: &str, unavailable: &[Unavailable]) {
    if !unavailable.is_empty() {
        log(format_args!(
            "The result may be incomplete, with {} offline or without a leader: {}",
            human::plural(unavailable.len(), noun),
            human::first_few(unavailable.iter().map(|entry| entry.name.as_str()))
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stream(name: &str, leader: &str) -> Value {
        let replicas = json!([{"name": "s3", "offline": true}]);
        json!({"config": {"name": name}, "cluster": {"name": "C", "leader": leader, "replicas": replicas}})
    }

    #[test]
    fn missing_entries_have_no_state() {
        let page = json!({
            "streams": [stream("UP", "s1"), stream("DOWN", ""), stream("ELECTING", "")],
            "missing": ["DOWN", "SILENT", "NEWER"], "offline": {"NEWER": "unsupported"},
        });
        let (mut listing, mut seen) = (Listing::<StreamInfo>::default(), BTreeSet::new());
        // A page that is repeated, because streams were created meanwhile, adds nothing.
        for _ in 0..2 {
            listing.add_page(&page, "streams", &mut seen).unwrap();
        }
        let found: Vec<&str> = listing.found.iter().map(|s| s.config.name.as_str()).collect();
        assert_eq!(found, ["UP", "ELECTING"]);
        let reasons: Vec<String> = listing
            .unavailable
            .iter()
            .map(|u| format!("{} {}", u.name, u.reason))
            .collect();
        assert_eq!(
            reasons,
            [
                "DOWN offline: no response from s3",
                "ELECTING no leader: server s3 is offline",
                "NEWER offline: unsupported",
                "SILENT offline: no server responded for it"
            ]
        );
    }

    #[test]
    fn json_has_null_for_unknown_state() {
        let mut table = Table::new("", &["Stream", "Messages"]);
        table.row(["A".into(), 5u64.into()]);
        let unavailable = ["A", "B"].map(|name| Unavailable::offline(name, Some("x"), None));
        assert_eq!(
            to_json(&table, &unavailable),
            json!([
                {"stream": "A", "messages": 5, "offline": "offline: x"},
                {"stream": "B", "messages": null, "offline": "offline: x"}
            ])
        );
    }
}
