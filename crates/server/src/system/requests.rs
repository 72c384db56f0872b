//! `$SYS.REQ.…`: monitoring pages and statistics on request, and administration: reload, disconnect a client.

use std::sync::Arc;

use serde_json::{Value, json};

use super::encoding::Encoding;
use super::options::Options;
use super::{events, server_info, stats, with_message};
use crate::account::Account;
use crate::conn::CloseReason;
use crate::monitor::{Refusal, accountz, connz, facts, healthz, jsz, queues, raftz, slowz, varz};
use crate::router::lane::Lane;
use crate::router::message::Routed;
use crate::router::sub::{Service, Sub};
use crate::server::Server;
use crate::{lame_duck, reload};

/// Requests that every account may make about itself.
const OF_ONESELF: [&str; 3] = [
    "$SYS.REQ.ACCOUNT.PING.CONNZ",
    "$SYS.REQ.SERVER.PING.CONNZ",
    "$SYS.REQ.ACCOUNT.PING.STATZ",
];

/// Subscribes to requests of the system account.
pub(super) fn serve(server: &Server, account: &Account) {
    for subject in [
        "$SYS.REQ.SERVER.PING".to_owned(),
        "$SYS.REQ.SERVER.PING.*".to_owned(),
        format!("$SYS.REQ.SERVER.{}.*", server.id),
        "$SYS.REQ.ACCOUNT.*.*".to_owned(),
    ] {
        account.subscribe(&Sub::service(subject.as_bytes(), Arc::new(SystemRequests)));
    }
}

/// Subscribes to requests of any other account.
pub(super) fn serve_others(account: &Account) {
    for subject in OF_ONESELF {
        account.subscribe(&Sub::service(subject.as_bytes(), Arc::new(AccountRequests)));
    }
}

/// Sends the response to one request.
struct Requester<'a> {
    lane: &'a mut Lane,
    reply: &'a [u8],
    /// Reply subject of the response itself; `None` for requests through an import.
    no_reply: Option<&'static [u8]>,
    /// Encoding of pages; statistics and errors are never compressed.
    encoding: Option<Encoding>,
}

impl Requester<'_> {
    fn say(&mut self, body: &Value) {
        self.respond(body, None);
    }

    fn say_packed(&mut self, body: &Value) {
        self.respond(body, self.encoding);
    }

    fn respond(&mut self, body: &Value, encoding: Option<Encoding>) {
        with_message(self.reply, self.no_reply, body, encoding, |response| {
            self.lane.route_response(response)
        });
    }

    fn answer(&mut self, page: Result<Value, Refusal>) {
        let server = server_info(&self.lane.server);
        match page {
            Ok(data) => self.say_packed(&json!({"server": server, "data": data})),
            Err((_, text)) => self.say(&json!({
                "server": server,
                "data": null,
                "error": {"code": 500, "description": text},
            })),
        }
    }

    /// Responds to an administrative request with its outcome.
    fn done(&mut self, outcome: Result<(), String>) {
        let mut body = json!({"server": server_info(&self.lane.server)});
        match outcome {
            Ok(()) => self.say_packed(&body),
            Err(text) => {
                body["error"] = json!({"code": 500, "description": text});
                self.say(&body);
            }
        }
    }

    fn refuse(&mut self, text: &str) {
        let server = server_info(&self.lane.server);
        let body = json!({"server": server, "error": {"code": 400, "description": text}});
        self.say(&body);
    }

    /// Runs `make` in a separate task and responds with its result.
    fn later<F: Future<Output = Result<Value, Refusal>> + Send + 'static>(
        &self,
        make: impl FnOnce(Arc<Server>) -> F + Send + 'static,
    ) {
        let (server, account) = (Arc::clone(&self.lane.server), Arc::clone(&self.lane.account));
        let (reply, no_reply, encoding) = (self.reply.to_vec(), self.no_reply, self.encoding);
        tokio::spawn(async move {
            let page = make(Arc::clone(&server)).await;
            let mut lane = Lane::new(&server, &account);
            Requester {
                lane: &mut lane,
                reply: &reply,
                no_reply,
                encoding,
            }
            .answer(page);
            lane.flush();
        });
    }
}

/// Requests of users of the system account.
#[derive(Debug)]
struct SystemRequests;

