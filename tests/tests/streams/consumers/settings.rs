//! The `natterjack.*` settings of consumers on one server: policies, dead letters, and who may set them.

use async_nats::{Client, ConnectOptions};
use futures_util::StreamExt as _;
use natterjack_tests::{
    Outcome, Server, api, eventually, is_original, refusal_of, restore, run, snapshot, within,
};
use serde_json::{Value, json};

use super::SOON;

const ACCOUNTS: &str = r#"no_auth_user: admin
accounts {
  A { jetstream: enabled, exports: [ { service: "$JS.API.>" } ], users: [
    { user: admin, password: p }, { user: app, password: p, permissions: { publish: [ "$JS.>", "dead.app" ] } } ] }
  B { imports: [ { service: { account: A, subject: "$JS.API.>" }, to: "a.API.>" } ], users: [ { user: b, password: p } ] }
}"#;

async fn connect(server: &Server, user: &str) -> Outcome<Client> {
    Ok(ConnectOptions::with_user_and_password(user.into(), "p".into())
        .connect(server.url())
        .await?)
}

async fn create_stream(client: &Client, name: &str, subject: &str) -> Outcome {
    let config = json!({"name": name, "subjects": [subject]}).to_string();
    assert_eq!(
        api(client, &format!("STREAM.CREATE.{name}"), &config).await?["config"]["name"],
        name
    );
    Ok(())
}

fn request(stream: &str, metadata: &Value) -> String {
    let config = json!({"durable_name": "c", "ack_policy": "explicit", "metadata": metadata});
    json!({"stream_name": stream, "config": config}).to_string()
}

/// Declares the consumer `c`. Returns the error's description, or an empty text.
async fn declare(client: &Client, stream: &str, metadata: Value) -> Outcome<String> {
    let answer = api(
        client,
        &format!("CONSUMER.CREATE.{stream}.c"),
        &request(stream, &metadata),
    )
    .await?;
    Ok(answer["error"]["description"]
        .as_str()
        .unwrap_or_default()
        .to_owned())
}

async fn explained(client: &Client, what: &str, holds: impl Fn(&Value) -> bool) -> Outcome {
    eventually(what, SOON, || async {
        Ok(holds(&api(client, "CONSUMER.EXPLAIN.S.c", "").await?).then_some(()))
    })
    .await
}

#[test]
fn a_reloaded_policy_orders_a_queue_group_and_keeps_its_dead_letters() -> Outcome {
    run(async {
        if is_original().await? {
            return Ok(());
        }
        let mut server = Server::with_config("").await?;
        let client = server.client().await?;
        create_stream(&client, "S", "s.*").await?;
        let config = json!({"durable_name": "c", "ack_policy": "explicit", "deliver_subject": "out", "deliver_group": "q"});
        let declaration = json!({"stream_name": "S", "config": config}).to_string();
        api(&client, "CONSUMER.CREATE.S.c", &declaration).await?;
        let policy =
            r#"consumer_policies: [ { stream: "S*", order_by: subject, dead_letter: "dead.{consumer}" } ]"#;
        server.reload(policy).await?;
        explained(&client, "the policy", |info| {
            info["ordering"]["order_by"] == "subject"
        })
        .await?;
        let again = api(&client, "CONSUMER.CREATE.S.c", &declaration).await?;
        assert_eq!(again["config"]["metadata"]["_nats.policy.dead_letter"], "dead.c");

        for (subject, payload) in [("s.a", "a1"), ("s.a", "a2"), ("s.b", "b1")] {
            let headers = [("Nats-Expected-Stream", "S"), ("Own", "kept")];
            assert!(refusal_of(&client, subject, &headers, payload).await?.is_none());
        }
        let mut worker = client.queue_subscribe("out", "q".into()).await?;
        let mut next = async || {
            within("a delivery", SOON, async {
                Ok(worker.next().await.ok_or("closed")?)
            })
            .await
        };
        let (first, second) = (next().await?, next().await?);
        assert_eq!([first.payload, second.payload], ["a1", "b1"]);
        client
            .request(first.reply.ok_or("no ack subject")?, "+TERM broken".into())
            .await?;
        explained(&client, "a failed attempt", |info| {
            info["reasons"][0]["reason"] == "dead_letters"
        })
        .await?;
        create_stream(&client, "D", "dead.*").await?;
        assert_eq!(next().await?.payload, "a2");
        let letter = server
            .jetstream()
            .await?
            .get_stream("D")
            .await?
            .get_raw_message(1)
            .await?;
        assert_eq!(letter.payload, "a1");
        for (name, value) in [
            ("Own", "kept"),
            ("Natterjack-Dead-Letter-Subject", "s.a"),
            ("Natterjack-Original-Nats-Expected-Stream", "S"),
        ] {
            assert_eq!(
                letter.headers.get(name).map(|value| value.as_str()),
                Some(value),
                "{name}"
            );
        }

        server.reload("consumer_policies: []").await?;
        explained(&client, "the policy's end", |info| {
            info["name"] == "c" && info["ordering"].is_null()
        })
        .await
    })
}

