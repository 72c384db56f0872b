//! Who deleted, purged or changed a stream or consumer: in the log and in the audit events.

use std::time::Duration;

use async_nats::{Client, ConnectOptions, HeaderMap};
use futures_util::StreamExt as _;
use natterjack_tests::{Outcome, Server, api, cluster, eventually, run, settled, within};
use serde_json::Value;

const SOON: Duration = Duration::from_secs(40);
const ACCOUNTS: &str = "accounts {
  A { jetstream: enabled, users: [ { user: anna, password: anna } ] }
  SYS { users: [ { user: admin, password: admin } ] }
}
system_account: SYS
no_auth_user: anna
";

async fn login(server: &Server, user: &str, name: &str) -> Outcome<Client> {
    let options = ConnectOptions::with_user_and_password(user.into(), user.into());
    Ok(options.name(name).connect(server.url()).await?)
}

/// Sends a request whose header claims that somebody else has sent it.
async fn must(client: &Client, subject: &str, body: &str) -> Outcome {
    let mut headers = HeaderMap::new();
    headers.insert("Natterjack-Requester", r#"{"acc":"A","user":"bert"}"#);
    let response = client.request_with_headers(format!("$JS.API.{subject}"), headers, body.to_owned().into());
    let response: Value = serde_json::from_slice(&response.await?.payload)?;
    assert!(response["error"].is_null(), "{subject}: {response}");
    Ok(())
}

fn lines_with(servers: &[Server], text: &str) -> Outcome<Vec<String>> {
    let logs = servers.iter().map(Server::log).collect::<Outcome<String>>()?;
    Ok(logs
        .lines()
        .filter(|line| line.contains(text))
        .map(str::to_owned)
        .collect())
}

/// Makes each kind of change to the stream `name`, and some requests that change nothing.
async fn change_everything(client: &Client, name: &str, replicas: usize) -> Outcome {
    let stream = format!(r#"{{"name":"{name}","subjects":["{name}"],"num_replicas":{replicas}}}"#);
    let consumer = |config: &str| format!(r#"{{"stream_name":"{name}","config":{{{config}}}}}"#);
    let durable = |more: &str| consumer(&format!(r#""durable_name":"c","ack_policy":"explicit"{more}"#));
    must(client, &format!("STREAM.CREATE.{name}"), &stream).await?;
    client.request(name.to_owned(), "boots".into()).await?;
    let missing = api(client, &format!("CONSUMER.DELETE.{name}.missing"), "").await?;
    assert_eq!(missing["error"]["err_code"], 10014);
    for (call, rest, body) in [
        (
            "CONSUMER.CREATE",
            ".reader",
            consumer(r#""name":"reader","ack_policy":"none""#),
        ),
        ("CONSUMER.DELETE", ".reader", String::new()),
        ("CONSUMER.CREATE", ".c", durable("")),
        ("CONSUMER.CREATE", ".c", durable("")),
        ("CONSUMER.CREATE", ".c", durable(r#","max_deliver":3"#)),
        ("CONSUMER.PAUSE", ".c", "{}".to_owned()),
        ("CONSUMER.RESET", ".c", String::new()),
        ("CONSUMER.DELETE", ".c", String::new()),
        ("STREAM.MSG.DELETE", "", r#"{"seq":1}"#.to_owned()),
        ("STREAM.PURGE", "", String::new()),
        ("STREAM.UPDATE", "", stream.replace('}', r#","max_msgs":5}"#)),
        ("STREAM.DELETE", "", String::new()),
    ] {
        must(client, &format!("{call}.{name}{rest}"), &body).await?;
    }
    Ok(())
}

async fn each_change_is_logged_once(servers: &[Server]) -> Outcome {
    for (number, server) in servers.iter().enumerate() {
        let name = format!("S{number}");
        change_everything(&login(server, "anna", &name).await?, &name, servers.len()).await?;
        let expected = [
            format!("Consumer 'A > {name} > c' was updated"),
            format!("Consumer 'A > {name} > c' was paused or resumed"),
            format!("Consumer 'A > {name} > c' was reset"),
            format!("Consumer 'A > {name} > c' was deleted"),
            format!("A message of stream 'A > {name}' was deleted"),
            format!("Stream 'A > {name}' was purged"),
            format!("Stream 'A > {name}' was updated"),
            format!("Stream 'A > {name}' was deleted"),
        ];
        for change in &expected {
            let line = format!(r#"{change} by user "anna" of account "A" at 127.0.0.1 "#);
            eventually(&line, SOON, || async { Ok(lines_with(servers, &line)?.pop()) }).await?;
        }
        let lines = lines_with(servers, &format!("named {name:?}"))?;
        assert_eq!(lines.len(), expected.len(), "{lines:#?}");

        let admin = login(server, "admin", "").await?;
        assert!(api(&admin, &format!("ACCOUNT.PURGE.{name}"), "").await?["error"].is_null());
        let line = format!(r#"ACCOUNT.PURGE.{name} in account 'SYS' was carried out by user "admin""#);
        eventually(&line, SOON, || async { Ok(lines_with(servers, &line)?.pop()) }).await?;
    }
    Ok(())
}

#[test]
fn a_single_server_logs_who_made_each_change() -> Outcome {
    run(async { each_change_is_logged_once(&[Server::with_config(ACCOUNTS).await?]).await })
}

#[test]
fn a_cluster_logs_who_made_each_change_through_any_server() -> Outcome {
    run(async { each_change_is_logged_once(&cluster(3, ACCOUNTS).await?).await })
}

/// The next audit event of the API call `subject`.
async fn event_of(events: &mut async_nats::Subscriber, subject: &str) -> Outcome<Value> {
    loop {
        let event: Value = serde_json::from_slice(&events.next().await.ok_or("closed")?.payload)?;
        if event["subject"] == format!("$JS.API.{subject}") {
            return Ok(event);
        }
    }
}

#[test]
fn audit_events_name_the_client_of_any_server() -> Outcome {
    run(async {
        let servers = cluster(3, ACCOUNTS).await?;
        for (number, server) in (1..).zip(&servers) {
            let client = login(server, "anna", "intern").await?;
            let mut events = client.subscribe("$JS.EVENT.ADVISORY.API").await?;
            settled(&client).await?;
            // The subscription reaches the other servers before this request, over the same routes.
            let subject = format!("STREAM.CREATE.S{number}");
            must(&client, &subject, &format!(r#"{{"name":"S{number}"}}"#)).await?;
            let event = within("the audit event", SOON, event_of(&mut events, &subject));
            let client = &event.await?["client"];
            let named =
                ["user", "host", "name", "server"].map(|key| client[key].as_str().unwrap_or_default());
            assert_eq!(named, ["anna", "127.0.0.1", "intern", &format!("n{number}")]);
        }
        Ok(())
    })
}
