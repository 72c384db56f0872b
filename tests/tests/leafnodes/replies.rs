//! A reply reaches every subscriber of its subject once, across imports, routes and gateways.

use std::time::Duration;

use async_nats::{Client, Subscriber};
use futures_util::StreamExt as _;
use natterjack_tests::{Outcome, eventually, run_within, within};

use crate::gateways::clusters;
use crate::{KNOWN, answered, client, known, page, serve};

const ACCOUNTS: &str = "accounts {
    A { users: [{user: a, password: a}], exports: [{service: quote}] }
    B { users: [{user: b, password: b}], imports: [{service: {account: A, subject: quote}}] }
}";

/// Messages that arrive before the marker `end`.
async fn count_until_end(heard: &mut Subscriber) -> Outcome<usize> {
    let mut replies = 0;
    loop {
        let message = within("a message", KNOWN, async { Ok(heard.next().await) }).await?;
        match &*message.ok_or("no message")?.payload {
            b"end" => return Ok(replies),
            b"" => {}
            _ => replies += 1,
        }
    }
}

async fn first_reply(heard: &mut Subscriber) -> Outcome {
    within("the reply", KNOWN, async {
        while heard.next().await.ok_or("no message")?.payload != "42" {}
        Ok(())
    })
    .await
}

/// Sends a request from the first client, and checks that each of `clients` receives the reply once.
async fn all_hear(clients: &[Client]) -> Outcome {
    answered(&clients[0], "quote").await?;
    let mut listeners = Vec::new();
    for client in clients {
        let mut heard = client.subscribe("done.*").await?;
        for other in clients {
            known(other, "done.known", &mut heard).await?;
        }
        listeners.push(heard);
    }
    let _fresh = clients[0].subscribe("done.7").await?;
    clients[0]
        .publish_with_reply("quote", "done.7", "".into())
        .await?;
    for heard in &mut listeners {
        first_reply(heard).await?;
    }
    clients[0].publish("done.end", "end".into()).await?;
    for heard in &mut listeners {
        assert_eq!(count_until_end(heard).await?, 0, "duplicates");
    }
    Ok(())
}

#[test]
fn a_reply_reaches_listeners_on_every_server() -> Outcome {
    run_within(Duration::from_secs(90), async {
        let members = [(None, "n1", "N"), (None, "n2", "N"), (None, "s1", "S")];
        let servers = clusters(&members, ACCOUNTS, "").await?;
        // The responder is behind a gateway, and in the second round behind an import too.
        serve(&client(&servers[2], "a").await?, "quote", "42").await?;
        for user in ["a", "b"] {
            let mut clients = Vec::new();
            for server in &servers {
                clients.push(client(server, user).await?);
            }
            all_hear(&clients).await?;
        }
        eventually("traffic of account B over routes", KNOWN, || async {
            let stats = page(&servers[0], "/accstatz?unused=1").await?;
            let mut accounts = stats["account_statz"].as_array().into_iter().flatten();
            let has_both = |of: &serde_json::Value| {
                ["sent", "received"]
                    .iter()
                    .all(|way| of[way]["routes"]["msgs"] != 0)
            };
            Ok(accounts.any(|of| of["acc"] == "B" && has_both(of)).then_some(()))
        })
        .await
    })
}
