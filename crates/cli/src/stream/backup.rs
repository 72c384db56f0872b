//! Stream backup and restore, in the layout of the official `nats` CLI: `backup.json` with the configuration and state,
//! and the archive as sent by the server. The archive is not parsed here.

use std::fs::File;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use natterjack_client::{Client, Message};
use serde_json::{Value, json};

use super::{config, info, is_internal, print};
use crate::input::fields;
use crate::session::{Session, parse_response, validate_name};
use crate::view::progress::{Progress, Unit};
use crate::view::{human, outln};

pub(crate) const META: &str = "backup.json";
/// Archive file name for servers from 2.15 on.
pub(crate) const ARCHIVE: &str = "stream.arc.s2";
/// Archive file name for older servers.
pub(crate) const OLD_ARCHIVE: &str = "stream.tar.s2";
const DEFAULT_CHUNK_BYTES: i64 = 128 * 1024;
/// Chunk size for a restore, in bytes.
const RESTORE_CHUNK_BYTES: usize = 64 * 1024;
/// A transfer fails if the server sends nothing for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum wait for the server to finish a restore after the last chunk.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(3600);

/// `stream backup`.
pub(crate) async fn save(session: &Session) -> anyhow::Result<()> {
    let name = session.args.require("stream")?.to_owned();
    save_stream(session, &name, Path::new(session.args.require("target")?)).await
}

/// The request for a snapshot whose chunks go to `inbox`.
fn snapshot_request(session: &Session, inbox: &str) -> anyhow::Result<Value> {
    let args = &session.args;
    let mut request = json!({
        "deliver_subject": inbox,
        "no_consumers": args.switch("consumers") == Some(false),
        "jsck": args.is_on("check"),
        "chunk_size": args.size("chunk-size")?.unwrap_or(DEFAULT_CHUNK_BYTES),
    });
    if let Some(window) = args.size("window-size")? {
        request["window_size"] = window.into();
    }
    Ok(request)
}

/// Checks the message that ends an archive. Returns whether the archive has all messages.
fn check_end(end: &Message) -> anyhow::Result<bool> {
    if end
        .status()
        .is_some_and(|(_, text)| text == "Backup Lacks Damaged Messages")
    {
        return Ok(false);
    }
    check_status(end).map(|()| true)
}

/// Backs up the stream `name` into the directory `target`.
async fn save_stream(session: &Session, name: &str, target: &Path) -> anyhow::Result<()> {
    let args = &session.args;
    let meta = target.join(META);
    if meta.metadata().is_ok_and(|file| file.len() > 0) {
        bail!("{} already contains a backup", target.display());
    }
    std::fs::create_dir_all(target).with_context(|| target.display().to_string())?;
    let client = session.client().await?;
    let inbox = client.new_inbox();
    let mut chunks = client.subscribe(&inbox).await?;
    let request = snapshot_request(session, &inbox)?;
    let snapshot = session
        .api(&format!("STREAM.SNAPSHOT.{}", validate_name(name)?), &request)
        .await?;
    let bytes = snapshot["state"]["bytes"].as_u64().unwrap_or(0);
    session.out.status(format_args!(
        "Starting backup of Stream {name:?} with {}",
        human::bytes(bytes)
    ))?;
    session.out.flush()?;
    let started = Instant::now();
    let archive = target.join(archive_name(client));
    let mut file = File::create(&archive).with_context(|| archive.display().to_string())?;
    let progress = Progress::new(args.is_on("progress"), bytes, Unit::Bytes);
    let (mut received, mut count) = (0u64, 0u64);
    let is_complete = loop {
        let Ok(chunk) = tokio::time::timeout(IDLE_TIMEOUT.max(session.timeout), chunks.next()).await else {
            bail!(
                "the server stopped responding; the backup in {} is not complete",
                target.display()
            );
        };
        let chunk = chunk.context("the connection was lost")?;
        if chunk.payload().is_empty() {
            break check_end(&chunk)?;
        }
        if let Some(reply) = chunk.reply() {
            client.publish(&reply, "").await?;
        }
        file.write_all(chunk.payload())?;
        received += chunk.payload().len() as u64;
        count += 1;
        progress.add(chunk.payload().len() as u64);
    };
    drop(progress);
    file.sync_all()?;
    let manifest = json!({"config": snapshot["config"], "state": snapshot["state"]});
    std::fs::write(&meta, serde_json::to_vec_pretty(&manifest)?)?;
    if !is_complete {
        bail!(
            "stream {name:?} has damaged messages, which its info lists as lost; the backup in {} has all others",
            target.display()
        );
    }
    let elapsed_ms = started.elapsed().as_millis();
    if session.out.json {
        return session.out.json(&json!({
            "stream": name, "target": target, "bytes": received, "chunks": count, "milliseconds": u64::try_from(elapsed_ms)?,
        }));
    }
    outln!(
        session,
        "Received {} compressed data in {} for stream {name:?} in {elapsed_ms}ms",
        human::bytes(received),
        human::plural(count, "chunk")
    )?;
    Ok(())
}

