//! JetStream sends nothing to its own API on a user's behalf, which would bypass that user's permissions.

use futures_util::StreamExt;
use natterjack_tests::{Outcome, RawConnection, free_ports, patient, run, settled, within};
use serde_json::json;

use crate::{KNOWN, start};

#[test]
fn deliveries_and_backups_cannot_go_to_the_api() -> Outcome {
    run(async {
        let server = start(None, "jetstream {}".into()).await?;
        let client = server.client().await?;
        patient::api(&client, "STREAM.CREATE.S", r#"{"name":"S"}"#).await?;
        for to in ["$JS.API.STREAM.DELETE.S", "$JS.hub.API.INFO", "_R_.a.b"] {
            let consumer = json!({"stream_name": "S", "config": {"deliver_subject": to}});
            for (call, body, code) in [
                ("CONSUMER.CREATE.S", consumer, 10112),
                ("STREAM.SNAPSHOT.S", json!({"deliver_subject": to}), 10015),
            ] {
                let answer = patient::api(&client, call, &body.to_string()).await?;
                assert_eq!(answer["error"]["err_code"], code, "{call} to {to}: {answer}");
            }
        }
        Ok(())
    })
}

#[test]
fn a_leaf_node_cannot_have_answers_sent_to_the_api() -> Outcome {
    run(async {
        let address = format!("127.0.0.1:{}", free_ports(1)?[0]);
        let hub = start(None, format!("leafnodes {{ listen: \"{address}\" }}")).await?;
        let client = hub.client().await?;
        let mut requests = client.subscribe("ask").await?;
        settled(&client).await?;
        let mut leaf = RawConnection::open(&address).await?;
        let login = json!({"version": "2.15.1", "name": "x", "server_id": "x", "protocol": 1});
        leaf.send(format!("CONNECT {login}\r\n").as_bytes()).await?;
        for (reply, is_kept) in [
            ("_INBOX.a", true),
            ("$JS.ACK.API.c.1.1.1.0.0", true),
            ("$JS.API.STREAM.DELETE.S", false),
            ("_GR_.aaaaaa.bbbbbb.$JS.API.STREAM.DELETE.S", false),
        ] {
            leaf.send(format!("LMSG ask {reply} 0\r\n\r\n").as_bytes())
                .await?;
            let request = within("the request", KNOWN, async { Ok(requests.next().await) }).await?;
            assert_eq!(request.ok_or("no request")?.reply.is_some(), is_kept, "{reply}");
        }
        Ok(())
    })
}
