//! What the monitoring port shows without a login and with one, and that other web sites cannot read its own pages.

use std::time::Duration;

use natterjack_tests::{
    Options, Outcome, RawConnection, Server, cluster, eventually, free_ports, is_original, joined, patient,
    run_within,
};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::{page, read};

const LIMIT: Duration = Duration::from_secs(60);
const NAMES: [&str; 4] = ["n1", "n2", "w1", "edge"];
const ACCOUNTS: &str = r#"system_account: SYS, no_auth_user: a
    accounts {
        SYS { users: [{user: sys, password: x}, {user: kicker, password: x, permissions: {publish: "$SYS.REQ.SERVER.*.KICK"}}] }
        B { users: [{user: b, password: x}] }
        A { jetstream: enabled, users: [
            {user: a, password: x}
            {user: sensor, password: x, permissions: {publish: "readings"}}
            {user: deaf, password: x, permissions: {subscribe: {deny: ">"}}}
            {user: granted, password: x, permissions: {streams: {marker-n2-stream: {read: ">"}}}}
        ] }
    }
"#;
const LISTS: [&str; 8] = [
    "servers",
    "streams",
    "consumers",
    "clients",
    "closed",
    "links",
    "mqtt",
    "capacity",
];
/// Without the subscriptions of links, which nats-server lists too.
const PAGES: &str = "/ /varz /connz?auth=1&state=any /subsz /accountz?acc=A /accstatz /routez /gatewayz /leafz \
    /jsz?consumers=1&config=1&raft=1 /raftz?acc=A /healthz?details=1 /ipqueuesz?all=1 /debug/vars /slowz /findingz \
    /metrics?consumers=all&connz_detailed=1 /ui/messages /ui/api/overview";

fn run(test: impl Future<Output = Outcome>) -> Outcome {
    run_within(LIMIT * 3, async {
        if is_original().await? { Ok(()) } else { test.await }
    })
}

/// Sends a request with `headers`, as a POST if it has a body. Returns the status and the whole response.
pub(super) async fn send(server: &Server, path: &str, headers: &str, body: &str) -> Outcome<(u16, String)> {
    let port = read(server, "/varz").await?["http_port"].take();
    let method = if body.is_empty() { "GET" } else { "POST" };
    let request = format!(
        "{method} {path} HTTP/1.0\r\n{headers}Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let (mut stream, mut answer) = (
        TcpStream::connect(format!("127.0.0.1:{port}")).await?,
        String::new(),
    );
    stream.write_all(request.as_bytes()).await?;
    stream.read_to_string(&mut answer).await?;
    Ok((answer.split(' ').nth(1).ok_or("no status")?.parse()?, answer))
}

/// Logs in, and returns the header with the ticket.
pub(super) async fn ticket(server: &Server, user: &str) -> Outcome<String> {
    let login = json!({"op": "login", "user": user, "password": "x"}).to_string();
    let (_, answer) = send(server, "/ui/view", "", &login).await?;
    let body: Value = serde_json::from_str(answer.split_once("\r\n\r\n").ok_or("no body")?.1)?;
    let ticket = body["ticket"]
        .as_str()
        .ok_or_else(|| format!("no ticket: {body}"))?;
    Ok(format!("Natterjack-Ticket: {ticket}\r\n"))
}

/// The console's lists, and the details of each server with its first clients and its stream.
async fn console_pages(server: &Server, headers: &str) -> Outcome<String> {
    let mut paths = vec!["overview".to_owned()];
    paths.extend(
        LISTS
            .iter()
            .flat_map(|list| [format!("{list}?limit=1000"), format!("{list}?format=csv")]),
    );
    for name in NAMES {
        paths.extend([
            format!("server?name={name}"),
            format!("stream?account=A&name=marker-{name}-stream"),
        ]);
    }
    let mut text = String::new();
    for path in paths {
        let (status, answer) = send(server, &format!("/ui/api/{path}"), headers, "").await?;
        // A refusal repeats the name that was asked for.
        text.extend((status == 200).then_some(answer));
    }
    Ok(text)
}

/// The servers whose markers occur in `text`.
fn marked(text: &str) -> Vec<&'static str> {
    let names = NAMES.into_iter();
    names
        .filter(|name| text.contains(&format!("marker-{name}")))
        .collect()
}

async fn public_pages(server: &Server) -> Outcome<String> {
    let mut text = console_pages(server, "").await?;
    for path in PAGES.split(' ') {
        text += &page(server, path).await?.1;
    }
    Ok(text)
}

