//! The calls that grants allow and refuse on one server.

use natterjack_jsapi::consumer::{AckPolicy, ConsumerConfig};
use natterjack_jsapi::extensions::ConsumerSettings;
use natterjack_tests::{Outcome, Server, api};
use serde_json::{Value, json};

use super::{ANNA, accounts, code, code_of, connect, create, next, pull, request, set_up, settle};

#[tokio::test]
async fn only_grants_open_jetstream_whatever_publish_says() -> Outcome {
    let server = Server::with_config(&accounts(&format!("{ANNA}, publish: \">\""), "")).await?;
    let (admin, anna) = (set_up(&server).await?, connect(&server, "anna").await?);
    for (subject, body, expected) in [
        ("$KV.B.anna.1", "v", 200),
        ("$KV.B.all.1", "v", 403),
        ("$O.F.C.x", "v", 403),
        ("$JS.API.INFO", "", 200),
        ("$JS.API.FUTURE.CALL", "", 403),
        ("$JS.API.STREAM.PURGE.S", "", 403),
        ("$JS.API.STREAM.EXPLAIN.S", "", 403),
        ("$JS.API.TIER.LIST", "", 403),
        ("$JS.API.STREAM.INFO.VAULT", "", 403),
        ("$JS.API.STREAM.INFO.S", r#"{"subjects_filter":"s.anna.*"}"#, 200),
        ("$JS.API.STREAM.INFO.S", r#"{"subjects_filter":"s.>"}"#, 403),
        ("$JS.API.STREAM.MSG.GET.S", r#"{"seq":1}"#, 200),
        ("$JS.API.STREAM.MSG.GET.S", r#"{"seq":2}"#, 404),
        (
            "$JS.API.STREAM.MSG.GET.S",
            r#"{"last_by_subj":"s.anna.1","LAST_BY_SUBJ":"s.bob.1"}"#,
            403,
        ),
        ("$JS.API.DIRECT.GET.KV_B.$KV.B.all.1", "", 200),
        ("$JS.API.DIRECT.GET.KV_B.$KV.B.bob.1", "", 403),
        ("$JS.API.DIRECT.GET.S", r#"{"seq":2}"#, 404),
        ("$JS.API.DIRECT.GET.S", r#"{"seq":2,"batch":5}"#, 204),
        (
            "$JS.API.DIRECT.GET.S",
            r#"{"multi_last":["s.anna.1","s.bob.1"]}"#,
            403,
        ),
        (
            "$JS.API.CONSUMER.CREATE.S",
            r#"{"stream_name":"S","config":{}}"#,
            403,
        ),
        (
            "$JS.API.CONSUMER.CREATE.Q",
            r#"{"stream_name":"Q","config":{"ack_policy":"explicit"}}"#,
            403,
        ),
    ] {
        assert_eq!(code(&anna, subject, body).await?, expected, "{subject} {body}");
    }
    for header in [
        ("Nats-Rollup", "all"),
        ("Nats-Schedule", "@every 1s"),
        ("Nats-Trace-Dest", "x"),
    ] {
        assert_eq!(
            code_of(&request(&anna, "$KV.B.anna.1", &[header], "").await?),
            403,
            "{header:?}"
        );
    }
    assert_eq!(api(&admin, "STREAM.INFO.KV_B", "").await?["state"]["messages"], 3);
    assert_eq!(
        api(&anna, "STREAM.NAMES", "").await?["streams"],
        json!(["KV_B", "Q", "S"])
    );
    assert_eq!(api(&anna, "STREAM.LIST", "").await?["total"], 3);
    Ok(())
}

#[tokio::test]
async fn consumers_belong_to_their_creators_and_are_counted() -> Outcome {
    let server = Server::with_config(&accounts(ANNA, "")).await?;
    let admin = set_up(&server).await?;
    let (anna, bob) = (connect(&server, "anna").await?, connect(&server, "bob").await?);
    let own = json!({"filter_subject": "s.anna.>", "ack_policy": "explicit", "metadata": {"natterjack.owner": "bob"}});
    create(
        &admin,
        "shared",
        json!({"filter_subject": "s.bob.>", "ack_policy": "explicit"}),
    )
    .await?;
    create(&bob, "bobs", own.clone()).await?;
    for (name, expected) in [
        ("bobs", 403),
        ("shared", 403),
        ("one", 0),
        ("two", 0),
        ("three", 403),
        ("one", 0),
    ] {
        let response = create(&anna, name, own.clone()).await?;
        assert_eq!(
            response["error"]["code"].as_u64().unwrap_or(0),
            expected,
            "{name}: {response}"
        );
    }
    assert_eq!(
        api(&admin, "CONSUMER.INFO.S.one", "").await?["config"]["metadata"]["natterjack.owner"],
        "anna"
    );
    assert_eq!(
        api(&anna, "CONSUMER.NAMES.S", "").await?["consumers"],
        json!(["one", "shared", "two"])
    );
    assert_eq!(api(&bob, "CONSUMER.LIST.S", "").await?["total"], 1);

    for (name, subject) in [("one", "s.anna.1"), ("shared", "s.bob.1")] {
        let delivery = pull(&anna, &format!("$JS.API.CONSUMER.MSG.NEXT.S.{name}"), "").await?;
        assert_eq!(delivery.subject.as_str(), subject);
        let ack = delivery.reply.ok_or("no ack subject")?;
        assert_eq!(code(&bob, &ack, "+TERM").await?, 403);
        assert_eq!(
            api(&admin, &format!("CONSUMER.INFO.S.{name}"), "").await?["num_ack_pending"],
            1
        );
        assert_eq!(code(&anna, &ack, "+ACK").await?, 200);
    }
    // This is what bob's server would send.
    let forged = [("Natterjack-Caller", "user=Ym9i - only read.S.>")];
    for call in [
        "MSG.NEXT.S.bobs",
        "INFO.S.bobs",
        "RESET.S.bobs",
        "DELETE.S.bobs",
        "DELETE.S.shared",
        "PAUSE.S.shared",
    ] {
        let answer = request(&anna, &format!("$JS.API.CONSUMER.{call}"), &forged, "").await?;
        assert_eq!(code_of(&answer), 403, "{call}");
    }
    assert_eq!(code(&anna, "$JS.ACK.S.bobs.1.1.1.1.0", "+NXT").await?, 403);
    assert_eq!(code(&anna, "$JS.FC.S.bobs.x", "").await?, 403);
    assert_eq!(
        code_of(&request(&admin, "$JS.API.STREAM.INFO.VAULT", &forged, "").await?),
        200
    );
    assert_eq!(code(&anna, "$JS.API.CONSUMER.DELETE.S.two", "").await?, 200);
    assert_eq!(create(&anna, "three", own).await?["error"], Value::Null);
    Ok(())
}

#[tokio::test]
async fn a_dead_letter_subject_must_be_within_publish() -> Outcome {
    let server = Server::with_config(&accounts(
        &format!("{ANNA}, publish: [vault.anna, \"$KV.>\"]"),
        "",
    ))
    .await?;
    set_up(&server).await?;
    let anna = connect(&server, "anna").await?;
    for (subject, is_allowed) in [("vault.bob", false), ("$KV.B.bob.1", false), ("vault.anna", true)] {
        let metadata = json!({"natterjack.dead_letter": subject});
        let config = json!({"filter_subject": "s.anna.>", "ack_policy": "explicit", "metadata": metadata});
        let error = create(&anna, "own", config).await?["error"].to_string();
        let expected = if is_allowed {
            "null"
        } else {
            "permission to publish"
        };
        assert!(error.contains(expected), "{subject}: {error}");
    }
    let metadata = json!({"natterjack.dead_letter": "vault.anna"});
    let push = json!({"filter_subject": "s.anna.>", "ack_policy": "explicit", "deliver_subject": "_INBOX.a", "metadata": metadata});
    assert_eq!(create(&anna, "push", push).await?["error"]["code"], 403);
    Ok(())
}

#[tokio::test]
async fn only_delivered_messages_become_dead_letters() -> Outcome {
    let policy = "consumer_policies: [ { dead_letter: vault.all, dead_letter_expired: true } ]";
    let server =
        Server::with_config(&(accounts(&format!("{ANNA}, publish: vault.anna"), "") + policy)).await?;
    let (admin, anna) = (set_up(&server).await?, connect(&server, "anna").await?);
    let config = |deliver: &str, metadata: Value| json!({"filter_subject": "s.anna.>", "ack_policy": "explicit", "deliver_subject": deliver, "metadata": metadata});
    let expired = config("", json!({"natterjack.dead_letter_expired": "TRUE"}));
    assert_eq!(create(&anna, "pull", expired).await?["error"]["code"], 403);
    for (name, deliver, metadata, expected) in [
        ("pull", "", json!({}), Some("vault.all")),
        (
            "pull",
            "",
            json!({"natterjack.dead_letter": "vault.anna"}),
            Some("vault.anna"),
        ),
        ("pull", "", json!({}), Some("vault.anna")),
        ("push", "_INBOX.a", json!({}), None),
    ] {
        assert_eq!(
            create(&anna, name, config(deliver, metadata)).await?["error"],
            Value::Null
        );
        let info = api(&admin, &format!("CONSUMER.INFO.S.{name}"), "").await?;
        let settings = ConsumerSettings::effective(&ConsumerConfig {
            ack_policy: AckPolicy::Explicit,
            metadata: serde_json::from_value(info["config"]["metadata"].clone())?,
            ..ConsumerConfig::default()
        });
        assert_eq!(settings.dead_letter.as_deref(), expected, "{info}");
        assert_eq!(settings.dead_letter_expired, expected.map(|_| false), "{info}");
    }
    Ok(())
}

#[tokio::test]
async fn a_push_consumer_stays_silent_when_only_the_private_inbox_remains() -> Outcome {
    let mut server = Server::with_config(&accounts(ANNA, "")).await?;
    let (admin, anna) = (set_up(&server).await?, connect(&server, "anna").await?);
    let mut pushed = anna.subscribe("_INBOX.push").await?;
    let push = json!({"filter_subject": "s.anna.>", "deliver_subject": "_INBOX.push", "ack_policy": "none"});
    create(&anna, "push", push).await?;
    assert_eq!(next(&mut pushed).await?.payload, "s.anna.1");

    let inbox_only = "private_inbox: true, publish: \"$JS.API.INFO\"";
    server.reload(&accounts(inbox_only, "")).await?;
    settle(&anna).await?;
    admin.request("s.anna.2", "after".into()).await?;
    // The stream has tried to deliver that message by the time it answers.
    api(&admin, "CONSUMER.INFO.S.push", "").await?;
    anna.publish_with_reply("$JS.API.INFO", "_INBOX.push", "".into())
        .await?;
    assert_eq!(next(&mut pushed).await?.subject.as_str(), "_INBOX.push");
    Ok(())
}

#[tokio::test]
async fn a_waiting_pull_ends_with_its_grant() -> Outcome {
    let grants = |streams: &str| accounts(&format!("streams {{ {streams} }}"), "");
    let mut server = Server::with_config(&grants("S { consumers: shared }")).await?;
    let (admin, anna) = (set_up(&server).await?, connect(&server, "anna").await?);
    create(
        &admin,
        "shared",
        json!({"ack_policy": "explicit", "deliver_policy": "new", "max_deliver": 1}),
    )
    .await?;
    let (subject, mut answers) = (
        "$JS.API.CONSUMER.MSG.NEXT.S.shared",
        anna.subscribe("_INBOX.pull").await?,
    );
    anna.publish_with_reply(subject, "_INBOX.pull", "100".into())
        .await?;
    let mut after_ack = anna.subscribe("_INBOX.next").await?;
    anna.publish_with_reply("$JS.ACK.S.shared.1.1.1.1.0", "_INBOX.next", "+NXT 100".into())
        .await?;
    assert_eq!(api(&anna, "CONSUMER.INFO.S.shared", "").await?["num_waiting"], 2);
    server.reload(&grants("Q { consumers: other }")).await?;
    assert_eq!(code_of(&next(&mut answers).await?), 409);
    assert_eq!(code_of(&next(&mut after_ack).await?), 409);
    admin.request("s.job", "job".into()).await?;
    assert_eq!(pull(&admin, subject, "1").await?.payload, "job");
    assert_eq!(code(&anna, subject, "1").await?, 403);
    Ok(())
}

#[tokio::test]
async fn narrowing_read_stops_the_deliveries_of_existing_consumers() -> Outcome {
    let grants = |read: &str| accounts(&format!("streams {{ S {{ read: \"{read}\" }} }}"), "");
    let mut server = Server::with_config(&grants("s.>")).await?;
    let (admin, anna) = (set_up(&server).await?, connect(&server, "anna").await?);
    let mut pushed = anna.subscribe("_INBOX.push").await?;
    let push = json!({"filter_subject": "s.*.2", "deliver_subject": "_INBOX.push", "ack_policy": "none"});
    create(&anna, "push", push).await?;
    create(
        &anna,
        "pull",
        json!({"filter_subject": "s.>", "ack_policy": "none"}),
    )
    .await?;
    admin.request("s.bob.2", "before".into()).await?;
    assert_eq!(next(&mut pushed).await?.payload, "before");

    server.reload(&grants("s.anna.>")).await?;
    natterjack_tests::eventually("the new grants", super::LIMIT, || async {
        Ok((code(&anna, "$JS.API.CONSUMER.INFO.S.pull", "").await? == 403).then_some(()))
    })
    .await?;
    assert_eq!(code(&anna, "$JS.API.CONSUMER.MSG.NEXT.S.pull", "").await?, 403);
    admin.request("s.bob.2", "after".into()).await?;
    // The stream has tried to deliver that message by the time it answers.
    api(&admin, "CONSUMER.INFO.S.push", "").await?;
    anna.publish_with_reply("$JS.API.INFO", "_INBOX.push", "".into())
        .await?;
    assert_eq!(next(&mut pushed).await?.subject.as_str(), "_INBOX.push");
    assert_eq!(code(&anna, "$JS.API.CONSUMER.DELETE.S.pull", "").await?, 200);
    Ok(())
}

#[tokio::test]
async fn a_mirror_checks_the_grants_of_its_origin() -> Outcome {
    let server = Server::with_config(&accounts(ANNA, "")).await?;
    let (admin, anna) = (set_up(&server).await?, connect(&server, "anna").await?);
    let renaming = json!([{"src": "$KV.B.bob.>", "dest": "$KV.B.anna.>"}]);
    for (name, mirror) in [
        ("M", json!({"name": "S"})),
        ("R", json!({"name": "KV_B", "subject_transforms": renaming})),
    ] {
        let config = json!({"name": name, "mirror": mirror, "mirror_direct": true, "storage": "memory"});
        api(&admin, &format!("STREAM.CREATE.{name}"), &config.to_string()).await?;
    }
    // From then on only the mirrors answer.
    for (name, subjects, last) in [("S", "s.>", "s.bob.1"), ("KV_B", "$KV.B.>", "$KV.B.anna.1")] {
        let config =
            json!({"name": name, "subjects": [subjects], "allow_rollup_hdrs": true, "storage": "memory"});
        assert_eq!(
            api(&admin, &format!("STREAM.UPDATE.{name}"), &config.to_string()).await?["error"],
            Value::Null
        );
        natterjack_tests::eventually("the mirror", super::LIMIT, || async {
            let found = code(&admin, &format!("$JS.API.DIRECT.GET.{name}.{last}"), "").await;
            Ok(found.ok().filter(|code| *code == 200))
        })
        .await?;
    }
    assert_eq!(code(&anna, "$JS.API.DIRECT.GET.S", r#"{"seq":1}"#).await?, 200);
    assert_eq!(code(&anna, "$JS.API.DIRECT.GET.S", r#"{"seq":2}"#).await?, 404);
    assert_eq!(code(&anna, "$JS.API.DIRECT.GET.M", r#"{"seq":1}"#).await?, 403);
    assert_eq!(
        code_of(&pull(&anna, "$JS.API.DIRECT.GET.KV_B.$KV.B.anna.1", "").await?),
        503
    );
    Ok(())
}
