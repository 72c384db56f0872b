//! A server with many streams of which few are used: the others cost nothing, neither while it runs nor when it stops.

use std::path::{Path, PathBuf};
use std::time::Duration;

use async_nats::Client;
use natterjack_tests::{Outcome, Server, api, eventually, run_within};

const LIMIT: Duration = Duration::from_secs(60);
const STREAMS: usize = 400;
/// How long the server is watched.
const WATCHED: Duration = Duration::from_secs(1);

/// The server's folder in `/proc`.
fn process(server: &Server) -> Outcome<PathBuf> {
    let name = server.ports_file_name()?;
    let pid = name
        .rsplit_once('_')
        .and_then(|(_, rest)| rest.strip_suffix(".ports"));
    Ok(Path::new("/proc").join(pid.ok_or("no process id")?))
}

/// How often threads of the server have waited so far: each time, something had woken them.
fn naps(server: &Server) -> Outcome<u64> {
    let mut naps = 0;
    for task in std::fs::read_dir(process(server)?.join("task"))? {
        let status = std::fs::read_to_string(task?.path().join("status"))?;
        let line = status
            .lines()
            .find_map(|l| l.strip_prefix("voluntary_ctxt_switches:"));
        naps += line.ok_or("no such line")?.trim().parse::<u64>()?;
    }
    Ok(naps)
}

async fn create(client: &Client, n: usize) -> Outcome {
    let wanted = format!("{{\"name\":\"S{n}\",\"subjects\":[\"s{n}.>\"]}}");
    let answer = api(client, &format!("STREAM.CREATE.S{n}"), &wanted).await?;
    assert_eq!(answer["config"]["name"], format!("S{n}"), "{answer}");
    Ok(())
}

/// Folders of streams that have a checkpoint.
fn checkpoints(server: &Server) -> Outcome<usize> {
    let folder = server.dir().join("store/jetstream/streams");
    let mut count = 0;
    for stream in std::fs::read_dir(folder)? {
        count += usize::from(stream?.path().join("CHECKPOINT").exists());
    }
    Ok(count)
}

#[test]
#[ignore = "slow"]
fn idle_streams_use_no_processor_and_delay_no_stop() -> Outcome {
    run_within(3 * LIMIT, async {
        let mut server = Server::start().await?;
        let client = server.client().await?;
        for n in 0..STREAMS {
            create(&client, n).await?;
        }
        let taken = api(
            &client,
            "STREAM.CREATE.T",
            r#"{"name":"T","subjects":["*.x"],"no_ack":true}"#,
        )
        .await?;
        assert_eq!(taken["error"]["err_code"], 10065, "{taken}");
        client.request("s7.x", "one".into()).await?;
        drop(client);
        eventually("a server that rests", LIMIT, || async {
            let before = naps(&server)?;
            // Count the wake-ups of the idle server over a fixed period.
            tokio::time::sleep(WATCHED).await;
            Ok((naps(&server)? - before < STREAMS as u64 / 4).then_some(()))
        })
        .await?;
        let written = checkpoints(&server)?;
        assert!(server.terminate().await?.success());
        assert_eq!(
            checkpoints(&server)?,
            written,
            "a stop writes nothing for idle streams"
        );
        server.restart().await?;
        let client = server.client().await?;
        let names = api(&client, "STREAM.NAMES", "").await?;
        assert_eq!(names["total"], STREAMS);
        let info = api(&client, "STREAM.INFO.S7", "").await?;
        assert_eq!(info["state"]["messages"], 1);
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn written_streams_keep_no_descriptors() -> Outcome {
    run_within(3 * LIMIT, async {
        let server = Server::start().await?;
        let client = server.client().await?;
        for n in 0..STREAMS {
            create(&client, n).await?;
            client.request(format!("s{n}.x"), "one".into()).await?;
        }
        eventually("a segment for each stream", LIMIT * 2, || async {
            let folders = std::fs::read_dir(server.dir().join("store/jetstream/streams"))?.flatten();
            let segments = folders.map(|folder| folder.path().join("seg-0000000000000001-0000.dat"));
            Ok((segments.filter(|path| path.exists()).count() == STREAMS).then_some(()))
        })
        .await?;
        let descriptors = std::fs::read_dir(process(&server)?.join("fd"))?.count();
        assert!(descriptors < STREAMS / 4, "{descriptors}");
        Ok(())
    })
}
