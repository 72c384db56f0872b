//! Options that routes, gateways and leaf nodes share: write deadlines, compression thresholds and the log of failed attempts.

use std::time::Duration;

use bytes::Bytes;
use natterjack_tests::{Noise, Options, Outcome, Server, eventually, free_ports, run_within, settled};
use rustix::process::Signal;

use crate::{KNOWN, known, page};

const LIMIT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy)]
enum Link {
    Route,
    Gateway,
    Leaf,
}

async fn start(config: String) -> Outcome<Server> {
    let options = Options {
        config: Some(format!("http_port: -1\n{config}")),
        bare: true,
        ..Options::default()
    };
    Server::launch(options).await
}

/// A server that dials, with `top` at its top level and `block` in the link's block, and the server that it dials.
async fn linked(link: Link, top: &str, block: &str) -> Outcome<(Server, Server)> {
    let at = format!("127.0.0.1:{}", free_ports(1)?[0]);
    let (near, far) = match link {
        Link::Route => (
            format!("cluster {{ name: C, listen: \"127.0.0.1:-1\", routes: [\"nats://{at}\"], {block} }}"),
            format!("cluster {{ name: C, listen: \"{at}\" }}"),
        ),
        Link::Gateway => (
            format!(
                "gateway {{ name: N, listen: \"127.0.0.1:-1\", gateways: [{{name: F, url: \"nats://{at}\"}}], {block} }}"
            ),
            format!("gateway {{ name: F, listen: \"{at}\" }}"),
        ),
        Link::Leaf => (
            format!("leafnodes {{ reconnect: \"100ms\", remotes: [{{url: \"nats://{at}\"}}], {block} }}"),
            format!("leafnodes {{ listen: \"{at}\" }}"),
        ),
    };
    let far = start(far).await?;
    Ok((start(format!("{top}\n{near}")).await?, far))
}

async fn logged(server: &Server, text: &str) -> Outcome {
    eventually(text, KNOWN, || async {
        Ok(server.log()?.contains(text).then_some(()))
    })
    .await
}

#[test]
fn a_stalled_link_is_closed_at_the_write_deadline_of_its_block() -> Outcome {
    const OWN: &str = "write_deadline: \"300ms\"";
    run_within(LIMIT, async {
        for (link, top, block, counter) in [
            (Link::Route, "", OWN, "routes"),
            (Link::Gateway, "", OWN, "gateways"),
            (Link::Leaf, "", OWN, "leafs"),
            (Link::Leaf, OWN, "write_timeout: close", "leafs"),
        ] {
            let (near, far) = linked(link, top, block).await?;
            let (publisher, reader) = (near.client().await?, far.client().await?);
            let mut messages = reader.subscribe("bulk").await?;
            known(&publisher, "bulk", &mut messages).await?;
            far.signal(Signal::STOP)?;
            // More than the sockets hold, and less than `max_pending`.
            let payload = Bytes::from(Noise::new(1).bytes(512 * 1024));
            for _ in 0..64 {
                publisher.publish("bulk", payload.clone()).await?;
            }
            settled(&publisher).await?;
            logged(&near, "Slow Consumer Detected: WriteDeadline of 300ms exceeded").await?;
            let slow = page(&near, "/varz").await?["slow_consumer_stats"][counter].as_u64();
            assert!(slow >= Some(1), "{counter}: {slow:?}");
        }
        Ok(())
    })
}

#[test]
fn rtt_thresholds_choose_the_compression_of_a_route() -> Outcome {
    run_within(LIMIT, async {
        let block = "compression { mode: s2_auto, rtt_thresholds: [\"0s\", \"0s\", \"1m\"] }";
        let (near, _far) = linked(Link::Route, "", block).await?;
        eventually("s2_better", KNOWN, || async {
            let routes = page(&near, "/routez").await?;
            Ok((routes["routes"][0]["compression"] == "s2_better").then_some(()))
        })
        .await
    })
}

#[test]
#[ignore = "slow"]
fn failed_reconnects_are_logged_as_often_as_configured() -> Outcome {
    run_within(LIMIT, async {
        for link in [Link::Route, Link::Gateway, Link::Leaf] {
            let (near, mut far) = linked(link, "reconnect_error_reports: 3", "").await?;
            let (publisher, reader) = (near.client().await?, far.client().await?);
            known(&publisher, "up", &mut reader.subscribe("up").await?).await?;
            far.kill().await?;
            logged(&near, "(attempt 3)").await?;
            assert!(!near.log()?.contains("(attempt 2)"), "{}", near.log()?);
        }
        Ok(())
    })
}

#[test]
fn a_silent_link_is_closed_by_the_pings_of_its_block() -> Outcome {
    run_within(LIMIT, async {
        for (link, path) in [(Link::Gateway, "/gatewayz"), (Link::Leaf, "/leafz")] {
            let (near, far) = linked(link, "", "ping_interval: \"100ms\", ping_max: 3").await?;
            eventually("the link", KNOWN, || async {
                Ok(near.page(path).await?.contains("in_msgs").then_some(()))
            })
            .await?;
            far.signal(Signal::STOP)?;
            logged(&near, "Stale Connection").await?;
        }
        Ok(())
    })
}

#[test]
fn health_can_require_the_leaf_remotes() -> Outcome {
    run_within(LIMIT, async {
        let (near, mut far) = linked(Link::Leaf, "", "").await?;
        let has = async |text: &str| {
            let path = "/healthz?leaf-remotes-connected=true";
            eventually(text, KNOWN, || async {
                Ok(near.page(path).await?.contains(text).then_some(()))
            })
            .await
        };
        has("200 OK").await?;
        far.kill().await?;
        has("is not connected").await?;
        assert_eq!(page(&near, "/healthz").await?["status"], "ok");
        Ok(())
    })
}

#[test]
fn account_hashes_are_resolved_in_mappings_imports_and_deny_lists() -> Outcome {
    run_within(LIMIT, async {
        let accounts = r#"accounts {
          A { users: [{user: a, password: a}], mappings { "in.*": "out.{{account-hash()}}.{{wildcard(1)}}" }
              exports: [{stream: "out.{{account-hash()}}.*"}] }
          B { users: [{user: b, password: b}]
              imports: [{stream: {account: A, subject: "out.{{account-hash-import()}}.*"}, prefix: "{{account-hash()}}"}] } }"#;
        let remote = r#"{ url: "nats://a:a@127.0.0.1:PORT", account: A, deny_imports: "*.{{account-hash-leaf-remote()}}.secret" }"#;
        let (hub, leaf) = crate::linked((None, None), accounts, remote).await?;
        let (publisher, reader) = (crate::client(&hub, "a").await?, crate::client(&leaf, "b").await?);
        let mut heard = reader.subscribe("*.out.>").await?;
        eventually("a message", KNOWN, || async {
            for subject in ["in.secret", "in.public"] {
                publisher.publish(subject, Bytes::new()).await?;
            }
            Ok((page(&leaf, "/varz").await?["out_msgs"] != 0).then_some(()))
        })
        .await?;
        let message = futures_util::StreamExt::next(&mut heard).await.ok_or("closed")?;
        // The hashes that nats-server gives the accounts B and A.
        assert_eq!(message.subject.as_str(), "b2oh2L6w.out.NUmM6cRx.public");
        Ok(())
    })
}
