//! Log replication to one follower. Append requests are pipelined, so the leader does not wait for the follower's sync
//! before it sends more entries.
//!
//! ```text
//!   openraft's requests ─▶ optional delay ─▶ sent in order ─▶ responses in order ─▶ openraft
//! ```
//!
//! Two kinds of request are delayed by a few milliseconds. A request that only advances the commit index waits for
//! entries to piggyback on. Small batches for a follower that the quorum does not need wait to be merged with later
//! ones (see `lazy_replication`).
//!
//! Invariant: a request never overtakes an earlier one. Small and large requests use different channels, so a large
//! request waits until the small ones are answered, and small requests follow large ones on the bulk channel.
//!
//! The pipeline ends with the first error, conflict or partial success, and openraft starts a new one from the last
//! confirmed entry. It has no durable state.

use std::collections::VecDeque;
use std::future::{Pending, pending, poll_fn};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesOrdered, Stream};
use futures_util::{FutureExt as _, StreamExt as _};
use natterjack_store::EntryBody;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, StreamAppendResult};
use openraft::{AsyncRuntime, Instant as _};

use super::body::Body;
use super::network::{Connection, Transport, Way};
use super::types::{MemberTypes, RaftLogId};

/// Maximum number of unanswered requests. A follower handles more than twice as many concurrent calls per group.
const AHEAD_MAX: usize = 7;
/// How long a request that only advances the commit index waits for entries to piggyback on.
const NEWS_WAIT: Duration = Duration::from_millis(2);
/// How long entries are delayed for a follower that the quorum does not need.
const SPARE_WAIT: Duration = Duration::from_millis(2);
/// Minimum number of messages that counts as a batch. Replication is lazy only while batches arrive, since it gains
/// little otherwise.
const BATCH_MESSAGES_MIN: u32 = 16;
/// Time without a batch after which lazy replication stops.
const BATCHES_END: Duration = Duration::from_millis(10);
/// Maximum size of a delayed request, in bytes. Larger requests gain nothing from sharing a sync.
const SPARE_BYTES_MAX: usize = 96 * 1024;
/// The pipeline accepts no new request while its oldest one has been unanswered for this long. openraft credits a
/// response to all requests made before it arrived, so this limits how far the leader can overestimate its lease.
const LATE: Duration = Duration::from_millis(100);

type Answer<Rt> = io::Result<AppendEntriesResponse<MemberTypes<Rt>>>;
type Wait<Rt> = <Rt as AsyncRuntime>::Timeout<(), Pending<()>>;
pub(super) type Told<Rt> = io::Result<StreamAppendResult<MemberTypes<Rt>>>;

/// A request that awaits its response.
struct Sent<Rt: AsyncRuntime> {
    at: Rt::Instant,
    prev: Option<RaftLogId>,
    last: Option<RaftLogId>,
    /// Whether its entries were delayed by lazy replication.
    has_waited: bool,
}

/// The next request to send, and its delay.
struct Next<Rt: AsyncRuntime> {
    request: AppendEntriesRequest<MemberTypes<Rt>>,
    wait: Option<Pin<Box<Wait<Rt>>>>,
    /// Whether lazy replication delays, or has delayed, its entries.
    is_spare: bool,
    /// The encoded request, once the delay is over.
    body: Option<Bytes>,
}

/// Returns the number of messages in `request`, if it contains only messages and is small enough to be delayed.
fn small_messages<Rt: AsyncRuntime>(request: &AppendEntriesRequest<MemberTypes<Rt>>) -> Option<u32> {
    let (mut messages, mut bytes) = (0_u32, 0);
    for entry in &request.entries {
        let Body::Entry(EntryBody::Messages(batch)) = &entry.payload else {
            return None;
        };
        messages = messages.saturating_add(batch.count);
        bytes += batch.body.len();
    }
    (messages > 0 && bytes <= SPARE_BYTES_MAX).then_some(messages)
}

/// Returns the last entry of `request`, or its previous log id if it has no entries.
fn last_of<Rt: AsyncRuntime>(request: &AppendEntriesRequest<MemberTypes<Rt>>) -> Option<RaftLogId> {
    let last = request.entries.last().map(|entry| entry.log_id);
    last.or(request.prev_log_id)
}

