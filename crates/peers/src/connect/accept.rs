//! The accepting side of a raft channel: a gRPC server for a single streaming call, which starts with the caller's
//! `Hello`.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper::{Request as HttpRequest, Response as HttpResponse};
use hyper_util::rt::{TokioIo, TokioTimer};
use natterjack_broker::link::raft_channel::{HANDSHAKE_TIMEOUT, Identity};
use natterjack_raft::member::Channel;
use natterjack_runtime::colocate;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::server::{Grpc, StreamingService};
use tonic::{Request, Response, Status, Streaming};

use super::executor::GroupExecutor;
use super::upgrade::bind_identity;
use crate::Peers;
use crate::channel::RaftChannel;
use crate::error::HelloError;
use crate::frames::{self, Frame, FrameCodec, Item, MESSAGE_BYTES_MAX};
use crate::session::{Role, Session};

/// Serves the channel on `stream` until it ends. Its caller has logged in as `identity`, and `label` names it in the log.
pub(crate) async fn serve<S>(peers: Arc<Peers>, stream: S, label: String, identity: Identity)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let ping_timeout = frames::PING_TIMEOUT.max(peers.local.election_timeout);
    let (opened, mut channels) = mpsc::channel(1);
    let acceptor = Acceptor {
        peers,
        label: label.clone(),
        identity,
        opened,
    };
    let service = service_fn(move |request| acceptor.clone().handle_request(request));
    let mut http = http2::Builder::new(GroupExecutor);
    http.timer(TokioTimer::new())
        .initial_stream_window_size(frames::WINDOW_BYTES)
        .initial_connection_window_size(frames::WINDOW_BYTES)
        .max_concurrent_streams(1)
        .max_frame_size(frames::HTTP_FRAME_BYTES)
        .keep_alive_interval(frames::PING_INTERVAL)
        .keep_alive_timeout(ping_timeout);
    let connection = pin!(http.serve_connection(TokioIo::new(stream), service));
    let label = &label;
    let channel = async move {
        let opened = timeout(HANDSHAKE_TIMEOUT, channels.recv()).await;
        drop(channels);
        match opened {
            Ok(Some(channel)) => RaftChannel::run(channel).await,
            _ => natterjack_net::debug!("{label} - No raft channel was opened"),
        }
    };
    colocate(async {
        tokio::select! {
            ended = connection => if let Err(error) = ended {
                natterjack_net::debug!("{label} - Raft channel closed: {error}");
            },
            () = channel => {}
        }
    })
    .await;
}

type Frames = BoxStream<'static, Result<Frame, Status>>;

/// Handles the gRPC call that opens the channel.
#[derive(Clone)]
struct Acceptor {
    peers: Arc<Peers>,
    label: String,
    identity: Identity,
    opened: mpsc::Sender<RaftChannel>,
}

/// The gRPC service that opens one kind of channel.
struct OpenChannel(Acceptor, Channel);

impl Acceptor {
    async fn handle_request(self, request: HttpRequest<Incoming>) -> Result<HttpResponse<Body>, Infallible> {
        let mut kinds = [Channel::Quick, Channel::Bulk].into_iter();
        let Some(kind) = kinds.find(|kind| frames::path(*kind) == request.uri().path()) else {
            return Ok(Status::unimplemented("no such call").into_http());
        };
        let mut grpc = Grpc::new(FrameCodec).max_decoding_message_size(MESSAGE_BYTES_MAX);
        Ok(grpc.streaming(OpenChannel(self, kind), request).await)
    }

    async fn handshake(
        self,
        kind: Channel,
        request: Request<Streaming<Frame>>,
    ) -> Result<Response<Frames>, Status> {
        let mut frames = request.into_inner();
        let first = frames.message().await?.and_then(|frame| frame.item);
        let Some(Item::Hello(hello)) = first else {
            return Err(Status::invalid_argument("a caller must identify itself first"));
        };
        let permit = self.opened.try_reserve();
        let permit = permit.map_err(|_| Status::already_exists("the connection has a channel"))?;
        let (session, outgoing) = Session::new(Role::Accepted);
        session.try_send(Item::Hello(self.peers.hello()));
        let hello = bind_identity(&self.identity, hello)?;
        let channel = RaftChannel::register(&self.peers, &hello, kind, session, frames);
        // The log of this server would otherwise not say why its peer stays offline.
        if let (Err(HelloError::TooOld(error)), Channel::Quick) = (&channel, kind) {
            tracing::error!("{} - {error}", self.label);
        }
        permit.send(channel?);
        Ok(Response::new(outgoing.map(Ok).boxed()))
    }
}

impl StreamingService<Frame> for OpenChannel {
    type Response = Frame;
    type ResponseStream = Frames;
    type Future = BoxFuture<'static, Result<Response<Frames>, Status>>;

    fn call(&mut self, request: Request<Streaming<Frame>>) -> Self::Future {
        let Self(acceptor, kind) = self;
        let label = acceptor.label.clone();
        let log = move |status: &Status| {
            natterjack_net::debug!("{label} - Raft channel refused: {}", status.message());
        };
        let handshake = acceptor.clone().handshake(*kind, request);
        handshake.map(move |handshake| handshake.inspect_err(log)).boxed()
    }
}
