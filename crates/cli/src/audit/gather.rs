//! `audit gather`: collects monitoring data from all servers of a deployment into one archive. A failed request is
//! recorded in the archive's log and does not stop the capture.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, bail};
use natterjack_jsapi::paging::Pager;
use serde_json::{Value, json};

use super::archive::{SERVER_ENDPOINTS, Tags, Writer, tags_of};
use crate::input::values::now;
use crate::server::system::{Paged, gather_raw};
use crate::session::Session;
use crate::view::human::plural;

/// Per-account monitoring endpoints, each with the artifact type of its responses.
const ACCOUNT_ENDPOINTS: [(&str, &str); 5] = [
    ("CONNZ", "account_connections"),
    ("LEAFZ", "account_leafs"),
    ("SUBSZ", "account_subs"),
    ("INFO", "account_info"),
    ("JSZ", "account_jetstream_info"),
];
const PROFILES: [&str; 7] = [
    "goroutine",
    "heap",
    "allocs",
    "mutex",
    "threadcreate",
    "block",
    "cpu",
];
/// Subscriptions requested per page.
const PAGE_SIZE: u64 = 1024;
/// Maximum pages per server and endpoint.
const PAGES_MAX: u64 = 9999;

struct Gatherer<'a> {
    session: &'a Session,
    writer: Writer,
    log: String,
    /// Server info of the discovered servers, by server ID.
    servers: BTreeMap<String, Value>,
}

