//! A batch of direct gets fits its reader's `max_pending`.

use futures_util::StreamExt as _;
use natterjack_tests::{Outcome, Server, api, run};

#[test]
fn a_large_batch_ends_before_its_reader_is_a_slow_consumer() -> Outcome {
    run(async {
        let server = Server::with_config("max_pending: 1MB").await?;
        let client = server.client().await?;
        api(&client, "STREAM.CREATE.S", r#"{"name":"S","allow_direct":true}"#).await?;
        for _ in 0..30 {
            client.request("S", vec![0; 100_000].into()).await?;
        }
        let mut answers = client.subscribe("page").await?;
        for request in [
            r#"{"seq":1,"batch":30}"#,
            r#"{"seq":1,"batch":30,"max_bytes":9000000}"#,
        ] {
            client
                .publish_with_reply("$JS.API.DIRECT.GET.S", "page", request.into())
                .await?;
            let messages = (&mut answers).take_while(|answer| std::future::ready(answer.status.is_none()));
            assert_eq!(messages.count().await, 6, "{request}");
        }
        Ok(())
    })
}
