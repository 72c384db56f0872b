//! Accounts on several servers: limits of connections for all of them together, and accounts that they get one after the other.

use std::time::Duration;

use async_nats::{Client, ConnectOptions};
use futures_util::StreamExt as _;
use natterjack_tests::patient::fill;
use natterjack_tests::{
    Options, Outcome, Server, api, cluster, eventually, free_ports, led, run_within, within,
};
use serde_json::json;

const LIMIT: Duration = Duration::from_secs(90);
const SOON: Duration = Duration::from_secs(20);
const ANSWER: Duration = Duration::from_secs(2);

/// Accounts with `more` beside them.
fn accounts(more: &str) -> String {
    format!(
        "accounts {{ SYS {{ users: [{{user: sys, password: p}}] }}, A {{ jetstream: enabled, users: [{{user: a, password: p}}] }}, {more} }}, \
         system_account: SYS, no_auth_user: a"
    )
}

async fn connect(server: &Server, user: &str) -> Outcome<Client> {
    let options = ConnectOptions::with_user_and_password(user.into(), "p".into());
    Ok(options.ignore_discovered_servers().connect(server.url()).await?)
}

#[test]
fn an_accounts_storage_limit_may_exceed_one_server() -> Outcome {
    run_within(LIMIT, async {
        let limits = "jetstream { max_file: 900TB, max_mem: 800TB }";
        let servers = cluster(3, &accounts("").replace("jetstream: enabled", limits)).await?;
        led(&servers[0]).await?;
        let info = api(&connect(&servers[0], "a").await?, "INFO", "").await?;
        assert_eq!(info["limits"]["max_storage"], 900_u64 << 40);
        assert_eq!(info["limits"]["max_memory"], 800_u64 << 40);
        Ok(())
    })
}

#[test]
fn connections_on_other_servers_count_until_their_server_is_lost() -> Outcome {
    run_within(LIMIT, async {
        let limited = accounts("B { users: [{user: b, password: p}], limits { max_connections: 2 } }");
        let mut servers = cluster(3, &limited).await?;
        let _held = (connect(&servers[0], "b").await?, connect(&servers[1], "b").await?);
        let refusal = eventually("a refusal", SOON, || async {
            Ok(connect(&servers[2], "b").await.err())
        })
        .await?;
        assert!(
            refusal.to_string().contains("maximum account active connections"),
            "{refusal}"
        );
        servers[0].kill().await?;
        eventually("a free place", SOON, || async {
            Ok(connect(&servers[2], "b").await.ok().map(drop))
        })
        .await
    })
}

#[test]
fn an_account_has_no_more_leaf_nodes_than_its_limit() -> Outcome {
    run_within(LIMIT, async {
        let port = free_ports(1)?[0];
        let limited = accounts("B { users: [{user: b, password: p}], limits { max_leafnodes: 1 } }");
        let listen = format!("leafnodes {{ listen: \"127.0.0.1:{port}\" }}, http_port: -1");
        let hub = Server::with_config(&format!("{limited}\n{listen}")).await?;
        let remote = format!("leafnodes {{ remotes: [{{url: \"nats://b:p@127.0.0.1:{port}\"}}] }}");
        let is_linked = || async {
            Ok(hub
                .page("/leafz")
                .await?
                .contains("\"account\": \"B\"")
                .then_some(()))
        };
        let _first = Server::with_config(&remote).await?;
        eventually("the first leaf node", SOON, is_linked).await?;
        let second = Server::with_config(&remote).await?;
        let refusal = "Leafnode Error 'maximum account active connections exceeded'";
        eventually(refusal, SOON, || async {
            Ok(second.log()?.contains(refusal).then_some(()))
        })
        .await
    })
}

#[test]
fn an_account_that_is_added_server_by_server_has_streams_on_all() -> Outcome {
    run_within(LIMIT, async {
        let ports = free_ports(3)?;
        let routes: Vec<_> = ports
            .iter()
            .map(|port| format!("nats://127.0.0.1:{port}"))
            .collect();
        let config = |port: u16, more: &str| {
            let cluster = format!("cluster {{ name: C, listen: \"127.0.0.1:{port}\", routes: {routes:?} }}");
            format!("server_name: n{port}\n{}\n{cluster}", accounts(more))
        };
        let mut servers = Vec::new();
        for port in &ports {
            servers.push(Server::with_config(&config(*port, "")).await?);
        }
        led(&servers[0]).await?;
        for (server, port) in servers.iter_mut().zip(&ports) {
            server
                .reload(&config(
                    *port,
                    "B { jetstream: enabled, users: [{user: b, password: p}] }",
                ))
                .await?;
        }
        // Whichever server leads, one of the others got the account later.
        for (n, server) in servers.iter().enumerate() {
            let client = connect(server, "b").await?;
            let name = format!("S{n}");
            let (call, stream) = (
                format!("STREAM.CREATE.{name}"),
                json!({"name": name, "num_replicas": 3}).to_string(),
            );
            eventually("a stream", SOON, || async {
                let made = within("an answer", ANSWER, api(&client, &call, &stream)).await;
                Ok(made.ok().filter(|made| made.get("error").is_none()))
            })
            .await?;
            fill(&async_nats::jetstream::new(client), &name, 1..=2).await?;
        }
        Ok(())
    })
}

