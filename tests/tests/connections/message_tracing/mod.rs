//! Message tracing across routes, gateways, leaf nodes and imports; with `NATS_PEER` also with nats-server on either side
//! of each link. No test waits for silence: a later message on the same path shows that an earlier one was not delivered.

mod refusals;

use std::path::PathBuf;
use std::time::Duration;

use async_nats::{Client, ConnectOptions, HeaderMap, Message, Subscriber};
use futures_util::StreamExt as _;
use natterjack_mqtt::QoS;
use natterjack_tests::{
    Options, Outcome, Server, api, cluster, eventually, free_ports, is_original, run, run_within, settled,
    within,
};
use serde_json::{Value, json};

use crate::mqtt;

const LIMIT: Duration = Duration::from_secs(20);
const DEST: &str = "Nats-Trace-Dest";
const DISABLED: &str = "trace disabled";
const TRACED: [(&str, &str); 1] = [(DEST, "events")];
const DRY_RUN: [(&str, &str); 2] = [(DEST, "events"), ("Nats-Trace-Only", "true")];
const SAMPLED: (&str, &str) = (
    "traceparent",
    "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
);
const ACCOUNTS: &str = r#"
    accounts {
      A {
        jetstream: enabled, trace_dest: events
        users: [ {user: a, password: a}, {user: limited, password: limited, permissions: {publish: [work, "ok.>"]}} ]
        exports: [ {service: "open.>", allow_trace: true}, {service: "closed.>"}, {stream: "feed.>"} ]
      }
      B {
        jetstream: enabled, users: [ {user: b, password: b} ]
        imports: [ {service: {account: A, subject: "open.>"}}, {service: {account: A, subject: "closed.>"}}
                   {stream: {account: A, subject: "feed.>"}, allow_trace: true} ]
        exports: [ {service: "open.>", allow_trace: true} ]
      }
      C { users: [ {user: c, password: c} ], imports: [ {service: {account: B, subject: "open.>"}} ] }
      SYS { users: [ {user: s, password: s} ] }
    }
    system_account: SYS"#;

#[derive(Debug, Clone, Copy)]
enum Link {
    Route,
    Gateway,
    /// The second server is a leaf node of the first.
    Leaf,
}

impl Link {
    /// The `kind` of the connection in events.
    const fn kind(self) -> u8 {
        match self {
            Self::Route => 1,
            Self::Gateway => 2,
            Self::Leaf => 4,
        }
    }
}

/// The programs of two servers; `None` is the one under test.
fn pairs() -> Vec<[Option<PathBuf>; 2]> {
    let mut pairs = vec![[None, None]];
    if let Some(peer) = natterjack_tests::optional_nats_server() {
        pairs.extend([[Some(peer.clone()), None], [None, Some(peer)]]);
    }
    pairs
}

/// Starts a server without JetStream.
async fn start(executable: Option<PathBuf>, name: &str, more: &str) -> Outcome<Server> {
    let accounts = ACCOUNTS.replace("jetstream: enabled,", "");
    Server::launch(Options {
        config: Some(format!("server_name: {name}\n{accounts}\n{more}")),
        executable,
        bare: true,
        ..Options::default()
    })
    .await
}

fn remote(port: u16) -> String {
    format!("reconnect: \"100ms\", remotes: [ {{ url: \"nats://a:a@127.0.0.1:{port}\", account: A }} ]")
}

/// Starts `s0` and `s1`, connected by `link`.
async fn linked(link: Link, [first, second]: [Option<PathBuf>; 2]) -> Outcome<[Server; 2]> {
    let ports = free_ports(2)?;
    let config = |n: usize| {
        let (listen, known) = (format!("listen: \"127.0.0.1:{}\"", ports[n]), ports[0]);
        let url = format!("\"nats://127.0.0.1:{known}\"");
        match link {
            Link::Route => format!("cluster {{ name: C, {listen}, routes: [{url}] }}"),
            Link::Gateway => {
                format!("gateway {{ name: G{n}, {listen}, gateways: [ {{name: G0, url: {url}}} ] }}")
            }
            Link::Leaf if n == 0 => format!("leafnodes {{ {listen} }}"),
            Link::Leaf => format!("leafnodes {{ {} }}", remote(known)),
        }
    };
    Ok([
        start(first, "s0", &config(0)).await?,
        start(second, "s1", &config(1)).await?,
    ])
}

async fn client(server: &Server, user: &str) -> Outcome<Client> {
    let options = ConnectOptions::with_user_and_password(user.into(), user.into());
    Ok(options.name(user).connect(server.url()).await?)
}

async fn subscribe(client: &Client, subject: &'static str) -> Outcome<Subscriber> {
    let subscriber = client.subscribe(subject).await?;
    settled(client).await?;
    Ok(subscriber)
}

