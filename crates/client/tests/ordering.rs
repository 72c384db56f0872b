//! Order per key and dead letters through the typed options.

use std::time::Duration;

use natterjack_client::jetstream::ordering::{ConsumerConfigExt, DeadLetter, DeadLetterReason, OrderBy};
use natterjack_client::jetstream::stream::StreamConfig;

use crate::support::Server;
use crate::support::orders::{fill, orders, pull, with_orders};

#[tokio::test]
async fn a_key_waits_until_its_message_is_a_dead_letter() {
    let server = Server::start();
    let js = with_orders(&server).await;
    let dead = StreamConfig {
        name: "DEAD".into(),
        subjects: vec!["dead".into()],
        ..orders()
    };
    let dead = js.get_or_create_stream(&dead).await.unwrap();
    let config = pull("worker")
        .order_by(Some(OrderBy::Subject))
        .dead_letter(Some("dead"))
        .max_delayed(Some(9));
    let stored = js.create_consumer("ORDERS", &config).await.unwrap().config;
    assert_eq!(stored.settings().max_delayed, Some(9));
    let updated = js
        .create_or_update_consumer("ORDERS", &pull("worker").max_delayed(None))
        .await;
    let settings = updated.unwrap().config.settings();
    assert_eq!(
        (settings.max_delayed, settings.order_by),
        (None, Some(OrderBy::Subject))
    );
    fill(&js, 2).await;
    let (worker, wait) = (
        js.pull_consumer("ORDERS", "worker").unwrap(),
        Duration::from_secs(10),
    );
    let first = worker.next(wait).await.unwrap().unwrap();
    assert_eq!(DeadLetter::from_headers(first.headers()), None);
    assert!(worker.next(Duration::from_millis(100)).await.unwrap().is_none());
    first.term(Some("no such order")).await.unwrap();
    assert_eq!(worker.next(wait).await.unwrap().unwrap().payload(), "1");
    let letter = DeadLetter::from_headers(dead.get_raw_message(1).await.unwrap().headers()).unwrap();
    assert_eq!(
        [&letter.stream, &letter.consumer, &letter.subject],
        ["ORDERS", "worker", "orders.eu"]
    );
    assert_eq!((letter.seq, letter.deliveries, letter.hops), (1, 1, 1));
    assert_eq!(
        (letter.reason, letter.detail.as_deref()),
        (DeadLetterReason::Terminated, Some("no such order"))
    );
}
