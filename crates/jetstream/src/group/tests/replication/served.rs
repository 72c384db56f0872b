//! Consumers served by a follower, which delivers and receives acks while the leader logs the changes.

use natterjack_jsapi::ack::AckSubject;
use natterjack_jsapi::stream::Retention;
use natterjack_store::Seq;

use super::replicas::ReplicaPair;
use crate::group::tests::SECOND;

/// Pulls on the serving replica, and returns the ack subjects of the deliveries.
fn pull(pair: &mut ReplicaPair, count: usize) -> Vec<String> {
    let now = pair.now;
    let (at, id) = pair.serving("c").expect("somebody serves it");
    let replica = &mut pair.replicas[at];
    let body = format!(r#"{{"batch":{count}}}"#);
    replica
        .group
        .on_pull(id, now, b"in", body.as_bytes(), &mut replica.fx);
    while replica.group.run(now, &mut replica.fx, 1000) {}
    assert!(replica.fx.deliveries.is_empty(), "nothing is committed yet");
    pair.settle();
    let deliveries = std::mem::take(&mut pair.replicas[at].fx.deliveries);
    deliveries.into_iter().map(|(_, _, reply, _)| reply).collect()
}

fn ack(pair: &mut ReplicaPair, reply: &str, confirm_to: &[u8]) {
    let now = pair.now;
    let (at, id) = pair.serving("c").expect("somebody serves it");
    let replica = &mut pair.replicas[at];
    let ack = AckSubject::parse(reply.as_bytes()).unwrap();
    replica
        .group
        .on_ack(id, now, &ack, b"+ACK", Some(confirm_to), &mut replica.fx);
}

/// Advances the time beyond the ack wait, also for the follower's clock.
fn end_ack_waits(pair: &mut ReplicaPair) {
    pair.now = pair.now.plus(9 * SECOND);
    let (at, _) = pair.serving("c").expect("somebody serves it");
    let replica = &mut pair.replicas[at];
    replica.group.on_tick(pair.now, &mut replica.fx);
}

fn served_by_follower(retention: Retention) -> ReplicaPair {
    let mut pair = ReplicaPair::new(|c| c.retention = retention);
    pair.consumer("c");
    pair.settle();
    pair.hand_over("c", 1);
    pair.settle();
    assert_eq!(pair.serving("c").unwrap().0, 1, "the follower serves it");
    pair
}

#[test]
fn a_follower_serves_and_its_acks_remove_messages() {
    let mut pair = served_by_follower(Retention::WorkQueue);
    for _ in 0..5 {
        pair.publish("s.a", None);
    }
    pair.settle();
    let received = pull(&mut pair, 4);
    assert_eq!(received.len(), 4);
    for reply in &received[..3] {
        ack(&mut pair, reply, b"told");
    }
    assert!(
        pair.replicas[1].fx.sent.iter().all(|(to, _)| to != "told"),
        "nothing is on disk yet"
    );
    pair.settle();
    let confirmations = pair.replicas[1]
        .fx
        .sent
        .iter()
        .filter(|(to, _)| to == "told")
        .count();
    assert_eq!(confirmations, 3);
    assert_eq!(
        pair.leader().group.state().first_seq,
        4,
        "acknowledged messages are removed"
    );
    pair.assert_agree("after acks at the follower");
    // After the handover back to the leader, only unacknowledged messages are redelivered.
    pair.hand_over("c", 0);
    pair.settle();
    assert_eq!(pair.serving("c").unwrap().0, 0);
    end_ack_waits(&mut pair);
    let redelivered: Vec<Seq> = pull(&mut pair, 5)
        .iter()
        .map(|reply| Seq(AckSubject::parse(reply.as_bytes()).unwrap().stream_seq))
        .collect();
    assert_eq!(redelivered, [Seq(4), Seq(5)]);
    pair.end();
}

#[test]
fn clients_learn_that_another_server_serves() {
    let mut pair = served_by_follower(Retention::Limits);
    assert!(pull(&mut pair, 1).is_empty());
    pair.hand_over("c", 0);
    pair.settle();
    let sent = &pair.replicas[1].fx.sent;
    assert!(
        sent.iter()
            .any(|(to, text)| to == "in" && text.contains("409 Leadership Change")),
        "{sent:?}"
    );
    pair.end();
}

#[test]
fn a_follower_keeps_its_consumer_across_stream_leader_changes() {
    let mut pair = served_by_follower(Retention::Limits);
    for _ in 0..3 {
        pair.publish("s.a", None);
    }
    pair.settle();
    let received = pull(&mut pair, 2);
    ack(&mut pair, &received[0], b"told");
    // The report is lost with the leader.
    pair.swap_leader(0);
    pair.settle();
    assert_eq!(pair.serving("c").unwrap().0, 1, "it is the stream's leader now");
    pair.swap_leader(0);
    pair.settle();
    assert_eq!(pair.serving("c").unwrap().0, 1, "it keeps serving as a follower");
    assert_eq!(pull(&mut pair, 1).len(), 1, "the first two count as delivered");
    end_ack_waits(&mut pair);
    assert_eq!(pull(&mut pair, 5).len(), 3);
    pair.assert_agree("after two changes of leaders");
    pair.end();
}

#[test]
fn late_reports_are_void() {
    let mut pair = served_by_follower(Retention::Limits);
    pair.publish("s.a", None);
    pair.settle();
    let received = pull(&mut pair, 1);
    ack(&mut pair, &received[0], b"told");
    let now = pair.now;
    let follower = &mut pair.replicas[1];
    let report = follower.group.take_report(now, &mut follower.fx).unwrap();
    pair.hand_over("c", 0);
    pair.settle();
    pair.leader().group.on_report(2, &report, now);
    pair.settle();
    let info = pair.leader().group.consumer_info(1, now).unwrap();
    assert_eq!((info.delivered.consumer_seq, info.ack_floor.stream_seq), (1, 0));
    assert!(pair.replicas[1].fx.sent.iter().all(|(to, _)| to != "told"));
    pair.assert_agree("after a late report");
    pair.end();
}

#[test]
fn unreported_acks_are_not_confirmed_when_the_consumer_comes_back() {
    let mut pair = served_by_follower(Retention::Limits);
    pair.publish("s.a", None);
    pair.publish("s.a", None);
    pair.settle();
    let (received, now) = (pull(&mut pair, 2), pair.now);
    ack(&mut pair, &received[0], b"told");
    let follower = &mut pair.replicas[1];
    let _lost = follower.group.take_report(now, &mut follower.fx).unwrap();
    ack(&mut pair, &received[1], b"told");
    pair.hand_over("c", 1);
    pair.settle();
    end_ack_waits(&mut pair);
    assert_eq!(pull(&mut pair, 2).len(), 2);
    assert!(pair.replicas[1].fx.sent.iter().all(|(to, _)| to != "told"));
    pair.end();
}
