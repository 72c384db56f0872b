//! A server whose disk hangs: senders are held back after a bounded number of bytes, others are served, and nothing is lost.

use std::time::Duration;

use async_nats::{Client, ConnectOptions};
use futures_util::StreamExt as _;
use natterjack_tests::{
    Flood, Options, Outcome, Server, StallingDisk, api, eventually, padded_publish, run_within, settled,
    still_served,
};
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(120);
/// Longest time of a step on a busy machine.
const SOON: Duration = Duration::from_secs(40);
const CONFIG: &str =
    "http_port: -1, max_payload: 8MB, accounts { $SYS { users: [{ user: sys, password: sys }] } }";

/// A server with the stream `S` on disk, and the stream `M` in memory, which republishes `m.again` into `S`.
struct Rig {
    server: Server,
    client: Client,
    disk: StallingDisk,
}

impl Rig {
    async fn start() -> Outcome<Self> {
        let disk = StallingDisk::new()?;
        let options = Options {
            config: Some(CONFIG.to_owned()),
            ..disk.options()
        };
        let server = Server::launch(options).await?;
        let client = server.client().await?;
        let rig = Self { server, client, disk };
        let on_disk = json!({"name": "S", "subjects": ["s", "in.*"], "allow_direct": true});
        rig.ask("STREAM.CREATE.S", &on_disk).await?;
        let republish = json!({"src": "m.again", "dest": "s"});
        let in_memory =
            json!({"name": "M", "subjects": ["m.*"], "storage": "memory", "republish": republish});
        rig.ask("STREAM.CREATE.M", &in_memory).await?;
        Ok(rig)
    }

    async fn ask(&self, call: &str, request: &Value) -> Outcome<Value> {
        let answer = api(&self.client, call, &request.to_string()).await?;
        assert_eq!(answer.get("error"), None, "{call}");
        Ok(answer)
    }

    /// Waits until `S` has stored exactly `count` messages.
    async fn has_stored(&self, count: u64) -> Outcome {
        eventually("all messages", SOON, || async {
            let info = api(&self.client, "STREAM.INFO.S", "").await.unwrap_or_default();
            Ok((info["state"]["last_seq"] == count).then_some(()))
        })
        .await
    }

    /// Connection id of the flood, while the server lists it.
    async fn flood_id(&self) -> Outcome<Option<Value>> {
        let page = self.server.page("/connz").await?;
        let page: Value = serde_json::from_str(page.split_once("\r\n\r\n").ok_or("no head")?.1)?;
        let mut listed = page["connections"].as_array().into_iter().flatten();
        Ok(listed
            .find(|one| one["name"] == "flood")
            .map(|one| one["cid"].clone()))
    }

    async fn flood_is_gone(&self) -> Outcome {
        eventually("the end of the flood", SOON, || async {
            Ok(self.flood_id().await?.is_none().then_some(()))
        })
        .await
    }
}

/// Floods a stalled server with `operation`, of which each stores one message in `S`.
fn all_are_stored(operation: String) -> Outcome {
    run_within(LIMIT, async {
        let rig = Rig::start().await?;
        rig.disk.stall()?;
        let flood = Flood::until_held(&rig.server, operation).await?;
        still_served(&rig.client).await?;
        rig.disk.resume()?;
        rig.has_stored(flood.finish().await?).await
    })
}

#[test]
fn a_publisher_without_acks_is_held_back() -> Outcome {
    all_are_stored(padded_publish("s"))
}

#[test]
fn a_publisher_of_messages_larger_than_the_inbox_is_held_back() -> Outcome {
    let size = 5 * 1024 * 1024;
    all_are_stored(format!("PUB s {size}\r\n{}\r\n", " ".repeat(size)))
}

/// Publishes that follow each other closely are synced by a thread that serves connections too.
#[test]
fn a_sync_that_begins_to_hang_holds_up_no_other_client() -> Outcome {
    run_within(LIMIT, async {
        let rig = Rig::start().await?;
        let publisher = rig.server.client().await?;
        let mut acks = publisher.subscribe("acks").await?;
        for stalled in 1..=3 {
            for n in 1..=300 {
                if n == 300 {
                    rig.disk.stall()?;
                }
                publisher.publish_with_reply("s", "acks", "x".into()).await?;
                if n == 300 {
                    publisher.flush().await?;
                    still_served(&rig.client).await?;
                    still_served(&publisher).await?;
                    rig.disk.resume()?;
                }
                acks.next().await.ok_or("no ack")?;
            }
            rig.has_stored(stalled * 300).await?;
        }
        Ok(())
    })
}

#[test]
fn a_publisher_of_traced_messages_is_held_back() -> Outcome {
    let headers = "NATS/1.0\r\nNats-Trace-Dest: traces\r\n\r\n";
    let size = headers.len();
    all_are_stored(format!(
        "HPUB s {size} {}\r\n{headers}{:4096}\r\n",
        size + 4096,
        ""
    ))
}

