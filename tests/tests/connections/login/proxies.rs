//! Trusted proxies: which users need one, and which connections count as one. All of it holds for nats-server as well.

use std::time::Duration;

use data_encoding::BASE64URL_NOPAD;
use natterjack_tests::{Outcome, RawConnection, Server, eventually, free_ports, run};
use nkeys::KeyPair;
use serde_json::{Value, json};

const REFUSED: &str = "-ERR 'Authorization Violation'\r\n";

/// Logs `user` in at `address` through `proxy`, which signs the nonce.
async fn through(address: &str, proxy: Option<&KeyPair>, user: &str) -> Outcome<RawConnection> {
    let stream = tokio::net::TcpStream::connect(address).await?;
    let (mut raw, info) = RawConnection::greeted(stream).await?;
    let info: Value = serde_json::from_str(info.strip_prefix("INFO ").ok_or("no greeting")?)?;
    let nonce = info["nonce"].as_str().ok_or("no nonce")?;
    let mut connect = json!({"verbose": false, "user": user, "pass": "x"});
    if let Some(proxy) = proxy {
        connect["proxy_sig"] = BASE64URL_NOPAD.encode(&proxy.sign(nonce.as_bytes())?).into();
    }
    raw.send(format!("CONNECT {connect}\r\nPING\r\n").as_bytes())
        .await?;
    Ok(raw)
}

#[test]
fn some_users_must_come_through_a_proxy() -> Outcome {
    run(async {
        let (proxy, other) = (KeyPair::new_server(), KeyPair::new_server());
        let config = |key: &KeyPair| {
            format!(
                "http_port: -1
                 proxies {{ trusted: [ {{ key: {} }} ] }}
                 authorization {{ users: [ {{ user: a, password: x, proxy_required: true }}, {{ user: b, password: x }} ] }}\n",
                key.public_key()
            )
        };
        let mut server = Server::with_config(&config(&proxy)).await?;
        for (user, by, comes_in) in [
            ("a", Some(&proxy), true),
            ("a", Some(&other), false),
            ("a", None, false),
            ("b", Some(&proxy), true),
            ("b", Some(&other), false),
            ("b", None, true),
        ] {
            let mut raw = through(server.address(), by, user).await?;
            if comes_in {
                assert_eq!(raw.line().await?, "PONG", "{user}");
            } else {
                assert_eq!(raw.until_closed().await?, REFUSED, "{user}");
            }
        }
        let closed = server.page("/connz?state=closed").await?;
        for reason in ["Proxy Required", "Proxy Not Trusted"] {
            assert!(closed.contains(reason), "{closed}");
        }
        let mut kept = through(server.address(), Some(&proxy), "a").await?;
        assert_eq!(kept.line().await?, "PONG");
        let shown = server.page("/connz").await?;
        let key = proxy.public_key();
        assert!(shown.contains("\"proxy\": {") && shown.contains(&key), "{shown}");
        assert!(server.page("/varz").await?.contains(&key));
        server.reload(&config(&other)).await?;
        let said = kept.until_closed().await?;
        assert!(said.ends_with(REFUSED), "{said}");
        Ok(())
    })
}

#[test]
fn some_leaf_nodes_must_come_through_a_proxy() -> Outcome {
    let users = "authorization { users: [ { user: a, password: x, proxy_required: true }, { user: b, password: x } ] }";
    run(async {
        // The users of clients, then those of the leaf node listener.
        for (of_clients, of_leaf_nodes) in [(users, ""), ("", users)] {
            let (proxy, other) = (KeyPair::new_server(), KeyPair::new_server());
            let address = format!("127.0.0.1:{}", free_ports(1)?[0]);
            let config = |key: &KeyPair| {
                format!(
                    "http_port: -1\n{of_clients}
                     proxies {{ trusted: [ {{ key: {} }} ] }}
                     leafnodes {{ listen: \"{address}\"\n{of_leaf_nodes} }}\n",
                    key.public_key()
                )
            };
            let mut hub = Server::with_config(&config(&proxy)).await?;
            for (user, by) in [("a", None), ("a", Some(&other)), ("b", Some(&other))] {
                let mut raw = through(&address, by, user).await?;
                assert_eq!(raw.until_closed().await?, REFUSED, "{user}");
            }
            let _direct = through(&address, None, "b").await?;
            let mut proxied = through(&address, Some(&proxy), "a").await?;
            let leafz = eventually("two leaf nodes", Duration::from_secs(10), || async {
                let page = hub.page("/leafz").await?;
                Ok(page.contains("\"leafnodes\": 2").then_some(page))
            });
            assert_eq!(leafz.await?.matches(&proxy.public_key()).count(), 1);
            hub.reload(&config(&other)).await?;
            let said = proxied.until_closed().await?;
            assert!(said.ends_with(REFUSED), "{said}");
        }
        Ok(())
    })
}
