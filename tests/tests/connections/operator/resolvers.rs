//! Accounts that a server asks for when somebody of them comes: at an account server, or at other servers of the cluster.

use crate::operator::tokens::{Operator, credentials, token, unix_s, user};
use async_nats::{Client, ConnectOptions};
use futures_util::StreamExt;
use natterjack_tests::{
    Authority, Options, Outcome, RawConnection, Server, api, eventually, free_ports, patient, run,
    run_within, settled, within,
};
use nkeys::KeyPair;
use serde_json::json;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

const SOON: Duration = Duration::from_secs(10);

async fn connect(server: &Server, account: &KeyPair) -> Outcome<Client> {
    let options = ConnectOptions::with_credentials(&credentials(account, json!({}))?)?;
    Ok(options.connect(server.url()).await?)
}

/// Tokens of accounts that a small HTTP server gives.
type Tokens = Arc<Mutex<HashMap<String, String>>>;

/// Stands for a token that the account server does not give away yet.
const HELD: &str = "held";

/// Serves `tokens` below `/accounts/`; gives its port.
async fn account_server(tokens: Tokens) -> Outcome<u16> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let port = listener.local_addr()?.port();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(give_token(stream, Arc::clone(&tokens)));
        }
    });
    Ok(port)
}

/// Answers a request for a token, once it is not held any more.
async fn give_token(mut stream: TcpStream, tokens: Tokens) -> Outcome {
    let mut request = vec![0; 4096];
    let read = stream.read(&mut request).await?;
    let request = String::from_utf8_lossy(&request[..read]).into_owned();
    let path = request.split(' ').nth(1).unwrap_or_default();
    let key = path.strip_prefix("/accounts/").unwrap_or_default();
    let given = async {
        loop {
            let found = tokens.lock().ok().and_then(|tokens| tokens.get(key).cloned());
            if found.as_deref() != Some(HELD) {
                return found;
            }
            // Polls with a pause, since a hundred held requests would otherwise spin.
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let found = timeout(SOON, given).await?;
    let answer = match found {
        Some(token) => format!(
            "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{token}",
            token.len()
        ),
        None => "HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n".to_owned(),
    };
    stream.write_all(answer.as_bytes()).await?;
    Ok(())
}

#[test]
fn a_login_waits_for_its_account_while_others_log_in() -> Outcome {
    run(async {
        let operator = Operator::default();
        let (slow, quick) = (KeyPair::new_account(), KeyPair::new_account());
        let tokens: Tokens = Arc::default();
        let put = |key: &KeyPair, token: String| {
            let mut tokens = tokens.lock().map_err(|_| "poisoned")?;
            tokens.insert(key.public_key(), token);
            Outcome::Ok(())
        };
        put(&operator.system, operator.account(&operator.system, json!({}))?)?;
        put(&quick, operator.account(&quick, json!({}))?)?;
        put(&slow, HELD.to_owned())?;
        let port = account_server(Arc::clone(&tokens)).await?;
        let config = format!(
            "operator: \"{}\"\nresolver: URL(http://127.0.0.1:{port}/accounts/)\n",
            operator.token()?
        );
        let server = Server::with_config(&config).await?;
        let release = async {
            connect(&server, &quick).await?;
            put(&slow, operator.account(&slow, json!({}))?)
        };
        let (waited, released) = tokio::join!(connect(&server, &slow), release);
        released?;
        waited.map(drop)
    })
}

#[test]
fn logins_to_made_up_accounts_keep_no_real_one_out() -> Outcome {
    run(async {
        let (operator, real) = (Operator::default(), KeyPair::new_account());
        let made_up: Vec<_> = (0..100).map(|_| KeyPair::new_account()).collect();
        let mut tokens: HashMap<_, _> = made_up
            .iter()
            .map(|key| (key.public_key(), HELD.to_owned()))
            .collect();
        for key in [&operator.system, &real] {
            tokens.insert(key.public_key(), operator.account(key, json!({}))?);
        }
        let port = account_server(Arc::new(Mutex::new(tokens))).await?;
        let token = operator.token()?;
        let config = format!("operator: \"{token}\"\nresolver: URL(http://127.0.0.1:{port}/accounts/)\n");
        let server = Server::with_config(&config).await?;
        let logins = made_up
            .iter()
            .map(|key| user(key, &KeyPair::new_user(), json!({}), json!({})));
        let mut waiting = Vec::new();
        for jwt in logins.collect::<Outcome<Vec<_>>>()? {
            waiting.push(RawConnection::connect(server.address(), &json!({"jwt": jwt}).to_string()).await?);
        }
        connect(&server, &real).await.map(drop)
    })
}

#[test]
fn accounts_come_from_an_account_server() -> Outcome {
    run(async {
        let (operator, account, shop) = (
            Operator::default(),
            KeyPair::new_account(),
            KeyPair::new_account(),
        );
        let import = json!([{"account": shop.public_key(), "subject": "news.>", "type": "stream"}]);
        let tokens: Tokens = Arc::default();
        let put = |key: &KeyPair, token: String| {
            tokens
                .lock()
                .map_err(|_| "poisoned")?
                .insert(key.public_key(), token);
            Outcome::Ok(())
        };
        put(&operator.system, operator.account(&operator.system, json!({}))?)?;
        put(&account, operator.account(&account, json!({"imports": import}))?)?;
        let exports = json!([{"subject": "news.>", "type": "stream"}]);
        put(&shop, operator.account(&shop, json!({"exports": exports}))?)?;
        let port = account_server(Arc::clone(&tokens)).await?;
        let config = format!(
            "operator: \"{}\"\nresolver: URL(http://127.0.0.1:{port}/accounts/)\ndebug: true\n",
            operator.token()?
        );
        let mut server = Server::with_config(&config).await?;
        let client = connect(&server, &account).await?;
        // The exporter came along.
        let mut news = client.subscribe("news.>").await?;
        client.request("$SYS.REQ.USER.INFO", "".into()).await?;
        let seller = connect(&server, &shop).await?;
        seller.publish("news.today", "7".into()).await?;
        let heard = within("news", SOON, async { Ok(news.next().await) }).await?;
        assert!(heard.is_some());
        // Fetched accounts outlast a reload.
        server.reload(&config).await?;
        client.request("$SYS.REQ.USER.INFO", "".into()).await?;
        let log = server.log()?;
        assert!(!log.contains("authentication error"), "{log}");
        // Nobody knows this one, until the operator adds it.
        let late = KeyPair::new_account();
        assert!(connect(&server, &late).await.is_err());
        assert!(server.log()?.contains("404 Not Found"), "{}", server.log()?);
        put(&late, operator.account(&late, json!({}))?)?;
        connect(&server, &late).await?;
        // An expired token is asked for again.
        let (short, nats) = (KeyPair::new_account(), json!({"limits": {"conn": -1}}));
        let expired = json!({"exp": unix_s() - 1});
        put(
            &short,
            token(&operator.key, &short.public_key(), "account", nats, expired)?,
        )?;
        assert!(connect(&server, &short).await.is_err());
        put(&short, operator.account(&short, json!({}))?)?;
        connect(&server, &short).await?;
        Ok(())
    })
}

/// Starts an account server that has `account` with JetStream; gives the lines of configuration for it.
async fn with_account_server(operator: &Operator, account: &KeyPair) -> Outcome<String> {
    let limits = json!({"limits": {"disk_storage": -1, "streams": -1, "consumer": -1}});
    let tokens = HashMap::from([
        (
            operator.system.public_key(),
            operator.account(&operator.system, json!({}))?,
        ),
        (account.public_key(), operator.account(account, limits)?),
    ]);
    let port = account_server(Arc::new(Mutex::new(tokens))).await?;
    let token = operator.token()?;
    Ok(format!(
        "operator: \"{token}\"\nresolver: URL(http://127.0.0.1:{port}/accounts/)\nhttp_port: -1\n"
    ))
}

/// Waits until `server` has three messages, without a login that would bring their account.
async fn has_messages(server: &Server) -> Outcome {
    eventually("the messages", 3 * SOON, || async {
        let page = server.page("/jsz").await?;
        let (_, page) = page.split_once("\r\n\r\n").ok_or("no head")?;
        Ok((serde_json::from_str::<serde_json::Value>(page)?["messages"] == 3).then_some(()))
    })
    .await
}

/// Makes stream `S` with three messages.
async fn make_stream(client: &Client, replicas: usize) -> Outcome {
    let config = json!({"name": "S", "num_replicas": replicas}).to_string();
    eventually("the stream", 3 * SOON, || async {
        let made = within("an answer", SOON / 5, api(client, "STREAM.CREATE.S", &config)).await;
        Ok(made.ok().filter(|made| made.get("error").is_none()))
    })
    .await?;
    patient::fill(&async_nats::jetstream::new(client.clone()), "S", 1..=3).await
}

#[test]
fn streams_of_a_fetched_account_are_there_after_a_restart() -> Outcome {
    run(async {
        let (operator, account) = (Operator::default(), KeyPair::new_account());
        let mut server = Server::with_config(&with_account_server(&operator, &account).await?).await?;
        make_stream(&connect(&server, &account).await?, 1).await?;
        server.kill().await?;
        server.restart().await?;
        has_messages(&server).await?;
        let info = api(&connect(&server, &account).await?, "STREAM.INFO.S", "").await?;
        assert_eq!(info["state"]["messages"], 3, "{info}");
        Ok(())
    })
}

/// Starts three servers of one cluster with `config`.
async fn three(config: &str, has_jetstream: bool) -> Outcome<Vec<Server>> {
    let ports = free_ports(3)?;
    let routes: Vec<_> = ports
        .iter()
        .map(|port| format!("nats://127.0.0.1:{port}"))
        .collect();
    let mut servers = Vec::new();
    for port in ports {
        let cluster = format!("cluster {{ name: C, listen: \"127.0.0.1:{port}\", routes: {routes:?} }}");
        let options = Options {
            config: Some(format!("server_name: n{port}\n{config}{cluster}\n")),
            bare: !has_jetstream,
            ..Options::default()
        };
        servers.push(Server::launch(options).await?);
    }
    Ok(servers)
}

#[test]
fn servers_without_a_login_hold_replicas_of_a_fetched_account() -> Outcome {
    run_within(12 * SOON, async {
        let (operator, account) = (Operator::default(), KeyPair::new_account());
        let mut servers = three(&with_account_server(&operator, &account).await?, true).await?;
        make_stream(&connect(&servers[0], &account).await?, 3).await?;
        has_messages(&servers[1]).await?;
        servers[2].kill().await?;
        servers[2].restart().await?;
        has_messages(&servers[2]).await
    })
}

#[test]
fn interest_from_before_an_account_was_fetched_counts() -> Outcome {
    run(async {
        let (operator, account) = (Operator::default(), KeyPair::new_account());
        let servers = three(&with_account_server(&operator, &account).await?, false).await?;
        let listener = connect(&servers[0], &account).await?;
        let mut news = listener.subscribe("news").await?;
        settled(&listener).await?;
        eventually("the interest at the next server", SOON, || async {
            let page = servers[1].page("/routez?subs=1").await?;
            Ok(page.contains("\"news\"").then_some(()))
        })
        .await?;
        let publisher = connect(&servers[1], &account).await?;
        publisher.publish("news", "7".into()).await?;
        let heard = within("news", SOON, async { Ok(news.next().await) }).await?;
        assert_eq!(heard.map(|message| message.payload), Some("7".into()));
        Ok(())
    })
}

#[test]
fn a_cache_asks_the_other_servers() -> Outcome {
    run(async {
        let (operator, account) = (Operator::default(), KeyPair::new_account());
        let dir = tempfile::tempdir()?;
        let ports = free_ports(2)?;
        let member = |kind: &str, own: u16, other: u16| {
            let folder = dir.path().join(kind);
            let resolver = format!("{{ type: {kind}, dir: {folder:?} }}");
            let cluster = format!(
                "cluster {{ name: C, listen: \"127.0.0.1:{own}\", routes: [\"nats://127.0.0.1:{other}\"] }}"
            );
            let config = operator.config(&[])?.replace("MEMORY", &resolver);
            Outcome::Ok(Options {
                config: Some(format!("server_name: {kind}\n{config}{cluster}\n")),
                bare: true,
                ..Options::default()
            })
        };
        let full = Server::launch(member("full", ports[0], ports[1])?).await?;
        let cache = Server::launch(member("cache", ports[1], ports[0])?).await?;
        let administrator = ConnectOptions::with_credentials(&operator.administrator()?)?;
        let administrator = administrator.connect(full.url()).await?;
        let token = operator.account(&account, json!({}))?;
        administrator
            .request("$SYS.REQ.CLAIMS.UPDATE", token.clone().into())
            .await?;
        eventually("the account on the cache", SOON, || async {
            Ok(connect(&cache, &account).await.ok().map(drop))
        })
        .await?;
        let file = dir
            .path()
            .join("cache")
            .join(format!("{}.jwt", account.public_key()));
        assert_eq!(std::fs::read_to_string(&file)?, token);

        let listed = json!({"accounts": [account.public_key()]});
        let deletion = crate::operator::tokens::token(
            &operator.key,
            &operator.key.public_key(),
            "generic",
            listed,
            json!({}),
        )?;
        administrator
            .publish("$SYS.REQ.CLAIMS.DELETE", deletion.into())
            .await?;
        eventually("the deletion on the cache", SOON, || async {
            Ok((!file.exists()).then_some(()))
        })
        .await
    })
}

#[test]
fn an_account_server_is_asked_by_https() -> Outcome {
    run(async {
        let (operator, folder) = (Operator::default(), tempfile::tempdir()?);
        Authority::new("ca")?.equip(folder.path())?;
        let port = free_ports(1)?[0];
        let config = format!(
            "operator: \"{}\"\nresolver: \"URL(https://127.0.0.1:{port}/accounts/)\"\nresolver_tls {{ ca_file: {:?} }}\n",
            operator.token()?,
            folder.path().join("ca.pem")
        );
        let server = Server::with_config(&config).await?;
        // Nobody listens: the server says so, and goes on.
        assert!(connect(&server, &KeyPair::new_account()).await.is_err());
        let wanted = format!("could not fetch <\"https://127.0.0.1:{port}/accounts/");
        assert!(server.log()?.contains(&wanted), "{}", server.log()?);
        Ok(())
    })
}
