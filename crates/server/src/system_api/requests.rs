//! `$SYS.REQ.…`: monitoring pages and statistics on request, and administration: reload, disconnect a client.

use std::sync::{Arc, Weak};

use natterjack_auth::access::is_extension;
use natterjack_broker::account::Account;
use natterjack_broker::account::stats::has_connections;
use natterjack_broker::broker::Broker;
use natterjack_broker::conn::CloseReason;
use natterjack_broker::router::dispatcher::Dispatcher;
use natterjack_broker::router::message::Routed;
use natterjack_broker::router::sub::{Service, Sub};
use natterjack_broker::system::encoding::Encoding;
use natterjack_broker::system::{RequestHandlers, events, server_info, with_message};
use natterjack_console::exchange::REPORT_SUBJECT;
use serde_json::{Value, json};

use super::options::Options;
use super::stats;
use crate::monitor::{
    HttpError, accountz, connz, console, findingz, healthz, json_page, jsz, queues, raftz, slowz, varz,
};
use crate::process::lame_duck;
use crate::reload;
use crate::server::Server;

/// Requests that every account may make about itself.
const ACCOUNT_SUBJECTS: [&str; 3] = [
    "$SYS.REQ.ACCOUNT.PING.CONNZ",
    "$SYS.REQ.SERVER.PING.CONNZ",
    "$SYS.REQ.ACCOUNT.PING.STATZ",
];

/// The endpoints of `$SYS.REQ.SERVER` in nats-server 2.15. Any other is served only if it is in the table of
/// extensions, since deny lists do not name it.
const SERVER_ENDPOINTS: [&str; 18] = [
    "IDZ",
    "STATSZ",
    "VARZ",
    "SUBSZ",
    "CONNZ",
    "ROUTEZ",
    "GATEWAYZ",
    "LEAFZ",
    "ACCOUNTZ",
    "JSZ",
    "HEALTHZ",
    "PROFILEZ",
    "EXPVARZ",
    "IPQUEUESZ",
    "RAFTZ",
    "RELOAD",
    "KICK",
    "LDM",
];
/// The same for `$SYS.REQ.ACCOUNT`.
const ACCOUNT_ENDPOINTS: [&str; 7] = ["SUBSZ", "CONNZ", "LEAFZ", "JSZ", "INFO", "STATZ", "CONNS"];

/// Subscribes the handlers of monitoring and administration requests in each account.
#[derive(Debug)]
pub(crate) struct Handlers(pub(crate) Weak<Server>);

impl RequestHandlers for Handlers {
    fn subscribe(&self, broker: &Broker, account: &Account) {
        let server = || Weak::clone(&self.0);
        if *account.name != *broker.system_account() {
            for subject in ACCOUNT_SUBJECTS {
                account.subscribe(&Sub::service(
                    subject.as_bytes(),
                    Arc::new(AccountRequests(server())),
                ));
            }
            return;
        }
        for subject in [
            "$SYS.REQ.SERVER.PING".to_owned(),
            "$SYS.REQ.SERVER.PING.*".to_owned(),
            format!("$SYS.REQ.SERVER.{}.*", broker.id),
            "$SYS.REQ.ACCOUNT.*.*".to_owned(),
        ] {
            account.subscribe(&Sub::service(
                subject.as_bytes(),
                Arc::new(SystemRequests(server())),
            ));
        }
    }
}

/// Sends the response to one request.
struct Requester<'a> {
    server: Arc<Server>,
    dispatcher: &'a mut Dispatcher,
    reply: &'a [u8],
    /// Reply subject of the response itself; `None` for requests through an import.
    no_reply: Option<&'static [u8]>,
    /// Encoding of pages; statistics and errors are never compressed.
    encoding: Option<Encoding>,
}

impl Requester<'_> {
    fn send(&mut self, body: &Value) {
        self.respond(body, None);
    }

    fn send_compressed(&mut self, body: &Value) {
        self.respond(body, self.encoding);
    }

    fn respond(&mut self, body: &Value, encoding: Option<Encoding>) {
        with_message(self.reply, self.no_reply, body, encoding, |response| {
            self.dispatcher.route_response(response)
        });
    }

    fn send_page(&mut self, page: Result<Value, HttpError>) {
        let server = server_info(&self.dispatcher.broker);
        match page {
            Ok(data) => self.send_compressed(&json!({"server": server, "data": data})),
            Err((_, text)) => self.send(&json!({
                "server": server,
                "data": null,
                "error": {"code": 500, "description": text},
            })),
        }
    }

    /// Responds to an administrative request with its outcome.
    fn send_outcome(&mut self, outcome: Result<(), impl std::fmt::Display>) {
        let mut body = json!({"server": server_info(&self.dispatcher.broker)});
        match outcome {
            Ok(()) => self.send_compressed(&body),
            Err(error) => {
                body["error"] = json!({"code": 500, "description": error.to_string()});
                self.send(&body);
            }
        }
    }

    fn send_bad_request(&mut self, text: &str) {
        let server = server_info(&self.dispatcher.broker);
        let body = json!({"server": server, "error": {"code": 400, "description": text}});
        self.send(&body);
    }

    /// Runs `make` in a separate task and responds with its result.
    fn spawn_response<F: Future<Output = Result<Value, HttpError>> + Send + 'static>(
        &self,
        make: impl FnOnce(Arc<Server>) -> F + Send + 'static,
    ) {
        let (server, account) = (Arc::clone(&self.server), Arc::clone(&self.dispatcher.account));
        let (reply, no_reply, encoding) = (self.reply.to_vec(), self.no_reply, self.encoding);
        tokio::spawn(async move {
            let page = make(Arc::clone(&server)).await;
            let mut dispatcher = Dispatcher::new(&server.broker, &account);
            Requester {
                server,
                dispatcher: &mut dispatcher,
                reply: &reply,
                no_reply,
                encoding,
            }
            .send_page(page);
            dispatcher.flush();
        });
    }
}

