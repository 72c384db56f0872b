//! The API of tiered storage, with a folder as the bucket: refused settings, listing, restoring and deleting.

mod conflicts;
mod deletion;
mod restore;
mod settings;
mod sites;
mod state;

use std::path::{Path, PathBuf};
use std::time::Duration;

use async_nats::{Client, ConnectOptions};
use natterjack_tests::{Outcome, Server, api, eventually, fill};
use serde_json::{Value, json};
use tempfile::TempDir;

const LIMIT: Duration = Duration::from_secs(20);
/// For a test that starts two clusters, one after the other.
const TEST_LIMIT: Duration = Duration::from_secs(120);

/// The folder of the tier `cold`.
struct Bucket(TempDir);

impl Bucket {
    fn new() -> Outcome<Self> {
        Ok(Self(TempDir::new()?))
    }

    fn path(&self) -> PathBuf {
        self.0.path().join("cold")
    }

    /// A configuration with the accounts `A`, `B` and `SYS`. `of_tier` is added to the tier.
    fn config(&self, of_tier: &str) -> String {
        let account =
            |name: &str, more: &str| format!("{name} {{ users: [{{user: {name}, password: p}}]{more} }}");
        let accounts = [
            account("A", ", jetstream: enabled"),
            account("B", ", jetstream: enabled"),
            account("SYS", ""),
        ];
        format!(
            "accounts {{\n{}\n}}\nsystem_account: SYS, no_auth_user: A\n\
             jetstream {{ domain: D, max_file_store: 100MB, tiers {{\n\
             cold {{ url: \"file://{}\", upload_interval: \"100ms\", delete_delay: \"100ms\"\n{of_tier} }}\n}} }}",
            accounts.join("\n"),
            self.path().display()
        )
    }

    /// The folders of the streams called `name` in the account `A`.
    fn folders(&self, name: &str) -> Outcome<Vec<PathBuf>> {
        entries(&self.path().join("A").join(name))
    }

    fn pieces(&self, name: &str) -> Outcome<usize> {
        let mut all = Vec::new();
        for folder in self.folders(name)? {
            all.extend(entries(&folder)?);
        }
        all.retain(|path| path.extension().is_some_and(|extension| extension == "piece"));
        Ok(all.len())
    }
}

fn entries(folder: &Path) -> Outcome<Vec<PathBuf>> {
    std::fs::read_dir(folder)?
        .map(|entry| Ok(entry?.path()))
        .collect()
}

/// A standalone server, or a cluster.
async fn start(servers: u64, config: &str) -> Outcome<Vec<Server>> {
    match servers {
        1 => Ok(vec![Server::with_config(config).await?]),
        _ => natterjack_tests::cluster(3, config).await,
    }
}

async fn login(server: &Server, account: &str) -> Outcome<Client> {
    let options = ConnectOptions::with_user_and_password(account.into(), "p".into());
    Ok(options.request_timeout(Some(LIMIT)).connect(server.url()).await?)
}

/// Sends a request that must succeed.
async fn call(client: &Client, subject: &str, body: &Value) -> Outcome<Value> {
    let response = api(client, subject, &body.to_string()).await?;
    match response.get("error") {
        Some(error) => Err(format!("{subject}: {error}").into()),
        None => Ok(response),
    }
}

/// Sends a request that must fail with `code` and a description that has `text`.
async fn refused(client: &Client, subject: &str, body: &Value, code: u64, text: &str) -> Outcome {
    let response = api(client, subject, &body.to_string()).await?;
    let description = response["error"]["description"].as_str().unwrap_or_default();
    if response["error"]["err_code"] != code || !description.contains(text) {
        return Err(format!("{subject} {body}: expected {code} with {text:?}, got {response}").into());
    }
    Ok(())
}

/// The configuration of a stream in the tier `cold`, with `fields`.
fn tiered(name: &str, fields: &Value) -> Value {
    let mut config = json!({"name": name, "metadata": {"natterjack.tier": "cold"}});
    for (key, value) in fields.as_object().into_iter().flatten() {
        config[key] = value.clone();
    }
    config
}

async fn create(client: &Client, name: &str, fields: &Value) -> Outcome<Value> {
    call(client, &format!("STREAM.CREATE.{name}"), &tiered(name, fields)).await
}

/// Waits until the stream's current state is saved, with `last_seq`. Returns the status.
async fn saved(client: &Client, name: &str, last_seq: u64) -> Outcome<Value> {
    eventually("the stream's save", LIMIT, || async {
        let status = call(client, &format!("STREAM.TIER.{name}"), &json!({})).await?;
        Ok((status["saved_seq"] == last_seq && status["unsaved_age"] == 0).then_some(status))
    })
    .await
}

/// Waits until the stream has this many `messages`, and they are saved. Returns its last sequence.
async fn saved_count(client: &Client, name: &str, messages: u64) -> Outcome<u64> {
    let last_seq = eventually("the stream's messages", LIMIT, || async {
        let state = call(client, &format!("STREAM.INFO.{name}"), &json!({})).await?["state"].take();
        Ok(state["last_seq"]
            .as_u64()
            .filter(|_| state["messages"] == messages))
    });
    let last_seq = last_seq.await?;
    saved(client, name, last_seq).await.map(|_| last_seq)
}

/// Publishes a message with `headers`, and returns its ack.
async fn publish(client: &Client, subject: &str, headers: &[(&str, &str)]) -> Outcome<Value> {
    let ack = natterjack_tests::patient::publish(client, subject, headers, "x".into()).await?;
    Ok(serde_json::from_slice(&ack)?)
}

/// Creates a stream, and waits until its five messages are saved.
async fn create_saved(client: &Client, name: &str, fields: &Value) -> Outcome<Value> {
    create(client, name, fields).await?;
    fill(&async_nats::jetstream::new(client.clone()), name, 1..=5).await?;
    saved(client, name, 5).await
}

/// The streams in the response to `TIER.LIST` or `TIER.RESTORE`, like `A/S B/S`.
async fn streams(client: &Client, subject: &str, body: &Value) -> Outcome<String> {
    let response = call(client, subject, body).await?;
    let all = response["streams"].as_array().ok_or("no streams")?.iter();
    let names: Vec<String> = all
        .map(|one| format!("{}/{}", one["account"], one["stream"]))
        .collect();
    Ok(names.join(" ").replace('"', ""))
}

fn cold() -> Value {
    json!({"tier": "cold"})
}