impl Gatherer<'_> {
    /// Appends a line to the archive's log, and prints it unless `--no-progress` is set.
    fn log_progress(&mut self, text: std::fmt::Arguments<'_>) -> anyhow::Result<()> {
        // Writing to a string cannot fail.
        let _ = writeln!(self.log, "{text}");
        if self.session.args.switch("progress") != Some(false) {
            self.session.out.status(text)?;
            self.session.out.flush()?;
        }
        Ok(())
    }

    /// Sends a request and returns the successful responses from discovered servers. Errors are logged.
    async fn request(&mut self, subject: &str, body: &Value) -> anyhow::Result<Vec<Value>> {
        let responses = match gather_raw(self.session, subject, &serde_json::to_vec(body)?).await {
            Ok(responses) => responses,
            Err(error) => {
                self.log_progress(format_args!("{subject}: {error:#}"))?;
                return Ok(Vec::new());
            }
        };
        let mut successful = Vec::new();
        for (response, _) in responses {
            let server = &response["server"];
            if let Some(error) = response["error"]["description"].as_str() {
                let name = server["name"].as_str().unwrap_or_default().to_owned();
                self.log_progress(format_args!(
                    "{subject}: server {name} returned an error: {error}"
                ))?;
            } else if self
                .servers
                .contains_key(server["id"].as_str().unwrap_or_default())
            {
                successful.push(response);
            }
        }
        Ok(successful)
    }

    async fn discover_servers(&mut self) -> anyhow::Result<()> {
        let cluster_filter = self.session.args.non_empty("cluster").map(str::to_owned);
        let responses = gather_raw(self.session, "$SYS.REQ.SERVER.PING", b"").await?;
        for (response, _) in responses {
            let server = response["server"].clone();
            let id = server["id"].as_str().unwrap_or_default().to_owned();
            if cluster_filter
                .as_deref()
                .is_none_or(|cluster| server["cluster"] == cluster)
            {
                self.servers.insert(id, server);
            }
        }
        if self.servers.is_empty() {
            bail!(
                "no server of cluster {:?} responded",
                cluster_filter.unwrap_or_default()
            );
        }
        let count = self.servers.len();
        self.log_progress(format_args!("Discovered {}", plural(count, "server")))
    }

    /// Accounts known to any server, except the system account.
    async fn accounts(&mut self) -> anyhow::Result<Vec<String>> {
        let mut accounts = std::collections::BTreeSet::new();
        for response in self.request("$SYS.REQ.SERVER.PING.ACCOUNTZ", &json!({})).await? {
            let data = &response["data"];
            let names = data["accounts"]
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(Value::as_str);
            accounts.extend(
                names
                    .filter(|name| data["system_account"] != *name)
                    .map(str::to_owned),
            );
        }
        self.log_progress(format_args!("Discovered {}", plural(accounts.len(), "account")))?;
        Ok(accounts.into_iter().collect())
    }

    async fn endpoints(&mut self) -> anyhow::Result<()> {
        let mut count = 0;
        for (id, server) in self.servers.clone() {
            for (endpoint, kind) in SERVER_ENDPOINTS {
                count += self.endpoint(&id, endpoint, &tags_of(&server, kind)).await?;
            }
        }
        self.log_progress(format_args!("Captured {}", plural(count, "server response")))
    }

    /// Captures one endpoint of one server, paging if the endpoint supports it. Returns the number of responses.
    async fn endpoint(&mut self, id: &str, endpoint: &str, tags: &Tags) -> anyhow::Result<usize> {
        let has_details = self.session.args.switch("details") != Some(false);
        let mut body = if has_details { details(endpoint) } else { json!({}) };
        let subject = format!("$SYS.REQ.SERVER.{id}.{endpoint}");
        if endpoint == "CONNZ" {
            return self.connections(&subject, body, tags).await;
        }
        // Subscriptions have no stable order, so overlapping pages would prove nothing.
        let is_paged = endpoint == "SUBSZ";
        let mut count = 0;
        for page in 0..PAGES_MAX {
            if is_paged {
                body["limit"] = PAGE_SIZE.into();
                body["offset"] = (page * PAGE_SIZE).into();
            }
            let responses = self.request(&subject, &body).await?;
            for response in &responses {
                self.writer.add(response, tags)?;
            }
            count += responses.len();
            let total = responses
                .first()
                .and_then(|response| response["data"]["total"].as_u64());
            if !is_paged || total.unwrap_or(0) <= (page + 1) * PAGE_SIZE {
                break;
            }
        }
        Ok(count)
    }

    /// Captures all pages of a server's connections. Returns the number of responses.
    async fn connections(&mut self, subject: &str, mut body: Value, tags: &Tags) -> anyhow::Result<usize> {
        let (mut pager, mut count) = (Pager::default(), 0);
        while let Some(offset) = pager.offset() {
            (body["limit"], body["offset"]) = (Paged::CONNECTIONS.limit.into(), offset.into());
            let Some(mut page) = self.request(subject, &body).await?.pop() else {
                break;
            };
            if let Err(error) = Paged::CONNECTIONS.add_page(&mut pager, &mut page) {
                self.log_progress(format_args!("{subject}: {error}"))?;
                break;
            }
            self.writer.add(&page, tags)?;
            count += 1;
        }
        Ok(count)
    }

    async fn profiles(&mut self) -> anyhow::Result<()> {
        use base64::Engine;
        let duration = self
            .session
            .args
            .duration("cpu-profile-duration")?
            .unwrap_or_default();
        let mut count = 0;
        for (id, server) in self.servers.clone() {
            for name in PROFILES {
                let mut body = json!({"name": name});
                let mut wait = self.session.timeout;
                if name == "cpu" {
                    body["duration"] = duration.0.into();
                    wait += Duration::from_nanos(duration.as_u64());
                }
                let subject = format!("$SYS.REQ.SERVER.{id}.PROFILEZ");
                let client = self.session.client().await?;
                let inbox = client.new_inbox();
                let mut replies = client.subscribe(&inbox).await?;
                client
                    .publish_request(&subject, &inbox, serde_json::to_vec(&body)?)
                    .await?;
                let response = match tokio::time::timeout(wait, replies.next()).await {
                    Ok(Some(reply)) => serde_json::from_slice(reply.payload()).unwrap_or_default(),
                    _ => Value::Null,
                };
                let profile = response["data"]["profile"].as_str().unwrap_or_default();
                let profile = base64::engine::general_purpose::STANDARD.decode(profile)?;
                if profile.is_empty() {
                    let reason = [&response["data"]["error"], &response["error"]["description"]];
                    let reason = reason
                        .into_iter()
                        .find_map(Value::as_str)
                        .unwrap_or("no answer")
                        .to_owned();
                    let server = server["name"].as_str().unwrap_or_default();
                    self.log_progress(format_args!("No {name} profile of server {server}: {reason}"))?;
                    continue;
                }
                let mut tags = tags_of(&server, "profile");
                tags.insert("profile_name".to_owned(), name.to_owned());
                self.writer.add_file(&profile, "prof", &tags)?;
                count += 1;
            }
        }
        self.log_progress(format_args!("Captured {}", plural(count, "server profile")))
    }

    async fn account_endpoints(&mut self, accounts: &[String]) -> anyhow::Result<()> {
        let mut count = 0;
        for account in accounts {
            for (endpoint, kind) in ACCOUNT_ENDPOINTS {
                let subject = format!("$SYS.REQ.ACCOUNT.{account}.{endpoint}");
                for response in self.request(&subject, &json!({})).await? {
                    let mut tags = tags_of(&response["server"], kind);
                    tags.insert("account".to_owned(), account.clone());
                    self.writer.add(&response, &tags)?;
                    count += 1;
                }
            }
        }
        self.log_progress(format_args!("Captured {}", plural(count, "account response")))
    }

    async fn streams(&mut self, accounts: &[String]) -> anyhow::Result<()> {
        let has_consumers = self.session.args.switch("consumers") != Some(false);
        let mut found = std::collections::BTreeSet::new();
        for account in accounts {
            let body = json!({
                "account": account, "streams": true, "consumer": has_consumers, "config": true, "raft": true,
            });
            for response in self.request("$SYS.REQ.SERVER.PING.JSZ", &body).await? {
                let details = response["data"]["account_details"]
                    .as_array()
                    .into_iter()
                    .flatten();
                // A server that does not have this account reports other accounts instead.
                let details =
                    details.filter(|detail| detail["name"] == **account || detail["id"] == **account);
                for stream in
                    details.flat_map(|detail| detail["stream_detail"].as_array().into_iter().flatten())
                {
                    let name = stream["name"].as_str().unwrap_or_default();
                    let mut tags = tags_of(&response["server"], "stream_info");
                    tags.insert("account".to_owned(), account.clone());
                    tags.insert("stream".to_owned(), name.to_owned());
                    self.writer.add(stream, &tags)?;
                    found.insert((account.clone(), name.to_owned()));
                }
            }
        }
        self.log_progress(format_args!("Captured {}", plural(found.len(), "stream")))
    }
}

