//! Pages of the monitoring port as tools read them: in parts, with details, and over connections that say nothing.
//! Never tests values that other files test through the API.

mod access;
mod connections;
mod findings;
mod metrics;
mod slowz;
mod system;

use std::time::Duration;

use natterjack_tests::{Outcome, RawConnection, Server, eventually, is_original, run};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use serde_json::{Value, json};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;

const SOON: Duration = Duration::from_secs(10);
/// Five accounts with a user of the same name each.
const ACCOUNTS: [&str; 5] = ["A0", "A1", "A2", "A3", "A4"];

async fn server() -> Outcome<Server> {
    let accounts: Vec<String> = ACCOUNTS
        .iter()
        .map(|a| format!("{a} {{ jetstream: enabled, users: [ {{ user: {a}, password: x }} ] }}"))
        .collect();
    Server::with_config(&format!(
        "http: \"127.0.0.1:-1\"\naccounts {{ {} }}\n",
        accounts.join("\n")
    ))
    .await
}

/// Status and body of a page.
async fn page(server: &Server, path: &str) -> Outcome<(u16, String)> {
    let answer = server.page(path).await?;
    let (head, body) = answer.split_once("\r\n\r\n").ok_or("no end of the head")?;
    let status = head.split(' ').nth(1).ok_or("no status")?;
    Ok((status.parse()?, body.to_owned()))
}

async fn read(server: &Server, path: &str) -> Outcome<Value> {
    let (status, body) = page(server, path).await?;
    assert_eq!(status, 200, "{path}: {body}");
    Ok(serde_json::from_str(&body)?)
}

