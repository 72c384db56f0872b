//! Stream backups, in the layout of the official `nats` CLI: `backup.json` with the configuration and state,
//! and the archive as sent by the server. The archive is not parsed here.

use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use natterjack_client::{Client, Message};
use natterjack_files::private;
use natterjack_jsapi::stream::{Storage, StreamInfo};
use serde_json::{Value, json};

use super::snapshot::Download;
use super::unpacked::UnpackedSize;
use super::{account_list, info};
use crate::files;
use crate::session::{Session, validate_name};
use crate::typed::lenient;
use crate::view::progress::{Progress, Unit};
use crate::view::{human, outln};

pub(crate) const META: &str = "backup.json";
/// Archive file name for servers from 2.15 on.
pub(crate) const ARCHIVE: &str = "stream.arc.s2";
/// Archive file name for nats-server before 2.15.
pub(crate) const OLD_ARCHIVE: &str = "stream.tar.s2";
const DEFAULT_CHUNK_BYTES: i64 = 128 * 1024;
/// A transfer fails if the server sends nothing for this long. It reports an unavailable tier after 30 s.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(35);

/// `stream backup`.
pub(crate) async fn save(session: &Session) -> anyhow::Result<()> {
    let name = session.args.require("stream")?.to_owned();
    save_stream(session, &name, Path::new(session.args.require("target")?)).await
}

fn snapshot_request(session: &Session) -> anyhow::Result<Value> {
    let args = &session.args;
    let mut request = json!({
        "no_consumers": args.switch("consumers") == Some(false),
        "jsck": args.is_on("check"),
        "chunk_size": args.size("chunk-size")?.unwrap_or(DEFAULT_CHUNK_BYTES),
    });
    if let Some(window) = args.size("window-size")? {
        request["window_size"] = window.into();
    }
    Ok(request)
}

/// Backs up the stream `name` into the directory `target`.
async fn save_stream(session: &Session, name: &str, target: &Path) -> anyhow::Result<()> {
    let args = &session.args;
    let meta = target.join(META);
    if has_backup(target) {
        bail!("{} already contains a backup", target.display());
    }
    files::create_dir_all(target)?;
    let client = session.client().await?;
    let mut download = Download::start(session, name, snapshot_request(session)?).await?;
    let snapshot = download.response.take();
    let bytes = lenient::<StreamInfo>(&snapshot).state.bytes;
    session.out.status(format_args!(
        "Starting backup of Stream {name:?} with {}",
        human::bytes(bytes)
    ))?;
    session.out.flush()?;
    let started = Instant::now();
    let archive = target.join(archive_name(client));
    let mut file = private::create(&archive).with_context(|| archive.display().to_string())?;
    let progress = Progress::new(args.is_on("progress"), bytes, Unit::Bytes);
    let (mut received, mut count, mut unpacked) = (0u64, 0u64, UnpackedSize::default());
    let incomplete = || format!("the backup in {} is not complete", target.display());
    while let Some(chunk) = download.next().await.with_context(incomplete)? {
        file.write_all(chunk.payload())?;
        received += chunk.payload().len() as u64;
        count += 1;
        progress.add(unpacked.add(chunk.payload()));
    }
    progress.finish();
    file.sync_all()?;
    let manifest = json!({"config": snapshot["config"], "state": snapshot["state"]});
    let mut file = private::create(&meta).with_context(|| meta.display().to_string())?;
    file.write_all(&serde_json::to_vec_pretty(&manifest)?)?;
    file.sync_all()?;
    if download.lacks_messages {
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
pub(super) fn check_status(message: &Message) -> anyhow::Result<()> {
    match message.status() {
        Some((code, text)) if code != 204 && code != 100 => bail!("the backup failed: {text} ({code})"),
        _ => Ok(()),
    }
}

fn archive_name(client: &Client) -> &'static str {
    if version(client) >= (2, 15) {
        ARCHIVE
    } else {
        OLD_ARCHIVE
    }
}

/// The major and minor version of the server that `client` is connected to.
pub(crate) fn version(client: &Client) -> (u32, u32) {
    let info = client.server_info();
    let numbers = info.version.trim_start_matches('v').split('.');
    let mut numbers = numbers.map(|n| n.parse().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
}

fn has_backup(folder: &Path) -> bool {
    folder.join(META).metadata().is_ok_and(|file| file.len() > 0)
}

/// Backs up all streams, each into its own subdirectory.
pub(crate) async fn save_all(session: &Session) -> anyhow::Result<()> {
    let target = Path::new(session.args.require("target")?);
    let names = session.names("STREAM.NAMES", json!({}), "streams").await?;
    if names.is_empty() {
        bail!("there are no streams");
    }
    let mut failed = Vec::new();
    for (position, name) in names.iter().map(String::as_str).enumerate() {
        let folder = target.join(validate_name(name)?);
        if !has_backup(&folder) {
            account_list::write(&folder, &names, position)?;
        }
        let Err(error) = save_stream(session, name, &folder).await else {
            continue;
        };
        // Before 2.15, a memory stream cannot be backed up; that is a failure only with `--critical-warnings`.
        let info = info(session, name).await;
        let is_in_memory =
            info.is_ok_and(|info| lenient::<StreamInfo>(&info).config.storage == Storage::Memory);
        let is_unsupported = is_in_memory && archive_name(session.client().await?) == OLD_ARCHIVE;
        if is_unsupported && !session.args.is_on("critical-warnings") {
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
