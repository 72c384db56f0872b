//! Readers that meet offloaded messages. The models of consumers also run over [`store`].

mod store;

use natterjack_jsapi::Nanos;
use natterjack_jsapi::consumer::{AckPolicy, ConsumerConfig, DeliverPolicy};
use natterjack_jsapi::extensions::{DEAD_LETTER, ORDER_BY};
use natterjack_jsapi::json;
use natterjack_jsapi::request::MsgGet;
use natterjack_jsapi::stream::StreamSource;
use natterjack_store::Seq;

use self::store::{Tier, cold_reads, set};
pub(super) use self::store::{at_random, run, wrap};
use super::{SECOND, World};
use crate::Command;
use crate::direct::{self, Answer, Lookup, Step};
use crate::source::Next;

const NO_WAIT: &str = r#"{"batch":10,"no_wait":true}"#;

/// A stream with the messages 1 to 4, each on its own subject, of which `cold` are not at hand.
fn lacking(cold: &[u64]) -> World {
    set(Tier::Lacks(cold.to_vec()));
    let mut world = World::new(|_| {});
    for n in 1..=4 {
        world.publish_with(&format!("s.{n}"), &n.to_string(), &[("K", &(n % 2).to_string())]);
    }
    world
}

fn add_setting(config: &mut ConsumerConfig, key: &str, value: &str) {
    config.metadata.insert(key.into(), value.into());
}

impl World {
    /// Ends a fetch, after which only `cold` are not at hand. Returns the deliveries.
    fn fetch(&mut self, cold: &[u64]) -> Vec<String> {
        set(Tier::Lacks(cold.to_vec()));
        self.group.on_fetched(self.now);
        self.settle();
        self.take_deliveries()
    }

    fn waits_for_tier(&mut self, id: u32) -> bool {
        let reasons = self.group.consumers().explain(id, self.now);
        reasons.iter().any(|reason| reason.name == "tier")
    }
}

#[test]
fn only_the_consumer_of_a_cold_message_waits() {
    let kinds: [fn(&mut ConsumerConfig); 4] = [
        |_| {},
        |config| config.headers_only = true,
        |config| add_setting(config, ORDER_BY, "subject"),
        |config| {
            config.deliver_policy = DeliverPolicy::LastPerSubject;
            config.filter_subject = "s.*".into();
        },
    ];
    for kind in kinds {
        let mut world = lacking(&[2]);
        let id = world.consumer("c", kind);
        let other = world.consumer("other", |config| config.filter_subject = "s.3".into());
        assert_eq!(world.pull(id, NO_WAIT), ["1"]);
        assert_eq!(world.status("in"), None);
        assert_eq!(world.group.consumer_info(id, world.now).unwrap().num_pending, 3);
        assert!(world.waits_for_tier(id));
        assert_eq!(world.pull(other, "1"), ["3"]);
        assert_eq!(world.fetch(&[]), ["2", "3", "4"]);
        assert_eq!(world.status("in").unwrap(), "NATS/1.0 404 No Messages");
        assert!(!world.waits_for_tier(id));
    }
}

/// A watcher of the keys 1 to 3, whose second value is offloaded. Key 1 is overwritten, and then key 2.
fn watcher_of_overwritten_keys() -> (World, u32) {
    set(Tier::Lacks(vec![2]));
    let mut world = World::new(|config| config.max_msgs_per_subject = 1);
    for n in 1..=3 {
        world.publish(&format!("s.{n}"), &n.to_string());
    }
    let id = world.consumer("watcher", |config| {
        config.durable_name.clear();
        (config.ack_policy, config.mem_storage) = (AckPolicy::None, true);
        config.inactive_threshold = Nanos::from_secs(600);
        config.deliver_policy = DeliverPolicy::LastPerSubject;
        config.filter_subject = "s.*".into();
    });
    world.publish("s.1", "new 1");
    world.publish("s.2", "new 2");
    (world, id)
}

#[test]
fn a_watcher_waits_for_an_offloaded_value_that_is_overwritten() {
    let (mut world, id) = watcher_of_overwritten_keys();
    assert_eq!(world.pull(id, "5"), ["1"]);
    assert_eq!(world.fetch(&[]), ["2", "3", "new 1", "new 2"]);
}

#[test]
fn a_watcher_keeps_a_fetched_value_that_the_tier_then_drops() {
    let (mut world, id) = watcher_of_overwritten_keys();
    world.fetch(&[]);
    world.fetch(&[2]);
    assert_eq!(world.pull(id, "5"), ["1", "2", "3", "new 1", "new 2"]);
}

