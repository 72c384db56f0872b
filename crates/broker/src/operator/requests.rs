//! `$SYS.REQ.CLAIMS.…`: requests that push, look up and delete account JWTs. Responses match nats-server's.

use std::sync::Arc;

use natterjack_auth::jwt::{AccountClaims, Claims, decode, decode_any};
use natterjack_auth::nkey::is_account;
use natterjack_config::operator::{Folder, Resolver};
use natterjack_net::clock;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::{change, fetch, jwt_store, sync};
use crate::account::Account;
use crate::broker::Broker;
use crate::router::dispatcher::Dispatcher;
use crate::router::message::{Role, Routed};
use crate::router::sub::{Service, Sub};
use crate::system::{publish_json, server_info};

/// Subjects for new JWTs, by account key.
const UPDATE_SUBJECTS: [&str; 2] = ["$SYS.REQ.ACCOUNT.*.CLAIMS.UPDATE", "$SYS.ACCOUNT.*.CLAIMS.UPDATE"];
/// Requests that a full resolver handles.
const FULL_RESOLVER_SUBJECTS: [&str; 4] = [
    "$SYS.REQ.ACCOUNT.*.CLAIMS.LOOKUP",
    "$SYS.REQ.CLAIMS.UPDATE",
    "$SYS.REQ.CLAIMS.LIST",
    "$SYS.REQ.CLAIMS.DELETE",
];
/// Requests that a cache resolver handles, whose directory has only some accounts.
const CACHE_RESOLVER_SUBJECTS: [&str; 3] = [
    "$SYS.REQ.CLAIMS.UPDATE",
    "$SYS.REQ.CLAIMS.LIST",
    "$SYS.REQ.CLAIMS.DELETE",
];
/// Request for all accounts, which one server of a cluster answers.
pub(super) const PACK: &str = "$SYS.REQ.CLAIMS.PACK";

/// Subscribes in the system account to the requests that the resolver supports.
pub(crate) fn subscribe(broker: &Broker, account: &Account) {
    let Some(resolver) = broker.operator.resolver.get() else {
        return;
    };
    let subjects = match resolver {
        Resolver::Full(_) => &FULL_RESOLVER_SUBJECTS[..],
        Resolver::Cache(_) => &CACHE_RESOLVER_SUBJECTS[..],
        _ => &[],
    };
    for subject in UPDATE_SUBJECTS.iter().chain(subjects) {
        account.subscribe(&Sub::service(subject.as_bytes(), Arc::new(RequestHandler)));
    }
    if matches!(resolver, Resolver::Full(_)) {
        let pack = Sub::queue_service(PACK.as_bytes(), b"responder", Arc::new(RequestHandler));
        account.subscribe(&pack);
    }
}

#[derive(Debug)]
struct RequestHandler;

impl Service for RequestHandler {
    fn on_message(&self, message: &Routed<'_>, dispatcher: &mut Dispatcher) -> bool {
        if message
            .reply
            .is_some_and(|reply| sync::is_own_inbox(&dispatcher.broker, reply))
        {
            return false;
        }
        let subject = String::from_utf8_lossy(message.subject).into_owned();
        let body = message.payload().to_vec();
        let reply = message.reply.map(<[u8]>::to_vec);
        let (broker, account) = (Arc::clone(&dispatcher.broker), Arc::clone(&dispatcher.account));
        // In a separate task, since it reads and writes files.
        tokio::spawn(async move {
            let responses = handle(&broker, &subject, &body).await;
            let Some(reply) = reply else { return };
            let mut dispatcher = Dispatcher::new(&broker, &account);
            for response in responses {
                match response {
                    Response::Json(body) => publish_json(&mut dispatcher, &reply, Some(b""), &body, None),
                    Response::Text(text) => {
                        let response = Routed {
                            subject: &reply,
                            reply: Some(b""),
                            body: text.as_bytes(),
                            ..Routed::default()
                        };
                        dispatcher.route_once_as(Role::Reply, &response);
                    }
                }
            }
            dispatcher.flush();
        });
        true
    }
}

/// One message of a response.
enum Response {
    Json(Value),
    Text(String),
}

