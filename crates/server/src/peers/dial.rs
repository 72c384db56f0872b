//! Connections to the other servers: two to each, one for small things and one for bulk, made anew whenever they end.

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use hyper::client::conn::http2::{self, SendRequest};
use hyper::http::uri::{PathAndQuery, Uri};
use hyper::http::{Request as HttpRequest, Response as HttpResponse};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use natterjack_raft::member::{ServerId, Way};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tonic::body::Body;
use tonic::client::{Grpc, GrpcService};
use tonic::metadata::MetadataValue;
use tonic::{Request, Status, Streaming};

use super::frames::{self, Frame, FrameCodec, Hello, Item, MESSAGE_BYTES_MAX};
use super::session::Session;
use super::{BEAT, GREETING_MAX, Peers, shared_port};
use crate::clock;

/// Between two attempts.
const PAUSE: Duration = Duration::from_millis(200);
/// Silence after which the connection to a server is closed.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// Interval of log lines about failed attempts, after the first.
const REPORTS: u32 = 3600;

/// Path of the calls on connections of a way.
const fn path(way: Way) -> &'static str {
    match way {
        Way::Quick => frames::QUICK,
        Way::Bulk => frames::BULK,
    }
}

/// The way tonic's requests take.
struct Http(SendRequest<Body>);

impl GrpcService<Body> for Http {
    type ResponseBody = hyper::body::Incoming;
    type Error = hyper::Error;
    type Future = BoxFuture<'static, Result<HttpResponse<Self::ResponseBody>, hyper::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), hyper::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: HttpRequest<Body>) -> Self::Future {
        self.0.send_request(request).boxed()
    }
}

pub(super) fn refused(status: &Status) -> io::Error {
    io::Error::other(status.message().to_owned())
}

/// Begins to speak HTTP over `stream`.
async fn begin<S>(stream: S) -> io::Result<SendRequest<Body>>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let mut http = http2::Builder::new(TokioExecutor::new());
    http.timer(TokioTimer::new())
        .initial_stream_window_size(frames::WINDOW_BYTES)
        .initial_connection_window_size(frames::WINDOW_BYTES)
        .max_frame_size(frames::HTTP_FRAME_BYTES)
        .keep_alive_interval(frames::PING)
        .keep_alive_timeout(frames::PING_ANSWER_MAX)
        .keep_alive_while_idle(true);
    let (sender, connection) = http
        .handshake(TokioIo::new(stream))
        .await
        .map_err(io::Error::other)?;
    // It ends with the last request.
    tokio::spawn(connection);
    Ok(sender)
}

/// A connection whose other server has identified itself.
pub(super) struct Opened {
    session: Session,
    hello: Hello,
    frames: Streaming<Frame>,
}

/// Opens a connection and identifies this server.
pub(super) async fn open(peers: &Peers, address: &str, way: Way) -> io::Result<Opened> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let port = stream.peer_addr()?.port();
    let stream = shared_port::call(stream).await?;
    let sender = match (peers.endpoint(), &peers.cluster) {
        (Some(tls), Some(cluster)) => {
            let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
            let name = cluster.certified_name(host.trim_matches(['[', ']']), port);
            begin(tls.connect_stream(stream.into_inner(), &name).await?).await?
        }
        _ => begin(stream).await?,
    };
    let (session, frames) = Session::new();
    session.say(Item::Hello(peers.hello()));
    let mut request = Request::new(frames);
    let login = MetadataValue::from_bytes(&peers.login());
    request.metadata_mut().insert_bin(frames::LOGIN, login);
    let mut grpc = Grpc::with_origin(Http(sender), Uri::from_static("http://natterjack"))
        .max_decoding_message_size(MESSAGE_BYTES_MAX);
    grpc.ready().await.map_err(io::Error::other)?;
    let path = PathAndQuery::from_static(path(way));
    let answer = grpc.streaming(request, path, FrameCodec).await;
    let mut frames = answer.map_err(|status| refused(&status))?.into_inner();
    let first = frames.message().await.map_err(|status| refused(&status))?;
    match first.and_then(|frame| frame.item) {
        Some(Item::Hello(hello)) => Ok(Opened {
            session,
            hello,
            frames,
        }),
        _ => Err(io::Error::other("the other server does not identify itself")),
    }
}

