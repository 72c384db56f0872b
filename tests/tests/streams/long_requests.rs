//! A costly request does not keep the server's only worker from other clients, and a transform's result is bounded.

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use natterjack_tests::{Options, Outcome, RawConnection, Server, api, run};
use serde_json::json;

const CONNECT: &str = r#"{"verbose":false,"headers":true}"#;
/// More round trips than fit in before the server has begun with a request that it has read.
const PINGS: usize = 20;

/// The next line but for the server's own `PING`, which comes two seconds after the login.
async fn answer(connection: &mut RawConnection) -> Outcome<String> {
    loop {
        let line = connection.line().await?;
        if line != "PING" {
            return Ok(line);
        }
    }
}

/// Repeats a request until `other` gets [`PINGS`] answers while the server works on it.
async fn is_served_during(server: &Server, subject: &str, body: &str) -> Outcome<bool> {
    let mut other = RawConnection::connect(server.address(), CONNECT).await?;
    let deadline = Instant::now() + Duration::from_secs(20);
    while Instant::now() < deadline {
        let mut asker = RawConnection::connect(server.address(), CONNECT).await?;
        let request = format!(
            "SUB reply 1\r\nPUB {subject} reply {}\r\n{body}\r\nPING\r\n",
            body.len()
        );
        asker.send(request.as_bytes()).await?;
        let first = answer(&mut asker).await?;
        if first != "PONG" {
            continue;
        }
        let pings = async {
            for _ in 0..PINGS {
                other.send(b"PING\r\n").await?;
                assert_eq!(answer(&mut other).await?, "PONG");
            }
            Outcome::Ok(())
        };
        tokio::select! {
            biased;
            reply = answer(&mut asker) => drop(reply?),
            done = pings => return done.map(|()| true),
        }
        other = RawConnection::connect(server.address(), CONNECT).await?;
    }
    Ok(false)
}

#[test]
fn clients_are_served_during_a_costly_direct_get() -> Outcome {
    run(async {
        let options = Options {
            one_thread: true,
            ..Options::default()
        };
        let server = Server::launch(options).await?;
        let client = server.client().await?;
        let config = r#"{"name":"S","subjects":["s.>"],"storage":"memory","allow_direct":true}"#;
        api(&client, "STREAM.CREATE.S", config).await?;
        let (mut publisher, mut lines) = (
            RawConnection::connect(server.address(), CONNECT).await?,
            String::new(),
        );
        (0..50_000).try_for_each(|n| write!(lines, "PUB s.{n}.x 0\r\n\r\n"))?;
        lines.push_str("SUB ack 1\r\nPUB s.last ack 0\r\n\r\n");
        publisher.send(lines.as_bytes()).await?;
        assert!(answer(&mut publisher).await?.starts_with("MSG ack"));
        let filters: Vec<_> = (0..60).map(|n| format!("s.*.{n}")).collect();
        let body = json!({"multi_last": filters}).to_string();
        assert!(is_served_during(&server, "$JS.API.DIRECT.GET.S", &body).await?);
        Ok(())
    })
}

#[test]
fn a_transform_whose_result_is_too_long_yields_no_subject() -> Outcome {
    run(async {
        let repeated = ".$1".repeat(100);
        let server = Server::with_config(&format!("mappings {{ \"m.*\": \"out{repeated}\" }}")).await?;
        let client = server.client().await?;
        let transform = json!({"src": "s.*", "dest": format!("out{repeated}")});
        let configs = [
            json!({"name": "S", "subjects": ["s.*"], "republish": transform}),
            json!({"name": "T", "subjects": ["t.*"], "subject_transform": {"src": "t.*", "dest": transform["dest"]}}),
        ];
        for (name, config) in ["S", "T"].into_iter().zip(configs) {
            api(&client, &format!("STREAM.CREATE.{name}"), &config.to_string()).await?;
        }
        let (long, mut out) = ("x".repeat(3_000), client.subscribe("out.>").await?);
        client.publish(format!("m.{long}"), "dropped".into()).await?;
        client
            .request(format!("s.{long}"), "not republished".into())
            .await?;
        client.publish("m.short", "mapped".into()).await?;
        assert_eq!(
            out.next().await.map(|message| message.payload),
            Some("mapped".into())
        );
        client.request(format!("t.{long}"), "kept".into()).await?;
        let stored = api(&client, "STREAM.MSG.GET.T", r#"{"seq":1}"#).await?;
        assert_eq!(stored["message"]["subject"], format!("t.{long}"));
        Ok(())
    })
}
