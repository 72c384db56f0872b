//! Routes to a nats-server, played by the test, whose permissions change.

use natterjack_tests::{Options, Outcome, RawConnection, Server, free_ports, run, settled};

async fn await_interest(route: &mut RawConnection) -> Outcome {
    while route.line().await? != "RS+ $G orders" {}
    Ok(())
}

/// nats-server keeps its routes at a reload, and has discarded the interest in subjects that it did not export.
#[test]
fn interest_is_repeated_when_a_peer_exports_more() -> Outcome {
    run(async {
        let at = format!("127.0.0.1:{}", free_ports(1)?[0]);
        let cluster = format!("cluster {{ name: C, listen: \"{at}\", pool_size: -1 }}");
        let server = Server::launch(Options {
            config: Some(cluster),
            bare: true,
            ..Options::default()
        })
        .await?;
        let client = server.client().await?;
        let _orders = client.subscribe("orders").await?;
        settled(&client).await?;

        let mut route = RawConnection::open(&at).await?;
        let info = |more: &str| {
            format!(
                "INFO {{\"server_id\":\"PEER\",\"server_name\":\"peer\",\"cluster\":\"C\",\"proto\":1{more}}}\r\n"
            )
        };
        route
            .send(b"CONNECT {\"name\":\"PEER\",\"cluster\":\"C\",\"verbose\":false}\r\n")
            .await?;
        route
            .send(info(r#","export":{"deny":["other"]}"#).as_bytes())
            .await?;
        await_interest(&mut route).await?;
        route.send(info("").as_bytes()).await?;
        await_interest(&mut route).await
    })
}
