//! Latency reports of requests to services of other accounts: the status, however a request ends. Holds for nats-server.

use async_nats::{ConnectOptions, Subscriber};
use futures_util::StreamExt;
use natterjack_tests::{Outcome, Server, cluster, eventually, run, run_within, settled, within};
use serde_json::Value;
use std::time::Duration;

const SOON: Duration = Duration::from_secs(10);

const ACCOUNTS: &str = "accounts {
    A { users: [ { user: a, password: x } ]
        exports: [ { service: help, threshold: \"1s\", latency: { sampling: 100, subject: results } } ] }
    B { users: [ { user: b, password: x } ], imports: [ { service: { account: A, subject: help } } ] } }\n";

fn options(name: &str) -> ConnectOptions {
    ConnectOptions::with_user_and_password(name.into(), "x".into()).name(name)
}

async fn result(results: &mut Subscriber) -> Outcome<Value> {
    let result = within("a result", SOON, async { Ok(results.next().await) }).await?;
    Ok(serde_json::from_slice(&result.ok_or("closed")?.payload)?)
}

#[test]
fn every_request_has_a_result() -> Outcome {
    run(async {
        let server = Server::with_config(ACCOUNTS).await?;
        let (service, asker) = (
            options("a").connect(server.url()).await?,
            options("b").connect(server.url()).await?,
        );
        let mut results = service.subscribe("results").await?;
        settled(&service).await?;
        assert!(asker.request("help", "".into()).await.is_err());
        let nobody = result(&mut results).await?;
        assert_eq!(
            (&nobody["status"], &nobody["description"]),
            (&503.into(), &"Service Unavailable".into())
        );

        let mut requests = service.subscribe("help").await?;
        settled(&service).await?;
        // The requester gives up.
        let mut inbox = asker.subscribe("inbox").await?;
        asker.publish_with_reply("help", "inbox", "".into()).await?;
        requests.next().await.ok_or("closed")?;
        inbox.unsubscribe().await?;
        settled(&asker).await?;
        let gone = result(&mut results).await?;
        assert_eq!(
            (&gone["status"], &gone["description"]),
            (&408.into(), &"Request Timeout".into())
        );
        // The service does not answer.
        let _inbox = asker.subscribe("inbox").await?;
        asker.publish_with_reply("help", "inbox", "".into()).await?;
        requests.next().await.ok_or("closed")?;
        let late = result(&mut results).await?;
        assert_eq!(
            (&late["status"], &late["description"]),
            (&504.into(), &"Service Timeout".into())
        );
        // It does.
        asker.publish_with_reply("help", "inbox", "".into()).await?;
        let request = requests.next().await.ok_or("closed")?;
        service
            .publish(request.reply.ok_or("no reply")?, "".into())
            .await?;
        let good = result(&mut results).await?;
        assert_eq!(
            (&good["status"], &good["description"]),
            (&200.into(), &Value::Null)
        );
        Ok(())
    })
}

#[test]
fn a_responder_on_another_server_is_named() -> Outcome {
    run_within(Duration::from_secs(90), async {
        // The cluster is ready once JetStream answers a client without credentials.
        let config = ACCOUNTS.replace("A {", "A { jetstream: enabled,") + "no_auth_user: a";
        let servers = cluster(3, &config).await?;
        let service = options("a").connect(servers[1].url()).await?;
        let asker = options("b").connect(servers[0].url()).await?;
        let mut results = service.subscribe("results").await?;
        let mut requests = service.subscribe("help").await?;
        tokio::spawn(async move {
            while let Some(reply) = requests.next().await.and_then(|request| request.reply) {
                let _may_be_closed = service.publish(reply, "".into()).await;
            }
        });
        eventually("an answer", SOON, || async {
            Ok(asker.request("help", "".into()).await.ok())
        })
        .await?;
        let good = loop {
            let next = result(&mut results).await?;
            if next["status"] == 200 {
                break next;
            }
        };
        let responder = &good["responder"];
        assert_eq!(
            [&responder["acc"], &responder["name"], &responder["server"]],
            ["A", "a", "n2"],
            "{good}"
        );
        Ok(())
    })
}

#[test]
fn an_answer_after_the_requester_gave_up_is_a_timeout() -> Outcome {
    run(async {
        let server = Server::with_config(ACCOUNTS).await?;
        let service = options("a").connect(server.url()).await?;
        let asker = options("b").connect(server.url()).await?;
        let mut results = service.subscribe("results").await?;
        let mut requests = service.subscribe("help").await?;
        settled(&service).await?;
        let mut inbox = asker.subscribe("inbox").await?;
        asker.publish_with_reply("help", "inbox", "".into()).await?;
        let reply = requests.next().await.and_then(|request| request.reply);
        inbox.unsubscribe().await?;
        settled(&asker).await?;
        service.publish(reply.ok_or("no reply")?, "".into()).await?;
        assert_eq!(result(&mut results).await?["status"], 408);
        Ok(())
    })
}