async fn wait_until_seen(server: &Server, user: &str, expected: &[&str]) -> Outcome<String> {
    eventually(&format!("{expected:?} as {user}"), LIMIT, || async {
        let text = console_pages(server, &ticket(server, user).await?).await?;
        Ok((marked(&text) == expected).then_some(text))
    })
    .await
}

/// Starts the servers of [`NAMES`], which form one meta group: a cluster of two, another cluster, and a leaf node of `n1`.
async fn deployment() -> Outcome<(Vec<Server>, Vec<String>)> {
    let [r1, r2, r3, east, west, leaves] = free_ports(6)?[..] else {
        return Err("no ports".into());
    };
    let url = |port| format!("\"nats://127.0.0.1:{port}\"");
    let gateways = format!(
        "gateways: [{{name: east, url: {}}}, {{name: west, url: {}}}]",
        url(east),
        url(west)
    );
    let member = |cluster, port, other, gateway: &str| {
        format!(
            "cluster {{ name: {cluster}, listen: \"127.0.0.1:{port}\", routes: [{}] }}\n\
             gateway {{ name: {cluster}, listen: \"127.0.0.1:{gateway}\", {gateways} }}\n",
            url(other)
        )
    };
    let remote =
        |user, account| format!("{{url: \"nats://{user}:x@127.0.0.1:{leaves}\", account: {account}}}");
    let links = [
        member("east", r1, r2, &east.to_string())
            + &format!("leafnodes {{ listen: \"127.0.0.1:{leaves}\" }}"),
        member("east", r2, r1, "-1"),
        member("west", r3, r3, &west.to_string()),
        format!(
            "jetstream {{ extension_hint: will_extend }}\nleafnodes {{ remotes: [{}, {}] }}",
            remote("sys", "SYS"),
            remote("a", "A")
        ),
    ];
    let (mut servers, mut configs) = (Vec::new(), Vec::new());
    for (name, links) in NAMES.iter().zip(links) {
        let config = format!(
            "server_name: {name}, server_tags: [{name}], http: \"127.0.0.1:-1\"\n{ACCOUNTS}{links}\n"
        );
        servers.push(Server::with_config(&config).await?);
        configs.push(config);
    }
    joined(&servers).await?;
    Ok((servers, configs))
}

/// Gives `server` a client and a stream with a consumer, all named after it.
async fn plant(server: &Server, name: &str) -> Outcome<RawConnection> {
    let (client, stream) = (server.client().await?, format!("marker-{name}-stream"));
    let config =
        json!({"name": stream, "subjects": [format!("marker-{name}.>")], "placement": {"tags": [name]}});
    let consumer =
        json!({"stream_name": stream, "config": {"durable_name": format!("marker-{name}-consumer")}});
    for (call, body) in [
        (format!("STREAM.CREATE.{stream}"), config),
        (
            format!("CONSUMER.CREATE.{stream}.marker-{name}-consumer"),
            consumer,
        ),
    ] {
        let response = patient::api(&client, &call, &body.to_string()).await?;
        assert!(response["error"].is_null(), "{call}: {response}");
    }
    let options = json!({"verbose": false, "name": format!("marker-{name}-client")});
    RawConnection::connect(server.address(), &options.to_string()).await
}

/// The path of the details of the client that [`plant`] has connected to `server`.
async fn client_path(server: &Server, name: &str) -> Outcome<String> {
    let page = read(server, "/connz").await?;
    let mut clients = page["connections"].as_array().into_iter().flatten();
    let client = clients.find(|client| client["name"] == format!("marker-{name}-client"));
    Ok(format!(
        "/ui/api/client?server={name}&cid={}",
        client.ok_or("no client")?["cid"]
    ))
}

async fn check_logins(servers: &[Server]) -> Outcome {
    let (hub, edge) = (&servers[0], &servers[3]);
    for server in [hub, edge] {
        wait_until_seen(server, "sys", &NAMES).await?;
        wait_until_seen(server, "a", &NAMES).await?;
    }
    for user in ["b", "sensor"] {
        assert_eq!(
            marked(&console_pages(hub, &ticket(hub, user).await?).await?),
            ["n1"],
            "{user}"
        );
    }
    let granted = wait_until_seen(hub, "granted", &["n1", "n2"]).await?;
    assert!(!granted.contains("marker-n2-consumer"));
    for user in ["deaf", "kicker", "nobody"] {
        assert!(ticket(hub, user).await.is_err(), "{user}");
    }
    let path = client_path(&servers[1], "n2").await?;
    for (user, status) in [("sys", 200), ("a", 200), ("b", 404), ("sensor", 404)] {
        assert_eq!(
            send(hub, &path, &ticket(hub, user).await?, "").await?.0,
            status,
            "{user}"
        );
    }
    assert_eq!(send(hub, &path, "Natterjack-Ticket: 1\r\n", "").await?.0, 401);
    Ok(())
}

