//! Findings about the streams of one server.

use natterjack_findings::rules;
use natterjack_tests::Outcome;
use serde_json::json;

use super::{add_stream, repeat, request, run, see, see_nothing, start};
use crate::storage::damage;

#[test]
#[ignore = "slow"]
fn a_full_stream_refuses_messages_and_batches() -> Outcome {
    run(async {
        let server = start().await?;
        let client = server.client().await?;
        let limited = json!({"max_msgs": 10, "discard": "new", "allow_atomic": true});
        add_stream(&client, "S", limited.clone()).await?;
        add_stream(&client, "BATCHED", limited).await?;
        // A lost race for a sequence is no fault.
        let expecting = "NATS/1.0\r\nNats-Expected-Last-Sequence: 5\r\n\r\n";
        repeat(
            &server,
            &format!("HPUB S {0} {0}\r\n{expecting}\r\n", expecting.len()),
            3,
        )
        .await?;
        see_nothing(&server).await?;
        repeat(&server, "PUB S 0\r\n\r\nPUB BATCHED 0\r\n\r\n", 10).await?;
        see(&server, rules::STREAM_FULL, "S").await?;
        repeat(&server, "PUB S 0\r\n\r\n", 1).await?;
        see(&server, rules::REFUSED_PUBLISHES, "S").await?;
        let batch = "NATS/1.0\r\nNats-Batch-Id: b\r\nNats-Batch-Sequence: 1\r\nNats-Batch-Commit: 1\r\n\r\n";
        repeat(
            &server,
            &format!("HPUB BATCHED {0} {0}\r\n{batch}\r\n", batch.len()),
            1,
        )
        .await?;
        see(&server, rules::REFUSED_PUBLISHES, "BATCHED").await?;
        let per_subject =
            json!({"max_msgs_per_subject": 2, "discard": "new", "discard_new_per_subject": true});
        for (name, config) in [("SMALL", json!({"max_msg_size": 1})), ("FEW", per_subject)] {
            add_stream(&client, name, config).await?;
            repeat(&server, &format!("PUB {name} 2\r\nxx\r\n"), 3).await?;
            see(&server, rules::REFUSED_PUBLISHES, name).await?;
        }
        Ok(())
    })
}

#[test]
fn an_origin_is_missing_or_far_ahead() -> Outcome {
    run(async {
        let server = start().await?;
        let client = server.client().await?;
        add_stream(&client, "ORPHAN", json!({"mirror": {"name": "MISSING"}})).await?;
        add_stream(&client, "S", json!({})).await?;
        repeat(&server, "PUB S 0\r\n\r\n", 12_000).await?;
        add_stream(
            &client,
            "SMALL",
            json!({"sources": [{"name": "S"}], "max_msgs": 5, "discard": "new"}),
        )
        .await?;
        see(&server, rules::SOURCE_DISCONNECTED, "ORPHAN").await?;
        see(&server, rules::SOURCE_LAGGING, "SMALL").await
    })
}

#[test]
fn nobody_takes_the_messages() -> Outcome {
    run(async {
        let server = start().await?;
        let client = server.client().await?;
        add_stream(&client, "EVENTS", json!({"retention": "interest"})).await?;
        repeat(&server, "PUB EVENTS 0\r\n\r\n", 1).await?;
        see(&server, rules::NO_INTEREST, "EVENTS").await?;

        // Only an incoming stream takes a message with an old timestamp.
        let (mut jobs, time) = (
            json!({"name": "JOBS", "retention": "workqueue"}),
            "2020-01-01T00:00:00Z",
        );
        jobs["metadata"] = json!({"natterjack.incoming": time});
        add_stream(&client, "JOBS", jobs.clone()).await?;
        let fill = json!({"after": 0, "messages": [{"subject": "JOBS", "seq": 1, "time": time}]});
        request(&client, "STREAM.FILL.JOBS", &fill).await?;
        jobs["metadata"] = json!({});
        request(&client, "STREAM.UPDATE.JOBS", &jobs).await?;
        see(&server, rules::OLD_WORK, "JOBS").await
    })
}

#[test]
fn a_message_is_damaged() -> Outcome {
    run(async {
        let mut server = start().await?;
        add_stream(&server.client().await?, "S", json!({})).await?;
        let context = server.jetstream().await?;
        // The large one makes the stream write a checkpoint when it stops.
        for body in [damage::body(1), "x".repeat(300 * 1024)] {
            context.publish("S", body.into()).await?.await?;
        }
        server.terminate().await?;
        damage::flip(server.dir(), 1)?;
        server.restart().await?;
        see(&server, rules::DAMAGED_MESSAGES, "S").await?;
        see(&server, rules::SERVER_UNHEALTHY, "n1").await
    })
}
