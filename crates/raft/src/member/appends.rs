//! Sends a member its entries ahead of its answers, so that a leader does not wait for one disk before it uses the next.
//!
//! ```text
//!   openraft's requests ─▶ news of a commit wait for entries to go with ─▶ sent in order ─▶ answers in order ─▶ openraft
//! ```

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
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, StreamAppendResult};
use openraft::{AsyncRuntime, Instant as _};

use super::network::{Connection, Transport, Way};
use super::types::{MemberTypes, RaftLogId};

/// Requests without an answer. A member answers more than twice as many of a group at a time.
const AHEAD_MAX: usize = 7;
/// Time for which news of a commit wait for entries to go with.
const NEWS_WAIT: Duration = Duration::from_millis(2);
/// No more requests follow one that has been without an answer for so long. openraft takes an answer for one to all
/// requests made before it came, and a leader must not think for longer that it was heard.
const LATE: Duration = Duration::from_millis(100);

type Answer<Rt> = io::Result<AppendEntriesResponse<MemberTypes<Rt>>>;
type Wait<Rt> = <Rt as AsyncRuntime>::Timeout<(), Pending<()>>;
pub(super) type Told<Rt> = io::Result<StreamAppendResult<MemberTypes<Rt>>>;

/// A request that was sent.
struct Sent<Rt: AsyncRuntime> {
    at: Rt::Instant,
    prev: Option<RaftLogId>,
    last: Option<RaftLogId>,
}

/// A request that is not sent yet, and the end of its wait.
struct Next<Rt: AsyncRuntime> {
    request: AppendEntriesRequest<MemberTypes<Rt>>,
    wait: Option<Pin<Box<Wait<Rt>>>>,
    /// The request as it is sent, once its wait is over.
    body: Option<Bytes>,
}

/// Requests and answers of one connection, until one fails.
pub(super) struct Appends<Rt: AsyncRuntime, S, T> {
    connection: Connection<T>,
    /// openraft's requests; `None` after the last.
    requests: Option<S>,
    next: Option<Next<Rt>>,
    sent: VecDeque<Sent<Rt>>,
    answers: FuturesOrdered<BoxFuture<'static, Answer<Rt>>>,
    /// Way of the last request.
    way: Way,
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
        }
    }

    /// The next answer. Nothing follows a failure, or an answer that a request was not taken as a whole.
    pub(super) async fn answer(mut self) -> Option<(Told<Rt>, Option<Self>)> {
        let (answer, sent) = poll_fn(|context| self.poll(context)).await?;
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

    /// Takes the next request from openraft, unless there is one that cannot be sent yet.
    fn poll_request(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let is_late = self.sent.front().is_some_and(|sent| sent.at.elapsed() > LATE);
        let is_full = is_late || self.sent.len() >= AHEAD_MAX;
        let is_news = |next: &Next<Rt>| next.wait.is_some();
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
            // It says what news held back before it say.
            Some(request) => {
                let is_news = request.entries.is_empty();
                let wait = is_news.then(|| Box::pin(Rt::timeout(NEWS_WAIT, pending())));
                self.next = Some(Next {
                    request,
                    wait,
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

    /// Sends the next request when its wait is over and it cannot overtake others.
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let Some(next) = self.next.as_mut() else {
            return Poll::Pending;
        };
        if let Some(wait) = next.wait.as_mut() {
            if wait.as_mut().poll(context).is_pending() {
                return Poll::Pending;
            }
            next.wait = None;
        }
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
            ..
        }) = self.next.take()
        else {
            return Poll::Pending;
        };
        let mut answer = self.connection.append(body, way).boxed();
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
            last: request
                .entries
                .last()
                .map(|entry| entry.log_id)
                .or(request.prev_log_id),
        });
        Poll::Ready(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::stream;
    use natterjack_store::EntryBody;
    use openraft::network::RaftNetworkFactory;
    use openraft::raft::StreamAppendError;
    use openraft_rt_tokio::TokioRuntime;
    use prost::Message as _;
    use tokio::sync::Mutex;
    use tokio::sync::mpsc::{Receiver, Sender, channel};
    use tokio::time::timeout;

    use super::*;
    use crate::member::body::{Body, Position, ServerId, Vote};
    use crate::member::mark::Mark;
    use crate::member::network::Network;
    use crate::member::reporter::Reporter;
    use crate::member::types::RaftEntry;
    use crate::member::wire::{Call, Reply, Request, Response};

    type Member = MemberTypes<TokioRuntime>;

    /// A member that answers when the test says so.
    #[derive(Clone)]
    struct Remote {
        /// The last index of each request, and its way.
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

    /// Entries after `prev` up to `last`, each of so many bytes.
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

    /// A connection to a member that the test plays.
    struct Played {
        requests: Sender<AppendEntriesRequest<Member>>,
        heard: Receiver<(u64, Way)>,
        replies: Sender<Reply>,
        told: Receiver<Told<TokioRuntime>>,
    }

    async fn play() -> Played {
        let ((requests, mut queue), (heard_by, heard)) = (channel(8), channel(8));
        let ((replies, given), (tell, told)) = (channel(8), channel(8));
        let mut network = Network {
            transport: Remote {
                heard: heard_by,
                replies: Arc::new(Mutex::new(given)),
            },
            everywhere: Arc::default(),
            reporter: Arc::new(Reporter::new(1, None, Mark::default(), Box::new(drop))),
        };
        let connection = RaftNetworkFactory::<Member>::new_client(&mut network, 2, &()).await;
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
        // With nothing to go with, they go alone.
        played.requests.try_send(request(3, 3, 1)).unwrap();
        assert_eq!(played.heard.recv().await, Some((3, Way::Quick)));
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_overtakes_what_was_sent_before() {
        let mut played = play().await;
        for (prev, bytes) in [(0, 1), (1, 10_000), (2, 1)] {
            played.requests.try_send(request(prev, prev + 1, bytes)).unwrap();
        }
        assert_eq!(played.heard.recv().await, Some((1, Way::Quick)));
        let overtakes = timeout(LATE / 2, played.heard.recv()).await;
        assert!(overtakes.is_err(), "the next one takes another way");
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
        assert_eq!(played.heard.recv().await, None, "the connection is given up");
    }
}
