//! A server whose disk is full: nothing acknowledged is lost, administrators hear of it, and it goes on when there is space.
//! The test mounts a small tmpfs in a user namespace.
//! nats-server stops the one stream and its health instead, and tells nobody.

use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use async_nats::{Client, ConnectOptions};
use futures_util::StreamExt as _;
use natterjack_tests::{
    Options, Outcome, Server, api, eventually, refusal_of, run_within, server_binary, settled, within,
};
use serde_json::Value;
use tempfile::TempDir;

/// Sizes of the file systems: several segments with the journal, and hardly more than a file of the journal.
const SIZES: [&str; 2] = ["96m", "24m"];
/// Stands for ramfs, which has no size.
const SIZELESS: &str = "none";
/// Messages that take about half of a file system of 160 MiB.
const HALF: usize = 1_200;
/// Messages taken again after a purge.
const MORE: usize = 30;
/// A message, bytes; more of them than there is room for.
const MESSAGE_BYTES: usize = 60_000;
const MESSAGES_MAX: u64 = 4_000;
const LIMIT: Duration = Duration::from_secs(60);
/// Publishers go on so soon after a purge.
const SOON: Duration = Duration::from_secs(10);

/// Mounts a file system of `size` on `folder`.
fn mount(size: &str, folder: &Path) -> String {
    let kind = if size == SIZELESS {
        "ramfs".to_owned()
    } else {
        format!("tmpfs -o size={size}")
    };
    format!("mount -t {kind} none {}", folder.display())
}

/// A small file system that only the servers see that are started in it. It goes with this value.
struct Disk(Child);

impl Disk {
    fn make(size: &str, folder: &Path) -> Outcome<Self> {
        // The process that holds the mount says one line, and ends when nobody can say anything to it any more.
        let script = format!("{} && echo ready && exec cat", mount(size, folder));
        let mut holder = Command::new("unshare")
            .args(["-Urm", "sh", "-c", &script])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut line = String::new();
        let said = holder.stdout.as_mut().ok_or("nothing to read")?;
        BufReader::new(said).read_line(&mut line)?;
        assert_eq!(line, "ready\n");
        Ok(Self(holder))
    }

    /// A program that runs the server where the file system is.
    fn wrapper(&self, dir: &Path) -> Outcome<PathBuf> {
        let (path, server) = (dir.join("server.sh"), server_binary()?);
        let (pid, server) = (self.0.id(), server.display());
        let enter = format!("nsenter -t {pid} -U -m --preserve-credentials");
        std::fs::write(&path, format!("#!/bin/sh\nexec {enter} {server} \"$@\"\n"))?;
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755))?;
        Ok(path)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        drop(self.0.stdin.take());
        let _ended = self.0.wait();
    }
}

/// Whether a file system may be mounted where only the server sees it.
fn may_mount(folder: &Path) -> bool {
    let script = mount(SIZES[0], folder);
    let tried = Command::new("unshare")
        .args(["-Urm", "sh", "-c", &script])
        .output();
    tried.is_ok_and(|done| done.status.success())
}

async fn client(server: &Server, user: &str) -> Outcome<Client> {
    let options = ConnectOptions::with_user_and_password(user.into(), "x".into());
    Ok(options.connect(server.url()).await?)
}

async fn publish(client: &Client) -> Outcome<u64> {
    let refused = refusal_of(client, "FILE", &[], vec![b'x'; MESSAGE_BYTES]).await?;
    Ok(refused.map_or(0, |refused| refused.err_code))
}

/// Publishes until a message is refused; gives how many were not.
async fn fill(client: &Client) -> Outcome<u64> {
    for stored in 0..MESSAGES_MAX {
        match publish(client).await? {
            0 => {}
            10077 => return Ok(stored),
            other => return Err(format!("refused with {other}").into()),
        }
    }
    Err("the disk was never full".into())
}

