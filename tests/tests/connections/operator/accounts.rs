//! Accounts and users that come by JWT: who gets in, for how long, and what an account's new token does to its users.
//! Never tests all that tokens can say; that is decided in `natterjack-auth`.

use crate::operator::tokens::{Operator, credentials, token, unix_s, user};
use async_nats::{Client, ConnectOptions};
use futures_util::StreamExt;
use natterjack_tests::{
    Options, Outcome, RawConnection, Server, eventually, free_ports, run, settled, within,
};
use nkeys::KeyPair;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

const SOON: Duration = Duration::from_secs(10);
const REFUSED: &str = "-ERR 'Authorization Violation'\r\n";

async fn connect(server: &Server, account: &KeyPair, nats: Value) -> Outcome<Client> {
    let credentials = credentials(account, nats)?;
    Ok(ConnectOptions::with_credentials(&credentials)?
        .connect(server.url())
        .await?)
}

/// Says CONNECT with a token that needs no signature.
async fn bearer(server: &Server, account: &KeyPair, claims: Value) -> Outcome<RawConnection> {
    let token = user(
        account,
        &KeyPair::new_user(),
        json!({"bearer_token": true}),
        claims,
    )?;
    let options = json!({"verbose": false, "jwt": token}).to_string();
    RawConnection::connect(server.address(), &options).await
}

async fn answers(raw: &mut RawConnection) -> Outcome {
    raw.send(b"PING\r\n").await?;
    assert_eq!(raw.line().await?, "PONG");
    Ok(())
}

async fn ask(client: &Client, subject: &str) -> Outcome<Value> {
    let answer = within("an answer", SOON, async {
        Ok(client.request(subject.to_owned(), "".into()).await?)
    });
    Ok(serde_json::from_slice(&answer.await?.payload)?)
}