/// Requests of users of the system account.
#[derive(Debug)]
struct SystemRequests(Weak<Server>);

impl Service for SystemRequests {
    fn on_message(&self, message: &Routed<'_>, dispatcher: &mut Dispatcher) -> bool {
        let subject = String::from_utf8_lossy(message.subject);
        let mut tokens = subject.split('.').skip(2);
        let (scope, target) = (tokens.next(), tokens.next().unwrap_or_default());
        let endpoint = tokens.next().unwrap_or("STATSZ");
        let endpoints: &[&str] = match scope {
            Some("ACCOUNT") => &ACCOUNT_ENDPOINTS,
            _ => &SERVER_ENDPOINTS,
        };
        if !endpoints.contains(&endpoint) && !is_extension(message.subject) {
            return false;
        }
        let Some(reply) = message.reply else { return true };
        let Some(server) = self.0.upgrade() else {
            return false;
        };
        if message.subject == REPORT_SUBJECT.as_bytes() {
            console::send_report(server, dispatcher, reply, message);
            return true;
        }
        let mut requester = Requester {
            server,
            dispatcher,
            reply,
            no_reply: Some(b""),
            encoding: Encoding::accepted(message.headers()),
        };
        if endpoint == "IDZ" {
            let broker = &requester.dispatcher.broker;
            let body = json!({"name": broker.name, "host": broker.advertised().0, "id": broker.id});
            requester.send(&body);
            return true;
        }
        let body = message.payload();
        // Invalid requests of these kinds get no response.
        let quiet = matches!(endpoint, "KICK" | "LDM" | "CONNS");
        if matches!(endpoint, "KICK" | "LDM") && body.is_empty() {
            return true;
        }
        let options = match Options::parse(endpoint, body) {
            Ok(options) => options,
            Err(_) if quiet => return true,
            Err(text) => {
                requester.send_bad_request(&text);
                return true;
            }
        };
        if !options.is_for(&requester.dispatcher.broker) {
            return true;
        }
        if scope == Some("ACCOUNT") {
            return handle_account_request(&mut requester, target, endpoint, &options);
        }
        handle_server_request(&mut requester, endpoint, &options)
            || (target != "PING" && handle_admin_request(&mut requester, endpoint, &options))
    }
}

/// Builds the HEALTHZ response from the status and body of the HTTP endpoint.
fn health(status: u16, body: &Value) -> Value {
    let mut data = json!({"status": body["status"], "status_code": status});
    for name in ["error", "errors"] {
        if let Some(error) = body.get(name) {
            data[name] = error.clone();
        }
    }
    data
}

/// Handles a request about the server. Returns `false` for an unknown endpoint.
fn handle_server_request(requester: &mut Requester<'_>, endpoint: &str, options: &Options) -> bool {
    let server = Arc::clone(&requester.server);
    let query = options.query(endpoint, None);
    match endpoint {
        "STATSZ" => requester.send(&stats::statsz(&server)),
        // Only the meta leader responds to a `leader_only` request.
        "JSZ" if jsz::is_filtered_by_leader_only(&server, &query).is_ok_and(|passes| passes) => {}
        "JSZ" => requester.spawn_response(async move |server| jsz::page(&server, &query).await),
        "SLOWZ" => requester.spawn_response(async move |server| slowz::page(&server, &query).await),
        "FINDINGZ" => requester.spawn_response(async move |server| findingz::page(&server).await),
        "HEALTHZ" if query.text("consumer").is_some() => requester.spawn_response(async move |server| {
            let (status, body) = healthz::check_with_consumer(&server, &query, false).await;
            Ok::<_, HttpError>(health(status.as_u16(), &body))
        }),
        "HEALTHZ" => {
            let (status, body) = healthz::check(&server, &query, false);
            requester.send_page(Ok(health(status.as_u16(), &body)));
        }
        "PROFILEZ" => {
            let error = match options.text("name") {
                "" => "Profile name not specified".to_owned(),
                name @ ("allocs" | "block" | "cpu" | "goroutine" | "heap" | "mutex" | "threadcreate") => {
                    format!(
                        "Profile {name:?} not found: Natterjack is not a Go program and has no Go profiles"
                    )
                }
                name => format!("Profile {name:?} not found"),
            };
            requester.send_page(Ok(json!({"profile": null, "error": error})));
        }
        "EXPVARZ" => requester.send_page(Ok(varz::expvars())),
        "IPQUEUESZ" => requester.send_page(queues::page(&server, &query)),
        "RAFTZ" => requester.send_page(Ok(raftz::page(&server, &query).1)),
        _ => match json_page(&server, &format!("/{}", endpoint.to_lowercase()), &query) {
            Some(page) => requester.send_page(page),
            None => return false,
        },
    }
    true
}