async fn connect(server: &Server, user: &str) -> Outcome<RawConnection> {
    let options = format!(r#"{{"verbose":false,"user":"{user}","pass":"x","name":"of {user}"}}"#);
    RawConnection::connect(server.address(), &options).await
}

/// Sends a request and waits for the line of its answer.
async fn ask(raw: &mut RawConnection, subject: &str, body: &str) -> Outcome<Value> {
    let text = format!("PUB {subject} inbox {}\r\n{body}\r\n", body.len());
    raw.send(text.as_bytes()).await?;
    while !raw.line().await?.starts_with("MSG inbox") {}
    Ok(serde_json::from_str(&raw.line().await?)?)
}

#[test]
fn connections_of_the_global_account_do_not_name_it() -> Outcome {
    run(async {
        let server = Server::with_config("http: \"127.0.0.1:-1\"\n").await?;
        let raw = RawConnection::connect(server.address(), "{}").await?;
        let named = |page: &Value| {
            let conn = &page["connections"][0];
            (conn["account"].clone(), conn["name_tag"].clone())
        };
        let open = read(&server, "/connz?auth=1").await?;
        assert_eq!(named(&open), (Value::Null, "$G".into()), "{open}");
        raw.finish().await?;
        let closed = eventually("the closed connection", SOON, || async {
            let page = read(&server, "/connz?auth=1&state=closed").await?;
            Ok((page["num_connections"] == 1).then_some(page))
        })
        .await?;
        assert_eq!(named(&closed), (Value::Null, Value::Null), "{closed}");
        Ok(())
    })
}

#[test]
fn jsz_has_pages() -> Outcome {
    run(async {
        let server = server().await?;
        for account in ACCOUNTS {
            let mut raw = connect(&server, account).await?;
            raw.send(b"SUB inbox 1\r\n").await?;
            let made = ask(
                &mut raw,
                "$JS.API.STREAM.CREATE.S",
                r#"{"name":"S","subjects":["s"]}"#,
            )
            .await?;
            assert_eq!(made["error"], Value::Null);
        }
        let names = |page: &Value| -> Vec<String> {
            let details = page["account_details"].as_array().into_iter().flatten();
            details
                .filter_map(|d| d["name"].as_str().map(str::to_owned))
                .collect()
        };
        for (query, wanted) in [
            ("accounts=1", &ACCOUNTS[..]),
            ("accounts=1&limit=2&offset=2", &["A2", "A3"]),
            ("accounts=1&limit=2&offset=4", &["A4"]),
            ("accounts=1&offset=5", &[]),
            ("accounts=1&limit=0", &ACCOUNTS),
            ("acc=A1&offset=1", &["A1"]),
            ("acc=none", &[]),
            ("offset=1", &[]),
        ] {
            let page = read(&server, &format!("/jsz?{query}")).await?;
            assert_eq!(names(&page), wanted, "{query}");
            // The totals are those of the server whichever part is asked for.
            assert_eq!(
                (&page["streams"], &page["total"]),
                (&json!(5), &json!(5)),
                "{query}"
            );
            assert_eq!(page["streams_leader"], Value::Null);
        }
        let raft = read(&server, "/jsz?raft=1").await?;
        assert_eq!(
            (&raft["streams_leader"], &raft["consumers_leader"]),
            (&json!(5), &json!(0))
        );
        let refused = (
            400,
            "Error decoding int for 'limit': strconv.Atoi: parsing \"x\": invalid syntax".to_owned(),
        );
        let (status, text) = page(&server, "/jsz?accounts=1&limit=x").await?;
        assert_eq!((status, text.trim_end().to_owned()), refused);

        let queues = read(&server, "/ipqueuesz?all=1").await?;
        for name in ["JetStream API queue", "[ACC:A3] stream 'S' messages"] {
            assert_eq!(queues[name], json!({"pending": 0}), "{name}");
        }
        assert_eq!(read(&server, "/ipqueuesz").await?, json!({}));
        Ok(())
    })
}

#[test]
fn healthz_lists_details() -> Outcome {
    run(async {
        let server = server().await?;
        let error = |entry: Value| json!({"status": "error", "errors": [entry]});
        for (query, status, wanted) in [
            ("details=true", 200, json!({"status": "ok"})),
            (
                "account=A1&stream=NO&consumer=c&details=true",
                404,
                error(json!({"type": "STREAM", "account": "A1", "stream": "NO",
                    "error": "JetStream stream \"NO\" not found on account \"A1\""})),
            ),
            (
                "account=XX&details=1",
                404,
                error(
                    json!({"type": "ACCOUNT", "account": "XX", "error": "JetStream account \"XX\" not found"}),
                ),
            ),
            (
                "stream=NO&details=true",
                400,
                error(json!({"type": "BAD_REQUEST",
                    "error": "\"account\" must not be empty when checking stream health"})),
            ),
            (
                "account=XX",
                404,
                json!({"status": "unavailable", "error": "JetStream account \"XX\" not found"}),
            ),
        ] {
            let (got, body) = page(&server, &format!("/healthz?{query}")).await?;
            assert_eq!(
                (got, serde_json::from_str::<Value>(&body)?),
                (status, wanted),
                "{query}"
            );
        }
        assert_eq!(page(&server, "/healthz?details=x").await?.0, 400);
        Ok(())
    })
}

#[test]
fn closed_connections_keep_their_subscriptions() -> Outcome {
    run(async {
        let server = server().await?;
        let mut raw = connect(&server, "A1").await?;
        raw.send(b"SUB x.y 1\r\nSUB z workers 2\r\nPING\r\n").await?;
        assert_eq!(raw.line().await?, "PONG");
        let open = read(&server, "/connz?subs=detail").await?;
        let detail = &open["connections"][0]["subscriptions_list_detail"][0];
        assert_eq!(
            (&detail["subject"], &detail["account"]),
            (&json!("x.y"), &Value::Null)
        );
        raw.finish().await?;
        let closed = eventually("the closed connection", SOON, || async {
            let page = read(&server, "/connz?state=closed&subs=1").await?;
            Ok((page["num_connections"] == 1).then_some(page))
        })
        .await?;
        let gone = &closed["connections"][0];
        assert_eq!(
            (&gone["subscriptions"], &gone["subscriptions_list"]),
            (&json!(2), &json!(["x.y", "z"]))
        );
        let detailed = read(&server, "/connz?state=closed&subs=detail").await?;
        assert_eq!(
            detailed["connections"][0]["subscriptions_list_detail"][1],
            json!({"account": "A1", "account_tag": "A1", "subject": "z", "qgroup": "workers", "sid": "2",
                "msgs": 0, "cid": gone["cid"]})
        );
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn a_connection_that_asks_for_nothing_is_closed() -> Outcome {
    run(async {
        let server = server().await?;
        let port = read(&server, "/varz").await?["http_port"]
            .as_u64()
            .ok_or("no port")?;
        let mut silent = TcpStream::connect(format!("127.0.0.1:{port}")).await?;
        let mut nothing = Vec::new();
        tokio::time::timeout(SOON, silent.read_to_end(&mut nothing)).await??;
        assert_eq!(nothing, b"");
        Ok(())
    })
}

#[test]
fn pages_are_served_again_after_descriptors_ran_out() -> Outcome {
    run(async {
        let server = server().await?;
        let port = read(&server, "/varz").await?["http_port"]
            .as_u64()
            .ok_or("no port")?;
        // `natterjack-server_<pid>.ports`
        let name = server.ports_file_name()?;
        let pid = name
            .trim_end_matches(".ports")
            .rsplit('_')
            .next()
            .ok_or("no process id")?;
        let open = std::fs::read_dir(format!("/proc/{pid}/fd"))?.count();
        let most = Some(u64::try_from(open)? + 3);
        let limit = Rlimit {
            current: most,
            maximum: most,
        };
        prlimit(Pid::from_raw(pid.parse()?), Resource::Nofile, limit)?;
        let mut many = Vec::new();
        for _ in 0..12 {
            many.push(TcpStream::connect(format!("127.0.0.1:{port}")).await?);
        }
        drop(many);
        eventually("a page", SOON, || async {
            Ok(read(&server, "/healthz").await.ok())
        })
        .await?;
        Ok(())
    })
}

#[test]
fn metrics_have_consumers_and_the_process() -> Outcome {
    run(async {
        if is_original().await? {
            return Ok(());
        }
        let server = server().await?;
        let mut raw = connect(&server, "A1").await?;
        raw.send(b"SUB inbox 1\r\nSUB pulled 2\r\n").await?;
        ask(
            &mut raw,
            "$JS.API.STREAM.CREATE.S",
            r#"{"name":"S","subjects":["s"]}"#,
        )
        .await?;
        let consumer =
            r#"{"stream_name":"S","config":{"name":"C","durable_name":"C","ack_policy":"explicit"}}"#;
        ask(&mut raw, "$JS.API.CONSUMER.CREATE.S.C", consumer).await?;
        for _ in 0..3 {
            ask(&mut raw, "s", "").await?;
        }
        raw.send(b"PUB $JS.API.CONSUMER.MSG.NEXT.S.C pulled 1\r\n1\r\n")
            .await?;
        while !raw.line().await?.starts_with("MSG s 2 ") {}
        let text = server.page("/metrics").await?;
        let labels = r#"{account="A1",stream="S",consumer="C"}"#;
        for (name, value) in [("pending", 2), ("ack_pending", 1), ("redelivered", 0)] {
            let line = format!("natterjack_consumer_{name}_messages{labels} {value}\n");
            assert!(text.contains(&line), "no {line}in {text}");
        }
        for start in [
            "natterjack_build_info{version=\"",
            "natterjack_start_time_seconds ",
            "natterjack_cpu_seconds_total ",
        ] {
            assert!(
                text.lines().any(|line| line.starts_with(start)),
                "no {start}in {text}"
            );
        }
        // A family is the name without `_total`: none may be of two kinds.
        let mut families: Vec<&str> = text
            .lines()
            .filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next())
            .map(|name| name.trim_end_matches("_total"))
            .collect();
        let all = families.len();
        families.sort_unstable();
        families.dedup();
        assert_eq!(families.len(), all);
        Ok(())
    })
}

#[test]
fn console_with_a_trailing_slash_is_redirected() -> Outcome {
    run(async {
        if is_original().await? {
            return Ok(());
        }
        let answer = server().await?.page("/ui/").await?;
        assert_eq!(answer.split(' ').nth(1), Some("302"), "{answer}");
        assert!(answer.contains("location: ../ui\r\n"), "{answer}");
        Ok(())
    })
}

#[test]
fn pages_have_tags_and_take_nats_servers_options() -> Outcome {
    run(async {
        let server =
            Server::with_config("http_port: -1, server_tags: [east], server_metadata { row: \"4\" }").await?;
        let _older = connect(&server, "older").await?;
        let mut younger = connect(&server, "younger").await?;
        younger.send(b"SUB a 1\r\nPING\r\n").await?;
        assert_eq!(younger.line().await?, "PONG");
        let varz = read(&server, "/varz").await?;
        assert_eq!(
            (&varz["tags"], &varz["metadata"]),
            (&json!(["east"]), &json!({"row": "4"}))
        );
        assert_eq!(read(&server, "/subsz?subs=1&limit=0").await?["limit"], 1024);
        let connz = read(&server, "/connz?state=OPEN&sort=uptime").await?;
        assert_eq!(connz["connections"][0]["name"], "of younger");
        Ok(())
    })
}