#[test]
fn only_users_of_known_accounts_log_in() -> Outcome {
    run(async {
        let (operator, account, other) = (
            Operator::default(),
            KeyPair::new_account(),
            KeyPair::new_account(),
        );
        let (a, b) = (
            operator.account(
                &account,
                json!({"default_permissions": {"pub": {"deny": ["no"]}}}),
            )?,
            operator.account(&other, json!({"limits": {"disk_storage": -1}}))?,
        );
        let server = Server::with_config(&operator.config(&[(&account, &a), (&other, &b)])?).await?;
        let (one, two) = (
            connect(&server, &account, json!({})).await?,
            connect(&server, &other, json!({})).await?,
        );
        let info = one.server_info();
        assert!(info.auth_required, "{info:?}");
        let who = ask(&one, "$SYS.REQ.USER.INFO").await?;
        assert_eq!(who["data"]["account"], account.public_key());
        assert_eq!(who["data"]["permissions"]["publish"]["deny"], json!(["no"]));
        // Accounts do not hear each other.
        let (mut here, mut there) = (one.subscribe("x").await?, two.subscribe("x").await?);
        settled(&two).await?;
        one.publish("x", "a".into()).await?;
        one.flush().await?;
        two.publish("x", "b".into()).await?;
        for (heard, wanted) in [(&mut here, "a"), (&mut there, "b")] {
            let message = within("a message", SOON, async { Ok(heard.next().await) }).await?;
            assert_eq!(message.map(|m| m.payload), Some(wanted.into()));
        }
        // Only one of them has streams.
        assert_eq!(ask(&one, "$JS.API.INFO").await?["error"]["err_code"], 10039);
        assert_eq!(ask(&two, "$JS.API.INFO").await?["error"], Value::Null);
        assert!(
            connect(&server, &KeyPair::new_account(), json!({}))
                .await
                .is_err()
        );
        assert!(server.client().await.is_err());
        let mut raw = RawConnection::connect(server.address(), r#"{"verbose":false,"user":"a"}"#).await?;
        assert_eq!(raw.until_closed().await?, REFUSED);
        Ok(())
    })
}

#[test]
fn a_token_ends_while_its_user_is_connected() -> Outcome {
    run(async {
        let (operator, account) = (Operator::default(), KeyPair::new_account());
        let token = operator.account(&account, json!({}))?;
        let server = Server::with_config(&operator.config(&[(&account, &token)])?).await?;
        let mut raw = bearer(&server, &account, json!({"exp": unix_s() + 2})).await?;
        answers(&mut raw).await?;
        let said = raw.until_closed().await?;
        assert!(said.ends_with("-ERR 'User Authentication Expired'\r\n"), "{said}");
        let mut late = bearer(&server, &account, json!({"exp": unix_s() - 1})).await?;
        assert_eq!(late.until_closed().await?, REFUSED);
        Ok(())
    })
}

#[test]
fn a_new_account_token_counts_for_connected_clients() -> Outcome {
    run(async {
        let (operator, account, other) = (
            Operator::default(),
            KeyPair::new_account(),
            KeyPair::new_account(),
        );
        let (before, stays) = (
            operator.account(&account, json!({}))?,
            operator.account(&other, json!({}))?,
        );
        let config = |token: &str| operator.config(&[(&account, token), (&other, &stays)]);
        let mut server = Server::with_config(&config(&before)?).await?;
        let mut kept = bearer(&server, &other, json!({})).await?;
        answers(&mut kept).await?;
        for (change, said) in [
            (
                json!({"revocations": {"*": unix_s() + 100}}),
                "-ERR 'User Authentication Revoked'\r\n",
            ),
            (json!({"limits": {"disallow_bearer": true}}), REFUSED),
            (
                json!({"limits": {"conn": 0}}),
                "-ERR 'maximum account active connections exceeded'\r\n",
            ),
        ] {
            let mut raw = bearer(&server, &account, json!({})).await?;
            answers(&mut raw).await?;
            server
                .reload(&config(&operator.account(&account, change)?)?)
                .await?;
            assert_eq!(raw.until_closed().await?, said);
            server.reload(&config(&before)?).await?;
        }
        answers(&mut kept).await
    })
}

#[test]
fn accounts_import_exports_of_others() -> Outcome {
    run(async {
        let (operator, shop, web) = (
            Operator::default(),
            KeyPair::new_account(),
            KeyPair::new_account(),
        );
        let exports =
            json!([{"subject": "price.*", "type": "service"}, {"subject": "news.>", "type": "stream"}]);
        let imports = json!([
            {"account": shop.public_key(), "subject": "price.*", "local_subject": "shop.$1", "type": "service"},
            {"account": shop.public_key(), "subject": "news.>", "to": "shop", "type": "stream"},
            {"account": KeyPair::new_account().public_key(), "subject": "gone", "type": "stream"},
        ]);
        let (a, b) = (
            operator.account(&shop, json!({"exports": exports}))?,
            operator.account(&web, json!({"imports": imports}))?,
        );
        let server = Server::with_config(&operator.config(&[(&shop, &a), (&web, &b)])?).await?;
        let (seller, buyer) = (
            connect(&server, &shop, json!({})).await?,
            connect(&server, &web, json!({})).await?,
        );
        let (mut asked, mut news) = (
            seller.subscribe("price.*").await?,
            buyer.subscribe("shop.news.>").await?,
        );
        // An answer comes after the subscriptions are known.
        ask(&seller, "$SYS.REQ.USER.INFO").await?;
        ask(&buyer, "$SYS.REQ.USER.INFO").await?;
        seller.publish("news.today", "7".into()).await?;
        let heard = within("news", SOON, async { Ok(news.next().await) }).await?;
        assert_eq!(
            heard.map(|m| m.subject.to_string()),
            Some("shop.news.today".to_owned())
        );
        let serve = async {
            let request = asked.next().await.ok_or("no request")?;
            assert_eq!(request.subject.as_str(), "price.tea");
            seller
                .publish(request.reply.ok_or("no reply")?, "\"cheap\"".into())
                .await?;
            Outcome::Ok(())
        };
        let (served, answer) = tokio::join!(serve, ask(&buyer, "shop.tea"));
        served?;
        assert_eq!(answer?, "cheap");
        let log = server.log()?;
        assert!(log.contains("Can't locate account ["), "{log}");
        Ok(())
    })
}

/// Sends `body` as the administrator.
async fn request(client: &Client, subject: &str, body: String) -> Outcome<String> {
    let answer = within("an answer", SOON, async {
        Ok(client.request(subject.to_owned(), body.into()).await?)
    });
    Ok(String::from_utf8(answer.await?.payload.to_vec())?)
}

/// A configuration whose accounts are in this folder.
fn in_folder(operator: &Operator, folder: &Path) -> Outcome<String> {
    let resolver = format!("{{ type: full, dir: {folder:?}, allow_delete: true, interval: \"200ms\" }}");
    Ok(operator.config(&[])?.replace("MEMORY", &resolver))
}

async fn administrator(operator: &Operator, server: &Server) -> Outcome<Client> {
    let credentials = operator.administrator()?;
    Ok(ConnectOptions::with_credentials(&credentials)?
        .connect(server.url())
        .await?)
}

async fn push(client: &Client, token: String) -> Outcome {
    let answer = request(client, "$SYS.REQ.CLAIMS.UPDATE", token).await?;
    assert!(
        answer.contains("\"code\":200,\"message\":\"jwt updated\""),
        "{answer}"
    );
    Ok(())
}

#[test]
fn accounts_are_pushed_while_their_users_are_there() -> Outcome {
    run(async {
        let (operator, account) = (Operator::default(), KeyPair::new_account());
        let dir = tempfile::tempdir()?;
        let mut server = Server::with_config(&in_folder(&operator, &dir.path().join("jwt"))?).await?;
        let client = administrator(&operator, &server).await?;
        assert!(connect(&server, &account, json!({})).await.is_err());
        let valid = operator.account(&account, json!({}))?;
        let revoked = operator.account(&account, json!({"revocations": {"*": unix_s() + 100}}))?;
        let (nats, over) = (json!({"limits": {"conn": -1}}), json!({"exp": unix_s() - 1}));
        let expired = token(&operator.key, &account.public_key(), "account", nats, over)?;
        for (change, said) in [
            (revoked, "-ERR 'User Authentication Revoked'\r\n"),
            (expired, "-ERR 'Account Authentication Expired'\r\n"),
        ] {
            push(&client, valid.clone()).await?;
            let mut raw = bearer(&server, &account, json!({})).await?;
            answers(&mut raw).await?;
            push(&client, change).await?;
            assert_eq!(raw.until_closed().await?, said);
        }
        push(&client, valid).await?;
        server.restart().await?;
        answers(&mut bearer(&server, &account, json!({})).await?).await
    })
}

#[test]
fn accounts_are_asked_for_and_deleted() -> Outcome {
    run(async {
        let (operator, account) = (Operator::default(), KeyPair::new_account());
        let dir = tempfile::tempdir()?;
        let server = Server::with_config(&in_folder(&operator, &dir.path().join("jwt"))?).await?;
        let client = administrator(&operator, &server).await?;
        let (key, valid) = (account.public_key(), operator.account(&account, json!({}))?);
        push(&client, valid.clone()).await?;
        let mut raw = bearer(&server, &account, json!({})).await?;
        answers(&mut raw).await?;
        let lookup = format!("$SYS.REQ.ACCOUNT.{key}.CLAIMS.LOOKUP");
        assert_eq!(request(&client, &lookup, String::new()).await?, valid);
        let list = request(&client, "$SYS.REQ.CLAIMS.LIST", String::new()).await?;
        assert!(list.contains(&key), "{list}");
        let own = operator.key.public_key();
        let delete = token(
            &operator.key,
            &own,
            "generic",
            json!({"accounts": [key]}),
            json!({}),
        )?;
        let answer = request(&client, "$SYS.REQ.CLAIMS.DELETE", delete).await?;
        assert!(answer.contains("deleted 1 accounts"), "{answer}");
        assert_eq!(
            raw.until_closed().await?,
            "-ERR 'Account Authentication Expired'\r\n"
        );
        assert_eq!(request(&client, &lookup, String::new()).await?, "");
        assert!(connect(&server, &account, json!({})).await.is_err());
        Ok(())
    })
}

#[test]
fn streams_have_limits_by_their_copies() -> Outcome {
    run(async {
        let (operator, account) = (Operator::default(), KeyPair::new_account());
        let tiers = json!({"R1": {"disk_storage": 1000, "mem_storage": 0, "streams": 1, "consumer": -1}});
        let token = operator.account(&account, json!({"limits": {"tiered_limits": tiers}}))?;
        let server = Server::with_config(&operator.config(&[(&account, &token)])?).await?;
        let client = connect(&server, &account, json!({})).await?;
        let info = ask(&client, "$JS.API.INFO").await?;
        assert_eq!(info["tiers"]["R1"]["limits"]["max_storage"], 1000, "{info}");
        for (name, error) in [("A", Value::Null), ("B", json!(10027))] {
            let config =
                json!({"name": name, "subjects": [name], "storage": "file", "max_bytes": 100}).to_string();
            let answer = request(&client, &format!("$JS.API.STREAM.CREATE.{name}"), config).await?;
            assert_eq!(
                serde_json::from_str::<Value>(&answer)?["error"]["err_code"],
                error,
                "{answer}"
            );
        }
        Ok(())
    })
}

#[test]
fn tiers_of_a_pushed_account_take_messages_up_to_their_limit() -> Outcome {
    run(async {
        let (operator, account) = (Operator::default(), KeyPair::new_account());
        let dir = tempfile::tempdir()?;
        let server = Server::with_config(&in_folder(&operator, &dir.path().join("jwt"))?).await?;
        let system = administrator(&operator, &server).await?;
        let with_limit = |bytes: u64| {
            let tier = json!({"disk_storage": bytes, "mem_storage": 0, "streams": -1, "consumer": -1});
            operator.account(&account, json!({"limits": {"tiered_limits": {"R1": tier}}}))
        };
        push(&system, with_limit(1000)?).await?;
        let client = connect(&server, &account, json!({})).await?;
        request(
            &client,
            "$JS.API.STREAM.CREATE.S",
            json!({"name": "S"}).to_string(),
        )
        .await?;
        let publish = async || {
            let answer = request(&client, "S", "x".repeat(600)).await?;
            Outcome::Ok(serde_json::from_str::<Value>(&answer)?["error"]["err_code"].clone())
        };
        assert_eq!((publish().await?, publish().await?), (Value::Null, json!(10002)));
        push(&system, with_limit(2000)?).await?;
        assert_eq!(publish().await?, Value::Null);
        Ok(())
    })
}

/// A server of a cluster of two.
async fn member([own, other]: [u16; 2], config: &str) -> Outcome<Server> {
    let cluster =
        format!("cluster {{ name: C, listen: \"127.0.0.1:{own}\", routes: [\"nats://127.0.0.1:{other}\"] }}");
    let options = Options {
        config: Some(format!("server_name: n{own}\n{config}{cluster}\n")),
        bare: true,
        ..Options::default()
    };
    Server::launch(options).await
}

#[test]
fn all_servers_of_a_cluster_get_a_new_token() -> Outcome {
    run(async {
        let (operator, account) = (Operator::default(), KeyPair::new_account());
        let token = operator.account(&account, json!({}))?;
        let config = operator.config(&[(&account, &token)])?;
        let ports = free_ports(2)?;
        let [a, b] = [ports[0], ports[1]];
        let servers = [member([a, b], &config).await?, member([b, a], &config).await?];
        let client = administrator(&operator, &servers[0]).await?;
        let mut users = Vec::new();
        for server in &servers {
            let mut raw = bearer(server, &account, json!({})).await?;
            answers(&mut raw).await?;
            users.push(raw);
        }
        let subject = format!("$SYS.REQ.ACCOUNT.{}.CLAIMS.UPDATE", account.public_key());
        let token = operator.account(&account, json!({"revocations": {"*": unix_s() + 100}}))?;
        // Until the servers have found each other, only one of them hears it.
        let (mut heard, mut names) = (client.subscribe("answers").await?, BTreeSet::new());
        within("both servers' answers", SOON, async {
            while names.len() < 2 {
                let body = token.clone().into();
                client
                    .publish_with_reply(subject.clone(), "answers", body)
                    .await?;
                let answer = heard.next().await.ok_or("no answer")?;
                let answer: Value = serde_json::from_slice(&answer.payload)?;
                names.insert(answer["server"]["name"].to_string());
            }
            Ok(())
        })
        .await?;
        for mut user in users {
            assert_eq!(
                user.until_closed().await?,
                "-ERR 'User Authentication Revoked'\r\n"
            );
        }
        Ok(())
    })
}

#[test]
fn a_server_that_was_away_fetches_missed_tokens() -> Outcome {
    run(async {
        let (operator, account) = (Operator::default(), KeyPair::new_account());
        let dir = tempfile::tempdir()?;
        let ports = free_ports(2)?;
        let [a, b] = [ports[0], ports[1]];
        let first = member([a, b], &in_folder(&operator, &dir.path().join("a"))?).await?;
        let client = administrator(&operator, &first).await?;
        push(&client, operator.account(&account, json!({}))?).await?;
        let late = member([b, a], &in_folder(&operator, &dir.path().join("b"))?).await?;
        eventually("the account on the other server", SOON, || async {
            Ok(connect(&late, &account, json!({})).await.ok().map(drop))
        })
        .await
    })
}

#[test]
fn full_resolvers_synchronise_across_a_gateway() -> Outcome {
    run(async {
        let (operator, account) = (Operator::default(), KeyPair::new_account());
        let dir = tempfile::tempdir()?;
        let ports = free_ports(2)?;
        let start = async |own: usize| {
            let [here, there] = [own, 1 - own].map(|at| format!("127.0.0.1:{}", ports[at]));
            let other = format!("{{ name: C{}, url: \"nats://{there}\" }}", 1 - own);
            let gateway = format!("gateway {{ name: C{own}, listen: \"{here}\", gateways: [{other}] }}");
            let options = Options {
                config: Some(in_folder(&operator, &dir.path().join(own.to_string()))? + &gateway),
                bare: true,
                ..Options::default()
            };
            Server::launch(options).await
        };
        let first = start(0).await?;
        let client = administrator(&operator, &first).await?;
        push(&client, operator.account(&account, json!({}))?).await?;
        let _late = start(1).await?;
        // Nobody logs in there, which would fetch the token too.
        let file = dir.path().join(format!("1/{}.jwt", account.public_key()));
        eventually("the token's file", SOON, || async {
            Ok(file.exists().then_some(()))
        })
        .await
    })
}

#[test]
fn a_shared_import_shows_the_token_of_the_requester() -> Outcome {
    run(async {
        let (operator, shop, web) = (
            Operator::default(),
            KeyPair::new_account(),
            KeyPair::new_account(),
        );
        let exports =
            json!([{"subject": "shared", "type": "service"}, {"subject": "plain", "type": "service"}]);
        let import = |subject: &str| json!({"account": shop.public_key(), "subject": subject, "type": "service", "share": subject == "shared"});
        let a = operator.account(&shop, json!({"exports": exports}))?;
        let b = operator.account(&web, json!({"imports": [import("shared"), import("plain")]}))?;
        let server = Server::with_config(&operator.config(&[(&shop, &a), (&web, &b)])?).await?;
        let seller = connect(&server, &shop, json!({})).await?;
        let buyer = connect(&server, &web, json!({"tags": ["gold"]})).await?;
        let mut requests = seller.subscribe("*").await?;
        ask(&seller, "$SYS.REQ.USER.INFO").await?;
        let mut info_of = async |subject: &'static str| -> Outcome<Value> {
            buyer.publish(subject, "".into()).await?;
            let request = within("a request", SOON, async { Ok(requests.next().await) }).await?;
            let headers = request.and_then(|request| request.headers).ok_or("no headers")?;
            Ok(serde_json::from_str(
                headers.get("Nats-Request-Info").ok_or("no info")?.as_str(),
            )?)
        };
        let shared = info_of("shared").await?;
        assert_eq!(shared["issuer_key"], web.public_key(), "{shared}");
        assert_eq!(shared["tags"], json!(["gold"]));
        assert!(shared["jwt"].is_string(), "{shared}");
        let plain = info_of("plain").await?;
        assert!(plain["jwt"].is_null() && plain["tags"].is_null(), "{plain}");
        Ok(())
    })
}