/// Waits until the server of `publisher` knows all subscriptions that `subscriber` has made so far.
async fn propagated(subscriber: &Client, publisher: &Client) -> Outcome {
    let subject = subscriber.new_inbox();
    let mut probes = subscriber.subscribe(subject.clone()).await?;
    let send = eventually("the interest", LIMIT, || async {
        publisher.publish(subject.clone(), "".into()).await?;
        Ok(None)
    });
    tokio::select! {
        late = send => late,
        probe = probes.next() => probe.map(drop).ok_or_else(|| "the connection ended".into()),
    }
}

async fn publish(
    client: &Client,
    subject: &'static str,
    fields: &[(&str, &str)],
    payload: &'static str,
) -> Outcome {
    let mut headers = HeaderMap::new();
    for (name, value) in fields {
        headers.insert(*name, *value);
    }
    Ok(client
        .publish_with_headers(subject, headers, payload.into())
        .await?)
}

async fn next(subscriber: &mut Subscriber) -> Outcome<Message> {
    let message = within("a message", LIMIT, async { Ok(subscriber.next().await) }).await?;
    Ok(message.ok_or("the subscription ended")?)
}

fn header<'a>(message: &'a Message, name: &str) -> &'a str {
    let value = message.headers.as_ref().and_then(|headers| headers.get(name));
    value.map_or("", |value| value.as_str())
}

/// The next `N` trace events in the order of their hop numbers, without times and connection ids.
async fn events<const N: usize>(subscriber: &mut Subscriber) -> Outcome<[Value; N]> {
    let mut all = Vec::new();
    for _ in 0..N {
        let mut event: Value = serde_json::from_slice(&next(subscriber).await?.payload)?;
        for entry in event["events"]
            .as_array_mut()
            .into_iter()
            .flatten()
            .filter_map(Value::as_object_mut)
        {
            entry.retain(|name, _| name != "ts" && name != "cid");
        }
        all.push(event);
    }
    all.sort_by_key(|event| hop(event).to_owned());
    Ok(all.try_into().map_err(|_| "wrong number of events")?)
}

fn hop(event: &Value) -> &str {
    event["request"]["header"]["Nats-Trace-Hop"][0]
        .as_str()
        .unwrap_or_default()
}

/// The types of an event's entries, such as `in si eg`.
fn types(event: &Value) -> String {
    let entries = event["events"].as_array().into_iter().flatten();
    entries
        .filter_map(|entry| entry["type"].as_str())
        .collect::<Vec<_>>()
        .join(" ")
}

/// Sends a dry run and two traced messages from server `from` to the other one.
async fn trace_across(link: Link, servers: &[Server; 2], from: usize) -> Outcome {
    let (near, far) = (
        client(&servers[from], "a").await?,
        client(&servers[1 - from], "a").await?,
    );
    let subject = ["work.0", "work.1"][from];
    let mut traces = subscribe(&near, "events").await?;
    let (mut plain, mut member) = (
        far.subscribe(subject).await?,
        far.queue_subscribe(subject, "q".into()).await?,
    );
    propagated(&near, &far).await?;
    propagated(&far, &near).await?;
    for (fields, payload) in [(&DRY_RUN[..], "dry"), (&TRACED, "real"), (&[SAMPLED], "sampled")] {
        publish(&near, subject, fields, payload).await?;
        let [origin, other] = events(&mut traces).await?;
        let expected = json!([
            {"type": "in", "kind": 0, "name": "a", "acc": "A", "subj": subject},
            {"type": "eg", "kind": link.kind(), "name": format!("s{}", 1 - from), "hop": "1"},
        ]);
        assert_eq!(
            (&origin["events"], &origin["hops"]),
            (&expected, &json!(1)),
            "{link:?} {payload}"
        );
        let expected = json!([
            {"type": "in", "kind": link.kind(), "name": format!("s{from}"), "acc": "A", "subj": subject},
            {"type": "eg", "kind": 0, "name": "a", "sub": subject},
            {"type": "eg", "kind": 0, "name": "a", "sub": subject, "queue": "q"},
        ]);
        assert_eq!(
            (&other["events"], hop(&other)),
            (&expected, "1"),
            "{link:?} {payload}"
        );
    }
    for subscriber in [&mut plain, &mut member] {
        assert_eq!(next(subscriber).await?.payload, "real", "{link:?}");
    }
    traces.unsubscribe().await?;
    propagated(&near, &far).await
}

#[test]
fn both_ends_of_every_link_report_and_deliver_no_dry_run() -> Outcome {
    run_within(Duration::from_secs(120), async {
        for link in [Link::Route, Link::Gateway, Link::Leaf] {
            for pair in pairs() {
                let servers = linked(link, pair).await?;
                trace_across(link, &servers, 0).await?;
                trace_across(link, &servers, 1).await?;
            }
        }
        Ok(())
    })
}

