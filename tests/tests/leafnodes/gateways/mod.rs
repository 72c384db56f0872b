//! Clusters connected by gateways: of one kind, and with `NATS_PEER` some of nats-server. Clients of each cluster reach those of
//! all, and nobody hears anything twice.

mod streams;

use std::path::PathBuf;
use std::time::Duration;

use async_nats::jetstream::stream::{Config, Placement, Source};
use async_nats::{Client, Subscriber};
use futures_util::{FutureExt as _, StreamExt as _};
use natterjack_tests::patient::{fill, retry};
use natterjack_tests::{
    Authority, Options, Outcome, Server, eventually, free_ports, joined, led, run_within, settled, within,
};
use rustix::process::Signal;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _};

use crate::{KNOWN, answered, client, known, page, pairs, serve, subjects_until_end};

const ACCOUNTS: &str = "
    accounts {
      A { users: [ {user: a, password: a} ] }
      B { users: [ {user: b, password: b} ] }
      SYS { users: [ {user: s, password: s} ] }
    }
    system_account: SYS";

async fn start(program: Option<PathBuf>, config: String) -> Outcome<Server> {
    let options = Options {
        config: Some(config),
        executable: program,
        bare: true,
        ..Options::default()
    };
    Server::launch(options).await
}

/// A server of a cluster: its program, its name, and the cluster's.
type Member<'a> = (Option<PathBuf>, &'a str, &'a str);

