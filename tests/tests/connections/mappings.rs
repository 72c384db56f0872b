//! Subject mappings whose outcome depends on chance, which transcripts cannot record.

use futures_util::StreamExt as _;
use natterjack_tests::{Outcome, Server, run};

#[test]
fn the_rest_is_dropped_only_if_the_source_is_a_destination() -> Outcome {
    run(async {
        let config = "mappings { lossy: {dest: lossy, weight: 50%}, split: {dest: other, weight: 50%} }";
        let server = Server::with_config(config).await?;
        let client = server.client().await?;
        let mut heard = client.subscribe(">").await?;
        for (subject, wanted) in [("lossy", 100..300), ("split", 400..401)] {
            for _ in 0..400 {
                client.publish(subject, "".into()).await?;
            }
            client.publish("end", "".into()).await?;
            let before_end =
                (&mut heard).take_while(|message| std::future::ready(message.subject.as_str() != "end"));
            let count = before_end.count().await;
            assert!(wanted.contains(&count), "{count} on {subject}");
        }
        Ok(())
    })
}