async fn test(dir: &Path, size: &str, folder: &Path) -> Outcome {
    let config = format!(
        "accounts {{ A {{ jetstream: enabled\nusers: [ {{ user: A, password: x }} ] }}\n\
         S {{ users: [ {{ user: S, password: x }} ] }} }}\nsystem_account: S\nhttp: \"127.0.0.1:-1\"\n\
         jetstream {{ store_dir: {folder:?}, max_file: 1GB, domain: hub }}\n"
    );
    let disk = Disk::make(size, folder)?;
    let mut server = Server::launch(Options {
        executable: Some(disk.wrapper(dir)?),
        config: Some(config),
        bare: true,
        ..Options::default()
    })
    .await?;
    let (a, system) = (client(&server, "A").await?, client(&server, "S").await?);
    let mut told = system.subscribe("$JS.EVENT.ADVISORY.SERVER.>").await?;
    settled(&system).await?;
    for (name, storage) in [("FILE", "file"), ("MEMORY", "memory")] {
        let wanted = format!("{{\"name\":\"{name}\",\"storage\":\"{storage}\"}}");
        api(&a, &format!("STREAM.CREATE.{name}"), &wanted).await?;
    }
    let stored = fill(&a).await?;
    let advisory = within("the advisory", LIMIT, async { Ok(told.next().await) }).await?;
    let advisory = advisory.ok_or("no advisory")?;
    assert_eq!(&*advisory.subject, "$JS.EVENT.ADVISORY.SERVER.OUT_OF_STORAGE");
    let advisory: Value = serde_json::from_slice(&advisory.payload)?;
    assert_eq!(
        advisory["type"],
        "io.nats.jetstream.advisory.v1.server_out_of_space"
    );
    assert_eq!(
        (&advisory["domain"], &advisory["cluster"]),
        (&"hub".into(), &"".into())
    );
    assert_eq!(advisory["server_id"], a.server_info().server_id);
    let page = server.page("/healthz").await?;
    assert!(
        page.contains(" 503 ") && page.contains("storage is full"),
        "{page}"
    );
    let alive = server.page("/healthz?js-enabled-only=true").await?;
    assert!(alive.contains(" 200 "), "a restart would free nothing: {alive}");
    assert!(refusal_of(&a, "MEMORY", &[], vec![b'x']).await?.is_none());
    let info = api(&a, "STREAM.INFO.FILE", "").await?;
    assert_eq!(info["state"]["messages"], stored);
    let purged = api(&a, "STREAM.PURGE.FILE", "").await?;
    assert_eq!(purged["purged"], stored);
    // Purged messages are freed file by file, and the first new message may come between two of them.
    eventually(&format!("space for good, of {size}"), LIMIT, || async {
        for _ in 0..MORE {
            if publish(&a).await? != 0 {
                return Ok(None);
            }
        }
        Ok(Some(()))
    })
    .await?;
    eventually("health", LIMIT, || async {
        Ok(server.page("/healthz").await?.contains(" 200 ").then_some(()))
    })
    .await?;
    half_purged(&mut server, a).await
}

/// Half of it makes room as well, with and without a start on the full disk.
async fn half_purged(server: &mut Server, a: Client) -> Outcome {
    purge_half(&a).await?;
    eventually("space while the server goes on", SOON, || async {
        Ok((publish(&a).await? == 0).then_some(()))
    })
    .await?;
    purge_half(&a).await?;
    server.restart().await?;
    let a = client(server, "A").await?;
    eventually("space after half was purged", LIMIT, || async {
        Ok((publish(&a).await? == 0).then_some(()))
    })
    .await
}

/// Fills the disk, then purges the older half of the messages.
async fn purge_half(a: &Client) -> Outcome {
    fill(a).await?;
    let info = api(a, "STREAM.INFO.FILE", "").await?;
    let stored = info["state"]["messages"].as_u64().ok_or("no messages")?;
    let first = info["state"]["first_seq"].as_u64().ok_or("no first sequence")?;
    let half = format!("{{\"seq\":{}}}", first + stored / 2);
    let purged = api(a, "STREAM.PURGE.FILE", &half).await?;
    assert_eq!(purged["purged"], stored / 2);
    Ok(())
}

