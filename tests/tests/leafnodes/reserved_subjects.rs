//! JetStream sends nothing to its own API on a user's behalf, which would bypass that user's permissions.

use async_nats::Client;
use futures_util::StreamExt;
use natterjack_tests::{Outcome, RawConnection, Server, free_ports, patient, run, settled, within};
use serde_json::json;

use crate::{KNOWN, answered, client, start};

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

/// APP knows the JetStream API of HUB as `hub.API`, and its own as `own.API`.
const ALIASES: &str = r#"accounts {
    HUB { jetstream: enabled, users: [{user: hub, password: hub}], exports: [{service: "$JS.API.>"}, {service: "echo"}] }
    APP { jetstream: enabled, users: [{user: app, password: app}], mappings: { "own.API.>": "$JS.API.>" }
          imports: [{service: {account: HUB, subject: "$JS.API.>"}, to: "hub.API.>"}, {service: {account: HUB, subject: "echo"}}] }
}"#;

/// Makes the server of `user` send every kind of output to `target`, and waits until it has.
async fn send_output(user: &Client, name: &str, target: &str) -> Outcome {
    let stream = json!({"name": name, "allow_direct": true, "republish": {"src": target, "dest": target}, "subject_transform": {"src": name, "dest": target}});
    patient::api(user, &format!("STREAM.CREATE.{name}"), &stream.to_string()).await?;
    let send = |subject: String, body: &'static str| {
        user.publish_with_reply(subject, target.to_owned(), body.into())
    };
    send(name.to_owned(), "").await?;
    user.request(name.to_owned(), "".into()).await?;
    send(format!("$JS.API.DIRECT.GET.{name}"), r#"{"seq":1}"#).await?;
    for (consumer, deliver) in [("push", target), ("pull", "")] {
        let config = json!({"durable_name": consumer, "ack_policy": "explicit", "deliver_subject": deliver});
        let request = json!({"stream_name": name, "config": config}).to_string();
        let created = patient::api(user, &format!("CONSUMER.CREATE.{name}.{consumer}"), &request).await?;
        assert!(created["error"].is_null(), "{created}");
    }
    let next = format!("$JS.API.CONSUMER.MSG.NEXT.{name}.pull");
    let inbox = user.new_inbox();
    let mut pulled = user.subscribe(inbox.clone()).await?;
    user.publish_with_reply(next.clone(), inbox, "1".into()).await?;
    let ack = pulled
        .next()
        .await
        .and_then(|message| message.reply)
        .ok_or("no delivery")?;
    send(next, r#"{"no_wait":true}"#).await?;
    send(ack.to_string(), "+ACK").await?;
    user.request(ack, "+ACK".into()).await?;
    Ok(())
}

/// Whether the stream LEDGER exists, asked behind the output on its way.
async fn has_ledger(user: &Client, prefix: &str) -> Outcome<bool> {
    let info = user
        .request(format!("{prefix}.STREAM.INFO.LEDGER"), "".into())
        .await?;
    Ok(serde_json::from_slice::<serde_json::Value>(&info.payload)?["error"].is_null())
}

#[test]
fn output_is_no_request_behind_an_import() -> Outcome {
    run(async {
        const DELETE: &str = "hub.API.STREAM.DELETE.LEDGER";
        let server = Server::with_config(ALIASES).await?;
        let (owner, user) = (client(&server, "hub").await?, client(&server, "app").await?);
        patient::api(&owner, "STREAM.CREATE.LEDGER", r#"{"name":"LEDGER"}"#).await?;
        send_output(&user, "S", DELETE).await?;
        // The response of an imported service is relayed on the requester's behalf too.
        let mut echoes = owner.subscribe("echo").await?;
        settled(&owner).await?;
        user.publish_with_reply("echo", DELETE, "".into()).await?;
        let reply = echoes.next().await.and_then(|request| request.reply);
        owner.publish(reply.ok_or("no request")?, "".into()).await?;
        settled(&owner).await?;
        assert!(has_ledger(&user, "hub.API").await?);

        // A configured destination may be an imported service, but a reply subject may not.
        let stream = r#"{"name":"R","republish":{"src":"R","dest":"echo"}}"#;
        patient::api(&user, "STREAM.CREATE.R", stream).await?;
        user.publish_with_reply("R", "echo", "first".into()).await?;
        user.request("R", "second".into()).await?;
        for expected in ["first", "second"] {
            assert_eq!(
                echoes.next().await.ok_or("nothing republished")?.payload,
                expected
            );
        }
        Ok(())
    })
}

#[test]
fn output_of_a_leaf_node_is_no_request_behind_an_import_or_mapping_of_the_hub() -> Outcome {
    run(async {
        let address = format!("127.0.0.1:{}", free_ports(1)?[0]);
        let _hub = start(None, format!("{ALIASES}\nleafnodes {{ listen: \"{address}\" }}")).await?;
        let remote = format!("leafnodes {{ remotes: [{{ url: \"nats://app:app@{address}\" }}] }}");
        let leaf = start(None, format!("jetstream {{ domain: L }}\n{remote}")).await?;
        let user = leaf.client().await?;
        answered(&user, "hub.API.STREAM.NAMES").await?;
        answered(&user, "own.API.STREAM.NAMES").await?;
        for (name, prefix) in [("S", "hub.API"), ("T", "own.API")] {
            user.request(
                format!("{prefix}.STREAM.CREATE.LEDGER"),
                r#"{"name":"LEDGER"}"#.into(),
            )
            .await?;
            send_output(&user, name, &format!("{prefix}.STREAM.DELETE.LEDGER")).await?;
            assert!(has_ledger(&user, prefix).await?, "{prefix}");
        }
        Ok(())
    })
}
