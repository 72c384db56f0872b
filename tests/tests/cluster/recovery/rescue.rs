//! A cluster that has lost most of its servers goes on when an operator asks for it.

use std::time::Duration;

use async_nats::Client;
use async_nats::jetstream::stream::Config;
use futures_util::StreamExt as _;
use natterjack_tests::patient::{fill, retry};
use natterjack_tests::{Outcome, Server, api, cluster, eventually, newcomer, run_within, within};
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(90);
const SOON: Duration = Duration::from_secs(20);
const ANSWER: Duration = Duration::from_secs(2);
/// With a system account, whose user may ask for what concerns all accounts.
pub(crate) const ACCOUNTS: &str = "accounts { SYS { users: [{user: sys, password: p}] }, \
     A { jetstream: enabled, users: [{user: a, password: p}] } }, system_account: SYS, no_auth_user: a";

pub(crate) async fn operator(server: &Server) -> Outcome<Client> {
    let options = async_nats::ConnectOptions::with_user_and_password("sys".into(), "p".into());
    Ok(options.connect(server.url()).await?)
}

async fn info(client: &Client) -> Option<Value> {
    let info: Outcome<Value> = within("an answer", ANSWER, api(client, "STREAM.INFO.S", "")).await;
    info.ok().filter(|info| info.get("error").is_none())
}

async fn stream(server: &Server, replicas: usize) -> Outcome {
    let config = Config {
        name: "S".to_owned(),
        num_replicas: replicas,
        ..Config::default()
    };
    let jetstream = server.jetstream().await?;
    retry("the stream", || jetstream.create_stream(config.clone())).await?;
    fill(&jetstream, "S", 1..=50).await?;
    // The other two are a quorum without this server, and a rescue loses the messages that only they have.
    eventually("all messages", SOON, || async {
        let page = server.page("/jsz").await?;
        let (_, page) = page.split_once("\r\n\r\n").ok_or("no head")?;
        Ok((serde_json::from_str::<Value>(page)?["messages"] == 50).then_some(()))
    })
    .await
}

#[test]
fn one_server_of_three_goes_on_after_a_rescue() -> Outcome {
    run_within(LIMIT, async {
        let mut servers = cluster(3, ACCOUNTS).await?;
        stream(&servers[0], 3).await?;
        let asks = operator(&servers[0]).await?;
        let mut advisories = asks.subscribe("$JS.EVENT.ADVISORY.SERVER.META_RESCUE").await?;
        let refused = api(&asks, "META.RESCUE", r#"{"quorum_needed":1}"#).await?;
        assert_eq!(refused["error"]["err_code"], 10224, "{refused}");
        servers[1].kill().await?;
        servers[2].kill().await?;
        let done = eventually("a rescue", SOON, || async {
            let done = api(&asks, "META.RESCUE", r#"{"quorum_needed":1}"#).await?;
            Ok(done.get("error").is_none().then_some(done))
        })
        .await?;
        assert_eq!(
            (&done["server"], &done["prev_quorum"], &done["new_quorum"]),
            (&json!("n1"), &json!(2), &json!(1))
        );
        let advisory = within("an advisory", SOON, async { Ok(advisories.next().await) }).await?;
        let advisory: Value = serde_json::from_slice(&advisory.ok_or("no advisory")?.payload)?;
        assert_eq!(
            (&advisory["server"], &advisory["new_quorum"]),
            (&json!("n1"), &json!(1))
        );
        let client = servers[0].client().await?;
        let found = eventually("the stream", SOON, || async {
            Ok(info(&client)
                .await
                .filter(|info| info["cluster"]["leader"] == "n1"))
        })
        .await?;
        assert_eq!(found["state"]["messages"], 50, "{found}");
        fill(&servers[0].jetstream().await?, "S", 51..=60).await?;
        // The lost servers are taken out, and another one takes a place.
        let next = newcomer(&servers, 4, ACCOUNTS).await?;
        for gone in ["n2", "n3"] {
            eventually("a removal", SOON, || async {
                let body = json!({"peer": gone}).to_string();
                let done: Outcome<Value> =
                    within("an answer", SOON, api(&asks, "SERVER.REMOVE", &body)).await;
                Ok(done.ok().filter(|done| done["success"] == true).map(drop))
            })
            .await?;
        }
        // No other server can take all places: one copy is left, and more are made when that is asked for.
        let mut config = found["config"].clone();
        config["num_replicas"] = 2.into();
        let body = config.to_string();
        eventually("a change", SOON, || async {
            let done: Outcome<Value> =
                within("an answer", SOON, api(&client, "STREAM.UPDATE.S", &body)).await;
            Ok(done.ok().filter(|done| done.get("error").is_none()).map(drop))
        })
        .await?;
        eventually("a new replica", SOON, || async {
            let found = info(&client).await;
            let replicas = found.and_then(|info| info["cluster"]["replicas"].as_array().cloned());
            let is_there = |replica: &Value| replica["name"] == "n4" && replica["current"] == true;
            Ok(replicas
                .filter(|all| all.len() == 1 && all.iter().all(is_there))
                .map(drop))
        })
        .await?;
        drop(next);
        Ok(())
    })
}
