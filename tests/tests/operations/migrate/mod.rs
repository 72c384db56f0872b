//! `natterjack migrate` between running servers.

mod back;
mod bad_days;
mod consumers;
mod content;
mod cutover;
mod live;
mod restless;
mod unreadable;

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use async_nats::Client;
use natterjack_tests::{Finished, Options, Outcome, Server, cli_binary, patient};
use serde_json::{Value, json};
use tokio::process::{Child, Command};

/// Longest time of a test on a busy machine.
const LIMIT: Duration = Duration::from_secs(300);

/// An old server that `program` runs, and a new one.
async fn sides(program: Option<PathBuf>, config: &str) -> Outcome<(Server, Server)> {
    let options = Options {
        executable: program,
        config: Some(config.to_owned()),
        ..Options::default()
    };
    Ok((Server::launch(options).await?, Server::with_config(config).await?))
}

/// Starts the command, which is killed when the result is dropped.
fn start(from: &str, to: &str, flags: &[&str]) -> Outcome<Child> {
    let mut command = Command::new(cli_binary()?);
    command
        .args(["--no-context", "migrate", "--from", from, "--to", to])
        .args(flags);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    Ok(command.kill_on_drop(true).spawn()?)
}

async fn end(child: Child) -> Outcome<Finished> {
    let output = child.wait_with_output().await?;
    let [stdout, stderr] =
        [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).into_owned());
    Ok(Finished {
        status: output.status,
        stdout,
        stderr,
    })
}

/// Runs the command, which must succeed, and returns all that it has printed.
async fn migrate(from: &str, to: &str, flags: &[&str]) -> Outcome<String> {
    let done = end(start(from, to, flags)?).await?;
    let said = done.stderr + &done.stdout;
    if done.status.success() {
        Ok(said)
    } else {
        Err(format!("migrate {flags:?}: {said}").into())
    }
}

/// Calls the API, which must not refuse.
async fn ask(client: &Client, call: &str, request: &Value) -> Outcome<Value> {
    let body = if request.is_null() {
        String::new()
    } else {
        request.to_string()
    };
    let answer = patient::api(client, call, &body).await?;
    if answer["error"].is_null() {
        Ok(answer)
    } else {
        Err(format!("{call}: {answer}").into())
    }
}

async fn create(client: &Client, config: Value) -> Outcome {
    let name = config["name"].as_str().ok_or("no name")?;
    let call = format!("STREAM.CREATE.{name}");
    patient::until_accepted(&call, || ask(client, &call, &config))
        .await
        .map(drop)
}

async fn create_consumer(client: &Client, stream: &str, name: &str, mut config: Value) -> Outcome {
    (config["durable_name"], config["ack_policy"]) = (name.into(), "explicit".into());
    let request = json!({"stream_name": stream, "config": config});
    ask(client, &format!("CONSUMER.CREATE.{stream}.{name}"), &request)
        .await
        .map(drop)
}

async fn info(client: &Client, stream: &str) -> Outcome<Value> {
    ask(client, &format!("STREAM.INFO.{stream}"), &Value::Null).await
}

/// All messages of a stream, as STREAM.MSG.GET returns them.
async fn messages(client: &Client, stream: &str) -> Outcome<Vec<Value>> {
    let (mut all, mut seq) = (Vec::new(), 1);
    loop {
        let request = json!({"seq": seq, "next_by_subj": ">"}).to_string();
        let mut answer = patient::api(client, &format!("STREAM.MSG.GET.{stream}"), &request).await?;
        if answer["error"]["err_code"] == 10037 {
            return Ok(all);
        }
        seq = answer["message"]["seq"]
            .as_u64()
            .ok_or_else(|| answer.to_string())?
            + 1;
        all.push(answer["message"].take());
    }
}

/// Checks that both sides have the same streams with the same messages.
async fn assert_same(old: &Client, new: &Client) -> Outcome {
    let names = ask(old, "STREAM.NAMES", &Value::Null).await?["streams"].take();
    assert_eq!(ask(new, "STREAM.NAMES", &Value::Null).await?["streams"], names);
    for name in names.as_array().into_iter().flatten().filter_map(Value::as_str) {
        let (before, after) = (info(old, name).await?, info(new, name).await?);
        for field in ["messages", "last_seq"] {
            assert_eq!(before["state"][field], after["state"][field], "{field} of {name}");
        }
        assert!(
            messages(old, name).await? == messages(new, name).await?,
            "the messages of {name} differ"
        );
    }
    Ok(())
}

/// Publishes to each of `subjects` at once, and waits for all acks.
async fn publish_all(client: &Client, subjects: impl IntoIterator<Item = String>) -> Outcome {
    let subjects: Vec<String> = subjects.into_iter().collect();
    for chunk in subjects.chunks(1000) {
        let acks = chunk
            .iter()
            .map(|subject| patient::publish(client, subject, &[], subject.clone().into()));
        for ack in futures_util::future::try_join_all(acks).await? {
            assert!(!ack.starts_with(b"{\"error"), "{ack:?}");
        }
    }
    Ok(())
}

/// Takes `count` messages of a consumer, acknowledges those that `acks` chooses, and returns the sequences.
async fn work(
    server: &Server,
    (stream, name): (&str, &str),
    count: usize,
    acks: fn(u64) -> bool,
) -> Outcome<Vec<u64>> {
    let (client, jetstream) = (server.client().await?, server.jetstream().await?);
    let mut seqs = Vec::new();
    for message in patient::take(&jetstream.get_consumer_from_stream(name, stream).await?, count).await? {
        seqs.push(message.info()?.stream_sequence);
        if acks(message.info()?.stream_sequence) {
            patient::acknowledge(&client, &message, "+ACK").await?;
        }
    }
    Ok(seqs)
}