#[test]
fn a_watcher_gives_up_an_overwritten_value_that_never_arrives() {
    let (mut world, id) = watcher_of_overwritten_keys();
    assert_eq!(world.pull(id, "5"), ["1"]);
    world.advance(59 * SECOND);
    assert!(world.take_deliveries().is_empty());
    world.advance(2 * SECOND);
    assert_eq!(world.take_deliveries(), ["3", "new 1", "new 2"]);
    assert_eq!(world.group.consumer_info(id, world.now).unwrap().num_pending, 0);
}

#[test]
fn a_pull_without_waiting_times_out_instead_of_finding_nothing() {
    let with_expiry = r#"{"batch":10,"no_wait":true,"expires":6000000000,"idle_heartbeat":2500000000}"#;
    for (body, seconds) in [(NO_WAIT, 4), (with_expiry, 6)] {
        let mut world = lacking(&[2]);
        let id = world.consumer("c", |_| {});
        assert_eq!(world.pull(id, body), ["1"]);
        for _ in 0..seconds {
            assert!(world.status("in").is_none_or(|line| line.contains("Heartbeat")));
            world.advance(SECOND);
        }
        assert_eq!(world.status("in").unwrap(), "NATS/1.0 408 Request Timeout");
    }
}

#[test]
fn a_push_consumer_sends_heartbeats_and_retries_once_a_second() {
    let mut world = lacking(&[1]);
    let id = world.consumer("c", |config| {
        (config.deliver_subject, config.ack_policy) = ("out".into(), AckPolicy::None);
        config.idle_heartbeat = Nanos::from_secs(2);
    });
    world.group.consumers().on_interest(id, world.now, true);
    world.settle();
    let before = cold_reads();
    for _ in 0..5 {
        let due = world.group.next_deadline_ns(world.now).unwrap();
        assert_eq!(due - world.now.mono_ns, SECOND);
        world.advance(SECOND);
    }
    assert_eq!(cold_reads() - before, 5);
    assert_eq!(world.status("out").unwrap(), "NATS/1.0 100 Idle Heartbeat");
    set(Tier::Lacks(Vec::new()));
    world.advance(SECOND);
    assert_eq!(world.take_deliveries(), ["1", "2", "3", "4"]);
}

#[test]
fn a_cold_redelivery_stays_pending_across_a_restart() {
    let mut world = lacking(&[]);
    let id = world.consumer("c", |_| {});
    assert_eq!(world.pull(id, "1"), ["1"]);
    world.advance(SECOND);
    world.fetch(&[1]);
    let mut world = world.restart(|_| {});
    world.advance(60 * SECOND);
    assert!(world.pull(id, "1").is_empty());
    assert_eq!(
        world.group.consumer_info(id, world.now).unwrap().num_ack_pending,
        1
    );
    assert_eq!(world.fetch(&[]), ["1"]);
}

#[test]
fn header_keys_are_rebuilt_from_one_message_at_a_time() {
    let mut world = lacking(&[]);
    let id = world.consumer("c", |config| add_setting(config, ORDER_BY, "header:K"));
    assert_eq!(world.pull(id, NO_WAIT), ["1", "2"]);
    world.advance(SECOND);
    world.fetch(&[1, 2, 3, 4]);
    let mut world = world.restart(|_| {});
    assert!(world.pull(id, "5").is_empty());
    for cold in [[2, 3, 4], [1, 3, 4], [1, 2, 4], [1, 2, 3]] {
        assert!(world.waits_for_tier(id));
        assert!(world.fetch(&cold).is_empty());
    }
    assert!(!world.waits_for_tier(id));
    world.fetch(&[]);
    world.ack(id, "$JS.ACK.S.c.1.2.2.0.0", "+ACK");
    world.advance(SECOND);
    assert_eq!(world.take_deliveries(), ["4"]);
}

#[test]
fn a_dead_letter_waits_for_its_message_without_failing() {
    let mut world = lacking(&[]);
    let id = world.consumer("c", |config| add_setting(config, DEAD_LETTER, "dead"));
    assert_eq!(world.pull(id, "1"), ["1"]);
    world.fetch(&[1]);
    world.ack(id, "$JS.ACK.S.c.1.1.1.0.0", "+TERM");
    world.advance(SECOND);
    assert!(world.fx.dead_letters.is_empty() && world.waits_for_tier(id));
    let status = world.group.consumers().status(id, world.now).unwrap();
    assert_eq!(status.dead_letters.unwrap().failed_attempts, 0);
    world.fetch(&[]);
    assert_eq!(world.fx.dead_letters.len(), 1);
}