/// Request body that enables all detail options of `endpoint`.
fn details(endpoint: &str) -> Value {
    match endpoint {
        "CONNZ" | "ROUTEZ" => json!({"subscriptions": true, "subscriptions_detail": true}),
        "GATEWAYZ" => json!({"accounts": true, "subscriptions": true, "subscriptions_detail": true}),
        "HEALTHZ" => json!({"details": true}),
        "JSZ" => json!({"accounts": true, "streams": true, "consumer": true, "config": true, "raft": true}),
        "LEAFZ" | "SUBSZ" => json!({"subscriptions": true}),
        _ => json!({}),
    }
}

/// Strips user names and passwords from a list of URLs.
fn without_password(urls: &str) -> String {
    let shown = |url: &str| {
        let (scheme, rest) = url.split_once("://").unwrap_or(("nats", url));
        let host = rest.rsplit_once('@').map_or(rest, |(_, host)| host);
        format!("{scheme}://{host}")
    };
    urls.split(',')
        .map(|url| shown(url.trim()))
        .collect::<Vec<_>>()
        .join(",")
}

fn special(name: &str) -> Tags {
    Tags::from([("special".to_owned(), name.to_owned())])
}

/// Runs the command.
pub(super) async fn run(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    let seconds = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |time| time.as_secs());
    let target = match args.non_empty("output") {
        Some(file) => file.to_owned(),
        None => {
            // Another user could have prepared a file with a predictable name.
            let file =
                std::env::temp_dir().join(format!("audit-archive-{seconds}-{}.zip", crate::ids::unique()));
            file.to_str()
                .context("the path of the temporary directory is not valid UTF-8")?
                .to_owned()
        }
    };
    let started = now();
    let info = session.client().await?.server_info();
    let mut gatherer = Gatherer {
        session,
        writer: Writer::create(&target)?,
        log: String::new(),
        servers: BTreeMap::new(),
    };
    let wants = |flag: &str| args.switch(flag) != Some(false);
    gatherer.discover_servers().await?;
    let accounts = gatherer.accounts().await?;
    if wants("server-endpoints") {
        gatherer.endpoints().await?;
    }
    if wants("server-profiles") {
        gatherer.profiles().await?;
    }
    if wants("account-endpoints") {
        gatherer.account_endpoints(&accounts).await?;
    }
    if wants("streams") {
        gatherer.streams(&accounts).await?;
    }
    let user = std::env::var("USER").unwrap_or_default();
    let metadata = json!({
        "capture_timestamp": started.to_string(),
        "connected_server_name": info.server_name,
        "connected_server_version": info.version,
        "connect_url": without_password(&session.context.url),
        "user_name": user,
        "version": env!("CARGO_PKG_VERSION"),
    });
    let Gatherer {
        mut writer,
        log,
        servers,
        ..
    } = gatherer;
    writer.add_file(
        &serde_json::to_vec_pretty(&metadata)?,
        "json",
        &special("audit_gather_metadata"),
    )?;
    writer.add_file(log.as_bytes(), "log", &special("audit_gather_log"))?;
    writer.finish()?;
    if session.out.json {
        return session.out.json(&json!({
            "archive": target, "servers": servers.len(), "accounts": accounts.len(),
        }));
    }
    session.out.status(format_args!("Archive created at: {target}"))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_stripped_of_credentials() {
        assert_eq!(
            without_password("nats://a:p@ss@h:4222, h2"),
            "nats://h:4222,nats://h2"
        );
    }
}
