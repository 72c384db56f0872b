//! Lifetimes of consumers, pull requests and schedules, as clients of nats-server expect them.

use natterjack_jsapi::Nanos;
use natterjack_jsapi::stream::{Retention, StreamConfig};

use crate::batching::BatchLimits;
use crate::group::tests::{Outcome, SECOND, Ticket, World};

fn interest(config: &mut StreamConfig) {
    config.retention = Retention::Interest;
    config.allow_msg_schedules = true;
    config.allow_rollup_hdrs = true;
}

#[test]
fn consumers_in_memory_end_with_the_server() {
    let mut world = World::new(interest);
    for round in 1..=2 {
        world.consumer("m", |c| c.mem_storage = true);
        if round == 1 {
            world.consumer("d", |_| {});
        }
        world.publish("s.a", "x");
        world = world.restart(interest);
        world.settle();
        let consumers = world.group.consumers();
        assert!(consumers.lookup("m").is_none() && consumers.lookup("d").is_some());
    }
    // The deleted memory consumers no longer retain messages.
    let id = world.group.consumers().lookup("d").unwrap();
    assert_eq!(world.pull(id, "2").len(), 2);
    world.ack(id, "$JS.ACK.S.d.1.1.1.0.0", "+ACK");
    world.ack(id, "$JS.ACK.S.d.1.2.2.0.0", "+ACK");
    assert_eq!(world.group.state().messages, 0);
}

#[test]
fn an_unacknowledged_message_outlives_a_memory_consumer() {
    let mut world = World::new(interest);
    world.consumer("m", |c| c.mem_storage = true);
    world.publish("s.a", "x");
    for _ in 0..3 {
        world = world.restart(interest);
        world.settle();
    }
    let id = world.consumer("m", |c| c.mem_storage = true);
    assert_eq!(world.pull(id, "1"), ["x"]);
}

#[test]
fn a_pull_whose_client_left_keeps_no_consumer_alive() {
    let mut world = World::new(|_| {});
    let id = world.consumer("e", |c| {
        c.durable_name.clear();
        c.inactive_threshold = Nanos::from_secs(2);
    });
    world.pull(id, r#"{"batch":5,"expires":30000000000}"#);
    world.advance(3 * SECOND);
    assert!(
        world.group.consumers().lookup("e").is_some(),
        "its client is still subscribed"
    );
    world.fx.without_interest.insert("in".into());
    world.advance(3 * SECOND);
    assert!(world.group.consumers().lookup("e").is_none());
}

#[test]
fn an_unacknowledged_message_delays_inactivity_by_one_ack_wait() {
    for (ack_wait, threshold) in [(5, 2), (2, 5), (3, 3)] {
        let mut world = World::new(|_| {});
        let id = world.consumer("c", |c| {
            c.ack_wait = Nanos::from_secs(ack_wait);
            c.inactive_threshold = Nanos::from_secs(threshold);
        });
        world.publish("s.a", "job");
        assert_eq!(world.pull(id, "1"), ["job"]);
        (1..2 * (ack_wait + threshold)).for_each(|_| world.advance(SECOND / 2));
        assert_eq!(world.group.consumers().len(), 1, "{ack_wait} {threshold}");
        world.advance(SECOND);
        assert_eq!(world.group.consumers().len(), 0, "{ack_wait} {threshold}");
    }
}

#[test]
fn samples_count_from_the_delivery() {
    let mut world = World::new(|_| {});
    let id = world.consumer("c", |c| c.sample_freq = "100%".into());
    world.publish("s.a", "x");
    world.advance(5 * SECOND);
    world.pull(id, "1");
    world.advance(SECOND / 10);
    world.ack(id, "$JS.ACK.S.c.1.1.1.0.0", "+ACK");
    let sample = world.fx.advisory_bodies.last().unwrap();
    assert!(sample.contains(r#""ack_time":100000000"#), "{sample}");
}

#[test]
fn a_heartbeat_ends_a_partly_served_no_wait_request() {
    let mut world = World::new(|_| {});
    let id = world.consumer("c", |c| c.max_ack_pending = 1);
    world.publish("s.a", "1");
    world.publish("s.a", "2");
    let body = r#"{"batch":2,"no_wait":true,"expires":5000000000,"idle_heartbeat":1000000000}"#;
    assert_eq!(world.pull(id, body), ["1"]);
    assert_eq!(world.status("in"), None);
    world.advance(SECOND);
    assert_eq!(world.status("in").as_deref(), Some("NATS/1.0 404 No Messages"));
}

#[test]
fn a_batch_that_is_full_can_still_be_ended() {
    let mut world = World::new(|c| c.allow_atomic = true);
    let limits = BatchLimits {
        messages_max: 3,
        ..BatchLimits::default()
    };
    world.group.set_batch_limits(limits);
    let mut send = |seq: &str, commit: Option<&str>| {
        let mut fields = vec![("Nats-Batch-Id", "b"), ("Nats-Batch-Sequence", seq)];
        fields.extend(commit.map(|how| ("Nats-Batch-Commit", how)));
        world.publish_with("s.a", seq, &fields)
    };
    for seq in ["1", "2", "3"] {
        assert_eq!(send(seq, None), "");
    }
    let stored = send("4", Some("eob"));
    assert!(
        stored.contains(r#""seq":3"#) && stored.contains(r#""count":3"#),
        "{stored}"
    );
    for seq in ["1", "2", "3"] {
        send(seq, None);
    }
    assert!(
        send("4", Some("1")).contains("10199"),
        "a fourth message does not fit"
    );
}

#[test]
fn a_schedule_without_interest_waits_for_its_time() {
    let mut world = World::new(interest);
    let id = world.consumer("c", |c| c.filter_subject = "s.a".into());
    let other = world.consumer("other", |c| c.filter_subject = "s.b".into());
    let at = natterjack_jsapi::GoTime(world.now.wall_ns + 5_000_000_000);
    let at = format!("@at {at}");
    for (plan, target) in [("s.plan.1", "s.a"), ("s.plan.2", "s.unheard")] {
        world.publish_with(
            plan,
            "x",
            &[("Nats-Schedule", &at), ("Nats-Schedule-Target", target)],
        );
    }
    // Deleting a consumer releases messages, but not the schedules.
    world.command(crate::Command::ConsumerDelete { id: other });
    assert_eq!(world.group.state().messages, 2);
    world.advance(6 * SECOND);
    assert_eq!(
        world.group.state().messages,
        1,
        "both schedules are completed, and one target has interest"
    );
    assert_eq!(world.pull(id, "1"), ["x"]);
}

#[test]
fn a_reset_is_answered_once_it_is_on_disk() {
    let mut world = World::new(|_| {});
    let id = world.consumer("c", |_| {});
    world.publish("s.a", "1");
    world.pull(id, "1");
    world.ack(id, "$JS.ACK.S.c.1.1.1.0.0", "+ACK");
    let delivered = |world: &mut World| {
        let info = world.group.consumer_info(id, world.now).unwrap();
        info.delivered.stream_seq
    };
    world.group.propose_reset(id, 1, Some(Ticket(77)));
    assert_eq!(delivered(&mut world), 1, "nothing is on disk yet");
    assert_eq!(world.settle(), [(Ticket(77), Outcome::Consumer(id))]);
    assert_eq!(delivered(&mut world), 0);
    let mut world = world.crash(|_| {});
    assert_eq!(delivered(&mut world), 0);
    assert_eq!(world.pull(id, "1"), ["1"]);
}
