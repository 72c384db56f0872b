//! A panic takes one stream offline, and the rest of the server keeps running. Debug builds panic on request.

use std::path::Path;
use std::time::Duration;

use async_nats::Client;
use natterjack_tests::{
    Options, Outcome, Server, api, cluster_of, eventually, healthy, patient, restore, run_within,
    server_binary, snapshot,
};
use serde_json::json;

const LIMIT: Duration = Duration::from_secs(120);
const SOON: Duration = Duration::from_secs(30);
const OFFLINE: u64 = 10194;
const SUBJECT_VARIABLE: &str = "NATTERJACK_PANIC_SUBJECT";

/// A server whose streams panic on a message on `s.panic`, unless the file `fixed` exists when it starts.
fn options(fixed: &Path) -> Options {
    let fixed = fixed.display();
    Options {
        config: Some("http_port: -1".into()),
        prelude: Some(format!(
            "{{ test -e '{fixed}' || export {SUBJECT_VARIABLE}=s.panic; }}"
        )),
        ..Options::default()
    }
}

/// Creates `S`, which gets a message, and the bystander `T`.
async fn create_streams(client: &Client, replicas: usize) -> Outcome {
    for (name, subject) in [("S", "s.>"), ("T", "t")] {
        let config = json!({"name": name, "subjects": [subject], "num_replicas": replicas});
        let created = patient::api(client, &format!("STREAM.CREATE.{name}"), &config.to_string()).await?;
        assert!(created["error"].is_null(), "{created}");
    }
    patient::fill(&async_nats::jetstream::new(client.clone()), "s.a", 1..=1).await
}

/// The number of `servers` that report `S` as offline.
async fn count_offline(servers: &[Server]) -> Outcome<usize> {
    let mut count = 0;
    for server in servers {
        let health = server.page("/healthz").await?;
        if health.contains("S' is offline: panicked at") {
            assert!(server.log()?.contains("S' is offline because it panicked at"));
            let metrics = server.page("/metrics").await?;
            let is_reported = |line: &str| line.contains("stream_offline{") && line.ends_with(r#""S"} 1"#);
            assert!(metrics.lines().any(is_reported), "{metrics}");
            count += 1;
        }
    }
    Ok(count)
}

/// Waits until most replicas of `S` are offline, and checks that it says why and that `T` works.
async fn assert_confined(servers: &[Server], replicas: usize) -> Outcome {
    eventually("offline replicas", SOON, || async {
        Ok((count_offline(servers).await? > replicas / 2).then_some(()))
    })
    .await?;
    let client = servers[0].client().await?;
    let refusal = eventually("the end of the last leader", SOON, || async {
        Ok(api(&client, "CONSUMER.NAMES.S", "").await.ok())
    });
    assert_eq!(refusal.await?["error"]["err_code"], OFFLINE);
    patient::fill(&async_nats::jetstream::new(client), "t", 1..=1).await
}

async fn assert_deletes(servers: &[Server]) -> Outcome {
    patient::delete(&servers[0].client().await?, "S").await?;
    for server in servers {
        healthy(server).await?;
    }
    Ok(())
}

/// The number of messages in a backup of `S`.
async fn backed_up_messages(server: &Server) -> Outcome<serde_json::Value> {
    let (asked, archive) = snapshot(&server.client().await?).await?;
    let other = Server::start().await?;
    let restored = restore(&other.client().await?, &asked, &archive).await?;
    Ok(restored["state"]["messages"].clone())
}

#[test]
fn a_standalone_stream_goes_offline_and_keeps_its_messages() -> Outcome {
    run_within(LIMIT, async {
        let folder = tempfile::tempdir()?;
        let fixed = folder.path().join("fixed");
        let mut servers = [Server::launch(options(&fixed)).await?];
        let client = servers[0].client().await?;
        create_streams(&client, 1).await?;
        client.request("s.panic", "".into()).await?;
        assert_confined(&servers, 1).await?;
        assert!(client.request("s.a", "".into()).await.is_err());
        assert_eq!(
            api(&client, "STREAM.LIST", "").await?["streams"][0]["config"]["name"],
            "S"
        );
        assert_eq!(backed_up_messages(&servers[0]).await?, 2);
        assert!(servers[0].terminate().await?.success());

        std::fs::write(&fixed, "")?;
        servers[0].restart().await?;
        healthy(&servers[0]).await?;
        patient::fill(&servers[0].jetstream().await?, "s.later", 1..=3).await?;

        // The replay now panics before the later messages.
        std::fs::remove_file(&fixed)?;
        servers[0].restart().await?;
        assert_confined(&servers, 1).await?;
        assert_eq!(backed_up_messages(&servers[0]).await?, 5);
        assert_deletes(&servers).await?;
        servers[0].restart().await?;
        let names = api(&servers[0].client().await?, "STREAM.NAMES", "").await?;
        assert_eq!(names["streams"], json!(["T"]));
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn replicas_go_offline_and_their_servers_start_again() -> Outcome {
    run_within(LIMIT, async {
        let folder = tempfile::tempdir()?;
        let mut servers = cluster_of(vec![options(&folder.path().join("fixed")); 3], "", "").await?;
        let client = servers[0].client().await?;
        create_streams(&client, 3).await?;
        client.request("s.panic", "".into()).await?;
        assert_confined(&servers, 3).await?;

        let mut exported = Vec::new();
        for (number, server) in servers.iter_mut().enumerate() {
            assert!(server.terminate().await?.success());
            let mut export = tokio::process::Command::new(server_binary()?);
            export.arg("export").arg(server.dir().join("store")).arg("--to");
            export.arg(folder.path().join(number.to_string()));
            let said = export.env(SUBJECT_VARIABLE, "s.panic").output().await?.stdout;
            exported.push(String::from_utf8(said)?);
        }
        let is_whole = |said: &&String| said.contains("S: 2 messages") && said.contains("panicked at");
        assert!(exported.iter().filter(is_whole).count() >= 2, "{exported:?}");

        for server in &mut servers {
            server.restart().await?;
        }
        assert_confined(&servers, 3).await?;
        assert_deletes(&servers).await
    })
}

#[test]
#[ignore = "slow"]
fn the_only_replica_in_a_cluster_can_be_backed_up() -> Outcome {
    run_within(LIMIT, async {
        let folder = tempfile::tempdir()?;
        let servers = cluster_of(vec![options(&folder.path().join("fixed")); 2], "", "").await?;
        let client = servers[0].client().await?;
        create_streams(&client, 1).await?;
        client.request("s.panic", "".into()).await?;
        assert_confined(&servers, 1).await?;
        assert_eq!(backed_up_messages(&servers[0]).await?, 2);
        assert_deletes(&servers).await
    })
}
