//! Messages that are not traced or not passed on: denied destinations, oversized messages and servers that cannot trace.

use natterjack_tests::{Outcome, RawConnection, Server, eventually, free_ports, run};
use serde_json::json;

use super::{
    DEST, DISABLED, DRY_RUN, LIMIT, SAMPLED, TRACED, client, events, header, next, publish, start, subscribe,
};

/// The operation `verb` with a header block of `lines` and no payload.
fn with_headers(verb: &str, subject: &str, lines: &str) -> Vec<u8> {
    let block = format!("NATS/1.0\r\n{lines}\r\n\r\n");
    format!("{verb} {subject} {0} {0}\r\n{block}\r\n", block.len()).into_bytes()
}

/// The next line that begins with `prefix`.
async fn line_with(connection: &mut RawConnection, prefix: &str) -> Outcome<String> {
    loop {
        let line = connection.line().await?;
        if line.starts_with(prefix) {
            return Ok(line);
        }
    }
}

async fn raw_client(server: &Server, user: &str) -> Outcome<RawConnection> {
    let options = json!({"user": user, "pass": user, "headers": true, "verbose": false});
    RawConnection::connect(server.address(), &options.to_string()).await
}

/// A hub, and a connection to its leaf node port that has logged in as `user`.
async fn raw_leaf(user: &str, protocol: u8) -> Outcome<(Server, RawConnection)> {
    let address = format!("127.0.0.1:{}", free_ports(1)?[0]);
    let hub = start(
        None,
        "hub",
        &format!("leafnodes {{ listen: \"{address}\", compression: off }}"),
    )
    .await?;
    let options = json!({"user": user, "pass": user, "name": "leaf", "headers": true, "protocol": protocol})
        .to_string();
    let mut leaf = eventually("the leaf node port", LIMIT, || async {
        Ok(RawConnection::connect(&address, &options).await.ok())
    })
    .await?;
    line_with(&mut leaf, "LS+").await?;
    Ok((hub, leaf))
}

#[test]
fn a_server_that_cannot_trace_gets_no_dry_run() -> Outcome {
    run(async {
        let (hub, mut leaf) = raw_leaf("a", 1).await?;
        leaf.send(b"LS+ work.*\r\nPING\r\n").await?;
        line_with(&mut leaf, "PONG").await?;
        let near = client(&hub, "a").await?;
        let mut traces = subscribe(&near, "events").await?;
        for (subject, fields, error) in [
            (
                "work.dry",
                &DRY_RUN[..],
                "Not delivered because remote does not support",
            ),
            (
                "work.real",
                &TRACED,
                "Message delivered but remote does not support",
            ),
        ] {
            publish(&near, subject, fields, "").await?;
            let [event] = events(&mut traces).await?;
            assert!(
                event["events"][1]["error"]
                    .as_str()
                    .is_some_and(|text| text.starts_with(error)),
                "{event}"
            );
        }
        assert!(line_with(&mut leaf, "HMSG").await?.starts_with("HMSG work.real "));
        Ok(())
    })
}

#[test]
fn a_leaf_node_needs_permission_for_the_destination() -> Outcome {
    run(async {
        let (hub, mut leaf) = raw_leaf("limited", 3).await?;
        let mut everything = subscribe(&client(&hub, "a").await?, ">").await?;
        // The message by which the subscription was settled.
        next(&mut everything).await?;
        for (dest, lines) in [
            ("secret", "Nats-Trace-Dest: secret"),
            (
                "_GR_.abcdef.abcdef.secret",
                "Nats-Trace-Dest: _GR_.abcdef.abcdef.secret",
            ),
            ("events", "traceparent: 00-a-b-01"),
        ] {
            leaf.send(&with_headers("HMSG", "work", lines)).await?;
            let refusal = line_with(&mut leaf, "-ERR").await?;
            assert_eq!(
                refusal,
                format!("-ERR 'Permissions Violation for Publish to \"{dest}\"'")
            );
        }
        leaf.send(&with_headers(
            "HMSG",
            "work",
            "Nats-Trace-Dest: ok.events\r\nNats-Trace-Only: 1",
        ))
        .await?;
        assert_eq!(next(&mut everything).await?.subject.as_str(), "ok.events");
        Ok(())
    })
}