#[test]
#[ignore = "slow"]
fn names_from_other_servers_need_a_login() -> Outcome {
    run(async {
        let (mut servers, configs) = deployment().await?;
        let mut clients = Vec::new();
        for (server, name) in servers.iter().zip(NAMES) {
            clients.push(plant(server, name).await?);
        }
        check_logins(&servers).await?;
        for (server, name) in servers.iter().zip(NAMES) {
            assert_eq!(marked(&public_pages(server).await?), [name]);
            for (other, other_name) in servers.iter().zip(NAMES) {
                let (status, _) = page(server, &client_path(other, other_name).await?).await?;
                assert_eq!(status, if other_name == name { 200 } else { 404 });
            }
        }
        let listed = read(&servers[0], "/ui/api/servers").await?;
        let peer = &listed["rows"][1];
        assert_eq!(
            json!([listed["total"], peer["state"], peer["replicas"]]),
            json!([2, "ok", 1])
        );

        let path = client_path(&servers[1], "n2").await?;
        servers[1]
            .reload(&format!("{}http_console: false", configs[1]))
            .await?;
        eventually("no client of n2", LIMIT, || async {
            let text = console_pages(&servers[0], &ticket(&servers[0], "sys").await?).await?;
            Ok((text.contains("marker-w1-client") && !text.contains("marker-n2-client")).then_some(()))
        })
        .await?;
        assert_eq!(
            send(&servers[0], &path, &ticket(&servers[0], "sys").await?, "")
                .await?
                .0,
            404
        );

        // The meta leader now reports a stream that it knows only from the meta state.
        servers[2].kill().await?;
        eventually("the unavailable stream", LIMIT, || async {
            let mut is_reported = false;
            for at in [0, 1, 3] {
                let text = public_pages(&servers[at]).await?;
                assert_eq!(marked(&text), [NAMES[at]]);
                is_reported |= text
                    .contains(r#"natterjack_stream_has_quorum{account="(hidden)",stream="(hidden 1)"} 0"#)
                    && text.contains(
                        r#"{finding="stream_unavailable",account="(hidden)",stream="(hidden 1)"} 1"#,
                    );
            }
            Ok(is_reported.then_some(()))
        })
        .await
    })
}

#[test]
#[ignore = "slow"]
fn a_hub_sends_no_report_to_a_leaf_node_without_a_login() -> Outcome {
    run(async {
        let port = free_ports(1)?[0];
        let _hub =
            Server::with_config(&format!("{ACCOUNTS}leafnodes {{ listen: \"127.0.0.1:{port}\" }}")).await?;
        let remote = format!("{{url: \"nats://sys:x@127.0.0.1:{port}\", account: SYS}}");
        let leaf = Server::with_config(&format!(
            "{ACCOUNTS}http_port: -1, leafnodes {{ remotes: [{remote}] }}"
        ))
        .await?;
        eventually("both servers", LIMIT, || async {
            let (_, text) = send(&leaf, "/ui/api/servers", &ticket(&leaf, "sys").await?, "").await?;
            Ok(text.contains(r#""total":2"#).then_some(()))
        })
        .await?;
        // Requests as the leaf node's console sends them, the first as that of an earlier version.
        let id = read(&leaf, "/varz").await?["server_id"].take();
        let mut raw =
            RawConnection::connect(leaf.address(), r#"{"verbose":false,"user":"sys","pass":"x"}"#).await?;
        raw.send(b"SUB report.* 1\r\n").await?;
        for audience in ["unstated", "anybody", "guest", "system"] {
            let body = json!({"collector": id, "audience": audience}).to_string();
            let request = format!(
                "PUB $SYS.REQ.SERVER.PING.CONSOLE report.{audience} {}\r\n{body}\r\n",
                body.len()
            );
            raw.send(request.as_bytes()).await?;
        }
        let line = raw.line().await?;
        assert!(line.starts_with("MSG report.system "), "{line}");
        Ok(())
    })
}

#[test]
fn a_cluster_without_users_shows_its_streams_to_a_guest() -> Outcome {
    run(async {
        let servers = cluster(2, "").await?;
        let options = r#"{"verbose":false,"name":"marker-n2-client"}"#;
        let _client = RawConnection::connect(servers[1].address(), options).await?;
        let client = servers[0].client().await?;
        for number in 0..4 {
            let config = json!({"name": format!("S{number}")}).to_string();
            patient::api(&client, &format!("STREAM.CREATE.S{number}"), &config).await?;
        }
        let text = wait_until_seen(&servers[0], "guest", &["n2"]).await?;
        assert!(
            text.contains(r#""streams":4"#) && text.contains(r#""is_restricted":false"#),
            "{text}"
        );
        assert_eq!(marked(&public_pages(&servers[0]).await?), [""; 0]);
        assert_eq!(
            send(&servers[0], "/ui/view", "Host: site.example\r\n", "{}")
                .await?
                .0,
            403
        );
        Ok(())
    })
}

#[test]
fn other_web_sites_cannot_read_the_own_pages() -> Outcome {
    run(async {
        let local = include_str!("../../../../crates/server/local.conf");
        let mut server = Server::with_config(&format!("{local}http_port: -1")).await?;
        let is_shared = |answer: &str| answer.contains("access-control-allow-origin");
        for path in [
            "/slowz",
            "/findingz",
            "/metrics",
            "/ui",
            "/ui/",
            "/ui/messages",
            "/ui/api/clients",
        ] {
            let (status, answer) = send(
                &server,
                &format!("{path}?callback=steal"),
                "Host: localhost:1\r\n",
                "",
            )
            .await?;
            assert!(
                status < 400 && !is_shared(&answer) && !answer.contains("steal("),
                "{path}: {answer}"
            );
            let (status, answer) = send(&server, path, "Host: site.example:8222\r\n", "").await?;
            assert!(status == 403 && answer.contains("http_hosts"), "{path}: {answer}");
        }
        for (path, expected) in [
            ("/varz", true),
            ("/connz", true),
            ("/healthz", true),
            ("/debug/vars", false),
        ] {
            let (status, answer) = send(&server, path, "Host: site.example\r\n", "").await?;
            assert_eq!((status, is_shared(&answer)), (200, expected), "{path}");
        }
        let scrape = "Host: n1.example.com\r\nUser-Agent: Prometheus/3.0\r\n";
        assert_eq!(send(&server, "/metrics", scrape, "").await?.0, 200);
        assert_eq!(
            send(
                &server,
                "/metrics",
                &format!("{scrape}Accept-Language: en\r\n"),
                ""
            )
            .await?
            .0,
            403
        );
        let login = r#"{"op":"login","user":"demo","password":"demo"}"#;
        assert_eq!(
            send(&server, "/ui/messages", "Host: nats.example.com\r\n", login)
                .await?
                .0,
            403
        );
        server
            .reload(&format!("{local}http_port: -1, http_hosts: [nats.example.com]"))
            .await?;
        assert_eq!(
            send(&server, "/ui/messages", "Host: nats.example.com\r\n", login)
                .await?
                .0,
            200
        );
        Ok(())
    })
}

#[test]
fn no_page_has_the_location_of_a_tier() -> Outcome {
    run(async {
        let dir = tempfile::tempdir()?;
        let bucket = dir.path().join("secret-bucket");
        let tier = format!(r#"url: "file://{}", upload_interval: "100ms""#, bucket.display());
        let tiered = Server::with_config(&format!(
            "http_port: -1, jetstream {{ tiers {{ cold {{ {tier} }} }} }}"
        ))
        .await?;
        let client = tiered.client().await?;
        patient::api(
            &client,
            "STREAM.CREATE.S",
            r#"{"name":"S","metadata":{"natterjack.tier":"cold"}}"#,
        )
        .await?;
        std::fs::rename(&bucket, dir.path().join("away"))?;
        patient::store(&tiered.jetstream().await?, "S", vec!["x".into()]).await?;
        let text = eventually("the failing tier", LIMIT, || async {
            let text = public_pages(&tiered).await?;
            Ok(text.contains(r#""id":"tier_failing""#).then_some(text))
        })
        .await?;
        assert!(!text.contains("secret"), "{text}");
        Ok(())
    })
}

#[test]
fn no_page_has_a_secret_of_the_command_line() -> Outcome {
    run(async {
        let port = free_ports(1)?[0];
        let args = format!(
            "-m -1 --auth=secret --cluster_name c --cluster nats://u:a,secret@127.0.0.1:-1 --routes=u:secret@127.0.0.1:{port}?secret"
        );
        let options = Options {
            args: args.split(' ').map(str::to_owned).collect(),
            bare: true,
            ..Options::default()
        };
        let text = public_pages(&Server::launch(options).await?).await?;
        assert!(
            text.contains("[REDACTED]@127.0.0.1") && !text.contains("secret"),
            "{text}"
        );
        Ok(())
    })
}