/// Fails if `message` carries an error status.
fn check_status(message: &Message) -> anyhow::Result<()> {
    match message.status() {
        Some((code, text)) if code != 204 && code != 100 => bail!("the backup failed: {text} ({code})"),
        _ => Ok(()),
    }
}

fn archive_name(client: &Client) -> &'static str {
    let info = client.server_info();
    let mut numbers = info
        .version
        .trim_start_matches('v')
        .split('.')
        .map(|n| n.parse::<u32>().unwrap_or(0));
    let version = (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0));
    if version >= (2, 15) { ARCHIVE } else { OLD_ARCHIVE }
}

fn find_archive(dir: &Path) -> anyhow::Result<PathBuf> {
    let found: Vec<PathBuf> = [ARCHIVE, OLD_ARCHIVE]
        .iter()
        .map(|name| dir.join(name))
        .filter(|path| path.is_file())
        .collect();
    match found.as_slice() {
        [archive] => Ok(archive.clone()),
        [] => bail!("{} does not contain a backup", dir.display()),
        _ => bail!("{} contains both {ARCHIVE} and {OLD_ARCHIVE}", dir.display()),
    }
}

/// `stream restore`.
pub(crate) async fn restore(session: &Session) -> anyhow::Result<()> {
    restore_from(session, Path::new(session.args.require("file")?)).await
}

async fn restore_from(session: &Session, dir: &Path) -> anyhow::Result<()> {
    let args = &session.args;
    let archive = find_archive(dir)?;
    let meta = dir.join(META);
    let text = std::fs::read(&meta).with_context(|| meta.display().to_string())?;
    let manifest: Value =
        serde_json::from_slice(&text).with_context(|| format!("{} is not valid JSON", meta.display()))?;
    // The server gets only the configuration and state, not how the backup was made.
    let mut request = json!({"config": manifest["config"], "state": manifest["state"]});
    let name = request["config"]["name"].as_str().unwrap_or_default().to_owned();
    if let Some(file) = args.non_empty("config") {
        request["config"] = fields::from_file(file)?;
        if request["config"]["name"] != name.as_str() {
            bail!("a stream cannot be renamed during a restore");
        }
    }
    config::placement(&mut request["config"], args);
    if let Some(replicas) = args.number("replicas")? {
        request["config"]["num_replicas"] = replicas.into();
    }
    let response = session
        .api(&format!("STREAM.RESTORE.{}", validate_name(&name)?), &request)
        .await?;
    let subject = response["deliver_subject"]
        .as_str()
        .context("the server's response has no deliver subject")?;
    session.out.status(format_args!(
        "Starting restore of Stream {name:?} from file {:?}\n",
        dir.display().to_string()
    ))?;
    session.out.flush()?;
    send(session, subject, &archive).await?;
    if !session.out.json {
        outln!(session, "Restored stream {name:?}\n")?;
    }
    print(session, info(session, &name).await?, false)
}