#[test]
fn a_publisher_is_held_back_by_the_target_of_a_republish() -> Outcome {
    all_are_stored(padded_publish("m.again"))
}

#[test]
fn a_consumer_pauses_for_the_stream_it_delivers_to() -> Outcome {
    const COUNT: u64 = 1_000;
    run_within(LIMIT, async {
        let rig = Rig::start().await?;
        for _ in 0..COUNT {
            rig.client.request("m.kept", vec![0; 64 * 1024].into()).await?;
        }
        let config = json!({"durable_name": "c", "deliver_subject": "in.c", "ack_policy": "none"});
        rig.ask(
            "CONSUMER.CREATE.M.c",
            &json!({"stream_name": "M", "config": config}),
        )
        .await?;
        rig.disk.stall()?;
        // The wildcard of the stream is no interest for a push consumer.
        let _interest = rig.client.subscribe("in.c").await?;
        let delivered = eventually("deliveries", SOON, || async {
            let info = api(&rig.client, "CONSUMER.INFO.M.c", "").await?;
            Ok(info["delivered"]["stream_seq"].as_u64().filter(|seq| *seq > 0))
        })
        .await?;
        // A single round would deliver them all.
        assert!(delivered < COUNT / 2, "{delivered}");
        rig.disk.resume()?;
        rig.has_stored(COUNT).await
    })
}

#[test]
#[ignore = "slow"]
fn requests_that_wait_for_the_disk_hold_their_client_back() -> Outcome {
    run_within(LIMIT, async {
        let rig = Rig::start().await?;
        let config = json!({"durable_name": "c", "ack_policy": "explicit"});
        rig.ask(
            "CONSUMER.CREATE.S.c",
            &json!({"stream_name": "S", "config": config}),
        )
        .await?;
        rig.client.request("s", "1".into()).await?;
        let mut pulled = rig.client.subscribe("pulled").await?;
        let pull = "$JS.API.CONSUMER.MSG.NEXT.S.c";
        rig.client.publish_with_reply(pull, "pulled", "".into()).await?;
        let message = pulled.next().await.ok_or("no message")?;
        let ack = message.reply.ok_or("no ack subject")?;
        let operations = [
            format!("PUB {ack} {} 4\r\n+ACK\r\n", "r".repeat(1_000)),
            padded_publish("$JS.API.DIRECT.GET.S r"),
            padded_publish("$JS.API.STREAM.INFO.S r"),
            padded_publish("$JS.API.STREAM.PURGE.S r"),
        ];
        for operation in operations {
            rig.disk.stall()?;
            // Reads wait for a message whose publisher gets no ack.
            rig.client.publish("s", "2".into()).await?;
            settled(&rig.client).await?;
            let flood = Flood::until_held(&rig.server, operation).await?;
            still_served(&rig.client).await?;
            rig.disk.resume()?;
            flood.finish().await?;
            let is_idle = || async { Ok(api(&rig.client, "STREAM.INFO.S", "").await.ok()) };
            eventually("an answer behind the flood", SOON, is_idle).await?;
        }
        Ok(())
    })
}

#[test]
fn a_held_client_ends_at_a_kick_and_at_a_reset() -> Outcome {
    run_within(LIMIT, async {
        let rig = Rig::start().await?;
        let system = ConnectOptions::with_user_and_password("sys".into(), "sys".into());
        let system = system.connect(rig.server.url()).await?;
        rig.disk.stall()?;
        let _kicked = Flood::until_held(&rig.server, padded_publish("s")).await?;
        let kick = format!("$SYS.REQ.SERVER.{}.KICK", system.server_info().server_id);
        let request = json!({"cid": rig.flood_id().await?.ok_or("no flood")?});
        system.request(kick, request.to_string().into()).await?;
        rig.flood_is_gone().await?;
        drop(Flood::until_held(&rig.server, padded_publish("s")).await?);
        rig.flood_is_gone().await
    })
}

#[test]
#[ignore = "slow"]
fn sigterm_ends_a_server_whose_disk_hangs() -> Outcome {
    run_within(Duration::from_secs(60), async {
        let disk = StallingDisk::new()?;
        let mut server = Server::launch(disk.options()).await?;
        let client = server.client().await?;
        natterjack_tests::patient::api(&client, "STREAM.CREATE.S", r#"{"name":"S"}"#).await?;
        client.request("S", "acknowledged".into()).await?;
        disk.stall()?;
        client.publish("S", "waiting".into()).await?;
        settled(&client).await?;
        server.signal(rustix::process::Signal::TERM)?;
        assert_eq!(server.ended(Duration::from_secs(30)).await?.code(), Some(1));
        assert!(server.log()?.contains("Shutdown did not finish"));
        disk.resume()?;
        server.restart().await?;
        let stream = server.jetstream().await?.get_stream("S").await?;
        assert_eq!(stream.get_raw_message(1).await?.payload, "acknowledged");
        Ok(())
    })
}
