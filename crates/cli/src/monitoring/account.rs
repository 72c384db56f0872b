//! `account` and `rtt`: usage and limits of the connection's account, and the round-trip time to each server.

use std::time::{Duration, Instant};

use anyhow::bail;
use natterjack_client::Client;
use natterjack_jsapi::account::{AccountInfo, Limits};
use natterjack_jsapi::{GoTime, Nanos};
use serde_json::{Value, json};

use crate::connect::without_password;
use crate::input::values::now;
use crate::monitoring::certificates;
use crate::server::{connections, system};
use crate::session::Session;
use crate::stream::backup;
use crate::typed::from_value;
use crate::view::{Cell, Sheet, Table, human, outln};

/// Runs the command `path`.
pub(crate) async fn run(session: &Session, path: &str) -> anyhow::Result<()> {
    match path {
        "account info" => info(session).await,
        "account backup" => backup::save_all(session).await,
        "account restore" => crate::stream::restore::all(session).await,
        "account report connections" => connections::report(session, "$SYS.REQ.ACCOUNT.PING.CONNZ").await,
        "account tls" => certificates::report(session).await,
        "account report statistics" => statistics(session).await,
        _ => bail!("{path} is not implemented"),
    }
}

/// Converts a duration to the API's nanoseconds, saturating at `i64::MAX`.
pub(crate) fn nanos(time: Duration) -> Nanos {
    Nanos(i64::try_from(time.as_nanos()).unwrap_or(i64::MAX))
}

async fn ping(client: &Client) -> anyhow::Result<Duration> {
    let sent = Instant::now();
    client.flush().await?;
    Ok(sent.elapsed())
}

async fn info(session: &Session) -> anyhow::Result<()> {
    let client = session.client().await?;
    let rtt = ping(client).await?;
    let server = client.server_info();
    let response = session.request("$SYS.REQ.USER.INFO", b"").await.ok();
    let user: Value = response
        .and_then(|response| serde_json::from_slice(response.payload()).ok())
        .unwrap_or_default();
    let user = &user["data"];
    let text = |name: &str| user[name].as_str().unwrap_or_default().to_owned();
    let mut sheet = Sheet::new("Account Information");
    sheet.text("User", &text("user"));
    let (account, name) = (text("account"), text("account_name"));
    sheet.row_if(
        !account.is_empty(),
        "Account",
        if name.is_empty() {
            account
        } else {
            format!("{name} ({account})")
        },
    );
    sheet.row("System Account", server.acc_is_sys);
    let expires = user["expires"].as_i64().unwrap_or(0);
    sheet.row(
        "Expires",
        if expires > 0 {
            Cell::from(Nanos(expires))
        } else {
            Cell::never()
        },
    );
    sheet.row("Client ID", server.client_id);
    sheet.row("Client IP", &server.client_ip);
    sheet.row("RTT", nanos(rtt));
    sheet.row("Headers Supported", server.headers);
    sheet.row(
        "Maximum Payload",
        Cell::bytes(u64::try_from(server.max_payload).unwrap_or(0)),
    );
    sheet.text("Connected Cluster", &server.cluster);
    sheet.row("Connected URL", without_password(&session.context.url));
    sheet.row("Connected Server ID", &server.server_id);
    sheet.row("Connected Server Name", &server.server_name);
    sheet.row("Connected Server Version", &server.version);
    sheet.row("TLS Connection", if server.tls_required { "yes" } else { "no" });
    permissions(&mut sheet, &user["permissions"]);
    match session.api("INFO", &Value::Null).await {
        Ok(info) => jetstream(&mut sheet, &from_value(&info)?),
        Err(error) if error.is::<crate::permissions::Violation>() => {
            session.out.sheet(&sheet)?;
            return Err(error);
        }
        Err(error) => {
            sheet.section("JetStream Account Information");
            sheet.row("Error", format!("{error:#}"));
        }
    }
    session.out.sheet(&sheet)
}

fn permissions(sheet: &mut Sheet, permissions: &Value) {
    for (kind, title) in [
        ("publish", "Publish Permissions"),
        ("subscribe", "Subscribe Permissions"),
    ] {
        if permissions[kind].is_object() {
            sheet.section(title);
        }
        for (list, label) in [("allow", "Allow"), ("deny", "Deny")] {
            let subjects = permissions[kind][list]
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(Value::as_str);
            let subjects: Vec<String> = subjects.map(str::to_owned).collect();
            sheet.row_if(!subjects.is_empty(), label, subjects.as_slice());
        }
    }
}

/// Formats usage as `USED of LIMIT`. A negative limit is unlimited.
fn usage_cell(used: u64, limit: i64, show: impl Fn(u64) -> String) -> Cell {
    let limit = u64::try_from(limit)
        .ok()
        .map_or_else(|| "Unlimited".to_owned(), &show);
    Cell::new(format!("{} of {limit}", show(used)), used)
}