fn request(body: &str) -> MsgGet {
    json::from_slice(body.as_bytes()).unwrap()
}

/// The sequence and the pending count of each message of the response, and its status.
fn get(world: &mut World, request: &MsgGet) -> (Vec<(u64, usize)>, String) {
    let (mut lookup, mut found) = (Lookup::new(request, 1 << 20), Vec::new());
    loop {
        let (many, is_done) = match lookup.advance(world.group.store(), request) {
            Ok(Step::Done(Answer::One(message))) => return (vec![(message.seq().0, 0)], String::new()),
            Ok(Step::Done(Answer::Many(many))) => (many, true),
            Ok(Step::Waits(many)) => (many, false),
            Err(status) => return (found, status.to_owned()),
        };
        let total = usize::try_from(many.pending).unwrap() + many.messages.len();
        found.extend(many.messages.iter().map(|m| m.seq().0).zip((0..total).rev()));
        if is_done {
            return (found, lookup.end_of_batch(&many, many.pending));
        }
    }
}

#[test]
fn gets_have_the_same_answers_when_they_wait() {
    let mut world = lacking(&[]);
    for n in 5..=30 {
        world.publish(&format!("s.{}", n % 7), "payload");
    }
    world.command(Command::Delete { seq: 9, erase: false });
    let requests = [
        r#"{"seq":3}"#,
        r#"{"seq":9}"#,
        r#"{"last_by_subj":"s.2"}"#,
        r#"{"last_by_subj":"s.*"}"#,
        r#"{"next_by_subj":"s.2","seq":3}"#,
        r#"{"start_time":"1970-01-01T00:00:01Z"}"#,
        r#"{"seq":2,"batch":100}"#,
        r#"{"seq":2,"batch":12}"#,
        r#"{"seq":31,"batch":12}"#,
        r#"{"seq":1,"batch":100,"max_bytes":150}"#,
        r#"{"next_by_subj":"s.1","batch":3}"#,
        r#"{"multi_last":["s.*"]}"#,
        r#"{"multi_last":["s.*"],"batch":4,"up_to_seq":20}"#,
    ]
    .map(request);
    let expected = requests.each_ref().map(|request| get(&mut world, request));
    at_random(|| {
        for _ in 0..20 {
            assert_eq!(
                requests.each_ref().map(|request| get(&mut world, request)),
                expected
            );
        }
    });
    set(Tier::Lacks(vec![3]));
    let step = Lookup::new(&requests[0], 1 << 20).advance(world.group.store(), &requests[0]);
    assert!(matches!(step, Ok(Step::Waits(_))));
}

#[test]
fn a_get_of_many_subjects_fails_rather_than_omit_one() {
    let mut world = lacking(&[2]);
    let request = request(r#"{"multi_last":["s.*"]}"#);
    let mut lookup = Lookup::new(&request, 1 << 20);
    assert!(matches!(
        lookup.advance(world.group.store(), &request),
        Ok(Step::Waits(_))
    ));
    world.publish("s.2", "newer");
    world.command(Command::Delete { seq: 2, erase: false });
    let rest = lookup.advance(world.group.store(), &request);
    assert_eq!(rest.err(), Some(direct::TIER_UNAVAILABLE));
}

#[test]
fn a_mirror_stops_before_a_cold_message_and_reports_its_lag() {
    let mut origin = lacking(&[3]);
    let mut mirror = World::new(|config| {
        config.subjects.clear();
        config.mirror = Some(StreamSource {
            name: "ORIGIN".into(),
            ..StreamSource::default()
        });
    });
    let key = mirror.group.upstream_keys().next().unwrap().to_owned();
    for (cold, last, lag) in [(vec![3], 2, 2), (vec![3], 2, 2), (vec![], 4, 0)] {
        set(Tier::Lacks(cold));
        let Next::Read(request) = mirror.group.next_upstream_step(&key, mirror.now) else {
            panic!("expected a read request");
        };
        let page = origin.group.read_page(&request).unwrap();
        mirror.group.take_page(&key, mirror.now, &page);
        mirror.settle();
        let state = mirror.group.store().state();
        assert_eq!((state.last_seq, state.msgs), (Seq(last), last));
        assert_eq!(mirror.group.info(mirror.now).mirror.unwrap().lag, lag);
    }
}
