//! HTTP monitoring: the server's state as JSON in nats-server's format, and as Prometheus metrics.

mod access;
pub(crate) mod accountz;
mod connections;
pub(crate) mod connz;
pub(crate) mod console;
pub(crate) mod cpu;
pub(crate) mod findingz;
pub(crate) mod healthz;
pub(crate) mod jsz;
mod links;
mod metrics;
pub(crate) mod query;
pub(crate) mod queues;
pub(crate) mod raftz;
pub(crate) mod slowz;
mod subsz;
pub(crate) mod varz;

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Body as _;
use hyper::header::{
    ACCESS_CONTROL_ALLOW_ORIGIN, CONTENT_TYPE, HeaderValue, LOCATION, USER_AGENT, X_CONTENT_TYPE_OPTIONS,
};
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use natterjack_broker::broker::Broker;
use natterjack_net::format::{escape, extend};
use natterjack_net::listen::{self, Incoming, Listener};
use serde_json::{Map, Value, json};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;

use crate::server::Server;
use access::HttpClient;
use connections::{Activity, Connections, Watched};
use console::index;
use links::{gatewayz, leafz, routez};
use query::Query;

/// Longest request line with its headers, bytes. A proxy in front of the console may add large cookies.
const HEAD_BYTES_MAX: usize = 64 * 1024;

/// The endpoints counted in `http_req_stats` of `/varz`.
const COUNTED_PATHS: [&str; 14] = [
    "/",
    "/varz",
    "/connz",
    "/subsz",
    "/routez",
    "/gatewayz",
    "/leafz",
    "/accountz",
    "/accstatz",
    "/jsz",
    "/healthz",
    "/slowz",
    "/findingz",
    "/debug/vars",
];

/// A response, by format.
enum Page {
    /// Pretty-printed JSON.
    Json(Value),
    /// JSON on one line, with a status.
    Compact(StatusCode, Value),
    /// HTML.
    Html(String),
    /// Plain text, with a status.
    Text(StatusCode, String),
    /// Prometheus metrics.
    Metrics(String),
    /// A redirect to this relative URL.
    Redirect(&'static str),
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    #[error("Can't start monitoring: TLS cert and key required for HTTPS")]
    NoCertificate,
    #[error("Can't start monitoring: can't specify both HTTP ({http}) and HTTPs ({https}) ports")]
    BothPorts { http: i32, https: i32 },
    #[error("Can't start monitoring: can't listen to the monitor port: {0}")]
    Listen(crate::error::Cause),
}

/// Opens the monitoring port, if one is configured.
pub(crate) fn start(server: &Arc<Server>) -> Result<(), StartError> {
    let (http, config) = (server.broker.options.http_port, server.broker.config.load_full());
    let https = config.tls.encryption.https_port;
    let (scheme, port) = match (http, https) {
        (0, 0) => return Ok(()),
        (port, 0) => ("http", port),
        (0, _) if config.client_tls().is_none() => return Err(StartError::NoCertificate),
        (0, port) => ("https", port),
        _ => return Err(StartError::BothPorts { http, https }),
    };
    let host = host(&server.broker);
    let listener = listen::bind("Monitor", host, port).map_err(|error| StartError::Listen(error.into()))?;
    let _already_set = server.monitoring.set(listener.address);
    let address = listen::join_host_port(host, listener.address.port());
    tracing::info!("Starting {scheme} monitor on {address}");
    tokio::spawn(accept(Arc::clone(server), listener, scheme == "https"));
    Ok(())
}

/// The configured host of the monitoring port.
pub(crate) fn host(broker: &Broker) -> &str {
    let options = &broker.options;
    if options.http_host.is_empty() {
        &options.host
    } else {
        &options.http_host
    }
}

async fn accept(server: Arc<Server>, mut listener: Listener, is_encrypted: bool) {
    let mut connections = Connections::default();
    loop {
        let Incoming { stream, address, .. } = connections.accept(&mut listener).await;
        let server = Arc::clone(&server);
        let client = HttpClient {
            address,
            is_on_loopback: stream
                .local_addr()
                .ok()
                .is_none_or(|own| own.ip().to_canonical().is_loopback()),
            is_encrypted,
        };
        connections.spawn(stream, |stream, activity| async move {
            if is_encrypted {
                Box::pin(serve_encrypted(server, stream, &activity, client)).await;
            } else {
                serve(server, stream, &activity, client).await;
            }
        });
    }
}

/// Serves an HTTPS connection, with the certificate of the client port.
async fn serve_encrypted(server: Arc<Server>, stream: Watched, activity: &Activity, client: HttpClient) {
    let config = server.broker.config.load_full();
    let Some(endpoint) = config.client_tls() else {
        return;
    };
    let acceptor = TlsAcceptor::from(Arc::clone(&endpoint.material().monitoring));
    if let Ok(stream) = acceptor.accept(stream).await {
        activity.on_handshake();
        serve(server, stream, activity, client).await;
    }
}

/// Serves the requests of one connection.
async fn serve(
    server: Arc<Server>,
    stream: impl AsyncRead + AsyncWrite + Unpin,
    activity: &Activity,
    client: HttpClient,
) {
    let service = service_fn(|request| {
        let server = Arc::clone(&server);
        async move {
            // Not earlier: a pipelined request must not lift the write timeout of the response before it.
            activity.on_request();
            let response = route(&server, request, client).await;
            activity.on_response(response.body().size_hint().lower());
            Ok::<_, Infallible>(response)
        }
    });
    let _closed = hyper::server::conn::http1::Builder::new()
        .max_buf_size(HEAD_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), service)
        .await;
}

