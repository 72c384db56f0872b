//! Grants over WebSocket, MQTT, gateways and imports, and towards servers that do not know them.

use natterjack_mqtt::QoS;
use natterjack_tests::{Options, Outcome, RawConnection, Server, api, cluster, eventually, free_ports};
use serde_json::json;

use super::{ANNA, LIMIT, accounts, code, code_of, connect, create, pull, request, set_up, settle};
use crate::access::setup::Ports;
use crate::access::wire::{Credentials, Listener, Wire};
use crate::mqtt::{self, text};

const MQTT: &str = "server_name: s, http: \"127.0.0.1:-1\", mqtt { listen: \"127.0.0.1:-1\" }";

async fn log_in(server: &Server, ports: Ports, listener: Listener, user: &str) -> Outcome<Option<Wire>> {
    Wire::log_in(
        ports.dial(server, listener).await?,
        listener,
        None,
        &Credentials::user(user),
    )
    .await
}

#[tokio::test]
async fn every_listener_enforces_grants_or_refuses_the_login() -> Outcome {
    let ports = Ports::new()?;
    let permissions = format!("{ANNA}, publish: \">\", subscribe: \">\"");
    let server = Server::with_config(&(accounts(&permissions, "") + &ports.for_users(|_| None))).await?;
    let admin = set_up(&server).await?;
    let listeners = [
        Listener::Client,
        Listener::WebSocket,
        Listener::Mqtt,
        Listener::MqttByWebSocket,
    ];
    for (written, listener) in (1..).zip(listeners) {
        let mut anna = log_in(&server, ports, listener, "anna").await?.ok_or("refused")?;
        for filter in ["$KV.>", "_INBOX.>", "end"] {
            anna.subscribe(filter, None).await;
        }
        for subject in ["$KV.B.bob.1", "$JS.API.STREAM.PURGE.KV_B", "$KV.B.anna.1"] {
            anna.publish(subject, None).await;
        }
        assert!(anna.answers().await, "{listener:?}");
        let state = api(&admin, "STREAM.INFO.KV_B", r#"{"subjects_filter":">"}"#).await?["state"].take();
        assert_eq!(
            state["subjects"],
            json!({"$KV.B.all.1": 1, "$KV.B.bob.1": 1, "$KV.B.anna.1": written})
        );
        admin.publish("end", "".into()).await?;
        assert_eq!(anna.until("end").await?, [""; 0], "{listener:?}");
    }
    let will = Credentials::of(json!({"user": "anna", "pass": "anna", "will": "$KV/B/anna/gone"}));
    Wire::log_in(
        ports.dial(&server, Listener::Mqtt).await?,
        Listener::Mqtt,
        None,
        &will,
    )
    .await?
    .ok_or("refused")?;
    eventually("the will", LIMIT, || async {
        Ok((code(&admin, "$JS.API.DIRECT.GET.KV_B.$KV.B.anna.gone", "").await? == 200).then_some(()))
    })
    .await?;
    for (user, is_admitted) in [("admin", true), ("anna", false), ("ida", false)] {
        assert_eq!(
            log_in(&server, ports, Listener::Leaf, user).await?.is_some(),
            is_admitted,
            "{user}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn an_mqtt_response_topic_must_be_one_that_the_user_may_subscribe_to() -> Outcome {
    let users = accounts(&format!("{ANNA}, publish: ask, subscribe: answers"), "");
    let server = Server::with_config(&(users + MQTT)).await?;
    let mut anna = mqtt::Client::open(&mqtt::address(&server).await?).await?;
    let packet = |kind: u8, body: Vec<u8>| [vec![kind, body.len().to_le_bytes()[0]], body].concat();
    let login = [
        text("MQTT"),
        vec![5, 0xc2, 0, 0, 0],
        text("id"),
        text("anna"),
        text("anna"),
    ]
    .concat();
    anna.write(&packet(0x10, login)).await?;
    assert_eq!(anna.packet().await?.1[1], 0);
    for (id, (topic, expected)) in (1..).zip([("answers", 0), ("$KV/B/bob/1", 0x87), ("other", 0x87)]) {
        let property = [vec![8], text(topic)].concat();
        let body = [
            text("ask"),
            vec![0, id, property.len().to_le_bytes()[0]],
            property,
        ]
        .concat();
        anna.write(&packet(0x32, body)).await?;
        let (_, ack) = anna.packet().await?;
        assert_eq!(ack.get(2).copied().unwrap_or(0), expected, "{topic}");
    }
    Ok(())
}

#[tokio::test]
async fn an_mqtt_session_needs_no_grant_and_queues_no_keys() -> Outcome {
    let users = accounts(&format!("{ANNA}, subscribe: \">\""), "");
    let server = Server::with_config(&(users + MQTT)).await?;
    let address = mqtt::address(&server).await?;
    let (mut anna, _) = mqtt::Client::join_as(&address, "anna", false, "anna").await?;
    anna.subscribe("+/B/#", QoS::AtLeastOnce).await?;
    let (mut admin, _) = mqtt::Client::join_as(&address, "admin", true, "admin").await?;
    for (id, topic) in (1..).zip(["_INBOX/B/1", "$KV/B/bob/1", "news/B/1"]) {
        admin.publish(topic, QoS::AtLeastOnce, id, b"").await?;
    }
    let (kind, message) = anna.packet().await?;
    assert!(
        kind == 0x32 && message.starts_with(&text("news/B/1")),
        "{kind} {message:?}"
    );
    Ok(())
}

#[tokio::test]
async fn jetstream_behind_an_import_is_refused() -> Outcome {
    let import = |to: &str| format!("{{ service {{ account: A, subject: \"$JS.API.>\" }}, to: \"{to}\" }}");
    let importer = format!(
        "I {{ imports: [ {}, {} ], users: [ {{ user: other, password: other }}
           {{ user: ivan, password: ivan, permissions {{ publish: \">\", streams {{ S {{ read: \">\" }} }} }} }} ] }}",
        import("$JS.API.>"),
        import("alias.>")
    );
    let config =
        accounts(ANNA, &importer).replacen("A { ", "A { exports: [ { service: \"$JS.API.>\" } ], ", 1);
    let server = Server::with_config(&config).await?;
    set_up(&server).await?;
    let (other, ivan) = (connect(&server, "other").await?, connect(&server, "ivan").await?);
    for (subject, expected) in [
        ("$JS.API.STREAM.INFO.S", 403),
        ("$JS.API.DIRECT.GET.S.s.bob.1", 403),
        ("alias.STREAM.INFO.VAULT", 503),
    ] {
        assert_eq!(code_of(&pull(&other, subject, "").await?), 200, "{subject}");
        assert_eq!(code_of(&pull(&ivan, subject, "").await?), expected, "{subject}");
    }
    Ok(())
}

#[tokio::test]
async fn a_request_never_reaches_a_server_that_would_ignore_the_grants() -> Outcome {
    let ports = Ports::new()?;
    let config = accounts(ANNA, "").replace("jetstream: enabled,", "")
        + &format!(
            "leafnodes {{ listen: \"127.0.0.1:{}\", compression: off }}\n\
             cluster {{ name: HERE, listen: \"127.0.0.1:{}\", compression: off, pool_size: -1 }}",
            ports.leaf, ports.route
        );
    let options = Options {
        config: Some(config),
        bare: true,
        ..Options::default()
    };
    let server = Server::launch(options).await?;
    let (admin, anna) = (connect(&server, "admin").await?, connect(&server, "anna").await?);
    let leaf = r#"CONNECT {"user":"admin","pass":"admin","headers":true,"name":"old"}"#;
    let route = "CONNECT {\"cluster\":\"HERE\",\"headers\":true,\"name\":\"old\"}\r\n\
        INFO {\"server_id\":\"old\",\"server_name\":\"old\",\"cluster\":\"HERE\",\"headers\":true}";
    for (listener, login, interest, subject) in [
        (
            Listener::Leaf,
            leaf,
            "LS+ $JS.far.API.>",
            "$JS.far.API.STREAM.INFO.S",
        ),
        (Listener::Route, route, "RS+ A $JS.API.>", "$JS.API.STREAM.INFO.S"),
    ] {
        let (mut old, _) = RawConnection::greeted(ports.dial(&server, listener).await?).await?;
        old.send(format!("{login}\r\n{interest}\r\nPING\r\n").as_bytes())
            .await?;
        while old.line().await? != "PONG" {}
        assert_eq!(code(&anna, subject, "anna").await?, 403, "{listener:?}");
        admin.publish(subject, "admin".into()).await?;
        while !old.line().await?.contains(subject) {}
        assert_eq!(old.line().await?, "admin", "{listener:?}");
    }
    Ok(())
}

#[tokio::test]
async fn grants_and_inboxes_cross_a_gateway() -> Outcome {
    let port = free_ports(1)?[0];
    let users = accounts(ANNA, "SYS {}") + "system_account: SYS, no_auth_user: admin\n";
    let options = Options {
        config: Some(format!(
            "{users}gateway {{ name: FAR, listen: \"127.0.0.1:{port}\" }}"
        )),
        bare: true,
        ..Options::default()
    };
    let far = Server::launch(options).await?;
    let gateway = format!(
        "gateway {{ name: C1, listen: \"127.0.0.1:-1\", gateways: [ {{ name: FAR, url: \"nats://127.0.0.1:{port}\" }} ] }}"
    );
    let servers = cluster(2, &(users + &gateway)).await?;
    let admin = set_up(&servers[0]).await?;
    create(&admin, "admins", json!({})).await?;
    let anna = connect(&far, "anna").await?;
    eventually("the gateway", LIMIT, || async {
        let answer = request(&anna, "$JS.API.DIRECT.GET.S.s.anna.1", &[], "").await;
        Ok(answer.ok().filter(|answer| answer.payload == "s.anna.1"))
    })
    .await?;
    settle(&anna).await?;
    assert_eq!(
        code(&anna, "$JS.API.STREAM.MSG.GET.S", r#"{"seq":2}"#).await?,
        404
    );
    assert_eq!(code(&anna, "$JS.API.CONSUMER.MSG.NEXT.S.admins", "").await?, 403);
    assert_eq!(
        api(&anna, "STREAM.NAMES", "").await?["streams"],
        json!(["KV_B", "Q", "S"])
    );
    create(
        &anna,
        "own",
        json!({"filter_subject": "s.anna.>", "ack_policy": "explicit"}),
    )
    .await?;
    let delivery = pull(&anna, "$JS.API.CONSUMER.MSG.NEXT.S.own", "").await?;
    assert_eq!(
        code(&anna, &delivery.reply.ok_or("no ack subject")?, "").await?,
        200
    );
    Ok(())
}