/// Logs the outcome of a change to `account`, and builds the response.
fn outcome_response(broker: &Broker, account: &str, message: &str, error: Option<&str>) -> Vec<Response> {
    let mut result = json!({});
    if !account.is_empty() {
        result["account"] = account.into();
    }
    let mut body = json!({"server": server_info(broker)});
    if let Some(error) = error {
        let parts = [message, account, error]
            .into_iter()
            .filter(|part| !part.is_empty());
        tracing::error!("{}", parts.collect::<Vec<_>>().join(" - "));
        result["code"] = 500.into();
        result["description"] = format!("{message} - {error}").into();
        body["error"] = result;
    } else {
        natterjack_net::debug!("{message} - {account}");
        result["code"] = 200.into();
        result["message"] = message.into();
        body["data"] = result;
    }
    vec![Response::Json(body)]
}

async fn handle(broker: &Arc<Broker>, subject: &str, body: &[u8]) -> Vec<Response> {
    let tokens: Vec<&str> = subject.split('.').collect();
    let text = String::from_utf8_lossy(body);
    let text = text.trim();
    let folder = broker.operator.resolver.get().and_then(Resolver::folder);
    match (tokens.as_slice(), folder) {
        (
            ["$SYS", "REQ", "ACCOUNT", key, "CLAIMS", "UPDATE"]
            | ["$SYS", "ACCOUNT", key, "CLAIMS", "UPDATE"],
            _,
        ) => update(broker, Some(key), text, folder).await,
        (["$SYS", "REQ", "CLAIMS", "UPDATE"], _) => update(broker, None, text, folder).await,
        (["$SYS", "REQ", "ACCOUNT", key, "CLAIMS", "LOOKUP"], Some(folder)) => {
            if !is_account(key) {
                tracing::error!("DirResolver - Error looking up account {key:?}: invalid public key");
                return Vec::new();
            }
            let token = jwt_store::token(folder.dir.as_ref(), key);
            vec![Response::Text(token.unwrap_or_default())]
        }
        (["$SYS", "REQ", "CLAIMS", "LIST"], Some(folder)) => {
            let keys: Vec<String> = valid_jwts(folder).into_iter().map(|(key, _)| key).collect();
            vec![Response::Json(
                json!({"data": keys, "server": server_info(broker)}),
            )]
        }
        (["$SYS", "REQ", "CLAIMS", "PACK"], Some(folder)) => pack(folder, body),
        (["$SYS", "REQ", "CLAIMS", "DELETE"], Some(folder)) => delete(broker, text, folder).await,
        _ => Vec::new(),
    }
}

/// The unexpired account JWTs in the directory.
fn valid_jwts(folder: &Folder) -> Vec<(String, String)> {
    let tokens = jwt_store::tokens(folder.dir.as_ref()).unwrap_or_else(|reason| {
        tracing::error!("list request error: {reason}");
        Default::default()
    });
    let is_valid = |token: &str| {
        let claims: Result<Claims<AccountClaims>, _> = decode(token);
        claims.is_ok_and(|claims| claims.time_error(clock::unix_s()).is_none())
    };
    tokens.into_iter().filter(|(_, token)| is_valid(token)).collect()
}

/// An order-independent digest of JWTs, equal for directories with the same content.
fn xor_digest(tokens: &[(String, String)]) -> [u8; 32] {
    let mut all = [0; 32];
    for (_, token) in tokens {
        let digest = Sha256::digest(token.as_bytes());
        all.iter_mut().zip(digest).for_each(|(sum, byte)| *sum ^= byte);
    }
    all
}

/// The digest of the unexpired JWTs in `folder`.
pub(super) fn digest(folder: &Folder) -> [u8; 32] {
    xor_digest(&valid_jwts(folder))
}

/// Responds with all JWTs, unless the requester's digest matches. An empty message ends the response.
fn pack(folder: &Folder, remote_digest: &[u8]) -> Vec<Response> {
    let tokens = valid_jwts(folder);
    let local_digest = xor_digest(&tokens);
    let mut responses = Vec::new();
    if remote_digest != local_digest {
        let line = |(key, token)| Response::Text(format!("{key}|{token}"));
        responses.extend(tokens.into_iter().map(line));
    }
    responses.push(Response::Text(String::new()));
    responses
}

/// The reason why a directory resolver rejects `claims`, if any.
fn validation_error(claims: &Claims<AccountClaims>) -> Option<String> {
    let issues = claims.issues();
    if issues.is_empty() {
        claims.mapping_errors().into_iter().next()
    } else {
        Some(format!("validation errors: [{}]", issues.join(" ")))
    }
}