impl Service for SystemRequests {
    fn on_message(&self, message: &Routed<'_>, lane: &mut Lane) -> bool {
        let subject = String::from_utf8_lossy(message.subject);
        let mut tokens = subject.split('.').skip(2);
        let (about, who) = (tokens.next(), tokens.next().unwrap_or_default());
        let what = tokens.next().unwrap_or("STATSZ");
        let Some(reply) = message.reply else { return true };
        let mut asker = Requester {
            lane,
            reply,
            no_reply: Some(b""),
            encoding: Encoding::accepted(message.headers()),
        };
        if what == "IDZ" {
            let server = &asker.lane.server;
            let body = json!({"name": server.name, "host": server.advertised().0, "id": server.id});
            asker.say(&body);
            return true;
        }
        let body = message.payload();
        // Invalid requests of these kinds get no response.
        let quiet = matches!(what, "KICK" | "LDM" | "CONNS");
        if matches!(what, "KICK" | "LDM") && body.is_empty() {
            return true;
        }
        let options = match Options::parse(what, body) {
            Ok(options) => options,
            Err(_) if quiet => return true,
            Err(text) => {
                asker.refuse(&text);
                return true;
            }
        };
        if !options.is_for(&asker.lane.server) {
            return true;
        }
        if about == Some("ACCOUNT") {
            return of_account(&mut asker, who, what, &options);
        }
        of_server(&mut asker, what, &options) || (who != "PING" && admin(&mut asker, what, &options))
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
fn of_server(asker: &mut Requester<'_>, what: &str, options: &Options) -> bool {
    let server = Arc::clone(&asker.lane.server);
    let query = options.query(what, None);
    match what {
        "STATSZ" => asker.say(&stats::figures(&server)),
        // Only the meta leader responds to a `leader_only` request.
        "JSZ" if jsz::is_for_leader(&server, &query).is_ok_and(|passes| passes) => {}
        "JSZ" => asker.later(async move |server| jsz::page(&server, &query).await),
        "SLOWZ" => asker.later(async move |server| slowz::page(&server, &query).await),
        "HEALTHZ" if query.text("consumer").is_some() => asker.later(async move |server| {
            let (status, body) = healthz::check_named(&server, &query, false).await;
            Ok::<_, Refusal>(health(status.as_u16(), &body))
        }),
        "HEALTHZ" => {
            let (status, body) = healthz::check(&server, &query, false);
            asker.answer(Ok(health(status.as_u16(), &body)));
        }
        "PROFILEZ" => {
            let error = match options.text("name") {
                "" => "Profile name not specified".to_owned(),
                name => format!("Profile {name:?} not found"),
            };
            asker.answer(Ok(json!({"profile": null, "error": error})));
        }
        "EXPVARZ" => asker.answer(Ok(varz::expvars())),
        "IPQUEUESZ" => asker.answer(queues::page(&server, &query)),
        "RAFTZ" => asker.answer(Ok(raftz::page(&server, &query).1)),
        _ => match facts(&server, &format!("/{}", what.to_lowercase()), &query) {
            Some(page) => asker.answer(page),
            None => return false,
        },
    }
    true
}

/// Runs an administrative request; returns `false` if it is unknown.
fn admin(asker: &mut Requester<'_>, what: &str, options: &Options) -> bool {
    let server = Arc::clone(&asker.lane.server);
    let client = server.connection(options.number("cid"));
    let known = |none: &str| client.ok_or_else(|| none.to_owned());
    match what {
        "KICK" => {
            let leaf = |none: String| {
                let links = server.leafnodes.get().map(|leafs| leafs.links());
                let mut conns = links.into_iter().flatten().map(|leaf| Arc::clone(&leaf.conn));
                conns.find(|conn| conn.id == options.number("cid")).ok_or(none)
            };
            let known = known("no such client or leafnode id").or_else(leaf);
            asker.done(known.map(|conn| conn.close(CloseReason::Kicked)));
        }
        "LDM" => {
            let known = known("no such client id");
            asker.done(known.map(|conn| lame_duck::tell_one(&server, &conn)));
        }
        "RELOAD" => {
            let (account, reply) = (Arc::clone(&asker.lane.account), asker.reply.to_vec());
            let encoding = asker.encoding;
            // A reload reads files, which must not block the publisher's task.
            tokio::spawn(async move {
                let outcome = reload::reload(&server).await;
                let mut lane = Lane::new(&server, &account);
                Requester {
                    lane: &mut lane,
                    reply: &reply,
                    no_reply: Some(b""),
                    encoding,
                }
                .done(outcome);
                lane.flush();
            });
        }
        _ => return false,
    }
    true
}

/// Handles a request about the account `name`. Returns `false` for an unknown endpoint.
fn of_account(asker: &mut Requester<'_>, name: &str, what: &str, options: &Options) -> bool {
    let server = Arc::clone(&asker.lane.server);
    let account = server.accounts.get(name);
    match (what, account) {
        ("STATZ", _) if name == "PING" => {
            let (wanted, unused) = (options.texts("accounts"), options.switch("include_unused"));
            let page = accountz::stats_of(&server, &wanted, unused);
            if unused || page["account_statz"][0].is_object() {
                asker.answer(Ok(page));
            }
        }
        // Accounts without connections are skipped.
        ("STATZ", Some(account)) => {
            if accountz::is_used(&account) || options.switch("include_unused") {
                asker.answer(Ok(accountz::stats_of(&server, &[name.to_owned()], true)));
            }
        }
        ("CONNS", Some(account)) => {
            let other = options.text("acc");
            if (other.is_empty() || other == name) && accountz::is_used(&account) {
                asker.say(&events::connections(&server, &account));
            }
        }
        ("STATZ" | "CONNS", None) => {}
        ("INFO", _) => asker.answer(accountz::detail(&server, name)),
        ("JSZ", _) => {
            let (query, name) = (options.query(what, Some(name)), name.to_owned());
            asker.later(async move |server| jsz::of_account(&server, &name, &query).await);
        }
        // nats-server omits the server here.
        ("CONNZ", None) => {
            let query = options.query(what, None);
            asker.answer(connz::of_nobody(&query));
        }
        ("CONNZ" | "SUBSZ" | "LEAFZ", _) => {
            let mut query = options.query(what, Some(name));
            if what == "SUBSZ" {
                query.add("subs", "true");
            }
            if let Some(page) = facts(&server, &format!("/{}", what.to_lowercase()), &query) {
                asker.answer(page);
            }
        }
        _ => return false,
    }
    true
}

/// Requests of an account's users about their account.
#[derive(Debug)]
struct AccountRequests;

impl Service for AccountRequests {
    fn on_message(&self, message: &Routed<'_>, lane: &mut Lane) -> bool {
        let Some(reply) = message.reply else { return true };
        let name = lane.account.name.to_string();
        let what = if message.subject.ends_with(b"STATZ") {
            "STATZ"
        } else {
            "CONNZ"
        };
        let mut asker = Requester {
            lane,
            reply,
            no_reply: None,
            encoding: Encoding::accepted(message.headers()),
        };
        match Options::parse(what, message.payload()) {
            Ok(options) => of_account(&mut asker, &name, what, &options),
            Err(text) => {
                asker.refuse(&text);
                true
            }
        }
    }
}