/// Keeps a connection to `to` until this server ends.
pub(super) async fn keep(peers: Arc<Peers>, to: ServerId, way: Way) {
    let mut failed = 0_u32;
    loop {
        let address = peers.directory.lock().address(to).unwrap_or_default();
        // Made before the handshake, which may use the former certificates.
        let redial = peers.redial.notified();
        let opened = timeout(GREETING_MAX, open(&peers, &address, way));
        let late = |_| io::Error::new(io::ErrorKind::TimedOut, "i/o timeout");
        let opened = opened.await.map_err(late).and_then(|opened| opened);
        match opened.and_then(|opened| Greeted::new(&peers, to, way, opened)) {
            Ok(greeted) => {
                failed = 0;
                let from = Instant::now();
                tokio::select! {
                    () = greeted.run() => {}
                    () = redial => continue,
                }
                if from.elapsed() > PAUSE {
                    // A stopped server refuses the next connection, so that elections need not wait.
                    continue;
                }
            }
            Err(error) => {
                if error.kind() == io::ErrorKind::ConnectionRefused {
                    peers.directory.lock().refuses(to);
                }
                if way == Way::Quick && failed.is_multiple_of(REPORTS) {
                    tracing::warn!("Cannot reach JetStream of {address}: {error}");
                }
                failed = failed.wrapping_add(1);
            }
        }
        clock::pause(PAUSE).await;
    }
}

/// A connection on which both servers have identified themselves.
struct Greeted<'a> {
    peers: &'a Arc<Peers>,
    to: ServerId,
    incarnation: u64,
    way: Way,
    session: Arc<Session>,
    frames: Streaming<Frame>,
}

impl Drop for Greeted<'_> {
    fn drop(&mut self) {
        self.session.end();
        self.peers.set_session(self.to, self.way, None);
        self.peers.directory.lock().left(self.to, self.incarnation);
    }
}

impl<'a> Greeted<'a> {
    fn new(peers: &'a Arc<Peers>, to: ServerId, way: Way, opened: Opened) -> io::Result<Self> {
        let Opened {
            session,
            hello,
            frames,
        } = opened;
        let greeted = peers.greeted(&hello).map_err(io::Error::other)?;
        if greeted != to {
            peers.directory.lock().left(greeted, hello.incarnation);
            let text = format!("it is server {:?} now", hello.name);
            return Err(io::Error::other(text));
        }
        let session = Arc::new(session);
        peers.set_session(to, way, Some(Arc::clone(&session)));
        Ok(Self {
            peers,
            to,
            incarnation: hello.incarnation,
            way,
            session,
            frames,
        })
    }

    /// Takes answers in until the connection ends. The quick way carries beats, each of which is answered.
    async fn run(mut self) {
        let mut beats = interval(BEAT);
        beats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut leads = self.peers.leads.subscribe();
        let mut heard = Instant::now();
        let is_quick = self.way == Way::Quick;
        let mut count = 0_u32;
        loop {
            tokio::select! {
                frame = self.frames.message() => {
                    heard = Instant::now();
                    let Ok(Some(frame)) = frame else { return };
                    self.take(frame);
                }
                _ = beats.tick(), if is_quick => {
                    if heard.elapsed() > SILENCE_MAX {
                        return;
                    }
                    // The groups led from here are sent once a second.
                    self.session.say(Item::Beat(self.peers.beat(count.is_multiple_of(4))));
                    count = count.wrapping_add(1);
                }
                changed = leads.changed(), if is_quick => {
                    if changed.is_err() {
                        return;
                    }
                    self.session.say(Item::Beat(self.peers.beat(true)));
                }
            }
        }
    }

    fn take(&self, frame: Frame) {
        match frame.item {
            Some(Item::Answer(body)) => self.session.answered(frame.n, Ok(body)),
            Some(Item::Failed(text)) => self.session.answered(frame.n, Err(io::Error::other(text))),
            Some(Item::Beat(beat)) => self.peers.heard(self.to, self.incarnation, beat),
            Some(Item::Hello(_) | Item::Raft(_) | Item::Ask(_)) | None => {}
        }
    }
}
