//! Operator mode with files that `nsc` has written, unchanged: see `tests/nsc/README.md`. All of it holds for nats-server as well.

use crate::login::advisories::published;
use async_nats::{Client, ConnectOptions};
use futures_util::StreamExt;
use natterjack_tests::{Options, Outcome, Server, run, within};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::time::Duration;

const SOON: Duration = Duration::from_secs(10);

fn file(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("nsc").join(name)
}

async fn launch(config: &str) -> Outcome<Server> {
    let options = Options {
        config: Some(std::fs::read_to_string(file(config))?),
        bare: true,
        // Tests run side by side, so each server needs a store in its own folder.
        args: ["-js", "-sd", "store"].map(str::to_owned).into(),
        ..Options::default()
    };
    Server::launch(options).await
}

async fn connect(server: &Server, user: &str) -> Outcome<Client> {
    let options = ConnectOptions::with_credentials_file(file(&format!("{user}.creds"))).await?;
    Ok(options.connect(server.url()).await?)
}

async fn ask(client: &Client, subject: &str, body: &str) -> Outcome<Value> {
    let answer = within("an answer", SOON, async {
        Ok(client.request(subject.to_owned(), body.to_owned().into()).await?)
    });
    Ok(serde_json::from_slice(&answer.await?.payload)?)
}

#[test]
fn users_have_the_rights_that_nsc_wrote() -> Outcome {
    run(async {
        let server = launch("memory.conf").await?;
        let boss = connect(&server, "boss").await?;
        assert!(connect(&server, "gone").await.is_err());
        let info = ask(&boss, "$JS.API.INFO", "").await?;
        assert_eq!(info["limits"]["max_storage"], 1_000_000, "{info}");
        // The template fills in name and tags.
        let anna = connect(&server, "anna").await?;
        let mut heard = boss.subscribe(">").await?;
        boss.request("$SYS.REQ.USER.INFO", "".into()).await?;
        for subject in [
            "orders.boss.1",
            "orders.anna.secret",
            "orders.anna.1",
            "eu.us.x",
            "eu.eu.x",
        ] {
            anna.publish(subject, "".into()).await?;
        }
        anna.flush().await?;
        let mut subjects = Vec::new();
        while subjects.last().is_none_or(|last| last != "eu.eu.x") {
            subjects.push(published(&mut heard).await?.subject.to_string());
        }
        assert_eq!(subjects, ["orders.anna.1", "eu.us.x", "eu.eu.x"]);
        Ok(())
    })
}

#[test]
fn accounts_have_the_links_that_nsc_wrote() -> Outcome {
    run(async {
        let server = launch("memory.conf").await?;
        let (boss, web) = (connect(&server, "boss").await?, connect(&server, "web").await?);
        let mut news = web.subscribe(">").await?;
        let mut requests = boss.subscribe("price.*").await?;
        for client in [&boss, &web] {
            client.request("$SYS.REQ.USER.INFO", "".into()).await?;
        }
        for subject in ["private.other", "private.web", "news.today"] {
            boss.publish(subject, "".into()).await?;
        }
        for wanted in ["private.web", "news.today"] {
            assert_eq!(published(&mut news).await?.subject.as_str(), wanted);
        }
        let serve = async {
            let request = requests.next().await.ok_or("closed")?;
            assert_eq!(request.subject.as_str(), "price.tea");
            boss.publish(request.reply.ok_or("no reply")?, "7".into()).await?;
            Outcome::Ok(())
        };
        let (served, answer) = tokio::join!(serve, ask(&web, "ask.tea", ""));
        served?;
        assert_eq!(answer?, 7);
        Ok(())
    })
}

#[test]
fn accounts_are_pushed_as_nsc_pushes_them() -> Outcome {
    run(async {
        let server = launch("full.conf").await?;
        let administrator = connect(&server, "sys").await?;
        assert!(connect(&server, "boss").await.is_err());
        let memory = std::fs::read_to_string(file("memory.conf"))?;
        let tokens = memory.lines().filter_map(|line| line.trim().split_once(": eyJ"));
        let accounts: Vec<(&str, String)> = tokens
            .filter(|(key, _)| key.starts_with('A'))
            .map(|(key, rest)| (key, format!("eyJ{rest}")))
            .collect();
        assert_eq!(accounts.len(), 3);
        for (key, token) in &accounts {
            let answer = ask(&administrator, "$SYS.REQ.CLAIMS.UPDATE", token).await?;
            assert_eq!(answer["data"]["code"], 200, "{answer}");
            assert_eq!(answer["data"]["account"], *key);
        }
        let list = ask(&administrator, "$SYS.REQ.CLAIMS.LIST", "").await?;
        assert_eq!(list["data"].as_array().map(Vec::len), Some(3), "{list}");
        let who = ask(&connect(&server, "boss").await?, "$SYS.REQ.USER.INFO", "").await?;
        assert_eq!(who["data"]["account_name"], json!("SHOP"));
        assert!(connect(&server, "gone").await.is_err());
        Ok(())
    })
}
