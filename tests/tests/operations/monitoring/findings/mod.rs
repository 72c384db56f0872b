//! Causes each finding on real servers, and looks for it in `doctor`, in the console and in the metrics.

mod alerts;
mod cluster;
mod consumers;
mod servers;
mod streams;
mod tiers;

use std::time::Duration;

use async_nats::Client;
use natterjack_findings::{Rule, Scope, rules};
use natterjack_tests::{
    Finished, Outcome, RawConnection, Server, cli_binary, eventually, finish, is_original, patient,
    run_within,
};
use serde_json::{Value, json};

use super::access::{send, ticket};
use super::{page, read};

const LIMIT: Duration = Duration::from_secs(90);

/// The system account, and the account A for clients without a login. `limits` are those of A.
fn accounts(limits: &str) -> String {
    format!(
        "system_account: SYS, no_auth_user: app\n\
         accounts {{ SYS {{ users: [{{user: sys, password: x}}] }}, A {{ users: [{{user: app, password: x}}], {limits} }} }}\n"
    )
}

async fn start_with(limits: &str, more: &str) -> Outcome<Server> {
    Server::with_config(&format!(
        "server_name: n1, http_port: -1\n{}{more}",
        accounts(limits)
    ))
    .await
}

async fn start() -> Outcome<Server> {
    start_with("jetstream: enabled", "").await
}

/// Runs `test` unless the server under test is nats-server, which has neither console nor metrics.
fn run(test: impl Future<Output = Outcome>) -> Outcome {
    run_within(LIMIT * 3, async {
        if is_original().await? { Ok(()) } else { test.await }
    })
}

async fn request(client: &Client, call: &str, body: &Value) -> Outcome<Value> {
    let response = patient::api(client, call, &body.to_string()).await?;
    assert!(response["error"].is_null(), "{call}: {response}");
    Ok(response)
}

/// Creates a stream, which captures the subject with its name unless `config` has others.
async fn add_stream(client: &Client, name: &str, mut config: Value) -> Outcome {
    config["name"] = name.into();
    request(client, &format!("STREAM.CREATE.{name}"), &config)
        .await
        .map(drop)
}

async fn add_consumer(client: &Client, stream: &str, name: &str, mut config: Value) -> Outcome {
    (config["durable_name"], config["ack_policy"]) = (name.into(), "explicit".into());
    let body = json!({"stream_name": stream, "config": config});
    request(client, &format!("CONSUMER.CREATE.{stream}.{name}"), &body)
        .await
        .map(drop)
}

/// Sends `operation` `count` times, and waits until the server has read them.
async fn repeat(server: &Server, operation: &str, count: usize) -> Outcome {
    const PART: usize = 20_000;
    let mut raw = RawConnection::connect(server.address(), r#"{"verbose":false,"headers":true}"#).await?;
    // In parts, since each line must come within a time limit.
    for start in (0..count).step_by(PART) {
        raw.send((operation.repeat(PART.min(count - start)) + "PING\r\n").as_bytes())
            .await?;
        while raw.line().await? != "PONG" {}
    }
    Ok(())
}

async fn doctor(server: &Server, user: &str) -> Outcome<Finished> {
    let args = [
        "doctor",
        "--json",
        "--server",
        server.url(),
        "--user",
        user,
        "--password",
        "x",
        "--timeout",
        "3s",
    ];
    finish(&cli_binary()?, &args).await
}

/// The console's overview, as a user of the system account sees it in a cluster.
async fn overview(server: &Server) -> Outcome<Value> {
    // A login would count as a connection.
    let has_links = !read(server, "/ui/messages").await?["view"].is_null();
    let ticket = if has_links {
        ticket(server, "sys").await?
    } else {
        String::new()
    };
    let (_, answer) = send(server, "/ui/api/overview", &ticket, "").await?;
    Ok(serde_json::from_str(
        answer.split_once("\r\n\r\n").ok_or("no body")?.1,
    )?)
}

/// Waits until all three places report `rule` for the server, account, stream or consumer `name`. `doctor` must find it
/// as each of `users`. The console is that of the first server, and the metrics are those of all.
async fn see_as(users: &[&str], servers: &[Server], rule: &Rule, name: &str) -> Outcome {
    let (id, scope) = (rule.id, json!(rule.scope));
    let scope = scope.as_str().unwrap_or_default();
    let is_unnamed = rule.scope == Scope::Cluster;
    eventually(&format!("{id} of {name} in the console"), LIMIT, || async {
        let overview = overview(&servers[0]).await?;
        let group = overview["findings"]
            .as_array()
            .into_iter()
            .flatten()
            .find(|group| group["id"] == id);
        let mut examples = group
            .into_iter()
            .flat_map(|group| group["examples"].as_array())
            .flatten();
        Ok(examples
            .any(|example| is_unnamed || example[scope] == name)
            .then_some(()))
    })
    .await?;
    eventually(&format!("{id} of {name} in the metrics"), LIMIT, || async {
        let (start, label) = (
            format!("natterjack_finding{{finding=\"{id}\""),
            format!("{scope}=\"{name}\""),
        );
        for server in servers {
            let (_, text) = page(server, "/metrics?names=own").await?;
            // A stream without a replica on a running server has only a pseudonym here.
            let is_about = |line: &str| is_unnamed || line.contains(&label) || line.contains("(hidden 1)");
            if text
                .lines()
                .any(|line| line.starts_with(&start) && is_about(line))
            {
                return Ok(Some(()));
            }
        }
        Ok(None)
    })
    .await?;
    for user in users {
        eventually(&format!("{id} of {name} in doctor as {user}"), LIMIT, || async {
            let said = doctor(&servers[0], user).await?;
            let findings: Vec<Value> = serde_json::from_str(&said.stdout).unwrap_or_default();
            let names =
                |subject: &str| subject == "the account" || subject.split(' ').any(|word| word == name);
            let is_wanted = |finding: &Value| {
                finding["finding"] == id && (is_unnamed || finding["subject"].as_str().is_some_and(names))
            };
            Ok((findings.iter().any(is_wanted) && said.status.code() == Some(1)).then_some(()))
        })
        .await?;
    }
    Ok(())
}

/// Like [`see_as`], with the users who can see a finding of that scope.
async fn see(server: &Server, rule: &Rule, name: &str) -> Outcome {
    let users: &[&str] = if rule.scope == Scope::Server {
        &["sys"]
    } else {
        &["sys", "app"]
    };
    see_as(users, std::slice::from_ref(server), rule, name).await
}

/// Waits until no place reports anything.
async fn see_nothing(server: &Server) -> Outcome {
    eventually("no findings", LIMIT, || async {
        let (_, metrics) = page(server, "/metrics?names=own").await?;
        let is_quiet = !metrics.contains("natterjack_finding{")
            && overview(server).await?["findings"] == json!([])
            && doctor(server, "app").await?.status.success()
            && doctor(server, "sys").await?.status.success();
        Ok(is_quiet.then_some(()))
    })
    .await
}

#[test]
fn every_finding_is_caused_by_a_test() {
    let tests = [
        include_str!("cluster.rs"),
        include_str!("consumers.rs"),
        include_str!("servers.rs"),
        include_str!("streams.rs"),
        include_str!("tiers.rs"),
    ]
    .concat();
    for rule in rules::ALL {
        assert!(
            tests.contains(&format!("rules::{},", rule.id.to_uppercase())),
            "{}",
            rule.id
        );
    }
}