async fn send(session: &Session, subject: &str, archive: &Path) -> anyhow::Result<()> {
    let mut file = File::open(archive).with_context(|| archive.display().to_string())?;
    let progress = Progress::new(
        session.args.is_on("progress"),
        file.metadata()?.len(),
        Unit::Bytes,
    );
    let client = session.client().await?;
    let max = usize::try_from(client.server_info().max_payload)
        .unwrap_or(RESTORE_CHUNK_BYTES)
        .clamp(1, RESTORE_CHUNK_BYTES);
    let mut chunk = vec![0; max];
    loop {
        let length = file.read(&mut chunk)?;
        let is_last = length == 0;
        let inbox = client.new_inbox();
        let mut replies = client.subscribe(&inbox).await?;
        client.publish_request(subject, &inbox, &chunk[..length]).await?;
        let max_wait = if is_last {
            RESTORE_TIMEOUT
        } else {
            IDLE_TIMEOUT.max(session.timeout)
        };
        let reply = tokio::time::timeout(max_wait, replies.next())
            .await
            .context("the server stopped responding")?;
        let reply = reply.context("the connection was lost")?;
        check_status(&reply)?;
        if !reply.payload().is_empty() && reply.payload().starts_with(b"{") {
            parse_response(reply.payload()).context("the restore failed")?;
        } else if reply.payload().starts_with(b"-ERR") {
            bail!("the restore failed: {}", String::from_utf8_lossy(reply.payload()));
        }
        if is_last {
            return Ok(());
        }
        progress.add(length as u64);
    }
}

/// Backs up all streams, each into its own subdirectory.
pub(crate) async fn save_all(session: &Session) -> anyhow::Result<()> {
    let target = Path::new(session.args.require("target")?);
    let names = session.api_paged("STREAM.NAMES", json!({}), "streams").await?;
    if names.is_empty() {
        bail!("there are no streams");
    }
    let mut failed = Vec::new();
    for name in names.iter().filter_map(Value::as_str) {
        let Err(error) = save_stream(session, name, &target.join(name)).await else {
            continue;
        };
        // A memory stream cannot be backed up; that is a failure only with `--critical-warnings`.
        let info = info(session, name).await;
        let is_in_memory = info.is_ok_and(|info| info["config"]["storage"] == "memory");
        if is_in_memory && !session.args.is_on("critical-warnings") {
            session.out.status(format_args!(
                "Stream {name} uses memory storage and was not backed up: {error:#}"
            ))?;
        } else {
            session
                .out
                .status(format_args!("Backup of {name} failed: {error:#}"))?;
            failed.push(name);
        }
    }
    if !failed.is_empty() {
        bail!(
            "{} of {} backups failed: {}",
            failed.len(),
            names.len(),
            failed.join(", ")
        );
    }
    Ok(())
}

/// Restores all streams of a backup written by `save_all`.
pub(crate) async fn restore_all(session: &Session) -> anyhow::Result<()> {
    let source = Path::new(session.args.require("directory")?);
    let entries = std::fs::read_dir(source).with_context(|| source.display().to_string())?;
    let mut dirs: Vec<PathBuf> = entries
        .map(|entry| entry.map(|e| e.path()))
        .collect::<Result<_, _>>()?;
    dirs.sort_unstable();
    // Restore application streams first: buckets and other internal streams may source from them.
    dirs.sort_by_key(|path| {
        path.file_name()
            .is_some_and(|name| is_internal(&name.to_string_lossy()))
    });
    for dir in &dirs {
        find_archive(dir)?;
    }
    for dir in &dirs {
        restore_from(session, dir)
            .await
            .with_context(|| format!("restore of {} failed", dir.display()))?;
    }
    Ok(())
}