/// Stored messages do not count against the space that a restarted server may use.
async fn half_full(dir: &Path, folder: &Path) -> Outcome {
    let disk = Disk::make("160m", folder)?;
    let mut server = Server::launch(Options {
        executable: Some(disk.wrapper(dir)?),
        config: Some(format!("jetstream {{ store_dir: {folder:?} }}\n")),
        bare: true,
        ..Options::default()
    })
    .await?;
    let a = server.client().await?;
    api(&a, "STREAM.CREATE.FILE", r#"{"name":"FILE","storage":"file"}"#).await?;
    for n in 0..HALF {
        assert_eq!(publish(&a).await?, 0, "message {n}");
    }
    assert!(server.terminate().await?.success());
    server.restart().await?;
    let a = server.client().await?;
    assert_eq!(publish(&a).await?, 0, "after a restart");
    Ok(())
}

#[test]
#[ignore = "needs user namespaces"]
fn a_full_disk_is_told_of_and_nothing_is_lost() -> Outcome {
    let dir = TempDir::with_prefix("natterjack-tests-")?;
    let folder = dir.path().join("disk");
    std::fs::create_dir(&folder)?;
    assert!(may_mount(&folder), "`unshare -Urm` cannot mount a tmpfs here");
    run_within(6 * LIMIT, async {
        for size in SIZES {
            test(dir.path(), size, &folder).await?;
        }
        half_full(dir.path(), &folder).await
    })
}

#[test]
#[ignore = "needs user namespaces"]
fn on_ramfs_the_default_limit_follows_the_memory_and_health_tells_when_it_is_reached() -> Outcome {
    run_within(LIMIT, async {
        let (dir, folder) = (tempfile::tempdir()?, tempfile::tempdir()?);
        let disk = Disk::make(SIZELESS, folder.path())?;
        let server = Server::launch(Options {
            executable: Some(disk.wrapper(dir.path())?),
            config: Some(format!(
                "http: \"127.0.0.1:-1\"\njetstream {{ store_dir: {:?} }}",
                folder.path()
            )),
            prelude: Some("export GOMEMLIMIT=40MiB".into()),
            bare: true,
            ..Options::default()
        })
        .await?;
        let client = server.client().await?;
        api(&client, "STREAM.CREATE.FILE", r#"{"name":"FILE"}"#).await?;
        let mut stored = 0;
        while publish(&client).await? == 0 {
            stored += MESSAGE_BYTES;
            assert!(stored < 21 << 20);
        }
        assert!(stored > 19 << 20, "{stored}");
        assert!(server.page("/healthz").await?.contains("storage is full"));
        api(&client, "STREAM.PURGE.FILE", "").await?;
        natterjack_tests::healthy(&server).await
    })
}

#[test]
#[ignore = "needs user namespaces"]
fn nats_servers_streams_are_not_imported_without_room() -> Outcome {
    run_within(LIMIT, async {
        let (dir, folder) = (tempfile::tempdir()?, tempfile::tempdir()?);
        let disk = Disk::make("6m", folder.path())?;
        let inside = PathBuf::from(format!("/proc/{}/root{}", disk.0.id(), folder.path().display()));
        super::import::exported(1, &inside).await?;
        let store = folder.path().display().to_string();
        let args = ["-a", "127.0.0.1", "-p", "-1", "-js", "-sd", &store];
        let refused = natterjack_tests::finish(&disk.wrapper(dir.path())?, &args).await?;
        assert!(refused.stderr.contains("make room first"), "{refused:?}");
        assert!(!inside.join("jetstream/journal").exists());
        Ok(())
    })
}