#[test]
fn hops_are_numbered_along_a_chain_of_leaf_nodes() -> Outcome {
    run(async {
        let ports = free_ports(2)?;
        let listen = |n: usize| format!("listen: \"127.0.0.1:{}\"", ports[n]);
        let top = start(None, "top", &format!("leafnodes {{ {} }}", listen(0))).await?;
        let _middle = start(
            None,
            "middle",
            &format!("leafnodes {{ {}, {} }}", listen(1), remote(ports[0])),
        )
        .await?;
        let bottom = start(None, "bottom", &format!("leafnodes {{ {} }}", remote(ports[1]))).await?;
        let (near, far) = (client(&bottom, "a").await?, client(&top, "a").await?);
        let (mut traces, mut work) = (subscribe(&near, "events").await?, subscribe(&far, "work").await?);
        propagated(&near, &far).await?;
        propagated(&far, &near).await?;
        // A client cannot choose the numbers.
        publish(
            &near,
            "work",
            &[DRY_RUN[0], DRY_RUN[1], ("Nats-Trace-Hop", "0")],
            "dry",
        )
        .await?;
        let chain = events::<3>(&mut traces).await?;
        let chain = chain
            .each_ref()
            .map(|event| (event["server"]["name"].as_str(), hop(event)));
        assert_eq!(
            chain,
            [(Some("bottom"), "0"), (Some("middle"), "1"), (Some("top"), "1.1")]
        );
        publish(&near, "work", &[], "real").await?;
        assert_eq!(next(&mut work).await?.payload, "real");
        Ok(())
    })
}

#[test]
fn events_return_through_service_imports_that_allow_it() -> Outcome {
    run_within(Duration::from_secs(60), async {
        for pair in pairs() {
            let [first, second] = linked(Link::Route, pair).await?;
            let (service, neighbour) = (client(&second, "a").await?, client(&first, "a").await?);
            let mut requests = service.subscribe("*.x").await?;
            propagated(&service, &neighbour).await?;
            let chained = client(&first, "c").await?;
            let mut traces = subscribe(&chained, "events").await?;
            publish(&chained, "open.x", &DRY_RUN, "dry").await?;
            let [origin, other] = events(&mut traces).await?;
            assert_eq!(
                (types(&origin), types(&other)),
                ("in si si eg".into(), "in eg".into())
            );
            assert_eq!(other["events"][0]["acc"], "A");

            let direct = client(&first, "b").await?;
            let mut traces = subscribe(&direct, "events").await?;
            for (fields, payload) in [(&DRY_RUN[..], "dry"), (&TRACED, "real")] {
                publish(&direct, "closed.x", fields, payload).await?;
                let [origin] = events(&mut traces).await?;
                assert_eq!(types(&origin), "in si");
            }
            let request = next(&mut requests).await?;
            assert_eq!(
                (&request.payload[..], header(&request, DEST)),
                (&b"real"[..], DISABLED)
            );
        }
        Ok(())
    })
}

#[test]
fn a_traced_response_ends_its_trace_at_the_requesters_account() -> Outcome {
    run(async {
        let server = start(None, "s", "").await?;
        let (service, requester) = (client(&server, "a").await?, client(&server, "b").await?);
        let (mut requests, mut traces) = (
            subscribe(&service, "open.x").await?,
            subscribe(&service, "events").await?,
        );
        let mut responses = subscribe(&requester, "reply").await?;
        requester.publish_with_reply("open.x", "reply", "".into()).await?;
        let reply = next(&mut requests).await?.reply.ok_or("no reply subject")?;
        let mut headers = HeaderMap::new();
        headers.insert(DEST, "events");
        service.publish_with_headers(reply, headers, "".into()).await?;
        assert_eq!(header(&next(&mut responses).await?, DEST), DISABLED);
        assert_eq!(types(&events::<1>(&mut traces).await?[0]), "in si");
        Ok(())
    })
}

async fn stored(client: &Client, stream: &str) -> Outcome<Value> {
    Ok(api(client, &format!("STREAM.INFO.{stream}"), "").await?["state"]["messages"].clone())
}