/// Applies a new JWT, which must be for the account `key` if that is given.
async fn update(
    broker: &Arc<Broker>,
    key: Option<&str>,
    token: &str,
    folder: Option<&Folder>,
) -> Vec<Response> {
    let is_cache = matches!(broker.operator.resolver.get(), Some(Resolver::Cache(_)));
    let cache = if is_cache { " cache" } else { "" };
    let failed = &format!("jwt update{cache} resulted in error");
    if let (None, "", Some(key)) = (folder, token, key) {
        return outcome_response(broker, key, "jwt update error", Some("request body is empty"));
    }
    let claims: Claims<AccountClaims> = match decode(token) {
        Ok(claims) => claims,
        Err(error) => {
            let named = key.filter(|_| folder.is_none() || is_cache);
            return outcome_response(broker, named.unwrap_or("n/a"), failed, Some(&error.to_string()));
        }
    };
    let subject = claims.subject.as_str();
    // The subject is used as a file name.
    if !is_account(subject) {
        return outcome_response(broker, subject, failed, Some("invalid public key"));
    }
    if let Some(key) = key.filter(|key| *key != subject) {
        return outcome_response(broker, key, failed, Some("subject does not match jwt content"));
    }
    let trust = broker.config.load().trust.clone().unwrap_or_default();
    let is_by_operator = trust
        .operators()
        .iter()
        .any(|operator| operator.subject == claims.issuer);
    if folder.is_some() && is_by_operator && !trust.has_issuer(&claims.issuer) {
        return outcome_response(
            broker,
            subject,
            failed,
            Some("operator requires issuer to be a signing key"),
        );
    }
    if (folder.is_none() || is_cache) && trust.tenant(subject).is_none() {
        return outcome_response(broker, subject, &format!("jwt update{cache} skipped"), None);
    }
    if folder.is_none() {
        if trust.read(token).is_err() || claims.time_error(clock::unix_s()).is_some() {
            return outcome_response(broker, subject, failed, Some("account validation failed"));
        }
    } else if let Some(error) = validation_error(&claims) {
        let message = if is_cache {
            "jwt update cache validation failed"
        } else {
            "jwt validation failed"
        };
        return outcome_response(broker, subject, message, Some(&error));
    }
    match change::update(broker, &[(subject.to_owned(), token.to_owned())], folder).await {
        Ok(()) => {
            // Fetched in the background: an import starts when its exporter is known.
            fetch::missing_exporters(broker, token)
                .iter()
                .for_each(|key| drop(fetch::account(broker, key)));
            outcome_response(broker, subject, &format!("jwt updated{cache}"), None)
        }
        Err(error) => outcome_response(broker, subject, failed, Some(&error.to_string())),
    }
}

/// Deletes the accounts that are listed in a JWT signed by the operator.
async fn delete(broker: &Arc<Broker>, token: &str, folder: &Folder) -> Vec<Response> {
    let (mut operator, mut accounts) = (String::new(), Vec::new());
    let mut read = || {
        let request = decode_any(token).map_err(|error| error.to_string())?;
        operator.clone_from(&request.subject);
        let refuse = |reason: &str| Err(reason.to_owned());
        let trust = broker.config.load().trust.clone();
        if !folder.allow_delete {
            return refuse("delete must be enabled in server config");
        } else if request.subject != request.issuer {
            return refuse("not self signed");
        } else if !trust.is_some_and(|trust| trust.has_issuer(&request.issuer)) {
            return refuse("not trusted");
        }
        let Some(listed) = request.body.get("accounts").and_then(Value::as_array) else {
            return refuse("malformed request");
        };
        for key in listed {
            match key.as_str().filter(|key| is_account(key)) {
                None => return refuse("malformed request"),
                Some(key) if key == broker.system_account() => {
                    return refuse("not allowed to delete system account");
                }
                Some(key) => accounts.push(key.to_owned()),
            }
        }
        Ok(())
    };
    if let Err(reason) = read() {
        let message = format!("delete accounts request by {operator} failed");
        return outcome_response(broker, "", &message, Some(&reason));
    }
    let errors = change::delete(broker, &accounts, folder).await;
    let message = format!("deleted {} accounts", accounts.len() - errors.len());
    if errors.is_empty() {
        return outcome_response(broker, "", &message, None);
    }
    let message = format!("{message}, failed for {}", errors.len());
    outcome_response(broker, "", &message, Some(&errors.join("\n")))
}