/// Runs an administrative request; returns `false` if it is unknown.
fn handle_admin_request(requester: &mut Requester<'_>, endpoint: &str, options: &Options) -> bool {
    let server = Arc::clone(&requester.server);
    let client = server.broker.connection(options.number("cid"));
    let lookup = |error: &str| client.ok_or_else(|| error.to_owned());
    match endpoint {
        "KICK" => {
            let leaf = |error: String| {
                let links = server.broker.leafnodes.get().map(|leafs| leafs.links());
                let mut conns = links.into_iter().flatten().map(|leaf| Arc::clone(&leaf.conn));
                conns.find(|conn| conn.id == options.number("cid")).ok_or(error)
            };
            let lookup = lookup("no such client or leafnode id").or_else(leaf);
            requester.send_outcome(lookup.map(|conn| conn.close(CloseReason::Kicked)));
        }
        "LDM" => {
            let lookup = lookup("no such client id");
            requester.send_outcome(lookup.map(|conn| lame_duck::notify_client(&server.broker, &conn)));
        }
        "RELOAD" => {
            let (account, reply) = (
                Arc::clone(&requester.dispatcher.account),
                requester.reply.to_vec(),
            );
            let encoding = requester.encoding;
            // A reload reads files, which must not block the publisher's task.
            tokio::spawn(async move {
                let outcome = reload::reload(&server).await;
                let mut dispatcher = Dispatcher::new(&server.broker, &account);
                Requester {
                    server,
                    dispatcher: &mut dispatcher,
                    reply: &reply,
                    no_reply: Some(b""),
                    encoding,
                }
                .send_outcome(outcome);
                dispatcher.flush();
            });
        }
        _ => return false,
    }
    true
}

/// Handles a request about the account `name`. Returns `false` for an unknown endpoint.
fn handle_account_request(
    requester: &mut Requester<'_>,
    name: &str,
    endpoint: &str,
    options: &Options,
) -> bool {
    let server = Arc::clone(&requester.server);
    let account = server.broker.accounts.get(name);
    match (endpoint, account) {
        ("STATZ", _) if name == "PING" => {
            let (names, unused) = (options.texts("accounts"), options.flag("include_unused"));
            let page = accountz::stats_of(&server.broker, &names, unused);
            if unused || page["account_statz"][0].is_object() {
                requester.send_page(Ok(page));
            }
        }
        // Accounts without connections are skipped.
        ("STATZ", Some(account)) => {
            if has_connections(&account) || options.flag("include_unused") {
                requester.send_page(Ok(accountz::stats_of(&server.broker, &[name.to_owned()], true)));
            }
        }
        ("CONNS", Some(account)) => {
            let other = options.text("acc");
            if (other.is_empty() || other == name) && has_connections(&account) {
                requester.send(&events::connections(&server.broker, &account));
            }
        }
        ("STATZ" | "CONNS", None) => {}
        ("INFO", _) => requester.send_page(accountz::detail(&server, name)),
        ("JSZ", _) => {
            let (query, name) = (options.query(endpoint, Some(name)), name.to_owned());
            requester.spawn_response(async move |server| jsz::account_page(&server, &name, &query).await);
        }
        // nats-server omits the server here.
        ("CONNZ", None) => {
            let query = options.query(endpoint, None);
            requester.send_page(connz::empty_page(&query));
        }
        ("CONNZ" | "SUBSZ" | "LEAFZ", _) => {
            let mut query = options.query(endpoint, Some(name));
            if endpoint == "SUBSZ" {
                query.add("subs", "true");
            }
            if let Some(page) = json_page(&server, &format!("/{}", endpoint.to_lowercase()), &query) {
                requester.send_page(page);
            }
        }
        _ => return false,
    }
    true
}

/// Requests of an account's users about their account.
#[derive(Debug)]
struct AccountRequests(Weak<Server>);

impl Service for AccountRequests {
    fn on_message(&self, message: &Routed<'_>, dispatcher: &mut Dispatcher) -> bool {
        let Some(reply) = message.reply else { return true };
        let name = dispatcher.account.name.to_string();
        let endpoint = if message.subject.ends_with(b"STATZ") {
            "STATZ"
        } else {
            "CONNZ"
        };
        let Some(server) = self.0.upgrade() else {
            return false;
        };
        let mut requester = Requester {
            server,
            dispatcher,
            reply,
            no_reply: None,
            encoding: Encoding::accepted(message.headers()),
        };
        match Options::parse(endpoint, message.payload()) {
            Ok(options) => handle_account_request(&mut requester, &name, endpoint, &options),
            Err(text) => {
                requester.send_bad_request(&text);
                true
            }
        }
    }
}
