//! A key-value bucket: settings that several programs share and watch, with history and without lost updates.
//!
//! `cargo run --example kv -- nats://127.0.0.1:4222`

use std::io::Write;

use natterjack_client::JetStream;
use natterjack_client::jetstream::kv::{Config, Operation, UpdateError};

/// Why it stopped.
pub(crate) type Stop = Box<dyn std::error::Error + Send + Sync>;

#[tokio::main]
async fn main() -> Result<(), Stop> {
    let server = std::env::args()
        .nth(1)
        .unwrap_or_else(|| "nats://127.0.0.1:4222".into());
    walk(&server, &mut std::io::stdout()).await
}

/// Changes and watches settings, and removes the bucket.
pub(crate) async fn walk(server: &str, out: &mut (dyn Write + Send)) -> Result<(), Stop> {
    let js = JetStream::new(natterjack_client::connect(server).await?);
    let config = Config {
        bucket: "walk_settings".into(),
        history: 3,
        ..Config::default()
    };
    let settings = js.create_key_value(&config).await?;
    let mut changes = settings.watch("pond.*").await?;

    let revision = settings.create("pond.depth", "1 m").await?;
    settings.update("pond.depth", "2 m", revision).await?;
    // An update based on the first revision cannot overwrite the second.
    match settings.update("pond.depth", "3 m", revision).await {
        Err(UpdateError::WrongRevision) => writeln!(out, "changed meanwhile")?,
        other => return Err(format!("an update was lost: {other:?}").into()),
    }
    settings.put("pond.name", "Green").await?;
    settings.delete("pond.name").await?;

    for _ in 0..4 {
        let change = changes.next().await.ok_or("closed")??;
        let value = String::from_utf8_lossy(&change.value);
        match change.operation {
            Operation::Put => writeln!(out, "{} = {value}", change.key)?,
            Operation::Delete | Operation::Purge => writeln!(out, "{} is gone", change.key)?,
        }
    }
    let depth = settings.get("pond.depth").await?.ok_or("no depth")?;
    writeln!(out, "now {}", String::from_utf8_lossy(&depth))?;
    writeln!(
        out,
        "{} values so far",
        settings.history("pond.depth").await?.len()
    )?;
    writeln!(out, "keys {:?}", settings.keys().await?.collect().await?)?;
    Ok(js.delete_key_value("walk_settings").await?)
}