#[test]
fn a_mapping_has_destinations_for_one_cluster() -> Outcome {
    run_within(LIMIT, async {
        let config = "mappings {
                a: [{dest: to.here, weight: 100, cluster: C1}, {dest: to.any, weight: 100}]
                b: [{dest: to.there, weight: 100, cluster: D}, {dest: to.any, weight: 100}]
            }";
        let servers = cluster(3, config).await?;
        let client = servers[0].client().await?;
        let mut heard = client.subscribe("to.*").await?;
        for (subject, wanted) in [("a", "to.here"), ("b", "to.any")] {
            client.publish(subject, "".into()).await?;
            let message = within("a message", SOON, async { Ok(heard.next().await) }).await?;
            assert_eq!(message.ok_or("closed")?.subject.as_str(), wanted);
        }
        Ok(())
    })
}

/// Waits until `server` has `count` routes.
async fn has_routes(server: &Server, count: usize) -> Outcome {
    eventually("the routes", SOON, || async {
        let page = server.page("/routez").await?;
        Ok((page.matches("\"remote_id\"").count() == count).then_some(()))
    })
    .await
}

/// Waits until messages on `subject` get from one client to the other.
async fn reaches(from: &Client, to: &Client, subject: String) -> Outcome {
    let mut inbox = to.subscribe(subject.clone()).await?;
    let publishing = eventually("a message", SOON, || async {
        from.publish(subject.clone(), "x".into()).await?;
        Ok(None::<()>)
    });
    tokio::select! {
        late = publishing => late,
        message = inbox.next() => message.map(drop).ok_or_else(|| "the subscription ended".into()),
    }
}

#[test]
fn a_reload_changes_the_pool_and_the_dedicated_accounts() -> Outcome {
    run_within(LIMIT, async {
        let ports = free_ports(2)?;
        let config = |port: u16, more: &str| {
            let cluster = format!("cluster {{ name: C, listen: \"127.0.0.1:{port}\"\n{more} }}");
            format!("http_port: -1\naccounts {{ A {{ users: [{{user: a, password: p}}] }} }}\n{cluster}")
        };
        let launch = |text: String| {
            Server::launch(Options {
                config: Some(text),
                bare: true,
                ..Options::default()
            })
        };
        // Only the second server connects, so it has to learn which connections the first one wants.
        let mut first = launch(config(ports[0], "")).await?;
        let second = launch(config(
            ports[1],
            &format!("routes: [\"nats://127.0.0.1:{}\"]", ports[0]),
        ))
        .await?;
        has_routes(&second, 4).await?;
        let (one, other) = (connect(&first, "a").await?, connect(&second, "a").await?);
        for (more, routes) in [
            ("pool_size: 5", 6),
            ("accounts: [A]", 5),
            ("pool_size: -1", 1),
            ("", 4),
        ] {
            first.reload(&config(ports[0], more)).await?;
            has_routes(&first, routes).await?;
            reaches(&one, &other, format!("there.{routes}")).await?;
            reaches(&other, &one, format!("back.{routes}")).await?;
            // The count above may have included closing routes, and the next reload must meet no handshake.
            has_routes(&second, routes).await?;
            has_routes(&first, routes).await?;
        }
        Ok(())
    })
}

#[test]
fn a_reload_changes_the_login_and_advertising_of_routes() -> Outcome {
    run_within(LIMIT, async {
        let ports = free_ports(2)?;
        let config = |port: u16, more: &str| {
            format!("http_port: -1\ncluster {{ name: C, listen: \"127.0.0.1:{port}\"\n{more} }}")
        };
        let login = |password: &str| format!("authorization {{ user: u, password: {password} }}\n");
        let route = |password: &str| format!("routes: [\"nats://u:{password}@127.0.0.1:{}\"]", ports[0]);
        let launch = |text: String| {
            Server::launch(Options {
                config: Some(text),
                bare: true,
                ..Options::default()
            })
        };
        let mut first = launch(config(ports[0], &login("old"))).await?;
        let mut second = launch(config(ports[1], &route("old"))).await?;
        has_routes(&first, 4).await?;
        assert!(!first.client().await?.server_info().connect_urls.is_empty());

        let changed = format!(
            "{}no_advertise: true, connect_retries: 3, write_deadline: \"5s\"",
            login("new")
        );
        first.reload(&config(ports[0], &changed)).await?;
        has_routes(&first, 0).await?;
        second.reload(&config(ports[1], &route("new"))).await?;
        has_routes(&first, 4).await?;
        assert!(first.client().await?.server_info().connect_urls.is_empty());
        Ok(())
    })
}

#[test]
fn a_reload_changes_the_login_of_jetstream_peers() -> Outcome {
    run_within(LIMIT, async {
        let ports = free_ports(2)?;
        let config = |at: usize, password: &str| {
            let (own, other) = (ports[at], ports[1 - at]);
            format!(
                "server_name: n{at}\ncluster {{ name: C, listen: \"127.0.0.1:{own}\"\n\
                 routes: [\"nats://127.0.0.1:{other}\"]\nauthorization {{ user: u, password: {password} }} }}"
            )
        };
        let mut first = Server::with_config(&config(0, "old")).await?;
        let mut second = Server::with_config(&config(1, "old")).await?;
        led(&first).await?;
        first.reload(&config(0, "new")).await?;
        second.reload(&config(1, "new")).await?;
        // After a restart it has never known the old password.
        second.restart().await?;
        let client = second.client().await?;
        eventually("a stream on both servers", SOON, || async {
            let call = api(&client, "STREAM.CREATE.S", r#"{"name":"S","num_replicas":2}"#);
            let answer = tokio::time::timeout(ANSWER, call).await;
            let answer = answer.ok().and_then(Result::ok).unwrap_or_default();
            Ok(answer.get("config").map(drop))
        })
        .await
    })
}