fn body(page: &str) -> Outcome<Value> {
    Ok(serde_json::from_str(
        page.split_once("\r\n\r\n").ok_or("no head")?.1,
    )?)
}

#[test]
fn monitoring_shows_the_claims_of_operators_and_accounts() -> Outcome {
    run(async {
        let (operator, account) = (Operator::default(), KeyPair::new_account());
        let (user, stranger) = (
            KeyPair::new_user().public_key(),
            KeyPair::new_account().public_key(),
        );
        let nats = json!({
            "limits": {"conn": 7},
            "revocations": {&user: 5},
            "exports": [{"subject": "q", "type": "service", "token_req": true}],
            "imports": [{"subject": "z", "type": "stream", "account": stranger}],
        });
        let token = operator.account(&account, nats)?;
        let config = operator.config(&[(&account, &token)])? + "\nhttp_port: -1";
        let server = Server::with_config(&config).await?;
        let page = server
            .page(&format!("/accountz?acc={}", account.public_key()))
            .await?;
        let detail = &body(&page)?["account_detail"];
        assert_eq!(detail["complete"], false, "{page}");
        assert_eq!(detail["decoded_jwt"]["nats"]["limits"]["conn"], 7, "{page}");
        assert_eq!(detail["revoked_user"][&user], "1970-01-01T00:00:05Z", "{page}");
        let export =
            json!({"subject": "q", "type": "service", "response_type": "Singleton", "token_req": true});
        assert_eq!(detail["exports"], json!([export]));
        let varz = body(&server.page("/varz").await?)?;
        assert_eq!(varz["trusted_operators_claim"][0]["nats"]["type"], "operator");
        let shown = varz["trusted_operators_jwt"][0].as_str().ok_or("no token")?;
        assert!(config.contains(shown));
        Ok(())
    })
}

