//! Leaf nodes: servers of one kind, and with `NATS_PEER` nats-server on either side. Clients of each side reach those of the
//! other, as far as accounts, permissions and JetStream's domains let them.

mod acks;
mod cluster_names;
mod extension;
mod extension_subjects;
mod gateways;
mod link_options;
mod migrate;
mod readiness;
mod replies;
mod reserved_subjects;
mod routing;
mod websocket;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use async_nats::jetstream::stream::{Config, External, Source};
use async_nats::{Client, ConnectOptions, HeaderMap, Subscriber};
use futures_util::{FutureExt as _, StreamExt as _};
use natterjack_tests::{
    Noise, Options, Outcome, Server, eventually, free_ports, run, run_within, settled, still_served, within,
};
use serde_json::Value;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

/// Interest of one server must be known to the other within this time.
const KNOWN: Duration = Duration::from_secs(10);
const ACCOUNTS: &str = "
    accounts {
      A { jetstream: enabled, users: [ {user: a, password: a},
          {user: p, password: p, permissions: {publish: [\"p.>\", \"_INBOX.>\"], subscribe: {allow: [\"s.>\"], deny: [\"s.x\"]}}} ] }
      B { users: [ {user: b, password: b} ] }
      SYS { users: [ {user: s, password: s} ] }
    }
    system_account: SYS";

/// Programs of hub and leaf node.
type Pair = (Option<PathBuf>, Option<PathBuf>);

/// Every way to combine the servers there are: `None` is the one under test.
fn pairs() -> Vec<Pair> {
    let peer = natterjack_tests::optional_nats_server();
    let mut pairs = vec![(None, None)];
    if peer.is_some() {
        pairs.push((peer.clone(), None));
        pairs.push((None, peer));
    }
    pairs
}

async fn start(program: Option<PathBuf>, config: String) -> Outcome<Server> {
    let options = Options {
        config: Some(config),
        executable: program,
        ..Options::default()
    };
    Server::launch(options).await
}

/// A hub, and a leaf node with `remotes`, in which `DEFAULT_PORT` is the hub's. Both have `more` in their configuration.
async fn linked((hub, leaf): Pair, more: &str, remotes: &str) -> Outcome<(Server, Server)> {
    let port = free_ports(1)?[0];
    let hub_config = format!(
        "server_name: hub, http_port: -1, jetstream {{ domain: H }}\n{more}\nleafnodes {{ listen: \"127.0.0.1:{port}\" }}"
    );
    let hub = start(hub, hub_config).await?;
    let remotes = remotes.replace("PORT", &port.to_string());
    let leaf_config = format!(
        "server_name: leaf, http_port: -1, jetstream {{ domain: L }}\n{more}\nleafnodes {{ reconnect: \"100ms\", remotes: [ {remotes} ] }}"
    );
    let leaf = start(leaf, leaf_config).await?;
    Ok((hub, leaf))
}

async fn client(server: &Server, user: &str) -> Outcome<Client> {
    let options = ConnectOptions::with_user_and_password(user.into(), user.into());
    Ok(options.connect(server.url()).await?)
}

async fn page(server: &Server, path: &str) -> Outcome<Value> {
    let page = server.page(path).await?;
    let (_, body) = page.split_once("\r\n\r\n").ok_or("no head")?;
    Ok(serde_json::from_str(body)?)
}

/// Waits until `server` has so many leaf connections.
async fn connected(server: &Server, count: u64) -> Outcome {
    eventually("the leaf connections", KNOWN, || async {
        let page = page(server, "/leafz").await?;
        Ok((page.get("leafnodes").and_then(Value::as_u64) == Some(count)).then_some(()))
    })
    .await
}

/// Publishes on `subject` until the answer comes: interest takes a moment to cross.
async fn answered(client: &Client, subject: &'static str) -> Outcome<async_nats::Message> {
    eventually("an answer", KNOWN, || async {
        let answer = within("a request", Duration::from_secs(1), async {
            Ok(client.request(subject, "ask".into()).await?)
        });
        Ok(answer.await.ok())
    })
    .await
}

/// Answers every request on `subject`, in a queue group, with `name`.
async fn serve(client: &Client, subject: &'static str, name: &'static str) -> Outcome {
    let mut requests = client.queue_subscribe(subject, "workers".into()).await?;
    settled(client).await?;
    let client = client.clone();
    tokio::spawn(async move {
        while let Some(request) = requests.next().await {
            if let Some(reply) = request.reply {
                let mut headers = HeaderMap::new();
                headers.insert("Served-By", name);
                let _gone = client.publish_with_headers(reply, headers, name.into()).await;
            }
        }
    });
    Ok(())
}

/// Whether something is heard now, or nearly so.
async fn heard_already(heard: &mut Subscriber) -> Option<()> {
    let next = within("a message", Duration::from_millis(50), async {
        Ok(heard.next().await)
    });
    next.await.ok().flatten().map(drop)
}

/// Publishes on `subject` until that is heard: interest takes a moment to cross.
async fn known(from: &Client, subject: &'static str, heard: &mut Subscriber) -> Outcome {
    within("the interest", KNOWN, async {
        while heard_already(heard).await.is_none() {
            from.publish(subject, "".into()).await?;
            from.flush().await?;
        }
        Ok(())
    })
    .await
}

/// Subjects that are heard up to the message `end`, each once.
async fn subjects_until_end(heard: &mut Subscriber) -> Outcome<BTreeSet<String>> {
    let mut subjects = BTreeSet::new();
    loop {
        let message = within("a message", KNOWN, async { Ok(heard.next().await) }).await?;
        let message = message.ok_or("no message")?;
        subjects.insert(message.subject.to_string());
        if message.payload == "end" {
            return Ok(subjects);
        }
    }
}

#[test]
fn clients_of_hub_and_leaf_node_reach_each_other() -> Outcome {
    run_within(Duration::from_secs(60), async {
        for pair in pairs() {
            let remotes = "{ url: \"nats://a:a@127.0.0.1:PORT\", account: A }, { url: \"nats://b:b@127.0.0.1:PORT\", account: B }";
            let (hub, leaf) = linked(pair, ACCOUNTS, remotes).await?;
            connected(&hub, 2).await?;
            let (at_hub, at_leaf) = (client(&hub, "a").await?, client(&leaf, "a").await?);
            for (one, other) in [(&at_hub, &at_leaf), (&at_leaf, &at_hub)] {
                serve(one, "ask.there", "there").await?;
                let answer = answered(other, "ask.there").await?;
                assert_eq!(answer.payload, "there");
                let headers = answer.headers.ok_or("no headers")?;
                assert_eq!(
                    headers.get("Served-By").map(|value| value.as_str()),
                    Some("there")
                );
            }
            // Members of a queue group on the publisher's side come first.
            serve(&at_hub, "both", "hub").await?;
            serve(&at_leaf, "both", "leaf").await?;
            answered(&at_hub, "both").await?;
            for _ in 0..10 {
                assert_eq!(answered(&at_hub, "both").await?.payload, "hub");
                assert_eq!(answered(&at_leaf, "both").await?.payload, "leaf");
            }
            // Every subscriber gets a message once, and those of another account none.
            let mut heard = at_leaf.subscribe("news.*").await?;
            let mut other = client(&leaf, "b").await?.subscribe("news.*").await?;
            settled(&at_leaf).await?;
            serve(&at_leaf, "known", "leaf").await?;
            answered(&at_hub, "known").await?;
            for n in 0..3 {
                at_hub
                    .publish(format!("news.{n}"), vec![b'x'; 100_000].into())
                    .await?;
            }
            at_hub.publish("news.end", "".into()).await?;
            for wanted in ["news.0", "news.1", "news.2", "news.end"] {
                let message = within("news", KNOWN, async { Ok(heard.next().await) }).await?;
                assert_eq!(message.ok_or("no news")?.subject.as_str(), wanted);
            }
            let b = client(&hub, "b").await?;
            b.publish("news.b", "".into()).await?;
            let message = within("news", KNOWN, async { Ok(other.next().await) }).await?;
            assert_eq!(message.ok_or("no news")?.subject.as_str(), "news.b");
        }
        Ok(())
    })
}

#[test]
fn permissions_of_the_login_hold_on_both_sides() -> Outcome {
    run_within(Duration::from_secs(60), async {
        for pair in pairs() {
            let remote = "{ url: \"nats://p:p@127.0.0.1:PORT\", account: A, deny_imports: \"s.secret\", deny_exports: \"p.secret\" }";
            let (hub, leaf) = linked(pair, ACCOUNTS, remote).await?;
            connected(&hub, 1).await?;
            let (at_hub, at_leaf) = (client(&hub, "a").await?, client(&leaf, "a").await?);
            for (from, to, wanted, denied, other, last) in [
                (&at_hub, &at_leaf, "s.*", ["s.x", "s.secret"], "p.a", "s.last"),
                (
                    &at_leaf,
                    &at_hub,
                    "p.*",
                    ["p.secret", "p.secret"],
                    "s.a",
                    "p.last",
                ),
            ] {
                let mut heard = to.subscribe(wanted).await?;
                let mut others = to.subscribe(other).await?;
                settled(to).await?;
                known(from, last, &mut heard).await?;
                for subject in denied.into_iter().chain([other]) {
                    from.publish(subject, "".into()).await?;
                }
                from.publish(last, "end".into()).await?;
                let subjects = subjects_until_end(&mut heard).await?;
                assert_eq!(subjects, BTreeSet::from([last.to_owned()]));
                assert!(others.next().now_or_never().is_none(), "{other} crossed");
            }
            connected(&hub, 1).await?;
        }
        Ok(())
    })
}

#[test]
fn a_stream_of_the_hub_is_mirrored_into_a_leaf_node() -> Outcome {
    run_within(Duration::from_secs(60), async {
        for pair in pairs() {
            let remote = "{ url: \"nats://a:a@127.0.0.1:PORT\", account: A }";
            let (hub, leaf) = linked(pair, ACCOUNTS, remote).await?;
            connected(&hub, 1).await?;
            let at_hub = async_nats::jetstream::new(client(&hub, "a").await?);
            let at_leaf = async_nats::jetstream::new(client(&leaf, "a").await?);
            let orders = Config {
                name: "ORDERS".into(),
                subjects: vec!["orders.>".into()],
                ..Config::default()
            };
            at_hub.create_stream(orders).await?;
            for n in 0..100 {
                at_hub
                    .publish(format!("orders.{n}"), "order".into())
                    .await?
                    .await?;
            }
            let mirror = Config {
                name: "COPY".into(),
                mirror: Some(Source {
                    name: "ORDERS".into(),
                    external: Some(External {
                        api_prefix: "$JS.H.API".into(),
                        delivery_prefix: None,
                    }),
                    ..Source::default()
                }),
                ..Config::default()
            };
            let mut copy = at_leaf.create_stream(mirror).await?;
            for n in 100..110 {
                at_hub
                    .publish(format!("orders.{n}"), "order".into())
                    .await?
                    .await?;
            }
            loop {
                let info = copy.info().await?;
                if info.state.messages == 110 {
                    break;
                }
                tokio::task::yield_now().await;
            }
            let message = copy.get_raw_message(105).await?;
            assert_eq!(message.subject.as_str(), "orders.104");
            // Each side has its own API, and the other's under its domain.
            let names = |context: async_nats::jetstream::Context| async move {
                let names: Vec<_> = context.stream_names().collect().await;
                names.into_iter().filter_map(Result::ok).collect::<Vec<_>>()
            };
            let of_hub = async_nats::jetstream::with_domain(client(&leaf, "a").await?, "H");
            let of_leaf = async_nats::jetstream::with_domain(client(&hub, "a").await?, "L");
            assert_eq!(
                (names(at_hub).await, names(of_hub).await),
                (vec!["ORDERS".into()], vec!["ORDERS".into()])
            );
            assert_eq!(
                (names(at_leaf).await, names(of_leaf).await),
                (vec!["COPY".into()], vec!["COPY".into()])
            );
        }
        Ok(())
    })
}

#[test]
fn refused_leaf_nodes_get_the_reason() -> Outcome {
    run(async {
        for pair in pairs() {
            let remotes = "{ url: \"nats://a:wrong@127.0.0.1:PORT\", account: A }";
            let (hub, leaf) = linked(pair, ACCOUNTS, remotes).await?;
            eventually("the refusal", KNOWN, || async {
                let (hub, leaf) = (hub.log()?, leaf.log()?);
                let is_said = leaf.contains("Leafnode Error 'Authorization Violation'")
                    && hub.contains("authentication error - User \"a\"")
                    && hub.contains("Leafnode connection closed: Authentication Failure");
                Ok(is_said.then_some(()))
            })
            .await?;
            assert_eq!(page(&hub, "/leafz").await?["leafnodes"], 0);
        }
        Ok(())
    })
}

#[test]
fn a_loop_of_leaf_nodes_is_found() -> Outcome {
    run_within(Duration::from_secs(60), async {
        for (first, second) in pairs() {
            let ports = free_ports(3)?;
            let mut servers = Vec::new();
            for (n, program) in [first.clone(), second, first].into_iter().enumerate() {
                let (own, next) = (ports[n], ports[(n + 1) % 3]);
                let config = format!(
                    "server_name: n{n}, http_port: -1, jetstream: disabled\n\
                     leafnodes {{ listen: \"127.0.0.1:{own}\", reconnect: \"100ms\", remotes: [ {{ url: \"nats://127.0.0.1:{next}\" }} ] }}"
                );
                servers.push(start(program, config).await?);
            }
            eventually("the end of the loop", KNOWN, || async {
                let text = "Loop detected for leafnode account=\"$G\". Delaying attempt to reconnect for 30s";
                let mut found = false;
                for server in &servers {
                    found |= server.log()?.contains(text);
                }
                Ok(found.then_some(()))
            })
            .await?;
        }
        Ok(())
    })
}

#[test]
fn invalid_input_on_the_leaf_node_port_is_harmless() -> Outcome {
    run(async {
        let port = free_ports(1)?[0];
        let config =
            format!("{ACCOUNTS}\nleafnodes {{ listen: \"127.0.0.1:{port}\", compression: s2_auto }}");
        let hub = start(None, config).await?;
        let address = format!("127.0.0.1:{port}");
        let login = r#"{"user":"a","pass":"a","version":"2.15.1","name":"x","server_id":"x","headers":true,"protocol":1"#;
        let info = r#"INFO {"server_id":"x","compression":"#;
        // Halves of handshakes, in any order, and what only comes after one.
        let parts = [
            "INFO {}\r\n".to_owned(),
            format!("{info}\"s2_fast\"}}\r\n"),
            format!("{info}\"s2_fast\"}}\r\nCONNECT {login}}}\r\n"),
            format!("{info}\"\"}}\r\n{info}\"s2_auto\"}}\r\n{info}5}}\r\n"),
            format!("CONNECT {login},\"compression\":\"s2_best\",\"remote_account\":\"\\u0000\"}}\r\n"),
            "CONNECT null\r\n".into(),
            "CONNECT {\"cluster\":\"a b\",\"deny_pub\":[\"\"]}\r\n".into(),
            "LS+ > q -1\r\nLS- >\r\n".into(),
            "LMSG x 99999999999999999999\r\n\r\n".into(),
            "LMSG x + y 1 1 1 1\r\n".into(),
            "-ERR ''\r\n+OK\r\nPONG\r\n".into(),
            "\r\n\0\u{ff}".into(),
        ];
        let mut noise = Noise::new(7);
        for n in 0..parts.len() * parts.len() {
            let (first, second) = (&parts[n / parts.len()], &parts[n % parts.len()]);
            let mut stream = TcpStream::connect(&address).await?;
            let _closed = stream
                .write_all(&[first.as_bytes(), second.as_bytes(), &noise.bytes(32)].concat())
                .await;
        }
        still_served(&client(&hub, "a").await?).await?;
        let log = hub.log()?;
        assert!(!log.contains("panicked"), "{log}");
        Ok(())
    })
}
