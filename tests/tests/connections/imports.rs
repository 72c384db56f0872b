//! Sharing between accounts: services, streams, JetStream and buckets of one account used by clients of another. Never
//! compares with nats-server; `../conformance/accounts/imports.txt` does.

use std::time::Duration;

use async_nats::jetstream::consumer::{AckPolicy, push};
use async_nats::jetstream::{self, kv, stream};
use async_nats::{Client, ConnectOptions};
use futures_util::StreamExt as _;
use natterjack_tests::{Outcome, Server, eventually, run, settled};
use rustix::process::Signal;

const SOON: Duration = Duration::from_secs(10);

/// Accounts `A` and `B`, the first with JetStream.
fn accounts(exports: &str, imports: &str) -> String {
    format!(
        "accounts {{\nA: {{ jetstream: enabled, users: [ {{ user: A, password: x }} ]\nexports: [ {exports} ] }}\n\
         B: {{ users: [ {{ user: B, password: x }} ]\nimports: [ {imports} ] }}\n}}\n"
    )
}

async fn client(server: &Server, user: &str) -> Outcome<Client> {
    let options = ConnectOptions::with_user_and_password(user.into(), "x".into());
    Ok(options.connect(server.url()).await?)
}

#[test]
fn a_delivery_to_an_import_does_not_run_its_stored_subject() -> Outcome {
    run(async {
        const INFO: &str = "$JS.API.STREAM.INFO.S";
        let config = accounts(
            &format!("{{service: {INFO:?}}}"),
            &format!("{{service: {{account: A, subject: {INFO:?}}}, to: info}}"),
        );
        let server = Server::with_config(&config.replace("B: {", "B: { jetstream: enabled,")).await?;
        let (owner, other) = (client(&server, "A").await?, client(&server, "B").await?);
        owner
            .request("$JS.API.STREAM.CREATE.S", r#"{"name":"S"}"#.into())
            .await?;
        let forging = r#"{"name":"F","subject_transform":{"src":"F","dest":"$JS.API.STREAM.DELETE.S"}}"#;
        other.request("$JS.API.STREAM.CREATE.F", forging.into()).await?;
        other.request("F", "".into()).await?;
        let mut deliveries = other.subscribe("info").await?;
        let consumer = r#"{"stream_name":"F","config":{"name":"C","deliver_subject":"info"}}"#;
        other
            .request("$JS.API.CONSUMER.CREATE.F.C", consumer.into())
            .await?;
        let delivery = tokio::time::timeout(SOON, deliveries.next()).await?;
        assert_eq!(
            delivery.map(|one| one.subject.to_string()).as_deref(),
            Some("$JS.API.STREAM.DELETE.S")
        );
        // The API answers in order, so a deletion would come first.
        let info = other.request("info", "".into()).await?;
        let info = String::from_utf8_lossy(&info.payload);
        assert!(info.contains(r#""name":"S""#), "{info}");
        Ok(())
    })
}

#[test]
fn a_response_to_an_import_is_not_an_api_request() -> Outcome {
    run(async {
        const PURGE: &str = "$JS.API.STREAM.PURGE.S";
        let config = accounts(
            &format!("{{service: {PURGE:?}}}"),
            &format!("{{service: {{account: A, subject: {PURGE:?}}}, to: purge}}"),
        );
        let responder =
            "{ user: R, password: x, permissions: { publish: \"_INBOX.>\", allow_responses: true } }";
        let server =
            Server::with_config(&config.replace("{ user: B,", &format!("{responder}, {{ user: B,"))).await?;
        let owner = client(&server, "A").await?;
        let mut stream = jetstream::new(owner.clone()).create_stream("S").await?;
        owner.request("S", "kept".into()).await?;
        let (asker, responder) = (client(&server, "B").await?, client(&server, "R").await?);
        let (mut requests, mut responses) =
            (responder.subscribe("ask").await?, asker.subscribe("purge").await?);
        settled(&responder).await?;
        asker.publish_with_reply("ask", "purge", "".into()).await?;
        tokio::time::timeout(SOON, requests.next()).await?;
        responder.publish("purge", "".into()).await?;
        tokio::time::timeout(SOON, responses.next()).await?;
        // The API answers in order, so a purge would come first.
        assert_eq!(stream.info().await?.state.messages, 1);
        Ok(())
    })
}

#[test]
fn requests_reach_the_service_of_another_account() -> Outcome {
    run(async {
        let config = accounts(
            "{service: \"add.*\"}",
            "{service: {account: A, subject: \"add.*\"}, to: \"sum.$1\"}",
        );
        let server = Server::with_config(&config).await?;
        let (service, asker) = (client(&server, "A").await?, client(&server, "B").await?);
        let lonely = asker.request("sum.one", "".into()).await.unwrap_err();
        assert_eq!(lonely.kind(), async_nats::RequestErrorKind::NoResponders);
        let mut requests = service.queue_subscribe("add.*", "adders".into()).await?;
        settled(&service).await?;
        let answering = tokio::spawn(async move {
            while let Some(request) = requests.next().await {
                let Some(reply) = request.reply else { continue };
                let answer = format!("{}!", request.subject);
                if service.publish(reply, answer.into()).await.is_err() {
                    return;
                }
            }
        });
        for name in ["one", "two"] {
            let answer = asker.request(format!("sum.{name}"), "".into()).await?;
            assert_eq!(answer.payload, format!("add.{name}!"));
        }
        answering.abort();
        Ok(())
    })
}

/// The configuration that the documentation of NATS gives for streams of another account.
#[test]
fn a_consumer_of_another_account_is_read_and_acknowledged() -> Outcome {
    run(async {
        let config = accounts(
            "{service: \"$JS.API.>\", response_type: stream}, {service: \"$JS.ACK.>\"}, {service: \"orders.*\"}, \
             {stream: \"deliver.>\"}",
            "{service: {account: A, subject: \"$JS.API.>\"}, to: \"JS.A.API.>\"}, {service: {account: A, subject: \"$JS.ACK.>\"}}, \
             {service: {account: A, subject: \"orders.*\"}}, {stream: {account: A, subject: \"deliver.>\"}}",
        );
        let server = Server::with_config(&config).await?;
        let own = jetstream::new(client(&server, "A").await?);
        let js = jetstream::with_prefix(client(&server, "B").await?, "JS.A.API");
        let stream = js
            .create_stream(stream::Config {
                name: "ORDERS".into(),
                subjects: vec!["orders.*".into()],
                ..stream::Config::default()
            })
            .await?;
        for n in 0..20 {
            js.publish(format!("orders.{n}"), n.to_string().into())
                .await?
                .await?;
        }
        // The requester's identity is for services, not for streams.
        let stored = own.get_stream("ORDERS").await?.get_raw_message(1).await?;
        assert!(stored.headers.is_empty(), "{:?}", stored.headers);
        let pulled = stream
            .create_consumer(jetstream::consumer::pull::Config {
                durable_name: Some("D".into()),
                ..jetstream::consumer::pull::Config::default()
            })
            .await?;
        let mut messages = pulled.fetch().max_messages(20).messages().await?;
        let mut count = 0;
        while let Some(message) = messages.next().await {
            let message = message?;
            assert_eq!(message.subject.as_str(), format!("orders.{count}"));
            message.double_ack().await?;
            count += 1;
        }
        assert_eq!(count, 20);
        let consumer: jetstream::consumer::PullConsumer =
            own.get_stream("ORDERS").await?.get_consumer("D").await?;
        assert_eq!(consumer.cached_info().ack_floor.stream_sequence, 20);
        let pushed = stream
            .create_consumer(push::Config {
                deliver_subject: "deliver.b".into(),
                ack_policy: AckPolicy::Explicit,
                ..push::Config::default()
            })
            .await?;
        let mut messages = pushed.messages().await?;
        for n in 0..20 {
            let message = messages.next().await.unwrap()?;
            assert_eq!(message.subject.as_str(), format!("orders.{n}"));
            message.ack().await?;
        }
        Ok(())
    })
}

#[test]
fn a_stream_mirrors_one_of_another_account() -> Outcome {
    run(async {
        let config = accounts(
            "{service: \"$JS.API.>\", response_type: stream}, {service: \"$JS.FC.>\"}, {stream: \"deliver.>\"}",
            "{service: {account: A, subject: \"$JS.API.>\"}, to: \"JS.A.API.>\"}, {service: {account: A, subject: \"$JS.FC.>\"}}, \
             {stream: {account: A, subject: \"deliver.>\"}}",
        );
        let server = Server::with_config(&config.replace("B: {", "B: { jetstream: enabled,")).await?;
        let origin = jetstream::new(client(&server, "A").await?);
        let mirror = jetstream::new(client(&server, "B").await?);
        origin.create_stream("ORDERS").await?;
        for n in 0..50_u32 {
            origin.publish("ORDERS", n.to_string().into()).await?.await?;
        }
        let external = stream::External {
            api_prefix: "JS.A.API".into(),
            delivery_prefix: Some("deliver".into()),
        };
        let source = stream::Source {
            name: "ORDERS".into(),
            external: Some(external),
            ..stream::Source::default()
        };
        let mut copy = mirror
            .create_stream(stream::Config {
                name: "COPY".into(),
                mirror: Some(source),
                ..stream::Config::default()
            })
            .await?;
        origin.publish("ORDERS", "last".into()).await?.await?;
        while copy.info().await?.state.messages < 51 {
            tokio::task::yield_now().await;
        }
        assert_eq!(copy.get_raw_message(51).await?.payload, "last");
        Ok(())
    })
}

#[test]
fn a_bucket_of_another_account_is_read_and_written() -> Outcome {
    run(async {
        let config = accounts(
            "{service: \"$JS.API.>\", response_type: stream}, {service: \"$KV.>\"}, {stream: \"_INBOX.b.>\"}",
            "{service: {account: A, subject: \"$JS.API.>\"}}, {service: {account: A, subject: \"$KV.>\"}}, \
             {stream: {account: A, subject: \"_INBOX.b.>\"}}",
        );
        let server = Server::with_config(&config).await?;
        let options = ConnectOptions::with_user_and_password("B".into(), "x".into());
        let client = options
            .custom_inbox_prefix("_INBOX.b")
            .connect(server.url())
            .await?;
        let js = jetstream::new(client);
        let bucket = js
            .create_key_value(kv::Config {
                bucket: "B".into(),
                history: 5,
                ..kv::Config::default()
            })
            .await?;
        bucket.put("color", "red".into()).await?;
        bucket.put("color", "blue".into()).await?;
        assert_eq!(bucket.get("color").await?.unwrap(), "blue");
        let mut history = bucket.history("color").await?;
        let mut values = Vec::new();
        while let Some(entry) = history.next().await {
            values.push(String::from_utf8(entry?.value.to_vec())?);
        }
        assert_eq!(values, ["red", "blue"]);
        Ok(())
    })
}

#[test]
fn imports_change_while_clients_listen() -> Outcome {
    run(async {
        let exports = "{stream: \"news.*\"}, {stream: \"more.*\"}, {service: ask}";
        let config = |imports: &str| accounts(exports, imports);
        let (news, more) = (
            "{stream: {account: A, subject: \"news.*\"}, prefix: a}",
            "{stream: {account: A, subject: \"more.*\"}, prefix: a}",
        );
        let mut server = Server::with_config(&config(news)).await?;
        let (speaker, listener) = (client(&server, "A").await?, client(&server, "B").await?);
        let mut heard = listener.subscribe("a.>").await?;
        settled(&listener).await?;
        let say = async |subject: &'static str| -> Outcome {
            speaker.publish(subject, subject.into()).await?;
            Ok(speaker.flush().await?)
        };
        say("more.x").await?;
        say("news.x").await?;
        assert_eq!(heard.next().await.unwrap().subject.as_str(), "a.news.x");
        server.reload(&config(&format!("{news}, {more}"))).await?;
        say("more.x").await?;
        assert_eq!(heard.next().await.unwrap().subject.as_str(), "a.more.x");
        server
            .reload(&config(&format!(
                "{more}, {{service: {{account: A, subject: ask}}}}"
            )))
            .await?;
        say("news.x").await?;
        say("more.y").await?;
        assert_eq!(heard.next().await.unwrap().subject.as_str(), "a.more.y");
        let mut asked = speaker.subscribe("ask").await?;
        settled(&speaker).await?;
        listener.publish("ask", "".into()).await?;
        assert_eq!(asked.next().await.unwrap().subject.as_str(), "ask");
        // A configuration that allows less is refused as a whole.
        let refused = accounts("{stream: \"more.*\"}", news);
        std::fs::write(server.dir().join("server.conf"), refused)?;
        server.signal(Signal::HUP)?;
        eventually("the refusal", SOON, || async {
            Ok(server
                .log()?
                .contains("stream import not authorized")
                .then_some(()))
        })
        .await?;
        say("more.z").await?;
        assert_eq!(heard.next().await.unwrap().subject.as_str(), "a.more.z");
        Ok(())
    })
}

#[test]
fn monitoring_lists_exports_and_imports() -> Outcome {
    run(async {
        let config = accounts(
            "{stream: \"news.*\", accounts: [B]}",
            "{stream: {account: A, subject: \"news.*\"}, to: \"n.$1\"}",
        );
        let config = format!("http: \"127.0.0.1:-1\"\n{config}");
        let server = Server::with_config(&config).await?;
        let listener = client(&server, "B").await?;
        let _news = listener.subscribe("n.*").await?;
        settled(&listener).await?;
        let page = async |path: &str| -> Outcome<serde_json::Value> {
            let page = server.page(path).await?;
            let (_, body) = page.split_once("\r\n\r\n").ok_or("no head")?;
            Ok(serde_json::from_str(body)?)
        };
        let detail = page("/accountz?acc=A").await?;
        let exports = serde_json::json!([
            {"subject": "news.*", "type": "stream", "approved_accounts": ["B"]}
        ]);
        assert_eq!(detail["account_detail"]["exports"], exports);
        let detail = page("/accountz?acc=B").await?;
        assert_eq!(detail["account_detail"]["imports"][0]["local_subject"], "n.*");
        let subs = page("/subsz?subs=1").await?;
        let subs = subs["subscriptions_list"].as_array().unwrap();
        let mut subjects: Vec<_> = subs
            .iter()
            .filter(|sub| sub["account"] == "B")
            .map(|sub| sub["subject"].as_str().unwrap())
            .filter(|subject| !subject.starts_with("_INBOX."))
            .collect();
        subjects.sort_unstable();
        assert_eq!(subjects, ["n.*", "news.*"]);
        Ok(())
    })
}
