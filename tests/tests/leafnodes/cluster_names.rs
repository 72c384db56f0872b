//! The cluster name of the other side of a leaf node connection becomes an argument of protocol lines on routes.

use natterjack_tests::{Outcome, RawConnection, free_ports, run};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use crate::start;

const NAMES: [&str; 4] = ["a b", "a\tb", "a\nb", "a\rb"];
const REFUSAL: &str = "-ERR 'cluster name cannot contain spaces'";

#[test]
fn a_hub_refuses_whitespace_in_a_cluster_name() -> Outcome {
    run(async {
        let address = format!("127.0.0.1:{}", free_ports(1)?[0]);
        let _hub = start(None, format!("leafnodes {{ listen: \"{address}\" }}")).await?;
        for name in NAMES {
            let connect = json!({"name": "leaf", "cluster": name}).to_string();
            let mut leaf = RawConnection::connect(&address, &connect).await?;
            assert_eq!(leaf.line().await?, REFUSAL, "{name:?}");
        }
        Ok(())
    })
}

#[test]
fn a_leaf_node_refuses_whitespace_in_a_cluster_name() -> Outcome {
    run(async {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let remote = format!("{{url: \"nats://{}\"}}", listener.local_addr()?);
        let _leaf = start(
            None,
            format!("leafnodes {{ reconnect: \"10ms\", remotes: [{remote}] }}"),
        )
        .await?;
        for name in NAMES {
            let (mut hub, _) = listener.accept().await?;
            let info =
                json!({"server_id": "ID", "client_id": 1, "leafnode_urls": ["hub:1"], "cluster": name});
            hub.write_all(format!("INFO {info}\r\n").as_bytes()).await?;
            hub.shutdown().await?;
            let mut received = String::new();
            hub.read_to_string(&mut received).await?;
            assert!(received.contains(REFUSAL), "{name:?}: {received}");
        }
        Ok(())
    })
}
