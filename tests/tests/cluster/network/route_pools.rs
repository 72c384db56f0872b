//! The several routes between two servers: clients hear of a server once, and listed accounts get their own.

use std::time::Duration;

use natterjack_tests::{Options, Outcome, RawConnection, Server, eventually, free_ports, run};
use rustix::process::Signal;

const SOON: Duration = Duration::from_secs(20);

/// Starts a server without JetStream that listens for routes on `port`, and dials `seed`.
async fn start(port: u16, seed: u16, of_cluster: &str, more: &str) -> Outcome<Server> {
    let config = format!(
        "http_port: -1\n{more}\n\
         cluster {{ name: C, listen: \"127.0.0.1:{port}\", routes: [\"nats://127.0.0.1:{seed}\"]\n{of_cluster} }}"
    );
    Server::launch(Options {
        config: Some(config),
        bare: true,
        ..Options::default()
    })
    .await
}

/// Waits until `server` has `count` routes, and returns its `/routez`.
async fn await_routes(server: &Server, count: usize) -> Outcome<String> {
    eventually("all routes", SOON, || async {
        let page = server.page("/routez").await?;
        Ok((page.matches("\"rid\"").count() == count).then_some(page))
    })
    .await
}

#[test]
fn clients_are_told_of_a_joining_server_once() -> Outcome {
    run(async {
        let ports = free_ports(2)?;
        let first = start(ports[0], ports[0], "", "").await?;
        let mut client = RawConnection::connect(first.address(), r#"{"verbose":false,"protocol":1}"#).await?;
        client.send(b"PING\r\n").await?;
        while !client.line().await?.starts_with("PONG") {}
        let second = start(ports[1], ports[0], "", "").await?;
        await_routes(&first, 4).await?;
        client.send(b"PING\r\n").await?;
        let mut announcements = 0;
        loop {
            match client.line().await? {
                line if line.starts_with("PONG") => break,
                line => announcements += usize::from(line.contains(second.address())),
            }
        }
        assert_eq!(announcements, 1);
        Ok(())
    })
}

#[test]
fn a_listed_account_gets_its_route_without_a_system_account() -> Outcome {
    run(async {
        let ports = free_ports(2)?;
        let more = "no_system_account: true, accounts { A { users: [{ user: a, password: a }] } }";
        let first = start(ports[0], ports[0], "accounts: [A]", more).await?;
        let _second = start(ports[1], ports[0], "accounts: [A]", more).await?;
        let routes = await_routes(&first, 4).await?;
        assert!(routes.contains("\"A\"") && !routes.contains("$SYS"), "{routes}");
        Ok(())
    })
}

#[test]
fn routes_are_pinged_at_the_servers_interval() -> Outcome {
    run(async {
        let ports = free_ports(2)?;
        let first = start(ports[0], ports[0], "", "ping_interval: \"1s\", ping_max: 2").await?;
        let second = start(ports[1], ports[0], "", "").await?;
        await_routes(&first, 4).await?;
        second.signal(Signal::STOP)?;
        await_routes(&first, 0).await.map(drop)
    })
}