/// Answers a request, and says whether other web sites may read the response.
async fn route(
    server: &Arc<Server>,
    request: Request<hyper::body::Incoming>,
    client: HttpClient,
) -> Response<Full<Bytes>> {
    let path = path(&server.broker, &request).to_owned();
    if !access::is_own_page(&path) {
        let mut response = respond(handle(server, &request, client).await);
        // Browser dashboards for nats-server rely on this header. Its `/debug/vars` lacks it.
        let headers = response.headers_mut();
        if path != "/debug/vars"
            && headers
                .get(CONTENT_TYPE)
                .is_some_and(|kind| kind == "application/json")
        {
            headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, HeaderValue::from_static("*"));
        }
        return response;
    }
    let mut response = if let Some(text) = access::refusal(&server.broker, &path, request.headers(), client) {
        respond(Page::Text(StatusCode::FORBIDDEN, text + "\n"))
    } else if console::serves(server, &path, request.uri().query()) {
        Box::pin(console::handle(server, &path, request, client)).await
    } else {
        respond(handle(server, &request, client).await)
    };
    let headers = response.headers_mut();
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(
        "cross-origin-resource-policy",
        HeaderValue::from_static("same-origin"),
    );
    response
}

/// The request path without `http_base_path`. A path outside that prefix matches no endpoint.
fn path<'a, B>(broker: &Broker, request: &'a Request<B>) -> &'a str {
    let base = broker.options.http_base_path.trim_matches('/');
    let path = request.uri().path();
    if base.is_empty() {
        return path;
    }
    let rest = path.strip_prefix('/').and_then(|path| path.strip_prefix(base));
    rest.unwrap_or("/..")
}

