//! The dialling side of a raft channel: a gRPC client for a single streaming call, which starts with an exchange of
//! `Hello` frames.

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use hyper::client::conn::http2::{self, SendRequest};
use hyper::http::uri::{PathAndQuery, Uri};
use hyper::http::{Request as HttpRequest, Response as HttpResponse};
use hyper_util::rt::{TokioIo, TokioTimer};
use natterjack_broker::link::raft_channel::Identity;
use natterjack_raft::member::Channel;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::body::Body;
use tonic::client::{Grpc, GrpcService};
use tonic::{Request, Status};

use super::executor::GroupExecutor;
use crate::Peers;
use crate::channel::RaftChannel;
use crate::frames::{self, FrameCodec, Item, MESSAGE_BYTES_MAX};
use crate::session::{Role, Session};

/// Sends tonic's requests over one HTTP/2 connection.
struct Http2Service(SendRequest<Body>);

impl GrpcService<Body> for Http2Service {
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

fn to_io_error(status: &Status) -> io::Error {
    io::Error::other(status.message().to_owned())
}

async fn http2_handshake<S>(peers: &Peers, stream: S) -> io::Result<SendRequest<Body>>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let mut http = http2::Builder::new(GroupExecutor);
    http.timer(TokioTimer::new())
        .initial_stream_window_size(frames::WINDOW_BYTES)
        .initial_connection_window_size(frames::WINDOW_BYTES)
        .max_frame_size(frames::HTTP_FRAME_BYTES)
        .keep_alive_interval(frames::PING_INTERVAL)
        .keep_alive_timeout(frames::PING_TIMEOUT.max(peers.local.election_timeout))
        .keep_alive_while_idle(true);
    let (sender, connection) = http
        .handshake(TokioIo::new(stream))
        .await
        .map_err(io::Error::other)?;
    // The task ends when the last request does.
    natterjack_runtime::spawn(connection.map(drop));
    Ok(sender)
}

/// Opens a channel on `stream`, which is connected to `server`.
pub(crate) async fn open<S>(
    peers: &Arc<Peers>,
    stream: S,
    server: &Identity,
    kind: Channel,
) -> io::Result<RaftChannel>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let sender = http2_handshake(peers, stream).await?;
    let (session, outgoing) = Session::new(Role::Dialled);
    session.try_send(Item::Hello(peers.hello()));
    let mut grpc = Grpc::with_origin(Http2Service(sender), Uri::from_static("http://natterjack"))
        .max_decoding_message_size(MESSAGE_BYTES_MAX);
    grpc.ready().await.map_err(io::Error::other)?;
    let path = PathAndQuery::from_static(frames::path(kind));
    let response = grpc.streaming(Request::new(outgoing), path, FrameCodec).await;
    let mut frames = response.map_err(|status| to_io_error(&status))?.into_inner();
    let first = frames.message().await.map_err(|status| to_io_error(&status))?;
    let Some(Item::Hello(hello)) = first.and_then(|frame| frame.item) else {
        return Err(io::Error::other("the other server does not identify itself"));
    };
    let hello = super::upgrade::bind_identity(server, hello).map_err(io::Error::other)?;
    RaftChannel::register(peers, &hello, kind, session, frames).map_err(io::Error::other)
}