/// Starts the servers of several clusters: those of one cluster have routes, and all know the first cluster. `more` stands in the
/// configuration of each, and `of_gateway` in its `gateway` block.
pub(crate) async fn clusters(members: &[Member<'_>], more: &str, of_gateway: &str) -> Outcome<Vec<Server>> {
    let ports = free_ports(2 * members.len())?;
    let (routes, gateways) = ports.split_at(members.len());
    let (_, _, first) = members[0];
    let mut servers = Vec::new();
    for (at, (program, name, cluster)) in members.iter().enumerate() {
        let own = members
            .iter()
            .zip(routes)
            .filter(|((_, _, other), _)| other == cluster);
        let own: Vec<_> = own
            .map(|(_, port)| format!("\"nats://127.0.0.1:{port}\""))
            .collect();
        let (route, gateway, known) = (routes[at], gateways[at], gateways[0]);
        let config = format!(
            "server_name: {name}, http_port: -1\n{more}\n\
             cluster {{ name: {cluster}, listen: \"127.0.0.1:{route}\", routes: [{}] }}\n\
             gateway {{ name: {cluster}, listen: \"127.0.0.1:{gateway}\"\n{of_gateway}\n\
               gateways: [ {{ name: {first}, url: \"nats://127.0.0.1:{known}\" }} ] }}",
            own.join(", ")
        );
        servers.push(start(program.clone(), config).await?);
    }
    Ok(servers)
}

/// Waits until `server` sends to so many other clusters.
async fn connected(server: &Server, count: usize) -> Outcome {
    eventually("the gateways", KNOWN, || async {
        let page = page(server, "/gatewayz").await?;
        let outbound = page.get("outbound_gateways").and_then(Value::as_object);
        let is_there = outbound.is_some_and(|map| map.len() == count);
        Ok(is_there.then_some(()))
    })
    .await
}

#[test]
fn clients_of_two_clusters_reach_each_other() -> Outcome {
    run_within(Duration::from_secs(90), async {
        for (first, second) in pairs() {
            let servers = clusters(&[(first, "a1", "A"), (second, "b1", "B")], ACCOUNTS, "").await?;
            connected(&servers[0], 1).await?;
            connected(&servers[1], 1).await?;
            let (a, b) = (client(&servers[0], "a").await?, client(&servers[1], "a").await?);
            for (one, other, there) in [(&a, &b, "ask.a"), (&b, &a, "ask.b")] {
                serve(one, there, "there").await?;
                assert_eq!(answered(other, there).await?.payload, "there");
                // A client that has just come is answered too: its interest is not known there yet.
                let new = client(
                    if there == "ask.a" {
                        &servers[1]
                    } else {
                        &servers[0]
                    },
                    "a",
                )
                .await?;
                assert_eq!(new.request(there, "".into()).await?.payload, "there");
            }
            let nobody = a.request("nobody", "".into()).await;
            assert!(
                nobody.is_err_and(|error| error.kind() == async_nats::client::RequestErrorKind::NoResponders)
            );
            local_members_come_first(&a, &b).await?;
            each_account_hears_its_own(&servers, &a).await?;
        }
        Ok(())
    })
}

async fn local_members_come_first(a: &Client, b: &Client) -> Outcome {
    serve(a, "both", "a").await?;
    serve(b, "both", "b").await?;
    for _ in 0..20 {
        assert_eq!(answered(a, "both").await?.payload, "a");
        assert_eq!(answered(b, "both").await?.payload, "b");
    }
    Ok(())
}

async fn each_account_hears_its_own(servers: &[Server], a: &Client) -> Outcome {
    let mut heard = client(&servers[1], "a").await?.subscribe("news.*").await?;
    let mut others = client(&servers[1], "b").await?.subscribe("news.*").await?;
    known(a, "news.known", &mut heard).await?;
    for n in 0..3 {
        a.publish(format!("news.{n}"), vec![b'x'; 100_000].into()).await?;
    }
    a.publish("news.end", "end".into()).await?;
    let subjects = subjects_until_end(&mut heard).await?;
    assert!(
        ["news.0", "news.1", "news.2"]
            .iter()
            .all(|subject| subjects.contains(*subject))
    );
    assert!(others.next().now_or_never().is_none(), "accounts are apart");
    Ok(())
}

#[test]
fn messages_cross_once_to_each_of_three_clusters() -> Outcome {
    run_within(Duration::from_secs(90), async {
        for (first, second) in pairs() {
            let members = [
                (first.clone(), "a1", "A"),
                (first, "a2", "A"),
                (second.clone(), "b1", "B"),
                (second.clone(), "b2", "B"),
                // It learns of B only through A.
                (second, "c1", "C"),
            ];
            let servers = clusters(&members, ACCOUNTS, "").await?;
            for server in &servers {
                connected(server, 2).await?;
            }
            let mut clients = Vec::new();
            for server in &servers {
                clients.push(client(server, "a").await?);
            }
            let mut listeners = Vec::new();
            for client in &clients {
                listeners.push(client.subscribe("all").await?);
                settled(client).await?;
            }
            for (from, client) in clients.iter().enumerate() {
                for listener in &mut listeners {
                    known(client, "all", listener).await?;
                }
                for text in [format!("{from} once"), format!("{from} end")] {
                    client.publish("all", text.into()).await?;
                }
                for listener in &mut listeners {
                    let heard = texts_until(listener, &format!("{from} end")).await?;
                    assert_eq!(heard, [format!("{from} once"), format!("{from} end")]);
                }
            }
            // Requests from each server to each, also to those that its cluster is not connected to directly.
            for (client, subject) in clients.iter().zip(["s.0", "s.1", "s.2", "s.3", "s.4"]) {
                serve(client, subject, subject).await?;
            }
            for client in &clients {
                for subject in ["s.0", "s.1", "s.2", "s.3", "s.4"] {
                    assert_eq!(answered(client, subject).await?.payload, subject);
                }
            }
            every_server_answers(&servers).await?;
        }
        Ok(())
    })
}

/// Texts that are heard up to `last`, without the empty ones.
async fn texts_until(listener: &mut Subscriber, last: &str) -> Outcome<Vec<String>> {
    let mut heard = Vec::new();
    loop {
        let message = within("a message", KNOWN, async { Ok(listener.next().await) }).await?;
        let text = String::from_utf8_lossy(&message.ok_or("no message")?.payload).into_owned();
        let is_last = text == last;
        heard.extend((!text.is_empty()).then_some(text));
        if is_last {
            return Ok(heard);
        }
    }
}

/// Asks in the system account who is there.
async fn every_server_answers(servers: &[Server]) -> Outcome {
    let asker = client(&servers[0], "s").await?;
    eventually("all servers", KNOWN, || async {
        let inbox = asker.new_inbox();
        let mut own = asker.subscribe(inbox.clone()).await?;
        asker
            .publish_with_reply("$SYS.REQ.SERVER.PING", inbox, "".into())
            .await?;
        let mut count = 0;
        let counted = within("answers", Duration::from_millis(500), async {
            while count < servers.len() {
                own.next().await;
                count += 1;
            }
            Ok(())
        });
        let _late = counted.await;
        Ok((count == servers.len()).then_some(()))
    })
    .await
}

#[test]
fn clusters_keep_streams_together() -> Outcome {
    run_within(Duration::from_secs(90), async {
        let members = [
            (None, "a1", "A"),
            (None, "a2", "A"),
            (None, "b1", "B"),
            (None, "b2", "B"),
        ];
        let servers = clusters(&members, "jetstream { store_dir: store }", "").await?;
        joined(&servers).await?;
        let mut contexts = Vec::new();
        for server in &servers {
            contexts.push(async_nats::jetstream::new(server.client().await?));
        }
        // A stream is made where its client is, or where it says.
        let config = |name: &str, cluster: Option<&str>| Config {
            name: name.into(),
            subjects: vec![format!("{name}.*")],
            placement: cluster.map(|cluster| Placement {
                cluster: Some(cluster.into()),
                ..Placement::default()
            }),
            ..Config::default()
        };
        for (context, name, cluster, wanted) in [
            (&contexts[0], "here", None, "A"),
            (&contexts[3], "there", None, "B"),
            (&contexts[1], "placed", Some("B"), "B"),
        ] {
            let stream = retry(name, || context.create_stream(config(name, cluster))).await?;
            let found = stream
                .cached_info()
                .cluster
                .as_ref()
                .and_then(|cluster| cluster.name.clone());
            assert_eq!(found.as_deref(), Some(wanted), "{name}");
        }
        // Everybody publishes to all of them, and has what is in them.
        for context in &contexts {
            for name in ["here", "there", "placed"] {
                fill(context, &format!("{name}.x"), 1..=1).await?;
            }
        }
        let copy = Config {
            name: "copy".into(),
            mirror: Some(Source {
                name: "there".into(),
                ..Source::default()
            }),
            ..Config::default()
        };
        retry("the mirror", || contexts[0].create_stream(copy.clone())).await?;
        for context in &contexts {
            eventually("the copy", KNOWN, || async {
                let stream = context.get_stream("copy").await.ok();
                Ok(stream
                    .filter(|stream| stream.cached_info().state.messages == 4)
                    .map(drop))
            })
            .await?;
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs nats-server"]
fn streams_are_copied_from_clusters_of_nats_server() -> Outcome {
    let peer = natterjack_tests::nats_server()?;
    run_within(Duration::from_secs(90), async {
        let members = [
            (Some(peer.clone()), "a1", "A"),
            (Some(peer), "a2", "A"),
            (None, "b1", "B"),
            (None, "b2", "B"),
        ];
        let servers = clusters(&members, "jetstream { store_dir: store }", "").await?;
        let mut contexts = Vec::new();
        for server in [&servers[0], &servers[3]] {
            led(server).await?;
            contexts.push(async_nats::jetstream::new(server.client().await?));
        }
        let origin = Config {
            name: "origin".into(),
            subjects: vec!["o.*".into()],
            ..Config::default()
        };
        contexts[0].create_stream(origin).await?;
        let source = Source {
            name: "origin".into(),
            ..Source::default()
        };
        let mirror = Config {
            name: "mirror".into(),
            mirror: Some(source.clone()),
            ..Config::default()
        };
        let sourced = Config {
            name: "sourced".into(),
            sources: Some(vec![source]),
            ..Config::default()
        };
        contexts[1].create_stream(mirror).await?;
        contexts[1].create_stream(sourced).await?;
        for count in [3, 6] {
            for n in 0..3 {
                contexts[0].publish(format!("o.{n}"), "x".into()).await?.await?;
            }
            for name in ["mirror", "sourced"] {
                eventually("the copy", KNOWN, || async {
                    let mut stream = contexts[1].get_stream(name).await?;
                    Ok((stream.info().await?.state.messages == count).then_some(()))
                })
                .await?;
            }
        }
        // Each cluster has a list of its own, and says so.
        assert!(contexts[1].get_stream("origin").await.is_err());
        assert!(contexts[0].get_stream("mirror").await.is_err());
        let warning = "runs a separate JetStream";
        eventually(warning, KNOWN, || async {
            Ok(servers[3].log()?.contains(warning).then_some(()))
        })
        .await
    })
}

#[test]
fn leaf_nodes_answer_other_clusters() -> Outcome {
    run_within(Duration::from_secs(60), async {
        for (hub, leaf) in pairs() {
            let ports = free_ports(2)?;
            let (gateway, port) = (ports[0], ports[1]);
            let config =
                |name: &str, more: &str| format!("server_name: {name}, http_port: -1\n{ACCOUNTS}\n{more}");
            let of_hub = format!(
                "gateway {{ name: B, listen: \"127.0.0.1:{gateway}\" }}\nleafnodes {{ listen: \"127.0.0.1:{port}\" }}"
            );
            let of_other = format!(
                "gateway {{ name: A, listen: \"127.0.0.1:-1\", gateways: [ {{ name: B, url: \"nats://127.0.0.1:{gateway}\" }} ] }}"
            );
            let of_leaf = format!(
                "leafnodes {{ remotes: [ {{ url: \"nats://a:a@127.0.0.1:{port}\", account: A }} ] }}"
            );
            let _hub = start(hub, config("hub", &of_hub)).await?;
            let other = start(None, config("other", &of_other)).await?;
            let leaf = start(leaf, config("leaf", &of_leaf)).await?;
            let (at_leaf, at_other) = (client(&leaf, "a").await?, client(&other, "a").await?);
            serve(&at_leaf, "leaf", "leaf").await?;
            serve(&at_other, "other", "other").await?;
            answered(&at_other, "leaf").await?;
            answered(&at_leaf, "other").await?;
            // Their interest in the answer is not known on the other side yet.
            for (server, subject) in [(&other, "leaf"), (&leaf, "other")] {
                let new = client(server, "a").await?;
                assert_eq!(new.request(subject, "".into()).await?.payload, subject);
            }
        }
        Ok(())
    })
}

#[test]
fn a_cluster_that_is_lost_is_found_again() -> Outcome {
    run_within(Duration::from_secs(90), async {
        for (first, second) in pairs() {
            let members = [(first, "a1", "A"), (second, "b1", "B")];
            let mut servers = clusters(&members, ACCOUNTS, "").await?;
            connected(&servers[0], 1).await?;
            servers[1].kill().await?;
            connected(&servers[0], 0).await?;
            servers[1].restart().await?;
            connected(&servers[0], 1).await?;
            let (a, b) = (client(&servers[0], "a").await?, client(&servers[1], "a").await?);
            serve(&b, "again", "b").await?;
            assert_eq!(answered(&a, "again").await?.payload, "b");
        }
        Ok(())
    })
}

#[test]
fn refused_clusters_get_the_reason() -> Outcome {
    run_within(Duration::from_secs(60), async {
        for (first, second) in pairs() {
            let port = free_ports(1)?[0];
            let config = format!(
                "server_name: a1, http_port: -1\n\
                 gateway {{ name: A, listen: \"127.0.0.1:{port}\", reject_unknown_cluster: true, authorization {{ user: u, password: p }} }}"
            );
            let a = start(first.clone(), config).await?;
            let mut others = Vec::new();
            for (name, login, wanted) in [("B", "u:p@", "A"), ("C", "u:x@", "A"), ("D", "u:p@", "E")] {
                let config = format!(
                    "server_name: {name}1\n\
                     gateway {{ name: {name}, listen: \"127.0.0.1:-1\", gateways: [ {{ name: {wanted}, url: \"nats://{login}127.0.0.1:{port}\" }} ] }}"
                );
                others.push(start(second.clone(), config).await?);
            }
            for (server, text) in [
                (&others[0], "Gateway Error 'Connection to gateway \"A\" rejected'"),
                (&others[1], "Gateway Error 'Authorization Violation'"),
                (
                    &others[2],
                    "Failing connection to gateway \"E\", remote gateway name is \"A\"",
                ),
                (&a, "Rejecting connection from gateway \"B\""),
            ] {
                eventually(text, KNOWN, || async {
                    Ok(server.log()?.contains(text).then_some(()))
                })
                .await?;
            }
        }
        Ok(())
    })
}

#[test]
fn clusters_speak_tls() -> Outcome {
    run_within(Duration::from_secs(60), async {
        let folder = tempfile::tempdir()?;
        let authority = Authority::new("authority")?;
        authority.equip(folder.path())?;
        let dir = folder.path().display();
        let tls = format!(
            "tls {{ cert_file: \"{dir}/server.pem\", key_file: \"{dir}/server.key\", ca_file: \"{dir}/ca.pem\" }}"
        );
        for (first, second) in pairs() {
            let servers = clusters(&[(first, "a1", "A"), (second, "b1", "B")], ACCOUNTS, &tls).await?;
            connected(&servers[0], 1).await?;
            let gateway = page(&servers[0], "/gatewayz").await?;
            let connection = gateway.pointer("/outbound_gateways/B/connection/tls_version");
            assert_eq!(connection.and_then(Value::as_str), Some("1.3"));
            let (a, b) = (client(&servers[0], "a").await?, client(&servers[1], "a").await?);
            serve(&b, "secret", "b").await?;
            assert_eq!(answered(&a, "secret").await?.payload, "b");
        }
        Ok(())
    })
}

#[test]
fn a_reload_leaves_gateways_alone() -> Outcome {
    run_within(Duration::from_secs(30), async {
        let block = |name: &str| format!("gateway {{ name: {name}, listen: \"127.0.0.1:-1\" }}");
        let mut server = Server::with_config(&block("A")).await?;
        server.reload(&format!("{}\ndebug: true", block("A"))).await?;
        std::fs::write(server.dir().join("server.conf"), block("B"))?;
        server.signal(Signal::HUP)?;
        let refused = "config reload not supported for Gateway";
        eventually("the refusal", KNOWN, || async {
            Ok(server.log()?.contains(refused).then_some(()))
        })
        .await
    })
}

/// A server of another cluster that is older than any at hand.
struct Old {
    lines: tokio::io::BufReader<tokio::net::TcpStream>,
}

impl Old {
    /// The next line that begins with `verb`; signs of life are answered.
    async fn next(&mut self, verb: &str) -> Outcome<String> {
        within("a line", KNOWN, async {
            loop {
                let mut line = String::new();
                if self.lines.read_line(&mut line).await? == 0 {
                    return Err("the connection has ended".into());
                }
                if line.starts_with(verb) {
                    return Ok(line.trim_end().to_owned());
                }
                if line.starts_with("PING") {
                    self.lines.write_all(b"PONG\r\n").await?;
                }
            }
        })
        .await
    }

    /// Says `text`, and waits until the other side has heard it.
    async fn say(&mut self, text: &str) -> Outcome {
        self.lines
            .write_all(format!("{text}\r\nPING\r\n").as_bytes())
            .await?;
        self.next("PONG").await.map(drop)
    }
}

#[test]
fn an_old_cluster_gets_everything_until_it_sends_its_interest() -> Outcome {
    run_within(Duration::from_secs(30), async {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        let port = listener.local_addr()?.port();
        let config = format!(
            "server_name: new\n{ACCOUNTS}\n\
             gateway {{ name: NEW, listen: \"127.0.0.1:-1\", gateways: [ {{ name: OLD, url: \"nats://127.0.0.1:{port}\" }} ] }}"
        );
        let server = start(None, config).await?;
        let (stream, _) = within("the gateway", KNOWN, async { Ok(listener.accept().await?) }).await?;
        let mut old = Old {
            lines: tokio::io::BufReader::new(stream),
        };
        let info =
            "INFO {\"server_id\":\"NOLD\",\"server_name\":\"old\",\"headers\":true,\"gateway\":\"OLD\"}\r\n";
        old.lines.write_all(info.as_bytes()).await?;
        old.next("CONNECT").await?;
        old.say("+OK").await?;
        let client = client(&server, "a").await?;
        client.publish("a.b", "1".into()).await?;
        assert_eq!(old.next("RMSG A ").await?, "RMSG A a.b 1");
        old.say("RS- A a.b").await?;
        for subject in ["a.b", "a.c"] {
            client.publish(subject, "2".into()).await?;
        }
        assert_eq!(old.next("RMSG A ").await?, "RMSG A a.c 1");
        old.say("RS+ A a.*").await?;
        client.publish("a.b", "3".into()).await?;
        assert_eq!(old.next("RMSG A ").await?, "RMSG A a.b 1");
        // From here on it gets what it asks for.
        old.say("INFO {\"gateway\":\"OLD\",\"gateway_cmd\":3,\"gateway_cmd_payload\":\"QQ==\"}")
            .await?;
        old.say("RS+ A b.>").await?;
        for subject in ["c", "b.c"] {
            client.publish(subject, "4".into()).await?;
        }
        assert_eq!(old.next("RMSG A ").await?, "RMSG A b.c 1");
        Ok(())
    })
}

#[test]
fn a_shared_request_names_the_other_clusters() -> Outcome {
    run_within(Duration::from_secs(90), async {
        let accounts = "accounts {
            A { users: [ {user: a, password: a} ], exports: [ {service: help} ] }
            B { users: [ {user: b, password: b} ], imports: [ {service: {account: A, subject: help}, share: true} ] } }";
        for (first, second) in pairs() {
            let servers = clusters(&[(first, "a1", "A"), (second, "b1", "B")], accounts, "").await?;
            connected(&servers[0], 1).await?;
            let (service, asker) = (client(&servers[0], "a").await?, client(&servers[0], "b").await?);
            let mut requests = service.subscribe("help").await?;
            settled(&service).await?;
            asker.publish("help", "".into()).await?;
            let headers = requests.next().await.and_then(|request| request.headers);
            let headers = headers.ok_or("no headers")?;
            let info = headers.get("Nats-Request-Info").ok_or("no info")?.as_str();
            assert!(info.contains(r#""cluster":"A","alts":["B"]"#), "{info}");
        }
        Ok(())
    })
}
