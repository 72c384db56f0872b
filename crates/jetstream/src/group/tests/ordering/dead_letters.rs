//! Blocked keys, redrives, and dead letters of expired messages.

use natterjack_jsapi::Nanos;
use natterjack_jsapi::extensions::redrive::{self, Redrive};
use natterjack_jsapi::extensions::{DEAD_LETTER, DEAD_LETTER_EXPIRED, ON_DEAD_LETTER, ORDER_BY};
use natterjack_jsapi::stream::StreamConfig;

use super::{SECOND, STORED, World, set};
use crate::Command;

/// A consumer whose key `s.a` is blocked by the dead letter of message 1, after a crash.
fn blocked() -> (World, u32) {
    let mut world = World::new(|_| {});
    world.publish("s.a", "1");
    world.publish("s.a", "2");
    let id = world.consumer("c", |config| {
        set(config, ORDER_BY, "subject");
        set(config, DEAD_LETTER, "dead");
        set(config, ON_DEAD_LETTER, "block");
    });
    let (_, reply) = world.pull_as(id, "a", 1).remove(0);
    world.ack(id, &reply, "+TERM");
    world.group.on_dead_letter_reply(id, 1, STORED, world.now);
    world.publish("s.b", "other");
    let (payload, reply) = world.pull_as(id, "a", 10).remove(0);
    assert_eq!(payload, "other");
    world.ack(id, &reply, "+ACK");
    let mut world = world.crash(|_| {});
    assert_eq!(world.pull_as(id, "a", 10), []);
    assert!(world.has_reason(id, "keys_blocked"));
    (world, id)
}

fn request() -> Redrive {
    let mut request = Redrive::default();
    (request.letter.seq, request.seq, request.subject) = (1, 1, "s.a".into());
    request.body.0 = b"again".to_vec();
    request
}

#[test]
fn a_skip_lets_a_blocked_key_go_on() {
    let (mut world, id) = blocked();
    assert_eq!(world.group.consumers().unblock(id, Some(2), world.now), 0);
    assert_eq!(world.group.consumers().unblock(id, Some(1), world.now), 1);
    world.settle();
    assert_eq!(world.take_deliveries(), ["2"]);
}

#[test]
fn a_redriven_message_goes_first_and_once_and_survives_crashes() {
    let (mut world, id) = blocked();
    assert_eq!(
        world.group.redrive(id, &request(), world.now),
        Ok(redrive::QUEUED)
    );
    world.settle();
    assert_eq!(world.take_deliveries(), ["again"]);
    world.checkpoint();

    let mut world = world.crash(|_| {});
    assert_eq!(
        world.group.redrive(id, &request(), world.now),
        Ok(redrive::WAITING)
    );
    world.advance(31 * SECOND);
    let held = world.pull_as(id, "b", 10);
    assert_eq!((held.len(), &*held[0].0), (1, "again"));
    world.ack(id, &held[0].1, "+ACK");
    assert_eq!(world.take_deliveries(), ["2"]);

    let mut world = world.crash(|_| {});
    assert_eq!(world.group.redrive(id, &request(), world.now), Ok(redrive::DONE));
    assert_eq!(world.group.state().last_seq, 3, "the stream has got nothing");
}

#[test]
fn an_invalid_redrive_is_refused() {
    let (mut world, id) = blocked();
    let changes: [fn(&mut Redrive); 5] = [
        |request| request.seq = u64::MAX,
        |request| request.subject = "s.a b".into(),
        |request| request.headers_len = 3,
        |request| request.headers_len = u64::MAX,
        |request| request.offset = 1,
    ];
    for change in changes {
        let mut request = request();
        change(&mut request);
        assert!(
            world.group.redrive(id, &request, world.now).is_err(),
            "{request:?}"
        );
    }
    world.settle();
    assert!(world.take_deliveries().is_empty());
}

#[test]
fn an_expired_message_stays_until_its_dead_letter_is_stored() {
    let brief = |config: &mut StreamConfig| config.max_age = Nanos::from_secs(5);
    let mut world = World::new(brief);
    let id = world.consumer("c", |config| {
        set(config, DEAD_LETTER, "dead");
        set(config, DEAD_LETTER_EXPIRED, "true");
    });
    let counting = world.consumer("d", |config| set(config, ORDER_BY, "subject"));
    world.publish("s.a", "processed");
    world.publish("s.a", "waiting");
    let (_, reply) = world.pull_as(id, "a", 1).remove(0);
    world.ack(id, &reply, "+ACK");
    world.advance(6 * SECOND);
    assert_eq!(world.status_of(counting).expired, 1);

    let mut world = world.crash(brief);
    world.advance(SECOND);
    assert_eq!(world.group.state().messages, 1);
    let (_, seq, headers) = world.fx.dead_letters.remove(0);
    assert!(seq == 2 && headers.contains("Reason: expired\r\n"), "{headers}");
    world.group.on_dead_letter_reply(id, 2, STORED, world.now);
    assert_eq!(world.pull_as(id, "a", 1), []);
    world.advance(SECOND);
    assert_eq!(world.group.state().messages, 0);
}

