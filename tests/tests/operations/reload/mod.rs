//! Effects of a changed configuration on connected clients. Never tests which options may change; that is decided in
//! `natterjack-config`.

mod accounts;
mod jetstream;
mod protections;

use natterjack_tests::{Options, Outcome, RawConnection, Server, eventually, free_ports, is_original, run};
use rustix::process::Signal;
use std::time::Duration;
use tokio::net::TcpStream;

const SOON: Duration = Duration::from_secs(10);

/// A user with these permissions.
fn user(name: &str, permissions: &str) -> String {
    format!("{{ user: {name}, password: x, permissions: {{ {permissions} }} }}")
}

fn users(list: &[String]) -> String {
    format!("authorization {{ users: [ {} ] }}\n", list.join(", "))
}

async fn connect(server: &Server, name: &str) -> Outcome<RawConnection> {
    let options = format!(r#"{{"verbose":false,"user":"{name}","pass":"x"}}"#);
    let mut raw = RawConnection::connect(server.address(), &options).await?;
    raw.send(b"PING\r\n").await?;
    assert_eq!(raw.line().await?, "PONG");
    Ok(raw)
}

#[test]
fn a_removed_user_is_sent_away_and_another_stays() -> Outcome {
    run(async {
        let (a, b) = (user("a", "subscribe: \">\""), user("b", "subscribe: \">\""));
        let mut server = Server::with_config(&users(&[a.clone(), b])).await?;
        let mut kept = connect(&server, "a").await?;
        let mut removed = connect(&server, "b").await?;
        server.reload(&users(&[a])).await?;
        assert_eq!(
            removed.until_closed().await?,
            "-ERR 'Authorization Violation'\r\n"
        );
        kept.send(b"PING\r\n").await?;
        assert_eq!(kept.line().await?, "PONG");
        Ok(())
    })
}

#[test]
fn permissions_change_under_a_subscription() -> Outcome {
    run(async {
        let mut server = Server::with_config(&users(&[user("a", "subscribe: [\"old\", \"any\"]")])).await?;
        let mut raw = connect(&server, "a").await?;
        raw.send(b"SUB old 1\r\nSUB any 2\r\nPING\r\n").await?;
        assert_eq!(raw.line().await?, "PONG");
        server
            .reload(&users(&[user(
                "a",
                "subscribe: [\"new\", \"any\"], publish: \"any\"",
            )]))
            .await?;
        assert_eq!(
            raw.line().await?,
            "-ERR 'Permissions Violation for Subscription to \"old\" (sid \"1\")'"
        );
        raw.send(b"PUB old 0\r\n\r\nSUB new 3\r\nPUB any 2\r\nhi\r\n")
            .await?;
        for line in [
            "-ERR 'Permissions Violation for Publish to \"old\"'",
            "MSG any 2 2",
            "hi",
        ] {
            assert_eq!(raw.line().await?, line);
        }
        Ok(())
    })
}

#[test]
fn a_revoked_queue_subscription_is_reported_with_its_queue() -> Outcome {
    run(async {
        let mut server = Server::with_config(&users(&[user("a", "subscribe: \"jobs\"")])).await?;
        let mut raw = connect(&server, "a").await?;
        raw.send(b"SUB jobs day 1\r\nSUB jobs night 2\r\nPING\r\n")
            .await?;
        assert_eq!(raw.line().await?, "PONG");
        server
            .reload(&users(&[user("a", "subscribe: \"jobs day\"")]))
            .await?;
        assert_eq!(
            raw.line().await?,
            "-ERR 'Permissions Violation for Subscription to \"jobs\" using queue \"night\" (sid \"2\")'"
        );
        raw.send(b"PUB jobs 2\r\nhi\r\nPING\r\n").await?;
        for line in ["MSG jobs 1 2", "hi", "PONG"] {
            assert_eq!(raw.line().await?, line);
        }
        Ok(())
    })
}

#[test]
fn an_open_server_gets_a_lock() -> Outcome {
    run(async {
        let mut server = Server::with_config("max_payload: 1000\n").await?;
        let mut raw = RawConnection::connect(server.address(), r#"{"verbose":false}"#).await?;
        raw.send(b"PING\r\n").await?;
        assert_eq!(raw.line().await?, "PONG");
        server.reload("authorization { token: t }\n").await?;
        assert_eq!(raw.until_closed().await?, "-ERR 'Authorization Violation'\r\n");
        Ok(())
    })
}

#[test]
fn an_account_that_may_have_fewer_connections_sends_the_youngest_away() -> Outcome {
    run(async {
        let limited = |most: u32| {
            format!(
                "accounts {{ A {{ users: [ {{ user: a, password: x }} ], limits {{ max_conn: {most} }} }}, \
                 B {{ users: [ {{ user: b, password: x }} ] }} }}\n"
            )
        };
        let mut server = Server::with_config(&limited(3)).await?;
        let mut first = connect(&server, "a").await?;
        let mut other = connect(&server, "b").await?;
        let mut second = connect(&server, "a").await?;
        server.reload(&limited(1)).await?;
        assert_eq!(
            second.until_closed().await?,
            "-ERR 'maximum account active connections exceeded'\r\n"
        );
        for kept in [&mut first, &mut other] {
            kept.send(b"PING\r\n").await?;
            assert_eq!(kept.line().await?, "PONG");
        }
        server.reload(&limited(2)).await?;
        connect(&server, "a").await?;
        Ok(())
    })
}

#[test]
fn an_added_account_has_jetstream() -> Outcome {
    run(async {
        let account = |name: &str| {
            format!("{name} {{ jetstream: enabled, users: [ {{ user: {name}, password: x }} ] }}")
        };
        let config = |names: &[&str]| {
            let all: Vec<String> = names.iter().map(|n| account(n)).collect();
            format!("accounts {{ {} }}\n", all.join("\n"))
        };
        let mut server = Server::with_config(&config(&["A"])).await?;
        server.reload(&config(&["A", "B"])).await?;
        let options = async_nats::ConnectOptions::with_user_and_password("B".into(), "x".into());
        let js = async_nats::jetstream::new(options.connect(server.url()).await?);
        assert_eq!(js.query_account().await?.streams, 0);
        Ok(())
    })
}

#[test]
fn options_that_need_a_restart_change_nothing() -> Outcome {
    run(async {
        let server = Server::with_config("max_payload: 1000\n").await?;
        std::fs::write(
            server.dir().join("server.conf"),
            "max_payload: 2000\nmax_subscriptions: 10\n",
        )?;
        server.signal(Signal::HUP)?;
        let line = "[ERR] Failed to reload server configuration: config reload not supported for MaxSubs: old=0, new=10";
        eventually("the refusal in the log", SOON, || async {
            Ok(server.log()?.contains(line).then_some(()))
        })
        .await?;
        assert_eq!(server.client().await?.server_info().max_payload, 1_000);
        Ok(())
    })
}

#[test]
fn a_reload_may_name_the_ports_that_were_picked() -> Outcome {
    run(async {
        let config = |[http, cluster, gateway, leaf, websocket]: [i64; 5]| {
            format!(
                "http: \"127.0.0.1:{http}\"\ncluster {{ name: C, listen: \"127.0.0.1:{cluster}\" }}
                 gateway {{ name: C, listen: \"127.0.0.1:{gateway}\" }}\nleafnodes {{ listen: \"127.0.0.1:{leaf}\" }}
                 websocket {{ listen: \"127.0.0.1:{websocket}\", no_tls: true }}\naccounts {{ S {{}} }}\nsystem_account: S\n"
            )
        };
        let options = Options {
            config: Some(config([-1; 5])),
            bare: true,
            ..Options::default()
        };
        let mut server = Server::launch(options).await?;
        let page = server.page("/varz").await?;
        let varz: serde_json::Value = serde_json::from_str(page.split_once("\r\n\r\n").ok_or("no head")?.1)?;
        let picked = [
            "/http_port",
            "/cluster/cluster_port",
            "/gateway/port",
            "/leaf/port",
            "/websocket/port",
        ]
        .map(|field| {
            varz.pointer(field)
                .and_then(serde_json::Value::as_i64)
                .unwrap_or(0)
        });
        assert!(picked.iter().all(|port| *port > 0), "{picked:?}");
        server.reload(&config(picked)).await?;
        server.reload(&config([-1; 5])).await
    })
}

#[test]
fn a_route_handshake_does_not_outlast_a_reload_of_its_settings() -> Outcome {
    run(async {
        if is_original().await? {
            return Ok(());
        }
        let address = format!("127.0.0.1:{}", free_ports(1)?[0]);
        let config = |pool: u8, password: &str| {
            format!(
                "cluster {{ name: C, listen: \"{address}\", pool_size: {pool}\n\
                 authorization {{ user: u, password: {password}, timeout: 30 }} }}"
            )
        };
        let login = |password: &str| {
            format!(
                "CONNECT {{\"name\":\"X\",\"cluster\":\"C\",\"user\":\"u\",\"pass\":\"{password}\"}}\r\nPING\r\n"
            )
        };
        let rest =
            b"INFO {\"server_id\":\"X\",\"server_name\":\"x\",\"cluster\":\"C\",\"route_pool_size\":1}\r\n";
        let options = Options {
            config: Some(config(3, "old")),
            bare: true,
            ..Options::default()
        };
        let mut server = Server::launch(options).await?;
        // The pool changes, then the login, then nothing.
        for (before, after, is_kept) in [("old", "old", false), ("old", "new", false), ("new", "new", true)] {
            let (mut route, _) = RawConnection::greeted(TcpStream::connect(&address).await?).await?;
            route.send(login(before).as_bytes()).await?;
            while route.line().await? != "PONG" {}
            server.reload(&config(2, after)).await?;
            if before != after {
                // A task of its own checks the login again, and needs no more input for that.
                let said = route.until_closed().await?;
                assert!(said.contains("Authorization Violation"), "{said}");
                continue;
            }
            route.send(&[rest.as_slice(), b"PING\r\n"].concat()).await?;
            if is_kept {
                while route.line().await? != "PONG" {}
            } else {
                let said = route.until_closed().await?;
                assert!(!said.contains("PONG"), "{before} to {after}: {said}");
            }
        }
        Ok(())
    })
}