/// The pipelined requests of one connection, until one fails.
pub(super) struct Appends<Rt: AsyncRuntime, S, T> {
    connection: Connection<T>,
    /// openraft's requests, or `None` once that stream has ended.
    requests: Option<S>,
    next: Option<Next<Rt>>,
    sent: VecDeque<Sent<Rt>>,
    answers: FuturesOrdered<BoxFuture<'static, Answer<Rt>>>,
    /// The channel of the last request sent.
    way: Way,
    /// Whether the last undelayed request was answered within [`LAZY_DELAY`].
    was_prompt: bool,
    /// When the last request with a batch of messages arrived.
    batched_at: Option<Rt::Instant>,
}

impl<Rt, S, T> Appends<Rt, S, T>
where
    Rt: AsyncRuntime,
    S: Stream<Item = AppendEntriesRequest<MemberTypes<Rt>>> + Unpin,
    T: Transport,
{
    pub(super) fn new(connection: Connection<T>, requests: S) -> Self {
        Self {
            connection,
            requests: Some(requests),
            next: None,
            sent: VecDeque::new(),
            answers: FuturesOrdered::new(),
            way: Way::Quick,
            was_prompt: false,
            batched_at: None,
        }
    }

    /// Returns the next response, and the pipeline if it can continue. It cannot after an error, or if the follower did
    /// not accept the whole request.
    pub(super) async fn answer(mut self) -> Option<(Told<Rt>, Option<Self>)> {
        let (answer, sent) = poll_fn(|context| self.poll(context)).await?;
        if !sent.has_waited {
            self.was_prompt = sent.at.elapsed() < SPARE_WAIT;
        }
        if answer.is_ok() && sent.prev != sent.last {
            self.connection.record_answer_time(sent.at.elapsed());
        }
        let told = answer.map(|answer| answer.into_stream_result(sent.prev, sent.last));
        let goes_on = matches!(&told, Ok(Ok(matching)) if *matching == sent.last);
        Some((told, goes_on.then_some(self)))
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<(Answer<Rt>, Sent<Rt>)>> {
        loop {
            if let Poll::Ready(Some(answer)) = self.answers.poll_next_unpin(context) {
                return Poll::Ready(self.sent.pop_front().map(|sent| (answer, sent)));
            }
            if self.poll_request(context).is_ready() {
                continue;
            }
            if self.poll_send(context).is_ready() {
                continue;
            }
            let is_over = self.requests.is_none() && self.next.is_none() && self.sent.is_empty();
            return if is_over { Poll::Ready(None) } else { Poll::Pending };
        }
    }

    /// Takes the next request from openraft, unless the pipeline is full or a request is still waiting to be sent.
    fn poll_request(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let is_late = self.sent.front().is_some_and(|sent| sent.at.elapsed() > LATE);
        let is_full = is_late || self.sent.len() >= AHEAD_MAX;
        let is_news = |next: &Next<Rt>| next.wait.is_some() && !next.is_spare;
        if is_full || !self.next.as_ref().is_none_or(is_news) {
            return Poll::Pending;
        }
        let Some(requests) = self.requests.as_mut() else {
            return Poll::Pending;
        };
        let Poll::Ready(request) = requests.poll_next_unpin(context) else {
            return Poll::Pending;
        };
        match request {
            // This replaces a delayed commit update, since it carries the commit index too.
            Some(request) => {
                let is_spare = self.may_wait(&request);
                let wait = if request.entries.is_empty() {
                    Some(NEWS_WAIT)
                } else {
                    is_spare.then_some(SPARE_WAIT)
                };
                self.next = Some(Next {
                    request,
                    wait: wait.map(|wait| Box::pin(Rt::timeout(wait, pending()))),
                    is_spare,
                    body: None,
                });
            }
            None => {
                self.requests = None;
                if let Some(next) = self.next.as_mut() {
                    next.wait = None;
                }
            }
        }
        Poll::Ready(())
    }

    /// Whether `request` may be delayed, because a quorum can commit it without this follower.
    fn may_wait(&mut self, request: &AppendEntriesRequest<MemberTypes<Rt>>) -> bool {
        let (Some(messages), Some(last)) = (small_messages(request), last_of(request)) else {
            return false;
        };
        if messages >= BATCH_MESSAGES_MIN {
            self.batched_at = Some(Rt::Instant::now());
        }
        let is_slow = |sent: &Sent<Rt>| sent.has_waited || sent.at.elapsed() >= SPARE_WAIT;
        let is_prompt = self.was_prompt && !self.sent.iter().any(is_slow);
        self.batched_at.is_some_and(|at| at.elapsed() < BATCHES_END)
            && self.connection.may_wait(last, is_prompt)
    }

    /// Merges the entries that arrived during the delay into the queued request.
    fn gather(&mut self, context: &mut Context<'_>) {
        let (Some(next), Some(requests)) = (self.next.as_mut(), self.requests.as_mut()) else {
            return;
        };
        match requests.poll_next_unpin(context) {
            Poll::Ready(Some(mut later)) if later.prev_log_id == last_of(&next.request) => {
                next.request.entries.append(&mut later.entries);
                next.request.leader_commit = later.leader_commit;
            }
            // End the pipeline. openraft starts a new one from the last confirmed entry.
            Poll::Ready(_) => self.requests = None,
            Poll::Pending => {}
        }
    }

    /// Sends the queued request once its delay is over and it cannot overtake earlier requests.
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let Some(next) = self.next.as_mut() else {
            return Poll::Pending;
        };
        if let Some(wait) = next.wait.as_mut() {
            if wait.as_mut().poll(context).is_pending() {
                return Poll::Pending;
            }
            next.wait = None;
            if next.is_spare {
                self.gather(context);
            }
        }
        let Some(next) = self.next.as_mut() else {
            return Poll::Pending;
        };
        let connection = &self.connection;
        let body = next.body.get_or_insert_with(|| connection.encode(&next.request));
        let own = Way::of(body.len());
        if !self.sent.is_empty() && self.way == Way::Quick && own == Way::Bulk {
            return Poll::Pending;
        }
        let follows_bulk = !self.sent.is_empty() && self.way == Way::Bulk;
        let way = if follows_bulk { Way::Bulk } else { own };
        let Some(Next {
            request,
            body: Some(body),
            is_spare,
            ..
        }) = self.next.take()
        else {
            return Poll::Pending;
        };
        let mut answer = if request.entries.is_empty() && self.connection.is_purged(request.prev_log_id) {
            // Fail the replication stream: if this request succeeded, openraft would retry the purged range forever.
            std::future::ready(Err(io::Error::other("the next entries are purged"))).boxed()
        } else {
            self.connection.append(body, way).boxed()
        };
        // Requests go out when they are first polled, and must do so in order.
        let first = tokio::task::unconstrained(&mut answer).poll_unpin(context);
        let answer = match first {
            Poll::Ready(answer) => std::future::ready(answer).boxed(),
            Poll::Pending => answer,
        };
        self.way = way;
        self.answers.push_back(answer);
        self.sent.push_back(Sent {
            at: Rt::Instant::now(),
            prev: request.prev_log_id,
            last: last_of(&request),
            has_waited: is_spare,
        });
        Poll::Ready(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::stream;
    use natterjack_store::{BatchBuilder, NewRecord, Seq};
    use openraft::network::RaftNetworkFactory;
    use openraft::raft::StreamAppendError;
    use openraft_rt_tokio::TokioRuntime;
    use prost::Message as _;
    use tokio::sync::Mutex;
    use tokio::sync::mpsc::{Receiver, Sender, channel};
    use tokio::time::timeout;

    use super::*;
    use crate::member::body::{Members, Position, ServerId, Vote};
    use crate::member::mark::Mark;
    use crate::member::network::Network;
    use crate::member::reporter::Reporter;
    use crate::member::thrift::Thrift;
    use crate::member::types::RaftEntry;
    use crate::member::voter::SharedVoting;
    use crate::member::wire::{Call, Reply, Request, Response};

    type Member = MemberTypes<TokioRuntime>;

    /// A mock follower whose responses the test supplies.
    #[derive(Clone)]
    struct Remote {
        /// The last index and the channel of each received request.
        heard: Sender<(u64, Way)>,
        replies: Arc<Mutex<Receiver<Reply>>>,
    }

    impl Transport for Remote {
        async fn call(&self, _to: ServerId, request: Bytes, way: Way) -> io::Result<Bytes> {
            let Some(Call::Append(append)) = Request::decode(request).unwrap().call else {
                return Err(io::ErrorKind::InvalidData.into());
            };
            let append: AppendEntriesRequest<Member> = append.into_raft().unwrap();
            let last = append.entries.last().map(|entry| entry.log_id);
            let last = last.or(append.prev_log_id).unwrap();
            self.heard.try_send((last.index, way)).unwrap();
            let reply = self.replies.lock().await.recv().await;
            Ok(Response { reply }.encode_to_vec().into())
        }
    }

    fn id(index: u64) -> RaftLogId {
        Position {
            term: 1,
            index: natterjack_store::LogIndex(index + 1),
        }
        .to_raft()
    }

    /// A request with the entries after `prev` up to `last`, each of size `bytes`.
    fn request(prev: u64, last: u64, bytes: usize) -> AppendEntriesRequest<Member> {
        let vote = Vote {
            term: 1,
            server: 1,
            committed: true,
        };
        let entry = |index| RaftEntry {
            log_id: id(index),
            payload: Body::Entry(EntryBody::Command(vec![0; bytes].into())),
        };
        AppendEntriesRequest {
            vote: vote.to_raft(),
            prev_log_id: Some(id(prev)),
            entries: (prev + 1..=last).map(entry).collect(),
            leader_commit: None,
        }
    }

    /// The test's end of a connection to a mock follower.
    struct Played {
        requests: Sender<AppendEntriesRequest<Member>>,
        heard: Receiver<(u64, Way)>,
        replies: Sender<Reply>,
        told: Receiver<Told<TokioRuntime>>,
    }

    async fn play() -> Played {
        play_as(2, &Arc::default()).await
    }

    /// The leader's network in a group of three.
    fn network(heard: Sender<(u64, Way)>, replies: Receiver<Reply>, thrift: &Arc<Thrift>) -> Network<Remote> {
        let mark = Mark {
            members: Members::voting([1, 2, 3]),
            ..Mark::default()
        };
        Network {
            transport: Remote {
                heard,
                replies: Arc::new(Mutex::new(replies)),
            },
            everywhere: Arc::default(),
            purged: Arc::default(),
            thrift: Arc::clone(thrift),
            reporter: Arc::new(Reporter::new(1, None, mark, Box::new(drop))),
            voting: SharedVoting::new::<TokioRuntime>(1, None),
            conflicts: std::collections::BTreeMap::new(),
        }
    }

    /// Connects to mock follower `to` in a group of three. The leader's connections share `lazy_replication`.
    async fn play_as(to: ServerId, thrift: &Arc<Thrift>) -> Played {
        let ((requests, mut queue), (heard_by, heard)) = (channel(8), channel(8));
        let ((replies, given), (tell, told)) = (channel(8), channel(8));
        let mut network = network(heard_by, given, thrift);
        let connection = RaftNetworkFactory::<Member>::new_client(&mut network, to, &()).await;
        let requests_of_raft = stream::poll_fn(move |context| queue.poll_recv(context));
        tokio::spawn(async move {
            let mut appends = Some(Appends::new(connection, requests_of_raft));
            while let Some(ahead) = appends {
                let Some((answer, rest)) = ahead.answer().await else {
                    break;
                };
                appends = rest;
                tell.try_send(answer).unwrap();
            }
        });
        Played {
            requests,
            heard,
            replies,
            told,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn entries_go_ahead_of_answers_and_take_news_along() {
        let mut played = play().await;
        for (prev, last) in [(0, 1), (1, 2), (2, 2), (2, 3)] {
            played.requests.try_send(request(prev, last, 1)).unwrap();
        }
        for index in 1..=3 {
            assert_eq!(played.heard.recv().await, Some((index, Way::Quick)));
        }
        for index in 1..=3 {
            played.replies.try_send(Reply::Whole(true)).unwrap();
            assert_eq!(played.told.recv().await.unwrap().unwrap(), Ok(Some(id(index))));
        }
        // Without entries to piggyback on, a commit update is sent by itself.
        played.requests.try_send(request(3, 3, 1)).unwrap();
        assert_eq!(played.heard.recv().await, Some((3, Way::Quick)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_fails_once_its_next_entries_are_purged() {
        let ((heard_by, mut heard), (_replies, given)) = (channel(8), channel(8));
        let mut network = network(heard_by, given, &Arc::default());
        network.purged = Arc::new(9.into());
        let connection = RaftNetworkFactory::<Member>::new_client(&mut network, 2, &()).await;
        let appends = Appends::new(connection, stream::iter([request(3, 3, 1)]));
        let (answer, rest) = appends.answer().await.unwrap();
        assert!(answer.is_err() && rest.is_none() && heard.try_recv().is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn an_acknowledgement_from_before_a_conflict_does_not_count() {
        let ((heard_by, _heard), (replies, given)) = (channel(8), channel(8));
        let mut network = network(heard_by, given, &Arc::default());
        let mut connect = async || RaftNetworkFactory::<Member>::new_client(&mut network, 2, &()).await;
        let [mut heartbeat, mut stale, later] =
            [connect().await, connect().await, connect().await].map(|connection| {
                let body = connection.encode(&request(0, 1, 1));
                connection.append::<TokioRuntime>(body, Way::Quick).boxed()
            });
        assert!((&mut heartbeat).now_or_never().is_none() && (&mut stale).now_or_never().is_none());
        for reply in [Reply::Conflict(true), Reply::Whole(true), Reply::Whole(true)] {
            replies.try_send(reply).unwrap();
        }
        assert!(heartbeat.await.is_ok());
        assert!(stale.await.is_err());
        assert!(later.await.is_ok());
    }

    /// Entry `index` with `count` messages.
    fn messages(index: u64, count: u64) -> AppendEntriesRequest<Member> {
        let mut batch = BatchBuilder::default();
        for seq in 1..=count {
            assert!(batch.push(&NewRecord {
                seq: Seq(seq),
                ts_ns: 1,
                subject: b"s",
                headers: &[],
                payload: &[],
                flags: 0,
                ttl_s: 0,
            }));
        }
        let mut request = request(index - 1, index, 0);
        request.entries[0].payload = Body::Entry(EntryBody::Messages(batch.finish()));
        request
    }

    impl Played {
        /// Submits `request`. Returns the last index that the follower receives without a delay.
        async fn offer(&mut self, request: AppendEntriesRequest<Member>) -> Option<u64> {
            self.requests.try_send(request).unwrap();
            let heard = timeout(Duration::from_millis(1), self.heard.recv()).await;
            heard.ok().flatten().map(|(index, _)| index)
        }

        async fn agree(&mut self) -> Option<RaftLogId> {
            self.replies.try_send(Reply::Whole(true)).unwrap();
            self.told.recv().await.unwrap().unwrap().unwrap()
        }
    }

    /// Two followers with lazy replication enabled, which have answered entry 1 promptly.
    async fn prompt_pair() -> (Played, Played) {
        let thrift = Arc::<Thrift>::default();
        thrift.set(true);
        let mut pair = (play_as(2, &thrift).await, play_as(3, &thrift).await);
        for played in [&mut pair.0, &mut pair.1] {
            assert_eq!(played.offer(messages(1, 1)).await, Some(1));
            played.agree().await;
        }
        pair
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_beyond_the_quorum_gets_batches_together() {
        let (mut first, mut spare) = prompt_pair().await;
        assert_eq!(first.offer(messages(2, 20)).await, Some(2));
        assert_eq!(spare.offer(messages(2, 20)).await, None);
        spare.requests.try_send(messages(3, 20)).unwrap();
        // The first follower never answers, which must not block the second.
        let heard = timeout(SPARE_WAIT, spare.heard.recv()).await.unwrap();
        assert_eq!(heard, Some((3, Way::Quick)));
        assert_eq!(spare.agree().await, Some(id(3)));
        assert_eq!(first.offer(messages(4, 20)).await, Some(4));
        assert_eq!(spare.offer(messages(4, 20)).await, Some(4), "the first is slow");
    }

    #[tokio::test(start_paused = true)]
    async fn single_messages_and_commands_never_wait() {
        let (mut first, mut second) = prompt_pair().await;
        for next in [messages(2, 1), request(2, 3, 1)] {
            for played in [&mut first, &mut second] {
                assert!(played.offer(next.clone()).await.is_some());
                played.agree().await;
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_overtakes_what_was_sent_before() {
        let mut played = play().await;
        for (prev, bytes) in [(0, 1), (1, 10_000), (2, 1)] {
            played.requests.try_send(request(prev, prev + 1, bytes)).unwrap();
        }
        assert_eq!(played.heard.recv().await, Some((1, Way::Quick)));
        let overtakes = timeout(LATE / 2, played.heard.recv()).await;
        assert!(overtakes.is_err(), "a bulk request must wait for the control channel");
        played.replies.try_send(Reply::Whole(true)).unwrap();
        assert_eq!(played.heard.recv().await, Some((2, Way::Bulk)));
        assert_eq!(played.heard.recv().await, Some((3, Way::Bulk)));
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_follows_a_conflict_or_a_late_answer() {
        let mut played = play().await;
        played.requests.try_send(request(0, 1, 1)).unwrap();
        assert_eq!(played.heard.recv().await, Some((1, Way::Quick)));
        assert!(timeout(LATE * 2, played.told.recv()).await.is_err());
        played.requests.try_send(request(1, 2, 1)).unwrap();
        let follows = timeout(LATE, played.heard.recv()).await;
        assert!(follows.is_err(), "the first is late");
        played.replies.try_send(Reply::Conflict(true)).unwrap();
        let conflict = StreamAppendError::Conflict(id(0));
        assert_eq!(played.told.recv().await.unwrap().unwrap(), Err(conflict));
        assert_eq!(played.heard.recv().await, None, "the pipeline has ended");
    }
}