#[test]
fn a_client_needs_permission_for_the_destination() -> Outcome {
    run(async {
        let server = start(None, "s", "").await?;
        let mut work = subscribe(&client(&server, "a").await?, "work").await?;
        for (user, dest, lines) in [
            ("limited", "events", "traceparent: 00-a-b-01"),
            ("limited", "secret", "Nats-Trace-Dest:\r\nNats-Trace-Dest: secret"),
            ("a", "$NRG.x", "Nats-Trace-Dest: $NRG.x"),
            (
                "a",
                "_GR_.abcdef.abcdef.x",
                "Nats-Trace-Dest: _GR_.abcdef.abcdef.x",
            ),
        ] {
            let mut publisher = raw_client(&server, user).await?;
            publisher.send(&with_headers("HPUB", "work", lines)).await?;
            let refusal = line_with(&mut publisher, "-ERR").await?;
            assert_eq!(
                refusal,
                format!("-ERR 'Permissions Violation for Publish to \"{dest}\"'")
            );
            publisher.send(b"PUB work 5\r\nplain\r\n").await?;
            assert_eq!(next(&mut work).await?.payload, "plain");
        }
        Ok(())
    })
}

#[test]
fn a_value_with_white_space_is_no_destination() -> Outcome {
    run(async {
        let server = start(None, "s", "").await?;
        let mut everything = subscribe(&client(&server, "a").await?, ">").await?;
        // The message by which the subscription was settled.
        next(&mut everything).await?;
        let limited = client(&server, "limited").await?;
        for dest in ["ok.x secret", "ok.x\tsecret", DISABLED] {
            publish(&limited, "work", &[(DEST, dest)], "").await?;
            let message = next(&mut everything).await?;
            assert_eq!((message.subject.as_str(), header(&message, DEST)), ("work", dest));
        }
        Ok(())
    })
}

#[test]
fn an_origin_account_disables_tracing() -> Outcome {
    run(async {
        let server = start(None, "s", "").await?;
        let near = client(&server, "a").await?;
        let (mut work, mut traces) = (subscribe(&near, "work").await?, subscribe(&near, "events").await?);
        let origin = ("Nats-Trace-Origin-Account", "B");
        publish(&near, "work", &[DRY_RUN[0], DRY_RUN[1], origin], "dry").await?;
        for request in [TRACED[0], SAMPLED] {
            publish(&near, "work", &[request, origin], "real").await?;
            let message = next(&mut work).await?;
            assert_eq!(
                (&message.payload[..], header(&message, DEST)),
                (&b"real"[..], DISABLED)
            );
        }
        publish(&near, "last", &TRACED, "").await?;
        assert_eq!(events::<1>(&mut traces).await?[0]["events"][0]["subj"], "last");
        Ok(())
    })
}

#[test]
fn a_message_above_the_maximum_payload_has_a_trace() -> Outcome {
    run(async {
        let server = start(None, "s", "max_payload: 4096").await?;
        let mut traces = subscribe(&client(&server, "a").await?, "events").await?;
        let block = "NATS/1.0\r\nNats-Trace-Dest: events\r\n\r\n";
        for user in ["limited", "a"] {
            let mut publisher = raw_client(&server, user).await?;
            publisher
                .send(format!("HPUB ok.{user} {} 9000\r\n{block}xx", block.len()).as_bytes())
                .await?;
            assert!(
                publisher
                    .until_closed()
                    .await?
                    .contains("Maximum Payload Violation")
            );
        }
        let [event] = events(&mut traces).await?;
        let expected = json!([{"type": "in", "kind": 0, "acc": "A", "subj": "ok.a", "error": "maximum payload exceeded"}]);
        assert_eq!(
            (&event["events"], &event["request"]["msgsize"]),
            (&expected, &json!(9000))
        );
        Ok(())
    })
}
