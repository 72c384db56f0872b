//! Tiered storage through the typed settings and calls, with a folder as the bucket.

use std::path::Path;
use std::time::Duration;

use natterjack_client::JetStream;
use natterjack_client::jetstream::consumer::ConsumerConfig;
use natterjack_client::jetstream::error::PullError;
use natterjack_client::jetstream::kv;
use natterjack_client::jetstream::tier::{FAILING, OK, RestoreRequest, TierSettings};

use crate::support::{Server, until};

async fn start(bucket: &Path) -> (Server, JetStream) {
    let tier = format!(r#"url: "file://{}", upload_interval: "100ms""#, bucket.display());
    let server = Server::configured(&format!("jetstream {{ tiers {{ cold {{ {tier} }} }} }}"));
    let client = natterjack_client::connect(server.url()).await.unwrap();
    (
        server,
        JetStream::new(client).with_timeout(Duration::from_secs(30)),
    )
}

#[tokio::test]
#[ignore = "slow"]
async fn an_offloaded_key_outlasts_an_outage_and_its_server() {
    let dir = tempfile::tempdir().unwrap();
    let (bucket, away) = (dir.path().join("bucket"), dir.path().join("away"));
    let (server, js) = start(&bucket).await;
    let (mut settings, mut config) = (TierSettings::default(), kv::Config::default());
    (settings.tier, settings.local_age) = (Some("cold".into()), Some(Duration::from_millis(1)));
    config.bucket = "B".into();
    settings.write_to(&mut config.metadata);
    let store = js.create_key_value(&config).await.unwrap();
    store.put("key", "value").await.unwrap();
    until("the value is offloaded", async || {
        js.tier_status("KV_B").await.unwrap().first_local_seq == 2
    })
    .await;
    let status = js.drop_lost_messages("KV_B").await.unwrap();
    assert_eq!((&*status.state, status.saved_seq), (OK, 1));

    let reader = ConsumerConfig {
        durable_name: "reader".into(),
        ..ConsumerConfig::default()
    };
    std::fs::rename(&bucket, &away).unwrap();
    js.create_consumer("KV_B", &reader).await.unwrap();
    let reader = js.pull_consumer("KV_B", "reader").unwrap();
    let (value, direct, fetched) = tokio::join!(
        store.get("key"),
        js.direct_get_last("KV_B", "$KV.B.key"),
        reader.fetch_no_wait(1)
    );
    assert!(value.is_err(), "{value:?}");
    assert_eq!(direct.unwrap_err().api().unwrap().err_code, 10008);
    assert!(matches!(fetched, Err(PullError::TierUnavailable)), "{fetched:?}");
    let status = js.tier_status("KV_B").await.unwrap();
    assert!(status.state == FAILING && !status.error.is_empty(), "{status:?}");
    drop(server);
    std::fs::rename(&away, &bucket).unwrap();

    let (_server, js) = start(&bucket).await;
    let saved = js.list_tier("cold").await.unwrap();
    assert_eq!((saved.len(), &saved[0].id), (1, &status.id));
    let mut request = RestoreRequest::default();
    request.tier = "cold".into();
    assert_eq!(js.restore_from_tier(&request).await.unwrap()[0].stream, "KV_B");
    let store = js.get_key_value("B").await.unwrap();
    assert_eq!(store.get("key").await.unwrap().unwrap(), "value");
}
