//! The walk-throughs of the examples. Has no logic of its own.
#![allow(dead_code, reason = "the examples' own entries are not used here")]

#[path = "../examples/anatomy.rs"]
mod anatomy;
#[path = "../examples/iot.rs"]
mod iot;
#[path = "../examples/kv.rs"]
mod kv;
#[path = "../examples/manage.rs"]
mod manage;
#[path = "../examples/object_store.rs"]
mod object_store;
#[path = "../examples/services.rs"]
mod services;
#[path = "../examples/take.rs"]
mod take;
#[path = "../examples/tour.rs"]
mod tour;

use natterjack_client::jetstream::consumer::AckPolicy;

use crate::support::Server;

/// Walks against a server and checks what the example says at the end.
macro_rules! walks {
    ($( $test:ident: $example:ident, $last:literal; )*) => {
        $(
            #[tokio::test]
            async fn $test() {
                let server = Server::start();
                let mut said = Vec::new();
                let done = $example::walk(&server.url(), &mut said).await;
                let said = String::from_utf8_lossy(&said);
                if let Err(stop) = done {
                    panic!("{stop}\n{said}");
                }
                assert!(said.ends_with($last), "{said}");
            }
        )*
    };
}

walks! {
    anatomy_of_an_application: anatomy, "nobody pays back\n3 orders handled\n";
    managing_streams_and_consumers: manage, "1 purged\nstreams left: 0\n";
    publishing_in_every_way: tour, "2 stored together\nvisits: 2\ntea is ready\n";
    taking_messages_in_every_way: take, "with the function 60\nin order 60\n";
    key_value_settings: kv, "now 2 m\n2 values so far\nkeys [\"pond.depth\"]\n";
    object_store_of_pictures: object_store, "latest is toads/night.png\nleft: latest\n";
    a_service_of_two_instances: services, "2 requests answered\n";
}

#[tokio::test]
#[ignore = "slow"]
async fn iot_with_each_ack_and_replay_policy() {
    for (ack, replay) in iot::WALKS {
        let server = Server::start();
        let mut said = Vec::new();
        let done = iot::walk(&server.url(), ack, replay, &mut said).await;
        let said = String::from_utf8_lossy(&said);
        if let Err(stop) = done {
            panic!("{stop}\n{said}");
        }
        assert!(
            ack != AckPolicy::None || said.contains("resumes with [7, 8, 9, 10]"),
            "{said}"
        );
    }
}
