//! Receiving the chunks of a restore into the staging file.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use async_nats::{Client, HeaderMap};
use natterjack_tests::{Outcome, Server, api, is_original, run};
use serde_json::Value;

/// Begins a restore, and returns the subject for its chunks.
async fn begin(client: &Client) -> Outcome<String> {
    let answer = api(client, "STREAM.RESTORE.S", r#"{"config":{"name":"S"}}"#).await?;
    let subject = answer["deliver_subject"].as_str();
    Ok(subject.ok_or_else(|| answer.to_string())?.to_owned())
}

#[test]
fn headers_of_chunks_do_not_use_up_the_queue() -> Outcome {
    run(async {
        let server = Server::start().await?;
        let client = server.client().await?;
        let subject = begin(&client).await?;
        let mut headers = HeaderMap::new();
        headers.insert("Padding", "x".repeat(1_000_000));
        // More than the 16 MiB that may be queued.
        for _ in 0..20 {
            let ack = client.request_with_headers(subject.clone(), headers.clone(), "x".into());
            assert!(ack.await?.payload.is_empty());
        }
        Ok(())
    })
}

#[test]
fn a_staging_file_that_cannot_be_written_is_reported() -> Outcome {
    run(async {
        let server = Server::start().await?;
        let client = server.client().await?;
        std::fs::rename(server.dir().join("store"), server.dir().join("moved"))?;
        // An empty chunk is the last one.
        for chunk in ["data", ""] {
            let answer = client.request(begin(&client).await?, chunk.into()).await?;
            let answer: Value = serde_json::from_slice(&answer.payload)?;
            assert_eq!(answer["error"]["err_code"], 10062, "{answer}");
        }
        Ok(())
    })
}

/// The content of the staging files in `folder`.
fn staged(folder: &Path) -> Outcome<Vec<u8>> {
    let mut all = Vec::new();
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with("restore-") {
            assert_eq!(entry.metadata()?.mode() & 0o777, 0o600);
            all.extend(std::fs::read(entry.path())?);
        }
    }
    Ok(all)
}

#[test]
fn a_staging_file_is_encrypted_and_does_not_outlive_a_crash() -> Outcome {
    run(async {
        if is_original().await? {
            return Ok(());
        }
        let mut server = Server::with_config("jetstream { key: a-key }").await?;
        let (client, folder) = (server.client().await?, server.dir().join("store/jetstream"));
        let text = "one pair of boots";
        client.request(begin(&client).await?, text.into()).await?;
        server.kill().await?;
        let content = staged(&folder)?;
        assert!(content.len() >= text.len() && !String::from_utf8_lossy(&content).contains("boots"));
        server.restart().await?;
        assert!(staged(&folder)?.is_empty());
        Ok(())
    })
}