fn jetstream(sheet: &mut Sheet, info: &AccountInfo) {
    let number = |count: u64| human::count(count.into());
    sheet.section("Account Usage");
    sheet.row("Storage", Cell::bytes(info.storage));
    sheet.row("Memory", Cell::bytes(info.memory));
    sheet.row("Streams", info.streams);
    sheet.row("Consumers", info.consumers);
    sheet.row("API Requests", info.api.total);
    sheet.row("API Errors", info.api.errors);
    sheet.text("Domain", &info.domain);
    let default_tier = [(
        "Default".to_owned(),
        (
            &info.limits,
            info.memory,
            info.storage,
            info.streams,
            info.consumers,
        ),
    )];
    let tiers = info.tiers.iter().map(|(name, t)| {
        (
            name.clone(),
            (&t.limits, t.memory, t.storage, t.streams, t.consumers),
        )
    });
    let tiers: Vec<_> = if info.tiers.is_empty() {
        default_tier.into_iter().collect()
    } else {
        tiers.collect()
    };
    for (name, (limits, memory, storage, streams, consumers)) in tiers {
        sheet.section(format!("Limits, Tier {name}"));
        sheet.row("Stream Requires Max Bytes Set", limits.max_bytes_required);
        sheet.row(
            "Consumer Maximum Ack Pending",
            Cell::limit(limits.max_ack_pending),
        );
        sheet.row("Memory", usage_cell(memory, limits.max_memory, human::bytes));
        sheet.row("Storage", usage_cell(storage, limits.max_storage, human::bytes));
        sheet.row("Streams", usage_cell(streams, limits.max_streams, number));
        sheet.row("Consumers", usage_cell(consumers, limits.max_consumers, number));
        per_stream_limits(sheet, limits);
    }
}

fn per_stream_limits(sheet: &mut Sheet, limits: &Limits) {
    sheet.row(
        "Memory Per Stream",
        Cell::size_limit(limits.memory_max_stream_bytes),
    );
    sheet.row(
        "Storage Per Stream",
        Cell::size_limit(limits.storage_max_stream_bytes),
    );
}

async fn statistics(session: &Session) -> anyhow::Result<()> {
    let responses = system::gather(session, "$SYS.REQ.ACCOUNT.PING.STATZ", &json!({})).await?;
    let headers = [
        "Server",
        "Cluster",
        "Version",
        "Tags",
        "Connections",
        "Subscriptions",
        "Leafnodes",
        "Sent Bytes",
        "Sent Messages",
        "Received Bytes",
        "Received Messages",
        "Slow Consumers",
    ];
    let mut table = Table::new("Server Statistics", &headers);
    for response in &responses {
        for account in response["data"]["account_statz"].as_array().into_iter().flatten() {
            let number = |value: &Value| value.as_u64().unwrap_or(0);
            let server = |name: &str| response["server"][name].as_str().unwrap_or_default();
            table.row([
                Cell::from(server("name")),
                Cell::from(server("cluster")),
                Cell::from(server("ver")),
                Cell::from(system::tags(&response["server"])),
                Cell::from(number(&account["conns"])),
                Cell::from(number(&account["num_subscriptions"])),
                Cell::from(number(&account["leafnodes"])),
                Cell::bytes(number(&account["sent"]["bytes"])),
                Cell::from(number(&account["sent"]["msgs"])),
                Cell::bytes(number(&account["received"]["bytes"])),
                Cell::from(number(&account["received"]["msgs"])),
                Cell::from(number(&account["slow_consumers"])),
            ]);
        }
    }
    session.out.table(&table)
}

/// `rtt`: measures the average round-trip time to each configured server URL.
pub(crate) async fn rtt(session: &Session) -> anyhow::Result<()> {
    let iterations = session.args.count("iterations")?.unwrap_or(5).clamp(1, 1000);
    session.context.check()?;
    let mut servers = Vec::new();
    for url in session.context.url.split(',').map(str::trim) {
        let mut context = session.context.clone();
        url.clone_into(&mut context.url);
        let options = natterjack_client::ConnectOptions::new().connect_timeout(session.timeout);
        let client = crate::connect::open(&context, options).await?;
        let mut total = Duration::ZERO;
        for _ in 0..iterations {
            total += ping(&client).await?;
        }
        client.close().await;
        servers.push((
            without_password(url),
            nanos(total / u32::try_from(iterations)?),
            now(),
        ));
    }
    if session.out.json {
        let result = |url: &String, rtt: &Nanos, time: &GoTime| {
            let result = json!({"time": time.to_string(), "address": url, "rtt": rtt.0, "url": url});
            json!({"url": url, "results": [result]})
        };
        return session.out.json(
            &servers
                .iter()
                .map(|(url, rtt, time)| result(url, rtt, time))
                .collect(),
        );
    }
    for (url, rtt, _) in servers {
        outln!(session, "{url}:\n\n   {url}: {}\n", human::duration(rtt))?;
    }
    Ok(())
}
