//! A planned change of leader misses nothing: each message and atomic batch is stored once and in order, although its
//! publisher never repeats it.
//!
//! The stream tasks hold and release the messages, and raft transfers the leadership. The order of these steps stands in for
//! `jetstream-server`'s relay, which needs the router.

use std::sync::Arc;

use natterjack_jsapi::headers::{BATCH_COMMIT, BATCH_ID, BATCH_SEQ};
use natterjack_stream_task::HandoverStep;

use super::cluster::{self, STREAM, SUBJECT};
use crate::checks::Checks;
use crate::clients::pub_ack_seq;
use crate::faults::hand_leadership;
use crate::healing::{await_check, require};
use crate::server::{Replica as _, ReplicaHandle};
use crate::time::{chance, random, sleep, us};
use crate::world::World;

const HANDOVERS: usize = 3;
const BATCH_LEN: usize = 3;
const INBOX: &str = "publisher";

/// Sends messages with and without a reply subject, and atomic batches between them. Their payloads are numbers.
#[derive(Default)]
struct Publisher {
    sent: u64,
    /// What the stream must have, in order.
    expected: Vec<String>,
    expected_acks: usize,
    open_batch: Vec<String>,
}

impl Publisher {
    fn send_some(&mut self, to: &ReplicaHandle) {
        for _ in 0..=random(4) {
            self.sent += 1;
            let payload = self.sent.to_string();
            if chance(33) {
                self.send_batched(to, payload);
            } else {
                let reply = chance(50).then_some(INBOX);
                to.stream.receive(SUBJECT, reply, "", &payload);
                self.expected_acks += usize::from(reply.is_some());
                self.expected.push(payload);
            }
        }
    }

    fn send_batched(&mut self, to: &ReplicaHandle, payload: String) {
        let (id, number) = (
            self.open_batch.first().unwrap_or(&payload),
            self.open_batch.len() + 1,
        );
        let reply = (number == BATCH_LEN).then_some(INBOX);
        let commit = reply
            .map(|_| format!("{BATCH_COMMIT}: 1\r\n"))
            .unwrap_or_default();
        let headers = format!("NATS/1.0\r\n{BATCH_ID}: {id}\r\n{BATCH_SEQ}: {number}\r\n{commit}\r\n");
        to.stream.receive(SUBJECT, reply, &headers, &payload);
        self.open_batch.push(payload);
        if reply.is_some() {
            self.expected_acks += 1;
            self.expected.append(&mut self.open_batch);
        }
    }

    /// The next step may find these messages queued, in flight or stored.
    async fn send_and_pause(&mut self, to: &ReplicaHandle) {
        self.send_some(to);
        sleep(us(random(3_000))).await;
    }
}

pub(super) async fn run(checks: &Arc<Checks>) {
    let world = cluster::new(checks, false);
    run_in(&world).await;
    world.end();
}

async fn run_in(world: &World) -> Option<()> {
    cluster::start(world).await?;
    let mut replies = world.client(INBOX.to_owned(), world.any_server());
    let mut publisher = Publisher::default();
    for _ in 0..HANDOVERS {
        if hand_over(world, &mut publisher).await.is_none() {
            world.checks().record(Err("a handover does not end".into()));
            return None;
        }
    }
    let mut acks = 0;
    let has_all = || {
        while let Ok(reply) = replies.try_recv() {
            acks += usize::from(pub_ack_seq(&reply.payload).is_some());
        }
        let content = world.with_leader(STREAM, |replica, _| replica.content());
        let messages = content.map(|content| content.messages).unwrap_or_default();
        let stored = Vec::from_iter(messages.into_iter().map(|(_, payload)| payload));
        let (expected, due) = (&publisher.expected, publisher.expected_acks);
        require(
            stored == *expected,
            &format!("handovers leave {stored:?} of {expected:?}"),
        )?;
        require(acks == due, &format!("handovers leave {acks} of {due} pub acks"))
    };
    await_check(world, has_all).await
}

async fn hand_over(world: &World, publisher: &mut Publisher) -> Option<()> {
    let (old, (successor, new)) = (cluster::leader(world)?, cluster::pick_follower(world)?);
    let replicas = world.replicas(STREAM);
    publisher.send_and_pause(&old).await;
    for (_, replica) in &replicas {
        replica.stream.ask(HandoverStep::Hold).await?;
    }
    publisher.send_and_pause(&old).await;
    let is_drained = || old.with(|replica, _| replica.group.is_drained());
    await_check(world, || require(is_drained(), "a leader does not drain")).await?;
    // Otherwise the transfer fails, and the old leader publishes its messages itself.
    if chance(80) {
        let has_changed = || {
            hand_leadership(world, STREAM, successor);
            publisher.send_some(&old);
            let has_changed = new.stream.is_leader() && !old.stream.is_leader();
            require(has_changed, "the leadership is not transferred")
        };
        await_check(world, has_changed).await?;
        publisher.send_and_pause(&new).await;
        let held = old.stream.ask(HandoverStep::TakeHeld).await?;
        publisher.send_and_pause(&new).await;
        new.stream.send(HandoverStep::Release(held));
    }
    for (_, replica) in &replicas {
        replica.stream.send(HandoverStep::Release(Vec::new()));
    }
    Some(())
}