#[test]
fn an_application_keeps_the_settings_of_an_operator() -> Outcome {
    run(async {
        if is_original().await? {
            return Ok(());
        }
        let server = Server::with_config(ACCOUNTS).await?;
        let (admin, app) = (connect(&server, "admin").await?, connect(&server, "app").await?);
        create_stream(&admin, "S", "s.*").await?;
        create_stream(&admin, "D", "dead.*").await?;
        let settings = json!({"natterjack.dead_letter": "dead.admin", "natterjack.order_by": "subject",
            "natterjack.on_dead_letter": "block", "natterjack.dead_letter_expired": "true"});
        assert_eq!(declare(&admin, "S", settings).await?, "");
        for call in ["CONSUMER.CREATE.S.c", "CONSUMER.DURABLE.CREATE.S.c"] {
            let again = api(&app, call, &request("S", &json!({}))).await?;
            assert_eq!(
                again["config"]["metadata"]["natterjack.dead_letter"], "dead.admin",
                "{again}"
            );
        }
        let line = "Consumer 'A > S > c' keeps natterjack.order_by=subject natterjack.dead_letter=dead.admin";
        eventually("the log line", SOON, || async {
            Ok(server.log()?.contains(line).then_some(()))
        })
        .await?;

        assert_eq!(
            declare(&admin, "S", json!({"natterjack.dead_letter": "none"})).await?,
            ""
        );
        let explained = api(&admin, "CONSUMER.EXPLAIN.S.c", "").await?;
        assert!(
            explained["dead_letters"].is_null() && explained["ordering"].is_object(),
            "{explained}"
        );
        let (asked, archive) = snapshot(&admin).await?;
        api(&admin, "STREAM.DELETE.S", "").await?;
        assert_eq!(restore(&app, &asked, &archive).await?["error"], Value::Null);
        Ok(())
    })
}

#[test]
fn bad_settings_loops_and_forbidden_subjects_are_refused() -> Outcome {
    run(async {
        if is_original().await? {
            return Ok(());
        }
        let server = Server::with_config(ACCOUNTS).await?;
        let (admin, app) = (connect(&server, "admin").await?, connect(&server, "app").await?);
        create_stream(&admin, "S", "s.*").await?;
        create_stream(&admin, "D", "dead.*").await?;
        let dead_letter = |subject: &str| json!({"natterjack.dead_letter": subject});
        assert_eq!(declare(&app, "S", dead_letter("dead.app")).await?, "");
        for (client, stream, metadata, expected) in [
            (
                &admin,
                "S",
                json!({"natterjack.order": "subject"}),
                "natterjack.order: unknown",
            ),
            (
                &admin,
                "S",
                json!({"natterjack.order_by": "key"}),
                "natterjack.order_by: \"key\"",
            ),
            (&admin, "S", dead_letter("s.dead"), "loop"),
            (&admin, "D", dead_letter("s.back"), "loop"),
            (&app, "S", dead_letter("dead.admin"), "permission"),
        ] {
            let error = declare(client, stream, metadata).await?;
            assert!(error.contains(expected), "{expected}: {error:?}");
        }
        assert_eq!(
            declare(&app, "S", json!({"_nats.policy.dead_letter": "dead.admin"})).await?,
            ""
        );
        assert_eq!(
            api(&app, "CONSUMER.EXPLAIN.S.c", "").await?["dead_letters"]["subject"],
            "dead.app"
        );
        let body = request("S", &dead_letter("dead.other"));
        let imported = connect(&server, "b")
            .await?
            .request("a.API.CONSUMER.CREATE.S.c", body.into())
            .await?;
        assert!(String::from_utf8_lossy(&imported.payload).contains("another account"));

        assert_eq!(declare(&admin, "S", dead_letter("dead.admin")).await?, "");
        let (asked, archive) = snapshot(&admin).await?;
        api(&admin, "STREAM.DELETE.S", "").await?;
        let refused = restore(&app, &asked, &archive).await?;
        assert!(refused["error"].to_string().contains("permission"), "{refused}");
        assert!(restore(&admin, &asked, &archive).await?["error"].is_null());
        Ok(())
    })
}