/// The payloads that a worker gets while it gives `answer` to each.
fn work(world: &mut World, id: u32, answer: &str) -> Vec<String> {
    world.settle();
    let (mut held, mut ran) = (world.take_with_replies(), Vec::new());
    held.extend(world.pull_as(id, "a", 100));
    while let Some((payload, reply)) = held.pop() {
        ran.push(payload);
        world.ack(id, &reply, answer);
        for (_, seq, _) in std::mem::take(&mut world.fx.dead_letters) {
            world.group.on_dead_letter_reply(id, seq, STORED, world.now);
        }
        world.settle();
        held.extend(world.take_with_replies());
    }
    ran
}

fn redrive_of(seq: u64, letter: u64) -> Redrive {
    let mut request = request();
    (request.seq, request.letter.seq, request.body.0) = (seq, letter, format!("again {seq}").into());
    request
}

#[test]
fn a_dead_letter_blocks_only_later_messages_and_returns_to_its_place() {
    for is_redriven_first in [false, true] {
        let mut world = World::new(|config| config.allow_msg_ttl = true);
        let id = world.consumer("c", |config| {
            set(config, ORDER_BY, "subject");
            set(config, DEAD_LETTER, "dead");
            set(config, ON_DEAD_LETTER, "block");
            set(config, DEAD_LETTER_EXPIRED, "true");
        });
        for n in 1..=40 {
            let ttl = if n == 39 { "1s" } else { "1h" };
            world.publish_with("s.a", &n.to_string(), &[("Nats-TTL", ttl)]);
        }
        world.advance(2 * SECOND);
        world.group.on_dead_letter_reply(id, 39, STORED, world.now);
        world.advance(SECOND);
        world.fx.dead_letters.clear();
        let mut ran = if is_redriven_first {
            Vec::new()
        } else {
            work(&mut world, id, "+ACK")
        };
        assert_eq!(
            world.group.redrive(id, &redrive_of(39, 1), world.now),
            Ok(redrive::QUEUED)
        );
        ran.extend(work(&mut world, id, "+ACK"));
        let expected = (1..=38)
            .map(|n| n.to_string())
            .chain(["again 39".into(), "40".into()]);
        assert_eq!(ran, Vec::from_iter(expected));
    }
}

#[test]
fn a_redriven_message_that_dies_again_blocks_those_behind_it() {
    let (mut world, id) = blocked();
    world.command(Command::Delete { seq: 2, erase: false });
    for seq in [1, 2] {
        assert_eq!(
            world.group.redrive(id, &redrive_of(seq, seq), world.now),
            Ok(redrive::QUEUED)
        );
    }
    assert_eq!(work(&mut world, id, "+TERM"), ["again 1"]);
    assert_eq!(
        world.group.redrive(id, &redrive_of(1, 3), world.now),
        Ok(redrive::QUEUED)
    );
    assert_eq!(work(&mut world, id, "+ACK"), ["again 1", "again 2"]);
}

#[test]
fn a_redriven_message_of_another_key_lifts_no_block() {
    let (mut world, id) = blocked();
    let mut other = request();
    other.subject = "s.other".into();
    assert_eq!(world.group.redrive(id, &other, world.now), Ok(redrive::QUEUED));
    assert_eq!(work(&mut world, id, "+ACK"), ["again"]);
}

#[test]
fn a_dead_letter_whose_original_a_new_consumer_has_processed_is_done() {
    let mut world = World::new(|_| {});
    world.publish("s.a", "1");
    let (id, mut request) = (
        world.consumer("c", |config| set(config, DEAD_LETTER, "dead")),
        request(),
    );
    request.time.0 = world.now.wall_ns;
    assert_eq!(
        world.group.redrive(id, &request, world.now),
        Ok(redrive::ORIGINAL)
    );
    assert_eq!(work(&mut world, id, "+ACK"), ["1"]);
    assert_eq!(world.group.redrive(id, &request, world.now), Ok(redrive::DONE));
}