#[test]
fn new_default_permissions_disconnect_a_leaf_node() -> Outcome {
    run(async {
        let (operator, account) = (Operator::default(), KeyPair::new_account());
        let at = format!("127.0.0.1:{}", free_ports(1)?[0]);
        let config = |nats: Value| -> Outcome<String> {
            let token = operator.account(&account, nats)?;
            let listen = format!("http_port: -1, leafnodes {{ listen: \"{at}\" }}");
            Ok(operator.config(&[(&account, &token)])? + &listen)
        };
        let mut hub = Server::with_config(&config(json!({}))?).await?;
        let dir = tempfile::tempdir()?;
        let file = dir.path().join("leaf.creds");
        std::fs::write(&file, credentials(&account, json!({}))?)?;
        let remote = format!("{{ url: \"nats://{at}\", credentials: {file:?} }}");
        let _leaf = Server::with_config(&format!("leafnodes {{ remotes: [ {remote} ] }}")).await?;
        eventually("the leaf node", SOON, || async {
            Ok((body(&hub.page("/leafz").await?)?["leafnodes"] == 1).then_some(()))
        })
        .await?;
        let denied = json!({"default_permissions": {"pub": {"deny": ["x"]}}});
        hub.reload(&config(denied)?).await?;
        eventually("the end of its connection", SOON, || async {
            Ok(hub.log()?.contains("Leafnode connection closed").then_some(()))
        })
        .await
    })
}