async fn handle(server: &Arc<Server>, request: &Request<hyper::body::Incoming>, client: HttpClient) -> Page {
    let broker = &server.broker;
    let path = path(broker, request);
    let counted = if path == "/subscriptionsz" { "/subsz" } else { path };
    if COUNTED_PATHS.contains(&counted) {
        *server.http_requests.lock().entry(counted.to_owned()).or_default() += 1;
    }
    let query = Query::parse(request.uri().query().unwrap_or_default());
    if let (Some(jetstream), "/varz" | "/metrics") = (server.jetstream(), path) {
        jetstream.wait_for_state().await;
    }
    let page = match path {
        "/" | "" => Ok(Page::Html(index::page(broker.config.load().presentation.console))),
        "/jsz" => jsz::page(server, &query).await.map(Page::Json),
        "/healthz" => match healthz::check_query(&query) {
            Ok(()) => {
                let (status, body) = healthz::check_with_consumer(server, &query, is_probe(request)).await;
                Ok(Page::Compact(status, body))
            }
            Err(error) => Err(error),
        },
        "/metrics" => metrics::page(server, &query, client).await.map(Page::Metrics),
        "/slowz" => slowz::page(server, &query).await.map(Page::Json),
        "/findingz" => Ok(Page::Json(findingz::public_page(server, client).await)),
        "/ipqueuesz" => queues::page(server, &query).map(Page::Json),
        "/raftz" => Ok(match raftz::page(server, &query) {
            (StatusCode::OK, page) => Page::Json(page),
            (status, _) => Page::Text(status, "No Raft nodes registered".into()),
        }),
        // The console's links are relative, so it works under one path only.
        "/ui/" if broker.config.load().presentation.console => Ok(Page::Redirect("../ui")),
        "/stacksz" => Ok(Page::Json(json!({"error": "no stacks: see /varz"}))),
        "/debug/vars" => Ok(Page::Json(varz::expvars())),
        _ => match json_page(server, path, &query) {
            Some(page) => page.map(Page::Json),
            None => Ok(not_found()),
        },
    };
    page.unwrap_or_else(|(status, text)| Page::Text(status, text))
}

fn not_found() -> Page {
    Page::Text(StatusCode::NOT_FOUND, "404 page not found\n".into())
}

/// Whether the request is a Kubernetes probe.
fn is_probe(request: &Request<hyper::body::Incoming>) -> bool {
    let agent = request.headers().get(USER_AGENT);
    agent.is_some_and(|agent| agent.as_bytes().starts_with(b"kube-probe/"))
}

/// Builds the JSON endpoints that need no `await`, by path.
pub(crate) fn json_page(server: &Server, path: &str, query: &Query) -> Option<Result<Value, HttpError>> {
    let broker = &server.broker;
    Some(match path {
        "/varz" => Ok(varz::page(server)),
        "/connz" => connz::page(broker, query),
        "/subsz" | "/subscriptionsz" => subsz::page(broker, query),
        "/accountz" => accountz::page(server, query),
        "/accstatz" => accountz::stats(broker, query),
        "/routez" => routez::page(broker, query),
        "/gatewayz" => gatewayz::page(broker, query),
        "/leafz" => leafz::page(broker, query),
        _ => return None,
    })
}

/// An HTTP status and an error message.
pub(crate) type HttpError = (StatusCode, String);

fn bad_request(text: String) -> HttpError {
    (StatusCode::BAD_REQUEST, text)
}

/// Prepends `server_id` and `now` to the JSON object `rest`.
fn with_server_id(broker: &Broker, rest: Value) -> Value {
    let mut all = Map::new();
    all.insert("server_id".into(), broker.id.clone().into());
    all.insert("now".into(), natterjack_net::clock::wall().to_string().into());
    extend(&mut all, rest);
    Value::Object(all)
}

fn respond(page: Page) -> Response<Full<Bytes>> {
    let mut location = None;
    let (status, content_type, text) = match page {
        Page::Json(value) => {
            let text = serde_json::to_string_pretty(&value).unwrap_or_default();
            (StatusCode::OK, "application/json", escape(&text))
        }
        Page::Compact(status, value) => (status, "application/json", escape(&value.to_string())),
        Page::Html(text) => (StatusCode::OK, "text/html; charset=utf-8", text),
        Page::Text(status, text) => (status, "text/plain; charset=utf-8", text),
        Page::Metrics(text) => (StatusCode::OK, metrics::CONTENT_TYPE, text),
        Page::Redirect(to) => {
            location = Some(HeaderValue::from_static(to));
            (StatusCode::FOUND, "text/plain; charset=utf-8", String::new())
        }
    };
    let mut response = Response::new(Full::new(Bytes::from(text)));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    if let Some(location) = location {
        headers.insert(LOCATION, location);
    }
    response
}