#[test]
fn streams_behind_imports_store_no_dry_run_and_no_destination() -> Outcome {
    run(async {
        let server = Server::with_config(ACCOUNTS).await?;
        let (a, b) = (client(&server, "a").await?, client(&server, "b").await?);
        let config = r#"{"name":"A","subjects":["open.x","closed.x","feed.x"],"allow_direct":true}"#;
        api(&a, "STREAM.CREATE.A", config).await?;
        api(&b, "STREAM.CREATE.B", r#"{"name":"B","subjects":["feed.x"]}"#).await?;
        let (mut of_a, mut of_b) = (subscribe(&a, "events").await?, subscribe(&b, "events").await?);
        for (fields, counts) in [(&DRY_RUN[..], [0, 0]), (&TRACED, [3, 1])] {
            for (subject, expected) in [("closed.x", "in si"), ("open.x", "in si js")] {
                publish(&b, subject, fields, "").await?;
                assert_eq!(types(&events::<1>(&mut of_b).await?[0]), expected);
            }
            publish(&a, "feed.x", fields, "").await?;
            assert_eq!(types(&events::<1>(&mut of_a).await?[0]), "in js se js");
            assert_eq!([stored(&a, "A").await?, stored(&b, "B").await?], counts);
        }
        for subject in ["open.x", "closed.x"] {
            let message = a
                .request(format!("$JS.API.DIRECT.GET.A.{subject}"), "".into())
                .await?;
            assert_eq!(header(&message, DEST), DISABLED, "{subject}");
        }
        Ok(())
    })
}

#[test]
fn a_replicated_stream_checks_a_dry_run_and_does_not_store_it() -> Outcome {
    run_within(Duration::from_secs(90), async {
        let servers = cluster(3, "").await?;
        let admin = servers[0].client().await?;
        let config = r#"{"name":"S","subjects":["work"],"num_replicas":3,"max_msg_size":200}"#;
        let leader = eventually("the stream", LIMIT, || async {
            let created = api(&admin, "STREAM.CREATE.S", config).await.unwrap_or_default();
            Ok(created["cluster"]["leader"].as_str().map(str::to_owned))
        })
        .await?;
        let number: usize = leader.trim_start_matches('n').parse()?;
        let (far, near) = (
            servers[number - 1].client().await?,
            servers[number % 3].client().await?,
        );
        let mut traces = subscribe(&near, "events").await?;
        propagated(&near, &far).await?;
        propagated(&far, &near).await?;
        let mut headers = HeaderMap::new();
        headers.insert("Nats-Msg-Id", "first");
        near.request_with_headers("work", headers, "".into()).await?;
        let long = "x".repeat(200);
        for (name, value, error) in [
            ("Nats-Msg-Id", "second", None),
            ("Nats-Msg-Id", "second", None),
            ("Nats-Msg-Id", "first", Some("msgid is duplicate")),
            (
                "Nats-Expected-Stream",
                "T",
                Some("expected stream does not match"),
            ),
            (
                "Nats-Expected-Last-Sequence",
                "7",
                Some("last sequence mismatch: 7 vs 1"),
            ),
            (
                "Nats-Expected-Last-Subject-Sequence",
                "7",
                Some("last sequence by subject mismatch: 7 vs 1"),
            ),
            (
                "Nats-Expected-Last-Msg-Id",
                "x",
                Some(r#"last msgid mismatch: "x" vs "first""#),
            ),
            ("Nats-Rollup", "all", Some("rollup not permitted")),
            ("Padding", &long, Some("maximum payload exceeded")),
        ] {
            publish(&near, "work", &[DRY_RUN[0], DRY_RUN[1], (name, value)], "").await?;
            let [_, of_leader] = events(&mut traces).await?;
            let expected = match error {
                None => json!({"type": "js", "stream": "S", "subject": "work"}),
                Some(error) => json!({"type": "js", "stream": "S", "error": error}),
            };
            assert_eq!(of_leader["events"][1], expected);
        }
        let ack: Value = serde_json::from_slice(&near.request("work", "".into()).await?.payload)?;
        assert_eq!(ack["seq"], 2);
        Ok(())
    })
}

#[test]
fn an_mqtt_subscriber_behind_a_leaf_node_gets_no_dry_run() -> Outcome {
    run(async {
        let port = free_ports(1)?[0];
        let listeners =
            format!("mqtt {{ listen: \"127.0.0.1:-1\" }}\nleafnodes {{ listen: \"127.0.0.1:{port}\" }}");
        let hub = Server::with_config(&format!("server_name: hub\n{listeners}")).await?;
        let leaf = start(None, "leaf", &format!("leafnodes {{ {} }}", remote(port))).await?;
        let (mut device, _) = mqtt::Client::join(&mqtt::address(&hub).await?, "device", true).await?;
        device.subscribe("work", QoS::AtMostOnce).await?;
        let near = client(&leaf, "a").await?;
        propagated(&hub.client().await?, &near).await?;
        publish(&near, "work", &DRY_RUN, "dry").await?;
        publish(&near, "work", &[], "real").await?;
        let (_, packet) = device.packet().await?;
        // nats-server delivers it.
        let expected = if is_original().await? { "dry" } else { "real" };
        assert_eq!(packet, [b"\0\x04work", expected.as_bytes()].concat());
        Ok(())
    })
}
