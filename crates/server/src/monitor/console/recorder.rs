//! Samples this server's rates for the console's [`Recording`](natterjack_console::recording::Recording). The task of an
//! idle stream is not woken.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use natterjack_console::recording::{SLOT_MS, StreamSample};
use natterjack_jetstream_server::stream::Stream;
use natterjack_net::clock;
use tokio::time::{Instant, sleep, timeout_at};

use crate::server::Server;

/// How long the tasks of the streams may take to count their pending messages.
const STREAMS_TIMEOUT: Duration = Duration::from_secs(2);

/// The counters of a replica. The number of pending messages does not change unless one of them does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Counters {
    last_seq: u64,
    messages: u64,
    consumers: u64,
    deliveries: u64,
}

impl Counters {
    fn of(stream: &Stream) -> Self {
        let state = stream.state.lock();
        Self {
            last_seq: state.last_seq,
            messages: state.messages,
            consumers: state.consumer_count,
            deliveries: stream.activity.deliveries(),
        }
    }
}

#[derive(Debug)]
struct Seen {
    /// Keeps the stream's allocation, so that no other stream gets its address, which is this entry's key.
    _stream: Weak<Stream>,
    counters: Counters,
    pending: u64,
}

/// The state of the last sample, by the address of each replica.
type Replicas = HashMap<usize, Seen>;

/// Returns a sample of each stream with activity or a backlog. `seen` has the counters of the previous call, and gets
/// the current ones.
async fn sample_streams(server: &Server, seen: &mut Replicas) -> Vec<StreamSample> {
    let (mut before, mut samples) = (std::mem::take(seen), Vec::new());
    let deadline = Instant::now() + STREAMS_TIMEOUT;
    for account in server
        .jetstream()
        .map(|jetstream| jetstream.accounts())
        .unwrap_or_default()
    {
        for stream in account.streams() {
            tokio::task::consume_budget().await;
            let (key, counters) = (Arc::as_ptr(&stream).addr(), Counters::of(&stream));
            let last = before.remove(&key);
            let mut pending = last.as_ref().map_or(0, |last| last.pending);
            if counters.consumers == 0 {
                pending = 0;
            } else if last.as_ref().is_none_or(|last| last.counters != counters)
                && let Ok(all) = timeout_at(deadline, stream.consumer_stats()).await
            {
                pending = all.iter().map(|stats| stats.pending).fold(0, u64::saturating_add);
            }
            // A new replica starts with a rate of zero, since its messages may be from a snapshot.
            let last = last.map_or(counters, |last| last.counters);
            let stored = counters.last_seq.saturating_sub(last.last_seq) * u64::from(stream.is_leader());
            let delivered = counters.deliveries.saturating_sub(last.deliveries);
            if stored > 0 || delivered > 0 || pending > 0 {
                let (account, name) = (account.account.name.to_string(), stream.name.clone());
                samples.push(StreamSample {
                    account,
                    name,
                    stored,
                    delivered,
                    pending,
                });
            }
            seen.insert(
                key,
                Seen {
                    _stream: Arc::downgrade(&stream),
                    counters,
                    pending,
                },
            );
        }
    }
    samples
}

pub(crate) async fn run(server: Arc<Server>) {
    let now_ms = || clock::wall().0 / 1_000_000;
    let counters = &server.broker.counters;
    let (mut seen, mut clients, mut last) = (Replicas::new(), [0; 2], Instant::now());
    sample_streams(&server, &mut seen).await;
    loop {
        sleep(Duration::from_millis(
            (SLOT_MS - now_ms().rem_euclid(SLOT_MS)).unsigned_abs(),
        ))
        .await;
        let now_ms = now_ms();
        if !server.console.recording.lock().is_due(now_ms) {
            continue;
        }
        let elapsed = std::mem::replace(&mut last, Instant::now()).elapsed();
        let before = std::mem::replace(&mut clients, [counters.received.get().0, counters.sent.get().0]);
        let messages = [0, 1].map(|at| clients[at].saturating_sub(before[at]));
        let streams = sample_streams(&server, &mut seen).await;
        let elapsed_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
        server
            .console
            .recording
            .lock()
            .add(now_ms, elapsed_ms, messages, &streams);
    }
}
