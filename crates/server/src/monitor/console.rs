//! `/ui`: the routes of the web console. Its files and the logic of its pages are in `natterjack-console`.

mod client;
mod collect;
mod feeds;
pub(super) mod index;
mod login;
mod oidc;
pub(crate) mod recorder;
mod report;
mod tickets;

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue, REFERRER_POLICY};
use hyper::{Method, Request, Response, StatusCode};
use natterjack_console::api::{self, Answer};
use natterjack_console::recording::Recording;
use natterjack_console::{Failure, assets};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::task::spawn_blocking;

pub(crate) use self::collect::send_report;
use super::access::HttpClient;
use super::query::Query;
use crate::server::Server;

/// The console's state in a server. All but the recording is empty while nobody uses the console.
#[derive(Debug, Default)]
pub(crate) struct Console {
    cache: collect::Cache,
    recording: Mutex<Recording>,
    challenges: login::Challenges,
    feeds: feeds::Feeds,
    tickets: tickets::Tickets,
}

/// Whether the console is enabled, and answers requests for `path`. `/ui/` is its page only for the answer of an OIDC
/// provider.
pub(super) fn serves(server: &Server, path: &str, query: Option<&str>) -> bool {
    let is_callback = || query.is_some_and(|query| Query::parse(query).text("state").is_some());
    let is_console = path == "/ui"
        || path
            .strip_prefix("/ui/")
            .is_some_and(|rest| !rest.is_empty() || is_callback());
    is_console && server.broker.config.load().presentation.console
}

/// Answers a request for a `path` that the console [`serves`].
pub(super) async fn handle(
    server: &Arc<Server>,
    path: &str,
    request: Request<Incoming>,
    client: HttpClient,
) -> Response<Full<Bytes>> {
    if let Some(file) = assets::file(path) {
        let mut response = respond(StatusCode::OK, file.content_type, file.text.into());
        if path == "/ui"
            && let Ok(policy) = assets::security_policy_with(&oidc::origins(&server.broker)).try_into()
        {
            response.headers_mut().insert(CONTENT_SECURITY_POLICY, policy);
        }
        return response;
    }
    let is_post = request.method() == Method::POST;
    let answer = match (path, path.strip_prefix("/ui/api/")) {
        (_, Some(endpoint)) => query_cluster(server, endpoint, &request, client).await,
        ("/ui/view", _) if is_post => tickets::issue(server, request, client).await.map(Answer::Json),
        ("/ui/messages", _) if is_post => login::handle(server, request, client).await.map(Answer::Json),
        ("/ui/messages", _) => Ok(Answer::Json(login::availability(
            &server.broker,
            request.headers(),
            client,
        ))),
        ("/ui/challenge", _) if is_post => login::challenge(server, request, client).await.map(Answer::Json),
        ("/ui/feed", _) if is_post => feeds::poll(server, request, client).await.map(Answer::Json),
        _ => Err(Failure::new(404, "There is no such page.")),
    };
    match answer {
        Ok(Answer::Json(value)) => respond_json(StatusCode::OK, &value),
        Ok(Answer::Csv(text)) => respond(StatusCode::OK, "text/csv; charset=utf-8", text.into()),
        Err(Failure { status, text }) => {
            let status = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
            respond_json(status, &json!({"error": text}))
        }
    }
}

/// Answers `/ui/api/…` from the view that the request's ticket opens.
async fn query_cluster(
    server: &Arc<Server>,
    endpoint: &str,
    request: &Request<Incoming>,
    client: HttpClient,
) -> Result<Answer, Failure> {
    let view = tickets::view(server, request.headers(), client)?;
    let query = Query::parse(request.uri().query().unwrap_or_default());
    if endpoint == "client" {
        return client::details(server, &view, &query).await.map(Answer::Json);
    }
    let endpoint = api::ENDPOINTS.into_iter().find(|name| *name == endpoint);
    let endpoint = endpoint.ok_or_else(|| Failure::new(404, "There is no such page."))?;
    // The page polls the overview. Its tables then use the same snapshot, so that typing never waits for a server.
    let snapshot = collect::snapshot(server, &view, endpoint == "overview").await?;
    let answer = move || api::answer(&snapshot, endpoint, &|name| query.text(name).map(str::to_owned));
    spawn_blocking(answer).await.map_err(internal_error)?
}

fn internal_error(error: impl std::fmt::Display) -> Failure {
    Failure::new(500, format!("The console failed: {error}."))
}

fn respond_json(status: StatusCode, value: &Value) -> Response<Full<Bytes>> {
    respond(status, "application/json", value.to_string().into())
}

fn respond(status: StatusCode, content_type: &'static str, body: Bytes) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body));
    *response.status_mut() = status;
    for (name, value) in [
        (CONTENT_TYPE, content_type),
        (CONTENT_SECURITY_POLICY, assets::SECURITY_POLICY),
        (REFERRER_POLICY, "no-referrer"),
        (CACHE_CONTROL, "no-store"),
    ] {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    response
}
